"""Recognize the root volume of a virtual machine, and make one from an untrusted source safe to use."""

import os
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files
from lxdnode.drivers.storage.base import is_directory

_NVRAM = "qemu.nvram"


def is_vm_volume(volume: Path) -> bool:
    """Return whether an instance's volume has a disk instead of a root file system."""
    return not is_directory(volume / "rootfs") and os.path.lexists(volume / block_volume_files.FILE)


async def sanitize(volume: Path) -> None:
    """Leave only directories and regular files in a volume, and give the volume and its disk to root.

    Raises:
        DriverError: The volume has no valid disk.
    """
    if not 0 < await block_volume_files.current_size(volume) <= block_volume_files.MAX_SIZE:
        raise DriverError("The disk of the virtual machine is empty or too large")
    await trio.to_thread.run_sync(_normalize, volume)
    unwanted = ("!", "-type", "f,d", "-o", "-path", "/tree/rootfs", "-o", "-path", "/tree/rootfs/*")
    await sandbox.run("find", "/tree", "-xdev", "(", *unwanted, ")", "-delete", writes={"/tree": volume})


def _normalize(volume: Path) -> None:
    for path, mode in ((volume, 0o711), (volume / block_volume_files.FILE, 0o600)):
        os.chown(path, 0, 0)
        path.chmod(mode)
    nvram = volume / _NVRAM
    if nvram.is_symlink():  # LXD and Incus link it to a file that is named after the firmware.
        name = nvram.readlink().name
        variables = volume / name
        if name.endswith(".fd") and not variables.is_symlink() and variables.is_file():
            variables.replace(nvram)
