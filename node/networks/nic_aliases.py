"""Validate the DNS aliases of NICs, and publish the aliases on managed bridges.

On overlays, the aliases are published through the NICs' `Port` records instead.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface

import trio

from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.drivers.network import dns_aliases, dnsmasq
from lxdnode.drivers.network.allocation import NONE, DhcpServer
from lxdnode.drivers.network.dns_aliases import KEY
from lxdnode.drivers.network.dnsmasq import dns_label
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.tasks import Task, Wakeup
from lxdnode.node.machinery.trio_util import Sliced, run_until
from lxdnode.node.networks import used_by
from lxdnode.node.networks.static_leases import NetworkLeases
from lxdnode.node.records.instances import (
    INSTANCE_ALIASES,
    INSTANCES,
    AliasName,
    ChangedInstances,
    Devices,
    Expanded,
    InstanceAliases,
    devices_of,
    expand,
)
from lxdnode.node.records.networks import (
    FAN_LEASES,
    NETWORKS,
    FanLeases,
    Network,
    alias_error,
    find_nic_network,
    find_nic_network_id,
)
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

_PAUSE = 0.05
"""Shortest time between two updates in seconds, which limits the work that an instance can cause with DHCP."""


def check(view: View, project: str, devices: Devices, old: Devices | None = None) -> None:
    """Raise Invalid if a NIC has aliases that cannot take effect. NICs that are the same in `old` pass."""
    for name, nic in devices.items():
        if not nic.get(KEY) or nic == (old or {}).get(name):
            continue
        message = alias_error(find_nic_network(view, nic, project), project, nic)
        if message:
            raise Invalid(f'Device validation failed for "{name}": {message}')


def permitted(network: Network | None, project: str, nic: Mapping[str, str]) -> list[str]:
    """Return a NIC's DNS aliases, or an empty list if they cannot take effect.

    Such aliases can get past `check`, for example if the network was created after the profile that has the NIC.
    """
    return [] if alias_error(network, project, nic) else dns_aliases.of_nic(nic)


def name_of(network_id: str, network: Network, alias: str) -> AliasName:
    """Return the canonical form of a DNS alias on a network: in lower case, and without the network's domain."""
    return AliasName(network_id, dns_aliases.short_name(alias, dns_aliases.domain_of(network.config)))


def active(view: View, instance: Expanded, device: str) -> list[str]:
    """Return those aliases of a NIC that its instance owns, and that are therefore published."""
    nic = instance.devices[device]
    id = find_nic_network_id(view, nic, instance.project) if nic.get(KEY) else None
    if id is None or (network := view.get(NETWORKS, id)) is None:
        return []
    owned = (view.get(INSTANCE_ALIASES, instance.id) or InstanceAliases()).active
    return [alias for alias in permitted(network, instance.project, nic) if name_of(id, network, alias) in owned]


@dataclass
class AliasedNic:
    """A NIC with aliases on a bridge.

    Attributes:
        label: The DNS label of its instance.
        configured: Its static addresses or `none`, by `ipv4.address` and `ipv6.address`.
    """

    bridge: str
    member: int
    label: str
    hwaddr: str
    aliases: list[str]
    configured: dict[str, str] = field(default_factory=dict)


def addresses_of(nic: AliasedNic, config: Mapping[str, str], leased: list[str]) -> Iterator[str]:
    """Yield a NIC's address in each subnet of its bridge: the leased, or else the static, or else the SLAAC address."""
    for key in ("ipv4.address", "ipv6.address"):
        configured = nic.configured.get(key, "")
        if not is_set(config, key) or configured == NONE:
            continue
        subnet = ip_interface(config[key]).network
        candidates = [*leased, configured, DhcpServer("", config, ()).derived_address(key, nic.hwaddr)]
        # An application with ADDRESS/PREFIX does not use DHCP.
        possible = [configured] if "/" in configured else candidates
        for text in possible:
            with suppress(ValueError):
                address = ip_address(text.partition("/")[0].partition("%")[0])
                if address in subnet:
                    yield str(address)
                    break


