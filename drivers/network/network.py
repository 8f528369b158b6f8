"""Start, repair and stop a managed network on this host: its bridge, firewall rules and dnsmasq."""

import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import bridge, dnsmasq, fan, firewall, leases, legacy, openings, underlay
from lxdnode.drivers.network.allocation import DhcpServer
from lxdnode.drivers.network.dnsmasq import Host
from lxdnode.drivers.network.firewall import Listing
from lxdnode.drivers.runtime.netlink import Interface

NETWORKS = "networks"
"""Subdirectory of the state directory that contains one directory per network."""


@dataclass(frozen=True)
class Network:
    """A managed network on this host. Its files are in `networks/NAME` under the state directory `state`."""

    state: Path
    name: str
    config: Mapping[str, str]

    @cached_property
    def _plain(self) -> Mapping[str, str]:
        """The network's configuration, with a fan translated to a standard bridge for this host.

        For a fan, the first access blocks and may raise `DriverError`.
        """
        if not fan.is_fan(self.config):
            return self.config
        if self.config.get("fan.type") == "ipip":
            raise DriverError("fan.type=ipip requires a kernel patch that only Ubuntu has. Use fan.type=vxlan")
        try:
            return fan.flatten(self.config, *underlay.place(fan.of(self.config).underlay))
        except ValueError as error:
            raise DriverError(f"Network '{self.name}': {error}") from None

    @property
    def directory(self) -> Path:
        """The directory that holds the network's lease file and static leases."""
        return self.state / NETWORKS / self.name

    async def start(self, hosts: Iterable[Host] = ()) -> None:
        """Start the network, or update it to match its configuration without interruption. Idempotent.

        Raises:
            DriverError: A step failed. Earlier steps are not rolled back, so the caller must stop the network.
        """
        await trio.to_thread.run_sync(lambda: self._plain)
        await self._check_own()
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        await trio.to_thread.run_sync(self._release_ports)
        if await trio.to_thread.run_sync(bridge.ensure, self.name, self._plain):
            await dnsmasq.stop(self.directory)  # It is still bound to the old bridge.
        await firewall.apply(self.name, self._plain)
        if dnsmasq.is_wanted(self._plain):
            await dnsmasq.ensure(self.name, self.directory, self._plain)
            self.write_hosts(hosts)
        else:
            await dnsmasq.stop(self.directory)

    async def open_firewalls(self) -> None:
        """Add rules that allow the network's traffic to the host's other firewalls, such as Docker's or ufw's.

        Raises:
            DriverError: A firewall cannot be changed. The message says what to run.
        """
        await openings.make(self.name, self._plain)

    @property
    def opening(self) -> str:
        """The commands that would stop iptables-legacy from blocking the network, or "" if it is not blocked."""
        return legacy.advice(self.name, self._plain)

    def damage(self, interfaces: Mapping[str, Interface], rules: Listing | None) -> str:
        """Describe how the network was broken externally since it was started, or return "" if it is intact.

        Args:
            rules: The current nftables ruleset, or None to skip the firewall checks.
        """
        if found := bridge.damage(self.name, self._plain, interfaces):
            return found
        if not self.is_served:
            return "its dnsmasq has exited"
        if rules is None:
            return ""
        if not firewall.is_whole(rules, self.name, self._plain):
            return "its firewall rules were removed"
        return "" if openings.are_made(rules, self.name, self._plain) else "another firewall on this host blocks it"

    def _release_ports(self) -> None:
        """Detach the external interfaces that were removed from the configuration.

        The previous list is kept in a file, because an earlier daemon process may have attached them.
        """
        note, wanted = self.directory / "ports", bridge.external_interfaces(self._plain)
        before = note.read_text().split() if note.exists() else []
        if dropped := set(before) - set(wanted):
            bridge.release_ports(self.name, dropped)
        if before or wanted:
            dnsmasq.close_file(note)
        if before != wanted:
            note.write_text(" ".join(wanted))

    @property
    def is_served(self) -> bool:
        """Whether the network's dnsmasq is running or is not needed."""
        return not dnsmasq.is_wanted(self._plain) or dnsmasq.runs(self.directory)

    async def wait_unserved(self) -> None:
        """Wait until the network's dnsmasq is not running, for any reason. Waits forever if the network needs none."""
        if not dnsmasq.is_wanted(self._plain):
            await trio.sleep_forever()
        await dnsmasq.wait_end(self.directory)

    @property
    def has_external(self) -> bool:
        """Whether the network has external interfaces configured."""
        return bool(bridge.external_interfaces(self._plain))

    async def admit(self) -> None:
        """Attach the external interfaces that have appeared since the network was started."""
        await trio.to_thread.run_sync(bridge.ensure_ports, self.name, self._plain)

    async def stop(self) -> None:
        """Stop the network if it is running, and keep its files."""
        await dnsmasq.stop(self.directory)
        await firewall.remove(self.name)
        await openings.make(self.name, {})
        await trio.to_thread.run_sync(bridge.remove, self.name)

    async def delete(self) -> None:
        """Stop the network and delete its files. Does nothing if it was never started on this host."""
        if self.directory.exists():
            await self.stop()
            await trio.to_thread.run_sync(shutil.rmtree, self.directory)

    async def _check_own(self) -> None:
        """Refuse to take over an unrelated interface with the network's name. Only managed bridges have a directory."""
        if not self.directory.exists() and await trio.to_thread.run_sync(bridge.exists, self.name):
            raise DriverError(f"interface '{self.name}' already exists on this host and is not a managed network")

    def write_hosts(self, hosts: Iterable[Host]) -> None:
        """Replace the network's static leases with `hosts`, if it has a dnsmasq."""
        if dnsmasq.is_wanted(self._plain):
            dnsmasq.write_hosts(self.directory, self._plain, hosts)

    def dhcp_server(self) -> DhcpServer:
        """Return the configuration and current leases of the network's DHCP server. Blocks."""
        has_leases = (self.directory / "dnsmasq.leases").exists()
        return DhcpServer(self.name, self._plain, leases.read(self.directory) if has_leases else [])

    async def forget(self, hwaddrs: set[str]) -> None:
        """Release the dynamic leases of the given MAC addresses, freeing their addresses and DNS names immediately.

        dnsmasq keeps leases in memory, so it is restarted if any lease matches.
        """
        if not dnsmasq.is_wanted(self._plain) or not leases.holds(self.directory, hwaddrs):
            return
        await dnsmasq.stop(self.directory)
        leases.drop(self.directory, hwaddrs)
        await dnsmasq.ensure(self.name, self.directory, self._plain)
