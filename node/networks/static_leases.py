"""Derive the static DHCP leases of bridges from the instances, and give each dnsmasq those that it needs.

This runs on every member after every change of an instance, so it reads and writes only what has changed.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import dnsmasq
from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.drivers.network.leases import Lease
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks.used_by import HeldAddresses, Nic, nics_of
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.records.instances import INSTANCES, STOPPED, ChangedInstances, Expanded, expand
from lxdnode.node.records.projects import PROJECTS, split_qualified
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

_Address = tuple[str, str]
"""The name of a network, and an IP or MAC address."""


def lease_of(nic: Nic) -> StaticLease | None:
    """Return the static lease that a NIC asks for, or None if it is not bridged or has no MAC address."""
    if nic.type != "bridged" or not nic.hwaddr:
        return None
    return StaticLease(nic.instance, nic.hwaddr, nic.ipv4, nic.ipv6)


def _label(lease: StaticLease) -> str:
    return dnsmasq.dns_label(lease.name).lower()


def _reserves_address(lease: StaticLease) -> bool:
    return bool(lease.ipv4 or lease.ipv6)


@dataclass
class NetworkLeases:
    """The static leases of all members' NICs on one network. No two share an address.

    Attributes:
        by_label: The leases by the DNS label of their instance, in lower case.
        local: The MAC addresses of the instances that belong to this member or run on it.
        changed: The old and new leases of the NICs that have changed, started or stopped. The reader removes them.
    """

    by_hwaddr: dict[str, StaticLease] = field(default_factory=dict)
    by_label: dict[str, tuple[StaticLease, ...]] = field(default_factory=dict)
    local: set[str] = field(default_factory=set)
    changed: set[StaticLease] = field(default_factory=set)

    def put(self, lease: StaticLease, *, is_local: bool) -> None:
        """Add a lease, in place of any that has the same MAC address."""
        self.discard(lease.hwaddr)
        self.by_hwaddr[lease.hwaddr] = lease
        self.by_label[_label(lease)] = (*self.by_label.get(_label(lease), ()), lease)
        if is_local:
            self.local.add(lease.hwaddr)
        self.changed.add(lease)

    def discard(self, hwaddr: str) -> None:
        """Remove the lease of a MAC address, if it has one."""
        if lease := self.by_hwaddr.pop(hwaddr, None):
            if others := tuple(other for other in self.by_label.pop(_label(lease)) if other != lease):
                self.by_label[_label(lease)] = others
            self.local.discard(hwaddr)
            self.changed.add(lease)


class _Request(msgspec.Struct, frozen=True, gc=False):
    """A NIC's request for a static lease. If several request the same address, the highest `rank` wins."""

    id: str
    network: str
    lease: StaticLease
    is_local: bool
    rank: tuple[bool, bool, float, float, str]

    @property
    def addresses(self) -> list[_Address]:
        return [(self.network, address) for address in (self.lease.hwaddr, self.lease.ipv4, self.lease.ipv6) if address]


def _requests(instance: Expanded, member: int) -> tuple[_Request, ...]:
    """Return the requests of an instance's NICs.

    Running instances rank first, then this member's, then the most recently used, which may still hold the lease.
    """
    is_local = instance.record.member == member
    status = instance.status
    rank = (status.state != STOPPED, is_local, status.last_used_at, -instance.record.created_at, instance.id)
    leases = ((nic.parent, lease_of(nic)) for nic in nics_of(instance))
    return tuple(_Request(instance.id, network, lease, is_local, rank) for network, lease in leases if lease)


