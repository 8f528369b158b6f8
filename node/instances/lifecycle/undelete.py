"""Restore instances and custom volumes from the trash. `projects/trash.py` says why that survives a crash."""

import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec

from lxdnode.drivers.devices.disk import renamed_source, volume_name
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NotFound
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.addresses import dns_names
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.config import identity, validation
from lxdnode.node.instances.config.volatile import UUID
from lxdnode.node.instances.intents import check_name_unused
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members.db import name_of
from lxdnode.node.projects import restrictions, trash
from lxdnode.node.records.instances import (
    INSTANCE_ALIASES,
    KIND,
    READY_KEY,
    SNAPSHOTS,
    STATUS,
    Devices,
    Expanded,
    InstanceAliases,
    Snapshot,
    Status,
    apply_profiles,
    expand,
)
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROFILES_FEATURE, VOLUMES_FEATURE, effective_project
from lxdnode.node.records.trash import Contents, TrashedObject
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx, View

_DROPPED_KEYS = ("volatile.last_state.power", READY_KEY)


@dataclass(frozen=True)
class Request:
    """A request to restore an instance or a custom volume from the trash.

    Attributes:
        id: ID of the trash entry.
        name: The new name, or "" for the old one.
        may_edit: Returns whether the client may restore the attached volumes that are in a project's trash.
        without_config: The instance's own keys that are not restored. `without_devices` and `without_profiles` name the
            devices and the profiles that are not restored.
    """

    project: str
    id: str
    name: str
    requestor: str
    may_edit: Callable[[str], bool]
    without_config: Collection[str] = ()
    without_devices: Collection[str] = ()
    without_profiles: Collection[str] = ()


@dataclass
class Result:
    """The outcome of a restore from the trash.

    Attributes:
        name: The name of the restored object.
        volumes: The names of the attached volumes that are restored with an instance, by ID.
        warnings: What the user should know before starting an instance.
        is_copy: The instance does not get its identity back.
    """

    name: str
    volumes: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    is_copy: bool = False


