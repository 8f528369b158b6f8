"""Network forwards, which translate an external address, or some of its ports, to addresses on a bridge."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_interface, ip_network
from itertools import chain, pairwise
from typing import NamedTuple

import msgspec

from lxdnode.drivers.network import fan
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.network.port_ranges import parse_port_ranges

DEFAULT_TARGET = "target_address"
"""The configuration key with the address that receives all traffic that matches no port."""
DEFAULT_INSTANCE = "target_instance"
"""The configuration key with the name of the instance whose address `DEFAULT_TARGET` follows."""
_FAMILY = {4: "ip", 6: "ip6"}
_MAX_REMAPPED = 4096
"""Maximum ports of one forward that are translated to a range of other ports. Each needs an element in a map."""


class Port(msgspec.Struct, frozen=True):
    """Forwarded TCP or UDP ports.

    Attributes:
        listen_port: Comma-separated ports and ranges.
        target_port: One port, as many as `listen_port` has, or "" for the same ones.
        target_address: It is "" while the `target_instance` has no address, and connections are then refused.
        target_instance: On an overlay, the name of the instance whose address `target_address` follows.
    """

    description: str = ""
    protocol: str = ""
    listen_port: str = ""
    target_port: str = ""
    target_address: str = ""
    target_instance: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def key(self) -> str:
        """What tells this entry from the others of its forward, such as `80,443/tcp`."""
        return f"{self.listen_port}/{self.protocol}"


class Target(NamedTuple):
    """Where some traffic of a forward goes. `instance` is the name of the instance to which it is bound, or ""."""

    address: str = ""
    instance: str = ""


class Forward(NamedTuple):
    """What one listen address is forwarded to. `default_target` may be empty."""

    listen_address: str
    default_target: str
    ports: Sequence[Port]


def parse_address(text: str, what: str) -> IPv4Address | IPv6Address:
    """Parse a unicast address that can be forwarded, or raise ValueError. `what` names it in the message."""
    with suppress(ValueError):
        address = ip_address(text)
        if "%" not in text and not (address.is_unspecified or address.is_multicast or address.is_loopback):
            return address
    raise ValueError(f'Invalid {what} "{text}": it must be a unicast IP address other than a loopback address')


def check(forward: Forward, config: Mapping[str, str]) -> None:
    """Raise ValueError unless a forward is valid for the bridge with the configuration `config`.

    The address of a port with a `target_instance` is not checked, because it comes from the network itself.
    """
    listen = parse_address(forward.listen_address, "listen address")
    key = f"ipv{listen.version}.address"
    if fan.is_fan(config):
        config = {"ipv4.address": str(fan.overlay_of(config))}
    if not is_set(config, key):
        raise ValueError(f"Cannot forward {listen}: the network has no {key}")
    subnet = ip_interface(config[key]).network
    if listen in subnet:
        raise ValueError(f"The listen address {listen} must not be in the network's subnet {subnet}")
    default = parse_address(forward.default_target, "default target address") if forward.default_target else None
    targets = [
        parse_address(port.target_address, "target address") for port in forward.ports if not port.target_instance
    ]
    all_targets = [default, *targets] if default else targets
    for target in all_targets:
        if target not in subnet:
            raise ValueError(f"The target address {target} is not within the network's subnet {subnet}")
        if kind := _reserved_as(target, subnet):
            raise ValueError(
                f"The target address {target} is the {kind} address of {subnet}: use the address of an instance"
            )
    if default in targets:
        raise ValueError(f"The target address {default} of a port is the same as the default target address")
    _check_ports(forward.ports)


def _reserved_as(address: IPv4Address | IPv6Address, subnet: IPv4Network | IPv6Network) -> str:
    """Return `network` or `broadcast` for an address of a subnet that no host can have, or else ""."""
    if subnet.num_addresses <= 2:  # RFC 3021 and RFC 6164.
        return ""
    if address == subnet.network_address:
        return "network"
    return "broadcast" if address.version == 4 and address == subnet.broadcast_address else ""


def _check_ports(ports: Sequence[Port]) -> None:
    taken: dict[str, list[range]] = {"tcp": [], "udp": []}
    for port in ports:
        if port.protocol not in taken:
            raise ValueError(f'Invalid protocol "{port.protocol}": it must be tcp or udp')
        if not (listening := parse_port_ranges(port.listen_port)):
            raise ValueError("Missing listen port")
        taken[port.protocol] += listening
    check_target_ports(ports)
    for protocol, ranges in taken.items():
        ranges.sort(key=lambda ports: ports.start)
        for earlier, later in pairwise(ranges):
            if later.start < earlier.stop:
                raise ValueError(f"Duplicate listen port {later.start} for protocol {protocol}")


def check_target_ports(ports: Iterable[Port]) -> None:
    """Raise ValueError unless the target ports of one listen address fit their listen ports."""
    remapped = 0
    for port in ports:
        count = sum(map(len, parse_port_ranges(port.target_port)))
        if count not in (0, 1, sum(map(len, parse_port_ranges(port.listen_port)))):
            raise ValueError("The target port must be empty, a single port, or as many ports as the listen port has")
        remapped += count if count > 1 else 0
    if remapped > _MAX_REMAPPED:
        raise ValueError(f"At most {_MAX_REMAPPED} target ports can be listed: omit them to keep the listen ports")


def captures(forward: Forward, tcp_port: int) -> bool:
    """Return whether a forward diverts a TCP port of its listen address."""
    listed = (
        ports for port in forward.ports if port.protocol == "tcp" for ports in parse_port_ranges(port.listen_port)
    )
    return bool(forward.default_target) or any(tcp_port in ports for ports in listed)


def destination_rules(forwards: Iterable[Forward]) -> Iterator[str]:
    """Yield the nftables rules that translate the destination of forwarded connections."""
    for forward in forwards:
        family = _FAMILY[ip_address(forward.listen_address).version]
        where = f"{family} daddr {forward.listen_address}"
        for port in forward.ports:
            listening, targets = parse_port_ranges(port.listen_port), parse_port_ranges(port.target_port)
            match = f"{where} {port.protocol} dport {{ {', '.join(f'{ports[0]}-{ports[-1]}' for ports in listening)} }}"
            if not port.target_address:
                yield f"{match} return"  # The default target is another instance, and must not get these connections.
                continue
            host = str(ip_address(port.target_address))
            if not targets:
                yield f"{match} dnat {family} to {host}"
            elif sum(map(len, targets)) == 1:
                yield f"{match} dnat {family} to {host if family == 'ip' else f'[{host}]'}:{targets[0][0]}"
            else:
                pairs = zip(chain(*listening), chain(*targets), strict=True)
                elements = ", ".join(f"{listen} : {host} . {target}" for listen, target in pairs)
                yield f"{match} dnat {family} to {port.protocol} dport map {{ {elements} }}"
        if forward.default_target:
            yield f"{where} dnat {family} to {ip_address(forward.default_target)}"


def hairpin_rules(config: Mapping[str, str], forwards: Iterable[Forward]) -> Iterator[str]:
    """Yield the nftables rules that let the bridge's own containers use its forwards.

    Their source address is translated too, because the target would otherwise reply directly. So is that of any
    client of a fan's container on another host, which would reply through that host.
    """
    for forward in forwards:
        version = ip_address(forward.listen_address).version
        if (forward.ports or forward.default_target) and is_set(config, f"ipv{version}.address"):
            family, subnet = _FAMILY[version], ip_interface(config[f"ipv{version}.address"]).network
            action = f"ct status dnat ct original {family} daddr {forward.listen_address} masquerade"
            yield f"{family} saddr {subnet} {family} daddr {subnet} {action}"
            if fan.is_fan(config):
                local = ip_network((ip_interface(config["ipv4.address"]).ip, 24), strict=False)
                yield f"ip daddr {subnet} ip daddr != {local} {action}"


class Translation(NamedTuple):
    """Connections to some ports of a listen address that a forward sends to one target."""

    listen_address: str
    protocol: str
    listen_port: str
    target_address: str
    target_port: str


def translations(forwards: Sequence[Forward]) -> set[Translation]:
    """Return the translations that forwards make, for finding those that a change has removed."""
    defaults = {
        Translation(forward.listen_address, protocol, "0-65535", forward.default_target, "")
        for forward in forwards
        for protocol in ("tcp", "udp")
        if forward.default_target
    }
    return defaults | {
        Translation(forward.listen_address, port.protocol, port.listen_port, port.target_address, port.target_port)
        for forward in forwards
        for port in forward.ports
        if port.target_address
    }
