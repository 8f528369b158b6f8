"""Negotiate the cluster schema version from the versions that the members support (raft/DESIGN.md, "Versions")."""

from lxdnode.node.errors import Invalid
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION


def common_schema_version(view: View) -> int:
    """Return the highest schema version that all members support, including offline and joining members."""
    return min(member.supported_schema_version for _id, member in view.all(MEMBERS) if member.phase != "removed")


def raise_schema_version(tx: Tx) -> None:
    """Raise the cluster schema version to the highest that all members support. This is irreversible.

    If a member is downgraded concurrently, it updates its record and this transaction conflicts.
    """
    tx.level = max(tx.level, common_schema_version(tx))


def require_schema_version(tx: Tx, level: int, feature: str) -> None:
    """Make a transaction require a schema version, because older members would misread what it writes.

    Args:
        feature: What needs the version, in the plural, for the error message.

    Raises:
        Invalid: Some members do not support the version yet.
    """
    if tx.level < level:
        raise_schema_version(tx)  # The leader may not have done so yet.
    if tx.level < level:
        members = (member for _id, member in tx.all(MEMBERS) if member.phase != "removed")
        older = sorted(member.name for member in members if member.supported_schema_version < level)
        raise Invalid(f"{feature} cannot be used until all cluster members are upgraded: upgrade {', '.join(older)}")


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
