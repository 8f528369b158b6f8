"""Transaction functions that allocate addresses to NICs with an IP filter and no static address.

The filter must know the address before the guest asks for one, so it is chosen here and becomes a static lease. It is
stored in `Status`, not in a `volatile.*` key, because LXD refuses a backup with an unknown volatile key."""

from collections.abc import Iterator, Mapping

import msgspec

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS, with_implied
from lxdnode.drivers.network.allocation import NONE, DhcpServer
from lxdnode.node.networks import used_by
from lxdnode.node.records.instances import INSTANCES, STATUS, Allocation, Expanded, Status, expand
from lxdnode.node.store.tables import CLAIMS, Tx, View

_CLAIMS = "ip"
"""Claim group that prevents concurrent allocation of the same address. Claims are named `NETWORK/ADDRESS`."""


def nics_needing_addresses(instance: Expanded) -> Iterator[tuple[used_by.Nic, list[str]]]:
    """Yield each bridged NIC that has IP filtering but no static address, with its unset address keys."""
    for nic in used_by.nics_of(instance):
        device = with_implied(instance.devices[nic.device])
        keys = [key for key, switch in IP_FILTERS.items() if is_true(device.get(switch)) and not device.get(key)]
        if keys and nic.type == "bridged":
            yield nic, keys


def allocate(tx: Tx, id: str, servers: Mapping[str, DhcpServer], *, in_use: bool) -> None:
    """Allocate IP addresses to an instance's IP-filtered NICs, replacing any that became unusable.

    Args:
        servers: The DHCP servers of the instance's managed networks on this member, by name.
        in_use: The guest is running with its addresses, so it keeps them while they are in the DHCP range.

    Raises:
        DriverError: A network has no free address.
    """
    instance = expand(tx, id)
    allocations: dict[str, Allocation] = {}
    for nic, keys in nics_needing_addresses(instance):
        if (server := servers.get(nic.parent)) is None:
            continue  # An unmanaged bridge. The NIC fails to start and says why.
        old = instance.status.allocations.get(nic.device)
        previous = old.addresses if old and old.network == nic.parent else {}
        addresses = {}
        for key in keys:
            address = previous.get(key, "")
            if derived := server.derived_address(key, nic.hwaddr):
                address = derived
            elif not (in_use and server.is_in_range(key, address)):
                address = server.choose(key, nic.hwaddr, address, _used_addresses(tx.peek, nic, allocations))
            addresses[key] = address
        allocations[nic.device] = Allocation(network=nic.parent, addresses=addresses)
    if allocations != instance.status.allocations:
        release(tx, id, instance.status)
        for name in _claim_names(allocations):
            # A SLAAC address is taken if a copy has the same MAC address. The start checks for that conflict.
            if tx.get(CLAIMS, name, _CLAIMS) is None:
                tx.claim(_CLAIMS, name, INSTANCES.reference(id))
        tx.put(STATUS, id, msgspec.structs.replace(instance.status, allocations=allocations))


def release(tx: Tx, id: str, status: Status) -> None:
    """Release the addresses that were allocated to an instance."""
    for name in _claim_names(status.allocations):
        claim = tx.get(CLAIMS, name, _CLAIMS)
        if claim is not None and claim.owner == INSTANCES.reference(id):
            tx.release(_CLAIMS, name)


def _claim_names(allocations: Mapping[str, Allocation]) -> list[str]:
    pairs = (
        (allocation.network, address)
        for allocation in allocations.values()
        for address in allocation.addresses.values()
    )
    return [f"{network}/{address}" for network, address in pairs if address != NONE]


def _used_addresses(view: View, own: used_by.Nic, chosen: Mapping[str, Allocation]) -> set[str]:
    """Return the IP addresses that other NICs use on the same network as the NIC `own`.

    Args:
        chosen: Allocations just made for the same instance, which are not stored yet.
    """
    taken: set[str] = set()
    for id, _instance in view.all(INSTANCES):
        instance = expand(view, id)
        is_own = instance.qualified_name == own.instance
        nics = [nic for nic in used_by.nics_of(instance) if nic.parent == own.parent]
        taken.update(
            address for nic in nics if not (is_own and nic.device == own.device) for address in (nic.ipv4, nic.ipv6)
        )
        # Also those of a filter that is turned off: the address stays claimed until the next allocation.
        allocations = (chosen if is_own else instance.status.allocations).values()
        taken.update(
            address
            for allocation in allocations
            if allocation.network == own.parent
            for address in allocation.addresses.values()
        )
    return taken
