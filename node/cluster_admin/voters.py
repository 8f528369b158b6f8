"""On the leader, maintain the configured number of reachable Raft voters, one membership change at a time."""

import math
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.cluster_admin.remove_member import MemberRemovals
from lxdnode.node.errors import NodeError
from lxdnode.node.members.db import find_member
from lxdnode.node.members.members import voter_traits
from lxdnode.node.records.members import MEMBERS, Member, is_witness
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.consensus import membership
from lxdnode.raft.errors import RaftError
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

POLL_INTERVAL = 0.5
"""Seconds between checks while no member record changes. No event signals that a member has stayed offline, and a new
leader must first hear from the others.
"""
REPLACE_AFTER = 10.0
"""Seconds without contact after which a voter is replaced. A restart must not cost a member its vote."""
PROMOTE_WITHIN = 1.0
"""Maximum seconds since the last contact with a non-voter for it to be promoted."""
PROBE_TIMEOUT = 5.0
"""Seconds within which the required voters must persist a probe entry before a voter change."""
JOIN_TIMEOUT = 60.0
"""Seconds without contact after which a joining server is discarded."""
WITNESS_LEADS_FOR = 10.0
"""Seconds for which all voters must be healthy before a witness passes the leadership on."""
HAND_OVER_TIMEOUT = 5.0
"""Seconds for which a shutdown waits for the member's replacement as a voter."""
AUTHOR, REQUEST = "leader", "voters"


async def run(node: Node, removals: MemberRemovals, raft: RaftNode) -> None:
    """Adjust the set of voters while this member is the leader, until cancelled."""
    async with raft.watch(MEMBERS.name) as changes:
        needed_at = trio.current_time()
        while True:
            if not raft.is_leader:
                await raft.wait_until_leader()
                needed_at = trio.current_time()
            is_standalone = not raft.has_peers and len(node.store.view().raw_records(MEMBERS.name, "")) < 2
            with trio.move_on_after(math.inf if is_standalone else POLL_INTERVAL):
                await anext(changes)
            try:
                await _step(node, raft)
                await _expire_stalled_joins(node, removals, raft)
                if not _is_dispensable_witness(node, raft):
                    needed_at = trio.current_time()
                elif trio.current_time() - needed_at > WITNESS_LEADS_FOR:
                    await raft.transfer_leadership()
                    needed_at = trio.current_time()
            except (NodeError, RaftError) as error:
                # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to change voters", error=str(error))


def _is_dispensable_witness(node: Node, raft: RaftNode) -> bool:
    """Return whether this member is a witness, which may be slow, and another voter could lead a healthy cluster."""
    view = node.store.view()
    if not is_witness(view, node.member):
        return False
    voters = set(raft.status().members.voters)
    healthy = _online_members(raft) - raft.stuck_members() - node.members.stopping()
    return voters <= healthy and not all(is_witness(view, number) for number in voters)


async def hand_over(node: Node) -> None:
    """Announce the host's shutdown, and wait briefly until a spare member, if any, replaces this member as a voter."""

    def is_done() -> bool:
        if not node.log.is_report_spread():  # The next host to shut down would still count on this one for a quorum.
            return False
        voters = node.log.status().members.voters
        spares = node.members.reachable() - node.members.stopping() - set(voters)
        # An even number of voters means that the spare has been promoted, and a demotion follows.
        return node.member not in voters or (not spares and len(voters) % 2 == 1)

    node.members.announce_shutdown()
    if len(node.log.status().members.voters) > 1:
        with trio.move_on_after(HAND_OVER_TIMEOUT):
            await node.log.wait_until(lambda: is_done() or bool(node.log.status().missing))


