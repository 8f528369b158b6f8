"""Replication of large transactions on a 100 Mbit/s network with head-of-line blocking."""

from collections import defaultdict, deque

import msgspec
import pytest

from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.fsm.transaction import Put
from lxdnode.raft.storage.compaction import Limits
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import transaction

pytestmark = pytest.mark.slow

RATE, PACKET = 12e6, 8192


class BandwidthLimitedSimulation(Simulation):
    """A simulation in which a member's links share its bandwidth round-robin, one packet at a time."""

    def __init__(self, members: int) -> None:
        super().__init__(1, Limits())
        self._cables: dict[int, dict[int, deque[tuple[int, Message | None]]]] = defaultdict(dict)
        self.slow_disk = 0.0
        self.bootstrap(members, voters=3)
        self.run(3)

    def transmit(self, sender: int, to: int, message: Message) -> None:
        if not self._cables[sender]:
            self.after(0, lambda: self._send_packet(sender))
        full, rest = divmod(len(msgspec.msgpack.encode(message)), PACKET)
        self._cables[sender].setdefault(to, deque()).extend([*[(PACKET, None)] * full, (rest, message)])

    def _send_packet(self, sender: int) -> None:
        cable = self._cables[sender]
        packets = cable.pop(to := next(iter(cable)))
        size, message = packets.popleft()
        if message is not None:
            super().transmit(sender, to, message)
        if packets:
            cable[to] = packets
        if cable:
            self.after(size / RATE, lambda: self._send_packet(sender))

    def commits(self, count: int, size: int, seconds: float, asked: int = 0) -> bool:
        """Return whether `count` concurrent transactions proposed on a follower complete within `seconds`."""
        leader = self.leader()
        assert leader is not None
        follower = asked or leader.number % 3 + 1
        puts = [Put("texts", "", str(number), bytes(size)) for number in range(count)]
        changes = [transaction(leader.running.state, follower, writes=(put,)) for put in puts]
        calls = [self.propose(follower, change, seconds) for change in changes]
        return self.run(seconds, lambda: all(call.outcome for call in calls))


def test_learners_do_not_delay_large_entry_to_voters() -> None:
    """Regression: the voters received nothing for two seconds and kept electing new leaders."""
    world = BandwidthLimitedSimulation(50)
    leaders = dict(world.leaders)
    assert world.commits(1, 500_000, seconds=5)
    assert world.run(5, lambda: all(one.running.state.get("texts", "", "0") for one in world.members.values()))
    assert world.leaders == leaders


def test_resent_proposals_do_not_saturate_link_to_leader() -> None:
    """Regression: acknowledgements queued behind resent proposals, which stalled replication and caused
    more resends.
    """
    assert BandwidthLimitedSimulation(3).commits(20, 400_000, seconds=5)


def test_large_proposal_from_learner_is_logged_once() -> None:
    """Regression: the learner resent the proposal while the entry was in transit, producing a second large entry."""
    world = BandwidthLimitedSimulation(50)
    leaders = dict(world.leaders)
    assert world.commits(1, 500_000, seconds=5, asked=50)
    world.run(1)
    assert world.leaders == leaders
    assert sum(len(command) > 500_000 for command in world.committed.values()) == 1


def test_proposal_is_resent_on_reconnect_despite_backoff() -> None:
    world = Simulation(1)
    leader = world.bootstrap_with_leader(3)
    follower = leader.number % 3 + 1
    world.run(1)
    world.cut_one_way(follower, leader.number)
    call = world.propose(follower, transaction(leader.running.state, follower, writes=(Put("t", "", "n", b""),)))
    world.run(1.1)
    world.break_link(follower, leader.number, None)
    world.heal()
    assert world.run(0.3, lambda: bool(call.outcome))


def test_retry_is_answered_on_follower_with_hung_disk() -> None:
    """The leader assumes that the entry is still in transit and does not log another."""
    world = Simulation(1)
    leader = world.bootstrap_with_leader(3)
    follower = leader.number % 3 + 1
    world.run(1)
    world.members[follower].disk.slowness = 1e6
    change = transaction(leader.running.state, follower, writes=(Put("t", "", "n", b""),))
    assert world.commit(follower, change, seconds=1) == world.commit(follower, change, seconds=1)


@pytest.mark.release
def test_follower_commits_more_large_proposals_than_link_can_queue() -> None:
    """Regression: all were sent at once, ahead of the acknowledgements, and client retries sustained the congestion."""
    assert BandwidthLimitedSimulation(3).commits(80, 500_000, seconds=10)


def test_new_leader_sends_missing_entries_once_to_distant_voter() -> None:
    """Regression: each rejected append triggered another 2 MB, and nothing was committed until all copies arrived."""
    world = BandwidthLimitedSimulation(3)
    leader = world.leader()
    assert leader is not None
    away, heir = (number for number in world.members if number != leader.number)
    world.kill(away)
    assert world.commits(7, 500_000, seconds=5, asked=heir)
    world.delay = (0.05, 0.055)
    world.kill(leader.number)
    world.start(away)
    assert world.run(5, lambda: world.leader() is not None)
    for _ in range(20):
        world.propose(heir, transaction(world.members[heir].running.state, heir))
        world.run(0.005)
    assert world.commits(1, 100, seconds=1.5, asked=heir)
