"""Keep this member's bridges in line with the network records, and its static DHCP leases with the instances.

Also chooses free subnets for new networks, and renames networks.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import chain
from urllib.parse import quote

import msgspec
import structlog
import trio

from lxdnode.drivers.devices.proxy import conntrack
from lxdnode.drivers.errors import DriverError, InvalidSetting, with_remedy
from lxdnode.drivers.network import addresses, interfaces, leases, underlay
from lxdnode.drivers.network.allocation import DhcpServer
from lxdnode.drivers.network.dnsmasq import dns_label
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.firewall import Policy
from lxdnode.drivers.network.forwards import translations
from lxdnode.drivers.network.leases import Lease
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.drivers.network.port_ranges import parse_port_ranges
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.networks import acls, db, forwards, nic_acls, used_by
from lxdnode.node.networks.external import db as external_db
from lxdnode.node.networks.fan_names import FanNames
from lxdnode.node.networks.nic_aliases import BridgeAliases
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.networks.repairs import NetworkRepairer
from lxdnode.node.networks.static_leases import LeaseWriter, StaticLeases
from lxdnode.node.reconcile.per_member import ResourceReconciler
from lxdnode.node.records.instances import INSTANCES, STATUS, Expanded, expand
from lxdnode.node.records.networks import ENDPOINTS, FAN_LEASES, FORWARDS, NETWORKS, NOUN, OVERLAY, Network, find_bridge
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import qualify, split_qualified, with_project
from lxdnode.node.state import Node
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_MIN_LEASE_WRITE_INTERVAL = 0.25
"""Minimum seconds between updates of the static leases, so that creating many instances causes only a few."""
_TRIGGERS = frozenset({INSTANCES.name, STATUS.name, PROFILES.name})


class Networks(ResourceReconciler[Network]):
    """Manager for the networks on this member."""

    entity = "network"

    def __init__(self, node: Node) -> None:
        super().__init__(node, NOUN)
        self.interfaces = interfaces.InterfaceCache()
        self._running: dict[str, Bridge] = {}
        """The bridges that this process has started, by name, with their applied configuration."""
        self._lease_writers: dict[str, LeaseWriter] = {}
        self._nic_acls = nic_acls.NicAcls()
        self._static_leases = StaticLeases()
        self.held_addresses: Callable[[], used_by.HeldAddresses] = dict
        """Returns the addresses in use by running instances. Set by the instance runner, which is created later."""
        self._dnsmasq_lock = trio.Lock()
        self.repairs = NetworkRepairer(node, self._running, self._dnsmasq_lock, self._repair)
        self.overlays = Overlays(node)
        self.fan_names = FanNames(node, self._running, self._static_leases.networks, self._dnsmasq_lock)
        self.aliases = BridgeAliases(node, self._running, self._static_leases.networks, self._dnsmasq_lock)

    # Host state

    async def ensure_on_host(self, record: Network) -> dict[str, str]:
        part = record.member_state(self._node.member)
        if record.type == OVERLAY:
            await self.overlays.ensure(record)
            return part.config
        if record.type != "bridge":
            await self._check_new_parent(record)
            return part.config
        bridge = replace(self._bridge(record), policy=self._policy(record))
        # Otherwise the repair task would re-add an interface that is being removed.
        before = self._running.pop(record.name, None)
        async with self._dnsmasq_lock:  # Otherwise the static lease writer could also start its dnsmasq.
            await self._static_leases.update(self._node.log, self.held_addresses())
            nics = await self._nic_acls.by_network(self._node.log, self.held_addresses())
            bridge = replace(bridge, policy=replace(bridge.policy, nics=nics.get(record.name, ())))
            self._lease_writers[record.name] = LeaseWriter(self._static_leases.networks[record.name])
            await self._lease_writers[record.name].start(self._node.store.view(), bridge)
            self._running[record.name] = bridge
        with suppress(DriverError):  # The repair task detects and logs a firewall that is still closed.
            await bridge.open_firewalls()
        if before is not None and before.policy.forwarded:
            await trio.to_thread.run_sync(_close_removed_forwards, before.policy, bridge.policy)
        self.repairs.request_check()
        self.fan_names.request_update()
        self.aliases.request_update()
        return part.config

    def _policy(self, record: Network) -> Policy:
        """Return the ACL rules and this member's forwards of a bridge."""
        view = self._node.store.view()
        applied = acls.of_network(view, record.config)
        everywhere = (forward for _key, forward in view.all(FORWARDS, db.find_id(view, record.name) or ""))
        return Policy(
            ingress=[rule for acl in applied for rule in acl.ingress],
            egress=[rule for acl in applied for rule in acl.egress],
            forwarded=[forward.for_driver for forward in everywhere if forward.member == self._node.member],
        )

    def remove_member(self, tx: Tx, number: int) -> None:
        """Delete a removed member's state, forwards and leases from every network."""
        for id, _network in tx.all(NETWORKS):
            forwards.delete_all(tx, id, number)
        external_db.remove_member(tx, number)
        if tx.get(ENDPOINTS, str(number)) is not None:
            tx.delete(ENDPOINTS, str(number))
        if tx.get(FAN_LEASES, str(number)) is not None:
            tx.delete(FAN_LEASES, str(number))
        super().remove_member(tx, number)

    async def _check_new_parent(self, record: Network) -> None:
        """Raise DriverError if the parent that a network has just been given is missing. Later a NIC may have it."""
        part = record.member_state(self._node.member)
        before = record.replaced.own.get(str(self._node.member)) if record.replaced else part.config
        parent = part.config.get("parent", "")
        is_new = part.state != "created" or before != part.config
        if is_new and parent not in await trio.to_thread.run_sync(interfaces.names):
            raise InvalidSetting(f'Parent interface "{parent}" not found')

    async def remove_from_host(self, record: Network) -> None:
        if record.type == OVERLAY:
            await self.overlays.remove(record.number)
            return
        self._running.pop(record.name, None)  # Otherwise its dnsmasq would be restarted when it exits.
        async with self._dnsmasq_lock:
            self._lease_writers.pop(record.name, None)
            await self._bridge(record).delete()

    def _bridge(self, record: Network) -> Bridge:
        return Bridge(self._node.directory, record.name, record.config_for(self._node.member))

    async def shut_down(self) -> None:
        """Stop all networks, for host shutdown."""
        await self.overlays.shut_down()
        running = dict(self._running)
        self._running.clear()
        for name, bridge in running.items():
            try:
                await bridge.stop()
            except DriverError as error:
                logger.warning("failed to stop network", network=name, error=str(error))

    async def _repair(self, name: str) -> None:
        await self._lease_writers[name].start(self._node.store.view(), self._running[name])
        await self._running[name].open_firewalls()

    async def sync_static_leases(self, raft: RaftNode) -> None:
        """Update the static DHCP leases, aliases and NIC ACLs whenever instances or profiles change."""
        async with raft.watch(*_TRIGGERS) as changes:
            async for _ in changes:
                changes.discard_pending()  # One pass covers them all.
                await self._write_hosts()
                self.aliases.request_update()
                await self._write_nic_acls()
                await trio.sleep(_MIN_LEASE_WRITE_INTERVAL)

    async def prepare_nics(self, instance: Expanded) -> None:
        """Make the networks ready for a local instance whose NICs are about to be attached or updated."""
        await self.write_static_leases(instance)
        await self.aliases.prepare(instance)
        await self.enforce_nic_acls(instance)
        await self.overlays.prepare(instance.id)

    async def write_static_leases(self, instance: Expanded) -> None:
        """Ensure that a local instance's static DHCP leases are written, before it requests an address."""
        if any(nic.parent in self._lease_writers for nic in used_by.nics_of(instance)):
            await self._write_hosts()

    async def enforce_nic_acls(self, instance: Expanded) -> None:
        """Put the ACLs of a local instance's bridged NICs into effect, or raise NodeError or DriverError."""
        nic_acls.check(self._node.store.view(), instance.project, instance.devices)
        bridges = nic_acls.filtered_bridges(instance)
        for name in bridges - self._running.keys():  # It is in the middle of an update, or has failed.
            await self.reconcile(db.find_id(self._node.store.view(), name) or "")
        if bridges or any(bridge.policy.nics for bridge in self._running.values()):
            await self._write_nic_acls()

    async def _write_nic_acls(self) -> None:
        async with self._dnsmasq_lock:
            by_network = await self._nic_acls.by_network(self._node.log, self.held_addresses())
            for name, bridge in list(self._running.items()):
                if (nics := by_network.get(name, ())) == bridge.policy.nics:
                    continue
                changed = replace(bridge, policy=replace(bridge.policy, nics=nics))
                await changed.apply_policy()
                if self._running.get(name) is bridge:
                    self._running[name] = changed
                    self.repairs.request_check()
                    self.fan_names.request_update()

    async def _write_hosts(self) -> None:
        """Update the static leases under a lock, so that an older state cannot overwrite a newer one."""
        async with self._dnsmasq_lock:
            held = self.held_addresses()
            await self._static_leases.update(self._node.log, held)
            for name, bridge in list(self._running.items()):
                try:
                    await self._lease_writers[name].write_changes(self._node.store.view(), bridge, held)
                except (OSError, DriverError) as error:
                    logger.warning("failed to write static DHCP leases", network=name, error=str(error))
            self._static_leases.forget_changes(self._lease_writers)
        self.fan_names.request_update()

    async def check_not_leased(self, instance: Expanded) -> None:
        """Raise DriverError if an instance in a restricted project has a static IP address that is in use.

        An address counts as in use if DHCP has leased it to an instance of another project.
        """
        for nic in used_by.nics_of(instance):
            if bridge := self._running.get(nic.parent):
                await self._lease_writers[nic.parent].check_not_leased(self._node.store.view(), bridge, nic)

    async def dhcp_server(self, name: str) -> DhcpServer | None:
        """Return the state of a network's DHCP server on this member, or None for an unmanaged bridge."""
        record = find_bridge(self._node.store.view(), name)
        return await trio.to_thread.run_sync(self._bridge(record).dhcp_server) if record else None

    # API requests

    async def fill_defaults(self, config: Mapping[str, str], *, is_new: bool) -> dict[str, str]:
        """Return a network configuration with `auto` values resolved to free subnets.

        A new network also gets addresses and NAT by default.

        Raises:
            NodeError: No free subnet was found.
        """
        updated = dict(config)
        if is_fan(updated):
            if updated.get("fan.underlay_subnet", "auto") in ("", "auto"):
                updated["fan.underlay_subnet"] = await self._find_underlay()
            if is_new:
                updated.setdefault("ipv4.nat", "true")
        elif is_new:
            updated.setdefault("ipv4.address", "auto")
            if addresses.has_ipv6():
                updated.setdefault("ipv6.address", "auto")
        wanted = [version for version in (4, 6) if updated.get(f"ipv{version}.address") == "auto"]
        try:
            async with trio.open_nursery() as nursery:
                for version in wanted:
                    nursery.start_soon(self._choose_subnet, version, updated)
        except* DriverError as errors:
            raise NodeError(str(errors.exceptions[0])) from None
        if is_new:
            for version in wanted:
                updated.setdefault(f"ipv{version}.nat", "true")
        return updated

    async def _find_underlay(self) -> str:
        try:
            return await trio.to_thread.run_sync(underlay.default_subnet)
        except DriverError as error:
            raise NodeError(str(error)) from None

    async def _choose_subnet(self, version: int, config: dict[str, str]) -> None:
        routes = await trio.to_thread.run_sync(interfaces.routed_subnets)
        config[f"ipv{version}.address"] = await addresses.choose_subnet(version, routes)

    async def check_name_available(self, name: str) -> None:
        """Raise Invalid if this host already has an interface with the given name."""
        if name in await trio.to_thread.run_sync(interfaces.names):
            raise Invalid("The network already exists")

    async def rename(self, name: str, new: str, requestor: str) -> None:
        """Rename a network: stop it, move its state directory, and start it under the new name."""
        view = self._node.store.view()
        id, record = view.get_by_name(NETWORKS, name)
        if new in await trio.to_thread.run_sync(interfaces.names):
            raise AlreadyExists(f'Network "{new}" already exists')
        old = self._bridge(record)
        renamed = self._bridge(msgspec.structs.replace(record, name=new))
        async with self._node.locks.hold_named(f"network:{id}", "rename"), Rollback() as undo:
            self._node.store.dry_run(lambda tx: db.rename(tx, name, new))
            if record.type == "bridge":
                undo.add(f"start network {name}", old.start)
                await old.stop()
            undo.add("move the network's state directory back", _move, renamed, old)
            _move(old, renamed)
            await self._node.store.transact(
                lambda tx: db.rename(tx, name, new),
                requestor=requestor,
                request=f"rename network {name}",
                undo=undo,
            )
            self._running.pop(name, None)
        async with self._dnsmasq_lock:
            if name not in self._running:
                self._lease_writers.pop(name, None)
        await self.await_changed(id)

    async def leases(self, name: str, project: str) -> list[dict[str, str]]:
        """Return a project's DHCP leases: the static ones of its instances, then each reachable member's dynamic ones.

        The gateway addresses come first. They belong to the default project.

        Raises:
            NotFound: The network is not managed.
            Invalid: The lease file cannot be read.
        """
        view = self._node.store.view()
        config = _bridge_record(view, name).config if project == DEFAULT_PROJECT else {}
        local = await self.dynamic_leases(name, project)
        subnets = (config.get(f"ipv{version}.address", "") for version in (4, 6))
        gateways = [Lease(f"{name}.gw", "", subnet.partition("/")[0], "gateway") for subnet in subnets if "/" in subnet]
        static = [
            _render_lease(Lease(nic.instance, nic.hwaddr, address, "static"), project, name_of(view, instance.member))
            async for id, instance in Sliced(view.in_project(INSTANCES, project))
            for nic in used_by.nics_of(expand(view, id))
            if nic.parent == name and nic.type == "bridged"
            for address in filter(None, (nic.ipv4, nic.ipv6))
        ]
        remote = await self._remote_leases(name, project)
        return [*(_render_lease(lease, project, "") for lease in gateways), *static, *local, *remote]

    async def _remote_leases(self, name: str, project: str) -> list[dict[str, str]]:
        path = with_project(f"/1.0/networks/{quote(name, safe='')}/leases", project)
        remote = dict[int, list[dict[str, str]]]()

        async def query(member: int) -> None:
            try:
                remote[member] = (await self._node.peers.query(member, path)).metadata()
            except NodeError as error:
                logger.debug("no leases from a member", member=member, error=str(error))

        async with trio.open_nursery() as nursery:
            for member in self._node.members.reachable() - {self._node.member}:
                nursery.start_soon(query, member)
        return [*chain.from_iterable(remote[member] for member in sorted(remote))]

    async def dynamic_leases(self, name: str, project: str) -> list[dict[str, str]]:
        """Return a project's dynamic DHCP leases on this host. Unknown MAC addresses belong to the default project.

        Raises:
            NotFound: The network is not managed.
            Invalid: The lease file cannot be read.
        """
        view = self._node.store.view()
        try:
            dynamic = leases.read(self._bridge(_bridge_record(view, name)).directory)
        except DriverError as error:
            raise Invalid(str(error)) from None
        async with self._dnsmasq_lock:
            await self._static_leases.update(self._node.log, self.held_addresses())
        hosts = self._static_leases.networks[name].by_hwaddr

        def is_listed(lease: Lease) -> bool:
            if (host := hosts.get(lease.hwaddr)) is None:
                return project == DEFAULT_PROJECT
            return split_qualified(host.name)[0] == project and lease.address not in (host.ipv4, host.ipv6)

        return [
            _render_lease(lease, project, name_of(view, self._node.member)) for lease in dynamic if is_listed(lease)
        ]


def _bridge_record(view: View, name: str) -> Network:
    if (record := find_bridge(view, name)) is None:
        raise NotFound(
            with_remedy(
                "Failed loading network: Network not found", "Only managed networks of type bridge have DHCP leases"
            )
        )
    return record


def _render_lease(lease: Lease, project: str, location: str) -> dict[str, str]:
    return asdict(lease) | {
        "hostname": lease.hostname.removeprefix(dns_label(qualify(project, ""))),
        "location": location,
    }


def _close_removed_forwards(before: Policy, after: Policy) -> None:
    """Close the connections of changed or deleted forwards, which the kernel would keep translating. Blocks."""
    for removed in translations(before.forwarded) - translations(after.forwarded):
        ports = chain(*parse_port_ranges(removed.listen_port))
        conntrack.delete(removed.protocol, removed.listen_address, ports, removed.target_address)


def _move(old: Bridge, new: Bridge) -> None:
    if old.directory.exists():
        old.directory.rename(new.directory)
