"""What may be written about volumes that have documents of their own: custom ones, and unpacked images
(spec/storage.md 5, spec/rest.md 9.2)."""

import re
import uuid
from collections.abc import Iterator, Mapping
from urllib.parse import quote

import msgspec

from lxdnode.drivers.config import InvalidKey, filled
from lxdnode.drivers.storage import block, keys, registry
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.containers.records import CONTAINERS, SNAPSHOTS, STOPPED, Container, expand
from lxdnode.node.containers.records import KIND as CONTAINER
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.images import rules as image_rules
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.storage import volume_names
from lxdnode.node.storage.records import (
    KIND,
    POOLS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    ContentType,
    Pool,
    Volume,
    VolumeKind,
    names_of,
    on_host,
    snapshot_on_host,
)
from lxdnode.node.store.documents import Draft, View


def check_type(kind: str) -> VolumeKind:
    """The type in a request. Invalid with LXD's words."""
    try:
        found: VolumeKind = msgspec.convert(kind, VolumeKind)
    except msgspec.ValidationError:
        raise Invalid("invalid storage volume type name") from None
    return found


def check_content_type(kind: str) -> ContentType:
    """That in a request, which may be empty. Invalid."""
    try:
        found: ContentType = msgspec.convert(kind or "filesystem", ContentType)
    except msgspec.ValidationError:
        raise Invalid(f'Invalid volume content type name "{kind}": give filesystem or block') from None
    return found


def check_new(kind: str, name: str) -> None:
    """Refuses what cannot become a custom volume. Invalid with LXD's words."""
    if not name:
        raise Invalid("No name provided")
    if "/" in name or name in (".", ".."):
        raise Invalid("Storage volume names may not contain slashes")
    if re.fullmatch(r"\..*\.(fresh|before)", name):
        raise Invalid(f"Restores use the name {name!r} for themselves: choose another one")
    if not kind:
        raise Invalid("You must provide a storage volume type of the storage volume")
    if kind != "custom":
        raise Invalid(f"Currently not allowed to create storage volumes of type {kind}")


def all_volumes(view: View, pool_id: str) -> Iterator[tuple[str, Volume]]:
    """(id, record) of the volumes of a pool that are ready, on all members."""
    return ((id, volume) for id, volume in view.all(VOLUMES, pool_id) if volume.phase == "created")


def holders(view: View, pool_id: str, name: str, kind: VolumeKind = "custom") -> dict[int, str]:
    """Member number -> id of the volumes with that name."""
    found = all_volumes(view, pool_id)
    return {volume.member: id for id, volume in found if (volume.kind, volume.name) == (kind, name)}


def find(view: View, disk: Mapping[str, str], member: int) -> str | None:
    """The id of the volume of a disk on a member, or None."""
    pool_id = view.find(KIND, disk["pool"])
    name = disk["source"].removeprefix("custom/")
    return None if pool_id is None else holders(view, pool_id, name).get(member)


def locate(view: View, id: str) -> tuple[str, Volume]:
    """(name of its pool, record) of a volume. NotFound."""
    for pool_id, pool in view.all(POOLS):
        if (volume := view.get(VOLUMES, id, pool_id)) is not None:
            return pool.name, volume
    raise NotFound


def locate_own(view: View, id: str, member: int) -> tuple[str, Volume]:
    """As `locate`, for work on its files. NotFound also when it is being deleted, or another member has taken it."""
    pool, volume = locate(view, id)
    if volume.member != member or volume.phase == "deleting":
        raise NotFound(f"Volume '{volume.name}' has left this member meanwhile")
    return pool, volume


def root_volumes(view: View, pool: str) -> Iterator[Volume]:
    """The root volumes of containers, and of their snapshots as `CT/SNAP`, in a pool on all members."""
    for id, container in view.all(CONTAINERS):
        if container.pool == pool:
            volume = Volume(name=container.name, member=container.member, kind="container")
            yield msgspec.structs.replace(volume, config=container.volume, description=container.volume_description)
            for _, snapshot in view.all(SNAPSHOTS, id):
                kept = {"config": snapshot.volume or {}, "description": snapshot.volume_description}
                yield msgspec.structs.replace(volume, name=f"{container.name}/{snapshot.name}", **kept)


