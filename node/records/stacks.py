"""Which instances belong to a stack (doc/stacks.md).

A stack is a set of instances of one project that form one service. An instance joins a stack through its own key
`stack.name`, and the reference index then lists the instance under that stack. A stack has no record of its own: it
exists for as long as it has an instance. Rejected: a separate object, which exports, backups, the trash and clients
such as Terraform would each have to learn, while they all carry an instance's keys already.
"""

from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.networks import Network
from lxdnode.node.store.tables import View


def name_of(instance: Instance) -> str:
    """Return the name of an instance's stack, or "" if it has none. A container of `compose run` has none."""
    return "" if instance.ephemeral else instance.config.get(STACK, "")


def is_one_off(instance: Instance) -> bool:
    """Return whether an instance is a temporary container that `compose run` has created for a single command.

    See `instances/one_offs.py`.
    """
    return instance.ephemeral and bool(instance.config.get(STACK))


def key_of(instance: Instance) -> tuple[str, str]:
    """Return (project, name) of an instance's stack, which identifies the stack in the cluster."""
    return instance.project, name_of(instance)


def reference(project: str, name: str) -> str:
    """Return the key under which the database's reference index lists the instances of a stack."""
    return f"stack:{project}/{name}"


def instance_ids(view: View, project: str, name: str) -> list[str]:
    """Return the sorted IDs of a stack's instances, including those that are being created or deleted.

    A transaction that calls this conflicts with any other in which an instance joins or leaves the stack.
    """
    return [user.partition(":")[2] for user in view.users(reference(project, name))]


def instances(view: View, project: str, name: str) -> dict[str, Instance]:
    """Return the records of a stack's instances by ID, including those that are being created or deleted."""
    return {id: record for id in instance_ids(view, project, name) if (record := view.get(INSTANCES, id))}


def member_of(view: View, project: str, name: str) -> int | None:
    """Return the ID of the cluster member that a stack is on, or None if there is no such stack."""
    records = (record for record in instances(view, project, name).values() if record.phase != "deleting")
    first = min(records, key=lambda record: record.phase == "pending", default=None)
    return first.member if first else None


def is_closed_to(network: Network | None, project: str) -> bool:
    """Return whether `project` may not use a network, because the network belongs to a stack of another project.

    This can happen because projects can share the networks of the project `default`.
    """
    return network is not None and bool(network.config.get(STACK)) and network.project != project
