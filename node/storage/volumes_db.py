"""Queries, validation and transaction functions for custom volume and image volume records."""

import re
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, without_empty
from lxdnode.drivers.devices.disk import attaches_volume, renamed_source, volume_name
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.storage import block_volume_files, keys, registry
from lxdnode.drivers.storage.base import ContentType
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound, not_found, volume_failing_over
from lxdnode.node.images import db as image_db
from lxdnode.node.members.db import check_not_witness
from lxdnode.node.projects import trash
from lxdnode.node.records import phases
from lxdnode.node.records.deletions import Moved, RecordedReason
from lxdnode.node.records.failover import REPLICAS, discard_copies, replicas_of, set_replica, takeover_of
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, STOPPED, Instance, expand
from lxdnode.node.records.instances import KIND as CONTAINER
from lxdnode.node.records.offsite_backups import pass_on_waits
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import (
    VOLUMES_FEATURE,
    check_has_feature,
    effective_project,
    instance_url,
    profile_url,
    with_project,
)
from lxdnode.node.records.storage import (
    KIND,
    POOLS,
    VOLUME_BACKUPS,
    VOLUME_CURSORS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Pool,
    Volume,
    VolumeKind,
    name_index,
    to_driver_snapshot,
    to_driver_volume,
)
from lxdnode.node.records.trash import Contents
from lxdnode.node.storage import name_reservations
from lxdnode.node.store.tables import Tx, View

ALREADY_EXISTS = "Volume by that name already exists"


def check_type(kind: str) -> VolumeKind:
    """Return the volume type from a request, or raise Invalid if it is unknown."""
    try:
        converted: VolumeKind = msgspec.convert("container" if kind == VIRTUAL_MACHINE else kind, VolumeKind)
    except msgspec.ValidationError:
        raise Invalid(
            with_remedy("Invalid storage volume type name", "Use custom, container, virtual-machine or image")
        ) from None
    return converted


def check_content_type(kind: str) -> ContentType:
    """Return the content type from a request, defaulting to `filesystem`, or raise Invalid if it is unknown."""
    try:
        converted: ContentType = msgspec.convert(kind or "filesystem", ContentType)
    except msgspec.ValidationError:
        raise Invalid(with_remedy("Invalid volume content type name", "Use filesystem, block or iso")) from None
    return converted


def check_new(kind: str, name: str) -> None:
    """Raise Invalid unless a type and name are acceptable for a new custom volume."""
    if not name:
        raise Invalid(with_remedy("No name provided", 'Set "name" in the request body'))
    if "/" in name or name in (".", ".."):
        raise Invalid("Storage volume names may not contain slashes")
    if re.fullmatch(r"\..*\.(fresh|before)", name):
        raise Invalid(f"The volume name {name!r} is reserved for snapshot restores: choose another name")
    if not kind:
        raise Invalid("You must provide a storage volume type of the storage volume")
    if kind != "custom":
        raise Invalid(f'Currently not allowed to create storage volumes of type "{kind}"')


def all_volumes(view: View, pool_id: str) -> Iterator[tuple[str, Volume]]:
    """Return (ID, record) for each fully created volume of a pool, on all members."""
    return ((id, volume) for id, volume in view.all(VOLUMES, pool_id) if volume.phase == "created")


_Index = dict[tuple[str, str, str], dict[int, str]]


def ids_by_member(view: View, pool_id: str, project: str, name: str, kind: VolumeKind = "custom") -> dict[int, str]:
    """Return the IDs of the volumes with the given name and type in a pool and project, by member ID."""

    def build() -> _Index:  # Resolving the disks of all instances would otherwise be quadratic.
        index: _Index = {}
        for id, volume in all_volumes(view, pool_id):
            index.setdefault((volume.project, volume.kind, volume.name), {})[volume.member] = id
        return index

    return dict(view.cached((ids_by_member, pool_id), build).get((project, kind, name), {}))


