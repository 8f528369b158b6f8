"""A managed network on this host: the bridge with its firewall and dnsmasq, started, repaired and stopped.

Owns the order of the steps (spec/networks.md 5); refuses to know which member this is or who uses the network."""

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
"""The directory below the state directory that holds the networks' files, by name."""


@dataclass(frozen=True)
class Network:
    """One network by its name and configuration, with its files in `state`/networks/NAME."""

    state: Path
    name: str
    config: Mapping[str, str]

    @cached_property
    def _plain(self) -> Mapping[str, str]:
        """Its configuration as a standard network of this host. Blocks the first time if it is a fan. DriverError."""
        if not fan.is_fan(self.config):
            return self.config
        if self.config.get("fan.type") == "ipip":
            raise DriverError("fan.type=ipip needs a patch that only Ubuntu's kernels have: use vxlan")
        try:
            return fan.flatten(self.config, *underlay.place(fan.of(self.config).underlay))
        except ValueError as error:
            raise DriverError(f"Network '{self.name}': {error}") from None

    @property
    def directory(self) -> Path:
        """Where its lease file and static leases are."""
        return self.state / NETWORKS / self.name

    async def start(self, hosts: Iterable[Host] = ()) -> None:
        """Brings the network up, or what runs into line with the configuration, without interrupting it.

        Can be repeated at any time. DriverError with the host's or LXD's words; what was done stays, for the
        caller to stop."""
        await trio.to_thread.run_sync(lambda: self._plain)
        await self._check_own()
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        await trio.to_thread.run_sync(self._release_ports)
        if await trio.to_thread.run_sync(bridge.ensure, self.name, self._plain):
            await dnsmasq.stop(self.directory)  # It hears the bridge of before.
        await firewall.apply(self.name, self._plain)
        if dnsmasq.is_wanted(self._plain):
            await dnsmasq.ensure(self.name, self.directory, self._plain)
            self.write_hosts(hosts)
        else:
            await dnsmasq.stop(self.directory)

    async def open_firewalls(self) -> None:
        """Has the other firewalls of this host let the network through. DriverError that says what to run when one
        cannot be changed."""
        await openings.make(self.name, self._plain)

    @property
    def opening(self) -> str:
        """The commands that open a firewall of `iptables-legacy` which cuts the network off; "" when none does."""
        return legacy.advice(self.name, self._plain)

    def damage(self, interfaces: Mapping[str, Interface], rules: Listing | None) -> str:
        """What others have done to the network since it was started, in words; "" when it is as it was. `rules`:
        None when they are not to be looked at."""
        if found := bridge.damage(self.name, self._plain, interfaces):
            return found
        if not self.is_served:
            return "its dnsmasq was ended"
        if rules is None:
            return ""
        if not firewall.is_whole(rules, self.name, self._plain):
            return "its firewall rules were removed"
        return "" if openings.are_made(rules, self.name, self._plain) else "another firewall of this host cut it off"

    def _release_ports(self) -> None:
        """Lets those interfaces of the host go that were wanted before and are no longer: a file says which, since
        another daemon may have taken them."""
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
        """Whether its DHCP and DNS server runs, if it is to have one."""
        return not dnsmasq.is_wanted(self._plain) or dnsmasq.runs(self.directory)

    async def wait_unserved(self) -> None:
        """Returns when its DHCP and DNS server has ended, by our own doing or not; at once when none runs. Never
        returns when it is to have none."""
        if not dnsmasq.is_wanted(self._plain):
            await trio.sleep_forever()
        await dnsmasq.wait_end(self.directory)

    @property
    def has_external(self) -> bool:
        """Whether interfaces of the host are to be in the bridge."""
        return bool(bridge.external_interfaces(self._plain))

    async def admit(self) -> None:
        """Puts those of the host's interfaces into the bridge that have come since it was started."""
        await trio.to_thread.run_sync(bridge.ensure_ports, self.name, self._plain)

    async def stop(self) -> None:
        """Takes the network down; its files stay. Nothing when it is down."""
        await dnsmasq.stop(self.directory)
        await firewall.remove(self.name)
        await openings.make(self.name, {})
        await trio.to_thread.run_sync(bridge.remove, self.name)

    async def delete(self) -> None:
        """Takes the network down and removes its files; nothing when it was never started here."""
        if self.directory.exists():
            await self.stop()
            await trio.to_thread.run_sync(shutil.rmtree, self.directory)

    async def _check_own(self) -> None:
        """An interface of the host that has the name by chance is not taken over: the directory marks ours."""
        if not self.directory.exists() and await trio.to_thread.run_sync(bridge.exists, self.name):
            raise DriverError(f"this host has an interface '{self.name}' already, which is not a network of ours")

    def write_hosts(self, hosts: Iterable[Host]) -> None:
        """Makes the static leases those of `hosts`; nothing when the network has no dnsmasq."""
        if dnsmasq.is_wanted(self._plain):
            dnsmasq.write_hosts(self.directory, self._plain, hosts)

    def dhcp_server(self) -> DhcpServer:
        """Return the configuration and the current leases of the network's DHCP server. Blocks. DriverError."""
        has_leases = (self.directory / "dnsmasq.leases").exists()
        return DhcpServer(self.name, self._plain, leases.read(self.directory) if has_leases else [])

    async def forget(self, hwaddrs: set[str]) -> None:
        """Drops the dynamic leases of MACs that are gone, so that their addresses and names are free at once.

        dnsmasq keeps the leases in memory and is started anew for it; nothing when it has none of these."""
        if not dnsmasq.is_wanted(self._plain) or not leases.holds(self.directory, hwaddrs):
            return
        await dnsmasq.stop(self.directory)
        leases.drop(self.directory, hwaddrs)
        await dnsmasq.ensure(self.name, self.directory, self._plain)
