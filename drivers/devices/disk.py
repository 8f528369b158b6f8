"""Disks: the root file system, bind mounts and custom volumes (spec/config-keys.md 6, "disk")."""

import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.config import Key, boolean, is_false, is_true, parse_integer, parse_size, size
from lxdnode.drivers.devices import sources
from lxdnode.drivers.devices.device import Device, DeviceType, Part, Plug
from lxdnode.drivers.devices.unix import permit
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import idmap
from lxdnode.drivers.runtime import mounts
from lxdnode.drivers.runtime.configure import Mount
from lxdnode.drivers.storage.btrfs.subvolumes import is_in_btrfs

_PROPAGATION = ("private", "shared", "slave", "unbindable", "rprivate", "rshared", "rslave", "runbindable")
_RECURSIVE = "The recursive option is only supported for additional bind-mounted paths."


def is_root(device: Device) -> bool:
    """Whether an entry is the root disk: a disk on `/` without a source."""
    return device.get("type") == "disk" and device.get("path") == "/" and not device.get("source")


def propagation(value: str) -> None:
    """A mount propagation mode of a disk."""
    if value and value not in _PROPAGATION:
        raise ValueError(f"Invalid propagation mode '{value}'")


def _check(device: Device) -> None:
    path, source, pool = (device.get(name, "") for name in ("path", "source", "pool"))
    if not path:
        raise ValueError('Disk entry is missing the required "path" property.')
    if path != "/" and not source:
        raise ValueError('Disk entry is missing the required "source" property.')
    if path == "/" and source:
        raise ValueError('Root disk entry may not have a "source" property set.')
    if path != "/" and device.get("size"):
        raise ValueError("Only the root disk may have a size quota.")
    if device.get("recursive") and (path == "/" or pool):
        raise ValueError(_RECURSIVE)
    if pool and path != "/":
        _check_volume(source)


def _look(device: Device, pools: Path | None) -> None:
    source = Path(device.get("source", ""))
    if device.get("recursive") and not sources.in_pool(source, pools) and not source.is_dir():
        raise ValueError(_RECURSIVE)


def _check_volume(source: str) -> None:
    if source.startswith("/"):
        raise ValueError("Storage volumes cannot be specified as absolute paths.")
    prefix, slash, _ = source.partition("/")
    if slash and prefix in ("container", "image"):
        raise ValueError(f"Using {prefix} storage volumes is not supported.")
    if slash and prefix != "custom":
        raise ValueError(f'Unknown storage type prefix "{prefix}" found.')


def _start(plug: Plug) -> list[Part]:
    """A bind mount of a host path or of a volume; the root disk is the root file system, and no mount."""
    disk = plug.entry
    if is_root(disk):
        return []
    source = plug.path or Path(disk["source"])
    if not sources.exists(source, plug.pools):
        if is_true(disk.get("optional")) or is_false(disk.get("required")):
            return []
        raise DriverError(f"Missing source '{disk['source']}' for disk '{plug.name}'")
    recursive, read_only = is_true(disk.get("recursive")), is_true(disk.get("readonly"))
    nodes, source = permit(_in_dev(source)), _offered(plug, source, recursive, read_only)
    if recursive and not source.is_dir():
        raise DriverError(_RECURSIVE)
    options = (
        "rbind" if recursive else "bind",
        *(["ro"] if read_only else []),
        disk.get("propagation") or ("rprivate" if recursive else "private"),
        *(["idmap=container"] if plug.shifted and plug.path else []),
    )
    return [*nodes, Mount(source, disk["path"], options)]


def _offered(plug: Plug, source: Path, recursive: bool, read_only: bool) -> Path:
    """Where liblxc finds a source: the host mounts it first where the container's root could not, or not safely."""
    kept = plug.keep("disk", "mnt")
    if not plug.path and (way := sources.in_pool(source, plug.pools)):
        with sources.pinned(*way) as found:
            # What root in a container has made set-user-id belongs to the host's root there.
            pinned, is_privileged = Path(f"/proc/self/fd/{found}"), not plug.idmap
            mounts.hold(pinned, kept, recursive, read_only, set_ids=is_privileged, nodes=is_privileged)
    elif source.is_block_device():
        _mount_block(plug, source, kept)
    elif _reaches_others(plug):
        idmap.mount(source, kept, idmap.UNCHANGED, read_only)
    elif plug.idmap and (read_only or (source.is_dir() and not recursive) or _is_closed(source)):
        mounts.hold(source, kept, recursive, read_only, nodes=not plug.path)
    else:
        return source
    return kept


def _is_closed(source: Path) -> bool:
    """Whether it lies in a directory such as /root. liblxc looks for it as the container's root, who may not enter."""
    return any(not parent.stat().st_mode & stat.S_IXOTH for parent in source.resolve().parents)


def _reaches_others(plug: Plug) -> bool:
    """Whether a plain mount of a volume would let the container remove subvolumes of other volumes by their numbers,
    once the pool has `user_subvol_rm_allowed`. btrfs refuses that to a mount with mapped owners."""
    if not plug.idmap or plug.path is None or plug.shifted:
        return False
    return is_in_btrfs(plug.path) and idmap.can_map(plug.path)


def _in_dev(source: Path) -> Iterator[Path]:
    """What a source in /dev holds: such a disk is there for the devices in it. Nothing of /dev/shm and other file
    systems, where others can put links."""
    if not source.is_relative_to("/dev") or source.lstat().st_dev != Path("/dev").stat().st_dev:
        return
    yield source
    for name in source.iterdir() if source.is_dir() else ():
        if not name.is_symlink():
            yield from _in_dev(name)


def _mount_block(plug: Plug, source: Path, directory: Path) -> None:
    """Mounts a block device with the file system that is found on it."""
    directory.mkdir(exist_ok=True)
    options = ["-o", "ro"] if is_true(plug.entry.get("readonly")) else []
    done = subprocess.run(["mount", *options, source, directory], capture_output=True, text=True)
    if done.returncode:
        raise DriverError(f"Source '{source}' of disk '{plug.name}' cannot be mounted: {done.stderr.strip()}")


def rate(value: str) -> None:
    """Bytes per second, or operations per second as `Niops`."""
    if value.endswith("iops"):
        parse_integer(value.removesuffix("iops"))
    else:
        parse_size(value)


DISK = DeviceType(
    "disk",
    (
        Key("path", doc="Where in the container"),
        Key("source", doc="A path of the host, or a volume when `pool` is set"),
        Key("pool", extension="storage", doc="The storage pool"),
        Key("size", size, live=True, doc="Quota of the root disk"),
        Key("readonly", boolean, "false"),
        Key("optional", boolean, "false", doc="Whether the source may be missing"),
        Key("required", boolean, "true", doc="Whether the source must exist; the inverse of `optional`"),
        Key("recursive", boolean, "false", doc="Whether mounts below the source come along"),
        Key("propagation", propagation, "private", extension="container_mount_propagation"),
        *(
            Key(name, live=True, doc="For virtual machines only; LXD ignores it for containers too")
            for name in ("boot.priority", "size.state", "io.cache", "io.bus")
        ),
        Key("limits.read", rate, live=True, doc="Bytes per second, or `Niops`"),
        Key("limits.write", rate, live=True, doc="Bytes per second, or `Niops`"),
        Key("limits.max", rate, live=True, doc="Both directions"),
    ),
    _check,
    _start,
    look=_look,
)
