"""Decide which volumes and other instances move together with an instance (doc/backups-and-moves.md)."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from lxdnode.drivers.devices.disk import mounts_host_path
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.placement import placement
from lxdnode.node.members.db import hosts, members, name_of
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import VolumeRef
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.projects import explicit_project
from lxdnode.node.records.storage import to_driver_volume
from lxdnode.node.storage import disks, snapshots_db, volumes_db
from lxdnode.node.store.tables import View

LIVE_ERROR = "An instance cannot be live-migrated with its custom volumes. Use --stateless or cluster.evacuate=migrate"
Carried = list[list[VolumeRef]]
"""The custom volumes of a move. Each list has the snapshots, oldest first, and then their volume."""


def workload(view: View, instance: Expanded, *, is_live: bool) -> placement.Workload:
    """Return what an instance needs from the target of a move. Its custom volumes are checked by `carried` instead.

    Args:
        is_live: The instance's running or saved state must continue on the target.
    """
    local = {disk.device for disk in disks.local(view, instance)}
    devices = {name: device for name, device in instance.devices.items() if name not in local}
    return replace(placement.Workload.of(instance), devices=devices, needs=instance.status.needs if is_live else ())


def namesakes(view: View, group: Iterable[Expanded], target: int) -> list[disks.Disk]:
    """Return the disks that would attach a different volume of the same name after a move to the member `target`.

    Such a volume, which the target already has, is called a namesake. The returned disks are resolved on the target.
    Until the move, each refers to another volume of that name, or to none.
    """
    return [
        replace(disk, volume=disk.namesakes[target], member=target)
        for instance in group
        for disk in disks.of_instance(view, instance)
        if not disk.is_shared and disk.member != target and target in disk.namesakes
    ]


def namesake_ids(view: View, group: Iterable[Expanded], target: int) -> list[str]:
    """Return the sorted IDs of the target member's own volumes that instances would attach after a move.

    A move is planned with these volumes, and may attach no others (see `namesakes`).
    """
    return sorted({disk.volume for disk in namesakes(view, group, target)})


def announce_namesakes(view: View, group: Iterable[Expanded], target: int) -> str:
    """Return a warning that an instance will use the target's own volumes of the same names after a move, or ""."""
    names = ", ".join(sorted({f"{disk.pool}/{disk.name}" for disk in namesakes(view, group, target)}))
    member = name_of(view, target)
    return names and f"On {member}, the instance uses that member's own {names}, which may contain different data"


def check_namesakes(view: View, instance: Expanded, target: int, planned: Collection[str]) -> None:
    """Raise Invalid if an instance would attach a volume of the target member that its move was not planned with.

    `planned` has the IDs of the expected volumes.

    The client's permission was checked for the planned volumes. Another volume may have been created or renamed since.
    """
    for disk in namesakes(view, [instance], target):
        if disk.volume not in planned:
            raise Invalid(
                f'Cannot move instance "{instance.name}": its volumes have changed during the move, so that it would '
                f'use a different volume "{disk.name}" of pool "{disk.pool}" on {name_of(view, target)}. Retry the '
                "move"
            )


def carried(
    view: View,
    instance: Expanded,
    target: int,
    *,
    needs_all: bool = False,
    group: Collection[str] = (),
    planned: Collection[str] = (),
) -> Carried:
    """Return the volumes that move with an instance to the member `target`.

    A volume that a profile or several instances attach may exist once per member, as a cache does. The instance then
    uses that of the target, unless `needs_all` is set, it asks for failover, or others move with it.

    Args:
        group: IDs of all instances of the move. A volume that they share is in the result for the lowest ID.
        planned: IDs of volumes on the target that the instance is already known to use instead of its present ones.

    Raises:
        Invalid: A volume can neither move nor stay, the volume of the target does not suit the disk, or a part of the
            instance's stack would stay behind.
    """
    check_whole_stack(view, instance, target, group)
    needs_all = needs_all or len(group) > 1 or failover_policy.is_requested(view, instance.record)
    found = {}
    for disk in disks.local(view, instance):
        id = disk.volume
        pool, volume = volumes_db.locate(view, id)
        label = f'volume "{volume.name}" of pool "{pool}"'
        others = disks.other_users(view, instance, id)
        if target in disk.namesakes:
            is_needed = needs_all or (disk.device in instance.record.devices and not others)
            if is_needed and disk.namesakes[target] not in planned:
                raise Invalid(f"{name_of(view, target)} has its own {label}. Rename or delete one of the two")
            continue
        if staying := [user for user in others if user.id not in group]:
            raise Invalid(f"The {label} {_explain_sharing(view, instance, staying, target)}")
        volumes_db.check_not_reserved(volume)
        if all(instance.id < user.id for user in others):
            snapshots = snapshots_db.list_snapshots(view, id)
            parts = [VolumeRef(snapshot_id, pool, Kind.CUSTOM_SNAPSHOT, snapshot_id) for snapshot_id in snapshots]
            found[id] = [*parts, VolumeRef(id, pool, Kind.CUSTOM, to_driver_volume(volume).name)]
    _check_namesakes_attachable(view, instance, target)
    return [found[id] for id in sorted(found)]


