"""Answer DNS at 127.0.0.11 in an application container, where configurations that were written for Docker expect it.

The host sets this up in the container's network namespace, so it needs neither a program nor a capability there. As in
Docker, port 53 is translated, and stays free for the application.

Usually the kernel passes the queries to the container's first DNS server. A container with a hosts file of its own,
such as a Compose service on several networks, gets a dnsmasq that knows those names too.
Rejected: `route_localnet`, which would open the container's loopback addresses to its neighbours.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.process import start_time
from lxdnode.drivers.network import dns_aliases, dnsmasq
from lxdnode.drivers.network.overlay.namespace import Namespace

ADDRESS = "127.0.0.11"
_DNSMASQ_PORT = 61053
"""Above the ephemeral ports, which the application's connections use."""
_MAX_FILE_SIZE = 256 * 1024
_NAME = re.compile(r"(?=.{1,253}$)(?=.*[A-Za-z])\w[\w-]{0,62}(\.\w[\w-]{0,62})*", re.ASCII)
"""A host name that dnsmasq cannot take for an address, a number or a further option."""

Address = IPv4Address | IPv6Address


def read(root: Root, path: str) -> str:
    """Return the text of a file in the container, or "" if it is missing or cannot be used. Blocks."""
    with suppress(OSError):
        return root.read(path, _MAX_FILE_SIZE).decode(errors="replace")
    return ""


def nameservers(resolv_conf: str) -> list[Address]:
    """Return the DNS servers in the untrusted text of a resolv.conf."""
    found = (_address(row[1]) for row in _rows(resolv_conf) if row[0] == "nameserver")
    return [address for address in found if address and str(address) != ADDRESS]


def host_records(hosts: str) -> Iterator[str]:
    """Yield dnsmasq's settings for the untrusted text of a hosts file."""
    for first, *names in _rows(hosts):
        if address := _address(first):
            valid = list(filter(_NAME.fullmatch, names))
            yield from (f"host-record={name},{address}" for name in valid)
            yield from dns_aliases.server_lines(valid, "")


def _rows(text: str) -> list[list[str]]:
    return [row for line in text.splitlines() if len(row := line.partition("#")[0].split()) > 1]


def _address(text: str) -> Address | None:
    with suppress(ValueError):
        return None if "%" in text else ip_address(text)  # The name of a zone can be any text.
    return None


async def start(
    namespace: Namespace, interface: str, servers: Sequence[Address], records: Sequence[str], directory: Path
) -> None:
    """Set up the resolver before the application runs, so that `nft` reads no rules that the container has made.

    Args:
        interface: The name of the container's first interface, or "".
        records: The result of `host_records`.
        directory: The container's own directory, inside of its device directory.

    Raises:
        DriverError: A command failed.
    """
    if interface and servers and servers[0].version == 4 and not servers[0].is_loopback and not records:
        # This route gives the queries the interface's source address. One from 127.0.0.1 could not leave.
        await namespace.run("ip", "route", "add", ADDRESS, "dev", interface, "table", "local")
        target = f"{servers[0]}:53"
        other_ports = f"ip daddr {ADDRESS} reject"
    else:
        await _start_dnsmasq(namespace, [*(f"server={server}" for server in servers), *records], directory)
        target = f"{ADDRESS}:{_DNSMASQ_PORT}"
        other_ports = ""
    queries = f"ip daddr {ADDRESS} meta l4proto {{ tcp, udp }} th dport 53"
    rules = [
        "table ip lxd-node-resolver {",
        f"chain translate {{ type nat hook output priority -100; {queries} dnat to {target}; }}",
        f"chain refuse {{ type filter hook output priority 0; {other_ports}; }}",
        "}",
    ]
    await namespace.batch("nft", rules)


async def _start_dnsmasq(namespace: Namespace, settings: list[str], directory: Path) -> None:
    own = directory / "resolver"
    own.mkdir(mode=0o711)
    options = [f"--listen-address={ADDRESS}", f"--port={_DNSMASQ_PORT}", "--no-hosts", "--no-resolv", "--cache-size=0"]
    command = dnsmasq.with_options(own, options)
    await dnsmasq.ensure_command(ADDRESS, own, command, "\n".join(settings), prefix=namespace.prefix)
    if pid := dnsmasq.pid_of(own):
        # In the format of a proxy's PID file, so that the process is stopped with the container's devices.
        (directory.parent / "resolver..pid").write_text(f"{pid} {start_time(pid)}")
