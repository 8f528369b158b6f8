"""Registry of device types, and validation of a container's or profile's devices."""

import re
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from lxdnode.drivers.config import split_list
from lxdnode.drivers.devices.device import Device, DeviceType, no_validation
from lxdnode.drivers.devices.disk import DISK, is_root
from lxdnode.drivers.devices.gpu import GPU
from lxdnode.drivers.devices.infiniband import INFINIBAND
from lxdnode.drivers.devices.nic.device import NIC
from lxdnode.drivers.devices.nic.keys import NIC_TYPES, check_gateways, expand_network
from lxdnode.drivers.devices.proxy.device import PROXY, nat_target, with_nat_target
from lxdnode.drivers.devices.tpm import TPM
from lxdnode.drivers.devices.unix import UNIX_BLOCK, UNIX_CHAR
from lxdnode.drivers.devices.unix_hotplug import UNIX_HOTPLUG
from lxdnode.drivers.devices.usb import USB
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.instance_type import INSTANCE_TYPES

NONE = DeviceType("none", (), no_validation, lambda context: [], instance_types=INSTANCE_TYPES)
"""The `none` device type, which masks a profile's device of the same name."""
DEVICE_TYPES: dict[str, DeviceType] = {
    kind.name: kind for kind in (NONE, NIC, DISK, UNIX_CHAR, UNIX_BLOCK, UNIX_HOTPLUG, USB, GPU, INFINIBAND, PROXY, TPM)
}
_UNSUPPORTED_TYPES = ("pci",)

DEVLXD, LXCFS = RESERVED = "/dev/lxd", "/var/lib/lxcfs"
"""Reserved device names for the mounts that every container gets."""
_NAME = re.compile(r"[/.\-:_a-zA-Z0-9]{1,63}")


def validate_devices(devices: Mapping[str, Device], expanded: bool = False, pools: Path | None = None) -> None:
    """Validate a set of devices.

    Args:
        expanded: Whether profiles have been applied. If so, the devices are also checked against the host and must
            include exactly one root disk.

    Raises:
        ValueError: A device is invalid.
    """
    paths: set[str] = set()
    for name in sorted(devices):
        device = devices[name]
        try:
            kind = _validate_device(name, device)
            if expanded:
                kind.validate_on_host(device, pools)
            elif kind is DISK and device.get("path"):
                if device["path"] in paths:
                    raise ValueError(f'More than one disk device uses the same path "{device["path"]}"')
                paths.add(device["path"])
        except ValueError as error:
            raise ValueError(f'Device validation failed for "{name}": {error}') from None
    if expanded:
        root_disk(devices)
        _check_targets(devices)
        check_gateways(devices)


def _validate_device(name: str, device: Device) -> DeviceType:
    """Validate one device by itself, and return its type."""
    _check_name(name)
    if problem := _type_error(device):
        raise ValueError(f'Failed loading device "{name}": {problem}')
    kind = DEVICE_TYPES[device["type"]]
    kind.table.validate(device)
    kind.validate(device)
    for key in kind.unused(device):
        raise ValueError(f'"{key}" has no effect on this type of {kind.name}. Remove the key')
    return kind


def _type_error(device: Device) -> str:
    """Return an error message if a device's `type` or `nictype` is missing or unknown, otherwise ""."""
    kind = device.get("type", "")
    if not kind:
        return "Missing device type in config"
    if kind in _UNSUPPORTED_TYPES:
        return f"Unsupported device type: {kind} devices are not supported"
    if kind not in DEVICE_TYPES:
        return with_remedy("Unsupported device type", f"Use one of {', '.join(DEVICE_TYPES)}")
    if kind == "nic" and device.get("nictype") == "ovn":
        return "Unsupported device type: OVN is not supported"
    if kind == "nic" and expand_network(device).get("nictype") not in NIC_TYPES:
        return with_remedy("Unsupported device type", f"Set network, or set nictype to one of {', '.join(NIC_TYPES)}")
    return ""


