"""The `nic` device type: network interfaces of containers."""

import secrets
from collections.abc import Collection
from typing import Literal

import msgspec
import trio

from lxdnode.drivers.config import is_true, parse_bits
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.nic import hotplug, keys, routing, spoof_filter, sriov, vlans
from lxdnode.drivers.devices.nic.keys import ADDRESSED_TYPES, NIC_KEYS, expand_network
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import interfaces, openvswitch
from lxdnode.drivers.network.allocation import NONE
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.namespace import Namespace

_LXC_TYPES: dict[str, Literal["veth", "macvlan", "ipvlan", "phys"]] = {
    "bridged": "veth",
    "p2p": "veth",
    "routed": "veth",
    "macvlan": "macvlan",
    "ipvlan": "ipvlan",
    "physical": "phys",
    "sriov": "phys",
}


def _start(context: DeviceContext) -> list[Part]:
    """Prepare a NIC on the host and return its LXC interface: a veth pair, macvlan, ipvlan or physical interface."""
    nic = expand_network(context.entry, context.network)
    kind = nic["nictype"]
    _check_values(context.name, nic)
    # The network may have been created after the profile with the NIC.
    if nic.get("network") and kind != "bridged" and (message := keys.network_type_error(context.entry, kind)):
        raise InvalidSetting(f'Failed start validation for device "{context.name}": {message}')
    if kind == "overlay":
        return [_on_overlay(context, nic)]
    parent = nic.get("parent", "") if kind != "p2p" else ""
    if parent and context.has_overlay_parent and not hotplug.exists(parent):
        raise InvalidSetting(
            f"The overlay '{parent}' cannot be the parent of nic '{context.name}'. "
            f"Use network={parent} instead of nictype and parent"
        )
    _check_host(context.name, nic, parent)
    if nic.get("vlan") and kind in ("macvlan", "physical", *ADDRESSED_TYPES):
        parent = vlans.acquire(context, parent, int(nic["vlan"]))
    hwaddr = nic.get("hwaddr") or context.volatile.get("hwaddr", "")
    if kind == "sriov":
        parent = _allocate_vf(context, nic, parent, hwaddr)
    part = Nic(
        name=nic.get("name") or context.volatile["name"],
        host_name=nic.get("host_name") or f"veth{secrets.token_hex(4)}",
        link=parent,
        hwaddr="" if kind in ("sriov", "ipvlan") else hwaddr,
        mtu=nic.get("mtu", ""),
        type=_LXC_TYPES[kind],
    )
    if part.type == "phys":
        return [hotplug.save_physical(context, part, is_card=kind == "sriov")]
    if kind == "bridged":
        part = _as_bridge_port(context, nic, part)
    elif kind == "routed":
        part = routing.prepare_routed(context, nic, _with_parent_mtu(part))
    elif kind == "ipvlan":
        part = routing.prepare_ipvlan(context, nic, part)
    part = routing.save_routes(context, nic, part)
    if kind == "ipvlan":  # The routes of a veth pair are installed once it exists.
        hotplug.install_routes(part)
    return [part]


def _on_overlay(context: DeviceContext, nic: Device) -> Nic:
    """Return a NIC on an overlay, whose filters the overlay itself derives from the database."""
    namespace = Namespace.of_overlay(context.directory.parent.parent, int(nic[keys.OVERLAY_NUMBER]))
    with namespace.entered():
        bridge = netlink.host_interfaces().get(layout.BRIDGE)
    if bridge is None:
        raise DriverError(f"The network of nic '{context.name}' is not running on this member. Run: lxd-node doctor")
    return Nic(
        name=nic.get("name") or context.volatile["name"],
        host_name=f"veth{secrets.token_hex(4)}",
        link="",
        hwaddr=nic.get("hwaddr") or context.volatile["hwaddr"],
        mtu=str(bridge.mtu),
        number=(1 << 30) + secrets.randbits(29),  # Unlike the index of any host interface, or of an earlier port.
        namespace=str(namespace.path),
    )


def _check_host(name: str, nic: Device, parent: str) -> None:
    """Raise `DriverError` if a NIC's parent is missing or its `host_name` is already in use."""
    if parent and not hotplug.exists(parent):
        raise InvalidSetting(f"Missing parent '{parent}' for nic '{name}'")
    if (host_name := nic.get("host_name", "")) and _LXC_TYPES[nic["nictype"]] == "veth" and hotplug.exists(host_name):
        raise InvalidSetting(f"Interface '{host_name}' already exists. Set a different host_name on nic '{name}'")


def _with_parent_mtu(part: Nic) -> Nic:
    """Default a NIC's MTU to that of its parent, for the parents that LXC is not told about."""
    if part.mtu or not part.link:
        return part
    return msgspec.structs.replace(part, mtu=str(netlink.host_interfaces()[part.link].mtu))


