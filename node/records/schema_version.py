"""Negotiate the cluster schema version from the versions that the members support (raft/DESIGN.md, "Versions")."""

from pathlib import Path

from lxdnode.node.errors import Invalid
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft import recovery
from lxdnode.raft.fsm.transaction import OLDEST_SCHEMA_VERSION, SCHEMA_VERSION
from lxdnode.raft.storage.framing import CorruptionError


def check_not_too_old(level: int, source: str) -> None:
    """Raise Invalid if a database is too old to be used. `level` is 0 if it is empty, and `source` names it."""
    if 0 < level < OLDEST_SCHEMA_VERSION:
        raise Invalid(
            f"{source} has schema version {level}, but this version of lxd-node needs at least "
            f"{OLDEST_SCHEMA_VERSION}. Nothing was changed. Export the instances and volumes with the older lxd-node, "
            "and import them into a server that starts with an empty state directory"
        )


def check_stored_version(path: Path) -> None:
    """Raise Invalid if the database in the Raft directory `path` is too old to be used. This blocks, and only reads.

    A missing or damaged database passes, because the caller finds that out when it opens the database.
    """
    try:
        level = recovery.stored_schema_version(path)
    except (CorruptionError, OSError):
        return
    check_not_too_old(level, f"The database in {path}")


def common_schema_version(view: View) -> int:
    """Return the highest schema version that all members support, including offline and joining members."""
    return min(member.level for _id, member in view.all(MEMBERS) if member.phase != "removed")


def raise_schema_version(tx: Tx) -> None:
    """Raise the cluster schema version to the highest that all members support. This is irreversible.

    If a member is downgraded concurrently, it updates its record and this transaction conflicts.
    """
    tx.level = max(tx.level, common_schema_version(tx))


def required_release(view: View, level: int) -> str:
    """Name a release that supports a schema version, based on what the members run, for use in error messages."""
    version = next(
        (member.version for _id, member in view.all(MEMBERS) if member.level >= level and member.version),
        "",
    )
    return f"lxd-node {version}" if version else "a newer lxd-node"


def outdated_message(view: View, needed: int) -> str:
    """Return the error message for a write sent to a member that is too old for the cluster's schema version."""
    return (
        f"lxd-node on this member is too old: it supports schema version {SCHEMA_VERSION}, but the cluster is at "
        f"version {needed}. Nothing was changed, and this member's database has stopped at index {view.state.index}. "
        f"Install {required_release(view, needed)} here, or use another member"
    )
