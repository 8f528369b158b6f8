"""Restore one file or directory from a backup into an existing instance or custom volume, which may be in use."""

import posixpath
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux import idmap_shift
from lxdnode.drivers.linux.idmap import decode
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Kind, rootfs_of
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.keys import LAST_MAP
from lxdnode.node.errors import Invalid, NodeError, NotFound, not_found
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import intents
from lxdnode.node.instances.records import Devices, expand
from lxdnode.node.instances.volumes.volume_layout import root_quota, root_volume
from lxdnode.node.locks import Action, Effect
from lxdnode.node.offsite_backups.coverage import attached_volumes
from lxdnode.node.offsite_backups.manifest import INSTANCE_TREE, SavedBackup
from lxdnode.node.offsite_backups.restore import DISK_IDMAP, RestoreOptions, select_volumes
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.records import to_driver_volume
from lxdnode.node.storage.transfer import scratch_volume, size_of

_ROOTFS = "rootfs"
_MAX_PATH = 4000


@dataclass(frozen=True)
class _Place:
    """A path in a volume on this member.

    Attributes:
        id: ID of the instance or custom volume.
        path: Relative to the root file system of an instance, or to a custom volume.
        size: The volume's quota in bytes, or 0.
    """

    id: str
    driver: Driver
    volume: HostVolume
    path: str
    size: int


def normalized(path: str) -> str:
    """Return an absolute path without empty, `.` and `..` components, or raise Invalid."""
    if not path.startswith("/") or "\0" in path or len(path) > _MAX_PATH:
        raise Invalid("The path of a file must be absolute, such as /etc/hosts")
    return "/" + posixpath.normpath(path).lstrip("/")


def _mount_point(disk: Mapping[str, str]) -> str:
    return posixpath.normpath("/" + disk.get("path", "").strip("/"))


def _disk_at(devices: Devices, path: str) -> tuple[tuple[str, str] | None, str]:
    """Return the (pool, name) of the custom volume that has a guest's path, or None, and the relative path in it."""
    volumes = attached_volumes(devices)
    disks = {name: _mount_point(one) for name, one in devices.items() if one.get("type") == "disk"}
    above = [name for name, point in disks.items() if point != "/" and f"{path}/".startswith(f"{point}/")]
    if not above:
        return None, path.lstrip("/")
    name = max(above, key=lambda name: len(disks[name]))
    if name not in volumes:
        raise Invalid(f'{path} is on disk "{name}", a directory of the host, which backups leave out')
    return volumes[name], path.removeprefix(disks[name]).lstrip("/")


