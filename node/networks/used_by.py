"""Find the instances and NICs attached to each network, and derive their static DHCP leases.

This scans the expanded devices instead of keeping references. A NIC can come from a profile, name a network that does
not exist yet, and keep the old name when a network is renamed.
"""

import ipaddress
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

import msgspec
import trio

from lxdnode.drivers.config import split_list
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.node.instances.records import INSTANCES, STOPPED, ChangedInstances, Expanded, devices_of, expand
from lxdnode.node.networks.records import Network, network_project
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.projects.records import instance_url, profile_url, project_names
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View
from lxdnode.node.trio_util import Sliced, take_turn
from lxdnode.raft.node import RaftNode

_TYPES = ("bridged", "macvlan", "physical", "sriov", "ipvlan", "routed")
HeldAddresses = Mapping[tuple[str, str], str]
"""Maps (network, IP or MAC address) to the ID of the local running or starting instance that holds the address."""
_NONE_HELD: HeldAddresses = MappingProxyType({})


@dataclass(frozen=True)
class Nic:
    """An instance NIC, with its parent interface on the host and the addresses for its DHCP leases.

    `container` is the qualified name, which is also the DNS name. `NAME.PROJECT` was rejected: dnsmasq ignores the part
    after the dot, so instances of the same name would take each other's record.

    Attributes:
        parent: The host interface. For a NIC in a VLAN it is `PARENT.VLAN`, even if there is no such interface.
        network: The managed network or host interface that the NIC's configuration names.
    """

    instance: str
    device: str
    type: str
    parent: str
    hwaddr: str
    ipv4: str
    ipv6: str
    network: str


def nics(view: View) -> Iterator[Nic]:
    """Yield every NIC of every instance on all members, ordered by instance ID."""
    for id, _instance in view.all(INSTANCES):
        yield from nics_of(expand(view, id))


def nics_of(instance: Expanded) -> Iterator[Nic]:
    """Yield the NICs of one instance."""
    for name, device in instance.effective_devices.items():
        resolved = expand_network(device, instance.networks.get(name))
        if nic := describe(instance.qualified_name, name, resolved, instance.local.get(f"volatile.{name}.hwaddr", "")):
            yield nic


def describe(instance: str, name: str, device: Mapping[str, str], hwaddr: str) -> Nic | None:
    """Return a device as a Nic with its addresses in canonical form, or None if it has no parent interface.

    Args:
        hwaddr: The MAC address to use if the device has none of its own.
    """
    device = expand_network(device)
    if device.get("type") != "nic" or device.get("nictype") not in _TYPES or not device.get("parent"):
        return None
    vlan, parent = device.get("vlan", ""), device["parent"]
    if device["nictype"] == "bridged" and vlan in ("0", "1"):  # The VLAN of the bridge's own DHCP server.
        vlan = ""
    return Nic(
        instance=instance,
        device=name,
        type=device["nictype"],
        parent=f"{parent}.{vlan}" if vlan and device["nictype"] != "sriov" else parent,
        hwaddr=(device.get("hwaddr") or hwaddr).lower(),
        ipv4=_canonical(device.get("ipv4.address", "")),
        ipv6=_canonical(device.get("ipv6.address", "")),
        network=parent if "/" in parent else device.get("network") or parent,  # See `inherited_settings`.
    )


def _canonical(address: str) -> str:
    try:
        return address and str(ipaddress.ip_address(address))
    except ValueError:
        return ""  # `none`, or a list.


def instances(view: View, network: str) -> list[str]:
    """Return the sorted names of the instances attached to a network."""
    return sorted({nic.instance for nic in nics(view) if network in (nic.parent, nic.network)})


def profiles(view: View, network: str) -> list[tuple[str, str]]:
    """Return the sorted (project, name) pairs of the profiles with a NIC that is attached to a host's network."""
    return sorted(
        (profile.project, profile.name)
        for _id, profile in view.all(PROFILES)
        if any(
            (nic := describe("", "", device, "")) and nic.parent == network
            for device in profile.devices.values()
            if not device.get("network") or network_project(view, profile.project) == DEFAULT_PROJECT
        )
    )


def _sharing(view: View, owner: str) -> list[str]:
    """Return the projects that use the networks and ACLs of the project `owner`."""
    names = project_names(view) if owner == DEFAULT_PROJECT else [owner]
    return [name for name in names if network_project(view, name) == owner]


def configured_nics(view: View, owner: str) -> Iterator[tuple[str, Device]]:
    """Yield (URL of the instance or profile, NIC) for each NIC that can name the networks and ACLs of `owner`."""
    projects = _sharing(view, owner)
    for project in projects:
        for _id, instance in view.in_project(INSTANCES, project):
            url = instance_url(project, instance.name)
            yield from ((url, nic) for nic in devices_of(view, instance).values() if nic.get("type") == "nic")
    for project in projects:
        for _id, profile in view.in_project(PROFILES, project):
            url = profile_url(project, profile.name)
            yield from ((url, nic) for nic in profile.devices.values() if nic.get("type") == "nic")


async def urls_by_name(view: View, owner: str, key: str) -> dict[str, list[str]]:
    """Return the URLs of the instances and profiles by each name in their NICs' key `network` or `security.acls`."""
    urls: dict[str, dict[str, None]] = {}
    async for url, nic in Sliced(configured_nics(view, owner)):
        for name in split_list(nic.get(key, "")):
            urls.setdefault(name, {})[url] = None
    return {name: list(found) for name, found in urls.items()}


