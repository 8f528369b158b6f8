"""Registry of the daemon's services, built at startup and used by the API handlers."""

from dataclasses import dataclass

from lxdnode.node.cluster.departure import Departure
from lxdnode.node.cluster.membership import Membership
from lxdnode.node.cluster.recovery import Recovery
from lxdnode.node.cluster.unknown import Unknown
from lxdnode.node.containers.containers import Containers
from lxdnode.node.history.history import History
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.images import Images
from lxdnode.node.images.updates import Updates
from lxdnode.node.networks.networks import Networks
from lxdnode.node.node import Node
from lxdnode.node.operations.events import Events
from lxdnode.node.operations.feeds import Feeds
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.description import Facts
from lxdnode.node.server.endpoints import Endpoints
from lxdnode.node.storage.storage import Storage


@dataclass(frozen=True)
class Parts:
    """All services of the daemon. `node` is the state that they share."""

    node: Node
    facts: Facts
    events: Events
    feeds: Feeds
    history: History
    configuration: Configuration
    endpoints: Endpoints
    images: Images
    downloads: Downloads
    updates: Updates
    storage: Storage
    networks: Networks
    containers: Containers
    cluster: Membership
    departure: Departure
    recovery: Recovery
    unknown: Unknown