def of_member(view: View, pool: str, member: int) -> Iterator[HostVolume]:
    """The volumes that a member has in a pool, those of containers and snapshots included."""
    yield from (on_host(volume) for volume in root_volumes(view, pool) if volume.member == member)
    for id, volume in all_volumes(view, view.find(KIND, pool) or ""):
        if volume.member == member:
            yield from with_snapshots(view, id, volume)


def with_snapshots(view: View, id: str, volume: Volume) -> list[HostVolume]:
    """A volume and its snapshots, whatever their phase."""
    return [on_host(volume), *(snapshot_on_host(one) for one, _ in view.all(VOLUME_SNAPSHOTS, id))]


def _owner_url(name: str) -> str:
    """Where the container or snapshot of a root volume is read."""
    container, _, snapshot = name.partition("/")
    return f"/1.0/containers/{container}" + (f"/snapshots/{quote(snapshot, safe='')}" if snapshot else "")


def reserve(draft: Draft, pool_id: str, pool: Pool, fresh: Volume) -> str:
    """Takes the name for a volume that is made next; returns its id. NodeError with LXD's words."""
    if pool.phase not in ("creating", "created"):
        raise NodeError(f'storage pool "{pool.name}" is not ready: its state is {pool.phase}')
    if fresh.is_block and pool.driver not in block.DRIVERS:
        raise Invalid(f'Block volumes need a pool on {" or ".join(block.DRIVERS)}: "{pool.name}" is on {pool.driver}')
    try:
        keys.check_volume(fresh.keys_of(pool.driver), fresh.config)
    except InvalidKey as error:
        raise NodeError(str(error)) from None
    id = str(uuid.uuid4())
    try:
        volume_names.take(draft, (pool_id, pool), id, fresh, "")
    except AlreadyExists:
        raise NodeError(f"a storage volume of type {fresh.kind} does already exist") from None
    draft.put(VOLUMES, id, msgspec.structs.replace(fresh, phase="pending"), pool_id)
    return id


def confirm(draft: Draft, pool_id: str, id: str) -> None:
    """Makes a pending volume a created one. NotFound when it was given up meanwhile, or its image deleted."""
    volume = get(draft, pool_id, id)
    if volume.kind == "image":
        image_rules.find(draft, volume.name)
    draft.put(VOLUMES, id, msgspec.structs.replace(volume, phase="created"), pool_id)


def replace(draft: Draft, pool: tuple[str, Pool], id: str, description: str, config: Mapping[str, str]) -> None:
    """Gives a volume another configuration. Invalid for wrong keys, NodeError for those that cannot change.

    What says how the files are on the disk stays when it is left out: they would be shifted twice."""
    pool_id, record = pool
    volume = get(draft, pool_id, id)
    new = {key: volume.config[key] for key in keys.MAPS if key in volume.config} | filled(config)
    _check_change(volume.keys_of(record.driver), volume, new)
    changed = msgspec.structs.replace(volume, description=description, config=new)
    if changed.is_mapped != volume.is_mapped and (names := ", ".join(_running(draft, record.name, volume))):
        raise NodeError(f"Cannot modify shifting with running instances using the volume: stop {names}")
    draft.put(VOLUMES, id, changed, pool_id)


def replace_root(draft: Draft, pool: Pool, name: str, description: str, config: Mapping[str, str]) -> None:
    """Gives the root volume of a container another configuration, as `replace`. NotFound."""
    if "/" in name:
        raise Invalid("The volume of a snapshot keeps its configuration")
    id = draft.find(CONTAINER, name)
    container = draft.get(CONTAINERS, id) if id else None
    if id is None or container is None or container.pool != pool.name:
        raise NotFound(f"Volume '{name}' not found")
    new = filled(config)
    volume = Volume(name=name, member=container.member, kind="container", config=container.volume)
    _check_change(pool.driver, volume, new)
    draft.put(CONTAINERS, id, msgspec.structs.replace(container, volume=new, volume_description=description))


