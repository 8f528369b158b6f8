"""Groups: the instances of a project that are in one stack or share local custom volumes, directly or indirectly.

A group is on one member, and moves, is replicated, fails over and is backed up as a whole. An instance that shares
nothing is a group of one. No record describes a group: it follows from the stacks and the disks. Rejected: a stored
group, which every change of a device, profile or volume would have to keep up to date. No stored data depends on the
present group: replicas belong to volumes, and a move or takeover records its instances and volumes.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from typing import TypeVar

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Expanded, expand, int_config
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
START_PRIORITY = "boot.autostart.priority"
STOP_PRIORITY = "boot.stop.priority"


def of(view: View, instance: Expanded) -> list[Expanded]:
    """Return the instances that move and fail over together with an instance, oldest first.

    These form its group: they are in the same stack, or share local volumes. The result includes `instance` itself, in
    any phase.
    """
    if stacks.is_one_off(instance.record) or not (stacks.name_of(instance.record) or disks.local(view, instance)):
        return [instance]
    known = _known(view)
    group = known.get(instance.id, {})
    if group.get(instance.id) != instance:
        group = _find(view, instance)
        if _is_settled(instance) and view.get(INSTANCES, instance.id) and instance == expand(view, instance.id):
            known.update(dict.fromkeys(group, group))
    return [instance if id == instance.id else other for id, other in group.items()]


def _known(view: View) -> dict[str, Mapping[str, Expanded]]:
    """Return the groups that have been found in a view, by the ID of each of their instances."""
    return view.cached(_known, dict[str, Mapping[str, Expanded]])


def _find(view: View, instance: Expanded) -> Mapping[str, Expanded]:
    group = {instance.id: instance}
    unvisited = [instance]
    seen = set[str]()
    seen_stacks = {""}
    while unvisited:
        current = unvisited.pop()
        volumes = {disk.volume for disk in disks.local(view, current)} - seen
        seen |= volumes
        related = [user for volume in volumes for user in _sharing(view, instance, volume)]
        if (stack := stacks.name_of(current.record)) not in seen_stacks:
            seen_stacks.add(stack)
            related += in_stack(view, current)
        for other in related:
            if other.id not in group:
                group[other.id] = other
                unvisited.append(other)
    return {instance.id: instance for instance in sorted(group.values(), key=_age)}


def once(view: View, group: Sequence[Expanded], key: Hashable, compute: Callable[[], T]) -> T:
    """Compute a value for a whole group of instances only once per database view, and cache it.

    Each instance of the group asks for the same fact, and a group can have hundreds of instances.
    """
    known = _known(view).get(group[0].id, {})
    is_known = len(known) == len(group) and all(
        instance is known.get(instance.id) or instance == known.get(instance.id) for instance in group
    )
    return view.cached((key, next(iter(known))), compute) if is_known else compute()


def _sharing(view: View, instance: Expanded, volume: str) -> Sequence[Expanded]:
    """Return the users of a volume that are in an instance's project and on its member, except for one-offs."""
    # Read through a transaction, this would conflict with every change of any instance.
    source = view.peek if isinstance(view, Tx) else view
    place = (instance.project, instance.record.member)

    def find() -> list[Expanded]:
        users = (user for user in disks.users(source, volume) if (user.project, user.record.member) == place)
        return [user for user in users if _is_settled(user) and not stacks.is_one_off(user.record)]

    return source.cached((_sharing, volume, place), find)


def in_stack(view: View, instance: Expanded) -> list[Expanded]:
    """Return the instances of an instance's stack, except those that are being created or deleted."""
    if not (stack := stacks.name_of(instance.record)):
        return []
    ids = stacks.instances(view, instance.project, stack)  # A transaction must conflict with an instance that joins.
    source = view.peek if isinstance(view, Tx) else view  # It need not conflict with a start or a stop.
    found = (expand(source, id) for id in ids if source.get(INSTANCES, id))
    return [other for other in found if other.record.member == instance.record.member and _is_settled(other)]


def _is_settled(instance: Expanded) -> bool:
    return instance.record.phase not in ("pending", "deleting")


def _age(instance: Expanded) -> tuple[float, str]:
    return instance.record.created_at, instance.id


def in_order(instances: Iterable[Expanded], priority: str) -> list[Expanded]:
    """Sort instances by the configuration key `priority`, highest first."""
    return sorted(instances, key=lambda instance: (-int_config(instance, priority), instance.qualified_name))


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
    return ", ".join(sorted(instance.name for instance in instances if without is None or instance.id != without.id))


def describe_tie(instance: Expanded, others: Sequence[Expanded]) -> str:
    """Say why an instance must stay with others, as the end of a sentence, such as `shares a volume with db`."""
    stack = stacks.name_of(instance.record)
    if stack and all(stacks.name_of(other.record) == stack for other in others):
        return f'is in the stack "{stack}" with {names(others)}'
    if any(stacks.name_of(other.record) for other in (instance, *others)):
        return f"is tied to {names(others)} by a stack or a shared volume"
    return f"shares a volume with {names(others)}"
