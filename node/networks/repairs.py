"""Repair managed networks that other programs on the host have modified.

There is no polling: the kernel reports changes to interfaces and firewall rules, and the exit of a dnsmasq. Repeated
repairs of one network back off exponentially.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Protocol

import structlog
import trio

from lxdnode.drivers.devices import links, tables
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import firewall, notices
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.drivers.runtime import netlink
from lxdnode.drivers.runtime.configure import Nic
from lxdnode.node.networks import rules
from lxdnode.node.node import Node
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

_TOGETHER = 0.5
"""Seconds for which notifications are coalesced. One container start produces a dozen."""
_FIRST_REST, _LONGEST_REST = 1.0, 300.0
"""Initial and maximum seconds between repairs of one network. The delay doubles while the damage keeps recurring."""
_FORGOTTEN = 60.0
"""Seconds without damage, after the backoff has ended, that reset a network's backoff."""


class Running(Protocol):
    """The view of this member's running containers that network repair needs."""

    found: trio.Event
    """Set once the running containers are known."""

    def bridged(self) -> Iterable[tuple[str, Nic]]:
        """Yield (container name, NIC) for each bridged NIC of each running container."""


class Repairs:
    """Detects and repairs external changes to this member's networks.

    Args:
        running: The started bridges, by name.
        writing: Lock held by code that deliberately restarts a dnsmasq.
        repair: Reapplies the configuration of the named network.
    """

    def __init__(
        self,
        node: Node,
        running: Mapping[str, Bridge],
        writing: trio.Lock,
        repair: Callable[[str], Awaitable[None]],
    ) -> None:
        self._node = node
        self._running = running
        self._writing = writing
        self._repair = repair
        self._news = trio.Event()
        self._has_rules = True
        """Whether the firewall rules may have changed since they were last read. Reading them spawns a process."""
        self._resting: dict[str, tuple[float, float]] = {}
        """(End of backoff, backoff duration) by network name."""
        self._due = math.inf
        """Time at which the next backoff ends."""
        self._said: dict[str, str] = {}
        """Last repair error by network name, so that each is logged only once."""
        self._advised: dict[str, str] = {}
        """Last logged command for opening the firewall that blocks a network, by network name."""

    def look(self) -> None:
        """Request a check of all networks, including their firewall rules."""
        self._has_rules = True
        self._news.set()

    async def follow(self, containers: Running, _own: Log) -> None:
        """Detect and repair external changes to networks, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hear, notices.of_links(), False)
            nursery.start_soon(self._hear, notices.of_rules(), True)
            nursery.start_soon(self._await, containers.found)
            while True:
                await self._wait_for_news()
                await trio.sleep(_TOGETHER)
                self._news = trio.Event()
                try:
                    await self._look(containers)
                except (DriverError, OSError) as error:
                    logger.warning("failed to inspect the host's networks", error=str(error))

    async def _hear(self, notices: AsyncIterator[None], of_rules: bool) -> None:
        async for _ in notices:
            self._has_rules |= of_rules
            self._news.set()

    async def _await(self, found: trio.Event) -> None:
        """Trigger a check once running containers are known. A bridge recreated at daemon startup has lost its ports."""
        await found.wait()
        self._news.set()

    async def _wait_for_news(self) -> None:
        """Wait until a notification arrives, a dnsmasq exits, or a network's backoff ends."""

        async def watch(bridge: Bridge) -> None:
            await bridge.wait_unserved()
            self._news.set()

        async with trio.open_nursery() as nursery:
            for name, bridge in self._running.items():
                if not self._rests(name):
                    nursery.start_soon(watch, bridge)
            with trio.move_on_at(self._due):
                await self._news.wait()
            nursery.cancel_scope.cancel()

    def _rests(self, name: str) -> bool:
        return name in self._resting and self._resting[name][0] > trio.current_time()

    async def _look(self, containers: Running) -> None:
        turns = [until for until, _ in self._resting.values() if until > trio.current_time()]
        self._due = min(turns, default=math.inf)
        # Networks in backoff will need to check the rules too.
        has_rules, self._has_rules = self._has_rules, bool(turns)
        interfaces = await trio.to_thread.run_sync(netlink.own_interfaces)
        listing = await firewall.read() if has_rules else None
        for name, bridge in list(self._running.items()):
            self._advise(name, bridge.opening)
            if self._rests(name):
                continue
            if bridge.damage(interfaces, listing):
                await self._mend(name)
            elif bridge.has_external:
                await self._admit(name, bridge)
        await self._rejoin(containers, interfaces)
        if listing is not None:
            await self._filter_again(listing)

    def _advise(self, name: str, opening: str) -> None:
        if opening and self._advised.get(name) != opening:
            words = "iptables-legacy rules drop traffic that a network needs: allow it manually"
            logger.warning(words, network=name, command=opening)
        self._advised[name] = opening

    async def _mend(self, name: str) -> None:
        """Repair a network once, if it is still damaged under its lock. The change may have been this daemon's own."""
        id = rules.find_id(self._node.store.view(), name)
        async with self._node.locks.hold(f"network:{id}", "repair"), self._writing:
            interfaces, listing = await trio.to_thread.run_sync(netlink.own_interfaces), await firewall.read()
            bridge = self._running.get(name)
            damage = bridge.damage(interfaces, listing) if bridge else ""
            if not damage:
                return
            rest = self._rest(name)
            try:
                await self._repair(name)
            except DriverError as error:
                if self._said.get(name) != str(error):
                    words = "failed to repair a network that another program has modified"
                    logger.warning(words, network=name, damage=damage, error=str(error))
                self._said[name] = str(error)
            else:
                self._said.pop(name, None)
                words = "repaired a network that another program has modified"
                logger.warning(words, network=name, damage=damage, next_repair_in=f"{rest:g} s")

    def _rest(self, name: str) -> float:
        """Start or extend a network's repair backoff, and return its duration in seconds."""
        now = trio.current_time()
        until, before = self._resting.get(name, (-math.inf, 0.0))
        rest = min(2 * before, _LONGEST_REST) if now < until + _FORGOTTEN else _FIRST_REST
        self._resting[name] = now + rest, rest
        self._due, self._has_rules = min(self._due, now + rest), True
        return rest

    async def _admit(self, name: str, bridge: Bridge) -> None:
        """Add any external interfaces that have appeared on the host to their bridge."""
        try:
            await bridge.admit()
        except DriverError as error:
            logger.warning("failed to add external interface to bridge", network=name, error=str(error))

    async def _rejoin(self, containers: Running, interfaces: Mapping[str, netlink.Interface]) -> None:
        """Reconnect container NICs whose bridge, managed or not, was deleted and recreated."""
        names = {nic.host_name: name for name, nic in containers.bridged()}
        nics = [nic for _name, nic in containers.bridged()]
        for nic in await trio.to_thread.run_sync(links.find_alone, nics, interfaces):
            name = names[nic.host_name]
            try:
                await trio.to_thread.run_sync(links.rejoin, nic)
            except DriverError as error:
                logger.warning("failed to reconnect container to its bridge", container=name, error=str(error))
            else:
                logger.info("reconnected container to its bridge", container=name, bridge=nic.link)

    async def _filter_again(self, listing: firewall.Listing) -> None:
        """Recreate the nftables tables of devices after the ruleset was flushed."""
        names = {item["table"]["name"] for item in listing if "table" in item}
        devices = self._node.directory / "devices"
        for note in await trio.to_thread.run_sync(tables.find_removed, devices, names):
            await trio.to_thread.run_sync(tables.renew, note)
            logger.warning(
                "restored the firewall rules of a device that another program has removed", container=note.parent.name
            )
