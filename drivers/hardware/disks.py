"""List the local disks, from sysfs and from udev's database if the host has one."""

import re
from pathlib import Path

from lxdnode.drivers.hardware.sysfs import SYS, entries, link_name, number, pci_address, text, usb_address
from lxdnode.drivers.hardware.types import Disk, Disks, Partition

_SECTOR = 512
_TYPES = (("ID_CDROM", "1", "cdrom"), ("ID_USB_DRIVER", "usb-storage", "usb"), ("ID_ATA_SATA", "1", "sata"))
"""udev properties that give a more specific type than `scsi`, as (name, value, type)."""


def disks() -> Disks:
    """Return the block devices that have hardware behind them. Loop, device-mapper and Ceph devices do not."""
    by_id, by_path = _aliases("by-id"), _aliases("by-path")
    local = [
        _disk(path, by_id.get(path.name, ""), by_path.get(path.name, ""))
        for path in entries(SYS / "class/block")
        # The hidden paths of a multipath NVMe disk have no device number.
        if (path / "device").exists() and (path / "dev").exists() and link_name(path / "device/subsystem") != "rbd"
    ]
    return Disks(local, len(local) + sum(len(disk.partitions) for disk in local))


def _disk(path: Path, by_id: str, by_path: str) -> Disk:
    device, numbers = (path / "device").resolve(), text(path / "dev")
    udev = dict(re.findall(r"^E:(\w+)=(.*)$", text(Path(f"/run/udev/data/b{numbers}")), re.MULTILINE))
    model = re.sub(r"\\x([0-9a-f]{2})", lambda code: chr(int(code[1], 16)), udev.get("ID_MODEL_ENC", "")).strip()
    specific = (kind for name, value, kind in _TYPES if udev.get(name) == value)
    return Disk(
        id=path.name,
        device=numbers,
        device_id=by_id,
        device_path=by_path,
        size=number(path / "size") * _SECTOR,
        block_size=number(path / "queue/physical_block_size"),
        read_only=bool(number(path / "ro")),
        removable=bool(number(path / "removable")),
        rpm=int(udev.get("ID_ATA_ROTATION_RATE_RPM", 0)) or number(path / "queue/rotational"),
        numa_node=number(device / "numa_node"),
        partitions=[_partition(file.parent) for file in entries(path, f"{path.name}*/partition")],
        type=next(specific, link_name(device / "subsystem")),
        model=model or text(device / "model"),  # sysfs truncates the model of an ATA disk.
        serial=udev.get("ID_SERIAL_SHORT") or text(device / "serial"),
        wwn=text(path / "wwid"),
        firmware_version=text(device / "firmware_rev") or udev.get("ID_REVISION", ""),
        pci_address=pci_address(device),
        usb_address=usb_address(device),
    )


def _partition(path: Path) -> Partition:
    size = number(path / "size") * _SECTOR
    return Partition(path.name, text(path / "dev"), number(path / "partition"), bool(number(path / "ro")), size)


def _aliases(kind: str) -> dict[str, str]:
    """Return each disk's name in a subdirectory of /dev/disk. Of several names, the last in sort order is used."""
    return {link_name(link): link.name for link in sorted(Path("/dev/disk", kind).glob("*"))}
