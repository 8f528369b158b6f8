"""Derive a Raft simulation scenario from a seed: the cluster size, the faults and the final checks."""

from collections.abc import Collection
from contextlib import ExitStack
from unittest.mock import patch

from lxdnode.raft import framing, guard, transfer
from tests.harness.changes import raise_counter
from tests.harness.simulation import World
from tests.harness.storm import Storm
from tests.harness.turnover import Turnover

MOST_VOTERS = 7
SECONDS = 7.0
CHUNK = 1024  # Bytes. Small enough that a snapshot transfer outlasts an election.

_OTHERS = ("pre_vote", "aligned", "votes_are_durable", "acks_are_durable", "answer_what_was_compared")
_MORE = ("own_entries_are_durable", "reads_are_confirmed", "lost_votes_are_demoted", "starts_hear_the_others")
_COMMITS = ("own_terms_commit", "commit_what_was_compared", "removals_are_committed")
_SNAPSHOTS = ("who_lacks_the_log_answers", "transfers_go_on", "the_log_waits")
_DISKS = ("failed_syncs_end", "full_disks_refuse", "starts_renew", "torn_ends_are_cut", "holes_are_torn")
RULES = (*guard.NAMES, *_OTHERS, *_MORE, *_COMMITS, *_SNAPSHOTS, *_DISKS)
"""The names of the safety rules that `off` can disable."""


def weather(
    seed: int,
    members: int | None = None,
    off: Collection[str] = (),
    *,
    only: Collection[str] = (),
    simple: bool = False,
) -> World:
    """Run the scenario of a seed and check that the cluster recovers.

    Unless `simple` is set, a third of the seeds lose stores and another third also change the membership. In a tenth,
    syncs fail. `only` restricts the kinds of fault.

    Raises:
        Broken: An invariant was violated.
        Diverged: A member's state diverged.
    """
    with ExitStack() as stack:
        stack.enter_context(patch.object(transfer, "CHUNK", CHUNK))
        if "holes_are_torn" in off:
            stack.enter_context(patch.object(framing, "_lacks_sector", lambda data, offset: False))
        return _weather(World(seed, off=off), members, only, simple)


def _weather(world: World, members: int | None, only: Collection[str], simple: bool) -> World:
    seed = world.seed
    failing = "fail_syncs" in only or (seed % 10 == 9 and not only)
    count = members or world.chance.choice([3, 3, 3, 5, 7])
    voters = min(count - 1 + count % 2, MOST_VOTERS)
    world.found(count, voters)
    if simple or seed % 3 == 0:
        Storm(world, failing=failing, only=only).rage(SECONDS)
        _lean_on_one(world)
        world.settle()
    else:
        turnover = Turnover(world, voters)
        changing = turnover if seed % 3 == 1 and count < 10 else None
        Storm(world, damage=True, failing=failing, turnover=changing, only=only).rage(SECONDS)
        world.settle(at_rest=lambda: not turnover.wanted)
    return world


def _lean_on_one(world: World) -> None:
    """Make the quorum depend on a lagging voter with a slow disk.

    Its snapshot transfer outlasts an election, and nothing can be committed until it completes.
    """
    world.mend()
    world.run(4.0)  # Let the faults in progress end.
    world.require(world.run(20.0, lambda: world.leader() is not None), "nobody leads")
    leader = world.leader()
    assert leader is not None
    voters = leader.running.journal.members.voters
    late, *spared = world.chance.sample([n for n in voters if n != leader.number], len(voters) // 2 + 1)
    world.kill(late)
    for _ in range(3 * world.limits.snapshot_entries):
        world.commit(leader.number, raise_counter(leader.running.state, leader.number, "away"))
    for number in spared:
        world.kill(number)
    world.members[late].disk.slowness = 150.0
    world.start(late)
    world.commit(leader.number, raise_counter(leader.running.state, leader.number, "back"), 60.0)
