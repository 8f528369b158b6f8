"""Build, update, check and remove one overlay on this host."""

import json
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import IPv6Network
from pathlib import Path

import trio

from lxdnode.drivers.devices.proxy import conntrack
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.netlink import Interface, host_interfaces
from lxdnode.drivers.network import dnsmasq, firewall, firewall_compat, neighbor_probe
from lxdnode.drivers.network.allocation import eui64
from lxdnode.drivers.network.overlay import entries, host_rules, layout, links, rules
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.drivers.network.overlay.services import Services
from lxdnode.drivers.network.overlay.spec import OffLimits, Port, Spec
from lxdnode.drivers.network.published_ports import Publication


class Overlay:
    """An overlay on this host, and what has been applied to it.

    Calls must not overlap. They raise `DriverError` or `OSError`, after which only `build` restores a known state.
    """

    def __init__(self, state: Path, spec: Spec) -> None:
        self.spec = spec
        self.namespace = Namespace.of_overlay(state, spec.number)
        self.services = Services(self.namespace)
        self._directory = self.namespace.path.parent
        self._active: rules.Active = {}
        self._chains: rules.Chains = {}
        self._off_limits = OffLimits()

    @property
    def has_logging(self) -> bool:
        """Whether an ACL rule logs packets on this host."""
        return any("log prefix" in rule for chain in self._chains.values() for rule in chain)

    async def open(self) -> set[str]:
        """Create the namespace if there is none, and return the MAC addresses of the NICs in it."""
        if not self.namespace.exists:
            if await links.is_foreign(self.namespace, self.spec.uplink):
                raise DriverError(
                    f"Interface {self.spec.uplink.host_name} already exists. Only one daemon per host can have overlays"
                )
            self._directory.mkdir(mode=0o711, exist_ok=True)
            # If the previous daemon had a mount namespace of its own, only dnsmasq has kept the network alive.
            await trio.to_thread.run_sync(self.namespace.create, dnsmasq.pid_of(self._directory))
        return await self.namespace.call(links.attached)

    async def build(
        self, spec: Spec, underlay: Namespace, off_limits: OffLimits, ports: Collection[Port], active: rules.Active
    ) -> None:
        """Bring the opened overlay from any state to the given one, without interrupting what is already right.

        Args:
            underlay: The namespace of the tunnels' UDP socket.
        """
        self.spec = spec
        self._chains = {}
        await self._apply_host_rules(off_limits)
        await self._apply_rules((), ports, active)
        if layout.BRIDGE not in await self.namespace.call(host_interfaces):
            await self.services.stop()  # dnsmasq is bound to the old bridge.
        await links.ensure(self.namespace, underlay, spec)
        await self.namespace.call(entries.replace_all, spec, ports)
        await self.namespace.call(entries.pin, [port.hwaddr for port in active])
        await trio.to_thread.run_sync(self.services.replace_names, spec, ports)
        await self.services.offer(self.spec, active)
        await self.services.ensure(spec)
        await self.open_firewalls()
        self._active = active

    async def update(self, old: Collection[Port], new: Collection[Port], active: rules.Active) -> None:
        """Replace some ports with others, at a cost that does not depend on the number of unused or remote ports."""
        if not old and not new and active == self._active:
            return
        await self._apply_rules(old, new, active)
        if old or new:
            await self.namespace.call(entries.update, self.spec, old, new)
            await trio.to_thread.run_sync(self.services.update_names, self.spec, old, new)
        if new and self._active:
            await self.namespace.call(_advertise, old, new)
        await self.services.offer(self.spec, active)
        if added := active.keys() - self._active.keys():
            await self.namespace.call(entries.pin, [port.hwaddr for port in added])
        self._active = active

    async def _apply_rules(self, old: Collection[Port], new: Collection[Port], active: rules.Active) -> None:
        def script() -> list[str]:
            before = self._chains
            if not before or active != self._active or not (old or new):
                self._chains = rules.chains(self.spec, self._off_limits, active)
            start = () if before else rules.reset()
            return [*start, *rules.change_chains(before, self._chains), *rules.change_senders(self.spec, old, new)]

        if not self._chains or any(active.values()) != any(self._active.values()):
            await links.track_bridged_traffic(self.namespace, any(active.values()))
        await self.namespace.batch("nft", await trio.to_thread.run_sync(script))

    async def guard(self, off_limits: OffLimits) -> None:
        """Change what the instances must not connect to, and the published ports."""
        before = self._off_limits
        if off_limits == before:
            return
        if host_rules.chains(self.spec, off_limits) != host_rules.chains(self.spec, before):
            await self._apply_host_rules(off_limits)
        self._off_limits = off_limits
        await self._apply_rules((), (), self._active)
        for old in before.published:
            if old.overlay == self.spec.number and old not in off_limits.published:
                await self.namespace.call(_close_connections, old)

    async def _apply_host_rules(self, off_limits: OffLimits) -> None:
        await firewall.apply_chains(self.spec.uplink.host_name, host_rules.chains(self.spec, off_limits))
        self._off_limits = off_limits

    async def open_firewalls(self, listing: firewall.Ruleset | None = None) -> None:
        """Allow the overlay's traffic in the host's other firewalls, unless `listing` shows that it is allowed."""
        name = self.spec.uplink.host_name
        openings = host_rules.openings(self.spec)
        if listing is None or not firewall_compat.has_rules(listing, name, openings):
            with suppress(DriverError):  # `doctor` reports a firewall that only its owner can change.
                await firewall_compat.sync_rules(name, openings)

    def describe_host_drift(self, interfaces: Mapping[str, Interface], listing: firewall.Ruleset | None) -> str:
        """Return how the overlay was broken outside its namespace, or "". Without `listing`, rules are not checked."""
        if not self.namespace.exists:
            return "its namespace was unmounted"
        if not links.has_uplink(self.spec, interfaces):
            return "its uplink was changed"
        if self.spec.gateways and not all(map(dnsmasq.is_running, self.services.directories)):
            return "its dnsmasq has exited"
        if listing is None:
            return ""
        wanted = sum(map(len, host_rules.chains(self.spec, self._off_limits).values()))
        present = firewall.count_rules(listing, firewall.table(self.spec.uplink.host_name))
        return "" if present == wanted else "its firewall rules were removed"

    async def describe_drift(self) -> str:
        """Return how the overlay was broken inside its namespace, or ""."""
        listing = json.loads(await self.namespace.run("nft", "--json", "--terse", "list", "ruleset"))["nftables"]
        if firewall.count_rules(listing, rules.TABLE) != sum(map(len, self._chains.values())):
            return "the rules in its namespace were removed"
        return await self.namespace.call(links.describe_drift, self.spec)