class Undelete:
    """Restores trash entries on this member. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, storage: Storage, lifecycle: Lifecycle, maas: Registration) -> None:
        self._node = node
        self._storage = storage
        self._lifecycle = lifecycle
        self._maas = maas

    async def check(self, request: Request) -> Result:
        """Simulate a restore from the trash without changing the database, and return what the restore would do."""
        await self._node.wait_until_ready()
        results: list[Result] = []
        await self._node.store.dry_run_pure(lambda tx: results.append(self._plan(tx, request)))
        return results[-1]

    async def restore(self, request: Request, operation: str) -> Result:
        """Restore an entry from the trash.

        The deleted volumes of an instance are restored first. They stay restored even if the instance's restore fails.
        """
        result = await self.check(request)
        view = self._node.store.view()
        restore_volume = self._storage.volumes.restore_from_trash
        if trash.get(view, request.project, request.id)[0].type == "volume":
            await restore_volume(request.project, request.id, request.name, request.requestor)
            return result
        for id in result.volumes:
            await restore_volume(effective_project(view, request.project, VOLUMES_FEATURE), id, "", request.requestor)
        if result.is_copy:
            request = await self._with_new_id(request)
        await self._restore_instance(request, operation)
        return result

    async def _with_new_id(self, request: Request) -> Request:
        """Give an entry a new ID, so that a copy gets neither the off-site backups nor the forwards of its original."""
        store = self._node.store
        new = str(uuid.uuid4())
        for step in trash.change_id(request.project, request.id, new, _snapshot_batches(store.view(), request.id)):
            await store.transact(step, requestor=request.requestor, request="restore a copy from the trash", pure=True)
        return replace(request, id=new)

    def _plan(self, tx: Tx, request: Request) -> Result:
        """Write all pending records of a restore."""
        entry, contents = trash.get(tx, request.project, request.id)
        result = Result(request.name or entry.name)
        try:
            if entry.type == "instance":
                self._plan_volumes(tx, request, contents, result)
                result.warnings += self._reserve(tx, request, "")[1]
                instance = expand(tx, request.id)
                result.is_copy = (contents.status or Status()).volatile.get(UUID) != instance.local.get(UUID)
                result.warnings += _identity_warnings(instance, contents) if result.is_copy else ()
                result.warnings += _alias_warnings(tx, request.id)
                result.warnings += _volume_warnings(tx, request, contents, result)
                result.warnings += validation.missing_networks(tx, request.project, expand(tx, request.id).devices)
            elif request.without_config or request.without_devices or request.without_profiles:
                raise Invalid(
                    "Only an instance can be restored without some of its keys, devices or profiles. Remove these "
                    "options to restore a volume"
                )
            else:
                self._storage.volumes.reserve_from_trash(tx, request.project, request.id, request.name)
        except AlreadyExists as error:
            if entry.type == "instance" and tx.peek.find(KIND, result.name, request.project) is None:
                raise
            raise AlreadyExists(
                f'Cannot restore {entry.type} "{entry.name}": the name "{result.name}" is in use. Choose another name'
            ) from error
        return result

    def _plan_volumes(self, tx: Tx, request: Request, contents: Contents, result: Result) -> None:
        """Reserve the volumes that were deleted after an instance, if the client may and their names are still free."""
        project = effective_project(tx, request.project, VOLUMES_FEATURE)
        for device, id in contents.volumes.items():
            if device in request.without_devices or id in result.volumes or _volume_name(tx, id, project):
                continue
            try:
                entry = trash.get(tx, project, id)[0]
            except NotFound:
                continue
            is_shared = self._storage.shared.is_shared(trash.pool_name(tx, entry))
            namesakes = volumes_db.ids_by_member(tx.peek, entry.pool, project, entry.name)
            is_reachable = is_shared or entry.member == self._node.member
            is_taken = bool(namesakes) if is_shared else self._node.member in namesakes
            if request.may_edit(project) and is_reachable and not is_taken:
                self._storage.volumes.reserve_from_trash(tx, project, id, "")
                result.volumes[id] = entry.name

    def _reserve(self, tx: Tx, request: Request, operation: str) -> tuple[TrashedObject, list[str]]:
        """Write the pending record of an instance, with all the checks of a new one. Return its entry and warnings."""
        project, id = request.project, request.id
        entry, contents = trash.begin_restore(tx, project, id, self._node.member)
        saved, status = contents.instance, contents.status or Status()
        assert saved is not None, "the entry is that of an instance"
        _check_known("key", request.without_config, saved.config)
        _check_known("device", request.without_devices, saved.devices)
        _check_known("profile", request.without_profiles, contents.profiles)
        if reason := restrictions.outside_groups(tx, project, self._node.member):
            raise Forbidden(f'Cannot restore instance "{entry.name}": its cluster member {reason}')
        if tx.peek.raw_records(SNAPSHOTS.name, id):
            restrictions.check_action(tx, project, restrictions.SNAPSHOTS)
        profiles = _profiles(tx, request, saved.profiles, contents.profiles)
        records = [profile for _id, profile in validation.find_profiles_for_create(tx, project, profiles)]
        devices = {name: device for name, device in saved.devices.items() if name not in request.without_devices}
        devices = _with_current_volumes(tx, project, devices, contents)
        devices = snapshot_db.with_root_pool(devices, apply_profiles(records, {}, devices)[1], saved.pool)
        dropped = {*request.without_config, *_DROPPED_KEYS}
        config = {key: value for key, value in (saved.config | status.volatile).items() if key not in dropped}
        name = request.name or saved.name
        spec = db.InstanceSpec(
            name=name,
            project=project,
            type=saved.type,
            architecture=saved.architecture,
            description=saved.description,
            config=config,
            devices=devices,
            profiles=profiles,
            volume=saved.volume,
            volume_description=saved.volume_description,
            trigger=config.get("volatile.apply_template", "" if name == saved.name else "rename"),
            created_at=saved.created_at,
            source_config=(config, saved.devices),
            is_adopted=True,
            is_restored=True,
            is_new=False,
            overlay_addresses=contents.overlay_addresses,
            is_returning=True,
            alias_sharers=contents.alias_sharers,
        )
        if name != saved.name or identity.holder_in(tx.peek, project, config.get(UUID, "")):
            spec = db.as_copy(spec)
        spec, warnings = db.outside_moved_stack(tx, spec, self._node.member)
        db.reserve(tx, id, spec, self._lifecycle.host, operation)
        for disk in _without_their_volumes(tx, id, contents):
            if disk.volume and disk.device in devices:
                raise Invalid(
                    f'Cannot restore instance "{entry.name}": its device "{disk.device}" would attach the wrong data, '
                    f'because a different volume now has the name "{disk.name}". Rename that volume, or leave the '
                    f"device out with --without-device {quote_word(disk.device)}"
                )
        kept = {"last_used_at": status.last_used_at, "stateful": status.stateful}
        tx.put(STATUS, id, msgspec.structs.replace(expand(tx, id).status, **kept))
        return entry, warnings

    async def _restore_instance(self, request: Request, operation: str) -> None:
        node, id = self._node, request.id
        root_volumes = self._lifecycle.root_volumes
        async with node.locks.hold(id, Action.CREATE), Rollback() as undo:
            entry = trash.get(node.store.view(), request.project, id)[0]
            await self._storage.volumes.trash.check_exists(id, entry)
            description = f"restore instance {entry.name} from the trash"
            commit = partial(node.store.transact, requestor=request.requestor, request=description, pure=True)
            entry, _warnings = await commit(partial(self._reserve, request=request, operation=operation), waits=True)
            instance = expand(node.store.view(), id)
            pool, name = instance.record.pool, instance.qualified_name

            def confirm(tx: Tx) -> None:
                db.mark_created(tx, id)
                trash.finish_restore(tx, id, instance.name)

            undo.add("move the instance back to the trash", self._lifecycle.removals.remove_instance, id)
            async with self._maas.changing(None, instance):
                self._storage.disk_limit(pool, request.project).check_pool()
                check_name_unused(node.local_state, id, pool, name)
                await root_volumes.remove_stale_logs(name)
                await self._storage.volumes.trash.move_out(id, entry, name)
                self._storage.link_all(pool, name)
                await root_volumes.resize(id)  # Its profiles may give it another size now.
                for batch in filter(None, _snapshot_batches(node.store.view(), id)):
                    await commit(partial(_register_snapshots, id=id, keys=list(batch)))
                await commit(confirm, undo=undo)
        await node.watermark.advance()


def _identity_warnings(instance: Expanded, contents: Contents) -> Iterator[str]:
    """Say so if a pending copy loses settings that the user of its original had made."""
    saved = contents.instance
    if saved and (lost := identity.lost_traits(saved, instance.record)):
        yield f"The instance is restored as a copy, so it does not get back its {', '.join(lost)}"


def _alias_warnings(tx: Tx, id: str) -> Iterator[str]:
    """Name the aliases that a pending instance does not get back. This claims the others, so it is for dry runs."""
    dns_names.update_affected(tx, ())
    for alias in (tx.get(INSTANCE_ALIASES, id) or InstanceAliases()).inactive:
        owner = dns_names.describe_owner(tx.preview(), id, alias)
        yield f'The DNS alias "{alias.name}" is inactive, because the name now belongs to {owner}'


def _snapshot_batches(view: View, id: str) -> list[dict[str, Snapshot]]:
    """Return an instance's snapshot records by ID, in one or more batches that each fit into a transaction."""
    snapshots = dict(view.all(SNAPSHOTS, id))
    keys = {snapshot.name: key for key, snapshot in snapshots.items()}
    batches = snapshot_db.batches_to_add(snapshots.values())
    return [{keys[snapshot.name]: snapshot for snapshot in batch} for batch in batches]


