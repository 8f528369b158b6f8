"""Measure leader traffic, election time and commit latency of a simulated cluster by size."""

from collections import Counter
from dataclasses import dataclass
from statistics import median

import msgspec

from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.storage.compaction import Limits
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import increment_counter

DELAY = (0.0002, 0.0008)  # One-way delay in seconds: a switched network plus event loop latency.
SYNC = (0.0004, 0.002)
MAX_VOTERS = 7
COMMITS = 50


@dataclass(frozen=True)
class Scale:
    """Results for one cluster size. Traffic is the idle leader's per second; times are simulated milliseconds."""

    members: int
    voters: int
    sent: float
    received: float
    kilobytes: float
    election: float
    commit: float
    worst_commit: float

    def __str__(self) -> str:
        return (
            f"| {self.members} | {self.voters} | {self.sent:.0f} | {self.received:.0f} | {self.kilobytes:.1f} "
            f"| {self.election:.0f} | {self.commit:.1f} | {self.worst_commit:.1f} |"
        )


def measure(members: int) -> Scale:
    """Measure an idle cluster, then sequential writes through random members, then five leader failovers."""
    voters = min(members - 1 + members % 2, MAX_VOTERS)
    world = Simulation(seed=members, limits=Limits())
    world.delay = DELAY
    world.disk_delay = lambda disk: world.rng.uniform(*SYNC)  # type: ignore[method-assign]
    world.bootstrap(members, voters)
    assert world.run(10, lambda: world.leader() is not None), "no leader was elected"
    world.run(2)
    sent, received, size = _idle(world, 10)
    commits = sorted(_commit(world) for _ in range(COMMITS))
    elections = [_election(world) for _ in range(5)]
    return Scale(members, voters, sent, received, size, median(elections), median(commits), commits[-1])


def _idle(world: Simulation, seconds: float) -> tuple[float, float, float]:
    leader = world.leader()
    assert leader is not None
    counts: Counter[str] = Counter()
    transmit = world.transmit

    def counted(sender: int, to: int, message: Message) -> None:
        if leader.number in (sender, to):
            counts["sent" if sender == leader.number else "received"] += 1
            counts["bytes"] += len(msgspec.msgpack.encode(message)) + 4
        transmit(sender, to, message)

    world.transmit = counted  # type: ignore[method-assign]
    world.run(seconds)
    world.transmit = transmit  # type: ignore[method-assign]
    return counts["sent"] / seconds, counts["received"] / seconds, counts["bytes"] / seconds / 1000


def _commit(world: Simulation) -> float:
    number = world.rng.choice(list(world.members))
    change = increment_counter(world.members[number].running.state, number, "scale")
    started = world.now
    call = world.propose(number, change)
    assert world.run(5, lambda: bool(call.results)), "the proposal has no result"
    return (world.now - started) * 1000


def _election(world: Simulation) -> float:
    """Return the milliseconds from killing the leader to the next leader's first commit."""
    leader = world.leader()
    assert leader is not None
    world.kill(leader.number)
    started = world.now
    next_one = lambda: (result := world.leader()) is not None and result.running.core.has_committed_in_term  # noqa: E731
    assert world.run(20, next_one), "no new leader was elected"
    took = (world.now - started) * 1000
    world.start(leader.number)
    world.run(3)
    return took