def ids_for_disk(view: View, project: str, disk: Mapping[str, str]) -> dict[int, str]:
    """Return the IDs, by member ID, of the custom volumes that a disk device of a project's instance refers to."""
    pool_id, name = view.find(KIND, disk["pool"]) or "", volume_name(disk)
    return ids_by_member(view, pool_id, effective_project(view, project, VOLUMES_FEATURE), name)


def find(view: View, project: str, disk: Mapping[str, str], member: int) -> str | None:
    """Return the ID of the custom volume that a disk device in a project refers to on a member, or None."""
    return ids_for_disk(view, project, disk).get(member)


def locate(view: View, id: str) -> tuple[str, Volume]:
    """Return (pool name, record) of a volume, given its ID.

    Raises:
        NotFound: There is no such volume.
    """
    for pool_id, pool in view.all(POOLS):
        if (volume := view.get(VOLUMES, id, pool_id)) is not None:
            return pool.name, volume
    raise NotFound


def locate_on_member(view: View, id: str, member: int) -> tuple[str, Volume]:
    """Return (pool name, record) of a volume that a member may operate on.

    Raises:
        NotFound: The volume does not exist, is being deleted or belongs to another member.
        Superseded: The member has taken the volume over, but does not have its data yet.
    """
    pool, volume = locate(view, id)
    if volume.phase == "deleting":
        raise NotFound(
            f"Volume '{volume.name}' has been moved or deleted. If it has moved, repeat the command with its new "
            "location"
        )
    if volume.member != member:
        raise NotFound(f"Volume '{volume.name}' is no longer on this member. If it has moved, repeat the command")
    check_not_in_takeover(view, id, volume.name)
    return pool, volume


def check_not_in_takeover(view: View, id: str, name: str) -> None:
    """Raise Superseded if a volume is failing over, because its new member may not have the data yet."""
    if takeover_of(view, id):
        raise volume_failing_over(name)


def root_volumes(view: View, pool: str) -> Iterator[Volume]:
    """Yield volume records for the instances and `INSTANCE/SNAPSHOT` snapshots in a pool, on all members."""
    for id, instance in view.all(INSTANCES):
        if instance.pool == pool:
            volume = Volume(name=instance.name, member=instance.member, kind="container", project=instance.project)
            if instance.type == VIRTUAL_MACHINE:
                volume = msgspec.structs.replace(volume, content_type="block")
            yield msgspec.structs.replace(
                volume,
                config=instance.volume,
                description=instance.volume_description,
                created_at=instance.created_at,
            )
            for _, snapshot in view.all(SNAPSHOTS, id):
                kept = {"config": snapshot.volume or {}, "description": snapshot.volume_description}
                yield msgspec.structs.replace(
                    volume, name=f"{instance.name}/{snapshot.name}", created_at=snapshot.created_at, **kept
                )


def member_volumes(view: View, pool: str, member: int) -> Iterator[HostVolume]:
    """Yield all driver volumes that a member has in a pool, including those of instances and snapshots."""
    yield from (to_driver_volume(volume) for volume in root_volumes(view, pool) if volume.member == member)
    for id, volume in all_volumes(view, view.find(KIND, pool) or ""):
        if volume.member == member:
            yield from with_snapshots(view, id, volume)


def with_snapshots(view: View, id: str, volume: Volume) -> list[HostVolume]:
    """Return the storage driver's volume objects for a volume and all its snapshots, even incomplete ones."""
    return [
        to_driver_volume(volume),
        *(to_driver_snapshot(snapshot_id) for snapshot_id, _ in view.all(VOLUME_SNAPSHOTS, id)),
    ]


def reserve(tx: Tx, pool_id: str, pool: Pool, volume: Volume, id: str = "") -> str:
    """Validate a new volume, insert it in the `pending` phase under `id` or a new ID, and return the ID.

    Raises:
        NodeError: The pool is not ready, the configuration is invalid or the name is in use.
    """
    check_not_witness(tx, volume.member)
    if volume.kind == "custom":
        check_has_feature(tx, volume.project, VOLUMES_FEATURE)
    if pool.phase not in ("creating", "created"):
        raise NodeError(f'storage pool "{pool.name}" is not ready: its state is {pool.phase}')
    try:
        keys.check_volume(volume.keys_of(pool.driver), volume.config, f"{volume.project}_{volume.name}")
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    id = id or str(uuid.uuid4())
    try:
        name_reservations.register(tx, (pool_id, pool), id, volume, "")
    except AlreadyExists:
        raise AlreadyExists(ALREADY_EXISTS) from None
    tx.put(VOLUMES, id, msgspec.structs.replace(volume, phase="pending", deletion=None), pool_id)
    return id


