"""Keep the connections that the daemon makes for a restricted client away from the cluster's hosts and instances.

Services on those addresses often trust whoever can reach them, such as a cloud's metadata server on 169.254.169.254.
"""

import ipaddress
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import psutil
import trio

from lxdnode.node.errors import Forbidden

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network
_MAX_ADDRESSES = 32
"""Addresses of one name that are checked and used. A hostile name server can return thousands."""


@dataclass(frozen=True)
class DestinationFilter:
    """Decides which addresses the daemon must not connect to for a restricted client.

    These are loopback, link-local and multicast addresses, the addresses of this host and of `member_hosts`, and
    `subnets`.
    """

    member_hosts: frozenset[str]
    subnets: frozenset[Subnet] = frozenset()

    async def check(self, host: str) -> list[str]:
        """Check and return all addresses of a host name or IP address. A name that cannot be resolved has none.

        Raises:
            Forbidden: One of the addresses is refused.
        """
        internal = await trio.to_thread.run_sync(_local_addresses) | set(await _resolve(self.member_hosts))
        addresses = (await _resolve([host]))[:_MAX_ADDRESSES]
        for address in addresses:
            is_special = address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified
            if is_special or address in internal:
                raise Forbidden(
                    f"Cannot connect to {host} for a restricted client: it is a loopback, link-local or cluster "
                    "member address, which only administrators may use. To copy within the cluster, use --mode relay"
                )
            if any(address in subnet for subnet in self.subnets):
                raise Forbidden(
                    f"Cannot connect to {host} for a restricted client: the address leads to this cluster's "
                    "instances, which only administrators may use as a source or target. Use a server outside the "
                    "cluster, or upload the data"
                )
        return list(map(str, addresses))


def _parse(text: str) -> _Address:
    address = ipaddress.ip_address(text.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


def _local_addresses() -> set[_Address]:
    entries = (entry for entries in psutil.net_if_addrs().values() for entry in entries)
    return {_parse(entry.address) for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)}


async def _resolve(hosts: Iterable[str]) -> list[_Address]:
    addresses: list[_Address] = []
    for host in hosts:
        with suppress(socket.gaierror, UnicodeError):
            results = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses.extend(_parse(str(result[4][0])) for result in results)
    return addresses
