"""Restore one file or directory from a backup into an existing instance or custom volume, which may be in use."""

import posixpath
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import format_size, is_true
from lxdnode.drivers.devices.disk import attaches_volume, subpath, volume_name
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.devices.source_path import open_in_pool
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux import idmap_shift
from lxdnode.drivers.linux.idmap import decode
from lxdnode.drivers.oci import hardening
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Kind, rootfs_of
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.keys import LAST_MAP
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, not_found
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import intents
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.volumes.volume_layout import root_quota, root_volume
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.offsite_backups.manifest import SavedBackup, SavedInstance
from lxdnode.node.offsite_backups.restore import DISK_IDMAP, announce
from lxdnode.node.offsite_backups.restore_plan import (
    Existing,
    Planner,
    RestoreChange,
    RestoreOptions,
    check_overwritable,
    describe,
    instance_warnings,
    is_same_instance,
    location_of,
)
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import INSTANCES, Devices, Expanded, expand
from lxdnode.node.records.storage import to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import scratch_volume, size_of
from lxdnode.node.store.tables import View

_ROOTFS = "rootfs"
_MAX_PATH = 4000


@dataclass(frozen=True)
class Source:
    """Where a file is in a backup: the saved volume (tree), the relative path in it, and the ID map of its files."""

    tree: str
    path: str
    idmap: str


@dataclass(frozen=True)
class _Place:
    """A path in a volume on this member.

    Attributes:
        id: ID of the instance or custom volume.
        subpath: The part of a custom volume that the instance mounts, or "". Nothing outside it is reachable.
        path: Relative to that, or to the root file system of an instance.
        size: The volume's quota in bytes, or 0.
        mounts: Where the instance's other disks are mounted, relative to `path`.
    """

    id: str
    driver: Driver
    volume: HostVolume
    subpath: str
    path: str
    size: int
    change: RestoreChange
    mounts: Sequence[str] = ()

    def with_warnings(self, warnings: list[str]) -> "_Place":
        """Return the place with warnings for the plan."""
        return replace(self, change=msgspec.structs.replace(self.change, warnings=warnings))


class _ReadOnly(Invalid):
    """The destination is on a disk that its instance may not write."""


def normalized(path: str) -> str:
    """Return an absolute path without empty, `.` and `..` components, or raise Invalid."""
    if not path.startswith("/") or "\0" in path or len(path) > _MAX_PATH:
        raise Invalid("The path of a file must be absolute, such as /etc/hosts")
    return "/" + posixpath.normpath(path).lstrip("/")


def _mount_point(disk: Mapping[str, str]) -> str:
    return posixpath.normpath("/" + disk.get("path", "").strip("/"))


def _disk_at(devices: Devices, path: str) -> tuple[str, str]:
    """Return the name of the disk with a custom volume that has a guest's path, or "", and the path relative to it."""
    points = {name: _mount_point(device) for name, device in devices.items() if device.get("type") == "disk"}
    above = [name for name, point in points.items() if point != "/" and f"{path}/".startswith(f"{point}/")]
    if not above:
        return "", path.lstrip("/")
    name = max(above, key=lambda name: len(points[name]))
    if not attaches_volume(devices[name]):
        raise Invalid(
            f'{path} is not in the backup: it is on disk "{name}", which is a directory of the host, and backups '
            "leave out such disks"
        )
    return name, path.removeprefix(points[name]).lstrip("/")