def mark_created(tx: Tx, pool_id: str, id: str) -> None:
    """Mark a pending volume as created.

    Raises:
        NotFound: The creation was aborted, or the volume's image was deleted.
    """
    volume = get(tx, pool_id, id)
    if volume.kind == "image":
        image_db.find_in_any_project(tx, volume.name)
    tx.put(VOLUMES, id, msgspec.structs.replace(volume, phase="created"), pool_id)


def replace(tx: Tx, pool: tuple[str, Pool], id: str, description: str, config: Mapping[str, str]) -> None:
    """Replace a volume's description and configuration.

    The on-disk ID map keys are kept if omitted, because the files would otherwise be shifted twice.

    Raises:
        Invalid: A key is invalid, cannot be changed, or schedules snapshots of a volume that the daemon uses.
    """
    pool_id, record = pool
    volume = get(tx, pool_id, id)
    new = {key: volume.config[key] for key in keys.IDMAP_KEYS if key in volume.config} | without_empty(config)
    _check_change(volume.keys_of(record.driver), volume, new)
    if new.get("snapshots.schedule") not in (None, volume.config.get("snapshots.schedule")):
        check_not_reserved(volume)
        check_not_iso(volume, "does not support snapshots")
    changed = msgspec.structs.replace(volume, description=description, config=new)
    if changed.is_mapped != volume.is_mapped and (names := ", ".join(_running_instances(tx, record.name, volume))):
        raise Invalid(f"Cannot modify shifting with running instances using the volume: stop {names}")
    tx.put(VOLUMES, id, changed, pool_id)


def replace_root(tx: Tx, pool: Pool, project: str, name: str, description: str, config: Mapping[str, str]) -> None:
    """Replace the description and configuration of an instance's root volume.

    Raises:
        NotFound: The pool has no such instance.
    """
    if "/" in name:
        raise Invalid("The configuration of a snapshot's volume cannot be changed")
    id = tx.find(CONTAINER, name, project)
    instance = tx.get(INSTANCES, id) if id else None
    if id is None or instance is None or instance.pool != pool.name:
        raise not_found("Storage pool volume", name)
    new = without_empty(config)
    volume = Volume(name=name, member=instance.member, kind="container", config=instance.volume)
    _check_change(pool.driver, volume, new)
    tx.put(INSTANCES, id, msgspec.structs.replace(instance, volume=new, volume_description=description))


def _check_change(driver: str, volume: Volume, new: Mapping[str, str]) -> None:
    changed = {key for key in volume.config.keys() | new.keys() if volume.config.get(key) != new.get(key)}
    if volume.kind == "container" and "size" in changed:
        command = shell_command("lxd-node config device set", volume.name, "root", "size=...")
        raise Invalid(
            f'The [size] properties cannot be changed for "{driver}" storage volumes of instances: set the '
            f"size on the root disk device ({command})"
        )
    if volume.content_type == "iso" and "size" in changed:
        raise Invalid(f'ISO volume "{volume.name}" cannot be resized')
    if volume.kind != "custom" and (rejected := sorted(new.keys() & {*keys.CUSTOM_ONLY, keys.BACKUP_SCHEDULE})):
        raise Invalid(f"the key {rejected[0]} can be used with custom storage volumes only")
    try:
        keys.check_volume(driver, new, f"{volume.project}_{volume.name}")
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if fixed := keys.immutable_keys(keys.VOLUME, changed):
        raise Invalid(f'The [{" ".join(fixed)}] properties cannot be changed for "{driver}" storage volumes')
    check_not_shrunk(volume, new)


