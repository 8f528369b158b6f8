"""Create, check and delete an overlay's interfaces, and attach NICs to its bridge."""

import hashlib
import json
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import bridge, bridge_netfilter, iproute, ports
from lxdnode.drivers.network.overlay import entries, layout
from lxdnode.drivers.network.overlay.layout import BRIDGE, TRANSIT, TUNNEL, UPLINK
from lxdnode.drivers.network.overlay.namespace import HOST, Namespace
from lxdnode.drivers.network.overlay.spec import Spec
from lxdnode.drivers.network.spoof_rules import link_local

_TUNNEL_MTU = 65000
"""A bridge silently drops what exceeds a port's MTU. The tunnel itself tells the sender, whose MTU may be outdated."""
_LINK_PREFIX = {4: 31, 6: 127}
_BRIDGE_NETFILTER = ("bridge/bridge-nf-call-iptables", "bridge/bridge-nf-call-ip6tables")


async def ensure(namespace: Namespace, underlay: Namespace, spec: Spec) -> None:
    """Create or update the interfaces without interrupting traffic.

    Args:
        underlay: The namespace of the tunnels' UDP socket.
    """
    await namespace.call(_configure_router)
    present = await _describe(namespace)
    if UPLINK not in present:
        await _create_uplink(namespace, spec)
    await _ensure_tunnels(namespace, underlay, spec, present)
    await namespace.batch("ip", _commands(spec, await _describe(namespace)))
    await namespace.call(_rejoin_ports)
    await HOST.call(_configure_host, spec)
    name = spec.uplink.host_name
    addresses = [_add_address(name, address) for address in _host_addresses(spec)]
    await HOST.batch("ip", [f"link set {name} mtu {spec.mtu} up", *addresses])


async def remove(namespace: Namespace) -> None:
    """Delete the interfaces that occupy a name or an identifier on the host. A namespace may linger."""
    present = await _describe(namespace)
    await namespace.batch("ip", [f"link del {name}" for name in (UPLINK, TUNNEL, TRANSIT) if name in present])


def describe_drift(spec: Spec) -> str:
    """Return what is wrong with the interfaces in the calling thread's namespace, or "". Blocks."""
    present = netlink.host_interfaces()
    for name, addresses in _addresses(spec).items():
        if not _is_intact(present.get(name), addresses) or (name == TUNNEL and not present[name].master):
            return f"its interface {name} was changed"
    return "a NIC was detached from its bridge" if _detached(present) else ""


def has_uplink(spec: Spec, interfaces: Mapping[str, netlink.Interface]) -> bool:
    """Return whether the host's interfaces include an overlay's uplink, up and with its addresses."""
    return _is_intact(interfaces.get(spec.uplink.host_name), _host_addresses(spec))


def _is_intact(interface: netlink.Interface | None, addresses: set[str]) -> bool:
    if interface is None or interface.state != "up":
        return False
    return addresses <= {f"{address.address}/{address.netmask}" for address in interface.addresses}


async def _describe(namespace: Namespace) -> dict[str, Any]:
    return {link["ifname"]: link for link in json.loads(await namespace.run("ip", "-json", "-details", "address"))}


def _owner(namespace: Namespace) -> str:
    """Return the MAC address of an uplink's host end, which tells it from that of another daemon on this host."""
    return (b"\x02" + hashlib.sha256(bytes(namespace.path)).digest()[:5]).hex(":")


async def is_foreign(namespace: Namespace, uplink: layout.Uplink) -> bool:
    """Return whether an unrelated interface of the host has the name of an overlay's uplink."""
    interface = (await HOST.call(netlink.host_interfaces)).get(uplink.host_name)
    return not namespace.exists and interface is not None and interface.hwaddr != _owner(namespace)


async def _create_uplink(namespace: Namespace, spec: Spec) -> None:
    name = spec.uplink.host_name
    with suppress(DriverError):  # It exists only while a previous namespace lingers.
        await HOST.run("ip", "link", "del", name)
    peer = ("peer", "name", UPLINK, "netns", str(namespace.path))
    await HOST.run("ip", "link", "add", name, "address", _owner(namespace), "type", "veth", *peer)


async def _ensure_tunnels(namespace: Namespace, underlay: Namespace, spec: Spec, present: Mapping[str, Any]) -> None:
    """Create the VXLAN interfaces, or replace them if their MAC addresses show that their settings have changed."""
    mesh = spec.mesh
    for name, vni in ((TUNNEL, spec.vni), (TRANSIT, spec.vni + 1)):
        wanted = (spec.tag(mesh.member, name), mesh.vxlan_address(mesh.member)) if mesh.endpoints else None
        if link := present.get(name):
            details = link["linkinfo"]["info_data"]
            if (link["address"], details.get("local") or details.get("local6")) == wanted:
                continue
            await namespace.call(netlink.delete, link["ifindex"])  # It may be vanishing with its underlay.
        if wanted:
            hwaddr, local = wanted
            options = f"address {hwaddr} type vxlan id {vni} local {local} dstport {layout.VXLAN_PORT} nolearning"
            # Not as arguments, which every user of the host can read. A batch cannot quote every path.
            with namespace.path.open("rb") as target:
                path = f"/proc/{os.getpid()}/fd/{target.fileno()}"
                await underlay.batch("ip", [f"link add {name} netns {path} {options}"])


def _host_addresses(spec: Spec) -> set[str]:
    return _link_addresses(spec, spec.uplink.host_address, spec.uplink.published_peer)


def _link_addresses(spec: Spec, *kinds: Callable[[int], str]) -> set[str]:
    return {f"{address_of(version)}/{_LINK_PREFIX[version]}" for address_of in kinds for version in spec.versions}


