"""Prevent a restricted project from using the addresses of other projects, and other projects from using its own.

An address belongs to the project that has configured it, whether or not its instance runs. Conflicts between other
instances are found when they start (`instances/running/address_conflicts.py`).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_network
from typing import NamedTuple

from lxdnode.drivers.config import split_list
from lxdnode.drivers.instance_type import label
from lxdnode.drivers.network import fan
from lxdnode.node.errors import Forbidden
from lxdnode.node.http.destinations import DestinationFilter, Subnet
from lxdnode.node.members.db import members
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.records.external_addresses import LOAD_BALANCERS
from lxdnode.node.records.instances import (
    INSTANCES,
    STATUS,
    Devices,
    Instance,
    InstanceIndex,
    Status,
    devices_of,
    profile_users,
)
from lxdnode.node.records.networks import FORWARDS, NETWORKS, OVERLAY, is_on_overlay
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import ALLOCATION_LOCKS, PROJECTS, find_project
from lxdnode.node.store.tables import REFS, Marker, Tx, View

_IP_KEYS = ("ipv4.address", "ipv6.address", "ipv4.routes", "ipv6.routes")
_ANY_RANGE = "range"
"""The key under which all ranges of addresses are indexed."""
_LOCK = "addresses"
"""The record in `ALLOCATION_LOCKS` that makes concurrent choices of addresses conflict."""


class _Address(NamedTuple):
    """A MAC address or an IP subnet of a NIC, which applies on the network `scope`, or everywhere if that is empty."""

    value: str | Subnet
    scope: str = ""

    @property
    def is_range(self) -> bool:
        return not isinstance(self.value, str) and self.value.prefixlen < self.value.max_prefixlen

    def overlaps(self, other: "_Address") -> bool:
        if isinstance(self.value, str) or isinstance(other.value, str):
            return self.value == other.value
        return len({self.scope, other.scope} - {""}) < 2 and self.value.overlaps(other.value)

    def __str__(self) -> str:
        if isinstance(self.value, str):
            return f'MAC address "{self.value}"'
        return f'IP address "{self.value if self.is_range else self.value.network_address}"'


def are_separated(view: View, first: str, second: str) -> bool:
    """Return whether two projects may not share addresses, because they differ and one of them is restricted."""
    projects = (find_project(view, name) for name in (first, second))
    return first != second and any(project and is_restricted(project) for project in projects)


def check_transaction(tx: Tx) -> None:
    """Raise Forbidden if a transaction gives an instance an address that belongs to another project.

    This applies only if at least one of the two projects is restricted.
    """
    changed = _changed_instances(tx)
    if not changed or not any(is_restricted(project) for _id, project in tx.peek.all(PROJECTS)):
        return
    gains = {
        (instance.project, address): (id, instance, nic) for id in changed for instance, nic, address in _gains(tx, id)
    }
    if not gains:
        return
    tx.put(ALLOCATION_LOCKS, _LOCK, Marker())
    ranges = [gain for gain in gains if gain[1].is_range]
    by_value = defaultdict(list)
    for gain in gains:
        by_value[gain[1].value].append(gain)
    others = tx.peek.all(INSTANCES) if ranges else _possible_holders(tx.peek, by_value)
    for other_id, other in others:
        for held in _of_instance(tx.peek, other_id, other):
            may_overlap = gains if held.is_range else (*by_value.get(held.value, ()), *ranges)
            for project, address in may_overlap:
                id, instance, nic = gains[project, address]
                if id != other_id and address.overlaps(held) and are_separated(tx.peek, project, other.project):
                    raise Forbidden(
                        f'Invalid device "{nic}" on {label(instance.type, instance.name)} of project "{project}": '
                        f"{address} already defined on another NIC, of an instance in another project. "
                        "Choose another address"
                    )


def _index_entries(view: View, id: str, instance: Instance) -> Iterator[tuple[str | Subnet, str, int]]:
    status = view.get(STATUS, id) or Status()
    generated = ({"hwaddr": value} for key, value in status.volatile.items() if key.endswith(".hwaddr"))
    allocated = (allocation.addresses for allocation in status.allocations.values())
    return ((key, id, 1) for key in _index_keys([*_nics(instance.devices), *generated, *allocated]))


def _nics(devices: Devices) -> list[dict[str, str]]:
    return [device for device in devices.values() if device.get("type") == "nic"]


def _index_keys(devices: Iterable[Mapping[str, str]]) -> set[str | Subnet]:
    return {_ANY_RANGE if address.is_range else address.value for device in devices for address in _of_nic(device, "")}


_by_address = InstanceIndex(_index_entries)


def _possible_holders(view: View, addresses: Iterable[str | Subnet]) -> Iterator[tuple[str, Instance]]:
    """Yield (ID, record) for each instance that may have one of some single addresses."""
    keys = {*addresses, _ANY_RANGE}
    ids = {id for key in keys for id in _by_address.get(view, key)}
    for profile_id, profile in view.all(PROFILES):
        is_used = view.raw_records(REFS.name, PROFILES.reference(profile_id))
        if is_used and keys & _index_keys(_nics(profile.devices)):
            ids.update(profile_users(view, profile_id))
    return ((id, instance) for id in sorted(ids) if (instance := view.get(INSTANCES, id)))


def _changed_instances(tx: Tx) -> set[str]:
    """Return the IDs of the instances whose record, or whose profile's devices, a transaction writes."""
    changed = set()
    for table, _group, id in tx.written_keys:
        if table == INSTANCES.name:
            changed.add(id)
        elif table == PROFILES.name:
            old = tx.peek.get(PROFILES, id)
            if old and (new := tx.get(PROFILES, id)) and new.devices != old.devices:
                changed.update(profile_users(tx, id))
    return changed