def check_no_host_paths(group: Iterable[Expanded]) -> None:
    """Raise Invalid if an instance of a stack mounts a path of its host. Another member may have stale files there."""
    for instance in group:
        is_portable = instance.config.get("cluster.evacuate") in ("migrate", "live-migrate")
        paths = sorted(device["source"] for device in instance.devices.values() if mounts_host_path(device))
        if paths and stacks.name_of(instance.record) and not is_portable:
            raise Invalid(
                f'Cannot move the stack "{stacks.name_of(instance.record)}": {instance.name} mounts {paths[0]} of its '
                f"host. If every member has the same files there, set cluster.evacuate=migrate on {instance.name}"
            )


def check_whole_stack(view: View, instance: Expanded, target: int, group: Collection[str]) -> None:
    """Raise Invalid if a move would leave a part of an instance's stack behind.

    `group` has the moving instances' IDs.
    """
    if any(other.id != instance.id and other.id not in group for other in groups.in_stack(view, instance)):
        stack = stacks.name_of(instance.record)
        command = shell_command(
            "lxd-node move", instance.name, target=name_of(view, target), project=explicit_project(instance.project)
        )
        raise Invalid(
            f'Instance "{instance.name}" cannot move on its own, because the stack "{stack}" runs on one member. To '
            f'move the whole stack, run "{command}"'
        )


def _check_namesakes_attachable(view: View, instance: Expanded, target: int) -> None:
    for disk in namesakes(view, [instance], target):
        try:
            volumes_db.check_attachable(volumes_db.locate(view, disk.volume)[1], instance.devices[disk.device])
        except Invalid as error:
            raise Invalid(
                f'{name_of(view, target)} has its own volume "{disk.name}" of pool "{disk.pool}", which does not suit '
                f'the disk "{disk.device}". Rename that volume, or choose another target. {error}'
            ) from None


def _explain_sharing(view: View, instance: Expanded, staying: list[Expanded], target: int) -> str:
    """Return the rest of a sentence about a volume that the instances `staying` need on its present member."""
    if any(user.project != instance.project for user in staying):
        return "cannot move: it is also attached to an instance of another project. Detach it"
    command = shell_command(
        "lxd-node move", instance.name, target=name_of(view, target), project=explicit_project(instance.project)
    )
    together = groups.names({peer.id: peer for peer in (*groups.of(view, instance), *staying)}.values())
    return f'is also attached to {groups.names(staying)}. To move {together} together, run "{command}"'


def carried_by_all(view: View, group: Sequence[Expanded], target: int, *, needs_all: bool = False) -> Carried:
    """Return the custom volumes that move along with any of the instances of a move (see `carried`)."""
    ids = {instance.id for instance in group}
    return [parts for instance in group for parts in carried(view, instance, target, needs_all=needs_all, group=ids)]


def obstacles(view: View, group: Sequence[Expanded], *, needs_all: bool = False) -> dict[int, str]:
    """Return, by member ID, why the custom volumes of some instances keep them from moving to that member."""
    return dict(groups.once(view, group, (obstacles, needs_all), lambda: _find_obstacles(view, group, needs_all)))


def _find_obstacles(view: View, group: Sequence[Expanded], needs_all: bool) -> dict[int, str]:
    errors = {}
    for member in members(view):
        try:
            if member.number != group[0].record.member:
                carried_by_all(view, group, member.number, needs_all=needs_all)
        except Invalid as error:
            errors[member.number] = str(error)
    return errors


def must_move_with(view: View, instance: Expanded, target: int = 0, *, needs_all: bool = False) -> list[Expanded]:
    """Return the other instances that must move with an instance to the member `target`, or to any member for 0.

    These are the other instances of its group. An instance that only shares a volume is left out if the target has its
    own volume of that name, as with a cache.
    """
    others = [other for other in groups.of(view, instance) if other.id != instance.id]
    if not others:
        return []
    targets = {target} if target else {member.number for member in hosts(view)} - {instance.record.member}
    return [] if targets - obstacles(view, [instance], needs_all=needs_all).keys() else others
