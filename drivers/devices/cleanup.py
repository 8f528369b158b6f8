"""Remove the host-side resources of a container's devices.

Device nodes, mounts, helper processes, nftables tables, routes, VLANs and SR-IOV interfaces are each tracked by a file
named `KIND.NAME.PATH`.
"""

import errno
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.device import escape_name
from lxdnode.drivers.devices.nic import host_routes, sriov, vlans
from lxdnode.drivers.devices.proxy import conntrack, supervisor
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mount_api, mountinfo
from lxdnode.drivers.network import published_ports

_ORDER = {published_ports.KIND: -1, conntrack.KIND: 1}
"""The overlays read the publications again when a table is removed, and until then a proxy accepts new connections."""


def remove(directory: Path, device: str | None = None) -> None:
    """Remove the host-side resources of one device, or of all devices if `device` is None. Blocks."""
    unmount(directory, device)
    for path in sorted(_device_files(directory, device), key=lambda path: _ORDER.get(path.name.partition(".")[0], 0)):
        if path.name.startswith(("proxy.", "interception.", "resolver.")):
            supervisor.stop(path)
        elif path.name.startswith(f"{nftables.KIND}."):
            nftables.remove(path)
        elif path.name.startswith(f"{conntrack.KIND}."):
            conntrack.flush(path)
        elif path.name.startswith(f"{host_routes.KIND}."):
            host_routes.remove(path)
        elif path.name.startswith(f"{vlans.KIND}."):
            vlans.release(path)
        elif path.name.startswith(f"{sriov.KIND}."):
            sriov.restore_interface(path)
        elif not path.name.startswith("disk."):
            path.unlink(missing_ok=True)


def unmount(directory: Path, device: str | None = None) -> None:
    """Unmount and remove the host-side mount points of one device, or of all devices. Blocks.

    Raises:
        DriverError: A mount point remains. Deleting `directory` recursively would then delete the disk's files.
    """
    for path in _device_files(directory, device):
        mount_api.unmount_all(path)
        try:
            if path.is_dir():
                path.rmdir()
            elif path.name.startswith("disk."):
                path.unlink(missing_ok=True)
        except OSError as error:
            if error.errno != errno.EBUSY or _is_mounted(path):
                raise DriverError(f"Failed to remove {path}: {error.strerror}") from None


def _is_mounted(path: Path) -> bool:
    """Return whether a path is a mount point on the host.

    EBUSY does not prove that: another container's recursive disk may hold a copy of the mount. The directory is then
    empty and is left in place.
    """
    real = path.resolve()
    return any(point == real for point, _source in mountinfo.mounts())


def _device_files(directory: Path, device: str | None) -> Iterator[Path]:
    """Yield the device files named `KIND.NAME.PATH`. The container's own state files never contain two dots."""
    if directory.is_dir():
        for path in directory.iterdir():
            _kind, _, rest = path.name.partition(".")
            if "." in rest and (device is None or rest.startswith(escape_name(device) + ".")):
                yield path
