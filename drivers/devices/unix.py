"""The `unix-char` and `unix-block` device types.

Containers cannot create device nodes, so each node is created on the host and bind-mounted into the container.
"""

import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from lxdnode.drivers.config import Key, boolean, is_false
from lxdnode.drivers.device_parts import Access, Mount
from lxdnode.drivers.devices import source_path
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.idmap import to_host

OWNER_KEYS = (
    Key("uid", default="0", doc="Owner of the device node in the container", type="integer"),
    Key("gid", default="0", doc="Group of the device node in the container", type="integer"),
    Key("mode", default="0660", doc="Octal permissions of the device node"),
)
_LARGEST_NUMBER = 2**31 - 1
_KINDS = {"unix-char": (stat.S_IFCHR, "c", "character"), "unix-block": (stat.S_IFBLK, "b", "block")}


def _source(device: Device) -> Path:
    return Path(device.get("source") or device["path"])


def _check(device: Device) -> None:
    path = device.get("path") or device.get("source", "")
    if not path:
        raise ValueError('Unix device entry is missing the required "source" or "path" property')
    if bool(device.get("major")) != bool(device.get("minor")):
        raise ValueError(f"Both major and minor must be supplied for device: {path}")


def is_present(device: Device, pools: Path) -> bool:
    """Return whether the source node of a hotplugged Unix device exists on the host.

    Devices that are not hotplugged always count as present.
    """
    return all(source.exists() for source in _watched(device, pools))


def is_source_gone(part: Part) -> bool:
    """Return whether `part` is a device cgroup rule whose host device node was removed or replaced."""
    if not isinstance(part, Access) or not part.source:
        return False
    try:
        stat_result = Path(part.source).stat()
    except OSError:
        return True
    letter = next((letter for kind, letter, _ in _KINDS.values() if kind == stat.S_IFMT(stat_result.st_mode)), "")
    return (part.rule, part.inode) != (_rule(letter, stat_result.st_rdev), stat_result.st_ino)


def _rule(letter: str, numbers: int) -> str:
    return f"{letter} {os.major(numbers)}:{os.minor(numbers)} rwm"


def _is_hotplugged(device: Device) -> bool:
    return is_false(device.get("required")) and not device.get("major")


def _watched(device: Device, pools: Path) -> list[Path]:
    """Return the source path to watch for a hotplugged device (optional, without major and minor).

    Paths that are inside a pool or cannot be resolved are skipped. `start` reports those errors.
    """
    if _is_hotplugged(device):
        with suppress(OSError):
            return [] if source_path.split_pool_path(_source(device), pools) else [_source(device)]
    return []


def _check_on_host(device: Device, pools: Path | None) -> None:
    if device.get("major"):
        return
    source = _source(device)
    if source_path.split_pool_path(source, pools):
        raise ValueError(f"Source '{source}' is inside a storage pool. Specify major and minor instead")
    if is_false(device.get("required")):
        return
    if not source.exists():
        raise ValueError("The device path doesn't exist on the host and major/minor wasn't specified")
    mode = source.stat().st_mode
    for type, (_, _, type_name) in _KINDS.items():
        if type != device["type"] and stat.S_IFMT(mode) == _KINDS[type][0]:
            raise ValueError(f"Path specified for {device['type']} device is a {type_name} device")


def pass_host_device(context: DeviceContext, node: Path, *, hotplug: bool = False) -> list[Part]:
    """Pass a host device node to the container at the same path.

    Owner and mode come from the device configuration. The mode defaults to that of the host's node.

    Raises:
        DriverError: The node does not exist.
    """
    given = {key: context.entry[key] for key in ("uid", "gid", "mode") if context.entry.get(key)}
    given["required"] = "false" if hotplug else "true"
    try:
        mode = node.stat().st_mode
    except OSError:
        raise InvalidSetting(f"Missing source '{node}' for device '{context.name}'") from None
    kind = "unix-block" if stat.S_ISBLK(mode) else "unix-char"
    return start(replace(context, entry={"type": kind, "path": str(node), "mode": f"{mode & 0o777:04o}", **given}))


