"""Keep two running instances from using the same IP or MAC address on one bridge.

Stopped instances may share an address, as a copy does with its original. The one that runs first holds it."""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from weakref import WeakKeyDictionary

import msgspec
import structlog

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import fan, keys
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import ip_allocations
from lxdnode.node.instances.config import validation
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.networks import db as network_db
from lxdnode.node.networks import used_by
from lxdnode.node.networks.manager import Networks
from lxdnode.node.records.instances import INSTANCES, RUNNING, STATUS, Expanded, expand
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)
Addresses = Mapping[tuple[str, str], used_by.Nic]
"""Maps (bridge, IP or MAC address) to the NIC that has the address."""


class AddressGuard:
    """Allocates and reserves the addresses of this member's instances.

    Conflicts are raised as DriverError, like any other failure to start a device."""

    def __init__(
        self, node: Node, networks: Networks, reports: StatusWriter, live: Mapping[str, InstanceHandle]
    ) -> None:
        self._node = node
        self._networks = networks
        self._reports = reports
        self._live = live
        self._reserved: list[tuple[str, Addresses]] = []
        """(instance ID, addresses) for each start or device change in progress."""
        self._attached = WeakKeyDictionary[InstanceHandle, tuple[dict[str, AttachedDevice], Addresses]]()
        """The addresses of each running instance, with the attached devices that they were derived from."""

    def held(self) -> dict[tuple[str, str], str]:
        """Return the ID of the instance that uses each address on this member, keyed by (bridge, IP or MAC address)."""
        return {address: id for id, addresses in self._holders() for address in addresses}

    def _holders(self) -> list[tuple[str, Addresses]]:
        # Use the attached NICs, not the configured ones: a profile can give an instance an address that it never gets.
        return [*((id, self._attached_addresses(live)) for id, live in self._live.items()), *self._reserved]

    def _attached_addresses(self, live: InstanceHandle) -> Addresses:
        """Return a running instance's addresses. They are remembered, because each start checks all instances."""
        known = self._attached.get(live)
        if known is None or known[0] != live.attached_devices:
            known = self._attached[live] = dict(live.attached_devices), _addresses(_attached_nics(live))
        return known[1]

    async def allocate(self, id: str, *, in_use: bool) -> Expanded:
        """Allocate IP addresses to an instance's IP-filtered NICs, and return the updated instance.

        A quorum is needed only if an address changes.

        Args:
            in_use: The instance is running with its addresses, so it keeps them while they are in the DHCP range.
        """
        instance = expand(self._node.store.view(), id)
        await self._networks.check_not_leased(instance)
        names = {nic.parent for nic, _keys in ip_allocations.nics_needing_addresses(instance)}
        if not names:
            return instance
        servers = {name: server for name in names if (server := await self._networks.dhcp_server(name))}

        def allocate(tx: Tx) -> bool:
            ip_allocations.allocate(tx, id, servers, in_use=in_use)
            return not tx.is_empty

        if await self._node.store.evaluate(allocate):
            await self._reports.transact(
                f"allocate addresses for instance {instance.qualified_name}", allocate, pure=True
            )
        return expand(self._node.store.view(), id)

    def check_start(self, instance: Expanded) -> None:
        """Raise NodeError or DriverError if an instance could not start with its addresses now."""
        validation.check_start(self._node.store.view(), instance)
        self._check(instance, _addresses(used_by.nics_of(instance)))

    @asynccontextmanager
    async def starting(self, instance: Expanded) -> AsyncIterator[None]:
        """Reserve an instance's addresses while it starts."""
        validation.check_start(self._node.store.view(), instance)
        for reason in validation.unserved_addresses(self._node.store.view(), instance):
            logger.warning("static address has no effect", instance=instance.qualified_name, reason=reason)
        wanted = _addresses(used_by.nics_of(instance))
        with self._reserve(instance, wanted):
            conflicts = dict(self._remote_conflicts(instance, wanted))
            if not conflicts or instance_db.is_running(self._node.store.view(), instance.id):
                yield
                return
            try:
                announce = partial(_announce_start, id=instance.id, wanted=wanted, conflicts=conflicts)
                await self._reports.transact(f"reserve the addresses of instance {instance.qualified_name}", announce)
                yield
            except Exception:
                await self._reports.report_exited(instance.id)
                raise

    @contextmanager
    def changing(self, instance: Expanded, live: InstanceHandle) -> Iterator[None]:
        """Reserve the addresses that a running instance gains while its devices change."""
        present = self._attached_addresses(live)
        wanted = _addresses(used_by.nics_of(instance))
        with self._reserve(instance, {address: nic for address, nic in wanted.items() if address not in present}):
            yield

    @contextmanager
    def _reserve(self, instance: Expanded, wanted: Addresses) -> Iterator[None]:
        # No await between the check and the reservation, so only one of two concurrent starts passes.
        self._check(instance, wanted)
        self._reserved.append(reservation := (instance.id, wanted))
        try:
            yield
        finally:
            self._reserved.remove(reservation)

    def _check(self, instance: Expanded, wanted: Addresses) -> None:
        if not wanted:
            return
        for id, addresses in self._holders():
            if id != instance.id:
                _check_no_overlap(wanted, addresses)
        for id, addresses in self._remote_conflicts(instance, wanted):
            if instance_db.is_running(self._node.store.view(), id):
                _check_no_overlap(wanted, addresses)

    def _remote_conflicts(self, instance: Expanded, wanted: Addresses) -> Iterator[tuple[str, Addresses]]:
        """Yield other members' instances that have an address in `wanted` on a network spanning members."""
        view = self._node.store.view()
        shared = {address for address in wanted if _spans_members(view, address[0])}
        if shared:
            for id, record in view.all(INSTANCES):
                if record.member != self._node.member and id != instance.id:
                    addresses = _addresses(used_by.nics_of(expand(view, id)))
                    if overlap := {address: nic for address, nic in addresses.items() if address in shared}:
                        yield id, overlap


