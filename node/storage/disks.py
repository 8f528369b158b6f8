"""The one definition of an instance's data: which custom volume each of its disks refers to, and how.

A disk device names a volume, but a name is unique only within a pool, a project and a member, and is reused after a
deletion. Features therefore resolve a disk here, and compare volume IDs.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.disk import attaches_volume, renamed_source, subpath, volume_name
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.storage import registry
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.members.db import name_of
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Expanded, InstanceIndex, expand, profile_users
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.storage import KIND, POOLS
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import View


@dataclass(frozen=True)
class Disk:
    """A disk device that attaches a custom volume, resolved for an instance on one member.

    Attributes:
        device: Name of the device.
        name: Name of the volume, for messages.
        volume: ID of the volume, or "" if the instance cannot reach one of that name.
        member: ID of the member that holds the volume. In a shared pool, that can differ from the instance's.
        path: Mount point in the guest, or "" for a block or ISO volume.
        subpath: The directory or file within the volume that is mounted, or "" for all of it.
        is_shared: Every member can reach the pool.
        namesakes: The IDs of all volumes that have this name in the pool and project, by member ID.
    """

    device: str
    pool: str
    name: str
    volume: str
    member: int
    path: str
    subpath: str
    is_readonly: bool
    is_shared: bool
    namesakes: Mapping[int, str] = field(default_factory=dict, compare=False)


def resolve(view: View, project: str, member: int, devices: Mapping[str, Mapping[str, str]]) -> list[Disk]:
    """Resolve the expanded `devices` that attach custom volumes, for an instance of a project on a member."""
    return [
        _resolve(view, project, member, name, device) for name, device in devices.items() if attaches_volume(device)
    ]


def by_name(view: View, project: str, member: int, pool: str, name: str) -> Disk:
    """Return the disk that an instance in `project` on `member` would get by attaching a custom volume by name."""
    return _resolve(view, project, member, "", {"pool": pool, "source": f"custom/{name}"})


def _resolve(view: View, project: str, member: int, name: str, device: Mapping[str, str]) -> Disk:
    pool = view.get(POOLS, view.find(KIND, device["pool"]) or "")
    is_shared = pool is not None and registry.find(pool.driver).is_shared
    ids = volumes_db.ids_for_disk(view, project, device)
    holder = next(iter(ids), member) if is_shared else member
    return Disk(
        device=name,
        pool=device["pool"],
        name=volume_name(device),
        volume=ids.get(holder, ""),
        member=holder,
        path=device.get("path", ""),
        subpath=subpath(device),
        is_readonly=is_true(device.get("readonly")),
        is_shared=is_shared,
        namesakes=ids,
    )


def of_instance(view: View, instance: Expanded) -> list[Disk]:
    """Resolve the disks of an instance where it is now, including those from profiles."""
    return resolve(view, instance.project, instance.record.member, instance.devices)


def local(view: View, instance: Expanded) -> list[Disk]:
    """Return the disks of an instance whose volumes exist, and can be reached only from the instance's member."""
    return [disk for disk in of_instance(view, instance) if disk.volume and not disk.is_shared]


def volume_ids(view: View, instance: Expanded) -> list[str]:
    """Return the sorted IDs of the existing custom volumes that an instance attaches, each once."""
    return sorted({disk.volume for disk in of_instance(view, instance) if disk.volume})


def users(view: View, volume: str) -> Sequence[Expanded]:
    """Return the instances that attach the custom volume with an ID, directly or through a profile."""
    return view.cached((users, volume), lambda: tuple(_find_users(view, volume)))


def _find_users(view: View, volume: str) -> Iterator[Expanded]:
    pool, record = volumes_db.locate(view, volume)
    view.raw_records(INSTANCES.name, "")  # A transaction must conflict with a concurrent attachment.
    named = set(_by_volume_name.get(view, (pool, record.name)))
    profiles = view.cached(_profiles_by_volume_name, lambda: _profiles_by_volume_name(view))
    for profile in profiles.get((pool, record.name), ()):
        named.update(profile_users(view, profile))
    # Other members and projects may have thousands of instances with a volume of this name.
    for id, _record in volumes_db.potential_users(view, pool, record, sorted(named)):
        instance = expand(view, id)
        if volume in volume_ids(view, instance):
            yield instance


_by_volume_name = InstanceIndex[tuple[str, str], str](
    lambda _view, id, instance: [(name, id, 1) for name in _volume_names(instance.devices)]
)
"""The IDs of the instances whose own devices name a volume, by (pool name, volume name)."""


def _profiles_by_volume_name(view: View) -> dict[tuple[str, str], list[str]]:
    ids = dict[tuple[str, str], list[str]]()
    for id, profile in view.all(PROFILES):
        for name in _volume_names(profile.devices):
            ids.setdefault(name, []).append(id)
    return ids


