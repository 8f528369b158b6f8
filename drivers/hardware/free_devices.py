"""List the block devices that a new storage pool could use, and the interfaces for a new network."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.hardware.sysfs import SYS, number, text
from lxdnode.drivers.network import interfaces
from lxdnode.drivers.storage import backing_device

_MIN_SIZE = 64 << 20
"""Bytes below which a blank partition is likely a boot loader's or an extended one."""
_VIRTUAL = ("/dev/zram", "/dev/zd", "/dev/rbd", "/dev/nbd")
"""These are memory, or may be the disks of guests."""
_INTERFACE_TYPES = ("physical", "bond", "vlan", "bridge")


class BlockDevice(msgspec.Struct):
    """A device in the tree that `lsblk --json` prints."""

    name: str
    type: str
    size: int | None = None
    ro: bool = False
    mountpoint: str | None = None
    model: str | None = None
    children: list["BlockDevice"] = []


class _Tree(msgspec.Struct):
    blockdevices: list[BlockDevice] = []


class FreeDisk(msgspec.Struct):
    """A disk, partition, RAID array or loop device that is not mounted and has no signature. `size` is in bytes."""

    path: str
    size: int
    model: str


class FreeInterface(msgspec.Struct):
    """An interface that is no port of a bridge or bond. `addresses` are the host's global ones on it."""

    name: str
    type: str
    addresses: list[str]


class FreeDevices(msgspec.Struct):
    """What a member has for a new storage pool or network."""

    disks: list[FreeDisk]
    interfaces: list[FreeInterface]


def unused(devices: Iterable[BlockDevice]) -> Iterator[BlockDevice]:
    """Yield the writable devices in a tree on which nothing is built or mounted."""
    for device in devices:
        if device.name.startswith(_VIRTUAL) or device.type == "lvm":
            continue
        if device.children:
            yield from unused(device.children if device.type != "loop" else ())
        elif not (device.ro or device.mountpoint) and (device.size or 0) >= _MIN_SIZE:
            yield device


def _is_own_loop(device: BlockDevice, state: Path) -> bool:
    """Return whether a device is a loop device that a program has set up for itself, or that has a file of ours."""
    loop = SYS / "class/block" / Path(device.name).name / "loop"
    return bool(number(loop / "autoclear")) or Path(text(loop / "backing_file")).is_relative_to(state)


async def disks(state: Path) -> list[FreeDisk]:
    """Return the blank devices, given the daemon's state directory. Raises DriverError if lsblk fails."""
    output = await run("lsblk", "--json", "--bytes", "--paths", "--output", "NAME,TYPE,SIZE,RO,MOUNTPOINT,MODEL")
    found = {}
    for device in unused(msgspec.json.decode(output or b"{}", type=_Tree).blockdevices):
        if not await trio.to_thread.run_sync(_is_own_loop, device, state):
            with suppress(DriverError):  # lsblk would tell the signatures from udev's cache, which can be stale.
                await backing_device.require_blank(Path(device.name))
                found[device.name] = FreeDisk(device.name, device.size or 0, (device.model or "").strip())
    return [found[name] for name in sorted(found)]


def host_interfaces() -> list[FreeInterface]:
    """Return the interfaces that can carry a network. This blocks."""
    found = []
    for listed in interfaces.all_interfaces():
        if not listed.master and listed.kind == "broadcast":
            with suppress(DriverError):  # It has just been removed.
                addresses = [
                    assigned.address
                    for assigned in interfaces.get_interface(listed.name).addresses
                    if assigned.scope == "global"
                ]
                # Of the virtual ones, the host's own have an address, unlike those of instances and tunnels.
                if listed.type in _INTERFACE_TYPES or addresses:
                    found.append(FreeInterface(listed.name, listed.type, addresses))
    return found
