"""Keeps the voters as many and as reachable as wanted: one step at a time, made by whoever leads.

Owns when to look and the transaction; which step is next is `raft/membership.py`'s."""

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
"""Seconds between two looks, when no member's document changes: liveness is a clock's matter, there is no event for a
member that stays away, and who leads has to hear the others first."""
REPLACE_AFTER = 10.0
"""Seconds after which a voter that is not heard is replaced; a restart must not cost it its vote."""
PROMOTE_WITHIN = 1.0
"""Seconds within which a spare must have been heard to get a vote."""
TRY_LIMIT = 5.0
"""Seconds in which the disks of the needed voters must take an entry, before a vote changes."""
JOIN_LIMIT = 60.0
"""Seconds after which a join whose server is not heard is forgotten."""
AUTHOR, REQUEST = "leader", "voters"


async def keep(node: Node, removals: Removals, own: Log) -> None:
    """Makes the next change whenever this member leads, until cancelled."""
    async with own.watch(MEMBERS.name) as changes:
        while True:
            await own.leading()
            with trio.move_on_after(LOOK):
                await anext(changes)
            try:
                await _step(node, own)
                await _forget_silent_joins(node, removals, own)
            except (NodeError, LogError) as error:
                # The lead or the quorum was lost meanwhile: who leads next goes on.
                logger.info("voters not changed", error=str(error))


async def _step(node: Node, own: Log) -> None:
    """Makes the changes that are due, one right after the other: between two promotions an even number votes, and the
    loss of one member more than before would cost the quorum."""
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
    """How many voters are wanted, who is there, and who holds the log. Who shall get a vote must be linked and heard
    just now: a vote for one that has just died would cost the quorum. Who has one may be away for a restart. One whose
    disk takes nothing is as good as away."""
    status, ages = own.status(), own.liveness()
    patient = {number for number in status.members.voters if ages.get(number, REPLACE_AFTER) < REPLACE_AFTER}
    return (
        node.settings.number("cluster.max_voters"),
        (_present(own) | patient) - own.stuck_members(),
        own.caught_up_members(),
    )


def _present(own: Log) -> set[int]:
    """This member, and those that are linked and were heard just now."""
    ages = own.liveness()
    heard = {number for number in own.status().connected if ages.get(number, PROMOTE_WITHIN) < PROMOTE_WITHIN}
    return heard | {own.identity.member}


def _has_majority(own: Log, change: membership.VoteChange) -> bool:
    """Whether most of those who vote after a change are there. One that has just failed must come back, or lose its
    vote, first. So must one whose disk lacks the last change of members: a full one is heard all the same."""
    status, changed = own.status(), own.state.group_revision(MEMBERS.name, "")
    after = set(status.members.voters) ^ {change.member}
    ready = [number for number in after & _present(own) if status.held.get(number, 0) >= changed]
    return own.is_leader and 2 * len(ready) > len(after)


async def _try_disks(node: Node, own: Log, change: membership.VoteChange) -> None:
    """Writes a member's document as it is, and waits for the disks that the change needs. In a quiet cluster a full one
    lacks nothing, and would first fail at the change, which is in force at once."""
    await node.store.transact(partial(_touch, number=change.member), author=AUTHOR, request=REQUEST)
    with trio.move_on_after(TRY_LIMIT):
        while own.is_leader and not _has_majority(own, change):  # noqa: ASYNC110 - acknowledgements make no event
            await trio.sleep(0.01)


def _touch(draft: Draft, number: int) -> None:
    if (found := find_member(draft, number)) is not None:
        draft.put(MEMBERS, str(number), found)


def _vote(draft: Draft, change: membership.VoteChange, planned_on: dict[str, Member]) -> None:
    """Nothing once a member has changed: the step may be the wrong one then, or have no majority."""
    if dict(draft.all(MEMBERS)) == planned_on:
        id = str(change.member)
        draft.put(MEMBERS, id, msgspec.structs.replace(planned_on[id], voter=change.voter))
