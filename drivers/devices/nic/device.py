"""The `nic` device type: network interfaces of containers."""

import secrets
from typing import Literal

import msgspec
import trio

from lxdnode.drivers.config import (
    Key,
    address,
    between,
    bits,
    boolean,
    interface_name,
    is_false,
    is_true,
    mac_address,
    or_keywords,
    parse_bits,
)
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.nic import hotplug, spoof_filter, sriov, vlans
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import openvswitch
from lxdnode.drivers.network.allocation import NONE

NIC_TYPES = ("bridged", "macvlan", "p2p", "physical", "sriov")


def expand_network(nic: Device) -> Device:
    """Return a NIC's configuration with its `network` key expanded to `nictype=bridged` and `parent`."""
    network = nic.get("network")
    return {**nic, "nictype": "bridged", "parent": network} if network else nic


def _check(device: Device) -> None:
    for key in ("nictype", "parent"):
        if device.get("network") and device.get(key):
            raise ValueError(f'Cannot use "{key}" property in conjunction with "network" property')
    device = expand_network(device)
    kind = device.get("nictype", "")
    if not kind:
        raise ValueError("Missing nic type: set the nictype key of the device")
    if kind not in NIC_TYPES:
        raise ValueError(f"Bad nic type: {kind}")
    if kind != "p2p" and not device.get("parent"):
        raise ValueError(f"Missing parent for {kind} type nic")
    for key, switch in spoof_filter.IP_FILTERS.items():
        value, is_filtered = device.get(key, ""), is_true(device.get(switch))
        if value == NONE and not is_filtered:
            raise ValueError(f"Cannot have {key} as none unless using {switch}")
        if is_filtered and value not in ("", NONE) and (":" in value) != (key == "ipv6.address"):
            raise ValueError(f'Not an IPv{key[3]} address "{value}"')


_ONLY_FOR = {
    "parent": ("bridged", "macvlan", "physical", "sriov"),
    "vlan": ("bridged", "macvlan", "physical", "sriov"),
    "host_name": ("bridged", "p2p"),
    "ipv4.address": ("bridged",),
    "ipv6.address": ("bridged",),
    "security.ipv4_filtering": ("bridged",),
    "security.ipv6_filtering": ("bridged",),
    "security.mac_filtering": ("bridged", "sriov"),
}
"""Keys that apply only to some NIC types, and those types."""


def _unused(device: Device) -> list[str]:
    kind = expand_network(device).get("nictype", "")
    keys = [key for key, kinds in _ONLY_FOR.items() if device.get(key) and kind not in kinds]
    # Turning a filter off is always honoured, and MAAS takes the static address of any NIC type.
    keys = [key for key in keys if not (key.startswith("security.") and is_false(device[key]))]
    return [key for key in keys if not device.get(f"maas.subnet.{key.removesuffix('.address')}")]


def _start(context: DeviceContext) -> list[Part]:
    """Prepare a NIC on the host and return its LXC interface: a veth pair, a macvlan or a physical interface."""
    nic = expand_network(context.entry)
    kind = nic["nictype"]
    _check_values(context.name, nic)
    parent = nic.get("parent", "") if kind != "p2p" else ""
    _check_host(context.name, nic, parent)
    if nic.get("vlan") and kind in ("macvlan", "physical"):
        parent = vlans.acquire(context, parent, int(nic["vlan"]))
    hwaddr = nic.get("hwaddr") or context.volatile.get("hwaddr", "")
    if kind == "sriov":
        parent, hwaddr = _allocate_vf(context, nic, parent, hwaddr), ""
    part = Nic(
        name=nic.get("name") or context.volatile["name"],
        host_name=nic.get("host_name") or f"veth{secrets.token_hex(4)}",
        link=parent,
        hwaddr=hwaddr,
        mtu=nic.get("mtu", ""),
        type=_LXC_TYPES[kind],
    )
    if part.type == "phys":
        return [hotplug.save_physical(context, part, is_card=kind == "sriov")]
    if kind == "bridged" and openvswitch.is_switch(parent):
        return [_on_switch(context.name, nic, part)]
    if kind == "bridged" and int(nic.get("vlan") or 0):
        raise DriverError(
            f"Cannot set vlan on nic '{context.name}': '{parent}' is not an Open vSwitch bridge. Add a VLAN "
            "interface to a bridge and use that bridge as the parent"
        )
    if kind == "bridged" and spoof_filter.is_enabled(nic):
        spoof_filter.apply(context, part.host_name, part.hwaddr)
        return [msgspec.structs.replace(part, filtered=True)]
    return [part]


def _check_host(name: str, nic: Device, parent: str) -> None:
    """Raise `DriverError` if a NIC's parent is missing or its `host_name` is already in use."""
    if parent and not hotplug.exists(parent):
        raise DriverError(f"Missing parent '{parent}' for nic '{name}'")
    if (host_name := nic.get("host_name", "")) and nic["nictype"] in ("bridged", "p2p") and hotplug.exists(host_name):
        raise DriverError(f"Interface '{host_name}' already exists. Set a different host_name on nic '{name}'")


def _on_switch(name: str, nic: Device, part: Nic) -> Nic:
    """Adapt a bridged NIC for an Open vSwitch bridge, whose MTU LXC does not look up."""
    openvswitch.check_running()
    _reject_filters_on_switch(name, nic, part)
    mtu = part.mtu or str(netlink.host_interfaces()[part.link].mtu)
    return msgspec.structs.replace(part, mtu=mtu, on_switch=True, vlan=int(nic.get("vlan") or 0))