def check_not_shrunk(volume: Volume, new: Mapping[str, str]) -> None:
    """Raise Invalid if a new configuration would shrink a block volume."""
    if volume.is_block and block_volume_files.size_of(new) < (size := block_volume_files.size_of(volume.config)):
        raise Invalid(f'Block volumes cannot be shrunk: "{volume.name}" has {size} bytes')


def check_not_reserved(volume: Volume) -> None:
    """Raise Invalid if the daemon stores its images or backups in a volume, because those belong to all projects."""
    if volume.reserved_by:
        raise Invalid(f'Volume "{volume.name}" is used by the server: unset {volume.reserved_by} first')


def check_not_iso(volume: Volume, refusal: str) -> None:
    """Raise Invalid for an ISO volume, which has no snapshots, backups or refreshes. `refusal` ends LXD's message."""
    if volume.content_type == "iso":
        raise Invalid(with_remedy(f'Volume of content type "iso" {refusal}', "Copy the volume to a new name instead"))


def check_mountable(volume: Volume) -> None:
    """Raise Invalid for a block volume or one that the daemon uses, which cannot be attached to an instance."""
    check_not_reserved(volume)
    if volume.is_block:
        raise Invalid(f'Custom block volumes cannot be used on containers: "{volume.name}" has no file system')


def check_attachable(volume: Volume, disk: Mapping[str, str]) -> None:
    """Raise Invalid unless a disk device has a `path` for a file system volume, or none for a block or ISO volume."""
    check_not_reserved(volume)
    if disk.get("path") and volume.is_block:
        raise Invalid(
            f'Custom block volumes cannot be used on containers: "{volume.name}" has no file system. To attach the '
            "volume to a virtual machine, leave out the path"
        )
    if not disk.get("path") and not volume.is_block:
        raise Invalid("Custom filesystem volumes require a path to be defined")


def check_disk(view: View, project: str, disk: Mapping[str, str]) -> None:
    """Raise Invalid if a disk device refers to a volume that cannot be attached on any member that has it.

    A volume that does not exist is accepted, as in a profile or a backup. See `disks.check_attachable` for the rest.
    """
    pool_id = view.find(KIND, disk["pool"]) or ""
    volumes = [get(view, pool_id, id) for id in ids_for_disk(view, project, disk).values()]
    if volumes and all(volume.is_block == bool(disk.get("path")) or volume.reserved_by for volume in volumes):
        check_attachable(volumes[0], disk)


def set_disk_idmap(tx: Tx, id: str, disk_map: str) -> None:
    """Record the ID map by which a volume's files are shifted on disk."""
    pool, volume = locate(tx, id)
    config = volume.config | dict.fromkeys(keys.IDMAP_KEYS, disk_map)
    tx.is_mandatory = True
    tx.put(VOLUMES, id, msgspec.structs.replace(volume, config=config), str(tx.find(KIND, pool)))


def rename(tx: Tx, pool: tuple[str, Pool], id: str, name: str) -> None:
    """Rename a volume record and update the disk devices that refer to it."""
    pool_id, record = pool
    volume = get(tx, pool_id, id)
    check_new("custom", name)
    check_renamable(tx, record.name, volume)
    renamed = msgspec.structs.replace(volume, name=name)
    name_reservations.release(tx, pool_id, id)
    name_reservations.register(tx, pool, id, renamed, ALREADY_EXISTS)
    tx.release_name(name_index(pool_id, volume), volume.name, volume.project)
    tx.put(VOLUMES, id, renamed, pool_id)
    _rewrite_users(tx, record.name, volume, record.name, name)


def change_member(tx: Tx, pool_id: str, id: str, member: int) -> None:
    """Assign a volume to another member, which has or can reach its data.

    Raises:
        NodeError: That member already has a volume of this name.
    """
    volume = get(tx, pool_id, id)
    moved = msgspec.structs.replace(volume, member=member)
    name_reservations.release(tx, pool_id, id)
    tx.register_name(name_index(pool_id, moved), volume.name, id, ALREADY_EXISTS, project=volume.project)
    tx.release_name(name_index(pool_id, volume), volume.name, volume.project)
    tx.put(VOLUMES, id, moved, pool_id)


