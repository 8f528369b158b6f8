"""Configuration keys of NICs and their validation, with LXD's error messages."""

from collections.abc import Iterator, Mapping
from functools import partial
from ipaddress import ip_address

from lxdnode.drivers.config import (
    Key,
    Table,
    address,
    address_of,
    between,
    bits,
    boolean,
    host_address,
    interface_name,
    is_false,
    is_true,
    list_of,
    mac_address,
    network_address,
    one_of,
    only_off,
    or_keywords,
    split_list,
    uint32,
)
from lxdnode.drivers.devices.device import INVALID_OPTION, UNKNOWN_OPTION, Device
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS
from lxdnode.drivers.devices.nic.spoof_filter import KEYS as FILTER_KEYS
from lxdnode.drivers.network import acl, dns_aliases
from lxdnode.drivers.network.addresses import is_within
from lxdnode.drivers.network.allocation import NONE

NIC_TYPES = ("bridged", "ipvlan", "macvlan", "p2p", "physical", "routed", "sriov")
ADDRESSED_TYPES = ("ipvlan", "routed")
"""The NIC types whose addresses are configured in the container, instead of being offered by DHCP."""
UNSUPPORTED = {"ipv*.routes.external": "BGP"}
"""LXD's NIC keys that are not implemented, with the feature that each belongs to."""
IGNORED = (only_off("GVRP", "gvrp"), only_off("OVN", "acceleration", off="none"))


_tagged_vlan = between("VLAN ID", 1, 4094)


def parse_vlans(value: str) -> tuple[int, ...]:
    """Return the sorted IDs in a list of VLAN IDs and ranges, such as `3,10-12`.

    Raises:
        ValueError: An ID is invalid or a range is descending.
    """
    ranges: list[tuple[int, int]] = []
    for entry in split_list(value):
        first, dash, last = entry.partition("-")
        bounds = (first, last) if dash else (first,)
        for bound in bounds:
            _tagged_vlan(bound or value)
        if int(first) > int(last or first):
            raise ValueError(f'Invalid VLAN ID range "{entry}": the first ID is greater than the last')
        ranges.append((int(first), int(last or first)))
    ids = [0]
    for low, high in sorted(ranges):  # Overlapping ranges are expanded only once.
        ids += range(max(low, ids[-1] + 1), high + 1)
    return tuple(ids[1:])


def _vlan_list(value: str) -> None:
    parse_vlans(value)


def _family_keys(version: int, default_host_address: str) -> Iterator[Key]:
    """Yield the keys of one IP version. `validate` checks the values whose syntax depends on the NIC type."""
    family = f"ipv{version}"
    yield Key(
        f"{family}.address",
        live=True,
        extension="network",
        doc="Static DHCP lease (bridged), or comma-separated addresses to configure (routed and ipvlan). "
        "For an application, also `ADDRESS/PREFIX` or `none`",
    )
    yield Key(
        f"{family}.routes",
        list_of(network_address(version)),
        live=True,
        extension="container_nic_routes",
        doc="Comma-separated subnets that the host routes to the NIC (bridged, p2p and routed)",
    )
    yield Key(
        f"{family}.gateway",
        default="auto",
        extension="container_nic_routed_gateway",
        doc="`auto` or `none`: whether to add a default route (routed and ipvlan). "
        "In mode l2, or with an application's `ADDRESS/PREFIX`, the gateway's address",
    )
    yield Key(
        f"{family}.host_address",
        address_of(version),
        default_host_address,
        extension="container_nic_routed_host_address",
        doc="Address of the host end, which is the instance's gateway (routed)",
    )
    yield Key(
        f"{family}.host_table",
        uint32,
        extension="container_nic_routed_host_table",
        doc="Further routing table of the host that gets the routes to the addresses (routed and ipvlan)",
    )
    yield Key(
        f"{family}.neighbor_probe",
        boolean,
        "true",
        live=True,
        extension="instance_nic_routed_neighbor_probe",
        doc="Whether to refuse an address that is in use on the parent's network (routed)",
    )


