"""The `proxy` device type: forwards connections between the host and a container."""

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Literal

from lxdnode.drivers.config import Key, boolean, integer, is_true, list_of, one_of, split_list
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part, escape_name
from lxdnode.drivers.devices.proxy import nat
from lxdnode.drivers.devices.proxy.address import Address
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.devices.unix import parse_mode
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.drivers.linux.idmap import to_host

_ADDRESS = re.compile(r"(?P<host>\[[^\]]+\]|[^:]*):(?P<ports>[0-9,-]+)")
_MAX_PORTS = 65536
_INSTANCE_SIDE = ("instance", "container", "guest")


def parse(text: str) -> list[Address]:
    """Parse a proxy address such as `tcp:10.0.0.1:80,90-92`, `udp:[::1]:53`, `unix:/path` or `unix:@abstract`.

    Returns:
        One address per port.

    Raises:
        ValueError: The address is malformed.
    """
    first, ranges = _parse_ranges(text)
    return [Address(first.protocol, first.host, port) for ports in ranges for port in ports]


def _parse_ranges(text: str) -> tuple[Address, list[range]]:
    """Return the first address and the port ranges of a proxy address. Validation has no time to expand them."""
    kind, _, rest = text.partition(":")
    if kind == "unix":
        return Address("unix", rest, 0), [range(1)]
    if kind not in ("tcp", "udp"):
        raise ValueError(f"Unknown connection type '{kind}'")
    match = _ADDRESS.fullmatch(rest)
    if match is None:
        raise ValueError(f"Invalid address '{text}'")
    protocol: Literal["tcp", "udp"] = "tcp" if kind == "tcp" else "udp"
    host = match["host"].strip("[]")
    ranges = [_range(part) for part in match["ports"].split(",")]
    if sum(map(len, ranges)) > _MAX_PORTS:
        raise ValueError(f"A proxy address can list at most {_MAX_PORTS} ports: remove the overlapping ranges")
    return Address(protocol, host, ranges[0].start), ranges


def _range(text: str) -> range:
    first, dash, last = text.partition("-")
    if not first.isdigit() or (dash and not last.isdigit()) or (dash and int(last) < int(first)):
        raise ValueError(f"Invalid port range {text}")
    ports = range(int(first), int(last if dash else first) + 1)
    if ports.stop > 65536:
        raise ValueError(f"Invalid port range {text}")
    return ports


def _check(device: Device) -> None:
    for name in ("listen", "connect"):
        if not device.get(name):
            raise ValueError(f'Proxy device entry is missing the required "{name}" property.')
    if device.get("bind", "") not in ("", "host", *_INSTANCE_SIDE):
        raise ValueError(
            'Invalid value for device option "bind": Invalid binding side given. Must be "host" or "instance"'
        )
    listen, listen_ports = _parse_ranges(device["listen"])
    connect, connect_ports = _parse_ranges(device["connect"])
    _require_ip_address("listen", listen)
    _require_ip_address("connect", connect)
    if sum(map(len, connect_ports)) not in (1, sum(map(len, listen_ports))):
        raise ValueError("Cannot map a single port to multiple ports")
    has_file = listen.protocol == "unix" and not listen.host.startswith("@")
    if not has_file and any(device.get(key) for key in ("uid", "gid", "mode")):
        raise ValueError("Only proxy devices for non-abstract unix sockets can carry uid, gid, or mode properties")
    if is_true(device.get("proxy_protocol")) and (connect.protocol != "tcp" or is_true(device.get("nat"))):
        raise ValueError("The PROXY header can only be sent to tcp servers in non-nat mode")
    _check_nat(device, listen, connect)
    _check_keep_source(device, listen, connect)


def _require_ip_address(key: str, address: Address) -> None:
    """Reject host names in a proxy address. It would be ambiguous whether the host or the container resolves them."""
    if address.protocol == "unix" or not address.host:
        return
    try:
        ip_address(address.host)
    except ValueError:
        raise ValueError(f'Invalid value for device option "{key}": Not an IP address "{address.host}"') from None


def _check_nat(device: Device, listen: Address, connect: Address) -> None:
    if not is_true(device.get("nat")):
        return
    if device.get("bind") in _INSTANCE_SIDE:
        raise ValueError("Only host-bound proxies can use NAT: set bind=host, or unset nat")
    if listen.protocol != connect.protocol or listen.protocol == "unix":
        raise ValueError(f"Proxying {listen.protocol} <-> {connect.protocol} is not supported when using NAT")
    if not connect.host:
        raise ValueError(
            "NIC IP doesn't match proxy target IP: with nat=true, connect to the static address of a bridged NIC"
        )
    if listen.host and ip_address(listen.host).version != ip_address(connect.host).version:
        raise ValueError("Proxying between IPv4 and IPv6 is not supported when using NAT")


