"""Database records of managed networks."""

from lxdnode.drivers.network.keys import NETWORK
from lxdnode.node.cluster_resources.records import ClusterResource, ErrorMessages, ResourceType
from lxdnode.node.store.tables import Table


class Network(ClusterResource, frozen=True):
    """Database record of a managed bridge, keyed by network ID."""


KIND = "network"
NETWORKS = Table("networks", Network, KIND)
NOUN = ResourceType(
    NETWORKS,
    KIND,
    NETWORK,
    ErrorMessages(
        already_defined="The network already defined on node {member}",
        not_pending="network is not in pending state",
        not_defined_on_members="Network not defined on nodes: {members}",
        already_exists="The network already exists",
    ),
)
