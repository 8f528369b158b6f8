"""Compute DHCP ranges and choose unused subnets for managed networks."""

import ipaddress
import random
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError

Interface = IPv4Interface | IPv6Interface
Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network

Probe = Callable[[str], Awaitable[bool]]

_TRIES = 100
_PROBE_TIMEOUT = 1.0
"""Seconds to wait for a probed host to respond."""
_UNUSED_ADDRESS = {False: "203.0.113.1", True: "2001:db8::1"}
"""Documentation addresses that no host has (RFC 5737, RFC 3849), keyed by whether IPv6 is needed."""


def dhcp_range(interface: Interface) -> tuple[str, str]:
    """Return the default DHCP range: from the second host address to the last one that is not the broadcast address."""
    subnet = interface.network
    last = subnet[-2] if interface.version == 4 else subnet[-1]
    return str(subnet[2]), str(last)


def ranges(value: str, interface: Interface) -> list[tuple[str, str]]:
    """Parse DHCP ranges of the form `FIRST-LAST,...` into pairs. An empty value gives the default range.

    Raises:
        DriverError: A range is malformed.
    """
    if not value:
        return [dhcp_range(interface)]
    address_ranges = []
    for part in value.split(","):
        first, dash, last = part.strip().partition("-")
        if not dash:
            raise DriverError(f"Invalid DHCP range: {part.strip()} (not FIRST-LAST)")
        address_ranges.append((first.strip(), last.strip()))
    return address_ranges


async def choose_subnet(version: int, routes: Iterable[Subnet]) -> str:
    """Return a bridge address in CIDR notation, in a random subnet that has no route and no responding hosts.

    Raises:
        DriverError: No unused subnet was found in 100 attempts.
    """
    taken = [route for route in routes if route.version == version and route.prefixlen > 0]
    for _ in range(_TRIES):
        interface = _random_subnet(version)
        if any(_overlap(interface.network, route) for route in taken):
            continue
        if not await _any_host_responds(_probes(interface)):
            return str(interface)
    raise DriverError(f"Failed to automatically find an unused IPv{version} subnet, manual configuration required")


def is_within(address: str, subnet: str) -> bool:
    """Return whether an IP address is in a CIDR subnet. Invalid input gives False."""
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(subnet, strict=False)
    except ValueError:
        return False


def has_ipv6() -> bool:
    """Return whether IPv6 is enabled for new interfaces on this host."""
    path = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6")
    return path.exists() and path.read_text().strip() == "0"


def _random_subnet(version: int) -> Interface:
    pick: Callable[[int, int], int] = random.SystemRandom().randint
    if version == 4:
        return ipaddress.IPv4Interface(f"10.{pick(0, 254)}.{pick(0, 254)}.1/24")
    return ipaddress.IPv6Interface(f"fd42:{pick(0, 0xFFFF):x}:{pick(0, 0xFFFF):x}:{pick(0, 0xFFFF):x}::1/64")


def _overlap(subnet: Subnet, other: Subnet) -> bool:
    return subnet.overlaps(other)


def _probes(interface: Interface) -> list[str]:
    """Return the addresses that a router in the subnet would typically have."""
    subnet = interface.network
    return [str(subnet[1]), str(subnet[-2])] if interface.version == 4 else [str(subnet[1])]


async def _any_host_responds(hosts: list[str]) -> bool:
    """Return whether any routable host responds to ping or on TCP port 22. The probes run concurrently."""
    probes = [(probe, host) for host in hosts if _has_route(host) for probe in (_ping, _connect)]
    return await _any_probe_succeeds(probes)


async def _any_probe_succeeds(probes: Sequence[tuple[Probe, str]]) -> bool:
    is_found = False

    async def run_probe(probe: Probe, host: str) -> None:
        nonlocal is_found
        with trio.move_on_after(_PROBE_TIMEOUT):
            if await probe(host):
                is_found = True
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for probe, host in probes:
            nursery.start_soon(run_probe, probe, host)
    return is_found


async def _ping(host: str) -> bool:
    try:
        await run("ping", "-n", "-q", "-c", "1", "-W", "1", host)
    except DriverError:
        return False
    return True


async def _connect(host: str) -> bool:
    """Return whether a host accepts connections on port 22, ignoring transparent proxies that accept everything."""
    return await _is_ssh_port_open(host) and not await _is_ssh_port_open(_UNUSED_ADDRESS[":" in host])


async def _is_ssh_port_open(host: str) -> bool:
    try:
        stream = await trio.open_tcp_stream(host, 22)
    except OSError:
        return False
    await stream.aclose()
    return True


def _has_route(host: str) -> bool:
    """Return whether this host has a route to an address. Connecting a UDP socket sends no packets."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((host, 22))
        except OSError:
            return False
    return True
