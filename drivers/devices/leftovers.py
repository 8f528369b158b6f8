"""What the host keeps for the devices of one container, as `KIND.NAME.PATH`: nodes, mounts, processes, rules, VLANs and
interfaces of cards.

Owns their removal, when the device or the container is no more; refuses to make them (each type does)."""

import errno
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.devices import cards, flows, forwarding, tables, vlans
from lxdnode.drivers.devices.device import mark
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import detached, mountinfo


def remove(directory: Path, device: str | None = None) -> None:
    """Removes what is kept for a device, or for all of them. Blocks."""
    unmount(directory, device)
    # Connections end last: until its table has gone, a proxy takes new ones.
    for path in sorted(_kept(directory, device), key=lambda path: path.name.startswith(f"{flows.KIND}.")):
        if path.name.startswith("proxy."):
            forwarding.stop(path)
        elif path.name.startswith(f"{tables.KIND}."):
            tables.remove(path)
        elif path.name.startswith(f"{flows.KIND}."):
            flows.end(path)
        elif path.name.startswith(f"{vlans.KIND}."):
            vlans.remove(path)
        elif path.name.startswith(f"{cards.KIND}."):
            cards.give_back(path)
        elif not path.name.startswith("disk."):
            path.unlink(missing_ok=True)


def unmount(directory: Path, device: str | None = None) -> None:
    """Removes the mounts among it. DriverError when a directory stays: who removed it with its files would remove those
    of a disk. Blocks."""
    for path in _kept(directory, device):
        detached.take_away(path)
        try:
            if path.is_dir():
                path.rmdir()
            elif path.name.startswith("disk."):
                path.unlink(missing_ok=True)
        except OSError as error:
            if error.errno != errno.EBUSY or _is_mounted(path):
                raise DriverError(f"{path} cannot be removed: {error.strerror}") from None


def _is_mounted(path: Path) -> bool:
    """A mount point is also busy while a recursive disk of another container has a copy of its mount. It is empty
    then, and stays."""
    real = path.resolve()
    return any(point == real for point, _source in mountinfo.mounts())


def _kept(directory: Path, device: str | None) -> Iterator[Path]:
    """What bears such a name, of whatever kind: no note of the container itself has two dots."""
    for path in directory.iterdir() if directory.is_dir() else ():
        _kind, _, rest = path.name.partition(".")
        if "." in rest and (device is None or rest.startswith(mark(device) + ".")):
            yield path