def _announce_start(tx: Tx, id: str, wanted: Addresses, conflicts: Mapping[str, Addresses]) -> None:
    """Record an instance as running before it starts, unless an instance with a conflicting address is running.

    If two members try this at once, one gets a transaction conflict and then sees the other's instance running. A
    separate claim was rejected because it would need its own cleanup after a crash.
    """
    for other_instance, addresses in conflicts.items():
        if instance_db.is_running(tx, other_instance):
            _check_no_overlap(wanted, addresses)
    tx.put(STATUS, id, msgspec.structs.replace(expand(tx, id).status, state=RUNNING))


def _check_no_overlap(wanted: Addresses, held: Addresses) -> None:
    for key, nic in wanted.items():
        if key in held:
            kind = "MAC" if key[1] == nic.hwaddr else "IP"
            project, name = split_qualified(held[key].instance)
            holder = name if project == split_qualified(nic.instance)[0] else "an instance in another project"
            raise DriverError(
                f'Failed start validation for device "{nic.device}": {kind} address "{key[1]}" already defined on '
                f"another NIC, of {holder}. Stop that instance or change the address"
            )


def _addresses(nics: Iterable[used_by.Nic]) -> Addresses:
    bridged = (nic for nic in nics if nic.type == "bridged")
    return {(nic.parent, address): nic for nic in bridged for address in (nic.ipv4, nic.ipv6, nic.hwaddr) if address}


def _attached_nics(live: InstanceHandle) -> Iterator[used_by.Nic]:
    for name, plugged in live.attached_devices.items():
        for part in plugged.parts:
            if not isinstance(part, Nic) or part.namespace:  # The database keeps the addresses on an overlay unique.
                continue
            if nic := used_by.describe(live.running.name, name, plugged.entry, part.hwaddr):
                yield nic


def _spans_members(view: View, bridge: str) -> bool:
    """Return whether the bridges of this name on different members may be one network segment."""
    id = network_db.find_id(view, bridge)
    network = view.get(NETWORKS, id) if id else None
    if network is None:
        return True  # An unmanaged bridge usually leads to the LAN.
    has_uplink = any(part.config.get("bridge.external_interfaces") for part in network.parts.values())
    return has_uplink or fan.is_fan(network.config) or bool(keys.tunnels(network.config))