def _gains(tx: Tx, id: str) -> Iterator[tuple[Instance, str, _Address]]:
    """Yield (instance, NIC name, address) for each address that a client's change adds to an instance's project."""
    after = tx.preview()
    if (new := after.get(INSTANCES, id)) is None:
        return
    old = tx.peek.get(INSTANCES, id)
    kept = _of_instance(tx.peek, id, old) if old and old.project == new.project else {}
    for address, nic in _of_instance(after, id, new).items():
        if address not in kept and address.value not in tx.generated:
            yield new, nic, address


def _devices(view: View, instance: Instance) -> Devices:
    """Return an instance's expanded devices, except for NICs on overlays, whose ports have unique addresses."""
    devices = devices_of(view, instance).items()
    return {name: device for name, device in devices if not is_on_overlay(view, device, instance.project)}


def _of_instance(view: View, id: str, instance: Instance) -> dict[_Address, str]:
    """Return the configured, generated and allocated addresses of an instance, each with the name of its NIC."""
    status = view.get(STATUS, id) or Status()
    found: dict[_Address, str] = {}
    for name, allocation in status.allocations.items():
        found |= dict.fromkeys(_of_nic({"network": allocation.network, **allocation.addresses}, ""), name)
    for name, device in _devices(view, instance).items():
        if device.get("type") == "nic":
            found |= dict.fromkeys(_of_nic(device, status.volatile.get(f"volatile.{name}.hwaddr", "")), name)
    return found


def _of_nic(nic: Mapping[str, str], generated_mac: str) -> Iterator[_Address]:
    if mac := nic.get("hwaddr") or generated_mac:
        yield _Address(mac.lower())
    for key in filter(nic.get, _IP_KEYS):
        is_routed = key.endswith(".routes") or nic.get("nictype") in ("routed", "ipvlan")
        for item in split_list(nic[key]):
            # The prefix length of an ipvlan address describes its link.
            if subnet := _subnet(item if key.endswith(".routes") else item.partition("/")[0]):
                yield _Address(subnet, "" if is_routed else nic.get("network") or nic.get("parent", ""))
                suffix = subnet.network_address.packed[8:]
                if suffix[3:5] == b"\xff\xfe":  # SLAAC gives this address to the NIC with the embedded MAC address.
                    yield _Address(bytes([suffix[0] ^ 2, *suffix[1:3], *suffix[5:]]).hex(":"))


@lru_cache(maxsize=1 << 15)
def _subnet(text: str) -> Subnet | None:
    """Parse an address or a subnet. Return None for other values, such as `none`."""
    with suppress(ValueError):
        return ip_network(text.partition("%")[0], strict=False)
    return None


class _SubnetCache:
    """The last result of `_instance_subnets`, so that a burst of requests scans the instances only once."""

    def __init__(self) -> None:
        self._tables: list[object] = []
        self._subnets = frozenset[Subnet]()

    def get(self, view: View) -> frozenset[Subnet]:
        names = (INSTANCES.name, PROFILES.name, NETWORKS.name, FORWARDS.name, LOAD_BALANCERS.name)
        tables: list[object] = [view.state.tables.get(name) for name in names]
        if list(map(id, tables)) != list(map(id, self._tables)):
            self._subnets = frozenset(filter(None, _instance_subnets(view)))
            self._tables = tables
        return self._subnets


_subnet_cache = _SubnetCache()


def destination_filter(view: View) -> DestinationFilter:
    """Return a filter for the addresses to which the daemon may connect on behalf of a restricted client.

    The filter rejects the addresses of members and instances.
    """
    hosts = (member.address.rpartition(":")[0].strip("[]") for member in members(view))
    return DestinationFilter(frozenset(filter(None, hosts)), _subnet_cache.get(view))


def _instance_subnets(view: View) -> Iterable[Subnet | None]:
    """Yield the subnets of managed networks, and the other addresses that are known to lead to an instance."""
    for id, network in view.all(NETWORKS):
        if network.type != OVERLAY:  # Hosts have no route to its subnets, which a restricted client may choose.
            yield from (_subnet(item) for key in _IP_KEYS for item in split_list(network.config.get(key, "")))
        yield from (_subnet(forward.listen_address) for _key, forward in view.all(FORWARDS, id))
        yield from map(_subnet, view.raw_records(LOAD_BALANCERS.name, id))
        if fan.is_fan(network.config):
            yield fan.overlay_of(network.config)
    for _id, instance in view.all(INSTANCES):
        for device in _devices(view, instance).values():
            if device.get("type") == "proxy" and device.get("bind", "host") == "host":
                yield _subnet(device.get("listen", "").partition(":")[2].rpartition(":")[0].strip("[]"))
            # An address on a managed network is in its subnet. Otherwise a client could block any server for all.
            elif device.get("type") == "nic":
                addresses = (address for address in _of_nic(device, "") if not view.find(NETWORKS.kind, address.scope))
                yield from (address.value for address in addresses if not isinstance(address.value, str))