def _check_change(driver: str, volume: Volume, new: Mapping[str, str]) -> None:
    changed = {key for key in volume.config.keys() | new.keys() if volume.config.get(key) != new.get(key)}
    if volume.kind == "container" and "size" in changed:
        raise NodeError(
            f'The [size] properties cannot be changed for "{driver}" storage volumes of containers: the root disk says '
            f"it (lxc config device set {volume.name} root size=...)"
        )
    if volume.kind != "custom" and (wrong := sorted(new.keys() & keys.CUSTOM)):
        raise Invalid(f"the key {wrong[0]} can be used with custom storage volumes only")
    try:
        keys.check_volume(driver, new)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if fixed := keys.fixed_volume_keys(driver, changed):
        raise NodeError(f'The [{" ".join(fixed)}] properties cannot be changed for "{driver}" storage volumes')
    check_not_shrunk(volume, new)


def check_not_shrunk(volume: Volume, new: Mapping[str, str]) -> None:
    """Invalid when some keys would make the disk of a block volume smaller."""
    if volume.is_block and block.size_of(new) < (size := block.size_of(volume.config)):
        raise Invalid(f'Block volumes cannot be shrunk: "{volume.name}" has {size} bytes')


def check_mountable(volume: Volume) -> None:
    """Invalid for a volume that no container can have as a disk."""
    if volume.is_block:
        raise Invalid(f'Custom block volumes cannot be used on containers: "{volume.name}" has no file system')


def check_disk(view: View, disk: Mapping[str, str]) -> None:
    """Invalid when a device names a volume that it can have on no member. One that is not there may still come."""
    pool_id = view.find(KIND, disk["pool"]) or ""
    found = [get(view, pool_id, id) for id in holders(view, pool_id, disk["source"].removeprefix("custom/")).values()]
    if found and all(volume.is_block for volume in found):
        check_mountable(found[0])


def note_map(draft: Draft, id: str, disk: str) -> None:
    """Writes which map a volume's files are shifted by."""
    pool, volume = locate(draft, id)
    config = volume.config | dict.fromkeys(keys.MAPS, disk)
    draft.put(VOLUMES, id, msgspec.structs.replace(volume, config=config), str(draft.find(KIND, pool)))


def rename(draft: Draft, pool: tuple[str, Pool], id: str, name: str) -> None:
    """Gives a volume another name, in the devices that name it too."""
    pool_id, record = pool
    volume = get(draft, pool_id, id)
    check_new("custom", name)
    check_renamable(draft, record.name, volume)
    renamed = msgspec.structs.replace(volume, name=name)
    volume_names.release(draft, pool_id, id)
    volume_names.take(draft, pool, id, renamed, f"Name '{name}' already in use")
    draft.unname(names_of(pool_id, volume), volume.name)
    draft.put(VOLUMES, id, renamed, pool_id)
    _rewrite_users(draft, record.name, volume, record.name, name)


def change_member(draft: Draft, pool_id: str, id: str, member: int) -> None:
    """Gives a volume that all members see to another one. NodeError when that has one of its name."""
    volume = get(draft, pool_id, id)
    moved = msgspec.structs.replace(volume, member=member)
    volume_names.release(draft, pool_id, id)
    draft.name(names_of(pool_id, moved), volume.name, id, f"Name '{volume.name}' already in use")
    draft.unname(names_of(pool_id, volume), volume.name)
    draft.put(VOLUMES, id, moved, pool_id)


def hand_over(draft: Draft, pool: tuple[str, Pool], id: str, new_pool: str, new: str) -> None:
    """Gives the users of a volume to its copy in another pool, and marks it for deletion."""
    volume = get(draft, pool[0], id)
    check_renamable(draft, pool[1].name, volume)
    _rewrite_users(draft, pool[1].name, volume, new_pool, new)
    condemn(draft, pool, id)


def _rewrite_users(draft: Draft, pool: str, volume: Volume, new_pool: str, new: str) -> None:
    for container_id, container in _using_containers(draft, pool, volume):
        devices = _renamed(container.devices, pool, volume.name, new_pool, new)
        draft.put(CONTAINERS, container_id, msgspec.structs.replace(container, devices=devices))
    for profile_id, profile in list(draft.all(PROFILES)):
        devices = _renamed(profile.devices, pool, volume.name, new_pool, new)
        if devices != profile.devices:
            draft.put(PROFILES, profile_id, msgspec.structs.replace(profile, devices=devices))


def check_renamable(view: View, pool: str, volume: Volume) -> None:
    """Refuses while a container that uses the volume runs, or a profile means those of other members with it."""
    if _running(view, pool, volume):
        raise NodeError("Volume is still in use by running containers")
    profiles = _using_profiles(view, pool, volume)
    if profiles and len(holders(view, view.named(POOLS, pool)[0], volume.name)) > 1:
        raise Invalid(
            f'Other members have a volume "{volume.name}" too, which their containers would lose. '
            f"Detach it from these profiles first: {', '.join(profiles)}"
        )


