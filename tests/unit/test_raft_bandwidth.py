"""Large changes on a network of 100 Mbit/s, where a message waits for those before it."""

from collections import defaultdict, deque

import msgspec

from lxdnode.raft.core import Message
from lxdnode.raft.snapshots import Limits
from lxdnode.raft.transaction import Put
from tests.harness.changes import transaction
from tests.harness.simulation import World

RATE, PACKET = 12e6, 8192


class Narrow(World):
    """The links of a member take turns at its cable, a packet each. A message goes with its last packet."""

    def __init__(self, members: int) -> None:
        super().__init__(1, Limits())
        self._cables: dict[int, dict[int, deque[tuple[int, Message | None]]]] = defaultdict(dict)
        self.slow_disk = 0.0
        self.found(members, voters=3)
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
        """Whether so many changes, asked of a follower at once, are done in time."""
        leader = self.leader()
        assert leader is not None
        follower = asked or leader.number % 3 + 1
        puts = [Put("texts", "", str(number), bytes(size)) for number in range(count)]
        changes = [transaction(leader.running.state, follower, writes=(put,)) for put in puts]
        calls = [self.propose(follower, change, seconds) for change in changes]
        return self.run(seconds, lambda: all(call.outcome for call in calls))


def test_members_without_a_vote_do_not_keep_a_large_change_from_the_voters() -> None:
    """Those heard nothing for two seconds and elected another leader, who fared the same."""
    world = Narrow(50)
    leaders = dict(world.leaders)
    assert world.commits(1, 500_000, seconds=5)
    assert world.run(5, lambda: all(one.running.state.get("texts", "", "0") for one in world.members.values()))
    assert world.leaders == leaders


def test_changes_that_are_sent_again_do_not_fill_the_link_to_the_leader() -> None:
    """The follower's acknowledgements waited behind them, so that it got no more entries, and sent them again."""
    assert Narrow(3).commits(20, 400_000, seconds=5)


def test_a_large_change_of_a_member_without_a_vote_is_logged_once() -> None:
    """It sent the change again while the entry was on its way to it. That made a large entry right behind another."""
    world = Narrow(50)
    leaders = dict(world.leaders)
    assert world.commits(1, 500_000, seconds=5, asked=50)
    world.run(1)
    assert world.leaders == leaders
    assert sum(len(command) > 500_000 for command in world.committed.values()) == 1


def test_a_change_goes_at_once_on_a_new_link_however_long_its_pause_has_become() -> None:
    world = World(1)
    leader = world.lead(3)
    follower = leader.number % 3 + 1
    world.run(1)
    world.cut_one_way(follower, leader.number)
    call = world.propose(follower, transaction(leader.running.state, follower, writes=(Put("t", "", "n", b""),)))
    world.run(1.1)
    world.break_link(follower, leader.number, None)
    world.heal()
    assert world.run(0.3, lambda: bool(call.outcome))


def test_a_repeat_is_answered_on_a_follower_whose_disk_hangs() -> None:
    """The leader takes the entry for one that is still on its way, and logs no other."""
    world = World(1)
    leader = world.lead(3)
    follower = leader.number % 3 + 1
    world.run(1)
    world.members[follower].disk.slowness = 1e6
    change = transaction(leader.running.state, follower, writes=(Put("t", "", "n", b""),))
    assert world.commit(follower, change, seconds=1) == world.commit(follower, change, seconds=1)


def test_a_follower_gets_through_more_large_changes_than_its_link_holds() -> None:
    """All went at once, and its acknowledgements behind their copies. Callers that repeat kept it so for ever."""
    assert Narrow(3).commits(80, 500_000, seconds=10)


def test_a_new_leader_sends_once_what_a_distant_voter_lacks() -> None:
    """It sent 2 MB for each append that was refused, and nothing was committed until all those copies had arrived."""
    world = Narrow(3)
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