class FileRestores:
    """Restores single files. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    async def restore(self, backup: SavedBackup, options: RestoreOptions, path: str, destination: str) -> None:
        """Copy `path` from a backup to `destination`. Files that only the destination has are kept.

        Both paths are normalized, and are as the guest sees them, or start at the top of a volume. An instance's
        directory includes the volumes that are mounted below it.
        """
        await self._restore(backup, options, path, destination)
        if (instance := backup.manifest.instance) and not options.volume:
            saved = {(volume.pool, volume.record.name) for volume in backup.manifest.volumes}
            disks = (name for name, place in attached_volumes(instance.expanded_devices).items() if place in saved)
            for point in sorted(_mount_point(instance.expanded_devices[name]) for name in disks):
                if point.startswith(prefix := path.rstrip("/") + "/"):
                    await self._restore(backup, options, point, posixpath.join(destination, point.removeprefix(prefix)))

    async def _restore(self, backup: SavedBackup, options: RestoreOptions, path: str, destination: str) -> None:
        tree, saved_path, saved_map = _locate_saved(backup, options, path)
        place = self._locate(backup, options, destination)
        limit = self._storage.disk_limit(place.driver.pool, options.project)
        like = HostVolume(Kind.IMAGE, "", {"size": str(place.size)} if place.size else {})
        like = await place.driver.sized_for_copy(like, place.volume, place.driver)
        async with scratch_volume(place.driver, like) as scratch, place.driver.mounted(scratch) as files:
            async with limit.filling(scratch, place.size):
                with interruptible():
                    await backup.restore_tree(tree, files, saved_path)
            kind = await _kind_of(files, saved_path)
            if not kind:
                raise NotFound(f"Backup {backup.id} has no {path}. The path must not lead through a symbolic link")
            with self._node.locks.session(place.id, (Effect.REPLACES_FILES,)):
                present_map = await self._disk_idmap(place)
                if decode(saved_map) != decode(present_map):
                    await trio.to_thread.run_sync(idmap_shift.shift, files, decode(saved_map), decode(present_map))
                top = place.driver.path(place.volume)
                top = top if place.volume.kind is Kind.CUSTOM else rootfs_of(top)
                await self._check_destination(top, place.path, kind)
                async with self._node.locks.hold_briefly(f"restored files:{place.id}"):
                    with interruptible():
                        await fsutil.merge(files, saved_path, top, place.path)
                return
            raise NodeError("The restore was interrupted by a move, restore, rename or deletion. Repeat it")

    async def _check_destination(self, top: Path, path: str, kind: str) -> None:
        if await _kind_of(top, posixpath.dirname(path) + "/") != "d":
            raise NotFound(
                "The destination's parent directory does not exist, or is behind an absolute symbolic link. "
                "Create it, restore that directory, or give the real path"
            )
        if (present := await _kind_of(top, path)) and (present == "d") != (kind == "d"):
            raise Invalid("A directory and a file cannot replace each other. Remove the destination, or name another")

    def _locate(self, backup: SavedBackup, options: RestoreOptions, path: str) -> _Place:
        view = self._node.store.view()
        saved = backup.manifest.instance
        if saved is None or options.volume:
            volume = select_volumes(backup, options.volume)[0]
            disk: tuple[str, str] | None = (options.pool or volume.pool, options.volume_names[volume.id])
            path = path.lstrip("/")
        else:
            instance = expand(view, instance_db.find(view, options.project, options.name))
            disk, path = _disk_at(instance.devices, path)
            if disk is None:
                _check_has_files(instance.type)
                driver = self._storage.driver(instance.record.pool)
                return _Place(instance.id, driver, root_volume(instance.record), path, root_quota(instance))
        assert disk is not None
        id = volumes_db.find(view, options.project, {"pool": disk[0], "source": disk[1]}, self._node.member)
        if id is None:
            raise not_found("Storage pool volume", disk[1])
        record = volumes_db.locate(view, id)[1]
        volumes_db.check_mountable(record)
        host_volume = to_driver_volume(record)
        return _Place(id, self._storage.driver(disk[0]), host_volume, path, size_of(host_volume))

    async def _disk_idmap(self, place: _Place) -> str:
        """Return the ID map of a place's files, after checking that they are here and usable."""
        if place.volume.kind is Kind.CUSTOM:
            async with self._storage.volumes.snapshots.locked(place.id, Action.SCHEDULED) as (_driver, volume):
                if to_driver_volume(volume) != place.volume:
                    raise NodeError("The volume was renamed during the restore. Repeat it")
                return volume.config.get(LAST_MAP, "")
        async with self._node.locks.hold(place.id, Action.SCHEDULED):
            if root_volume(intents.readable(self._node, place.id)) != place.volume:
                raise NodeError("The instance was renamed during the restore. Repeat it")
            return expand(self._node.store.view(), place.id).local.get(DISK_IDMAP, "")


def _check_has_files(kind: str) -> None:
    if kind == VIRTUAL_MACHINE:
        raise Invalid("Cannot restore single files of a virtual machine's disk. Restore all of it with --name")


def _locate_saved(backup: SavedBackup, options: RestoreOptions, path: str) -> tuple[str, str, str]:
    """Return the tree that has a path, the relative path in it, and the ID map of its files."""
    instance = backup.manifest.instance
    if instance is None and not backup.manifest.volumes:
        raise Invalid("Only the backups of instances and volumes have single files")
    relative = path.lstrip("/")
    volumes = select_volumes(backup, options.volume)
    if instance and not options.volume:
        disk, relative = _disk_at(instance.expanded_devices, path)
        if disk is None:
            _check_has_files(instance.type)
            return INSTANCE_TREE, f"{_ROOTFS}/{relative}".rstrip("/"), instance.own.config.get(DISK_IDMAP, "")
        volumes = [one for one in volumes if (one.pool, one.record.name) == disk]
        if not volumes:
            raise NotFound(f'{path} is on volume "{disk[1]}", which backup {backup.id} leaves out')
    volume = volumes[0]
    volumes_db.check_mountable(volume.record)
    return volume.tree, relative, volume.record.config.get(LAST_MAP, "")


async def _kind_of(files: Path, path: str) -> str:
    """Return find's letter for the type of a file in an untrusted tree, or "" if it does not exist."""
    argv = ("find", f"/tree/{path}", "-maxdepth", "0", "-printf", "%y")
    async with sandbox.running(
        *argv, name="find", reads={"/tree": files}, stdout=subprocess.PIPE, allowed=(0, 1)
    ) as find:
        assert find.stdout is not None
        return bytes(await find.stdout.receive_some()).decode()
