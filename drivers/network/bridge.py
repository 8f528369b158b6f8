"""Create, update and delete managed bridges, with their tunnels, addresses, routes and sysctls.

The functions block on netlink for a few milliseconds, so call them from a worker thread. LXD's dummy interface for
holding the MTU is unnecessary, because the kernel keeps an explicitly set MTU.
"""

import errno
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lxdnode.drivers.config import is_false, parse_integer, split_list
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.netlink import Interface
from lxdnode.drivers.network import fan_bpf, iproute, openvswitch, ports
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import NETWORK, is_set, tunnels

_FAMILIES = {4: 2, 6: 10}
_ADDRESSES = ("ipv4.address", "ipv6.address")
_STATIC = 4
"""`proto static`, which marks the routes that this daemon created."""
_GLOBAL = 0
_TUNNEL_MTU, _MTU = 1400, 1500
_PORT = 8472
"""UDP port of fan tunnels, and the default for VXLAN tunnels."""
_FORWARDING = Path("/proc/sys/net")


def default_mtu(config: Mapping[str, str]) -> int:
    """Return a bridge's configured MTU, or by default 1500, or 1400 if it has tunnels."""
    return parse_integer(config.get("bridge.mtu", "")) or (_TUNNEL_MTU if tunnels(config) else _MTU)


def ensure(name: str, config: Mapping[str, str]) -> bool:
    """Create a bridge, or update an existing one in place to match its configuration.

    Returns:
        Whether the bridge was newly created.

    Raises:
        DriverError: The configuration could not be applied.
    """
    with iproute.connect() as ipr, _translate_errors(name):
        hwaddr = config.get("bridge.hwaddr") or _hwaddr(ipr, name)
        before = _find_or_discard(ipr, name, config)
        index = before or _create(ipr, name, config)
        mtu = default_mtu(config)
        # Always set the MAC explicitly, or the bridge would take that of a port. Keep it across a driver change,
        # because containers cache it.
        hwaddr = hwaddr or _hwaddr(ipr, name)
        if is_switch(config):
            openvswitch.pin(name, mtu, hwaddr)
        # First, because the IPv6 sysctls do not exist below an MTU of 1280.
        ipr.link("set", index=index, mtu=mtu, address=hwaddr)
        if is_set(config, "ipv6.address") or not config.get("bridge.external_interfaces"):
            ports.disable_ra_and_redirects(name)
        if is_set(config, "ipv6.address"):
            _prepare_ipv6(name)
        elif not config.get("bridge.external_interfaces"):
            ports.disable_ipv6(name)
        ipr.link("set", index=index, state="up")
        _ensure_tunnels(ipr, name, index, config, mtu)
        _ensure_ports(ipr, name, config)
        for version in _FAMILIES:
            _ensure_addresses(ipr, index, version, config)
            _ensure_routes(ipr, index, version, config)
            if is_set(config, f"ipv{version}.address") and not is_false(config.get(f"ipv{version}.routing")):
                enable_forwarding(version)
        return before is None


def describe_drift(name: str, config: Mapping[str, str], interfaces: Mapping[str, Interface]) -> str:
    """Return what is wrong with a managed bridge (deleted, down or missing an address), or "" if nothing."""
    interface = interfaces.get(name)
    if interface is None:
        return "its bridge was deleted"
    if interface.state != "up":
        return "its bridge was set down"
    wanted = {str(ipaddress.ip_interface(config[key])) for key in _ADDRESSES if is_set(config, key)}
    lost = wanted - {f"{address.address}/{address.netmask}" for address in interface.addresses}
    return f"its bridge lost {' and '.join(sorted(lost))}" if lost else ""


def remove(name: str) -> None:
    """Delete a bridge and its tunnels if they exist. External interfaces are only detached."""
    with iproute.connect() as ipr, _translate_errors(name):
        index = _find(ipr, name)
        for link in _own_tunnels(ipr, name, index):
            ipr.link("del", index=link["index"])
        if index is not None:
            _delete(ipr, name, index)


def ensure_ports(name: str, config: Mapping[str, str]) -> None:
    """Attach the configured external interfaces that now exist to a bridge."""
    with iproute.connect() as ipr, _translate_errors(name):
        if _find(ipr, name):
            _ensure_ports(ipr, name, config)


def exists(name: str) -> bool:
    """Return whether this host has an interface with the given name."""
    with iproute.connect() as ipr:
        return _find(ipr, name) is not None


@contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    """Convert netlink and OS errors into a `DriverError` that names the network."""
    try:
        yield
    except iproute.error_type() as error:
        raise DriverError(f"Network '{name}': {error.args[1] if len(error.args) > 1 else error}") from None
    except OSError as error:
        raise DriverError(f"Network '{name}': {error}") from None


def _find(ipr: Any, name: str) -> int | None:
    indexes = ipr.link_lookup(ifname=name)
    return indexes[0] if indexes else None


def _link(ipr: Any, index: int) -> Any:
    (link,) = ipr.get_links(index)
    return link