class FileRestores:
    """Restores single files. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    async def restore(self, backup: SavedBackup, options: RestoreOptions, operation: Operation) -> None:
        """Copy `options.path` from a backup to `options.destination`. Files that only the destination has are kept.

        Both paths are as the guest sees them, or start at the top of a volume. An instance's directory includes the
        volumes that are mounted below it, except where the destination is read-only.
        """
        copies = [(locate_saved(backup, options, options.path), self._locate(backup, options, options.destination))]
        prefix = options.path.rstrip("/") + "/"
        for point in mount_points(backup, options):
            if point != "/" and point.startswith(prefix):
                with suppress(_ReadOnly):
                    place = self._locate(backup, options, posixpath.join(options.destination, point[len(prefix) :]))
                    copies.append((locate_saved(backup, options, point), place))
        if announce([place.change for _source, place in copies], options, operation):
            for source, place in copies:
                await self._restore(backup, options, source, place)

    async def _restore(self, backup: SavedBackup, options: RestoreOptions, source: Source, place: _Place) -> None:
        limit = self._storage.disk_limit(place.driver.pool, options.project)
        like = HostVolume(Kind.IMAGE, "", {"size": str(place.size)} if place.size else {})
        like = await place.driver.sized_for_copy(like, place.volume, place.driver)
        async with scratch_volume(place.driver, like) as scratch, place.driver.mounted(scratch) as files:
            async with limit.filling(scratch, place.size):
                with interruptible():
                    await backup.restore_tree(source.tree, files, source.path)
            kind = await _kind_of(files, source.path)
            if not kind:
                raise NotFound(
                    f"Backup {backup.id} has no {options.path}. The path must not lead through a symbolic link"
                )
            if kind == "d":  # Replacing a mount point would unmount its disk.
                for mount in place.mounts:
                    name = posixpath.join(source.path, mount)
                    if await _kind_of(files, name) not in ("", "d"):
                        await sandbox.run("rm", f"/tree/{name}", writes={"/tree": files})
            with self._node.locks.session(place.id, (Effect.REPLACES_FILES,)):
                present_map = await self._disk_idmap(place)
                if decode(source.idmap) != decode(present_map):
                    await trio.to_thread.run_sync(idmap_shift.shift, files, decode(source.idmap), decode(present_map))
                await _check_room(place, scratch)
                async with _opened(place) as top, self._node.locks.hold_briefly(f"restored files:{place.id}"):
                    await self._write(files, source.path, kind, top, place.path)
                return
            raise NodeError("The restore was interrupted by a move, restore, rename or deletion. Run the restore again")

    async def _write(self, files: Path, name: str, kind: str, top: Path, path: str) -> None:
        if await trio.Path(top).is_dir():
            await self._check_destination(top, path, kind)
            with interruptible():
                await fsutil.merge(files, name, top, path)
        elif kind == "f" and not path and await trio.Path(top).is_file():
            await fsutil.overwrite(files, name, top)  # A running guest has mounted this inode.
        else:
            raise Invalid(
                "The destination is a disk device that mounts a single file, so only a regular file can be restored "
                "to it"
            )

    async def _check_destination(self, top: Path, path: str, kind: str) -> None:
        if await _kind_of(top, posixpath.dirname(path) + "/") != "d":
            raise NotFound(
                "The destination's parent directory does not exist, or is behind an absolute symbolic link. Create "
                "the directory, restore the whole directory, or give a path without symbolic links"
            )
        if (present := await _kind_of(top, path)) and (present == "d") != (kind == "d"):
            raise Invalid(
                "A directory and a file cannot replace each other. Remove what is at the destination, or choose "
                "another destination with --file-to"
            )

    def _locate(self, backup: SavedBackup, options: RestoreOptions, path: str) -> _Place:
        view = self._node.store.view()
        member = self._node.member
        if backup.manifest.instance is None or options.volume:
            saved = backup.manifest.select(options.volume)[0]
            name = options.volume_names[saved.id]
            saved = msgspec.structs.replace(saved, pool=options.pool or saved.pool)
            existing = Planner(view, member, backup.manifest, options).existing(saved, name)
            if existing is None:
                raise not_found("Storage pool volume", name)
            return self._in_volume(existing, options, "", path.lstrip("/"), path).with_warnings(existing.warnings)
        instance = _destination(view, backup.manifest.instance, options)
        prefix = path.rstrip("/") + "/"
        points = (_mount_point(device) for device in instance.devices.values() if device.get("type") == "disk")
        mounts = [point.removeprefix(prefix) for point in points if point != "/" and point.startswith(prefix)]
        place = replace(self._in_instance(instance, options, path), mounts=mounts)
        return place.with_warnings(instance_warnings(instance, backup.manifest.instance, options))

    def _in_instance(self, instance: Expanded, options: RestoreOptions, path: str) -> _Place:
        view = self._node.store.view()
        member = self._node.member
        device, relative = _disk_at(instance.devices, path)
        if not device:
            _check_has_files(instance.type)
            is_hardened = is_application(instance.config) and hardening.is_read_only(instance.config)
            if is_hardened or is_true(root_disk(instance.devices)[1].get("readonly")):
                raise _ReadOnly(f"{path} is on the root disk, which is read-only")
            location = location_of(view, member)
            change = RestoreChange("overwrite", "instance", instance.project, instance.name, "", location, path)
            driver = self._storage.driver(instance.record.pool)
            return _Place(instance.id, driver, root_volume(instance.record), "", relative, root_quota(instance), change)
        disk = next(disk for disk in disks.of_instance(view, instance) if disk.device == device)
        if not disk.volume:
            raise not_found("Storage pool volume", disk.name)
        if disk.is_readonly:
            raise _ReadOnly(
                f'{path} is on disk "{device}", which is read-only. Use --file-to, or restore into the volume '
                f"{disk.pool}/{disk.name}"
            )
        # The instances of the same backup already have access to the files of a volume that they share.
        peers = (view.find(INSTANCES.kind, name, options.project) or "" for name in options.other_names.values())
        existing = describe(view, member, options.project, disk.volume, [instance.id, *peers], is_same=False)
        return self._in_volume(existing, options, disk.subpath, relative, path)

    def _in_volume(self, volume: Existing, options: RestoreOptions, subpath: str, relative: str, path: str) -> _Place:
        _check_may_use_volumes(options)
        check_overwritable(volume, options)
        record = volume.record
        volumes_db.check_mountable(record)
        location = location_of(self._node.store.view(), self._node.member)
        change = RestoreChange(
            "overwrite", "volume", record.project, record.name, volume.pool, location, path, [*volume.others]
        )
        host = to_driver_volume(record)
        return _Place(volume.id, self._storage.driver(volume.pool), host, subpath, relative, size_of(host), change)

    async def _disk_idmap(self, place: _Place) -> str:
        """Return the ID map of a place's files, after checking that they are here and usable."""
        if place.volume.kind is Kind.CUSTOM:
            async with self._storage.volumes.snapshots.locked(place.id, Action.SCHEDULED) as (_driver, volume):
                if to_driver_volume(volume) != place.volume:
                    raise NodeError("The volume was renamed during the restore. Run the restore again")
                return volume.config.get(LAST_MAP, "")
        async with locked(self._node, place.id, Action.SCHEDULED):
            if root_volume(intents.readable(self._node, place.id)) != place.volume:
                raise NodeError("The instance was renamed during the restore. Run the restore again")
            return expand(self._node.store.view(), place.id).local.get(DISK_IDMAP, "")