def _volume_names(devices: Mapping[str, Mapping[str, str]]) -> set[tuple[str, str]]:
    return {(device["pool"], volume_name(device)) for device in devices.values() if attaches_volume(device)}


def other_users(view: View, instance: Expanded, volume: str) -> list[Expanded]:
    """Return the other instances that are tied to `instance` because they share the custom volume with the ID `volume`.

    Within a project, a one-off container (`compose run`) is tied to nothing, because it ends before the volume leaves
    its member.
    """

    def is_tied(user: Expanded) -> bool:
        return user.project != instance.project or not any(map(stacks.is_one_off, (user.record, instance.record)))

    return [user for user in users(view, volume) if user.id != instance.id and is_tied(user)]


def reattached(
    view: View, instance: Expanded, devices: Mapping[str, Mapping[str, str]], ids: Mapping[str, str]
) -> dict[str, dict[str, str]]:
    """Return an instance's earlier devices, with each disk updated to the present name of its volume.

    Args:
        ids: The IDs of the volumes that the devices attached at that time, by device name.

    Raises:
        Invalid: A volume is gone, and its name now belongs to a volume that serves another instance.
    """
    present = of_instance(view, instance)
    result = {name: dict(device) for name, device in devices.items()}
    for disk in resolve(view, instance.project, instance.record.member, devices):
        id = ids.get(disk.device, disk.volume)
        if id == disk.volume:
            continue
        # A move to another pool gives a volume a new ID.
        moved = next((other for other in present if (other.device, other.name) == (disk.device, disk.name)), None)
        if same := _by_id(view, instance, id) or moved:
            result[disk.device] |= {"pool": same.pool, "source": renamed_source(devices[disk.device], same.name)}
        elif disk.volume and other_users(view, instance, disk.volume):
            raise Invalid(
                f'The volume that disk "{disk.device}" attached is gone, and its name "{disk.name}" now belongs to a '
                "volume of another instance. Rename that other volume first. To share it instead, first attach it to "
                f'this instance as disk "{disk.device}"'
            )
    return result


def _by_id(view: View, instance: Expanded, id: str) -> Disk | None:
    """Resolve the volume with an ID, if an instance can reach it."""
    try:
        pool, record = volumes_db.locate(view, id)
    except NotFound:
        return None
    disk = by_name(view, instance.project, instance.record.member, pool, record.name)
    return disk if disk.volume == id else None


def not_found(view: View, disk: Disk) -> NotFound:
    """Return the error for a disk whose volume is not on the instance's member."""
    members = ", ".join(name_of(view, number) for number in sorted(disk.namesakes))
    reason = f"is on {members}: move the instance there" if members else "does not exist: create it, or copy it here"
    return NotFound(f'Storage volume "{disk.name}" of type "custom" {reason}')


def is_moving(holder: Action | None, *, is_shared: bool) -> bool:
    """Return whether the action that holds a volume's lock moves its data, so that further writes would be lost.

    A move to another member moves no data if the members share the pool (`is_shared`).
    """
    return holder is Action.MOVE_TO_POOL or (holder is Action.MOVE and not is_shared)


def check_attachable(view: View, locks: Locks, attached: Iterable[Disk]) -> None:
    """Check that disks of an instance on this member have their volumes, and will keep them.

    Raises:
        NotFound: A volume does not exist, or is being deleted. The message is LXD's.
        Invalid: A volume is in a local pool of another member.
        NodeError: A volume is being moved.
    """
    for disk in attached:
        if not disk.namesakes:
            cause = "Failed loading custom volume: Storage volume not found"
            remedy = f'Create the volume "{disk.name}" in pool "{disk.pool}" first'
            raise NotFound(with_remedy(f'Failed add validation for device "{disk.device}": {cause}', remedy))
        if not disk.volume:
            raise Invalid(f"Device '{disk.device}' cannot be added: {not_found(view, disk)}")
        if is_moving(locks.holder(disk.volume), is_shared=disk.is_shared):
            raise NodeError(f'Storage volume "{disk.name}" is being moved: try again when the move has finished')


def added(old: Iterable[Disk], new: Iterable[Disk]) -> list[Disk]:
    """Return the disk devices in `new` that attach a volume which no disk device in `old` attaches."""
    known = {(disk.pool, disk.name) for disk in old}
    return [disk for disk in new if (disk.pool, disk.name) not in known]


def lost(old: Iterable[Disk], new: Iterable[Disk]) -> list[Disk]:
    """Return the disk devices in `old` whose volumes still exist, but are not attached by any disk device in `new`."""
    kept = {disk.volume for disk in new}
    return [disk for disk in old if disk.volume and disk.volume not in kept]
