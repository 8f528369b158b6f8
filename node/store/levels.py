"""Negotiate the cluster schema version from the versions that the members support (raft/DESIGN.md, "Versions")."""

from lxdnode.node.members.records import MEMBERS
from lxdnode.node.store.documents import Draft, View
from lxdnode.raft.transaction import LEVEL


def common_level(view: View) -> int:
    """Return the highest schema version that all members support, including offline and joining members."""
    return min(one.knows for _id, one in view.all(MEMBERS) if one.phase != "removed")


def raise_level(draft: Draft) -> None:
    """Raise the cluster schema version to the highest that all members support. This is irreversible.

    If a member is downgraded concurrently, it updates its record and this transaction conflicts.
    """
    draft.level = max(draft.level, common_level(draft))


def newer(view: View, level: int) -> str:
    """Name a release that supports a schema version, based on what the members run, for use in error messages."""
    version = next((one.version for _id, one in view.all(MEMBERS) if one.knows >= level and one.version), "")
    return f"lxd-node {version}" if version else "a newer lxd-node"


def outdated(view: View, needed: int) -> str:
    """Return the error message for a write sent to a member that is too old for the cluster's schema version."""
    return (
        f"lxd-node on this member supports schema version {LEVEL}, but the cluster is at version {needed}: "
        f"nothing was changed, and this member's data is frozen at index {view.state.index}. Install "
        f"{newer(view, needed)} here, or use another member"
    )
