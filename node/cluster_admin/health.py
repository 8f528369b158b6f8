"""Determine this member's readiness, and log warnings about offline members, clock skew and a full disk.

The leader reports offline members and clock skew, and each member reports its own disk. Each change is logged once. No
cluster decision depends on the wall clock.
"""

from collections.abc import Mapping

import structlog
import trio

from lxdnode.node.members.db import name_of
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
MAX_CLOCK_SKEW = 1.0
"""Maximum tolerated clock skew in seconds. Certificates, expiry times and displayed timestamps depend on the clock."""
POLL_INTERVAL = 1.0
"""Seconds between health checks. They poll, because neither missed heartbeats nor clock drift produce an event."""


def unready_reason(node: Node, storage: Storage) -> str:
    """Return why this member cannot accept changes, or "" if it can. Untrusted clients get to see the text."""
    status = node.log.status()
    problems = {
        "shutting down": node.shutdown.is_set(),
        "not a cluster member": status.removed or status.superseded,
        "upgrade required": status.needs_level is not None,
        "no quorum": not status.has_quorum,
        "disk full": status.disk_full,
        "starting": not node.ready.is_set(),
        "storage pool failed": bool(storage.health.failures),
    }
    return next((reason for reason, applies in problems.items() if applies), "")


async def watch_presence(node: Node, raft: RaftNode) -> None:
    """On the leader, log when members go offline and come back, until cancelled.

    A new leader reports offline members again, because it writes to a different log file.
    """
    known: set[int] = set()
    while True:
        await raft.wait_for_peers()
        await raft.wait_until_leader()
        await trio.sleep(POLL_INTERVAL)
        threshold, ages = node.settings.number("cluster.offline_threshold"), raft.liveness()
        offline = {number for number, age in ages.items() if age > threshold}
        for number in offline - known:
            logger.warning("a member is offline", member=name_of(node.store.view(), number))
        for number in (known - offline) & ages.keys():
            logger.warning("a member is online again", member=name_of(node.store.view(), number))
        if offline != known:
            node.diagnostics_due.set()
        known = offline


async def watch_disk_space(raft: RaftNode) -> None:
    """Log a warning each time the disk that holds this member's database becomes full, until cancelled."""
    was_full = False
    while True:
        await trio.sleep(POLL_INTERVAL)
        is_full = raft.status().disk_full
        if is_full and not was_full:
            logger.warning(
                "no space left for the cluster database: free some space on the file system of the state directory"
            )
        was_full = is_full


async def watch_clocks(raft: RaftNode) -> None:
    """On the leader, log a warning each time a member's clock skew exceeds the limit, until cancelled."""
    known: set[int] = set()
    while True:
        await raft.wait_for_peers()
        await raft.wait_until_leader()
        await trio.sleep(POLL_INTERVAL)
        skewed = skewed_clocks(raft.skews())
        for number in skewed.keys() - known:
            name = name_of(View(raft.state), number)
            logger.warning("a member's clock is wrong", member=name, clock=f"{skewed[number]} the leader's")
        known = set(skewed)


def skewed_clocks(skews: Mapping[int, float]) -> dict[int, str]:
    """Return a description of the skew, by member ID, for each clock that differs too much from the leader's."""
    excessive = {number: skew for number, skew in skews.items() if abs(skew) > MAX_CLOCK_SKEW}
    return {number: f"{abs(skew):.1f} s {'ahead of' if skew > 0 else 'behind'}" for number, skew in excessive.items()}