def _hwaddr(ipr: Any, name: str) -> str:
    """Return an interface's MAC address, or "" if the interface does not exist."""
    index = _find(ipr, name)
    return str(_link(ipr, index).get_attr("IFLA_ADDRESS")) if index else ""


def is_switch(config: Mapping[str, str]) -> bool:
    """Return whether a network is configured to use Open vSwitch."""
    return config.get("bridge.driver") == "openvswitch"


def _find_or_discard(ipr: Any, name: str, config: Mapping[str, str]) -> int | None:
    """Return the interface index of a network's bridge, or None if the bridge must be created.

    An existing bridge with the wrong driver (native or Open vSwitch) is deleted first. Its ports are attached to the
    new bridge later.
    """
    index = _find(ipr, name)
    if index is None or openvswitch.is_switch(name) == is_switch(config):
        return index
    _delete(ipr, name, index)
    return None


def _delete(ipr: Any, name: str, index: int) -> None:
    if openvswitch.is_switch(name):
        openvswitch.remove(name)
    else:
        ipr.link("del", index=index)


def _create(ipr: Any, name: str, config: Mapping[str, str]) -> int:
    if is_switch(config):
        openvswitch.create(name)
    else:
        ipr.link("add", ifname=name, kind="bridge")
    index = _find(ipr, name)
    assert index is not None
    return index


def _prepare_ipv6(name: str) -> None:
    """Enable IPv6 on a bridge that acts as a router: no autoconfiguration and no duplicate address detection."""
    for key, value in (("autoconf", "0"), ("accept_dad", "0"), ("disable_ipv6", "0")):
        Path(f"/proc/sys/net/ipv6/conf/{name}/{key}").write_text(value)


def _ensure_addresses(ipr: Any, index: int, version: int, config: Mapping[str, str]) -> None:
    key, family = f"ipv{version}.address", _FAMILIES[version]
    wanted = {str(ipaddress.ip_interface(config[key]))} if is_set(config, key) else set()
    present = {
        f"{entry.get_attr('IFA_ADDRESS')}/{entry['prefixlen']}"
        for entry in ipr.get_addr(index=index, family=family)
        if entry["scope"] == _GLOBAL
    }
    for address in present - wanted:
        ipr.addr("del", index=index, **_split(address))
    for address in wanted - present:
        broadcast = {"broadcast": str(ipaddress.ip_interface(address).network[-1])} if version == 4 else {}
        ipr.addr("add", index=index, **_split(address), **broadcast)


def _split(address: str) -> dict[str, str | int]:
    host, length = address.split("/")
    return {"address": host, "prefixlen": int(length)}


def _ensure_routes(ipr: Any, index: int, version: int, config: Mapping[str, str]) -> None:
    wanted = set(_routes(config, version)) if is_set(config, f"ipv{version}.address") else set()
    present = {
        f"{route.get_attr('RTA_DST')}/{route['dst_len']}"
        for route in ipr.get_routes(family=_FAMILIES[version], oif=index, proto=_STATIC)
    }
    for route in present - wanted:
        ipr.route("del", dst=route, oif=index, proto=_STATIC, family=_FAMILIES[version])
    for route in wanted - present:
        ipr.route("add", dst=route, oif=index, proto=_STATIC, family=_FAMILIES[version])


def _routes(config: Mapping[str, str], version: int) -> Iterator[str]:
    for part in filter(None, split_list(config.get(f"ipv{version}.routes", ""))):
        try:
            yield str(ipaddress.ip_network(part, strict=False))
        except ValueError:
            raise DriverError(f"ipv{version}.routes: {part} is not a subnet in CIDR notation") from None


def enable_forwarding(version: int) -> None:
    """Enable IP forwarding on the host.

    Forwarding disables router advertisements unless `accept_ra` is 2, so it is raised from 1 to let interfaces keep
    their SLAAC addresses.
    """
    if version == 4:
        (_FORWARDING / "ipv4/ip_forward").write_text("1")
        return
    for interface in (_FORWARDING / "ipv6/conf").iterdir():
        if (interface / "accept_ra").read_text().strip() == "1":
            (interface / "accept_ra").write_text("2")
    (_FORWARDING / "ipv6/conf/all/forwarding").write_text("1")


def _ensure_tunnels(ipr: Any, name: str, index: int, config: Mapping[str, str], mtu: int) -> None:
    """Create, delete and recreate a bridge's tunnels to match its configuration. Endpoints cannot change in place."""
    tunnel_links = ((f"{name}-{tunnel}", _tunnel(ipr, config, tunnel)) for tunnel in tunnels(config))
    wanted = {link_name: options for link_name, options in tunnel_links if options is not None}
    if is_fan(config):
        wanted[f"{name}-fan"] = {"kind": "vxlan", "vxlan_port": _PORT, "vxlan_collect_metadata": 1}
    kept: dict[str, int] = {}
    for link in _own_tunnels(ipr, name, index):
        link_name = link.get_attr("IFLA_IFNAME")
        if link_name in wanted and link.get_attr("IFLA_IFALIAS") == _tunnel_alias(name, wanted[link_name]):
            kept[link_name] = link["index"]
        else:
            ports.leave(ipr, name, link_name)
            ipr.link("del", index=link["index"])
    for link_name, options in wanted.items():
        with _explain_tunnel_conflict(link_name):
            if link_name not in kept:
                ipr.link("add", ifname=link_name, **options)
            tunnel = kept.get(link_name) or _find_or_fail(ipr, link_name)
            ipr.link("set", index=tunnel, mtu=mtu, ifalias=_tunnel_alias(name, options))
            if "vxlan_collect_metadata" in options:
                fan_bpf.attach_program(ipr, tunnel, config)
            # Frames for 01:80:c2:00:00:0e are delivered to the host on the port itself.
            ports.disable_ra_and_redirects(link_name)
            ports.join(ipr, name, link_name)