def _addresses(spec: Spec) -> dict[str, set[str]]:
    """Return the namespace's own interfaces with their addresses in CIDR notation."""
    wanted = {
        BRIDGE: {str(gateway) for gateway in spec.gateways.values()},
        UPLINK: _link_addresses(spec, spec.uplink.next_hop, spec.uplink.published_address),
    }
    if 6 in spec.gateways:  # The kernel would add it only once the bridge has a port.
        wanted[BRIDGE].add(f"{link_local(layout.GATEWAY_HWADDR)}/64")
    if spec.mesh.endpoints:
        wanted[TUNNEL] = set()
        wanted[TRANSIT] = {layout.member_interface(spec.mesh.member, version) for version in spec.versions}
    return wanted


def _commands(spec: Spec, present: Mapping[str, Any]) -> Iterator[str]:
    yield "link set lo up"
    if BRIDGE not in present:
        yield f"link add {BRIDGE} address {layout.GATEWAY_HWADDR} type bridge mcast_snooping 0 forward_delay 0"
    if TUNNEL in present:
        yield f"link set {TUNNEL} mtu {_TUNNEL_MTU} master {BRIDGE}"
        yield f"link set {TUNNEL} type bridge_slave learning off flood off neigh_suppress on"
    for name, wanted in _addresses(spec).items():
        yield f"link set {name} mtu {_TUNNEL_MTU if name == TUNNEL else spec.mtu} up"
        listed = present.get(name, {}).get("addr_info", ())
        known = {f"{address['local']}/{address['prefixlen']}" for address in listed if address["scope"] == "global"}
        yield from (f"address del {address} dev {name}" for address in known - wanted)
        yield from (_add_address(name, address) for address in wanted - known)
    yield from (f"route replace default via {spec.uplink.host_address(version)}" for version in spec.versions)


def _add_address(name: str, address: str) -> str:
    return f"address replace {address} dev {name} {'nodad' if ':' in address else 'broadcast +'}"


def _configure_router() -> None:
    """Set the namespace's sysctls, some of which it has inherited from the host."""
    off = [f"ipv4/conf/{{}}/{name}" for name in ("rp_filter", "send_redirects", "proxy_arp", "route_localnet")]
    off += [f"ipv6/conf/{{}}/{name}" for name in ("accept_ra", "accept_dad")]
    for interface in ("all", "default"):
        ports.write_sysctls(off, interface, "0")
    ports.write_sysctls(["ipv4/ip_forward", "ipv6/conf/all/forwarding"], "", "1")
    # Another member would drop an error that comes from the uplink's address, which it has too.
    ports.write_sysctls(["ipv4/icmp_errors_use_inbound_ifaddr"], "", "1")


def _configure_host(spec: Spec) -> None:
    ports.write_sysctls(["ipv6/conf/{}/accept_ra", "ipv6/conf/{}/accept_dad"], spec.uplink.host_name, "0")
    if 6 in spec.gateways:
        ports.write_sysctls(["ipv6/conf/{}/disable_ipv6"], spec.uplink.host_name, "0")
    for version in spec.gateways:
        bridge.enable_forwarding(version)


async def track_bridged_traffic(namespace: Namespace, is_on: bool) -> None:
    """Set whether traffic between NICs passes connection tracking and the `inet` rules, as ACLs require."""
    if is_on:
        await bridge_netfilter.load()
    await namespace.call(ports.write_sysctls, _BRIDGE_NETFILTER, "", str(int(is_on)))


def attached() -> set[str]:
    """Return the MAC addresses of the NICs in the calling thread's namespace."""
    names = (name for _index, name in socket.if_nameindex() if name.startswith(layout.NIC_PREFIX))
    return {bytes.fromhex(name.removeprefix(layout.NIC_PREFIX)).hex(":") for name in names}


def attach(nic: Nic) -> None:
    """Move the host end of a NIC into its overlay, and connect it. Blocks, and raises `OSError` or `NetlinkError`."""
    name = layout.port_name(nic.hwaddr)
    with netlink.network_namespace(nic.namespace):
        for index in (index for index, other in socket.if_nameindex() if other == name):
            netlink.delete(index)  # The namespace of the instance's previous run lingers.
    with open(nic.namespace, "rb") as target:
        netlink.move(socket.if_nametoindex(nic.host_name), target.fileno(), name, nic.number)
    with netlink.network_namespace(nic.namespace):
        _join(name)
        entries.pin([nic.hwaddr])


def detach(nic: Nic) -> None:
    """Delete a NIC if it is still on its overlay. Another one may have its name by now. Blocks."""
    if (namespace := Namespace(Path(nic.namespace))).exists:
        with namespace.entered():
            netlink.delete(nic.number)


def _join(name: str) -> None:
    index = socket.if_nametoindex(name)
    ports.disable_ipv6(name)
    with iproute.connect() as ipr:
        ipr.link("set", index=index, master=socket.if_nametoindex(BRIDGE))
        # Hairpin mode returns the objections to duplicate address detection.
        ipr.brport("set", index=index, learning=0, unicast_flood=0, mode=1, group_fwd_mask=ports.ALL_BUT_PAUSE)
        ipr.link("set", index=index, state="up")


def _detached(present: Mapping[str, netlink.Interface]) -> list[str]:
    """Return the ports that have lost their bridge. A port that is being attached is still down."""
    nics = (link for link in present.values() if link.name.startswith(layout.NIC_PREFIX))
    return [nic.name for nic in nics if nic.state == "up" and not nic.master]


def _rejoin_ports() -> None:
    for name in _detached(netlink.host_interfaces()):
        with suppress(OSError, iproute.error_type()):  # Its instance has just stopped.
            _join(name)
