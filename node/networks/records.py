"""Database records of managed networks."""

from lxdnode.drivers.network.keys import NETWORK
from lxdnode.node.definitions.records import Definition, Noun, Words
from lxdnode.node.store.documents import Table


class Network(Definition, frozen=True):
    """Database record of a managed bridge, keyed by network ID."""


KIND = "network"
NETWORKS = Table("networks", Network, KIND)
NOUN = Noun(
    NETWORKS,
    KIND,
    NETWORK,
    Words(
        twice="The network already defined on node {member}",
        not_pending="network is not in pending state",
        missing="Network not defined on nodes: {members}",
        taken="The network already exists",
    ),
)
