"""Make the names of the instances on a fan network resolve on every member.

Each member publishes the DHCP leases of its instances in the database, and gives its dnsmasq those of the others as a
hosts file. A lookup therefore never leaves the host, and needs neither a daemon nor the other member. Rejected: LXD's
forwarder, which asks each member in turn and waits for those that are dead.
"""

from collections.abc import Iterator, Mapping

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.drivers.network.dnsmasq import dns_label
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import NETWORK
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import is_clustered
from lxdnode.node.networks.static_leases import NetworkLeases
from lxdnode.node.records.instances import INSTANCES, find_qualified
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import FAN_LEASES, FanLease, FanLeases
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_DEBOUNCE = 0.25
"""Seconds for which changes are coalesced. This also limits the transactions that an instance can cause with DHCP."""
_RETRY_INTERVAL = 2.0


class FanNames:
    """Exchanges the names on the cluster's fan network, of which there is at most one, with the other members.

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
        self._wakeup = trio.Event()

    def request_update(self) -> None:
        """Request an update after a bridge or its NICs have changed."""
        self._wakeup.set()

    async def run(self, raft: RaftNode) -> None:
        """Update the names whenever a lease or an instance changes, until cancelled."""
        async with trio.open_nursery() as nursery, raft.watch(FAN_LEASES.name, INSTANCES.name, MEMBERS.name) as events:
            nursery.start_soon(self._update_when_needed)
            async for _ in events:
                self._wakeup.set()

    async def _update_when_needed(self) -> None:
        while True:
            self._wakeup = trio.Event()
            if fan := next((bridge for bridge in self._running.values() if is_fan(bridge.config)), None):
                await self._follow(fan)
            else:
                await self._wakeup.wait()

    async def _follow(self, fan: Bridge) -> None:
        """Update the names whenever something changes, until the bridge is stopped or reconfigured."""
        with DirectoryWatch(writes=True) as watch:
            while self._running.get(fan.name) is fan:
                self._wakeup = trio.Event()
                watch.add([fan.directory / "dnsmasq.leases"])
                try:
                    await self._update(fan)
                except (NodeError, DriverError, OSError) as error:
                    logger.debug("failed to update the names on a fan network", network=fan.name, error=str(error))
                    await trio.sleep(_RETRY_INTERVAL)
                    continue
                await run_until(watch.wait, self._wakeup.wait)
                await trio.sleep(_DEBOUNCE)

    async def _update(self, fan: Bridge) -> None:
        store, member = self._node.store, self._node.member
        async with self._dnsmasq_lock:
            if self._running.get(fan.name) is not fan:
                return
            own, departed = self._classify_leases(store.view(), fan)
            fan.write_remote_names(_remote_names(store.view(), fan, member))
            await fan.release_leases(departed)
        view = store.view()
        is_changed = own != (view.get(FAN_LEASES, str(member)) or FanLeases())
        if is_changed and is_clustered(view):
            await store.transact(
                lambda tx: _publish(tx, member, own),
                requestor=f"member:{member}",
                request=f"publish the leases of network {fan.name}",
            )

    def _classify_leases(self, view: View, fan: Bridge) -> tuple[FanLeases, set[str]]:
        """Return the leases of this member's instances, and the MAC addresses of those that are elsewhere by now."""
        known = self._hosts[fan.name].by_hwaddr
        own, departed = {}, set()
        for lease in fan.dhcp_server().leases:
            id = find_qualified(view, known[lease.hwaddr].name) if lease.hwaddr in known else None
            if id is None or (instance := view.get(INSTANCES, id)) is None:
                continue
            if instance.member == self._node.member:
                own[lease.address] = FanLease(container=id, hostname=lease.hostname)
            else:
                departed.add(lease.hwaddr)
        return FanLeases(by_address=own), departed


def _publish(tx: Tx, member: int, leases: FanLeases) -> None:
    if leases.by_address:
        tx.put(FAN_LEASES, str(member), leases)
    else:
        tx.delete(FAN_LEASES, str(member))


def _remote_names(view: View, fan: Bridge, member: int) -> Iterator[tuple[str, str]]:
    """Yield (address, host name) for the instances on other members.

    A lease counts only while its instance is on the member that published it, which may be dead.
    """
    is_managed = NETWORK.value(fan.config, "dns.mode") == "managed"
    for publisher, leases in view.all(FAN_LEASES):
        for address, lease in leases.by_address.items():
            instance = view.get(INSTANCES, lease.container)
            if instance is not None and instance.member == int(publisher) != member:
                name = dns_label(instance.qualified_name) if is_managed else lease.hostname
                if name != "*":  # The client sent no name.
                    yield address, name