def _destination(view: View, saved: SavedInstance, options: RestoreOptions) -> Expanded:
    """Return the instance to write into. Only the client may choose another one than the saved instance."""
    name = options.name
    if view.find(INSTANCES.kind, name, options.project) is None:
        raise NotFound(
            f'Instance "{name}" not found. Restore the whole instance first, or choose another instance for the files '
            "with --name"
        )
    instance = expand(view, instance_db.find(view, options.project, name))
    if not (options.is_named or is_same_instance(instance, saved)):
        raise Invalid(
            f'Instance "{name}" is not the one in the backup, but a different instance with the same name. To write '
            f"into it anyway, add --name {quote_word(name)}"
        )
    return instance


def _check_has_files(kind: str) -> None:
    if kind == VIRTUAL_MACHINE:
        raise Invalid(
            "Cannot restore single files of a virtual machine's disk. Restore the whole virtual machine as a copy "
            "with --name"
        )


async def _check_room(place: _Place, files: HostVolume) -> None:
    """Raise Invalid unless received files fit into a place beside those that they replace.

    The quota itself is not enough: btrfs accounts for shared blocks only afterwards, and then refuses even a rename.
    """
    if not place.size:
        return
    needed = 0
    for volume in (place.volume, files):
        await place.driver.exceeds(volume, place.size)  # Waits for the accounting.
        needed += await place.driver.usage(volume) or 0
    if needed > place.size:
        raise Invalid(
            f'The restored files do not fit into {place.change.kind} "{place.change.name}" in addition to its present '
            f"files: together they need {format_size(needed)}, and its size is {format_size(place.size)}. Increase "
            "the size, or delete files first"
        )


