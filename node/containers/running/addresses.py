"""Keep two running containers from using the same IP or MAC address on one bridge.

Stopped containers may share an address, as a copy does with its original. The one that runs first holds it."""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import fan, keys
from lxdnode.drivers.runtime.configure import Nic
from lxdnode.node.containers import allocations, configuration, rules
from lxdnode.node.containers.records import CONTAINERS, RUNNING, STATUS, Expanded, expand
from lxdnode.node.containers.running.live import Live
from lxdnode.node.containers.running.reports import Reports
from lxdnode.node.networks import rules as network_rules
from lxdnode.node.networks import users
from lxdnode.node.networks.networks import Networks
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft, View

logger = structlog.get_logger(__name__)
Addresses = Mapping[tuple[str, str], users.Nic]
"""Maps (bridge, IP or MAC address) to the NIC that has the address."""


class AddressGuard:
    """Allocates and reserves the addresses of this member's containers.

    Conflicts are raised as DriverError, like any other failure to start a device."""

    def __init__(self, node: Node, networks: Networks, reports: Reports, live: Mapping[str, Live]) -> None:
        self._node = node
        self._networks = networks
        self._reports = reports
        self._live = live
        self._reserved: list[tuple[str, Addresses]] = []
        """(container ID, addresses) for each start or device change in progress."""

    def held(self) -> dict[tuple[str, str], str]:
        """Return the ID of the container that holds each (bridge, address) on this member."""
        return {address: id for id, addresses in self._holders() for address in addresses}

    def _holders(self) -> list[tuple[str, Addresses]]:
        # Use the attached NICs, not the configured ones: a profile can give a container an address that it never gets.
        return [*((id, _addresses(_plugged_nics(live))) for id, live in self._live.items()), *self._reserved]

    async def allocate(self, id: str, *, in_use: bool) -> Expanded:
        """Allocate the addresses that a container's IP filters need, and return the container.

        A quorum is needed only if an address changes. For `in_use`, see `allocations.allocate`."""
        found = expand(self._node.store.view(), id)
        names = {nic.parent for nic, _keys in allocations.requests(found)}
        if not names:
            return found
        servers = {name: server for name in names if (server := await self._networks.dhcp_server(name))}
        allocate = partial(allocations.allocate, id=id, servers=servers, in_use=in_use)
        allocate(draft := Draft(self._node.log.state))
        if not draft.is_empty:
            await self._reports.transact(f"allocate addresses for container {found.name}", allocate)
        return expand(self._node.store.view(), id)

    def check_start(self, found: Expanded) -> None:
        """Raise NodeError or DriverError if a container could not start with its addresses now."""
        configuration.check_start(self._node.store.view(), found)
        self._check(found, _addresses(users.nics_of(found)))

    @asynccontextmanager
    async def starting(self, found: Expanded) -> AsyncIterator[None]:
        """Reserve a container's addresses while it starts."""
        configuration.check_start(self._node.store.view(), found)
        for reason in configuration.unserved_addresses(self._node.store.view(), found):
            logger.warning("static address has no effect", container=found.name, reason=reason)
        wanted = _addresses(users.nics_of(found))
        with self._reserve(found, wanted):
            rivals = dict(self._rivals(found, wanted))
            if not rivals or rules.is_running(self._node.store.view(), found.id):
                yield
                return
            try:
                announce = partial(_announce_start, id=found.id, wanted=wanted, rivals=rivals)
                await self._reports.transact(f"reserve the addresses of container {found.name}", announce)
                yield
            except Exception:
                await self._reports.tell_gone(found.id)
                raise

    @contextmanager
    def changing(self, found: Expanded, live: Live) -> Iterator[None]:
        """Reserve the addresses that a running container gains while its devices change."""
        present = _addresses(_plugged_nics(live))
        wanted = _addresses(users.nics_of(found))
        with self._reserve(found, {address: nic for address, nic in wanted.items() if address not in present}):
            yield

    @contextmanager
    def _reserve(self, found: Expanded, wanted: Addresses) -> Iterator[None]:
        # No await between the check and the reservation, so only one of two concurrent starts passes.
        self._check(found, wanted)
        self._reserved.append(reservation := (found.id, wanted))
        try:
            yield
        finally:
            self._reserved.remove(reservation)

    def _check(self, found: Expanded, wanted: Addresses) -> None:
        if not wanted:
            return
        for id, addresses in self._holders():
            if id != found.id:
                _refuse_overlap(wanted, addresses)
        for id, addresses in self._rivals(found, wanted):
            if rules.is_running(self._node.store.view(), id):
                _refuse_overlap(wanted, addresses)

    def _rivals(self, found: Expanded, wanted: Addresses) -> Iterator[tuple[str, Addresses]]:
        """Yield the containers of other members that have one of these addresses on a network that spans members."""
        view = self._node.store.view()
        shared = {address for address in wanted if _spans_members(view, address[0])}
        for id, container in view.all(CONTAINERS) if shared else ():
            if container.member != self._node.member and id != found.id:
                addresses = _addresses(users.nics_of(expand(view, id)))
                if overlap := {address: nic for address, nic in addresses.items() if address in shared}:
                    yield id, overlap


def _announce_start(draft: Draft, id: str, wanted: Addresses, rivals: Mapping[str, Addresses]) -> None:
    """Record a container as running before it starts, unless a container with a conflicting address is running.

    If two members try this at once, one gets a transaction conflict and then sees the other's container running. A
    separate claim was rejected because it would need its own cleanup after a crash.
    """
    for rival, addresses in rivals.items():
        if rules.is_running(draft, rival):
            _refuse_overlap(wanted, addresses)
    draft.put(STATUS, id, msgspec.structs.replace(expand(draft, id).status, state=RUNNING))


def _refuse_overlap(wanted: Addresses, held: Addresses) -> None:
    for key, nic in wanted.items():
        if key in held:
            kind = "MAC" if key[1] == nic.hwaddr else "IP"
            raise DriverError(
                f'Failed start validation for device "{nic.device}": {kind} address "{key[1]}" already defined on '
                f"another NIC, of {held[key].container}. Stop that container or change the address"
            )


def _addresses(nics: Iterable[users.Nic]) -> Addresses:
    bridged = (nic for nic in nics if nic.type == "bridged")
    return {(nic.parent, address): nic for nic in bridged for address in (nic.ipv4, nic.ipv6, nic.hwaddr) if address}


def _plugged_nics(live: Live) -> Iterator[users.Nic]:
    for name, plugged in live.plugged.items():
        for part in plugged.parts:
            if isinstance(part, Nic) and (nic := users.describe(live.running.name, name, plugged.entry, part.hwaddr)):
                yield nic


def _spans_members(view: View, bridge: str) -> bool:
    """Return whether the bridges of this name on different members may be one network segment."""
    id = network_rules.find_id(view, bridge)
    network = view.get(NETWORKS, id) if id else None
    if network is None:
        return True  # An unmanaged bridge usually leads to the LAN.
    has_uplink = any(part.config.get("bridge.external_interfaces") for part in network.parts.values())
    return has_uplink or fan.is_fan(network.config) or bool(keys.tunnels(network.config))
