"""Collect the database and member status shown by `lxd-node cluster status` and `lxd-node cluster list`."""

from collections.abc import Iterator
from typing import Any

from lxdnode.node.failover.leftovers import true_orphans
from lxdnode.node.members import db as member_db
from lxdnode.node.members.members import daemon_version
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.tls import keypair
from lxdnode.raft.histogram import BOUNDS


async def describe(node: Node, storage: Storage) -> dict[str, Any]:
    """Return the cluster status using only local state, so that it works when no other member responds."""
    view, status = node.store.view(), node.log.status()
    voters = status.members.voters
    return {
        "leader": member_db.name_of(view, status.leader) if status.leader else "",
        "store": {
            "term": status.term,
            "applied": status.applied,
            "commit": status.commit,
            "level": view.state.level,
        },
        "excluded": node.store.exclusion_reason,
        "raft": {
            "voters": [member_db.name_of(view, number) for number in voters],
            "learners": [member_db.name_of(view, number) for number in status.members.learners],
            "may_fail": node.members.failure_tolerance(),
        },
        "missing": [member_db.name_of(view, number) for number in status.missing],
        "members": list(_members(node, status.applied)),
        "unknown": await _orphan_paths(node, storage),
        "lateness": {"bounds": BOUNDS, "counts": node.log.loop_lag.counts},
    }


def summary(node: Node) -> dict[str, Any]:
    """Return the leader, the quorum and the members that do not respond, as this member sees them."""
    view, status, reachable = node.store.view(), node.log.status(), node.members.reachable()
    return {
        "leader": member_db.name_of(view, status.leader) if status.leader else "",
        "has_quorum": status.has_quorum,
        "may_fail": node.members.failure_tolerance(),
        "missing": [member_db.name_of(view, number) for number in status.missing],
        "offline": [member.name for member in member_db.members(view) if member.number not in reachable],
    }


async def _orphan_paths(node: Node, storage: Storage) -> list[str]:
    """Return the paths of this member's orphaned volumes, which another member checks before it deletes a pool."""
    try:
        orphans = await true_orphans(node, storage.local_orphans)
        return [str(storage.driver(pool).path(volume)) for pool, volume in orphans]
    except OSError:  # The rest of the status matters most when a disk is failing. The diagnostics report the error.
        return []


def _members(node: Node, applied: int) -> Iterator[dict[str, Any]]:
    ages, skews, reports = node.log.liveness(), node.log.skews(), node.log.reports()
    for _id, member in node.store.view().all(MEMBERS):
        if member.phase != "removed":
            yield {
                "name": member.name,
                "role": node.members.role(member),
                "phase": member.phase,
                "version": daemon_version(member, reports).version,
                "heartbeat_age": round(ages.get(member.number, -1.0), 1),
                "clock_skew": round(skews[member.number], 3) if member.number in skews else None,
                "certificate": keypair.validity(member.certificate),
                "applied": applied if member.number == node.member else None,
            }