def start(context: DeviceContext) -> list[Part]:
    """Create a device node on the host, and return its cgroup rule and bind mount.

    The device numbers come from the configuration or the source node. A matching existing node is reused, because it
    may be mounted.
    """
    device = context.entry
    kind, letter, type_name = _KINDS[device["type"]]
    path = device.get("path") or device["source"]
    major, minor, inode = _numbers(context, kind, type_name)
    node = context.state_path("unix")
    if not _is_node(node, kind, os.makedev(major, minor)):
        node.unlink(missing_ok=True)
        os.mknod(node, kind, os.makedev(major, minor))
    os.chown(node, *to_host(context.idmap, _integer(device, "uid", path), _integer(device, "gid", path)))
    node.chmod(parse_mode(device.get("mode") or "0660", path))
    rule = f"{letter} {major}:{minor} rwm"
    access = Access(rule, str(_source(device)), inode) if _is_hotplugged(device) else Access(rule)
    return [access, Mount(node, path, ("bind",), owns_target=True)]


def cgroup_rules(nodes: Iterable[Path]) -> list[Part]:
    """Return cgroup rules for host character devices that reach the container by other means, such as a disk mount."""
    stat_results = (node.stat() for node in nodes if node.is_char_device())
    return [Access(_rule("c", stat_result.st_rdev)) for stat_result in stat_results]


def _is_node(path: Path, kind: int, numbers: int) -> bool:
    try:
        stat_result = path.lstat()
    except FileNotFoundError:
        return False
    return (stat.S_IFMT(stat_result.st_mode), stat_result.st_rdev) == (kind, numbers)


def _numbers(context: DeviceContext, kind: int, type_name: str) -> tuple[int, int, int]:
    """Return the major and minor numbers, and the inode of the source node (0 if the numbers are configured)."""
    device = context.entry
    if device.get("major"):
        path = device.get("path") or device["source"]
        return _integer(device, "major", path), _integer(device, "minor", path), 0
    source = _source(device)
    if source_path.split_pool_path(
        source, context.pools
    ):  # A symlink or node in a pool could refer to any host device.
        raise DriverError(
            f"Source '{source}' of device '{context.name}' is inside a storage pool. Specify major and minor instead"
        )
    try:
        stat_result = source.stat()
    except OSError:
        raise InvalidSetting(f"Missing source '{source}' for device '{context.name}'") from None
    if stat.S_IFMT(stat_result.st_mode) != kind:
        raise InvalidSetting(f"Source '{source}' of device '{context.name}' is not a {type_name} device")
    return os.major(stat_result.st_rdev), os.minor(stat_result.st_rdev), stat_result.st_ino


def _integer(device: Device, key: str, path: str) -> int:
    value = device.get(key) or "0"
    if not re.fullmatch(r"[0-9]{1,10}", value) or int(value) > _LARGEST_NUMBER:
        raise InvalidSetting(f"Bad {key} {value} in device {path}")
    return int(value)


def parse_mode(value: str, path: str) -> int:
    """Parse an octal file mode. `path` identifies the device in the error message.

    Raises:
        DriverError: The value is not a valid mode.
    """
    if not re.fullmatch(r"0*[0-7]{1,4}", value):
        raise InvalidSetting(f"Bad mode {value} in device {path}")
    return int(value, 8)


_KEYS = (
    Key("source", extension="unix_device_rename", doc="Path of the device node on the host"),
    Key("path", doc="Path of the device node inside the container"),
    Key("major", doc="Major number; by default that of the host's node", type="integer"),
    Key("minor", doc="Minor number; by default that of the host's node", type="integer"),
    *OWNER_KEYS,
    Key(
        "required",
        boolean,
        "true",
        extension="unix_device_hotplug",
        doc="Whether the source must exist when the container starts",
    ),
)
UNIX_CHAR = DeviceType(
    "unix-char", _KEYS, _check, start, validate_on_host=_check_on_host, is_present=is_present, watched=_watched
)
UNIX_BLOCK = DeviceType(
    "unix-block", _KEYS, _check, start, validate_on_host=_check_on_host, is_present=is_present, watched=_watched
)