def with_nat_targets(devices: Mapping[str, Device]) -> dict[str, Device]:
    """Return a container's devices, with its first static address in place of each wildcard target of a NAT proxy."""
    first: dict[int, IPv4Address | IPv6Address] = {}
    if any(device["type"] == "proxy" and nat_target(device) for device in devices.values()):
        for address in _static_addresses(devices):
            first.setdefault(address.version, address)
    return {
        name: with_nat_target(device, first.values()) if device["type"] == "proxy" else device
        for name, device in devices.items()
    }


def _static_addresses(devices: Mapping[str, Device]) -> Iterator[IPv4Address | IPv6Address]:
    """Yield the static addresses of a container's NICs that the host can reach, in the order of the NICs' names."""
    nics = (expand_network(devices[name]) for name in sorted(devices) if devices[name]["type"] == "nic")
    values = (
        nic.get(key, "") for nic in nics if nic.get("nictype") != "ipvlan" for key in ("ipv4.address", "ipv6.address")
    )
    yield from (ip_address(address) for value in values for address in split_list(value) if address != "none")


def _check_targets(devices: Mapping[str, Device]) -> None:
    """Check that each NAT proxy targets a static address of this container, which no other container can get."""
    own = set(_static_addresses(devices))
    proxies = (device for device in with_nat_targets(devices).values() if device["type"] == "proxy")
    for target in filter(None, map(nat_target, proxies)):
        if ip_address(target) not in own:
            raise ValueError(
                "NIC IP doesn't match proxy target IP: with nat=true, connect to the static address of a bridged NIC"
            )


def check_not_nat_target(devices: Mapping[str, Device], nic: str) -> None:
    """Raise `ValueError` if a NAT proxy targets the named NIC, whose overlay the host cannot route to."""
    own = set(_static_addresses({nic: devices[nic]}))
    for name, device in with_nat_targets(devices).items():
        if device["type"] == "proxy" and (target := nat_target(device)) and ip_address(target) in own:
            raise ValueError(
                f'Proxy "{name}" cannot use nat=true with NIC "{nic}", which is on an overlay. '
                "Unset nat, or create a network forward"
            )


def _check_name(name: str) -> None:
    problem = 'must not start with "." character' if name.startswith(".") else ""
    if name in RESERVED:
        problem = "is reserved"
    if not _NAME.fullmatch(name):
        problem = (
            "can only contain 1 to 63 alphanumeric, forward slash, hyphen, colon, underscore and full stop characters"
        )
    if problem:
        raise ValueError(f"Name {problem}")


def without_kept_keys(devices: Mapping[str, Device], previous: Mapping[str, Device]) -> dict[str, Device]:
    """Return a copy of `devices` for validation, omitting unsupported keys that an update did not change.

    Validating the copy rejects new unsupported keys, but still allows editing a device that was imported with one.

    Args:
        previous: The devices before the update.
    """
    result: dict[str, Device] = {}
    for name, device in devices.items():
        kept = _unsupported(device) & _unsupported(previous.get(name, {}))
        result[name] = {key: value for key, value in device.items() if (key, value) not in kept}
    return result


def _unsupported(device: Device) -> set[tuple[str, str]]:
    kind = DEVICE_TYPES.get(device.get("type", ""))
    if kind is None:
        return set()
    unused = kind.unused(device)
    known = kind.table.known(device)
    return {(key, value) for key, value in device.items() if key in unused or key not in known}


def root_disk(devices: Mapping[str, Device]) -> tuple[str, Device]:
    """Return the name and configuration of the root disk among a container's expanded devices.

    Raises:
        ValueError: There is no root disk, or more than one.
    """
    roots = [(name, device) for name, device in devices.items() if is_root(device)]
    if not roots:
        raise ValueError(
            with_remedy(
                "No root device could be found",
                "Add a disk device with path=/ and a pool to the instance or its profile",
            )
        )
    if len(roots) > 1:
        raise ValueError(with_remedy("More than one root device found", "Only one disk device can have path=/"))
    return roots[0]