def _check_may_use_volumes(options: RestoreOptions) -> None:
    if not options.may_edit_volumes:
        raise Forbidden(
            "not authorized: these files are on a custom volume, which needs can_edit_storage_volumes: "
            "ask an administrator"
        )


def mount_points(backup: SavedBackup, options: RestoreOptions) -> list[str]:
    """Return the sorted paths at which the backed-up instance had mounted the custom volumes that are in the backup.

    The list is empty if `options` select a single volume.
    """
    instance = None if options.volume else backup.manifest.instance
    attached = [disk for volume in backup.manifest.volumes if instance for disk in instance.disks_of(volume).values()]
    return sorted(map(_mount_point, attached))


def locate_saved(backup: SavedBackup, options: RestoreOptions, path: str) -> Source:
    """Return which saved volume of a backup contains `path`, and where in that volume.

    Raises NodeError if the backup has no files there, or if the client may not read them.
    """
    instance = backup.manifest.instance
    if instance is None and not backup.manifest.volumes:
        raise Invalid("Only the backups of instances and volumes have single files")
    relative = path.lstrip("/")
    volumes = backup.manifest.select(options.volume)
    if instance and not options.volume:
        device, relative = _disk_at(instance.expanded_devices, path)
        if not device:
            _check_has_files(instance.type)
            return Source(instance.tree, f"{_ROOTFS}/{relative}".rstrip("/"), instance.own.config.get(DISK_IDMAP, ""))
        disk = instance.expanded_devices[device]
        relative = posixpath.join(subpath(disk), relative).strip("/")
        volumes = [volume for volume in volumes if device in instance.disks_of(volume)]
        if not volumes:
            raise NotFound(f'{path} is on volume "{volume_name(disk)}", which backup {backup.id} leaves out')
    _check_may_use_volumes(options)
    volume = volumes[0]
    volumes_db.check_mountable(volume.record)
    return Source(volume.tree, relative, volume.record.config.get(LAST_MAP, ""))


@asynccontextmanager
async def _opened(place: _Place) -> AsyncIterator[Path]:
    """Yield the top of what the guest sees of a place, for the sandbox. A subpath is opened as at a start."""
    top = place.driver.path(place.volume)
    if not place.subpath:
        yield top if place.volume.kind is Kind.CUSTOM else rootfs_of(top)
        return
    with ExitStack() as opened:
        try:
            descriptor = await trio.to_thread.run_sync(
                opened.enter_context, open_in_pool(top, place.subpath.split("/"))
            )
        except OSError as error:
            raise NodeError(
                f'Cannot open "{place.subpath}" in volume "{place.change.name}": {error.strerror}. '
                f"Restore into the volume {place.change.pool}/{place.change.name} instead"
            ) from None
        yield sandbox.DESCRIPTORS / str(descriptor)


async def _kind_of(files: Path, path: str) -> str:
    """Return find's letter for the type of a file in an untrusted tree, or "" if it does not exist."""
    argv = ("find", f"/tree/{path}", "-maxdepth", "0", "-printf", "%y")
    async with sandbox.running(
        *argv, name="find", reads={"/tree": files}, stdout=subprocess.PIPE, allowed=(0, 1)
    ) as find:
        assert find.stdout is not None
        return bytes(await find.stdout.receive_some()).decode()
