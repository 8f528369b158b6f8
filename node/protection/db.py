"""Read and change the protection of a group of instances. One transaction changes the whole group or nothing."""

from collections.abc import Mapping, Sequence

import msgspec

from lxdnode.drivers.network.forwards import Port
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy
from lxdnode.node.projects import restrictions
from lxdnode.node.protection import address, prerequisites
from lxdnode.node.protection.prerequisites import Lack
from lxdnode.node.records import stacks
from lxdnode.node.records.external_addresses import fixed_addresses
from lxdnode.node.records.instance_keys import COMPOSE_ADDRESS, FAILOVER
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.store.tables import Tx, View

DAILY = "@daily"


class ProtectionPut(msgspec.Struct):
    """Request to protect an instance together with the instances that fail over with it.

    Attributes:
        skip_backups: Leave the backup schedule as it is, and make no first backup.
        address: An unused address to make the instance's fixed address. It leads to the instance's published ports, or
            to all of its ports if it publishes none. With "", the present addresses stay as they are.
        ports: Further ports of the instance for `address`. Their targets are ignored.
        for_stack: `address` leads to the published ports of all instances of the instance's stack.
    """

    skip_backups: bool = False
    address: str = ""
    ports: list[Port] = []
    for_stack: bool = False


class Prerequisites(msgspec.Struct):
    """What is missing for protection.

    Attributes:
        failover: What failover lacks. Nothing can be protected until this is empty.
        backups: What backups lack. Everything else is set up nonetheless.
    """

    failover: list[Lack]
    backups: list[Lack]


class BoundAddress(msgspec.Struct):
    """A fixed address that leads to a group of instances, and follows them to any member.

    Each of `targets` is a text such as `80/tcp to web` or `all other ports to web`.
    """

    address: str
    network: str
    targets: list[str]


class GroupProtection(msgspec.Struct):
    """The protection of an instance's group.

    Attributes:
        instances: The sorted names of all instances that are protected together.
        stack: The name of the instance's stack, or "".
        is_protected: All of the instances ask for failover. Their state tells whether they could fail over now.
    """

    instances: list[str]
    stack: str
    is_protected: bool
    addresses: list[BoundAddress]
    missing: Prerequisites


def is_protected(view: View, group: Sequence[Expanded]) -> bool:
    """Return whether all instances of a group ask for failover."""
    return all(failover_policy.is_requested(view, instance.record) for instance in group)


def describe(view: View, instance: Expanded, group: Sequence[Expanded]) -> GroupProtection:
    """Describe how an instance and those that fail over with it are protected, as the API shows it."""
    missing = Prerequisites(
        prerequisites.of_cluster(view) + prerequisites.of_instances(view, group),
        prerequisites.of_backups(view, instance.project, group),
    )
    names = sorted(other.name for other in group)
    stack = stacks.name_of(instance.record)
    return GroupProtection(names, stack, is_protected(view, group), addresses(view, group), missing)


def addresses(view: View, group: Sequence[Expanded]) -> list[BoundAddress]:
    """Return the fixed addresses that lead to the instances of a group."""
    found: dict[str, BoundAddress] = {}
    for instance in group:
        for fixed in fixed_addresses(view, instance.id):
            service = fixed.service
            entry = found.setdefault(service.address, BoundAddress(service.address, service.network.name, []))
            rest = ["all other ports" if service.record.ports else "all ports"] if fixed.is_default else []
            entry.targets += [f"{ports} to {instance.name}" for ports in (*(port.key for port in fixed.ports), *rest)]
    return list(found.values())


def protect(tx: Tx, instance: Expanded, group: Sequence[Expanded], request: ProtectionPut) -> None:
    """Switch on failover for an instance's group, schedule its backups, and give it the requested address.

    Raises:
        Invalid: Prerequisites of failover or of the address are missing. The message lists them all.
    """
    view = tx.peek
    # A group that is protected already must stay manageable while the cluster lacks members, as after a recovery.
    lacks = [] if is_protected(view, group) else prerequisites.of_cluster(view)
    lacks += prerequisites.of_instances(view, group)
    stack = stacks.name_of(instance.record) if request.for_stack else ""
    if request.for_stack and not stack:
        raise Invalid(f'Instance "{instance.name}" is not part of a stack. Remove "for_stack" from the request')
    if request.ports and not request.address:
        raise Invalid('A request with "ports" must also have an "address"')
    peers = [other for other in group if stack and stacks.name_of(other.record) == stack and other.id != instance.id]
    targets = [instance, *peers]
    forward = address.wanted(address.parse(request.address), targets, request.ports, stack) if request.address else None
    lacks += address.lacks(view, forward, targets) if forward else []
    if lacks:
        separator = "\n  " if len(lacks) > 1 else " "
        raise Invalid(separator.join([f"Cannot protect {stack or instance.name}:", *map(str, lacks)]))
    may_schedule = not request.skip_backups and restrictions.allows(view, instance.project, restrictions.BACKUPS)
    for other in group:
        keys = {} if failover_policy.is_requested(view, other.record) else {FAILOVER: "true"}
        if may_schedule and not prerequisites.is_scheduled(view, other):
            keys[SCHEDULE] = DAILY
        _set_keys(tx, other.id, keys)
    if forward:
        address.assign(tx, forward, targets)


def unprotect(tx: Tx, group: Sequence[Expanded], *, deletes_addresses: bool) -> list[str]:
    """Switch off failover for a group of instances, and return the fixed addresses that the group has lost.

    The group's backups and their schedule are kept.
    """
    for instance in group:
        if failover_policy.is_requested(tx.peek, instance.record):
            _set_keys(tx, instance.id, {FAILOVER: ""})
            if failover_policy.is_requested(tx, expand(tx, instance.id).record):  # A profile has the key.
                _set_keys(tx, instance.id, {FAILOVER: "false"})
        if deletes_addresses:
            _set_keys(tx, instance.id, {COMPOSE_ADDRESS: ""})  # The next `compose up` would bring the address back.
    return address.release(tx, group) if deletes_addresses else []


def _set_keys(tx: Tx, id: str, keys: Mapping[str, str]) -> None:
    """Set keys that need nothing to be applied on the host. An empty value unsets a key."""
    old = expand(tx, id).record
    config = {key: value for key, value in {**old.config, **keys}.items() if value}
    if config != old.config:
        instance_db.put(tx, id, old, msgspec.structs.replace(old, config=config))