def switch_to_copy(tx: Tx, pool: tuple[str, Pool], id: str, new_pool: str, new_id: str, new: Volume) -> None:
    """Point the users of a volume at its copy in another pool or project, and mark the original for deletion."""
    volume = get(tx, pool[0], id)
    check_movable(tx, pool[1].name, volume, new_pool, new.project)
    _rewrite_users(tx, pool[1].name, volume, new_pool, new.name)
    mark_deleting(tx, pool, id, Moved(new_id))


def replace_by_copy(tx: Tx, id: str, copy: str) -> None:
    """Mark an unused volume for deletion, because the volume with the ID `copy` replaces it.

    Call this on the target of a move between members.
    """
    phases.act_as(tx, id, phases.Role.COPY_HOLDER)
    mark_deleting(tx, tx.get_by_name(POOLS, locate(tx, id)[0]), id, Moved(copy))


def check_movable(view: View, pool: str, volume: Volume, new_pool: str, project: str) -> None:
    """Raise NodeError unless a custom volume can move to another pool and project.

    This makes the checks of `check_renamable`, and checks that the instances which attach the volume could still use
    it.
    """
    check_renamable(view, pool, volume)
    if project != volume.project and (users := used_by(view, pool, volume)):
        raise Invalid(f'Cannot move volume "{volume.name}" to another project: first detach it from {", ".join(users)}')
    if not registry.find(view.get_by_name(POOLS, new_pool)[1].driver).is_shared:
        remote = (expand(view, id) for id, user in potential_users(view, pool, volume) if user.member != volume.member)
        names = sorted(
            user.name for user in remote if any(_uses(disk, pool, volume.name) for disk in user.devices.values())
        )
        if names:
            raise Invalid(
                f'Cannot move volume "{volume.name}" to the local pool "{new_pool}": instances on other members '
                f"attach it. First detach it from {', '.join(names)}, or move those instances to the volume's member"
            )


def _rewrite_users(tx: Tx, pool: str, volume: Volume, new_pool: str, new: str) -> None:
    for instance_id, instance in _using_instances(tx, pool, volume):
        devices = _renamed(instance.devices, pool, volume.name, new_pool, new)
        tx.put(INSTANCES, instance_id, msgspec.structs.replace(instance, devices=devices))
    for profile_id, profile in _potential_profiles(tx, volume):
        devices = _renamed(profile.devices, pool, volume.name, new_pool, new)
        if devices != profile.devices:
            tx.put(PROFILES, profile_id, msgspec.structs.replace(profile, devices=devices))


def check_renamable(view: View, pool: str, volume: Volume) -> None:
    """Check that a custom volume can be renamed or moved.

    Raises:
        NodeError: A running instance uses the volume.
        Invalid: A profile refers to the volume, and other members have a volume of the same name.
    """
    check_not_reserved(volume)
    if _running_instances(view, pool, volume):
        raise NodeError("Volume is still in use by running instances")
    profiles = _using_profiles(view, pool, volume)
    if profiles and len(ids_by_member(view, view.get_by_name(POOLS, pool)[0], volume.project, volume.name)) > 1:
        raise Invalid(
            f'Cannot rename or move volume "{volume.name}": profiles also attach the volumes of that name on other '
            f"members. Detach it from these profiles first: {', '.join(profile.name for profile in profiles)}"
        )


def _running_instances(view: View, pool: str, volume: Volume) -> list[str]:
    """Return the sorted names of the running instances that use a volume."""
    candidates = (expand(view, id) for id, _instance in potential_users(view, pool, volume))
    running = (instance for instance in candidates if instance.status.state != STOPPED)
    return sorted(
        instance.qualified_name
        for instance in running
        if any(_uses(disk, pool, volume.name) for disk in instance.devices.values())
    )


