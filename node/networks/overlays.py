"""Keep this member's overlays in line with the database, and repair them. Neither needs a quorum."""

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import acl, dnsmasq, firewall, interfaces, netlink_monitor, published_ports
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.network.overlay import host_rules, layout, overlay, rules, spec
from lxdnode.drivers.network.overlay.namespace import HOST, Namespace
from lxdnode.drivers.network.overlay.overlay import Overlay
from lxdnode.drivers.network.overlay.spec import Mesh, OffLimits, Policy, Spec
from lxdnode.drivers.network.overlay.wireguard import WireGuard
from lxdnode.node.errors import NotFound, error_message
from lxdnode.node.machinery.tasks import Task, Wakeup
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import acls, overlay_endpoints
from lxdnode.node.records.members import CLUSTERS, MEMBERS, is_witness
from lxdnode.node.records.networks import ENDPOINTS, NETWORKS, PORTS, Network, Port, port_key, ports_of
from lxdnode.node.records.projects import PROJECTS, qualify
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_RETRY = 5.0
"""Seconds after which an overlay that has failed is built again."""
_CHECK_PAUSE = 1.0
"""Seconds for which the kernel's notifications are coalesced."""
_WITNESS_INTERVAL = 30.0
"""Seconds between readings of a witness's addresses. It has no overlays, and so does not watch its interfaces."""
_HOST_RULES = "host rules"


@dataclass
class _Tracked:
    """An overlay with what this member knows of its ports, by their keys.

    Attributes:
        changed: The ports whose records have changed since they were applied.
        used: The ports whose instances run, or have run, on this member. Only those get rules and DHCP.
        version: The applied version of the network's record, or None if the overlay must be built.
    """

    driver: Overlay
    ports: dict[str, spec.Port] = field(default_factory=dict)
    changed: set[str] = field(default_factory=set)
    used: set[str] = field(default_factory=set)
    version: int | None = None


