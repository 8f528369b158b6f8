"""Registry of the daemon's services, built at startup and used by the API handlers."""

from dataclasses import dataclass

from lxdnode.node.acme.renewal import Acme
from lxdnode.node.auth.password_logins import PasswordLogins
from lxdnode.node.cluster_admin.leave import ClusterLeave
from lxdnode.node.cluster_admin.membership import Membership
from lxdnode.node.cluster_admin.orphans import Orphans
from lxdnode.node.cluster_admin.recovery import Recovery
from lxdnode.node.diagnostics.warnings import Warnings
from lxdnode.node.history.history import History
from lxdnode.node.images.auto_update import ImageUpdater
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.images import Images
from lxdnode.node.images.replication import ImageReplicator
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.metrics.collector import Metrics
from lxdnode.node.networks.external.holder import ExternalAddresses
from lxdnode.node.networks.manager import Networks
from lxdnode.node.notifications.notifier import Notifier
from lxdnode.node.offsite_backups.manager import Offsite
from lxdnode.node.operations.event_forwarding import EventForwarder
from lxdnode.node.operations.events import Events
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.environment import HostInfo
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage


@dataclass(frozen=True)
class Services:
    """All services of the daemon. `node` is the state that they share."""

    node: Node
    host_info: HostInfo
    events: Events
    event_forwarder: EventForwarder
    history: History
    metrics: Metrics
    configuration: Configuration
    endpoints: Endpoints
    acme: Acme
    images: Images
    downloads: Downloads
    updates: ImageUpdater
    image_replicator: ImageReplicator
    storage: Storage
    networks: Networks
    external_addresses: ExternalAddresses
    instances: InstanceManager
    cluster: Membership
    cluster_leave: ClusterLeave
    recovery: Recovery
    warnings: Warnings
    notifier: Notifier
    orphans: Orphans
    offsite: Offsite
    password_logins: PasswordLogins
