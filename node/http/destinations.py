"""Keep the connections that the daemon makes for a restricted client away from the cluster's own hosts.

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


@dataclass(frozen=True)
class DestinationFilter:
    """Refuses loopback, link-local and multicast addresses, those of this host, and those of `member_hosts`."""

    member_hosts: frozenset[str]

    async def check(self, host: str) -> None:
        """Check all addresses of a host name or IP address. A name that cannot be resolved has none.

        Raises:
            Forbidden: One of the addresses is refused.
        """
        internal = await trio.to_thread.run_sync(_local_addresses) | await _resolve(self.member_hosts)
        for address in await _resolve([host]):
            is_special = address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified
            if is_special or address in internal:
                raise Forbidden(
                    f"Cannot connect to {host} for a restricted client: it is a loopback, link-local or cluster member "
                    "address. To copy within the cluster, use --mode relay"
                )


def _parse(text: str) -> _Address:
    address = ipaddress.ip_address(text.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


def _local_addresses() -> set[_Address]:
    entries = (entry for entries in psutil.net_if_addrs().values() for entry in entries)
    return {_parse(entry.address) for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)}


async def _resolve(hosts: Iterable[str]) -> set[_Address]:
    addresses: set[_Address] = set()
    for host in hosts:
        with suppress(socket.gaierror, UnicodeError):
            results = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses.update(_parse(str(result[4][0])) for result in results)
    return addresses