class Overlays:
    """The overlays on this member.

    Attributes:
        running: The overlays that have been built, by network ID.
        errors: Why overlays do not match the database, by network ID.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.running: dict[str, Overlay] = {}
        self.errors: dict[str, str] = {}
        self._tracked: dict[str, _Tracked] = {}
        self._wireguard = WireGuard(node.directory)
        self._lock = trio.Lock()
        self._publish_lock = trio.Lock()
        self._log: RaftNode | None = None
        self._index = 0
        self._retry_at = 0.0
        self._own_addresses: Collection[str] = ()
        self._exits = frozenset[int]()
        self._published: tuple[published_ports.Publication, ...] = ()
        self._suspects: set[str] = set()
        """The IDs of the overlays in whose namespaces something has changed, and `_HOST_RULES`."""
        self._sync_wakeup = Wakeup()
        self._publish_wakeup = Wakeup()
        self._check_wakeup = Wakeup()
        self._rewatch = trio.Event()

    def tasks(self, after: trio.Event) -> tuple[Task, ...]:
        """Return the background tasks, which begin when `after` is set."""
        cluster = [MEMBERS.name, CLUSTERS.name, ENDPOINTS.name, NETWORKS.name]
        tables = [*cluster, SETTINGS.name, PORTS.name, PROJECTS.name]
        return (
            Task("overlays", self._sync_all, after, tables=tables, wakeup=self._sync_wakeup),
            Task("overlay-endpoint", self._publish, after, tables=cluster, wakeup=self._publish_wakeup),
            Task("overlay-monitor", self._watch, after),
            Task("overlay-repairs", self._check, after, pause=lambda: _CHECK_PAUSE, wakeup=self._check_wakeup),
        )

    async def ensure(self, record: Network) -> None:
        """Create or update an overlay on this host, or raise `DriverError`."""
        view = self._node.store.view()
        ids = [id for id, other in view.all(NETWORKS) if other.number == record.number]
        async with self._lock:
            await self._read_host()
            for id in set(ids) - self._tracked.keys():
                self._forget(record.number)  # This server has joined a cluster, where the number means another network.
                empty = Spec(record.number, record.vni, {}, Mesh(self._node.member, {}))
                self._tracked[id] = _Tracked(Overlay(self._node.directory, empty))
        self._publish_wakeup.set()
        if view.get(ENDPOINTS, str(self._node.member)) is None:
            await self._publish()
        async with self._lock:
            await self._sync_or_raise(ids)

    async def prepare(self, instance: str) -> None:
        """Set up the overlays on this host for an instance's NICs, before the NICs are attached.

        `instance` is the ID of the instance. Raises `DriverError` if that fails.
        """
        ports = ports_of(self._node.store.view(), instance).values()
        if not ports:
            return
        async with self._lock:
            for port in ports:
                if (tracked := self._tracked.get(port.network)) is None:
                    raise DriverError(
                        f'The network of NIC "{port.device}" is not running on this member. To see why, run: lxd-node '
                        "doctor"
                    )
                if (key := port_key(instance, port.device)) not in tracked.used:
                    tracked.used.add(key)
                    tracked.changed.add(key)
            await self._sync_or_raise({port.network for port in ports})

    async def read_publications(self, number: int) -> None:
        """Apply this host's published ports to the overlay `number` now, and to the other overlays soon.

        A withdrawn port needs no call, because the removal of its table on the host causes a check.

        Raises:
            DriverError: The overlay could not be updated.
        """
        async with self._lock:
            await self._read_publications()
            await self._sync_or_raise(
                [id for id, tracked in self._tracked.items() if tracked.driver.spec.number == number]
            )

    async def remove(self, number: int) -> None:
        """Remove the overlay `number` from this host, if it exists."""
        async with self._lock:
            self._forget(number)
            await overlay.remove(self._node.directory, number)
            others = (network for _id, network in self._node.store.view().all(NETWORKS) if network.number)
            if not any(Namespace.of_overlay(self._node.directory, network.number).exists for network in others):
                await self._wireguard.stop()

    async def shut_down(self) -> None:
        """Remove all overlays, for host shutdown. The database has all that is needed to build them again."""
        for tracked in list(self._tracked.values()):
            try:
                await self.remove(tracked.driver.spec.number)
            except (DriverError, OSError) as error:
                logger.warning("failed to stop overlay", number=tracked.driver.spec.number, error=str(error))

    async def gateway_interface(self, record: Network) -> interfaces.Interface:
        """Return the addresses and counters of an overlay's gateway on this member, or raise `NotFound`."""
        try:
            namespace = Namespace.of_overlay(self._node.directory, record.number)
            return replace(await namespace.call(interfaces.get_interface, layout.BRIDGE), bridge=None)
        except (DriverError, OSError):
            raise NotFound(f'Network "{record.name}" is not running on this member') from None

    def _forget(self, number: int) -> None:
        for id in [id for id, tracked in self._tracked.items() if tracked.driver.spec.number == number]:
            del self._tracked[id]
            self.running.pop(id, None)
            self.errors.pop(id, None)
            self._rewatch.set()

    async def _read_publications(self) -> None:
        published = await trio.to_thread.run_sync(published_ports.read_all, self._node.directory / "devices")
        if published != self._published:
            self._published = published
            self._sync_wakeup.set()

    async def _read_host(self) -> None:
        await self._read_publications()
        addresses = await trio.to_thread.run_sync(overlay_endpoints.host_addresses)
        exits = await trio.to_thread.run_sync(host_rules.find_exits)
        if (addresses, exits) != (self._own_addresses, self._exits):
            self._exits = exits
            self._own_addresses = addresses
            self._sync_wakeup.set()
            self._publish_wakeup.set()

    async def _publish(self) -> float | None:
        view = self._node.store.view()
        is_guarded_witness = is_witness(view, self._node.member) and any(
            network.number for _id, network in view.all(NETWORKS)
        )
        if self._tracked or is_guarded_witness:
            async with self._publish_lock:
                await overlay_endpoints.publish(self._node, self._wireguard if self._tracked else None)
        return _WITNESS_INTERVAL if is_guarded_witness else None

    # Following the database

    async def _sync_all(self) -> float | None:
        """Update all overlays. Errors are not raised, because the task's backoff would delay the healthy ones."""
        async with self._lock:
            is_due = trio.current_time() >= self._retry_at
            await self._sync([id for id in self._tracked if is_due or id not in self.errors])
        return self._retry_at - trio.current_time() if self.errors else None

    async def _sync_or_raise(self, ids: Collection[str]) -> None:
        with trio.CancelScope(shield=True):  # A cancelled start must not leave the network half updated.
            await self._sync([id for id in ids if id in self._tracked])
        for id in self.errors.keys() & ids:
            self._sync_wakeup.set()
            raise DriverError(self.errors[id])

    async def _sync(self, ids: Collection[str]) -> None:
        """Update some overlays and their `errors`. The caller holds the lock."""
        if not ids:
            return
        view = self._take_changes()
        mesh, mesh_error = await self._connect(overlay_endpoints.mesh_of(view, self._node.member))
        off_limits = overlay_endpoints.off_limits(view, self._own_addresses, self._exits, self._published)
        for id in ids:
            record = view.get(NETWORKS, id)
            message = ""
            if record is not None and record.phase not in ("defined", "deleting"):
                try:
                    await self._apply(view, id, record, mesh, off_limits)
                    message = mesh_error
                except (DriverError, OSError) as error:
                    message = error_message(error)
            previous = self.errors.pop(id, "")
            if message:
                self.errors[id] = message
                self._retry_at = trio.current_time() + _RETRY
                if message != previous:
                    logger.warning("failed to update overlay; will retry", id=id, error=message)

    def _take_changes(self) -> View:
        """Note which ports have changed since the previous call, and return the database as of now."""
        log = self._node.log
        changes = log.changes_since(self._index) if log is self._log else None
        if changes is None:
            for tracked in self._tracked.values():
                tracked.version = None
                self._sync_wakeup.set()
        for table, network, key in (key for change in changes or () for key in change.keys):
            if table == PORTS.name and network in self._tracked:
                self._tracked[network].changed.add(key)
        self._log = log
        self._index = log.state.index
        return View(log.state)

    async def _connect(self, mesh: Mesh) -> tuple[Mesh, str]:
        """Set up or remove the encryption. Return the mesh and "" or, if that fails, one without tunnels and why."""
        try:
            await (self._wireguard.ensure(mesh) if mesh.is_encrypted and mesh.endpoints else self._wireguard.stop())
        except (DriverError, OSError) as error:
            return replace(mesh, endpoints={}), error_message(error)
        return mesh, ""

    async def _apply(self, view: View, id: str, record: Network, mesh: Mesh, off_limits: OffLimits) -> None:
        tracked = self._tracked[id]
        config = {key: value for key, value in record.config.items() if not key.startswith((acl.KEY, "user."))}
        wanted = Spec(record.number, record.vni, config, mesh)
        applied = tracked.version
        tracked.version = None  # Until it has succeeded.
        must_build = applied is None or wanted != tracked.driver.spec
        if must_build or tracked.changed:  # A restart without quorum must not return to older ports.
            await self._node.watermark.advance()
        if must_build:
            await self._build(view, id, record, wanted, off_limits)
        else:
            await tracked.driver.guard(off_limits)
            if tracked.changed or applied != record.version:
                await self._update_ports(view, id, record)
        tracked.changed.clear()
        tracked.version = record.version

    async def _build(self, view: View, id: str, record: Network, wanted: Spec, off_limits: OffLimits) -> None:
        tracked = self._tracked[id]
        attached = await tracked.driver.open()
        tracked.ports = {key: _for_driver(record, port) async for key, port in Sliced(view.all(PORTS, id))}
        tracked.used |= {key for key, port in tracked.ports.items() if port.hwaddr in attached}
        underlay = self._wireguard.namespace if wanted.mesh.is_encrypted else HOST
        await tracked.driver.build(wanted, underlay, off_limits, tracked.ports.values(), self._active(view, id, record))
        self.running[id] = tracked.driver
        self._rewatch.set()

    async def _update_ports(self, view: View, id: str, record: Network) -> None:
        tracked = self._tracked[id]
        old = {tracked.ports.pop(key) for key in tracked.changed if key in tracked.ports}
        new = set()
        async for key in Sliced(tracked.changed):
            if port := view.get(PORTS, key, id):
                tracked.ports[key] = _for_driver(record, port)
                new.add(tracked.ports[key])
            else:
                tracked.used.discard(key)
        await tracked.driver.update(old - new, new - old, self._active(view, id, record))

    def _active(self, view: View, id: str, record: Network) -> rules.Active:
        """Return the used ports that the database places on this member. A stale copy's port is not among them."""
        tracked = self._tracked[id]
        policy_of = cache(lambda keys: _policy(view, record, dict(keys)))
        used = {key: port for key in sorted(tracked.used) if (port := view.get(PORTS, key, id))}
        return {
            tracked.ports[key]: policy_of(tuple(port.acls.items()))
            for key, port in used.items()
            if port.member == self._node.member
        }

    # Repairs

    async def _watch(self) -> None:
        """Request a check whenever the kernel reports a change that may concern an overlay, until cancelled."""

        async def follow(notifications: AsyncIterator[None], suspect: str) -> None:
            with suppress(OSError):  # The namespace is gone, which the check finds.
                async for _ in notifications:
                    self._suspects.add(suspect)
                    self._check_wakeup.set()

        async def await_exit(directory: Path) -> None:
            while True:
                await dnsmasq.wait_for_exit(directory)
                async with self._lock:  # The daemon may be restarting it.
                    if not dnsmasq.is_running(directory):
                        self._check_wakeup.set()
                        return

        while True:
            self._rewatch = trio.Event()
            async with trio.open_nursery() as nursery:
                for id, driver in self.running.items():
                    nursery.start_soon(follow, netlink_monitor.watch_links(driver.namespace.path), id)
                    nursery.start_soon(follow, netlink_monitor.watch_rules(driver.namespace.path), id)
                    for directory in driver.services.directories:
                        nursery.start_soon(await_exit, directory)
                if self.running:
                    nursery.start_soon(follow, netlink_monitor.watch_links(), "")
                    nursery.start_soon(follow, netlink_monitor.watch_links(self._wireguard.namespace.path), "")
                    nursery.start_soon(follow, netlink_monitor.watch_rules(), _HOST_RULES)
                    self._suspects |= {_HOST_RULES, *self.running}  # For what happened while nothing was watching.
                    self._check_wakeup.set()
                await self._rewatch.wait()
                nursery.cancel_scope.cancel()

    async def _check(self) -> None:
        """Have the overlays that another program has damaged built again."""
        if not self.running:
            return
        suspects = self._suspects
        self._suspects = set()
        async with self._lock:
            await self._read_host()
            if not await self._wireguard.check():
                self._sync_wakeup.set()
            links = await trio.to_thread.run_sync(netlink.host_interfaces)
            listing = await firewall.read() if _HOST_RULES in suspects else None
            for id, driver in self.running.items():
                self._repair(id, driver.describe_host_drift(links, listing))
                if listing is not None:
                    await driver.open_firewalls(listing)
        for id in suspects:
            async with self._lock:
                if id in self.running and self._tracked[id].version is not None:
                    self._repair(id, await self.running[id].describe_drift())

    def _repair(self, id: str, damage: str) -> None:
        if damage and self._tracked[id].version is not None:
            logger.warning("repairing an overlay that another program has modified", id=id, damage=damage)
            self._tracked[id].version = None
            self._sync_wakeup.set()


def _for_driver(network: Network, port: Port) -> spec.Port:
    name = port.name if port.project == network.project else qualify(port.project, port.name)
    # The ports of a large network follow a change of its subnets in later transactions.
    ipv4 = port.ipv4 if is_set(network.config, "ipv4.address") else ""
    ipv6 = port.ipv6 if is_set(network.config, "ipv6.address") else ""
    return spec.Port(port.hwaddr, port.member, dnsmasq.dns_label(name), ipv4, ipv6, tuple(port.aliases), port.project)


def _policy(view: View, network: Network, own: Mapping[str, str]) -> Policy | None:
    """Return the ACLs of a NIC with the keys `own`. They add to the network's, and its defaults take precedence."""
    applied = [acl for config in (network.config, own) for acl in acls.of_network(view, config, network.project)]
    if not applied:
        return None
    settings = {**network.config, **own}
    return Policy(
        ingress=tuple(tuple(acl.ingress) for acl in applied),
        egress=tuple(tuple(acl.egress) for acl in applied),
        defaults=tuple(sorted(item for item in settings.items() if item[0].startswith(f"{acl.KEY}."))),
    )
