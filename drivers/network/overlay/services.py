"""DHCP, router advertisements and DNS of an overlay on this host.

One dnsmasq answers DNS queries in the namespace. It passes other names to a second one on the host, because only there
can the host's resolver be reached, which is often on the loopback interface. A third one serves DHCP: it must restart
to forget a lease, which should not interrupt DNS, and it would otherwise publish the names of its leases.
"""

import re
import subprocess
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache

import trio

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import dns_aliases, dnsmasq, leases
from lxdnode.drivers.network.keys import OVERLAY
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.drivers.network.overlay.spec import Port, Spec

_NAME_FILES = 2048
"""Number of files over which the names are spread. dnsmasq rereads only a file that has changed."""


class Services:
    """The dnsmasq processes of the overlay in a namespace. `directories` has the directory of each."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._directory = namespace.path.parent
        self._resolver = self._directory / "resolver"
        self._names = self._directory / "names"
        self._dhcp = self._directory / "dhcp"
        self.directories = (self._directory, self._resolver, self._dhcp)
        self._files: dict[str, set[Port]] = {}
        self._instance_names = Counter[str]()
        self._aliased: dict[str, set[Port]] = {}
        """The ports by each of their aliases, without the domain."""
        self._offered: list[dnsmasq.StaticLease] | None = None

    async def ensure(self, spec: Spec) -> None:
        """Start, restart or stop the processes to match the configuration."""
        if not spec.gateways:
            await self.stop()
            return
        name = spec.uplink.host_name
        self._resolver.mkdir(mode=0o711, exist_ok=True)
        forwarder = [f"--listen-address={spec.uplink.host_address(4)}", f"--port={layout.RESOLVER_PORT}"]
        command = dnsmasq.with_options(self._resolver, [*forwarder, "--no-hosts", "--cache-size=0"])
        await dnsmasq.ensure_command(name, self._resolver, command)
        dnsmasq.create_alias_files(self._directory)
        command = dnsmasq.with_options(self._directory, self._dns_options(spec))
        await dnsmasq.ensure_command(name, self._directory, command, prefix=self._namespace.prefix)
        command = dnsmasq.with_options(self._dhcp, self._dhcp_options(spec))
        await dnsmasq.ensure_command(name, self._dhcp, command, prefix=self._namespace.prefix)

    async def stop(self) -> None:
        """Stop the processes if they are running."""
        for directory in self.directories:
            await dnsmasq.stop(directory)

    def _dns_options(self, spec: Spec) -> Iterator[str]:
        yield from (f"--interface={layout.BRIDGE}", "--no-hosts", "--no-resolv")
        yield from (f"--listen-address={gateway.ip}" for gateway in spec.gateways.values())
        yield f"--server={spec.uplink.host_address(4)}#{layout.RESOLVER_PORT}"
        if spec.config.get("dns.mode") != "none":
            yield from dnsmasq.dns_options(layout.BRIDGE, self._directory, spec.config)
            yield f"--hostsdir={self._names}"

    def _dhcp_options(self, spec: Spec) -> Iterator[str]:
        yield from (f"--interface={layout.BRIDGE}", "--port=0", *dnsmasq.dhcp_options(self._dhcp))
        yield "--dhcp-broadcast"  # For a unicast reply, dnsmasq would replace the client's static neighbour entry.
        if spec.config.get("dns.mode") != "none":
            yield f"--domain={OVERLAY.value(spec.config, 'dns.domain')}"
        yield from ("--no-ping", "--quiet-dhcp", "--quiet-dhcp6", "--quiet-ra")
        yield from ("--dhcp-ignore-names", "--dhcp-ignore-clid", "--dhcp-lease-max=65536")
        for version, gateway in spec.gateways.items():
            servers = spec.config.get("dns.nameservers") or str(gateway.ip)
            yield from dnsmasq.resolver_options({**spec.config, "dns.nameservers": servers}, version)
            has_dhcp = not is_false(spec.config.get(f"ipv{version}.dhcp"))
            if version == 6:
                modes = ["static"] if has_dhcp else []
                modes += [] if is_true(spec.config.get("ipv6.dhcp.stateful")) else ["slaac"]
                yield from ("--enable-ra", f"--dhcp-range={gateway.network[0]},{','.join(modes)},64,1h")
            elif has_dhcp:
                yield f"--dhcp-range={gateway.network[0]},static,{gateway.netmask},1h"
                yield f"--dhcp-option-force=option:mtu,{spec.mtu}"

    def replace_names(self, spec: Spec, ports: Iterable[Port]) -> None:
        """Publish the names of exactly these ports. Blocks."""
        dnsmasq.create_hosts_directory(self._names)
        self._files = {path.name: set() for path in self._names.glob("[0-9]*")}
        self._instance_names.clear()
        self._aliased.clear()
        for port in ports:
            self._add(spec, port)
        self._write_names(spec, self._files)
        self._write_servers(spec)

    def update_names(self, spec: Spec, old: Collection[Port], new: Collection[Port]) -> None:
        """Replace the names of some ports with those of others. Blocks."""
        for port in old:
            self._remove(spec, port)
        for port in new:
            self._add(spec, port)
        # The name of an instance hides an alias for as long as it exists.
        hidden = (other for port in (*old, *new) for other in self._aliased.get(port.name.lower(), ()))
        self._write_names(spec, dict.fromkeys(_file_of(port) for port in (*old, *hidden, *new)))
        if any(port.aliases for port in (*old, *new)):
            self._write_servers(spec)

    def _add(self, spec: Spec, port: Port) -> None:
        self._files.setdefault(_file_of(port), set()).add(port)
        self._instance_names[port.name.lower()] += 1
        for alias in _short_aliases(spec, port):
            self._aliased.setdefault(alias, set()).add(port)

    def _remove(self, spec: Spec, port: Port) -> None:
        if port not in self._files[_file_of(port)]:
            return
        self._files[_file_of(port)].remove(port)
        name = port.name.lower()
        self._instance_names[name] -= 1
        if not self._instance_names[name]:
            del self._instance_names[name]
        for alias in _short_aliases(spec, port):
            self._aliased[alias].remove(port)
            if not self._aliased[alias]:
                del self._aliased[alias]

    def _write_servers(self, spec: Spec) -> None:
        # Not the names of all instances, because each change of this file stalls DNS for a reload.
        names = {port.name.lower() for ports in self._aliased.values() for port in ports}
        lines = dns_aliases.server_lines(names.union(self._aliased), dns_aliases.domain_of(spec.config))
        dnsmasq.write_aliases(self._directory, (), lines)

    def _write_names(self, spec: Spec, files: Iterable[str]) -> None:
        domain = dns_aliases.domain_of(spec.config)
        has_removals = False
        for file in files:
            lines: set[str] = set()
            for port in self._files[file]:
                aliases = dns_aliases.host_names(port.aliases, domain, self._instance_names)
                names = " ".join([f"{port.name}.{domain}", port.name, *aliases])
                lines.update(f"{address} {names}" for address in port.addresses.values())
            has_removals |= bool(dnsmasq.replace_lines(self._names / file, lines) - lines)
        if has_removals and not _notices_removals():
            dnsmasq.reload(self._directory)

    async def offer(self, spec: Spec, ports: Iterable[Port]) -> None:
        """Offer exactly these ports their addresses by DHCP, and end the leases of all others."""
        hosts = [
            dnsmasq.StaticLease(layout.port_name(port.hwaddr), port.hwaddr, port.ipv4, port.ipv6) for port in ports
        ]
        before = self._offered
        if hosts == before:
            return
        self._offered = None
        # dnsmasq would withhold a leased address from its next owner.
        must_restart = before is None or not set(before) <= set(hosts)
        if must_restart:
            await dnsmasq.stop(self._dhcp)
            await trio.to_thread.run_sync(self._clear_leases)
        await trio.to_thread.run_sync(dnsmasq.write_hosts, self._dhcp, {"dns.mode": "none"}, hosts, before)
        if must_restart:
            await self.ensure(spec)
        self._offered = hosts

    def _clear_leases(self) -> None:
        """Forget all leases. Clients can still renew them, because their addresses are static."""
        self._dhcp.mkdir(mode=0o711, exist_ok=True)
        dnsmasq.create_hosts_directory(self._dhcp / "dnsmasq.hosts")
        with suppress(DriverError):  # There are none yet.
            leases.drop(self._dhcp, {lease.hwaddr for lease in leases.read(self._dhcp)})


@cache
def _notices_removals() -> bool:
    """Return whether dnsmasq forgets the names that leave a file, without a reload, which stalls DNS. Blocks."""
    version = re.search(rb"(\d+)\.(\d+)", subprocess.run(["dnsmasq", "--version"], capture_output=True).stdout)
    return version is not None and (int(version[1]), int(version[2])) >= (2, 88)


def _short_aliases(spec: Spec, port: Port) -> set[str]:
    return {dns_aliases.short_name(alias, dns_aliases.domain_of(spec.config)) for alias in port.aliases}


def _file_of(port: Port) -> str:
    return str(zlib.crc32(port.hwaddr.encode()) % _NAME_FILES)