def mark_deleting(
    tx: Tx, pool: tuple[str, Pool], id: str, reason: RecordedReason | Moved, despite_profiles: bool = False
) -> None:
    """Mark a volume as being deleted, before its data is removed.

    Args:
        despite_profiles: Delete the volume even if profiles name it. Use this to undo the volume's creation, since
            those profiles named the volume before it existed.

    Raises:
        Invalid: Instances or profiles still use the volume.
    """
    pool_id, record = pool
    volume = get(tx, pool_id, id)
    check_not_reserved(volume)
    users = _using_instances if despite_profiles else used_by
    if volume.kind == "custom" and users(tx, record.name, volume):
        raise Invalid(with_remedy("The storage volume is still in use", "Detach it from its instances and profiles"))
    tx.put(VOLUMES, id, msgspec.structs.replace(volume, phase="deleting", deletion=reason), pool_id)
    if volume.kind == "custom":
        _pass_on_to_copies(tx, id, reason)
    if isinstance(reason, Moved):  # The volume's schedules go on under its new ID.
        pass_on_waits(tx, id, reason.successor)
        if cursor := tx.get(VOLUME_CURSORS, id):
            tx.put(VOLUME_CURSORS, reason.successor, cursor)


def _pass_on_to_copies(tx: Tx, id: str, reason: RecordedReason | Moved) -> None:
    """Give the reason for a volume's deletion to the other copies that it has, also under its former IDs.

    They would otherwise find the volume or their successor gone, and be kept as orphaned volumes.
    """
    former = (old_id for old_id in tx.state.groups(REPLICAS.name) if _has_successor(tx.peek, old_id, id))
    for known_as in (id, *former):
        discard_copies(tx, known_as, reason.successor if isinstance(reason, Moved) else "")
    for pool_id in tx.peek.raw_records(POOLS.name, ""):
        for old_id in [old_id for old_id, old in tx.peek.all(VOLUMES, pool_id) if old.deletion == Moved(id)]:
            tx.put(VOLUMES, old_id, msgspec.structs.replace(get(tx, pool_id, old_id), deletion=reason), pool_id)


def _has_successor(view: View, id: str, successor: str) -> bool:
    return any(replica.successor == successor for replica in replicas_of(view, id).values())


def drop_with_member(tx: Tx, pool_id: str, id: str, snapshots: Collection[str]) -> None:
    """Delete a batch of the snapshot records of a removed member's volume.

    The last batch also deletes the volume's own records.
    """
    _keep_with_replicas(tx, id, get(tx, pool_id, id))
    for snapshot in snapshots:
        tx.delete(VOLUME_SNAPSHOTS, snapshot, id)
    if not tx.raw_records(VOLUME_SNAPSHOTS.name, id):
        delete_records(tx, pool_id, id)


def _keep_with_replicas(tx: Tx, id: str, volume: Volume) -> None:
    """Copy the records of a complete volume into its replicas. They describe the orphans that the replicas become."""
    snapshots = dict(tx.peek.all(VOLUME_SNAPSHOTS, id))
    if volume.phase == "created":
        for member, replica in replicas_of(tx, id).items():
            set_replica(tx, id, member, replica, lost_volume=volume, lost_snapshots=replica.lost_snapshots | snapshots)


def delete_records(tx: Tx, pool_id: str, id: str) -> None:
    """Delete the records of a volume, its snapshots and its backups, if they exist, after its data was removed.

    The snapshot records of a volume that goes to the trash are kept.
    """
    volume = tx.get(VOLUMES, id, pool_id)
    if volume is not None:
        _keep_with_replicas(tx, id, volume)
        name_reservations.release(tx, pool_id, id)
        tx.release_name(name_index(pool_id, volume), volume.name, volume.project)
        tx.delete(VOLUMES, id, pool_id)
        if tx.get(VOLUME_CURSORS, id):
            tx.delete(VOLUME_CURSORS, id)
        if not trash.settle(tx, id, lambda: Contents(volume=volume)):
            for snapshot, _ in list(tx.all(VOLUME_SNAPSHOTS, id)):
                tx.delete(VOLUME_SNAPSHOTS, snapshot, id)
        for key, backup in list(tx.all(VOLUME_BACKUPS, id)):
            if volume.phase == "deleting" and backup.member != volume.member:  # That member must delete its file first.
                tx.put(VOLUME_BACKUPS, key, msgspec.structs.replace(backup, phase="deleting"), id)
            else:
                tx.delete(VOLUME_BACKUPS, key, id)


