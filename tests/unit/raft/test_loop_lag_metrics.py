"""The histogram of event loop lag."""

import time
from pathlib import Path

import trio
import trio.testing

from lxdnode.raft.consensus.raw_node import STANDALONE_STEP
from lxdnode.raft.fsm.state import State
from lxdnode.raft.histogram import BOUNDS, Histogram
from lxdnode.raft.node import RaftNode
from tests.harness.raft.transactions import member_put, transaction


def counted(lateness: Histogram, least: float) -> int:
    """Return the number of steps that were more than about `least` seconds late."""
    return sum(count for count, bound in zip(lateness.counts, [*BOUNDS, float("inf")], strict=True) if bound > least)


async def test_blocked_event_loop_is_recorded_as_lag(tmp_path: Path, nursery: trio.Nursery) -> None:
    initial = transaction(State(), 1, writes=(member_put(1, voter=True),))
    log = RaftNode.create(tmp_path / "raft", cluster="test", initial=initial)
    await nursery.start(log.run)
    before = counted(log.loop_lag, 0.1)
    time.sleep(STANDALONE_STEP + 0.25)  # noqa: ASYNC251 - the loop is held on purpose
    await log.commit(transaction(log.state, 1))
    assert counted(log.loop_lag, 0.1) > before


async def test_idle_standalone_node_steps_about_once_per_second(
    tmp_path: Path, nursery: trio.Nursery, mock_clock: trio.testing.MockClock
) -> None:
    mock_clock.rate = 1
    initial = transaction(State(), 1, writes=(member_put(1, voter=True),))
    log = RaftNode.create(tmp_path / "raft", cluster="test", initial=initial)
    await nursery.start(log.run)
    before, mock_clock.autojump_threshold = sum(log.loop_lag.counts), 0
    await trio.sleep(200)
    assert sum(log.loop_lag.counts) - before < 400


def test_every_lag_value_has_a_bucket() -> None:
    lateness = Histogram()
    for seconds in (-1.0, 0.0, 0.05, 1.0, 1e9):
        lateness.record(seconds)
    assert sum(lateness.counts) == 5
    assert lateness.counts[0] == 2
    assert lateness.counts[-1] == 1