def _reject_filters_on_switch(name: str, nic: Device, part: Nic) -> None:
    """Reject MAC and IP filters on Open vSwitch, which bypasses the nftables bridge hooks."""
    for key in spoof_filter.KEYS:
        if is_true(nic.get(key)):
            raise DriverError(f"Cannot use {key} on nic '{name}': '{part.link}' is an Open vSwitch bridge")


def _allocate_vf(context: DeviceContext, nic: Device, card: str, hwaddr: str) -> str:
    """Allocate a virtual function, set its MAC address, VLAN and spoof check, and return its interface name."""
    function, interface = sriov.allocate_vf(context, card, may_enable=True)
    sriov.apply(function, sriov.VfSettings())
    sriov.set_hwaddr(interface, hwaddr)
    is_filtered = is_true(nic.get("security.mac_filtering"))
    only = hwaddr if is_filtered else sriov.NO_ADDRESS
    sriov.apply(function, sriov.VfSettings(only, int(nic.get("vlan") or 0), is_filtered))
    return interface


_VALIDATORS = {
    "host_name": or_keywords(
        interface_name, ""
    ),  # LXC trims whitespace, so we would secure a different interface than it creates.
    "hwaddr": mac_address,
    "mtu": between("MTU", 1280, 16384),
    "vlan": between("VLAN ID", 0, 4094),
}


def _check_values(name: str, nic: Device) -> None:
    """Validate NIC values again at start. Earlier releases accepted any value, and liblxc's errors are unclear."""
    for key, check in _VALIDATORS.items():
        try:
            check(nic.get(key, ""))
        except ValueError as error:
            raise DriverError(f"{error}: {key} of nic '{name}'") from None


_LXC_TYPES: dict[str, Literal["veth", "macvlan", "phys"]] = {
    "bridged": "veth",
    "p2p": "veth",
    "macvlan": "macvlan",
    "physical": "phys",
    "sriov": "phys",
}


def _update_filters(context: DeviceContext, part: Part) -> Part:
    """Change the filters of a bridged NIC in place, so that the guest keeps its interface. Blocks."""
    assert isinstance(part, Nic)
    changed = msgspec.structs.replace(part, filtered=spoof_filter.is_enabled(context.entry))
    if part.on_switch:
        _reject_filters_on_switch(context.name, context.entry, part)
    elif changed.filtered:
        spoof_filter.apply(context, part.host_name, part.hwaddr)
        hotplug.set_filtered(changed)
    elif part.filtered:
        hotplug.set_filtered(changed)
        spoof_filter.remove(context, part.host_name)
    return changed


async def _set(context: DeviceContext, parts: list[Part], fresh: bool) -> None:
    """Apply a NIC's filters and bandwidth limits."""
    nic = expand_network(context.entry)
    if not fresh and nic["nictype"] == "bridged":  # `_start` has already installed the filters of a new NIC.
        parts[:] = [await trio.to_thread.run_sync(_update_filters, context, part) for part in parts]
    limits = [
        parse_bits(nic.get("limits.max") or nic.get(f"limits.{direction}", "")) for direction in ("ingress", "egress")
    ]
    if any(limits) and nic["nictype"] not in ("bridged", "p2p"):
        raise DriverError("Network limits are only supported on bridged and p2p interfaces")
    if fresh and not any(limits):
        return
    for part in parts:
        if isinstance(part, Nic) and part.type == "veth":
            await hotplug.limit(part.host_name, *limits)


NIC = DeviceType(
    "nic",
    (
        Key("nictype", doc="bridged, macvlan, p2p, physical or sriov"),
        Key("parent", doc="Name of the host interface or bridge"),
        Key("network", doc="Managed network to attach to, instead of nictype and parent"),
        Key("name", or_keywords(interface_name, ""), doc="Name inside the container"),
        Key("host_name", _VALIDATORS["host_name"], doc="Name on the host"),
        Key("hwaddr", _VALIDATORS["hwaddr"], doc="MAC address"),
        Key("mtu", _VALIDATORS["mtu"], doc="MTU of the interface"),
        Key(
            "vlan",
            _VALIDATORS["vlan"],
            extension="network_vlan",
            doc="ID of the VLAN to attach to",
        ),
        Key("limits.ingress", bits, live=True, doc="Bits per second to the container"),
        Key("limits.egress", bits, live=True, doc="Bits per second from the container"),
        Key("limits.max", bits, live=True, doc="Bandwidth limit for both directions"),
        Key("ipv4.address", or_keywords(address, NONE), live=True, extension="network", doc="Static DHCP lease"),
        Key("ipv6.address", or_keywords(address, NONE), live=True, extension="network", doc="Static DHCP lease"),
        Key(
            "security.mac_filtering",
            boolean,
            "false",
            extension="network",
            doc="Whether to drop frames from other MAC addresses (bridged and sriov)",
        ),
        Key(
            "security.ipv4_filtering",
            boolean,
            "false",
            live=True,
            extension="container_nic_ipfilter",
            doc="Whether to drop packets from other IPv4 addresses (bridged)",
        ),
        Key(
            "security.ipv6_filtering",
            boolean,
            "false",
            live=True,
            extension="container_nic_ipfilter",
            doc="Whether to drop packets from other IPv6 addresses (bridged)",
        ),
        Key("boot.priority", live=True, doc="For virtual machines only; LXD ignores it for containers too"),
        Key(
            "maas.subnet.ipv4", live=True, extension="maas_network", doc="MAAS IPv4 subnet to register the container in"
        ),
        Key(
            "maas.subnet.ipv6", live=True, extension="maas_network", doc="MAAS IPv6 subnet to register the container in"
        ),
    ),
    _check,
    _start,
    _set,
    unused=_unused,
)
