"""On the leader, maintain the configured number of reachable Raft voters, one membership change at a time."""

from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.cluster.removals import Removals
from lxdnode.node.errors import NodeError
from lxdnode.node.members.records import MEMBERS, Member
from lxdnode.node.members.rules import find_member
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft
from lxdnode.raft import membership
from lxdnode.raft.errors import LogError
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

LOOK = 0.5
"""Seconds between checks while no member record changes. No event signals that a member has stayed offline, and a new
leader must first hear from the others.
"""
REPLACE_AFTER = 10.0
"""Seconds without contact after which a voter is replaced. A restart must not cost a member its vote."""
PROMOTE_WITHIN = 1.0
"""Maximum seconds since the last contact with a non-voter for it to be promoted."""
TRY_LIMIT = 5.0
"""Seconds within which the required voters must persist a probe entry before a voter change."""
JOIN_LIMIT = 60.0
"""Seconds without contact after which a joining server is discarded."""
AUTHOR, REQUEST = "leader", "voters"


async def keep(node: Node, removals: Removals, own: Log) -> None:
    """Adjust the set of voters while this member is the leader, until cancelled."""
    async with own.watch(MEMBERS.name) as changes:
        while True:
            await own.leading()
            with trio.move_on_after(LOOK):
                await anext(changes)
            try:
                await _step(node, own)
                await _forget_silent_joins(node, removals, own)
            except (NodeError, LogError) as error:
                # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to change voters", error=str(error))


async def _step(node: Node, own: Log) -> None:
    """Apply all pending voter changes back to back.

    Between two promotions the number of voters is even, which raises the quorum without tolerating more failures.
    """
    is_tried = False
    while (change := membership.plan(own.state, *_situation(node, own), node.member)) is not None:
        if isinstance(change, membership.HandOver):
            await own.hand_over()
            break
        if not _has_majority(own, change):
            break
        if is_tried:
            rule = partial(_vote, change=change, planned_on=dict(node.store.view().all(MEMBERS)))
            await node.store.transact(rule, author=AUTHOR, request=REQUEST)
        else:
            await _try_disks(node, own, change)
            is_tried = True


async def _forget_silent_joins(node: Node, removals: Removals, own: Log) -> None:
    for number in [number for number, age in own.liveness().items() if age > JOIN_LIMIT]:
        if (found := find_member(node.store.view(), number)) and found.phase == "joining":
            await node.store.transact(partial(removals.forget_join, number=number), author=AUTHOR, request=REQUEST)


def _situation(node: Node, own: Log) -> tuple[int, set[int], frozenset[int]]:
    """Return the desired number of voters, the available members, and the members whose log is caught up.

    A member must be connected and recently heard from to be promoted, because promoting a dead one could lose quorum.
    An existing voter may be offline briefly for a restart. A member that cannot write to its disk counts as offline.
    """
    status, ages = own.status(), own.liveness()
    patient = {number for number in status.members.voters if ages.get(number, REPLACE_AFTER) < REPLACE_AFTER}
    return (
        node.settings.number("cluster.max_voters"),
        (_present(own) | patient) - own.stuck_members(),
        own.caught_up_members(),
    )


def _present(own: Log) -> set[int]:
    """Return this member and the connected members that were heard from very recently."""
    ages = own.liveness()
    heard = {number for number in own.status().connected if ages.get(number, PROMOTE_WITHIN) < PROMOTE_WITHIN}
    return heard | {own.identity.member}


def _has_majority(own: Log, change: membership.VoteChange) -> bool:
    """Return whether a majority of the voters after a change would be online and up to date.

    A voter that has just failed must first return or be demoted. So must one that has not persisted the last membership
    change: a member with a full disk still sends heartbeats.
    """
    status, changed = own.status(), own.state.group_revision(MEMBERS.name, "")
    after = set(status.members.voters) ^ {change.member}
    ready = [number for number in after & _present(own) if status.held.get(number, 0) >= changed]
    return own.is_leader and 2 * len(ready) > len(after)


async def _try_disks(node: Node, own: Log, change: membership.VoteChange) -> None:
    """Commit a no-op write and wait until the voters that a change depends on have persisted it.

    In an idle cluster a member with a full disk looks up to date. It would first fail on the change itself, which takes
    effect immediately.
    """
    await node.store.transact(partial(_touch, number=change.member), author=AUTHOR, request=REQUEST)
    with trio.move_on_after(TRY_LIMIT):
        while own.is_leader and not _has_majority(own, change):  # noqa: ASYNC110 - acknowledgements make no event
            await trio.sleep(0.01)


def _touch(draft: Draft, number: int) -> None:
    if (found := find_member(draft, number)) is not None:
        draft.put(MEMBERS, str(number), found)


def _vote(draft: Draft, change: membership.VoteChange, planned_on: dict[str, Member]) -> None:
    """Promote or demote a member, unless any member record has changed since the plan, which may then be unsafe."""
    if dict(draft.all(MEMBERS)) == planned_on:
        id = str(change.member)
        draft.put(MEMBERS, id, msgspec.structs.replace(planned_on[id], voter=change.voter))
