"""The UEFI firmware of virtual machines, and the variable store that each keeps in its root volume."""

import os
from pathlib import Path

from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.drivers.qemu import host
from lxdnode.drivers.qemu.layout import Firmware

NVRAM = "qemu.nvram"


def code(firmware: Firmware) -> Path:
    """Return the file with the firmware's code. Raises InvalidSetting if it is not installed."""
    return _ovmf("CODE", firmware)


def open_variables(volume: Path, firmware: Firmware) -> int:
    """Open a root volume's variable store for writing, and return the descriptor. Blocks, and raises OSError.

    A store that is missing or does not fit the firmware is replaced, as when Secure Boot was switched on or off. The
    volume may come from an import, so no symlink is followed.
    """
    template = _ovmf("VARS", firmware).read_bytes()
    store = volume / NVRAM
    # An empty file names the firmware that last used the store. One that LXD has created has none.
    marker = volume / f"{NVRAM}-{firmware}"
    other = volume / f"{NVRAM}-{'secureboot' if firmware == 'uefi' else 'uefi'}"
    is_usable = not store.is_symlink() and store.is_file() and store.stat().st_size == len(template)
    if not is_usable or os.path.lexists(other):
        store.unlink(missing_ok=True)
        other.unlink(missing_ok=True)
        with open(store, "xb") as file:
            file.write(template)
            file.flush()
            os.fsync(file)
        sync_directory(volume)
    if not os.path.lexists(marker):
        marker.touch(exist_ok=False)
    return os.open(store, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)


def _ovmf(part: str, firmware: Firmware) -> Path:
    return host.require("ovmf", f"/usr/share/OVMF/OVMF_{part}_4M{'.ms' if firmware == 'secureboot' else ''}.fd")