def _as_bridge_port(context: DeviceContext, nic: Device, part: Nic) -> Nic:
    """Install a bridged NIC's filters, and return the NIC with the settings of its bridge port."""
    vlan = nic.get("vlan", "")
    part = msgspec.structs.replace(
        part,
        vlan=int(vlan) if vlan.isdigit() else 0,
        tagged=keys.parse_vlans(nic.get("vlan.tagged", "")),
        tagged_only=vlan == NONE,
        isolated=is_true(nic.get("security.port_isolation")),
    )
    if openvswitch.is_switch(part.link):
        openvswitch.check_running()
        _reject_filters_on_switch(context.name, nic, part)
        if part.tagged_only and not part.tagged:  # Open vSwitch would make it a member of all VLANs.
            raise InvalidSetting(f"Cannot use vlan=none on nic '{context.name}' without vlan.tagged on Open vSwitch")
        return msgspec.structs.replace(_with_parent_mtu(part), on_switch=True)
    if part.has_vlans and context.network is None:
        bridge = interfaces.get_interface(part.link).bridge
        if bridge is None or not bridge.vlan_filtering:
            raise InvalidSetting(
                f"Cannot set VLANs on nic '{context.name}': VLAN filtering is not enabled on '{part.link}'. Run: "
                f"ip link set {part.link} type bridge vlan_filtering 1"
            )
    if spoof_filter.is_enabled(nic):
        spoof_filter.apply(context, part.host_name, part.hwaddr)
        return msgspec.structs.replace(part, filtered=True)
    return part


def _reject_filters_on_switch(name: str, nic: Device, part: Nic) -> None:
    """Reject MAC and IP filters on Open vSwitch, which bypasses the nftables bridge hooks."""
    for key in spoof_filter.KEYS:
        if is_true(nic.get(key)):
            raise InvalidSetting(f"Cannot use {key} on nic '{name}': '{part.link}' is an Open vSwitch bridge")


def _allocate_vf(context: DeviceContext, nic: Device, card: str, hwaddr: str) -> str:
    """Allocate a virtual function, set its MAC address, VLAN and spoof check, and return its interface name."""
    function, interface = sriov.allocate_vf(context, card, may_enable=True)
    vlan = int(nic.get("vlan") or 0)
    # Clearing the address on the adapter also removes the one that the VF has registered, so it must come first.
    sriov.apply(function, sriov.VfSettings(vlan=vlan))
    sriov.set_hwaddr(interface, hwaddr)
    if is_true(nic.get("security.mac_filtering")):
        sriov.apply(function, sriov.VfSettings(hwaddr, vlan, spoofcheck=True))
    return interface


def _check_values(name: str, nic: Device) -> None:
    """Validate NIC values again at start. Not all come from a validated device, and liblxc's errors are unclear.

    LXC also trims whitespace from `host_name`, so we would secure a different interface than it creates.
    """
    for key in ("host_name", "hwaddr", "mtu", "vlan"):
        try:
            NIC_KEYS.check(key, nic.get(key, ""))
        except ValueError as error:
            raise InvalidSetting(f"{error}: {key} of nic '{name}'") from None


def _update_port(context: DeviceContext, part: Nic) -> Nic:
    """Change the filters and the isolation of a bridged NIC."""
    changed = msgspec.structs.replace(
        part,
        filtered=spoof_filter.is_enabled(context.entry),
        isolated=is_true(context.entry.get("security.port_isolation")),
    )
    if part.on_switch:
        _reject_filters_on_switch(context.name, context.entry, part)
    elif changed.filtered:
        spoof_filter.apply(context, part.host_name, part.hwaddr)
    if changed != part:
        hotplug.update_port(changed)
    if not changed.filtered:
        spoof_filter.remove(context, part.host_name)
    return changed


def _update(context: DeviceContext, part: Part) -> Part:
    """Change a NIC's bridge port and routes in place, so that the guest keeps its interface. Blocks."""
    assert isinstance(part, Nic)
    if part.namespace and (message := keys.network_type_error(context.entry, "overlay")):
        raise InvalidSetting(message)
    if part.type != "veth" or part.namespace:
        return part
    part = routing.save_routes(context, expand_network(context.entry), part)
    hotplug.install_routes(part)
    return _update_port(context, part) if part.link else part


async def _set(context: DeviceContext, parts: list[Part], fresh: bool) -> None:
    """Apply a NIC's filters, routes and bandwidth limits."""
    if not fresh:  # A new NIC already has its filters and routes.
        parts[:] = [await trio.to_thread.run_sync(_update, context, part) for part in parts]
    nic = context.entry
    limits = [
        parse_bits(nic.get("limits.max") or nic.get(f"limits.{direction}", "")) for direction in ("ingress", "egress")
    ]
    if fresh and not any(limits):
        return
    for part in parts:
        if isinstance(part, Nic) and part.type == "veth":
            await hotplug.limit(part, *limits)
        elif any(limits):
            raise InvalidSetting("Network limits are only supported on bridged, p2p and routed interfaces")


def _fixed_keys(nic: Device) -> Collection[str]:
    if nic.get("nictype") == "sriov":
        return ("security.mac_filtering",)
    return ("ipv4.address", "ipv6.address") if nic.get("nictype") in ADDRESSED_TYPES else ()


NIC = DeviceType(
    "nic",
    tuple(NIC_KEYS),
    keys.validate,
    _start,
    _set,
    unused=keys.unused,
    fixed_keys=_fixed_keys,
    unsupported=keys.UNSUPPORTED,
    ignored=keys.IGNORED,
    instance_types=INSTANCE_TYPES,
)
