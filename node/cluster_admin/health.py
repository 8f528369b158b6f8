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


async def watch_members(node: Node, raft: RaftNode) -> None:
    """On the leader, log when a member goes offline, comes back or has a wrong clock, until cancelled.

    A new leader reports these members again, because it writes to a different log file.
    """
    offline: set[int] = set()
    skewed: set[int] = set()
    while True:
        await raft.wait_for_peers()
        await raft.wait_until_leader()
        await trio.sleep(POLL_INTERVAL)
        offline = _log_offline_members(node, raft, offline)
        skewed = _log_wrong_clocks(raft, skewed)


def _log_offline_members(node: Node, raft: RaftNode, known: set[int]) -> set[int]:
    threshold = node.settings.number("cluster.offline_threshold")
    ages = raft.liveness()
    offline = {number for number, age in ages.items() if age > threshold}
    for number in offline - known:
        logger.warning("a member is offline", member=name_of(node.store.view(), number))
    for number in (known - offline) & ages.keys():
        logger.warning("a member is online again", member=name_of(node.store.view(), number))
    if offline != known:
        node.diagnostics_due.set()
    return offline


def _log_wrong_clocks(raft: RaftNode, known: set[int]) -> set[int]:
    skewed = skewed_clocks(raft.skews())
    for number in skewed.keys() - known:
        name = name_of(View(raft.state), number)
        logger.warning("a member's clock is wrong", member=name, clock=f"{skewed[number]} the leader's")
    return set(skewed)


async def watch_disk_space(raft: RaftNode) -> None:
    """Log a warning each time the disk that holds this member's database becomes full, until the Raft node stops."""
    while await raft.wait_until(lambda: raft.is_disk_full):
        logger.warning(
            "no space left for the cluster database: free some space on the file system of the state directory"
        )
        if not await raft.wait_until(lambda: not raft.is_disk_full):
            return
        await trio.sleep(POLL_INTERVAL)  # A disk that is nearly full can change its state with every write.


def skewed_clocks(skews: Mapping[int, float]) -> dict[int, str]:
    """Return a description of the skew, by member ID, for each clock that differs too much from the leader's."""
    excessive = {number: skew for number, skew in skews.items() if abs(skew) > MAX_CLOCK_SKEW}
    return {number: f"{abs(skew):.1f} s {'ahead of' if skew > 0 else 'behind'}" for number, skew in excessive.items()}