def _without_their_volumes(tx: Tx, id: str, contents: Contents) -> list[disks.Disk]:
    """Return the disks of a pending instance that attach another volume than when it was deleted, or none."""
    attached = disks.of_instance(tx.peek, expand(tx, id))
    return [disk for disk in attached if contents.volumes.get(disk.device, disk.volume) != disk.volume]


def _volume_warnings(tx: Tx, request: Request, contents: Contents, result: Result) -> Iterator[str]:
    """Describe each volume that a pending instance does not get back. Only a profile can attach another instead."""
    project = effective_project(tx, request.project, VOLUMES_FEATURE)
    for disk in _without_their_volumes(tx, request.id, contents):
        id = contents.volumes[disk.device]
        if id in result.volumes or disk.device in request.without_devices:
            continue
        if trash.keeping(tx.peek, id):
            fate = f'is still in the trash of project "{project}"'
        elif _volume_name(tx.peek, id, project):
            volume = volumes_db.locate(tx.peek, id)[1]
            is_here = volume.member == disk.member
            fate = f'is now named "{volume.name}"' if is_here else f"is now on {name_of(tx.peek, volume.member)}"
        else:
            fate = "no longer exists, or was moved"
        instead = f'. A profile now attaches another volume named "{disk.name}" there' if disk.volume else ""
        yield f'The volume that device "{disk.device}" attached {fate}{instead}'


def _register_snapshots(tx: Tx, id: str, keys: list[str]) -> None:
    for key in keys:
        snapshot_db.add(tx, id, snapshot_db.get(tx, id, key), key)


def _check_known(noun: str, given: Collection[str], known: Collection[str]) -> None:
    if unknown := sorted(set(given).difference(known)):
        raise Invalid(f'Cannot leave out the {noun} "{unknown[0]}": the instance had no such {noun} of its own')


def _profiles(view: View, request: Request, ids: list[str], names: list[str]) -> list[str]:
    """Return the current names of an instance's profiles. A deleted one is replaced by a new one with its name."""
    owner = effective_project(view, request.project, PROFILES_FEATURE)
    current = []
    for id, name in zip(ids, names, strict=False):
        profile = view.get(PROFILES, id)
        if name in request.without_profiles:
            continue
        if profile and profile.project == owner:
            current.append(profile.name)
        elif validation.profile_ids(view, request.project, [name]):
            current.append(name)
        else:
            raise Invalid(
                f'Cannot restore the instance: its profile "{name}" has been deleted. Create it again, or leave it out '
                f"with --without-profile {quote_word(name)}"
            )
    return list(dict.fromkeys(current))


def _volume_name(view: View, id: str, project: str) -> str:
    """Return the name that a volume has now in a project, or "" if it is not there."""
    try:
        volume = volumes_db.locate(view, id)[1]
    except NotFound:
        return ""
    return volume.name if volume.project == project and volume.phase != "deleting" else ""


def _with_current_volumes(view: View, project: str, devices: Devices, contents: Contents) -> Devices:
    """Return an instance's devices with the current names of their volumes, which may have been renamed."""
    owner = effective_project(view, project, VOLUMES_FEATURE)
    names = {device: _volume_name(view, id, owner) for device, id in contents.volumes.items() if device in devices}
    return devices | {
        device: devices[device] | {"source": renamed_source(devices[device], name)}
        for device, name in names.items()
        if name and name != volume_name(devices[device])
    }
