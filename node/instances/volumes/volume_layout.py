"""What the root volume of each instance type holds, and how it is therefore sized, archived and transferred."""

from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.storage import archive, block_volume_files, vm_archive
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.keys import QUOTA_DRIVERS
from lxdnode.node.errors import Invalid
from lxdnode.node.instances.config import vm_disks
from lxdnode.node.records.instances import Expanded, Instance
from lxdnode.node.storage.manager import Storage

_VM_QUOTA_FACTOR = 2
"""Quota of a virtual machine's volume, as a multiple of its size. btrfs counts a partly overwritten extent in full."""


class RootfsLayout:
    """A container's volume holds its files in `rootfs/`, and its size is a quota."""

    has_disk = False
    """Whether there is a disk image, which is transferred after the other files."""
    has_final_pass = True
    """Whether a running instance is migrated in two passes, and frozen only for the second."""
    has_streams = True
    """Whether LXD's optimized backups and migrations, which use btrfs or ZFS streams, support this kind of volume."""
    is_shifted = True
    """Whether the owners of the files follow an ID map."""
    backup_yaml = archive.BACKUP_YAML
    pack = staticmethod(archive.pack)

    async def unpack(self, tarball: Path, snapshot: str, path: Path) -> None:
        """Unpack the files of a snapshot from a backup, or those of the instance if `snapshot` is ""."""
        await archive.unpack(tarball, f"{archive.SNAPSHOTS}/{snapshot}" if snapshot else archive.CONTAINER, path)

    async def initialize(self, instance: Expanded, path: Path) -> None:
        """Fill the new volume of an instance without an image."""
        await trio.Path(path / "rootfs").mkdir(mode=0o755)

    async def adapt(self, instance: Expanded, driver: Driver, files: Volume) -> None:
        """Adjust how a new volume's files are stored to suit the instance, such as whether btrfs uses copy-on-write.

        After a failure, the caller must discard the volume.
        """

    def volume_size(self, instance: Expanded) -> str:
        """Return the size that the volume needs for the root disk device, or "" for no limit."""
        return root_disk(instance.devices)[1].get("size", "")

    def sized_for(self, storage: Storage, instance: Expanded, needed: int, *, is_image: bool) -> Expanded:
        """Return a new instance with a root disk that is large enough for its source, whose disk has `needed` bytes."""
        return instance

    async def initial_keys(self, storage: Storage, instance: Instance) -> dict[str, str]:
        """Return the configuration keys to record for a root volume that has just been filled from its source."""
        return {}

    async def check_fits(self, storage: Storage, instance: Expanded, files: Volume) -> None:
        """Raise NodeError if the instance's project has a disk limit and `files` exceed the root disk's size."""
        limit = storage.disk_limit(instance.record.pool, instance.project)
        await limit.check_fits(files, root_quota(instance), instance.name)

    async def device_size(self, storage: Storage, instance: Expanded, files: Volume) -> int:
        """Return the size in bytes that `set_quota` would give a volume's block device if it held `files`.

        The result is 0 if any size will do.
        """
        return parse_size(self.volume_size(instance))

    async def set_quota(self, storage: Storage, instance: Instance, size: str, project: str) -> None:
        """Set the quota in a pool that has quotas. Without a size, use the one from the pool's `volume.size`."""
        driver = storage.driver(instance.pool)
        default = instance.volume.get("size", "") if driver.name in QUOTA_DRIVERS else ""
        await driver.set_quota(root_volume(instance), parse_size(size) or parse_size(default))

    async def check_resize(self, storage: Storage, instance: Expanded) -> None:
        """Raise NodeError if the volume cannot take the configured size."""
        if storage.driver(instance.record.pool).name in QUOTA_DRIVERS:
            # A quota below the usage would make the volume unwritable.
            await self.check_fits(storage, instance, root_volume(instance.record))

    async def grow(self, storage: Storage, instance: Expanded) -> None:
        """Enlarge the volume's content, such as a disk image, to match the quota that was just set."""


