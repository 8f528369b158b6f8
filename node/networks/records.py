"""Database records of managed networks."""

from lxdnode.drivers.network import forwards
from lxdnode.drivers.network.acl import Rule
from lxdnode.drivers.network.keys import ANY_TYPE
from lxdnode.node.cluster_resources.records import ClusterResource, ErrorMessages, ResourceType
from lxdnode.node.store.tables import Record, Table, View

_INHERITED_KEYS = ("parent", "mtu", "vlan", "maas.subnet.ipv4", "maas.subnet.ipv6")


class Network(ClusterResource, frozen=True):
    """Database record of a managed network, keyed by network ID.

    Attributes:
        type: `bridge`, or `macvlan` or `physical`, which only provide settings for NICs.
    """

    type: str = "bridge"

    def nic_settings(self, member: int) -> dict[str, str]:
        """Return the keys that a NIC on a member inherits if its `network` key names this network."""
        inherited = {key: value for key, value in self.config_for(member).items() if key in _INHERITED_KEYS}
        return inherited if self.type == "bridge" else {"nictype": self.type, "parent": "", **inherited}


class Acl(Record, frozen=True):
    """Database record of a network ACL, keyed by its ID."""

    name: str = ""
    description: str = ""
    ingress: list[Rule] = []
    egress: list[Rule] = []
    config: dict[str, str] = {}


class Forward(Record, frozen=True):
    """Database record of a network forward on the member with the ID `member`, grouped by network ID."""

    listen_address: str = ""
    member: int = 0
    description: str = ""
    config: dict[str, str] = {}
    ports: list[forwards.Port] = []

    @property
    def key(self) -> str:
        """The record's key within its group."""
        return f"{self.listen_address} {self.member}"

    @property
    def for_driver(self) -> forwards.Forward:
        """The settings that the firewall needs."""
        return forwards.Forward(self.listen_address, self.config.get(forwards.DEFAULT_TARGET, ""), self.ports)


class FanLease(Record, frozen=True):
    """A DHCP lease on a fan network: the ID of its container, and the host name in the lease file."""

    container: str
    hostname: str


class FanLeases(Record, frozen=True):
    """Database record of the leases that a member's containers have on the fan network, keyed by member ID."""

    by_address: dict[str, FanLease] = {}


FAN_LEASES = Table("fan_leases", FanLeases)
ACLS = Table("network_acls", Acl, "network_acl")
FORWARDS = Table("network_forwards", Forward)

KIND = "network"
NETWORKS = Table("networks", Network, KIND)
NOUN = ResourceType(
    NETWORKS,
    KIND,
    ANY_TYPE,
    ErrorMessages(
        already_defined='The network is already defined on member "{member}"',
        not_pending="Network is not in pending state",
        not_defined_on_members="Network not defined on nodes: {members}",
        already_exists="The network already exists",
    ),
)


def find_network(view: View, name: str) -> Network | None:
    """Return the managed network with the given name, or None."""
    id = view.find(KIND, name) if name else None
    return view.get(NETWORKS, id) if id else None


def find_bridge(view: View, name: str) -> Network | None:
    """Return the managed network with the given name if it is a bridge, or else None."""
    network = find_network(view, name)
    return network if network and network.type == "bridge" else None
