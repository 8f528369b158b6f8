"""Repair managed networks that other programs on the host have modified.

There is no polling: the kernel reports changes to interfaces and firewall rules, and the exit of a dnsmasq. Repeated
repairs of one network back off exponentially.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Protocol

import structlog
import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.nic import host_routes, hotplug
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import firewall, netlink_monitor, ports
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.node.networks import db
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)

_DEBOUNCE = 0.5
"""Seconds for which notifications are coalesced. One instance start produces a dozen."""
_PAUSE_PER_PORT = 0.005
"""Seconds to pause after a check for each running instance's NIC. Every start and stop causes a check of them all."""
_MIN_BACKOFF, _MAX_BACKOFF = 1.0, 300.0
"""Initial and maximum seconds between repairs of one network. The delay doubles while the damage keeps recurring."""
_BACKOFF_RESET = 60.0
"""Seconds without damage, after the backoff has ended, that reset a network's backoff."""


class RunningInstances(Protocol):
    """The view of this member's running instances that network repair needs."""

    discovered: trio.Event
    """Set once the running instances are known."""

    def bridged(self) -> Iterable[tuple[str, Nic]]:
        """Yield (instance name, NIC) for each bridged NIC of each running instance."""


class NetworkRepairer:
    """Detects and repairs external changes to this member's networks.

    Args:
        running: The started bridges, by name.
        dnsmasq_lock: Lock held by code that deliberately restarts a dnsmasq.
        repair: Reapplies the configuration of the named network.
    """

    def __init__(
        self,
        node: Node,
        running: Mapping[str, Bridge],
        dnsmasq_lock: trio.Lock,
        repair: Callable[[str], Awaitable[None]],
    ) -> None:
        self._node = node
        self._running = running
        self._dnsmasq_lock = dnsmasq_lock
        self._repair = repair
        self._wakeup = trio.Event()
        self._rules_changed = True
        """Whether the firewall rules may have changed since they were last read. Reading them spawns a process."""
        self._backoff: dict[str, tuple[float, float]] = {}
        """(End of backoff, backoff duration) by network name."""
        self._due = math.inf
        """Time at which the next backoff ends."""
        self._last_error: dict[str, str] = {}
        """Last repair error by network name, so that each is logged only once."""
        self._last_advice: dict[str, str] = {}
        """Last logged command for opening the firewall that blocks a network, by network name."""

    def request_check(self) -> None:
        """Request a check of all networks, including their firewall rules."""
        self._rules_changed = True
        self._wakeup.set()

    def request_port_check(self) -> None:
        """Request a check that the running instances are still attached to their bridges.

        This is needed after an instance has started, because a check during the start does not know its interfaces yet.
        """
        self._wakeup.set()

    async def run(self, instances: RunningInstances) -> None:
        """Detect and repair external changes to networks, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_notifications, netlink_monitor.watch_links(), False)
            nursery.start_soon(self._watch_notifications, netlink_monitor.watch_rules(), True)
            nursery.start_soon(self._wake_when_discovered, instances.discovered)
            while True:
                await self._wait_for_trigger()
                await trio.sleep(_DEBOUNCE)
                self._wakeup = trio.Event()
                try:
                    await self._check(instances)
                except (DriverError, OSError) as error:
                    logger.warning("failed to inspect the host's networks", error=str(error))
                await trio.sleep(_PAUSE_PER_PORT * sum(1 for _ in instances.bridged()))

    async def _watch_notifications(self, notices: AsyncIterator[None], of_rules: bool) -> None:
        async for _ in notices:
            self._rules_changed |= of_rules
            self._wakeup.set()

    async def _wake_when_discovered(self, discovered: trio.Event) -> None:
        """Trigger a check once running instances are known.

        A bridge recreated at daemon startup has lost its ports, and earlier checks have left out the devices.
        """
        await discovered.wait()
        self.request_check()

    async def _wait_for_trigger(self) -> None:
        """Wait until a notification arrives, a dnsmasq exits, or a network's backoff ends."""

        async def watch(bridge: Bridge) -> None:
            await bridge.wait_for_dnsmasq_exit()
            self._wakeup.set()

        async with trio.open_nursery() as nursery:
            for name, bridge in self._running.items():
                if not self._is_in_backoff(name):
                    nursery.start_soon(watch, bridge)
            with trio.move_on_at(self._due):
                await self._wakeup.wait()
            nursery.cancel_scope.cancel()

    def _is_in_backoff(self, name: str) -> bool:
        return name in self._backoff and self._backoff[name][0] > trio.current_time()

    async def _check(self, instances: RunningInstances) -> None:
        turns = [until for until, _ in self._backoff.values() if until > trio.current_time()]
        self._due = min(turns, default=math.inf)
        # Networks in backoff will need to check the rules too.
        has_rules, self._rules_changed = self._rules_changed, bool(turns)
        interfaces = await trio.to_thread.run_sync(netlink.host_interfaces)
        listing = await firewall.read() if has_rules else None
        for name, bridge in list(self._running.items()):
            self._advise(name, bridge.iptables_legacy_advice)
            if self._is_in_backoff(name):
                continue
            if bridge.describe_drift(interfaces, listing):
                await self._repair_if_damaged(name)
            elif bridge.has_external:
                await self._add_external_interfaces(name, bridge)
        await self._reconnect_instances(instances, interfaces)
        forwarding = {name for name, bridge in self._running.items() if bridge.policy.forwarded}
        if looped := [nic.host_name for _name, nic in instances.bridged() if nic.link in forwarding]:
            await trio.to_thread.run_sync(ports.enable_hairpin, looped)
        if not instances.discovered.is_set():  # Instances that died with the host still have their state files.
            return
        await trio.to_thread.run_sync(host_routes.restore_all, self._node.directory / "devices")
        if listing is not None:
            await self._restore_device_rules(listing)

    def _advise(self, name: str, opening: str) -> None:
        if opening and self._last_advice.get(name) != opening:
            message = "iptables-legacy rules drop traffic that a network needs: allow it manually"
            logger.warning(message, network=name, command=opening)
        self._last_advice[name] = opening

    async def _repair_if_damaged(self, name: str) -> None:
        """Lock a network, and repair it if its bridge or firewall rules still differ from its configuration.

        The check is repeated under the lock, because the change may have been this daemon's own.
        """
        id = db.find_id(self._node.store.view(), name)
        async with self._node.locks.hold_named(f"network:{id}", "repair"), self._dnsmasq_lock:
            interfaces, listing = await trio.to_thread.run_sync(netlink.host_interfaces), await firewall.read()
            bridge = self._running.get(name)
            damage = bridge.describe_drift(interfaces, listing) if bridge else ""
            if not damage:
                return
            backoff = self._start_backoff(name)
            try:
                await self._repair(name)
            except DriverError as error:
                if self._last_error.get(name) != str(error):
                    message = "failed to repair a network that another program has modified"
                    logger.warning(message, network=name, damage=damage, error=str(error))
                self._last_error[name] = str(error)
            else:
                self._last_error.pop(name, None)
                message = "repaired a network that another program has modified"
                logger.warning(message, network=name, damage=damage, next_repair_in=f"{backoff:g} s")

    def _start_backoff(self, name: str) -> float:
        """Start or extend a network's repair backoff, and return its duration in seconds."""
        now = trio.current_time()
        until, before = self._backoff.get(name, (-math.inf, 0.0))
        backoff = min(2 * before, _MAX_BACKOFF) if now < until + _BACKOFF_RESET else _MIN_BACKOFF
        self._backoff[name] = now + backoff, backoff
        self._due, self._rules_changed = min(self._due, now + backoff), True
        return backoff

    async def _add_external_interfaces(self, name: str, bridge: Bridge) -> None:
        """Add any external interfaces that have appeared on the host to their bridge."""
        try:
            await bridge.attach_external_interfaces()
        except DriverError as error:
            logger.warning("failed to add external interface to bridge", network=name, error=str(error))

    async def _reconnect_instances(
        self, instances: RunningInstances, interfaces: Mapping[str, netlink.Interface]
    ) -> None:
        """Reconnect instance NICs whose bridge, managed or not, was deleted and recreated."""
        names = {nic.host_name: name for name, nic in instances.bridged()}
        nics = [nic for _name, nic in instances.bridged()]
        for nic in await trio.to_thread.run_sync(hotplug.find_unbridged, nics, interfaces):
            name = names[nic.host_name]
            try:
                await trio.to_thread.run_sync(hotplug.rejoin, nic)
            except DriverError as error:
                logger.warning("failed to reconnect instance to its bridge", instance=name, error=str(error))
            else:
                logger.info("reconnected instance to its bridge", instance=name, bridge=nic.link)

    async def _restore_device_rules(self, listing: firewall.Ruleset) -> None:
        """Recreate the nftables tables of devices after the ruleset was flushed."""
        names = {item["table"]["name"] for item in listing if "table" in item}
        devices = self._node.directory / "devices"
        for problem in await trio.to_thread.run_sync(nftables.find_removed, devices, names):
            if await trio.to_thread.run_sync(nftables.restore, problem):
                logger.warning(
                    "restored the firewall rules of a device that another program has removed",
                    instance=problem.parent.name,
                )
