"""Negotiate the cluster schema version from the versions that the members support (raft/DESIGN.md, "Versions")."""

from enum import Enum

from lxdnode.node.errors import Invalid
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION

OLDEST_SCHEMA_VERSION = 4
"""The oldest schema version of a database that can be read."""
FIRST_RELEASED_SCHEMA_VERSION = 7
"""The schema version of release 0.1.0. Daemons with an older one are refused as peers."""
UPGRADE_TOGETHER = "Stop lxd-node on all members, upgrade all of them, and then start them again"


class Feature(Enum):
    """What older members would misread: the schema version that it needs, and its name in the plural."""

    ACME = 6, "ACME certificates"
    APPLICATIONS = 6, "Application containers"
    AUTORESTARTS = 6, "Automatic restarts"
    BUDGETS = 5, "Project limits for records and logs"
    CERTIFICATE_DESCRIPTIONS = 6, "Descriptions of certificates"
    DISK_SOURCES = 6, "Disks with a tmpfs or a path in a volume"
    GUEST_API_KEYS = 6, "The security.guestapi keys"
    HANDOVERS = 5, "Failovers of single containers"
    HEALTH_CHECKS = 6, "Health checks and image updates of instances"
    HELD_ALLOCATIONS = 5, "Held allocations"
    IDENTITIES = 6, "Identities and groups"
    INITIAL_OWNERS = 6, "Initial owners of volumes"
    INITIAL_VOLUME_KEYS = 6, "The initial.* keys of root disks"
    LONG_NAMES = 5, "Names that have a dot or more than 63 characters, including the project's,"
    NAMESERVERS = 5, "DNS servers in dns.nameservers"
    NIC_ACLS = 5, "ACLs on NICs"
    NOTIFICATIONS = 6, "Notifications"
    OFFSITE_BACKUPS = 6, "Off-site backups"
    OVERLAYS = 5, "Overlay networks"
    PLACEMENT_GROUPS = 5, "Placement groups"
    PLANNED_MOVES = 5, "Moves with volumes or replicas"
    POOL_LIMITS = 5, "Project limits and restrictions for storage pools"
    PROJECT_NETWORKS = 5, "Networks in projects"
    REQUIRED_FILTERS = 5, "Required IP filters"
    SINGLE_SIGN_ON = 6, "OIDC logins"
    SSH_KEYS = 6, "SSH keys in cloud-init.ssh-keys"
    STABLE_ETAGS = 6, "ETags that a restart of the instance does not change"
    START_PROTECTION = 6, "Instances with security.protection.start"
    SYSINFO = 6, "Intercepted sysinfo calls"
    TRASH = 6, "Retention periods for deleted instances and volumes"
    VIRTUAL_MACHINES = 6, "Virtual machines"

    def __init__(self, level: int, plural: str) -> None:
        self.level = level
        self.plural = plural


def check_not_too_old(level: int, source: str) -> None:
    """Raise Invalid if a database is too old to upgrade. `level` is 0 if it is empty, and `source` names it."""
    if 0 < level < OLDEST_SCHEMA_VERSION:
        raise Invalid(
            f"{source} has schema version {level}, but this version of lxd-node needs at least "
            f"{OLDEST_SCHEMA_VERSION}. Nothing was changed. Export the instances with the version that wrote it, and "
            "import them into a new server"
        )


def unreleased_peer_message(peer: str, remedy: str = UPGRADE_TOGETHER) -> str:
    """Return the error message that refuses a daemon from before release 0.1.0. `peer` is its subject."""
    return (
        f"{peer} runs a development version of lxd-node from before release 0.1.0, which cannot share a cluster with "
        f"later versions. {remedy}"
    )


def common_schema_version(view: View) -> int:
    """Return the highest schema version that all members support, including offline and joining members."""
    return min(member.supported_schema_version for _id, member in view.all(MEMBERS) if member.phase != "removed")


def raise_schema_version(tx: Tx) -> None:
    """Raise the cluster schema version to the highest that all members support. This is irreversible.

    If a member is downgraded concurrently, it updates its record and this transaction conflicts.
    """
    tx.level = max(tx.level, common_schema_version(tx))


def require_schema_version(tx: Tx, feature: Feature) -> None:
    """Make a transaction require a schema version, because older members would misread what it writes.

    Raises:
        Invalid: Some members do not support the version yet.
    """
    level = feature.level
    if tx.level < level:
        raise_schema_version(tx)  # The leader may not have done so yet.
    if tx.level < level:
        members = (member for _id, member in tx.all(MEMBERS) if member.phase != "removed")
        older = sorted(member.name for member in members if member.supported_schema_version < level)
        raise Invalid(
            f"{feature.plural} cannot be used until all cluster members are upgraded: upgrade {', '.join(older)}"
        )


def required_release(view: View, level: int) -> str:
    """Name a release that supports a schema version, based on what the members run, for use in error messages."""
    version = next(
        (
            member.version
            for _id, member in view.all(MEMBERS)
            if member.supported_schema_version >= level and member.version
        ),
        "",
    )
    return f"lxd-node {version}" if version else "a newer lxd-node"


def outdated_message(view: View, needed: int) -> str:
    """Return the error message for a write sent to a member that is too old for the cluster's schema version."""
    return (
        f"lxd-node on this member supports schema version {SCHEMA_VERSION}, but the cluster is at version {needed}: "
        f"nothing was changed, and this member's data is frozen at index {view.state.index}. Install "
        f"{required_release(view, needed)} here, or use another member"
    )
