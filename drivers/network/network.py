"""Start, repair and stop a managed network on this host: its bridge, firewall rules and dnsmasq."""

import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.netlink import Interface
from lxdnode.drivers.network import bridge, dnsmasq, fan, firewall, firewall_compat, iptables_legacy, leases, underlay
from lxdnode.drivers.network.allocation import DhcpServer
from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.drivers.network.firewall import Ruleset
from lxdnode.drivers.network.keys import tunnels

NETWORKS = "networks"
"""Subdirectory of the state directory that contains one directory per network."""


@dataclass(frozen=True)
class Network:
    """A managed network on this host. Its files are in `networks/NAME` under the state directory `state`."""

    state: Path
    name: str
    config: Mapping[str, str]
    policy: firewall.Policy = field(default_factory=firewall.Policy)

    @cached_property
    def effective_config(self) -> Mapping[str, str]:
        """The network's configuration, with a fan translated to a standard bridge for this host.

        For a fan, the first access blocks and may raise `DriverError`.
        """
        if not fan.is_fan(self.config):
            return self.config
        if self.config.get("fan.type") == "ipip":
            raise InvalidSetting("fan.type=ipip requires a kernel patch that only Ubuntu has. Use fan.type=vxlan")
        try:
            return fan.to_standard_config(self.config, *underlay.address_and_mtu(fan.from_config(self.config).underlay))
        except ValueError as error:
            raise DriverError(f"Network '{self.name}': {error}") from None

    @property
    def directory(self) -> Path:
        """The directory that holds the network's lease file and static leases."""
        return self.state / NETWORKS / self.name

    async def start(self, hosts: Iterable[StaticLease] = ()) -> None:
        """Start the network, or update it to match its configuration without interruption. Idempotent.

        Raises:
            DriverError: A step failed. Earlier steps are not rolled back, so the caller must stop the network.
        """
        await trio.to_thread.run_sync(lambda: self.effective_config)
        await self._check_name_is_free()
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        await trio.to_thread.run_sync(self._release_ports)
        if await trio.to_thread.run_sync(bridge.ensure, self.name, self.effective_config):
            await dnsmasq.stop(self.directory)  # It is still bound to the old bridge.
        await firewall.apply(self.name, self.effective_config, self.policy)
        if dnsmasq.is_needed(self.effective_config):
            await dnsmasq.ensure(self.name, self.directory, self.effective_config)
            await trio.to_thread.run_sync(self.write_hosts, hosts)
            dnsmasq.reload(self.directory)
        else:
            await dnsmasq.stop(self.directory)

    async def apply_policy(self) -> None:
        """Replace only the firewall rules of the running network."""
        await firewall.apply(self.name, await trio.to_thread.run_sync(lambda: self.effective_config), self.policy)

    async def open_firewalls(self) -> None:
        """Add rules that allow the network's traffic to the host's other firewalls, such as Docker's or ufw's.

        Raises:
            DriverError: A firewall cannot be changed. The message says what to run.
        """
        await firewall_compat.sync_rules(self.name, self.effective_config)

    @property
    def iptables_legacy_advice(self) -> str:
        """The commands that would stop iptables-legacy from blocking the network, or "" if it is not blocked."""
        return iptables_legacy.suggested_commands(self.name, self.effective_config)

    def describe_drift(self, interfaces: Mapping[str, Interface], rules: Ruleset | None) -> str:
        """Describe how the network was broken externally since it was started, or return "" if it is intact.

        Args:
            rules: The current nftables ruleset, or None to skip the firewall checks.
        """
        if drift := bridge.describe_drift(self.name, self.effective_config, interfaces):
            return drift
        if not self.is_dnsmasq_healthy:
            return "its dnsmasq has exited"
        if rules is None:
            return ""
        if not firewall.is_complete(rules, self.name, self.effective_config, self.policy):
            return "its firewall rules were removed"
        return (
            ""
            if firewall_compat.has_rules(rules, self.name, self.effective_config)
            else "another firewall on this host blocks it"
        )

    def _release_ports(self) -> None:
        """Detach the external interfaces that were removed from the configuration.

        The previous list is kept in a file, because an earlier daemon process may have attached them.
        """
        state_file, wanted = self.directory / "ports", bridge.external_interfaces(self.effective_config)
        before = state_file.read_text().split() if state_file.exists() else []
        if dropped := set(before) - set(wanted):
            bridge.release_ports(self.name, dropped)
        if before or wanted:
            dnsmasq.make_root_only(state_file)
        if before != wanted:
            state_file.write_text(" ".join(wanted))

    @property
    def is_dnsmasq_healthy(self) -> bool:
        """Whether the network's dnsmasq is running or is not needed."""
        return not dnsmasq.is_needed(self.effective_config) or dnsmasq.is_running(self.directory)

    async def wait_for_dnsmasq_exit(self) -> None:
        """Wait until the network's dnsmasq is not running, for any reason. Waits forever if the network needs none."""
        if not dnsmasq.is_needed(self.effective_config):
            await trio.sleep_forever()
        await dnsmasq.wait_for_exit(self.directory)

    @property
    def has_external(self) -> bool:
        """Whether the network has external interfaces configured."""
        return bool(bridge.external_interfaces(self.effective_config))

    @property
    def serves_other_hosts(self) -> bool:
        """Whether DHCP requests can arrive from other hosts."""
        return bool(bridge.external_interfaces(self.config) or tunnels(self.config))

    async def attach_external_interfaces(self) -> None:
        """Attach the external interfaces that have appeared since the network was started."""
        await trio.to_thread.run_sync(bridge.ensure_ports, self.name, self.effective_config)

    async def stop(self) -> None:
        """Stop the network if it is running, and keep its files."""
        await dnsmasq.stop(self.directory)
        await firewall.remove(self.name)
        await firewall_compat.sync_rules(self.name, {})
        await trio.to_thread.run_sync(bridge.remove, self.name)

    async def delete(self) -> None:
        """Stop the network and delete its files. Does nothing if it was never started on this host."""
        if self.directory.exists():
            await self.stop()
            await trio.to_thread.run_sync(shutil.rmtree, self.directory)

    async def _check_name_is_free(self) -> None:
        """Refuse to take over an unrelated interface with the network's name. Only managed bridges have a directory."""
        if not self.directory.exists() and await trio.to_thread.run_sync(bridge.exists, self.name):
            raise DriverError(f"interface '{self.name}' already exists on this host and is not a managed network")

    def write_hosts(self, hosts: Iterable[StaticLease], before: Iterable[StaticLease] | None = None) -> None:
        """Replace static leases as `dnsmasq.write_hosts` does, if the network has a dnsmasq. Blocks."""
        if dnsmasq.is_needed(self.effective_config):
            dnsmasq.write_hosts(self.directory, self.effective_config, hosts, before)

    def write_remote_names(self, names: Iterable[tuple[str, str]]) -> None:
        """Replace the (address, host name) pairs of the containers that other members have on this fan."""
        dnsmasq.write_remote_names(self.directory, self.effective_config, names)

    def dhcp_server(self) -> DhcpServer:
        """Return the configuration and current leases of the network's DHCP server. Blocks."""
        has_leases = (self.directory / "dnsmasq.leases").exists()
        return DhcpServer(self.name, self.effective_config, leases.read(self.directory) if has_leases else [])

    async def release_leases(self, hwaddrs: set[str]) -> None:
        """Release the dynamic leases of the given MAC addresses, freeing their addresses and DNS names immediately.

        dnsmasq keeps leases in memory, so it is restarted if any lease matches.
        """
        if not dnsmasq.is_needed(self.effective_config) or not leases.has_lease(self.directory, hwaddrs):
            return
        await dnsmasq.stop(self.directory)
        leases.drop(self.directory, hwaddrs)
        await dnsmasq.ensure(self.name, self.directory, self.effective_config)
