"""A snapshot transfer that the quorum depends on must complete, however long it takes."""

import errno
from collections.abc import Callable, Collection

import pytest

from lxdnode.raft.consensus import install_snapshot
from lxdnode.raft.status import Status
from lxdnode.raft.storage.disk import is_full
from tests.harness.raft.actors import Member
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import increment_counter

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use tiny chunks, so that transferring the simulation's small snapshot outlasts any election."""
    monkeypatch.setattr(install_snapshot, "CHUNK", 20)


def _lagging_voter_returns(off: Collection[str] = ()) -> tuple[Simulation, Member, Member]:
    """Return three voters: one leads, one is dead, and one has restarted behind the leader's compacted log."""
    world = Simulation(seed=2, off=off)
    leader = world.bootstrap_with_leader(3)
    late, dead = (world.members[number] for number in world.members if number != leader.number)
    world.kill(late.number)
    for number in range(150):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, f"c{number}"))
    assert leader.running.journal.base > 10
    world.kill(dead.number)
    world.start(late.number)
    return world, leader, late


def _it_is_sent_while_the_leader_leads(off: Collection[str] = ()) -> None:
    world, leader, late = _lagging_voter_returns(off)
    started, term = world.now, leader.running.core.term
    assert world.run(30, lambda: bool(world.installed[late.number])), "the snapshot was never installed"
    assert world.now - started > 2, "inconclusive: the transfer was faster than an election"
    assert (leader.running.core.is_leader, leader.running.core.term) == (True, term)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "together"))
    world.settle()


def _it_goes_on_where_it_was(off: Collection[str] = ()) -> None:
    world, leader, late = _lagging_voter_returns(off)

    def cut() -> None:
        world.break_link(leader.number, late.number, mend_after=0.1)
        world.after(1.0, cut)

    world.after(1.0, cut)
    assert world.run(30, lambda: bool(world.installed[late.number])), "the transfer restarts on every reconnect"


def _it_needs_no_other_though_newer_ones_are_written(off: Collection[str] = ()) -> None:
    world, leader, late = _lagging_voter_returns(off)
    for number in world.members:
        world.start(number)
    while not late.running.journal.base > 10:
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "busy"))
        assert world.now < 1060, "the snapshot was never installed"
    assert leader.running.snapshots.index > late.running.journal.base
    assert world.run(10, lambda: late.running.state.index == leader.running.state.index)
    assert len(world.installed[late.number]) == 1, "a second snapshot was sent"


@pytest.mark.release
@pytest.mark.parametrize(
    ("rule", "schedule"),
    [
        ("reject_missing_prefix", _it_is_sent_while_the_leader_leads),
        ("continue_snapshot_transfer", _it_goes_on_where_it_was),
        ("retain_log_for_transfer", _it_needs_no_other_though_newer_ones_are_written),
    ],
)
def test_transfer_completes_with_rule_and_fails_without(rule: str, schedule: Callable[[Collection[str]], None]) -> None:
    schedule(())
    with pytest.raises(AssertionError):
        schedule((rule,))


def _leave_room(disk: MemoryDisk, room: int, monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Limit a disk to `room` more bytes than it holds now. Return a function that gives the free space."""
    size, append = sum(map(disk.size, disk.names())) + room, disk.append

    def left() -> int:
        return size - sum(map(disk.size, disk.names()))

    def limited(name: str, data: bytes) -> None:
        fitting = data[: left()]
        append(name, fitting)
        if fitting != data:
            raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(disk, "append", limited)
    return left


def _back_with_little_room(
    monkeypatch: pytest.MonkeyPatch, changes: int
) -> tuple[Simulation, Member, Callable[[], int]]:
    """Like `_lagging_voter_returns`, with space for the log but not the snapshot, and a history of
    `changes` changes.
    """
    monkeypatch.setattr(install_snapshot, "CHUNK", 2000)
    world = Simulation(seed=2)
    leader = world.bootstrap_with_leader(3)
    late, dead = (world.members[number] for number in world.members if number != leader.number)
    for number in range(changes + 150):
        if number == changes:
            world.run(2)
            world.kill(late.number)
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "c"))
    world.kill(dead.number)
    world.start(late.number)
    return world, late, _leave_room(late.disk, 5000, monkeypatch)


def test_history_is_pruned_to_make_space_for_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    world, late, _left = _back_with_little_room(monkeypatch, 600)
    assert world.run(60, lambda: bool(world.installed[late.number])), "the snapshot was never installed"
    world.commit(late.number, increment_counter(late.running.state, late.number, "together"))


def test_partial_snapshot_is_removed_on_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    world, late, left = _back_with_little_room(monkeypatch, 0)
    assert world.run(10, lambda: is_full(late.running.receiver.failure))
    world.run(1)
    assert left() >= 4000


def test_disk_is_reported_full_until_snapshot_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    world, late, _left = _back_with_little_room(monkeypatch, 0)
    assert world.run(10, lambda: Status.from_node(late.running).disk_full)
    assert not world.run(10, lambda: not Status.from_node(late.running).disk_full), (
        "disk_full was cleared during a resend"
    )
    monkeypatch.undo()
    assert world.run(10, lambda: bool(world.installed[late.number]))
    assert not Status.from_node(late.running).disk_full