async def _step(node: Node, raft: RaftNode) -> None:
    """Apply all pending voter changes back to back.

    Between two promotions the number of voters is even, which raises the quorum without tolerating more failures.
    """
    is_probed = False
    while (change := _plan(node, raft)) is not None:
        if isinstance(change, membership.TransferLeadership):
            await raft.transfer_leadership()
            break
        if not _has_majority(raft, change):
            break
        if is_probed:
            rule = partial(_apply_vote_change, change=change, planned_on=dict(node.store.view().all(MEMBERS)))
            await node.store.transact(rule, requestor=AUTHOR, request=REQUEST)
        else:
            await _probe_disks(node, raft, change)
            is_probed = True


async def _expire_stalled_joins(node: Node, removals: MemberRemovals, raft: RaftNode) -> None:
    for number in [number for number, age in raft.liveness().items() if age > JOIN_TIMEOUT]:
        if (member := find_member(node.store.view(), number)) and member.phase == "joining":
            await node.store.transact(partial(removals.discard_join, number=number), requestor=AUTHOR, request=REQUEST)


def _plan(node: Node, raft: RaftNode) -> membership.VoteChange | membership.TransferLeadership | None:
    """Return the next step toward the desired voters.

    A member must be connected and recently heard from to be promoted, because promoting a dead one could lose quorum.
    An existing voter may be offline briefly for a restart. A member that cannot write to its disk, or whose host is
    shutting down, counts as offline.
    """
    status, ages = raft.status(), raft.liveness()
    recent_voters = {number for number in status.members.voters if ages.get(number, REPLACE_AFTER) < REPLACE_AFTER}
    stopping = node.members.stopping() if len(status.members.voters) > 1 else set()
    return membership.plan_voter_change(
        raft.state,
        node.settings.number("cluster.max_voters"),
        (_online_members(raft) | recent_voters) - raft.stuck_members() - stopping,
        raft.caught_up_members(),
        node.member,
        voter_traits(View(raft.state)),
    )


def _online_members(raft: RaftNode) -> set[int]:
    """Return this member and the connected members that were heard from very recently."""
    ages = raft.liveness()
    recently_seen = {number for number in raft.status().connected if ages.get(number, PROMOTE_WITHIN) < PROMOTE_WITHIN}
    return recently_seen | {raft.identity.member}


def _has_majority(raft: RaftNode, change: membership.VoteChange) -> bool:
    """Return whether a majority of the voters after a change would be online and up to date.

    A voter that has just failed must first return or be demoted. So must one that has not persisted the last membership
    change: a member with a full disk still sends heartbeats.
    """
    status, changed = raft.status(), raft.state.group_revision(MEMBERS.name, "")
    after = set(status.members.voters) ^ {change.member}
    ready = [number for number in after & _online_members(raft) if status.held.get(number, 0) >= changed]
    return raft.is_leader and 2 * len(ready) > len(after)


async def _probe_disks(node: Node, raft: RaftNode, change: membership.VoteChange) -> None:
    """Commit a no-op write and wait until the voters that a change depends on have persisted it.

    In an idle cluster a member with a full disk looks up to date. It would first fail on the change itself, which takes
    effect immediately.
    """
    await node.store.transact(partial(_touch, number=change.member), requestor=AUTHOR, request=REQUEST)
    with trio.move_on_after(PROBE_TIMEOUT):
        while raft.is_leader and not _has_majority(raft, change):  # noqa: ASYNC110 - acknowledgements make no event
            await trio.sleep(0.01)


def _touch(tx: Tx, number: int) -> None:
    if (member := find_member(tx, number)) is not None:
        tx.put(MEMBERS, str(number), member)


def _apply_vote_change(tx: Tx, change: membership.VoteChange, planned_on: dict[str, Member]) -> None:
    """Promote a member to Raft voter or demote it, unless the member records have changed since planning.

    Args:
        planned_on: The member records on which the change was planned. With any other records, it may be unsafe.
    """
    if dict(tx.all(MEMBERS)) == planned_on:
        id = str(change.member)
        tx.put(MEMBERS, id, msgspec.structs.replace(planned_on[id], voter=change.voter))
