"""Database records of load balancers, and of which member answers for each fixed address.

A fixed address is the listen address of a forward or load balancer on an overlay. Identifiers in the code call it an
external address. One member at a time answers for the address on the LAN. That member is called its holder.
"""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Literal, NamedTuple

from lxdnode.drivers.config import is_true
from lxdnode.drivers.network.external import balancing
from lxdnode.drivers.network.external.balancing import Backend, BalancedPort, Distribution
from lxdnode.drivers.network.forwards import Port
from lxdnode.node.records.networks import FORWARDS, NETWORKS, OTHER_PORTS, Forward, Network
from lxdnode.node.store.tables import Record, Table, View


class LoadBalancer(Record, frozen=True):
    """Database record of a load balancer, grouped by the ID of its overlay and keyed by its listen address."""

    listen_address: str = ""
    description: str = ""
    config: dict[str, str] = {}
    backends: list[Backend] = []
    ports: list[BalancedPort] = []


class Holding(Record, frozen=True):
    """Database record of the member that may answer for a fixed address, keyed by that address.

    The record stays after the forward or load balancer is deleted, until the holder has withdrawn the address.

    Attributes:
        network: ID of the overlay.
        member: ID of the holder, or 0. A member can make only itself the holder.
        is_leased: The holder's fence withdraws the address, so it is free once that member's lease has expired.
        applied: The `Service.revision` that is in effect on the holder, or 0 until it answers.
        target: ID of the member to which the address is to move, or 0.
        delay: Seconds for which a removed holder may still answer.
        rerouted_at: Unix time at which a holder that was cut off last passed the address on, or 0.
    """

    network: str = ""
    member: int = 0
    is_leased: bool = False
    applied: int = 0
    target: int = 0
    delay: float = 0.0
    rerouted_at: float = 0.0

    def vacated(self) -> "Holding":
        """Return a copy of this record in which no member has the address, and no move is pending."""
        return Holding(network=self.network, rerouted_at=self.rerouted_at)


class Reach(Record, frozen=True):
    """Database record of how a member could announce a fixed address, grouped by address and keyed by member ID.

    Attributes:
        interface: The host's interface in the address's subnet, or "".
        problem: Why the member cannot announce the address, as a phrase to follow the member's name, or "".
        is_own: The address is configured on the host, so no member may announce it.
        gateway: The state of the default gateway on that interface, or "" until it has been probed. The state
            `resolves` means that the gateway answers ARP or neighbour solicitations, but no ping.
        unreachable: IDs of the members that do not answer through the overlay, among those of the backends and the
            holder.
    """

    interface: str = ""
    problem: str = ""
    is_own: bool = False
    gateway: Literal["", "missing", "answers", "resolves", "silent"] = ""
    unreachable: tuple[int, ...] = ()


LOAD_BALANCERS = Table("network_load_balancers", LoadBalancer)
HOLDINGS = Table("external_addresses", Holding)
REACH = Table("external_address_reach", Reach)


class Service(NamedTuple):
    """The forward or load balancer of a fixed address. `revision` is the log index of its last change."""

    network: Network
    record: Forward | LoadBalancer
    revision: int

    @property
    def address(self) -> str:
        """The listen address."""
        return self.record.listen_address

    @property
    def type(self) -> str:
        """`forward` or `load-balancer`."""
        return "forward" if isinstance(self.record, Forward) else "load-balancer"

    @property
    def is_probed(self) -> bool:
        """Whether the backends have health checks."""
        return is_true(self.record.config.get("healthcheck"))

    @property
    def target_addresses(self) -> set[str]:
        """The target addresses of the forward or load balancer, in canonical form."""
        record = self.record
        if isinstance(record, Forward):
            given = {record.for_driver.default_target, *(port.target_address for port in record.ports)} - {""}
        else:
            used = {name for port in record.ports for name in port.target_backend}
            given = {backend.target_address for backend in record.backends if backend.name in used}
        return {str(ip_address(address)) for address in given}

    def distribution(self) -> Distribution:
        """Return how the traffic is distributed over all targets, including the unhealthy ones."""
        record = self.record
        if isinstance(record, Forward):
            return Distribution(self.address, record.for_driver.default_target, [[port] for port in record.ports])
        choices = balancing.choices_of(record.ports, record.backends)
        return Distribution(self.address, "", balancing.by_single_port(choices) if self.is_probed else choices)


def find_service(view: View, address: str) -> Service | None:
    """Return the forward or load balancer of a fixed address in canonical form, or None."""
    holding = view.get(HOLDINGS, address)
    if holding is None or (network := view.get(NETWORKS, holding.network)) is None:
        return None
    if balancer := view.get(LOAD_BALANCERS, address, holding.network):
        return Service(network, balancer, view.revision(LOAD_BALANCERS, address, holding.network))
    key = Forward(listen_address=address).key
    forward = view.get(FORWARDS, key, holding.network)
    return Service(network, forward, view.revision(FORWARDS, key, holding.network)) if forward else None


def services(view: View) -> Iterator[Service]:
    """Yield the forwards and load balancers of all overlays."""
    return filter(None, (find_service(view, address) for address, _holding in view.all(HOLDINGS)))


def binding_reference(key: str) -> str:
    """Return the key under which the database's reference index lists the forwards that target an instance.

    `key` is the instance's ID or UUID.
    """
    return f"bound:{key}"


def bound_forwards(view: View, key: str) -> list[tuple[str, Forward]]:
    """Return the ID of the overlay and the record of each forward that is indexed under an instance's ID or UUID."""
    found = []
    for user in view.users(binding_reference(key)):
        address = user.partition(":")[2]
        network = holding_of(view, address).network
        if record := view.get(FORWARDS, Forward(listen_address=address).key, network):
            found.append((network, record))
    return found


class FixedAddress(NamedTuple):
    """The part of a forward that is bound to one instance.

    Attributes:
        is_default: The instance gets all traffic that matches no port entry of the forward.
        ports: The port entries that are bound to the instance.
        target_address: The instance's address on the overlay, or "" if the forward cannot reach the instance now.
    """

    service: Service
    is_default: bool
    ports: list[Port]
    target_address: str


def fixed_addresses(view: View, instance: str) -> list[FixedAddress]:
    """Return the fixed addresses that lead to the instance with the ID `instance`, sorted by address.

    This uses an index, and does not scan the forwards.
    """
    found = []
    for _network, record in bound_forwards(view, instance):
        keys = [key for key, binding in record.bindings.items() if binding.instance == instance]
        if service := find_service(view, record.listen_address):
            ports = [port for port in record.ports if port.key in keys]
            found.append(FixedAddress(service, OTHER_PORTS in keys, ports, record.targets[keys[0]].address))
    return found


def holding_of(view: View, address: str) -> Holding:
    """Return the record of which member answers for a fixed address, or an empty record if there is none."""
    return view.get(HOLDINGS, address) or Holding()


def has_leased_addresses(view: View, member: int) -> bool:
    """Return whether a member has a fixed address that it must give up when its failover lease runs out."""
    return any(holding.member == member and holding.is_leased for _address, holding in view.all(HOLDINGS))
