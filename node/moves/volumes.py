"""Decide which custom volumes move together with an instance (doc/backups-and-moves.md, "Attached volumes")."""

from dataclasses import replace

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import Invalid
from lxdnode.node.failover.records import VolumeRef
from lxdnode.node.instances import failover_policy
from lxdnode.node.instances.placement import placement
from lxdnode.node.instances.records import Expanded
from lxdnode.node.members.db import members, name_of
from lxdnode.node.storage import disks, snapshots_db, volumes_db
from lxdnode.node.storage.records import to_driver_volume
from lxdnode.node.store.tables import View

LIVE_ERROR = "An instance cannot be live-migrated with its custom volumes. Use --stateless or cluster.evacuate=migrate"
Carried = list[list[VolumeRef]]
"""The custom volumes of a move. Each list has the snapshots, oldest first, and then their volume."""


def workload(view: View, instance: Expanded, *, is_live: bool) -> placement.Workload:
    """Return what an instance needs from the target of a move, apart from what `carried` checks.

    Args:
        is_live: Its running or saved state has to continue there.
    """
    local = {disk.device for disk in disks.local(view, instance)}
    devices = {name: device for name, device in instance.devices.items() if name not in local}
    return replace(placement.Workload.of(instance), devices=devices, needs=instance.status.needs if is_live else ())


def carried(view: View, instance: Expanded, target: int, *, needs_all: bool = False) -> Carried:
    """Return the volumes that move with an instance to the member `target`.

    A volume that a profile or several instances attach may exist once per member, as a cache does. The instance then
    uses that of the target, unless `needs_all` is set or it asks for failover.

    Raises:
        Invalid: A volume can neither move nor stay.
    """
    needs_all = needs_all or failover_policy.is_requested(view, instance.record)
    groups = {}
    for disk in disks.local(view, instance):
        id = disk.volume
        pool, volume = volumes_db.locate(view, id)
        label = f'volume "{volume.name}" of pool "{pool}"'
        others = disks.other_users(view, instance, id)
        if target in disk.namesakes:
            if needs_all or (disk.device in instance.record.devices and not others):
                raise Invalid(f"{name_of(view, target)} has its own {label}. Rename or delete one of the two")
            continue
        if others:
            names = {user.name if user.project == instance.project else "another project" for user in others}
            raise Invalid(f"The {label} cannot move: it is also attached to {', '.join(sorted(names))}. Detach it")
        volumes_db.check_not_reserved(volume)
        snapshots = (VolumeRef(one, pool, Kind.CUSTOM_SNAPSHOT, one) for one in snapshots_db.list_snapshots(view, id))
        groups[id] = [*snapshots, VolumeRef(id, pool, Kind.CUSTOM, to_driver_volume(volume).name)]
    return [groups[id] for id in sorted(groups)]


def obstacles(view: View, instance: Expanded, *, needs_all: bool = False) -> dict[int, str]:
    """Return the errors of `carried` for the other members, by member ID."""
    errors = {}
    for member in members(view):
        try:
            if member.number != instance.record.member:
                carried(view, instance, member.number, needs_all=needs_all)
        except Invalid as error:
            errors[member.number] = str(error)
    return errors