def overlay_instances(view: View, network: Network) -> Iterator[str]:
    """Yield the IDs of the instances with a NIC that names an overlay, whether or not it has a port."""
    for project in _sharing(view, network.project):
        for id, instance in view.in_project(INSTANCES, project):
            if any(nic.get("network") == network.name for nic in devices_of(view, instance).values()):
                yield id


def guarded_view(tx: Tx) -> View:
    """Return a view for scanning NICs. A concurrent write to any instance or profile makes the transaction conflict.

    The thousands of records that a scan reads stay out of the transaction's read set.
    """
    tx.raw_records(INSTANCES.name, "")
    tx.raw_records(PROFILES.name, "")
    return tx.peek


async def by_network(view: View) -> dict[str, list[str]]:
    """Return the sorted names of the instances attached to each network or host interface, in one scan."""
    result: dict[str, set[str]] = {}
    async for nic in Sliced(nics(view)):
        for name in (nic.parent, nic.network):
            result.setdefault(name, set()).add(nic.instance)
    return {parent: sorted(names) for parent, names in result.items()}


class _Candidate(msgspec.Struct, frozen=True, gc=False):
    """A NIC's request for a static lease. If several request the same address, the highest `rank` wins."""

    id: str
    network: str
    host: StaticLease
    rank: tuple[bool, bool, float, float]


def _candidates(instance: Expanded, member: int) -> tuple[_Candidate, ...]:
    """Return the static lease requests of an instance's NICs.

    Running instances rank first, then this member's, then the most recently used, which may still hold the lease.
    """
    record, status = instance.record, instance.status
    rank = (status.state != STOPPED, record.member == member, status.last_used_at, -record.created_at)
    hosts = ((nic.parent, host_of(nic)) for nic in nics_of(instance))
    return tuple(_Candidate(instance.id, network, host, rank) for network, host in hosts if host)


@dataclass(frozen=True)
class _Resolved:
    """The static leases by network, the held addresses that they were built for, and whether any request lost."""

    leases: dict[str, list[StaticLease]]
    held: HeldAddresses
    is_contested: bool


async def _resolve(candidates: list[_Candidate], held: HeldAddresses) -> _Resolved:
    """Build each network's static DHCP leases, giving a contested address to only one NIC.

    Given duplicates, dnsmasq would use whichever file it happens to read first.
    """
    owners, is_contested = dict(held), False

    def wins(candidate: _Candidate, address: str) -> bool:
        nonlocal is_contested
        is_owner = owners.setdefault((candidate.network, address), candidate.id) == candidate.id
        is_contested |= not is_owner
        return is_owner

    result: dict[str, list[StaticLease]] = {}
    async for candidate in Sliced(sorted(candidates, key=lambda candidate: candidate.rank, reverse=True)):
        if wins(candidate, (host := candidate.host).hwaddr):
            if host.ipv4 and not wins(candidate, host.ipv4):
                host = replace(host, ipv4="")
            if host.ipv6 and not wins(candidate, host.ipv6):
                host = replace(host, ipv6="")
            result.setdefault(candidate.network, []).append(host)
    await take_turn()
    leases = {network: sorted(hosts, key=lambda host: host.name) for network, hosts in result.items()}
    return _Resolved(leases, held, is_contested)


class StaticLeases:
    """Computes the static DHCP leases of each network incrementally.

    This runs on every member after every instance change, so it rereads only the instances that have changed.
    """

    def __init__(self) -> None:
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.devices)
        self._lock = trio.Lock()
        self._by_instance: dict[str, tuple[_Candidate, ...]] = {}
        """Lease requests by instance ID, as of the last Raft index read."""
        self._resolved: _Resolved | None = None
        """The last result, unless it may have changed since."""

    async def by_network(self, log: RaftNode, held: HeldAddresses = _NONE_HELD) -> dict[str, list[StaticLease]]:
        """Return each network's static leases in the latest database state, sorted by instance name.

        No two leases share an address.
        """
        async with self._lock:
            return await self._update(log, held)

    async def _update(self, log: RaftNode, held: HeldAddresses) -> dict[str, list[StaticLease]]:
        view, known, held = View(log.state), self._by_instance, dict(held)
        async for id in Sliced(self._changed.take(log, known)):
            wanted = _candidates(expand(view, id), log.identity.member) if view.get(INSTANCES, id) else ()
            if not self._is_unaffected(known.pop(id, ()), wanted):
                self._resolved = None
            if wanted:
                known[id] = wanted
        if self._resolved is None or self._resolved.held != held:
            self._resolved = await _resolve([lease for id in sorted(known) for lease in known[id]], held)
        return self._resolved.leases

    def _is_unaffected(self, old: tuple[_Candidate, ...], new: tuple[_Candidate, ...]) -> bool:
        """Return whether the last result holds after an instance's requests have changed.

        Every start, stop and move changes a rank, which matters only while an address is contested.
        """
        if self._resolved is None or self._resolved.is_contested:
            return old == new
        return [(one.network, one.host) for one in old] == [(one.network, one.host) for one in new]


def host_of(nic: Nic) -> StaticLease | None:
    """Return the dnsmasq static lease entry for a NIC, or None if it is not bridged or has no MAC address."""
    if nic.type != "bridged" or not nic.hwaddr:
        return None
    return StaticLease(nic.instance, nic.hwaddr, nic.ipv4, nic.ipv6)
