"""Derive a Raft simulation scenario from a seed: the cluster size, the faults and the final checks."""

from collections.abc import Collection
from contextlib import ExitStack
from unittest.mock import patch

from lxdnode.raft.consensus import install_snapshot, message_checks
from lxdnode.raft.storage import framing
from tests.harness.raft import leases
from tests.harness.raft.membership_churn import MembershipChurn
from tests.harness.raft.nemesis import Nemesis
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import increment_counter

MAX_VOTERS = 7
SECONDS = 7.0
CHUNK = 1024  # Bytes. Small enough that a snapshot transfer outlasts an election.

_OTHERS = ("pre_vote", "aligned", "fsync_before_vote", "fsync_before_ack", "ack_only_matched")
_MORE = ("fsync_before_commit", "read_index_quorum", "lost_votes_are_demoted", "startup_membership_check")
_COMMITS = ("commit_current_term_only", "commit_only_matched", "commit_removal_first")
_SNAPSHOTS = ("reject_missing_prefix", "continue_snapshot_transfer", "retain_log_for_transfer")
_DISKS = ("halt_on_fsync_failure", "reject_on_full_disk", "starts_renew", "torn_ends_are_cut", "holes_are_torn")
RULES = (*message_checks.NAMES, *_OTHERS, *_MORE, *_COMMITS, *_SNAPSHOTS, *_DISKS, *leases.RULES)
"""The names of the safety rules that `off` can disable."""


def run_scenario(
    seed: int,
    members: int | None = None,
    off: Collection[str] = (),
    *,
    only: Collection[str] = (),
    simple: bool = False,
) -> Simulation:
    """Run the scenario of a seed and check that the cluster recovers.

    Unless `simple` is set, a third of the seeds lose stores and another third also change the membership. In a tenth,
    syncs fail. In a quarter, the members hold leases and fail over a container. `only` restricts the kinds of fault.

    Raises:
        Broken: An invariant was violated.
        Diverged: A member's state diverged.
    """
    with ExitStack() as stack:
        stack.enter_context(patch.object(install_snapshot, "CHUNK", CHUNK))
        if "holes_are_torn" in off:
            stack.enter_context(patch.object(framing, "_lacks_sector", lambda data, offset: False))
        return _run_scenario(Simulation(seed, off=off), members, only, simple)


def _run_scenario(world: Simulation, members: int | None, only: Collection[str], simple: bool) -> Simulation:
    seed = world.seed
    failing = "fail_syncs" in only or (seed % 10 == 9 and not only)
    count = members or world.rng.choice([3, 3, 3, 5, 7])
    voters = min(count - 1 + count % 2, MAX_VOTERS)
    world.bootstrap(count, voters)
    has_leases = (seed % 4 == 2 and not only) or set(world.off) & set(leases.RULES)
    fail_owners = leases.Leases(world).fail_owners if has_leases else lambda: None
    if simple or seed % 3 == 0:
        Nemesis(world, failing=failing, only=only).run(SECONDS)
        fail_owners()
        _depend_on_lagging_voter(world)
        world.settle()
    else:
        turnover = MembershipChurn(world, voters)
        changing = turnover if seed % 3 == 1 and count < 10 else None
        Nemesis(world, damage=True, failing=failing, turnover=changing, only=only).run(SECONDS)
        fail_owners()
        world.settle(at_rest=lambda: not turnover.wanted)
    return world


def _depend_on_lagging_voter(world: Simulation) -> None:
    """Make the quorum depend on a lagging voter with a slow disk.

    Its snapshot transfer outlasts an election, and nothing can be committed until it completes.
    """
    world.end_faults()
    world.run(4.0)  # Let the faults in progress end.
    world.require(world.run(20.0, lambda: world.leader() is not None), "nobody leads")
    leader = world.leader()
    assert leader is not None
    voters = leader.running.journal.members.voters
    late, *spared = world.rng.sample([n for n in voters if n != leader.number], len(voters) // 2 + 1)
    world.kill(late)
    for _ in range(3 * world.limits.snapshot_entries):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "away"))
    for number in spared:
        world.kill(number)
    world.members[late].disk.slowness = 150.0
    world.start(late)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "back"), 60.0)