def _check_keep_source(device: Device, listen: Address, connect: Address) -> None:
    if not (versions := kept_versions(device)):
        return
    if device.get("bind") in _INSTANCE_SIDE or is_true(device.get("nat")) or is_true(device.get("proxy_protocol")):
        raise ValueError("keep_source cannot be combined with bind=instance, nat or proxy_protocol. Unset one of them")
    if listen.protocol != connect.protocol or listen.protocol == "unix":
        raise ValueError("keep_source needs tcp on both sides, or udp on both sides. Use proxy_protocol instead")
    if not ip_address(connect.host or "::").is_unspecified:
        raise ValueError(
            f"keep_source can only forward to the instance's own address. Set connect={connect.protocol}:0.0.0.0:PORT"
        )
    address = ip_address(listen.host or "::")
    if not address.is_unspecified and (not _is_routable(address) or address.version not in versions):
        raise ValueError(f"keep_source={device['keep_source']} has no effect on the address {address}. Unset it")


def _is_routable(address: IPv4Address | IPv6Address) -> bool:
    """Return whether the kernel can pass the connections to a listen address on to an instance."""
    is_special = isinstance(address, IPv6Address) and (address.is_link_local or address.ipv4_mapped or address.scope_id)
    return not (is_special or address.is_loopback or address.is_multicast)


def kept_versions(device: Device) -> set[int]:
    """Return the IP versions for which a proxy keeps the client's address."""
    return {version for version in (4, 6) if f"ipv{version}" in split_list(device.get("keep_source", ""))}


def nat_target(device: Device) -> str | None:
    """Return the container address that a NAT proxy forwards to, or None if the proxy does not use NAT."""
    return _parse_ranges(device["connect"])[0].host if is_true(device.get("nat")) else None


def with_nat_target(device: Device, addresses: Iterable[IPv4Address | IPv6Address]) -> Device:
    """Return a proxy in which a NAT target of 0.0.0.0 or [::] is replaced by the first address of that IP version."""
    target = nat_target(device)
    if not target or not (wildcard := ip_address(target)).is_unspecified:
        return device
    protocol, ports = device["connect"].partition(":")[0], device["connect"].rpartition(":")[2]
    hosts = (str(own) if own.version == 4 else f"[{own}]" for own in addresses if own.version == wildcard.version)
    return next(({**device, "connect": f"{protocol}:{host}:{ports}"} for host in hosts), device)


def _start(context: DeviceContext) -> list[Part]:
    device = context.entry
    listen, connect = parse(device["listen"]), parse(device["connect"])
    connect = connect * len(listen) if len(connect) == 1 else connect
    if nat_target(device) is not None:
        nat.apply(context, listen, connect)
        return []
    if listen[0].protocol == "udp" and connect[0].protocol != "udp":
        raise InvalidSetting("Proxying from udp to non-udp protocol is not supported")
    if kept_versions(device) and not context.is_application:
        raise InvalidSetting("Only the proxies of application containers can have keep_source. Use nat=true instead")
    listens_in_container = device.get("bind") in _INSTANCE_SIDE
    maps = [context.idmap, ()] if listens_in_container else [(), context.idmap]
    owner = to_host(maps[0], _number(device, "uid"), _number(device, "gid"))
    drop = to_host(maps[1], _number(device, "security.uid"), _number(device, "security.gid"))
    return [
        Forward(
            listen=listen,
            connect=connect,
            listens_in_container=listens_in_container,
            owner=owner,
            mode=parse_mode(device["mode"], device["listen"]) if device.get("mode") else None,
            drop=drop if device.get("security.uid") or device.get("security.gid") else None,
            proxy_protocol=is_true(device.get("proxy_protocol")),
            file=context.directory / f"proxy.{escape_name(context.name)}.pid",
            pools=context.pools,
            avoids_loopback=context.is_application and not listens_in_container,
            is_exclusive=bool(kept_versions(device)),
        )
    ]


def _number(device: Device, key: str) -> int:
    return int(device.get(key) or 0)


PROXY = DeviceType(
    "proxy",
    (
        Key("listen", doc="`tcp:ADDRESS:PORTS`, `udp:ADDRESS:PORTS`, `unix:/PATH` or `unix:@NAME`"),
        Key("connect", doc="Target address, in the format of `listen`, with one port or as many as `listen`"),
        Key("bind", default="host", doc="The side that listens: `host` or `instance` (also `container` or `guest`)"),
        Key("uid", integer, extension="proxy_unix_dac_properties", doc="Owner of a listening Unix socket"),
        Key("gid", integer, extension="proxy_unix_dac_properties", doc="Group of a listening Unix socket"),
        Key("mode", extension="proxy_unix_dac_properties", doc="Octal permissions of a listening Unix socket"),
        Key(
            "nat",
            boolean,
            "false",
            extension="proxy_nat",
            doc="Forward with kernel NAT to the static address of a bridged NIC",
        ),
        Key(
            "keep_source",
            list_of(one_of("ipv4", "ipv6")),
            doc="`ipv4`, `ipv6` or both: the clients whose own address an application container sees",
        ),
        Key(
            "proxy_protocol",
            boolean,
            "false",
            extension="proxy_haproxy_protocol",
            doc="Whether to send the client's address in a PROXY header",
        ),
        Key(
            "security.uid",
            integer,
            default="0",
            extension="unix_priv_drop",
            doc="User ID that the proxy process runs as",
        ),
        Key(
            "security.gid",
            integer,
            default="0",
            extension="unix_priv_drop",
            doc="Group ID that the proxy process runs as",
        ),
    ),
    _check,
    _start,
    instance_types=INSTANCE_TYPES,
)