@contextmanager
def _explain_tunnel_conflict(link_name: str) -> Iterator[None]:
    """Turn EEXIST and EADDRINUSE from setting up a tunnel into a `DriverError` that explains the conflict."""
    try:
        yield
    except iproute.error_type() as error:
        if error.code not in (errno.EADDRINUSE, errno.EEXIST):
            raise
        taken = f"Tunnel {link_name} has the same name, or the same port and ID, as another interface on this host"
        raise InvalidSetting(
            f"{taken}. A fan network and a tunnel cannot both use port {_PORT}: set tunnel.NAME.port to another port"
        ) from None


def _tunnel_alias(name: str, options: Mapping[str, Any]) -> str:
    """Return the interface alias that records a tunnel's network and creation options."""
    return f"{name}: {dict(options)}"


def _own_tunnels(ipr: Any, name: str, index: int | None) -> list[Any]:
    """Return the tunnels that carry the network's alias or are attached to its bridge."""
    links = [link for link in ipr.get_links() if _is_tunnel(link)]
    return [
        link
        for link in links
        if (link.get_attr("IFLA_IFALIAS") or "").startswith(f"{name}: ")
        or (index and link.get_attr("IFLA_MASTER") == index)
    ]


def _is_tunnel(link: Any) -> bool:
    info = link.get_attr("IFLA_LINKINFO")
    return info is not None and info.get_attr("IFLA_INFO_KIND") in ("vxlan", "gretap")


def _tunnel(ipr: Any, config: Mapping[str, str], tunnel: str) -> dict[str, Any] | None:
    """Return the netlink options that create a tunnel, or None for a GRE tunnel that lacks an endpoint."""

    def value(key: str) -> str:
        return NETWORK.value(config, f"tunnel.{tunnel}.{key}")

    local, remote = value("local"), value("remote")
    if value("protocol") == "gre":
        ends = {"gre_local": local, "gre_remote": remote}
        return {"kind": "gretap", **ends} if local and remote else None
    if value("protocol") != "vxlan":
        raise InvalidSetting(f"tunnel.{tunnel}.protocol is not set: set it to vxlan or gre")
    link: dict[str, Any] = {
        "kind": "vxlan",
        "vxlan_id": parse_integer(value("id")),
        "vxlan_port": int(value("port")),
    }
    if value("ttl"):
        link["vxlan_ttl"] = int(value("ttl"))
    if local and remote:
        return {**link, "vxlan_local": local, "vxlan_group": remote}
    via = value("interface") or _default_interface(ipr)
    return {**link, "vxlan_group": value("group"), "vxlan_link": _find_or_fail(ipr, via)}


def _default_interface(ipr: Any) -> str:
    for route in ipr.get_default_routes(family=_FAMILIES[4]):
        if index := route.get_attr("RTA_OIF"):
            return str(_link(ipr, index).get_attr("IFLA_IFNAME"))
    raise DriverError("No default gateway for IPv4: add a default route on this host")


def _find_or_fail(ipr: Any, name: str) -> int:
    index = _find(ipr, name)
    if index is None:
        raise InvalidSetting(f"interface {name} does not exist on this host")
    return index


def _ensure_ports(ipr: Any, name: str, config: Mapping[str, str]) -> None:
    """Attach the external interfaces to a bridge, skipping those that do not exist yet."""
    for port in external_interfaces(config):
        index = _find(ipr, port)
        if index is None or ports.is_port_of(ipr, name, port):
            continue
        if any(_is_configured(entry) for entry in ipr.get_addr(index=index)):
            raise InvalidSetting("Only unconfigured network interfaces can be bridged: remove their IP addresses first")
        ports.join(ipr, name, port)


def release_ports(name: str, dropped: Iterable[str]) -> None:
    """Detach external interfaces from a bridge, if they are attached."""
    with iproute.connect() as ipr, _translate_errors(name):
        for port in dropped:
            if _find(ipr, name) and ports.is_port_of(ipr, name, port):
                ports.leave(ipr, name, port)


def external_interfaces(config: Mapping[str, str]) -> list[str]:
    """Return the interface names listed in `bridge.external_interfaces`."""
    return split_list(config.get("bridge.external_interfaces", ""))


def _is_configured(entry: Any) -> bool:
    address = ipaddress.ip_address(entry.get_attr("IFA_ADDRESS"))
    return not (address.is_link_local or address.is_loopback or address.is_multicast)