def _acl_keys() -> Iterator[Key]:
    key = partial(Key, live=True, extension="network_bridge_acl_devices")
    yield key(acl.KEY, doc="Comma-separated network ACLs that filter the NIC's traffic (managed bridges and overlays)")
    for direction in ("egress", "ingress"):
        prefix = f"{acl.KEY}.default.{direction}"
        unmatched = f"{direction} traffic that matches no ACL rule"
        yield key(f"{prefix}.action", one_of("allow", "drop", "reject"), "reject", doc=f"Action for {unmatched}")
        yield key(f"{prefix}.logged", boolean, "false", doc=f"Whether to log {unmatched}")


ACL_KEYS = tuple(key.name for key in _acl_keys())
NIC_KEYS = Table(
    UNKNOWN_OPTION,
    (
        Key("nictype", doc="bridged, ipvlan, macvlan, p2p, physical, routed or sriov"),
        Key("parent", doc="Name of the host interface or bridge"),
        Key(
            "network",
            extension="instance_nic_network",
            doc="Managed network to attach to, instead of nictype and parent",
        ),
        Key("name", or_keywords(interface_name, ""), doc="Name inside the container"),
        Key("host_name", or_keywords(interface_name, ""), doc="Name on the host"),
        Key("hwaddr", mac_address, doc="MAC address"),
        Key("mtu", between("MTU", 1280, 16384), doc="MTU of the interface"),
        Key(
            "vlan",
            or_keywords(between("VLAN ID", 0, 4094), NONE),
            extension="network_vlan",
            type="integer",
            doc="ID of the VLAN to attach to. On a bridge it is untagged, and `none` drops untagged traffic",
        ),
        Key(
            "vlan.tagged",
            _vlan_list,
            extension="instance_nic_bridged_vlan",
            doc="Comma-separated IDs or ranges of the VLANs to pass tagged (bridged)",
        ),
        Key("mode", one_of("l3s", "l2"), "l3s", extension="container_nic_ipvlan_mode", doc="Mode of an ipvlan NIC"),
        Key("limits.ingress", bits, live=True, doc="Bits per second to the instance"),
        Key("limits.egress", bits, live=True, doc="Bits per second from the instance"),
        Key("limits.max", bits, live=True, doc="Bandwidth limit for both directions"),
        *_family_keys(4, "169.254.0.1"),
        *_family_keys(6, "fe80::1"),
        *_acl_keys(),
        Key(
            dns_aliases.KEY,
            dns_aliases.validate,
            live=True,
            doc="Comma-separated further names of the NIC in its network's DNS (managed bridges and overlays)",
        ),
        Key(
            "security.port_isolation",
            boolean,
            "false",
            live=True,
            extension="instance_nic_bridged_port_isolation",
            doc="Whether to block traffic to and from the bridge's other isolated NICs (bridged)",
        ),
        Key(
            "security.mac_filtering",
            boolean,
            "false",
            live=True,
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
        Key("boot.priority", live=True, doc="A VM boots from the device with the highest; containers ignore it"),
        Key(
            "maas.subnet.ipv4", live=True, extension="maas_network", doc="MAAS IPv4 subnet to register the instance in"
        ),
        Key(
            "maas.subnet.ipv6", live=True, extension="maas_network", doc="MAAS IPv6 subnet to register the instance in"
        ),
    ),
)

_ONLY_FOR = {
    "parent": ("bridged", "ipvlan", "macvlan", "physical", "routed", "sriov"),
    "vlan": ("bridged", "ipvlan", "macvlan", "physical", "routed", "sriov"),
    "vlan.tagged": ("bridged",),
    "host_name": ("bridged", "p2p", "routed"),
    "hwaddr": ("bridged", "macvlan", "p2p", "physical", "routed", "sriov"),
    "mode": ("ipvlan",),
    dns_aliases.KEY: ("bridged",),
    "security.ipv4_filtering": ("bridged",),
    "security.ipv6_filtering": ("bridged",),
    "security.mac_filtering": ("bridged", "sriov"),
    "security.port_isolation": ("bridged",),
    **{
        f"{family}.{key}": kinds
        for family in ("ipv4", "ipv6")
        for key, kinds in {
            "address": ("bridged", *ADDRESSED_TYPES),
            "gateway": ADDRESSED_TYPES,
            "host_address": ("routed",),
            "host_table": ADDRESSED_TYPES,
            "neighbor_probe": ("routed",),
            "routes": ("bridged", "p2p", "routed"),
        }.items()
    },
}
"""Keys that apply only to some NIC types, and those types."""
OVERLAY_NUMBER = "overlay.number"
"""The key by which a NIC inherits the number of its overlay. Clients cannot set it."""


def expand_network(nic: Device, inherited: Mapping[str, str] | None = None) -> Device:
    """Return a NIC's configuration with its `network` key expanded to `nictype` and `parent`.

    Args:
        inherited: The NIC keys that the network provides. Without them, the network is taken to be a bridge.
    """
    if not (network := nic.get("network")) or nic.get("nictype"):
        return nic
    own = {key: value for key, value in nic.items() if value}
    return {"nictype": "bridged", "parent": network, **(inherited or {}), **own}


def is_layer2(nic: Device) -> bool:
    """Return whether a NIC is an ipvlan in mode l2."""
    return nic.get("nictype") == "ipvlan" and nic.get("mode") == "l2"


def has_auto_gateway(nic: Device, family: str) -> bool:
    """Return whether a routed or layer 3 ipvlan NIC provides the default route of `ipv4` or `ipv6`."""
    is_layer3 = nic.get("nictype") in ADDRESSED_TYPES and not is_layer2(nic)
    return is_layer3 and bool(nic.get(f"{family}.address")) and NIC_KEYS.value(nic, f"{family}.gateway") == "auto"


def unused(device: Device) -> list[str]:
    """Return the keys of a NIC that have no effect on its type."""
    kind = expand_network(device).get("nictype", "")
    keys = [key for key, kinds in _ONLY_FOR.items() if device.get(key) and kind not in kinds]
    # Turning a filter off is always honoured, and MAAS takes the static address of any NIC type.
    keys = [key for key in keys if not (key.startswith("security.") and is_false(device[key]))]
    return [key for key in keys if not device.get(f"maas.subnet.{key.removesuffix('.address')}")]


def is_key_of(kind: str, key: str) -> bool:
    """Return whether a NIC key can have an effect on the given `nictype`."""
    if key == "network":
        return kind in ("bridged", "macvlan", "physical")
    if key.startswith("limits."):
        return kind in ("bridged", "p2p", "routed")
    if key in ACL_KEYS:
        return kind == "bridged"
    return kind in _ONLY_FOR.get(key, NIC_TYPES)


def validate(device: Device) -> None:
    """Raise `ValueError` if a NIC's keys do not fit its type or each other."""
    for key in ("nictype", "parent"):
        if device.get("network") and device.get(key):
            raise ValueError(f'Cannot use "{key}" property in conjunction with "network" property')
    nic = expand_network(device)
    kind = nic["nictype"]
    if kind not in ("p2p", "routed") and not nic.get("parent"):
        raise ValueError(INVALID_OPTION.format(key="parent", error="Required value"))
    _check_vlans(nic)
    for version in (4, 6):
        (_check_configured_addresses if kind in ADDRESSED_TYPES else _check_static_lease)(nic, version)


def _check_vlans(nic: Device) -> None:
    vlan, tagged = nic.get("vlan", ""), parse_vlans(nic.get("vlan.tagged", ""))
    if vlan == NONE and nic["nictype"] != "bridged":
        raise ValueError('Invalid VLAN ID "none": only a bridged NIC can be without an untagged VLAN')
    if vlan and nic["nictype"] == "routed" and not nic.get("parent"):
        raise ValueError("The vlan setting can only be used when combined with a parent interface")
    if vlan.isdigit() and int(vlan) in tagged:
        raise ValueError(f"Tagged VLAN ID {vlan} cannot be the same as untagged VLAN ID")
    if (vlan.lstrip("0") or tagged) and any(is_true(nic.get(key)) for key in IP_FILTERS.values()):
        raise ValueError("IP filtering cannot be used with VLAN filtering")


def _check_static_lease(nic: Device, version: int) -> None:
    key = f"ipv{version}.address"
    value, is_filtered = nic.get(key, ""), is_true(nic.get(IP_FILTERS[key]))
    Table("", [Key(key, or_keywords(address, NONE))], invalid=INVALID_OPTION).validate({key: value})
    if value == NONE and not is_filtered:
        raise ValueError(f"Cannot have {key} as none unless using {IP_FILTERS[key]}")
    if is_filtered and value != NONE:
        address_of(version)(value)


def _check_configured_addresses(nic: Device, version: int) -> None:
    family, plain = f"ipv{version}", address_of(version)

    def with_optional_prefix(value: str) -> None:
        (host_address(version) if "/" in value else plain)(value)

    checks = {
        f"{family}.address": list_of(with_optional_prefix if is_layer2(nic) else plain),
        f"{family}.gateway": plain if is_layer2(nic) else one_of("auto", "none"),
    }
    table = Table("", [Key(key, check) for key, check in checks.items()], invalid=INVALID_OPTION)
    table.validate({key: nic.get(key, "") for key in checks})
    addresses = [ip_address(value.partition("/")[0]) for value in split_list(nic.get(f"{family}.address", ""))]
    if len(set(addresses)) < len(addresses):
        raise ValueError(f'Duplicate address "{max(addresses, key=addresses.count)}" in "{family}.address"')
    if nic.get(f"{family}.routes") and not addresses:
        raise ValueError(f"{family}.routes requires {family}.address to be set")
    if is_layer2(nic) and nic.get(f"{family}.host_table"):
        raise ValueError(f"{family}.host_table cannot be used in l2 mode")


def network_type_error(nic: Device, kind: str) -> str:
    """Return an error message if a NIC has a key that does not fit the type of its managed network, otherwise ""."""
    keys = [] if kind == "bridge" else [*unused({**nic, "nictype": kind}), *(["vlan"] if nic.get("vlan") else [])]
    if kind == "overlay":  # It has one MTU, and its filters cannot be turned off.
        keys = [
            key
            for key in keys
            if key not in (*IP_FILTERS, *FILTER_KEYS, dns_aliases.KEY)
            and not key.startswith(("hwaddr", "security.acls"))
        ]
        keys += [key for key in ("mtu", "maas.subnet.ipv4", "maas.subnet.ipv6") if nic.get(key)]
        keys += [key for key in FILTER_KEYS if is_false(nic.get(key))]
    return f'Cannot use "{keys[0]}" with network "{nic["network"]}" of type {kind}. Remove the key' if keys else ""


def static_address_error(nic: Device, key: str, bridge: Mapping[str, str]) -> str:
    """Return an error message if a bridged NIC's address is outside its subnet or is the bridge's own, otherwise "".

    Args:
        bridge: Configuration of the managed network that is the NIC's `parent`.
    """
    value, subnet = nic.get(key, ""), bridge.get(key, "")
    if value in ("", NONE) or "/" not in subnet:
        return ""
    if is_within(value, subnet.partition("/")[0]):
        return f'IP address "{value}" is assigned to parent managed network device "{nic["parent"]}"'
    return (
        "" if is_within(value, subnet) else f'Device IP address "{value}" not within network "{nic["parent"]}" subnet'
    )


def check_gateways(devices: Mapping[str, Device]) -> None:
    """Raise `ValueError` if several of a container's NICs would add the same default route."""
    for family in ("ipv4", "ipv6"):
        names = [
            name for name, nic in sorted(devices.items()) if nic["type"] == "nic" and has_auto_gateway(nic, family)
        ]
        if len(names) > 1:
            raise ValueError(
                f'Device validation failed for "{names[1]}": Existing NIC "{names[0]}" already uses "{family}.gateway" '
                "in auto mode. Set it to none on one of them"
            )