def _aliased_nics(view: View, instance: Expanded) -> Iterator[AliasedNic]:
    for nic in used_by.nics_of(instance):
        device = instance.devices[nic.device]
        aliases = active(view, instance, nic.device)
        if nic.type == "bridged" and nic.hwaddr and aliases:
            configured = {
                "ipv4.address": device.get("ipv4.address") or nic.ipv4,
                "ipv6.address": device.get("ipv6.address") or nic.ipv6,
            }
            label = dns_label(nic.instance)
            yield AliasedNic(nic.parent, instance.record.member, label, nic.hwaddr, aliases, configured)


class BridgeAliases:
    """Gives the dnsmasq of each bridge the aliases of the NICs that it serves, as a hosts file.

    Rejected: CNAME records, which cannot lead to several NICs, and which dnsmasq reads only at its start.

    Args:
        running: The started bridges, by name.
        hosts: The NICs of all members on each bridge.
        dnsmasq_lock: Lock held by code that deliberately restarts a dnsmasq.
    """

    def __init__(
        self, node: Node, running: Mapping[str, Bridge], hosts: Mapping[str, NetworkLeases], dnsmasq_lock: trio.Lock
    ) -> None:
        self._node = node
        self._running = running
        self._hosts = hosts
        self._dnsmasq_lock = dnsmasq_lock
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.devices)
        self._networks: object = None
        """What the aliases of NICs depended on when `_nics` was read."""
        self._candidates: set[str] = set()
        """The IDs of the instances that have the key."""
        self._nics: dict[str, list[AliasedNic]] = {}
        """The NICs on this member and on the fan, by instance ID."""
        self._leases: dict[str, dict[str, str]] = {}
        """The MAC address that last leased each IP address, for the bridges that have or just had aliases."""
        self._cleared: set[str] = set()
        """The bridges whose files are known to be empty."""
        self._lock = trio.Lock()
        self._wakeup = Wakeup()
        self._rewatch = trio.Event()

    def tasks(self, after: trio.Event) -> tuple[Task, ...]:
        """Return the background tasks, which begin when `after` is set."""
        tables = [FAN_LEASES.name, INSTANCE_ALIASES.name]
        return (
            Task("dns-aliases", self._update, after, tables=tables, pause=lambda: _PAUSE, wakeup=self._wakeup),
            Task("dns-alias-leases", self._watch_leases, after),
        )

    def request_update(self) -> None:
        """Request an update after a bridge, an instance or a profile has changed."""
        self._wakeup.set()

    async def prepare(self, instance: Expanded) -> None:
        """Publish the present aliases before a local instance starts or its NICs change, if any bridge has aliases."""
        if self._nics or any(KEY in device for device in instance.devices.values()):
            try:
                await self._update()
            except OSError:  # The task reports it. The instance may not need any alias.
                self._wakeup.set()

    async def _watch_leases(self) -> None:
        while True:
            self._rewatch = trio.Event()
            if not self._leases:
                await self._rewatch.wait()
                continue
            with DirectoryWatch(writes=True) as watch:
                # A bridge is not among the running ones while it is being updated.
                watch.add(Bridge(self._node.directory, name, {}).directory / "dnsmasq.leases" for name in self._leases)
                while not self._rewatch.is_set():
                    self._wakeup.set()
                    await run_until(watch.wait, self._rewatch.wait)

    async def _update(self) -> None:
        async with self._lock:
            await self._read_instances()
            by_bridge: dict[str, dict[str, list[AliasedNic]]] = {}
            async for id, nics in Sliced(self._nics.items()):
                for nic in nics:
                    by_bridge.setdefault(nic.bridge, {}).setdefault(id, []).append(nic)
            for name in self._leases.keys() - by_bridge.keys():
                del self._leases[name]
                self._rewatch.set()
            for name in list(self._running):
                if name in by_bridge or name not in self._cleared:
                    await self._publish(name, by_bridge.get(name, {}))

    async def _read_instances(self) -> None:
        view = View(self._node.log.state)
        changed = self._changed.take(self._node.log, self._candidates)
        async for id in Sliced(changed):
            self._read_instance(view, id)
        networks = [(network.name, network.config) for _id, network in view.all(NETWORKS) if network.type == "bridge"]
        if networks != self._networks:
            async for id in Sliced(list(self._candidates)):
                self._read_instance(view, id)
            self._networks = networks

    def _read_instance(self, view: View, id: str) -> None:
        self._nics.pop(id, None)
        self._candidates.discard(id)
        record = view.get(INSTANCES, id)
        if record is None or not any(KEY in device for device in devices_of(view, record).values()):
            return
        self._candidates.add(id)
        fans = {network.name for _id, network in view.all(NETWORKS) if is_fan(network.config)}
        is_local = record.member == self._node.member
        if not is_local and not fans:
            return
        nics = [nic for nic in _aliased_nics(view, expand(view, id)) if is_local or nic.bridge in fans]
        if nics:
            self._nics[id] = nics

    async def _publish(self, name: str, nics: Mapping[str, list[AliasedNic]]) -> None:
        async with self._dnsmasq_lock:
            bridge = self._running.get(name)
            if bridge is None:  # It requests an update when it is back.
                return
            self._cleared.discard(name)
            if nics and name not in self._leases:
                self._leases[name] = {}
                self._rewatch.set()
            remote = self._remote_addresses(nics) if nics and is_fan(bridge.config) else {}
            await trio.to_thread.run_sync(self._write, bridge, nics, remote)
            if not nics:
                self._cleared.add(name)

    def _remote_addresses(self, nics: Mapping[str, list[AliasedNic]]) -> dict[str, list[str]]:
        """Return the fan addresses of the instances on other members, by ID."""
        view = self._node.store.view()
        result: dict[str, list[str]] = {}
        for member in {own[0].member for own in nics.values()} - {self._node.member}:
            for address, lease in (view.get(FAN_LEASES, str(member)) or FanLeases()).by_address.items():
                if lease.container in nics and nics[lease.container][0].member == member:
                    result.setdefault(lease.container, []).append(address)
        return result

    def _write(self, bridge: Bridge, nics: Mapping[str, list[AliasedNic]], remote: Mapping[str, list[str]]) -> None:
        """Write the files of a bridge. Blocks."""
        domain = dns_aliases.domain_of(bridge.config)
        leased = self._read_leases(bridge) if nics else {}
        taken = self._hosts[bridge.name].by_label
        lines = set()
        aliases = set()
        for id, own in nics.items():
            for nic in own:
                addresses = remote.get(id, [])
                if nic.member == self._node.member:
                    addresses = list(addresses_of(nic, bridge.effective_config, leased.get(nic.hwaddr, [])))
                names = " ".join(dns_aliases.host_names(nic.aliases, domain, taken))
                if names:  # A reverse lookup returns the first name of a line.
                    lines |= {f"{address} {nic.label}.{domain} {names}" for address in addresses}
                aliases.update(nic.aliases)
        dnsmasq.write_aliases(bridge.directory, lines, dns_aliases.server_lines(aliases, domain))

    def _read_leases(self, bridge: Bridge) -> dict[str, list[str]]:
        """Return the leased addresses by MAC address, the latest first. Blocks.

        Earlier leases are remembered, because dnsmasq empties the file each time before it writes it.
        """
        holders = self._leases[bridge.name]
        for lease in bridge.dhcp_server().leases:
            holders.pop(lease.address, None)
            holders[lease.address] = lease.hwaddr
        result: dict[str, list[str]] = {}
        for address, hwaddr in reversed(list(holders.items())):
            own = result.setdefault(hwaddr, [])
            if any((":" in other) == (":" in address) for other in own):
                del holders[address]
            else:
                own.append(address)
        return result