def _running(view: View, pool: str, volume: Volume) -> list[str]:
    """The names of the containers that run with a volume, sorted."""
    near = (expand(view, id) for id, _container in _containers_near(view, pool, volume))
    running = (one for one in near if one.status.state != STOPPED)
    return sorted(one.name for one in running if any(_uses(disk, pool, volume.name) for disk in one.devices.values()))


def condemn(draft: Draft, pool: tuple[str, Pool], id: str) -> None:
    """Marks a volume that nobody uses for deletion; its data go next. Invalid with LXD's words."""
    pool_id, record = pool
    volume = get(draft, pool_id, id)
    if volume.kind == "custom" and users(draft, record.name, volume):
        raise Invalid("The storage volume is still in use by containers or profiles")
    draft.put(VOLUMES, id, msgspec.structs.replace(volume, phase="deleting"), pool_id)


def forget(draft: Draft, pool_id: str, id: str) -> None:
    """Deletes the document of a volume whose data have gone; nothing when there is none."""
    volume = draft.get(VOLUMES, id, pool_id)
    if volume is not None:
        volume_names.release(draft, pool_id, id)
        draft.unname(names_of(pool_id, volume), volume.name)
        draft.delete(VOLUMES, id, pool_id)
        for snapshot, _ in list(draft.all(VOLUME_SNAPSHOTS, id)):
            draft.delete(VOLUME_SNAPSHOTS, snapshot, id)


def get(view: View, pool_id: str, id: str) -> Volume:
    """A volume by id. NotFound."""
    volume = view.get(VOLUMES, id, pool_id)
    if volume is None:
        raise NotFound
    return volume


def users(view: View, pool: str, volume: Volume) -> list[str]:
    """URLs of the containers and profiles that use a custom volume, sorted within their kind; of another one its
    own object's.

    LXD does not compare the pool, so that a volume of the same name elsewhere seems used: here it is compared."""
    if volume.kind == "image":
        return [f"/1.0/images/{volume.name}"]
    if volume.kind == "container":
        return [_owner_url(volume.name)]
    if "/" in volume.name:
        return []
    containers = sorted(container.name for _id, container in _using_containers(view, pool, volume))
    profiles = _using_profiles(view, pool, volume)
    return [f"/1.0/containers/{name}" for name in containers] + [f"/1.0/profiles/{name}" for name in profiles]


def _using_profiles(view: View, pool: str, volume: Volume) -> list[str]:
    """The names of the profiles whose devices name a volume, sorted."""
    found = (profile for _id, profile in view.all(PROFILES))
    return sorted(one.name for one in found if any(_uses(disk, pool, volume.name) for disk in one.devices.values()))


def _using_containers(view: View, pool: str, volume: Volume) -> list[tuple[str, Container]]:
    """The containers whose own devices name a volume."""
    near = _containers_near(view, pool, volume)
    return [(id, one) for id, one in near if any(_uses(disk, pool, volume.name) for disk in one.devices.values())]


def _containers_near(view: View, pool: str, volume: Volume) -> list[tuple[str, Container]]:
    """The containers that can use a volume: those of its member or, in a pool that all see, of any."""
    found = view.get(POOLS, view.find(KIND, pool) or "")
    is_shared = found is not None and registry.find(found.driver).is_shared
    return [(id, one) for id, one in view.all(CONTAINERS) if is_shared or one.member == volume.member]


def _uses(disk: Mapping[str, str], pool: str, volume: str) -> bool:
    named = disk.get("source") in (volume, f"custom/{volume}")
    return disk.get("type") == "disk" and disk.get("pool") == pool and named


def _renamed(
    devices: Mapping[str, Mapping[str, str]], pool: str, old: str, new_pool: str, new: str
) -> dict[str, dict[str, str]]:
    """The devices with a volume replaced, named as before: with `custom/` or without."""
    return {
        name: {**disk, "pool": new_pool, "source": disk["source"].removesuffix(old) + new}
        if _uses(disk, pool, old)
        else dict(disk)
        for name, disk in devices.items()
    }