def get(view: View, pool_id: str, id: str) -> Volume:
    """Return a volume record by ID.

    Raises:
        NotFound: There is no such volume.
    """
    volume = view.get(VOLUMES, id, pool_id)
    if volume is None:
        raise NotFound
    return volume


def used_by(view: View, pool: str, volume: Volume) -> list[str]:
    """Return a volume's `used_by` URLs.

    For a custom volume, these are the instances and then the profiles that use it, each sorted. For other volumes, it
    is the owning image, instance or snapshot. Unlike LXD, this compares the pool, so a volume of the same name in
    another pool does not count.
    """
    if volume.kind == "image":
        return [
            with_project(f"/1.0/images/{volume.name}", project) for project in image_db.projects_with(view, volume.name)
        ]
    if volume.kind == "container":
        return [instance_url(volume.project, volume.name)]
    if "/" in volume.name:
        return []
    if volume.reserved_by:
        return ["/1.0"]
    instances = sorted(instance_url(user.project, user.name) for _id, user in _using_instances(view, pool, volume))
    return instances + [profile_url(profile.project, profile.name) for profile in _using_profiles(view, pool, volume)]


def _using_profiles(view: View, pool: str, volume: Volume) -> list[Profile]:
    """Return the profiles with a disk device that refers to a volume, sorted by project and name."""
    profiles = (profile for _id, profile in _potential_profiles(view, volume))
    using = (
        profile for profile in profiles if any(_uses(disk, pool, volume.name) for disk in profile.devices.values())
    )
    return sorted(using, key=lambda profile: (profile.project, profile.name))


def _potential_profiles(view: View, volume: Volume) -> list[tuple[str, Profile]]:
    """Return the profiles of the projects that see a volume."""
    return [(id, profile) for id, profile in view.all(PROFILES) if _sees(view, profile.project, volume)]


def _sees(view: View, project: str, volume: Volume) -> bool:
    """Return whether a project uses the custom volumes of a volume's project."""
    return effective_project(view, project, VOLUMES_FEATURE) == volume.project


def _using_instances(view: View, pool: str, volume: Volume) -> list[tuple[str, Instance]]:
    """Return the instances with a local disk device that refers to a volume."""
    candidates = potential_users(view, pool, volume)
    return [
        (id, instance)
        for id, instance in candidates
        if any(_uses(disk, pool, volume.name) for disk in instance.devices.values())
    ]


def potential_users(
    view: View, pool: str, volume: Volume, among: Iterable[str] | None = None
) -> list[tuple[str, Instance]]:
    """Return the instances that could use a volume: those that see it, on its member unless the pool is shared.

    Args:
        among: IDs of the instances to consider, if not all.
    """
    instances = view.all(INSTANCES) if among is None else ((id, view.get(INSTANCES, id)) for id in among)
    pool_record = view.get(POOLS, view.find(KIND, pool) or "")
    is_shared = pool_record is not None and registry.find(pool_record.driver).is_shared
    return [
        (id, instance)
        for id, instance in instances
        if instance and (is_shared or instance.member == volume.member) and _sees(view, instance.project, volume)
    ]


def _uses(disk: Mapping[str, str], pool: str, volume: str) -> bool:
    return attaches_volume(disk) and disk["pool"] == pool and volume_name(disk) == volume


def _renamed(
    devices: Mapping[str, Mapping[str, str]], pool: str, old: str, new_pool: str, new: str
) -> dict[str, dict[str, str]]:
    """Return devices with references to a volume rewritten, keeping the `custom/` prefix if they had one."""
    return {
        name: {**disk, "pool": new_pool, "source": renamed_source(disk, new)} if _uses(disk, pool, old) else dict(disk)
        for name, disk in devices.items()
    }
