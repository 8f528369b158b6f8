"""The `unix-hotplug` device type: hotplugs the nodes of devices with a vendor or product ID, such as serial ports."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from lxdnode.drivers.config import Key, boolean, is_true, only_off
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.unix import OWNER_KEYS, pass_host_device
from lxdnode.drivers.errors import DriverError, InvalidSetting

_DATABASE = Path("/run/udev/data")
"""udev's database. Once udev has processed a device node, it has a file here such as `c188:0` or `b8:16`."""
_SYSFS = {"c": Path("/sys/dev/char"), "b": Path("/sys/dev/block")}


def _device_id(value: str) -> None:
    if value and not re.fullmatch("[0-9a-f]{4}", value):
        raise ValueError("Invalid value, must be four lower case hex characters")


def _check(device: Device) -> None:
    if not device.get("vendorid") and not device.get("productid"):
        raise ValueError("Unix hotplug devices require a vendorid or a productid")


def _start(context: DeviceContext) -> list[Part]:
    """Pass the nodes of all currently matching devices to the container."""
    parts: list[Part] = []
    for node in _matching(context.entry):
        with suppress(DriverError):  # It has just been unplugged.
            parts += pass_host_device(replace(context, entry={"mode": "0660", **context.entry}), node, hotplug=True)
    if not parts and is_true(context.entry.get("required")) and not context.is_attached:
        raise InvalidSetting(
            f'Required Unix Hotplug device not found: no host device matches the IDs of "{context.name}"'
        )
    return parts


def _matching(device: Device) -> Iterator[Path]:
    """Yield the nodes of matching devices, except the raw USB nodes, which the `usb` device type passes."""
    for record in sorted(_DATABASE.glob("[bc][0-9]*:*")):
        with suppress(OSError, KeyError):  # It has just been unplugged, or has no node.
            sysfs_path = (_SYSFS[record.name[0]] / record.name[1:]).resolve()
            ids = zip(("vendorid", "productid"), _ids(record, sysfs_path), strict=True)
            is_match = all(device.get(key, "") in ("", value) for key, value in ids)
            if is_match and (sysfs_path / "subsystem").resolve().name != "usb":
                yield Path("/dev", _properties(sysfs_path / "uevent")["DEVNAME"])


def _ids(record: Path, sysfs_path: Path) -> tuple[str, str]:
    """Return a device's vendor and product ID from udev, or else from its USB parent, as is needed for hidraw."""
    properties = _properties(record)
    if "E:ID_VENDOR_ID" in properties:
        return properties["E:ID_VENDOR_ID"], properties.get("E:ID_MODEL_ID", "")
    for parent in sysfs_path.parents:
        if (parent / "idVendor").exists():
            return (parent / "idVendor").read_text().strip(), (parent / "idProduct").read_text().strip()
    return "", ""


def _properties(file: Path) -> dict[str, str]:
    lines = (line.partition("=") for line in file.read_text(errors="replace").split("\n"))
    return {name: value for name, _, value in lines}


def _watched(device: Device, pools: Path) -> list[Path]:
    """Return a path that makes the watcher notice each change of udev's database."""
    return [_DATABASE / "device"]


_KEYS = (
    Key("vendorid", _device_id, doc="Vendor ID (four hexadecimal digits)"),
    Key("productid", _device_id, doc="Product ID (four hexadecimal digits)"),
    *OWNER_KEYS,
    Key("required", boolean, "false", doc="Whether a matching device must exist when the container starts"),
)
UNIX_HOTPLUG = DeviceType(
    "unix-hotplug",
    _KEYS,
    _check,
    _start,
    watched=_watched,
    matches_many=True,
    ignored=(only_off("Inheriting the owner", "ownership.inherit"),),
)