class StaticLeases:
    """Keeps the static DHCP leases of each network up to date with the database. `networks` has them by name.

    A contested address goes to only one NIC. Given duplicates, dnsmasq would use whichever file it reads first.
    """

    def __init__(self) -> None:
        self.networks = defaultdict[str, NetworkLeases](NetworkLeases)
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.devices)
        self._by_instance: dict[str, tuple[_Request, ...]] = {}
        self._by_address: dict[_Address, set[_Request]] = {}
        self._held: HeldAddresses = {}
        self._undecided: set[_Address] = set()
        """The addresses whose requests or holders have changed. A cancelled update leaves them to the next one."""

    async def update(self, log: RaftNode, held: HeldAddresses) -> None:
        """Bring the static DHCP leases up to date with the latest database state. Calls must not overlap."""
        view = View(log.state)
        self._undecided.update(address for address, _id in held.items() ^ self._held.items())
        self._held = held
        async for id in Sliced(self._changed.take(log, self._by_instance)):
            self._replace(id, _requests(expand(view, id), log.identity.member) if view.get(INSTANCES, id) else ())
        await self._decide({request async for request in Sliced(self._competitors())})
        self._undecided.clear()

    def _replace(self, id: str, requests: tuple[_Request, ...]) -> None:
        before = set(self._by_instance.pop(id, ()))
        if requests:
            self._by_instance[id] = requests
        for request in before.symmetric_difference(requests):
            for address in request.addresses:
                self._undecided.add(address)
                self._by_address.setdefault(address, set()).symmetric_difference_update([request])
                if not self._by_address[address]:
                    del self._by_address[address]

    def _competitors(self) -> Iterator[_Request]:
        """Yield the requests for the undecided addresses. Their other addresses become undecided too."""
        waiting = list(self._undecided)
        while waiting:
            for request in self._by_address.get(waiting.pop(), ()):
                waiting += (address for address in request.addresses if address not in self._undecided)
                self._undecided.update(request.addresses)
                yield request

    async def _decide(self, requests: Iterable[_Request]) -> None:
        owners = dict(self._held)

        def won(request: _Request, address: str) -> str:
            is_owner = address and owners.setdefault((request.network, address), request.id) == request.id
            return address if is_owner else ""

        unused = set(self._undecided)
        async for request in Sliced(sorted(requests, key=lambda request: request.rank, reverse=True)):
            wanted = request.lease
            if won(request, wanted.hwaddr):
                key = (request.network, wanted.hwaddr)
                lease = replace(wanted, ipv4=won(request, wanted.ipv4), ipv6=won(request, wanted.ipv6))
                # An instance that arrives in a live move starts before its record names this member.
                self.networks[request.network].put(lease, is_local=request.is_local or key in self._held)
                unused.discard(key)
        async for network, address in Sliced(unused):
            self.networks[network].discard(address)

    def forget_changes(self, written: Container[str]) -> None:
        """Drop the recorded changes of the networks that are not in `written`, because nothing will read them."""
        for name in [name for name in self.networks if name not in written]:
            self.networks[name].changed.clear()
            if not self.networks[name].by_hwaddr:
                del self.networks[name]


def needs_reload(obsolete: Collection[StaticLease], total: int, clients: Container[str], *, is_asking: bool) -> bool:
    """Return whether a dnsmasq must reload now, to forget its obsolete static leases.

    A reload is costly, because dnsmasq reads all `total` lease files again.

    Args:
        clients: The MAC addresses that are running or have an address from that dnsmasq.
        is_asking: A NIC is starting or has got no address yet, and may need one that an obsolete lease reserves.
    """
    return len(obsolete) > total or any(
        lease.hwaddr in clients or (is_asking and _reserves_address(lease)) for lease in obsolete
    )


async def _dynamic_leases(bridge: Bridge) -> Sequence[Lease]:
    return (await trio.to_thread.run_sync(bridge.dhcp_server)).leases


