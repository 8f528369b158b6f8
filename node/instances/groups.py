"""Groups: the instances of a project that share local custom volumes, directly or through each other.

A local volume is on one member, so a group moves, is replicated, fails over and is backed up as a whole. An instance
that shares nothing is a group of one. No record describes a group: it follows from the disks. Rejected: a stored
group, which every change of a device, profile or volume would have to keep up to date.
"""

from collections.abc import Awaitable, Callable, Iterable

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.records import Expanded, int_config
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import Tx, View

START_PRIORITY = "boot.autostart.priority"
STOP_PRIORITY = "boot.stop.priority"


def of(view: View, instance: Expanded) -> list[Expanded]:
    """Return the group of an instance, oldest first. It has `instance` itself, whatever that one's phase."""
    group = {instance.id: instance}
    unvisited = [instance]
    seen = set[str]()
    while unvisited:
        volumes = {disk.volume for disk in disks.local(view, unvisited.pop())} - seen
        seen |= volumes
        for user in (user for volume in volumes for user in _sharing(view, instance, volume)):
            if user.id not in group:
                group[user.id] = user
                unvisited.append(user)
    return sorted(group.values(), key=_age)


def carries(view: View, instance: Expanded, volume: str) -> bool:
    """Return whether the volume with an ID is sent with an instance that attaches it, as opposed to another one.

    That is its oldest user, so that a new instance does not cause a complete transfer.
    """
    return all(_age(instance) <= _age(user) for user in _sharing(view, instance, volume))


def _sharing(view: View, instance: Expanded, volume: str) -> list[Expanded]:
    # Read through a transaction, this would conflict with every change of any instance.
    users = disks.other_users(view.peek if isinstance(view, Tx) else view, instance, volume)
    return [
        user
        for user in users
        if (user.project, user.record.member) == (instance.project, instance.record.member)
        and user.record.phase not in ("pending", "deleting")
    ]


def _age(instance: Expanded) -> tuple[float, str]:
    return instance.record.created_at, instance.id


def in_order(instances: Iterable[Expanded], priority: str) -> list[Expanded]:
    """Sort instances by the configuration key `priority`, highest first."""
    return sorted(instances, key=lambda one: (-int_config(one, priority), one.qualified_name))


async def start_in_order(instances: Iterable[Expanded], start: Callable[[str], Awaitable[bool]]) -> None:
    """Start instances by `boot.autostart.priority`, with the `boot.autostart.delay` of each before the next.

    Args:
        start: Starts the instance with an ID if it is due, and returns whether it was.

    Raises:
        NodeError, DriverError, OSError: The first error of `start`, after the other instances have had their turn.
    """
    errors = []
    delay = 0
    for instance in in_order(instances, START_PRIORITY):
        if delay > 0:
            await trio.sleep(delay)
        delay = 0
        try:
            if await start(instance.id):
                delay = int_config(instance, "boot.autostart.delay")
        except (NodeError, DriverError, OSError) as error:
            errors.append(error)
    if errors:
        raise errors[0]


def names(instances: Iterable[Expanded], *, without: Expanded | None = None) -> str:
    """Return the sorted names of instances for a message."""
    return ", ".join(sorted(one.name for one in instances if without is None or one.id != without.id))
