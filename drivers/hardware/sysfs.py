"""Read sysfs attributes. A missing attribute is empty or 0: many are optional, and a device can vanish at any time."""

import os
import re
from pathlib import Path

SYS = Path("/sys")


def text(path: Path) -> str:
    """Return the stripped content of a file, or "" if it cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def number(path: Path, base: int = 10) -> int:
    """Return the number in an attribute. The kernel's -1 for "unknown" becomes 0."""
    try:
        return max(int(text(path), base), 0)
    except ValueError:
        return 0


def link_name(path: Path) -> str:
    """Return the last component of a symlink's target, or "" if there is no such link."""
    try:
        return path.readlink().name
    except OSError:
        return ""


def entries(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the paths that match a glob pattern in natural order, in which cpu2 precedes cpu10."""
    return sorted(directory.glob(pattern), key=lambda path: re.sub(r"\d+", lambda run: run[0].zfill(9), str(path)))


def suffix_number(path: Path) -> int:
    """Return the number at the end of a name such as `cpu12`."""
    return int(re.sub(r".*\D", "", path.name))


def driver(device: Path) -> tuple[str, str]:
    """Return the name and version of a device's driver. An in-tree driver has the kernel's version."""
    name = link_name(device / "driver")
    return name, name and (text(device / "driver/module/version") or os.uname().release)


def pci_address(device: Path) -> str:
    """Return the PCI address of a resolved device path, or "" if it is not a PCI function of its own."""
    if link_name(device / "subsystem") == "virtio":
        device = device.parent
    elif link_name(device / "subsystem") == "nvme":
        device = device.parent.parent
    return device.name if link_name(device / "subsystem") == "pci" else ""


def usb_address(device: Path) -> str:
    """Return BUS:DEVICE of the USB device to which a resolved device path belongs, or ""."""
    for path in (device, *device.parents):
        if bus := text(path / "busnum"):
            return f"{bus}:{text(path / 'devnum')}"
    return ""