def _close_connections(publication: Publication) -> None:
    """Forget the connections of a withdrawn port, which would otherwise stay with its former instance. Blocks."""
    for version, target in publication.versions.items():
        conntrack.delete(publication.protocol, publication.host_target(version), publication.uplink_ports, target)


def _advertise(old: Collection[Port], new: Collection[Port]) -> None:
    """Tell the local guests of addresses that may have belonged to another NIC.

    The bridge answers ARP and NDP for them, so they never see the request that would correct their caches.
    """
    known = {(address, port.hwaddr) for port in old for address in port.addresses.values()}
    hwaddrs = {}
    for port in new:
        # Nobody else can have had it, and the guest may be checking just now that nobody claims it.
        derived = port.ipv6 and str(eui64(IPv6Network((port.ipv6, 64), strict=False), port.hwaddr))
        for address in port.addresses.values():
            if address != derived and (address, port.hwaddr) not in known:
                hwaddrs[address] = port.hwaddr
    with suppress(OSError):  # Their entries then expire within a minute.
        neighbor_probe.advertise(layout.BRIDGE, hwaddrs)


async def remove(state: Path, number: int) -> None:
    """Remove an overlay and its files from this host, if it exists."""
    namespace = Namespace.of_overlay(state, number)
    if not namespace.path.parent.exists():
        return
    await Services(namespace).stop()
    if namespace.exists:
        await links.remove(namespace)
    await trio.to_thread.run_sync(namespace.delete)
    await firewall.remove(layout.Uplink(number).host_name)
    await firewall_compat.sync_rules(layout.Uplink(number).host_name, {})
    await trio.to_thread.run_sync(shutil.rmtree, namespace.path.parent)