class DiskLayout:
    """A virtual machine's volume holds its disk as a file. `RootfsLayout` documents the members."""

    has_disk = True
    has_final_pass = False
    has_streams = False
    is_shifted = False
    backup_yaml = vm_archive.BACKUP_YAML
    pack = staticmethod(vm_archive.pack)
    unpack = staticmethod(vm_archive.unpack)

    async def initialize(self, instance: Expanded, path: Path) -> None:
        await block_volume_files.grow(path, vm_disks.disk_size(instance))

    async def adapt(self, instance: Expanded, driver: Driver, files: Volume) -> None:
        async with driver.mounted(files) as path:
            await block_volume_files.set_in_place(path, vm_disks.is_written_in_place(instance))

    def volume_size(self, instance: Expanded) -> str:
        return str(vm_disks.volume_size(instance))

    def sized_for(self, storage: Storage, instance: Expanded, needed: int, *, is_image: bool) -> Expanded:
        """Return a new instance with a root disk of its source's size. An image is extended to the pool's default.

        A smaller size in a profile does not stand in the way of a restore, unless the project has a disk limit.

        Raises:
            Invalid: The root disk device has a smaller size than the source.
        """
        pool = instance.record.pool
        default = storage.driver(pool).config.get("volume.size", "")
        is_limited = storage.disk_limit(pool, instance.project).key
        minimum = block_volume_files.size_of({"size": default}) if is_image or not needed else 0
        volume = instance.record.volume | {"size": str(max(needed, minimum))}  # The root disk device overrides it.
        instance = replace(instance, record=msgspec.structs.replace(instance.record, volume=volume))
        name, root = root_disk(instance.devices)
        if not (is_limited or minimum or name in instance.record.devices) and needed > vm_disks.disk_size(instance):
            return replace(instance, devices=instance.devices | {name: {**root, "size": str(needed)}})
        vm_disks.check_source_fits(instance, needed)
        return instance

    async def initial_keys(self, storage: Storage, instance: Instance) -> dict[str, str]:
        return {"size": str(await _disk_size(storage, instance))}

    async def check_fits(self, storage: Storage, instance: Expanded, files: Volume) -> None:
        limit = storage.disk_limit(instance.record.pool, instance.project)
        if limit.key:
            vm_disks.check_source_fits(instance, await _disk_size(storage, instance.record, files))
            quota = _vm_quota(storage, instance.record.pool, instance.project, root_quota(instance))
            await limit.check_fits(files, quota, instance.name)

    async def device_size(self, storage: Storage, instance: Expanded, files: Volume) -> int:
        disk = await _disk_size(storage, instance.record, files)
        return max(vm_disks.volume_size(instance), block_volume_files.capacity_for(disk))

    async def set_quota(self, storage: Storage, instance: Instance, size: str, project: str) -> None:
        needed = max(parse_size(size), block_volume_files.capacity_for(await _disk_size(storage, instance)))
        # Snapshots must not take the space that the guest sees as free.
        volume = Volume(Kind.CONTAINER, instance.qualified_name, {"zfs.use_refquota": "true"} | instance.volume)
        await storage.driver(instance.pool).set_quota(volume, _vm_quota(storage, instance.pool, project, needed))

    async def check_resize(self, storage: Storage, instance: Expanded) -> None:
        size = await _disk_size(storage, instance.record)
        if size > vm_disks.disk_size(instance):
            raise Invalid(f'Block volumes cannot be shrunk: the root disk of "{instance.name}" has {size} bytes')

    async def grow(self, storage: Storage, instance: Expanded) -> None:
        if vm_disks.device_size(instance) or "size" in instance.record.volume:
            path = storage.instance_path(instance.record.pool, instance.qualified_name)
            await block_volume_files.grow(path, vm_disks.disk_size(instance))


def layout_of(instance_type: str) -> RootfsLayout | DiskLayout:
    """Return the object that knows how the root volume of an instance type is sized, archived and transferred."""
    return DiskLayout() if instance_type == VIRTUAL_MACHINE else RootfsLayout()


def root_size(instance: Expanded) -> str:
    """Return the size that an instance's root volume needs, or "" for no limit.

    For a container, this is the `size` of its root disk device.
    """
    return layout_of(instance.type).volume_size(instance)


def root_quota(instance: Expanded) -> int:
    """Return the size in bytes of an instance's root disk device or else of its volume, or 0 if neither has one."""
    return parse_size(root_size(instance)) or parse_size(instance.record.volume.get("size", ""))


def root_volume(instance: Instance) -> Volume:
    """Return an instance's volume, with its configuration."""
    return Volume(Kind.CONTAINER, instance.qualified_name, instance.volume)


async def _disk_size(storage: Storage, instance: Instance, files: Volume | None = None) -> int:
    async with storage.driver(instance.pool).mounted(files or root_volume(instance)) as path:
        return await block_volume_files.current_size(path)


def _vm_quota(storage: Storage, pool: str, project: str, size: int) -> int:
    """Return the quota for a virtual machine's volume of `size` bytes.

    The disk bounds the guest, so an optional quota only has to keep imported files within a project's limit.
    """
    if storage.driver(pool).name not in QUOTA_DRIVERS:
        return size
    return _VM_QUOTA_FACTOR * size if storage.disk_limit(pool, project).key else 0
