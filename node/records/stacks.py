"""Which instances belong to a stack (doc/stacks.md).

A stack is a set of instances of one project that form one service. An instance joins a stack through its own key
`stack.name`, and the reference index then lists the instance under that stack. A stack has no record of its own: it
exists for as long as it has an instance. Rejected: a separate object, which exports, backups, the trash and clients
such as Terraform would each have to learn, while they all carry an instance's keys already.
"""

from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.store.tables import View


def name_of(instance: Instance) -> str:
    """Return the name of an instance's stack, or "" if the instance belongs to no stack."""
    return instance.config.get(STACK, "")


def reference(project: str, name: str) -> str:
    """Return the target under which the reference index lists the instances of a stack."""
    return f"stack:{project}/{name}"


def instance_ids(view: View, project: str, name: str) -> list[str]:
    """Return the sorted IDs of a stack's instances, including those that are being created or deleted.

    A transaction that calls this conflicts with any other in which an instance joins or leaves the stack.
    """
    return [user.partition(":")[2] for user in view.users(reference(project, name))]


def instances(view: View, project: str, name: str) -> dict[str, Instance]:
    """Return the records of the instances of `instance_ids`, by ID."""
    return {id: record for id in instance_ids(view, project, name) if (record := view.get(INSTANCES, id))}
