"""Open the source of a virtual machine's `disk` device. The functions block, and raise OSError or DriverError."""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices import source_path
from lxdnode.drivers.devices.device import Device, DeviceContext
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.files import file_system_type
from lxdnode.drivers.lxc import mounts
from lxdnode.drivers.qemu.hardware import Disk

_CHECKSUMMED = (0x9123683E, 0x2FC12FC1)
"""btrfs and ZFS. With direct I/O, their checksums are wrong if the guest changes a page while it is being written."""


def bus_of(disk: Device) -> str:
    """Return a disk's `io.bus`, or the default."""
    return disk.get("io.bus") or "virtio-scsi"


def is_present(context: DeviceContext) -> bool:
    """Return whether a disk's source exists. Raises InvalidSetting if it is missing and required."""
    disk = context.entry
    if context.path or source_path.exists(Path(disk["source"]), context.pools):
        return True
    if is_true(disk.get("optional")) or is_false(disk.get("required")):
        return False
    raise InvalidSetting(f'Missing source path "{disk["source"]}" for disk "{context.name}"')


def open_disk(context: DeviceContext, is_cdrom: bool) -> Disk:
    """Open the image `context.path`, or else the host's file or block device. The caller closes the descriptor."""
    cache = context.entry.get("io.cache") or "none"
    is_read_only = is_cdrom or is_true(context.entry.get("readonly"))
    if is_cdrom and bus_of(context.entry) != "virtio-scsi":
        raise InvalidSetting(f'Disk "{context.name}" is a CD-ROM, which needs io.bus=virtio-scsi')
    with _pinned(context) as pinned:
        mode = os.fstat(pinned).st_mode
        # A device node in a pool may come from an import or from a container.
        is_in_pool = context.path or source_path.split_pool_path(Path(context.entry["source"]), context.pools)
        if not stat.S_ISREG(mode) and (is_in_pool or not stat.S_ISBLK(mode)):
            raise InvalidSetting(
                f'The source of disk "{context.name}" is not a disk image or block device. To share a directory, set '
                "path"
            )
        flags = os.O_CLOEXEC | (os.O_RDONLY if is_read_only else os.O_RDWR)
        is_direct = cache == "none" and not is_read_only and file_system_type(pinned) not in _CHECKSUMMED
        try:
            descriptor = os.open(f"/proc/self/fd/{pinned}", flags | os.O_DIRECT * is_direct)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            is_direct = False
            descriptor = os.open(f"/proc/self/fd/{pinned}", flags)
    has_agent = context.entry.get("source") == "agent:config"
    return Disk(
        descriptor=descriptor,
        is_block_device=stat.S_ISBLK(mode),
        is_direct=is_direct,
        is_read_only=is_read_only,
        is_cdrom=is_cdrom,
        ignores_flushes=cache == "unsafe",
        bus=bus_of(context.entry),
        # The loaders in Incus's and LXD's images each look for their own link in /dev/disk/by-id, and a drive has one.
        serial="incus_agent" if has_agent else "",
        second_serial="lxd_agent" if has_agent else "",
    )


def mount_share(context: DeviceContext) -> Path:
    """Mount a shared directory among the device's host files, read-only if so configured, and return that path."""
    is_read_only = is_true(context.entry.get("readonly"))
    target = context.state_path("disk", "mnt")
    with _pinned(context) as pinned:
        if not stat.S_ISDIR(os.fstat(pinned).st_mode):
            raise InvalidSetting(
                f'The source of disk "{context.name}" is not a directory. To attach a disk, unset path'
            )
        is_recursive = is_true(context.entry.get("recursive"))
        mounts.bind_on_host(Path(f"/proc/self/fd/{pinned}"), target, is_recursive, is_read_only, suid=False, dev=False)
    return target


@contextmanager
def _pinned(context: DeviceContext) -> Iterator[int]:
    """Yield an O_PATH descriptor of the source, without following symlinks that others control."""
    with ExitStack() as opened:
        if context.path:
            source = source_path.open_in_pool(context.path.parent, [context.path.name])
        elif context.beneath:  # Unlike a container, the guest would have the rights of the host's root user there.
            raise InvalidSetting(
                f'A virtual machine cannot use disk "{context.name}", because restricted.devices.disk.paths allows '
                "host paths only for containers. Use a custom volume"
            )
        else:
            source = opened.enter_context(source_path.HostRoot(context.pools)).open_path(context.entry["source"])
        yield opened.enter_context(source)