class LeaseWriter:
    """Keeps the dnsmasq of one bridge in line with its `NetworkLeases`. Calls must not overlap with their update.

    The dnsmasq gets the leases of the NICs that have or can ask for one of its addresses. It also gets all static
    addresses, so that it does not give them to other NICs.
    """

    def __init__(self, leases: NetworkLeases) -> None:
        self._leases = leases
        self._written: dict[str, list[StaticLease]] = {}
        """The leases in dnsmasq's files, by label."""
        self._waiting: set[StaticLease] = set()
        """The leases whose address another project or a running instance is using. Each pass tries them again."""
        self._obsolete: set[StaticLease] = set()
        """The leases that dnsmasq has read from files that have changed since."""

    async def start(self, view: View, bridge: Bridge) -> None:
        """Start or update a bridge, and replace all of its static leases."""
        wanted = await self._wanted(view, bridge, self._leases.by_label, await _dynamic_leases(bridge))
        await bridge.start([lease for leases in wanted.values() for lease in leases])
        self._written = wanted
        self._obsolete.clear()

    async def write_changes(self, view: View, bridge: Bridge, held: HeldAddresses) -> None:
        """Write the changed leases. After an OSError or DriverError, the next call tries again."""
        changed = self._leases.changed
        if not changed:
            return
        changed |= self._waiting
        self._waiting = set()
        labels = set(map(_label, changed))
        dynamic = await _dynamic_leases(bridge)
        wanted = await self._wanted(view, bridge, labels, dynamic)
        await self._write(bridge, {label: wanted.get(label, []) for label in labels})
        running = {address for network, address in held if network == bridge.name}
        known = self._leases.by_hwaddr
        served = {lease.hwaddr for lease in dynamic if "." in lease.address}  # Only IPv4 ranges run out.
        is_asking = any(lease.hwaddr in running for lease in changed) or any(
            hwaddr in known for hwaddr in running - served
        )
        clients = running | {lease.hwaddr for lease in dynamic}
        tolerated = 0 if bridge.serves_other_hosts else len(self._written)
        if needs_reload(self._obsolete, tolerated, clients, is_asking=is_asking):
            dnsmasq.reload(bridge.directory)
            self._obsolete.clear()
        stale = {lease.hwaddr for lease in changed if lease.hwaddr not in known} & clients
        # dnsmasq withholds a static address for as long as another instance has leased it.
        owners = {ip: lease for leases in wanted.values() for lease in leases for ip in (lease.ipv4, lease.ipv6)}
        for lease in dynamic:
            if (owner := owners.get(lease.address)) and owner.hwaddr != lease.hwaddr:
                if lease.hwaddr in running:
                    self._waiting.add(owner)
                elif lease.hwaddr in known:
                    stale.add(lease.hwaddr)
        if stale:
            await bridge.release_leases(stale)
        changed.clear()

    async def _write(self, bridge: Bridge, wanted: dict[str, list[StaticLease]]) -> None:
        labels = [label for label, leases in wanted.items() if set(leases) != set(self._written.get(label, ()))]
        if not labels:
            return
        old = [lease for label in labels for lease in self._written.get(label, ())]
        self._obsolete.update(old)
        await trio.to_thread.run_sync(bridge.write_hosts, [lease for label in labels for lease in wanted[label]], old)
        for label in labels:
            if wanted[label]:
                self._written[label] = wanted[label]
            else:
                del self._written[label]

    async def _wanted(
        self, view: View, bridge: Bridge, labels: Iterable[str], dynamic: Sequence[Lease]
    ) -> dict[str, list[StaticLease]]:
        """Return the leases that dnsmasq needs for some labels, without the labels that need none."""
        needs_all = bridge.serves_other_hosts
        clients = {lease.hwaddr for lease in dynamic}
        needed = [
            lease
            async for label in Sliced(list(labels))
            for lease in self._leases.by_label.get(label, ())
            if needs_all or lease.hwaddr in self._leases.local or lease.hwaddr in clients or _reserves_address(lease)
        ]
        wanted: dict[str, list[StaticLease]] = {}
        async for lease, allowed in Sliced(zip(needed, self._allowed(view, dynamic, needed), strict=True)):
            wanted.setdefault(_label(lease), []).append(allowed)
            if allowed != lease:
                self._waiting.add(lease)
        return wanted

    def _allowed(self, view: View, dynamic: Sequence[Lease], leases: list[StaticLease]) -> Iterable[StaticLease]:
        """Drop the static addresses with which a restricted project would take a lease from another project."""
        if not any(map(_reserves_address, leases)):
            return leases
        restricted = {project.name for _id, project in view.all(PROJECTS) if is_restricted(project)}
        known = self._leases.by_hwaddr
        holders = {
            lease.address: split_qualified(known[lease.hwaddr].name)[0] for lease in dynamic if lease.hwaddr in known
        }

        def allowed(lease: StaticLease) -> StaticLease:
            own = split_qualified(lease.name)[0]
            ipv4, ipv6 = (address if holders.get(address, own) == own else "" for address in (lease.ipv4, lease.ipv6))
            return replace(lease, ipv4=ipv4, ipv6=ipv6) if own in restricted else lease

        return map(allowed, leases)

    async def check_not_leased(self, view: View, bridge: Bridge, nic: Nic) -> None:
        """Raise DriverError if a NIC in a restricted project has a static IP address that is in use.

        An address counts as in use if DHCP has leased it to an instance of another project.
        """
        if (lease := lease_of(nic)) is None or not _reserves_address(lease):
            return
        [allowed] = self._allowed(view, await _dynamic_leases(bridge), [lease])
        if allowed != lease:
            address = lease.ipv4 if allowed.ipv4 != lease.ipv4 else lease.ipv6
            raise DriverError(
                f'Failed start validation for device "{nic.device}": IP address "{address}" is leased to an '
                "instance in another project. Choose another address"
            )
