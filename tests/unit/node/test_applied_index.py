"""The persisted applied index: its use at startup, and that it never decreases."""

import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.node.store.applied_index import WatermarkWriter, read_watermark
from lxdnode.raft.fsm.transaction import NO_OP, Members, pack
from lxdnode.raft.storage.log import AppliedWatermark, Identity, RaftLog, SegmentHeader

OWN = Identity("cluster", 1, 1)


def journal(*voters: int) -> RaftLog:
    """Return a log with the durable entries 2 to 5 of term 3, none of them known to be committed."""
    created = RaftLog(SegmentHeader(OWN, 1, 0, Members(voters), 3, None))
    for index in range(2, 6):
        created.add(NO_OP, index, 3)
    created.take_batch()
    created.mark_durable()
    return created


def bookmarker(directory: Path, applied: int, identity: Identity = OWN) -> WatermarkWriter:
    state, bookmark = SimpleNamespace(index=applied), AppliedWatermark(identity, applied, 3)
    store: Any = SimpleNamespace(log=SimpleNamespace(identity=identity, state=state, watermark=lambda: bookmark))
    return WatermarkWriter(directory, store)


@pytest.mark.parametrize(
    ("bookmark", "commit"),
    [
        (AppliedWatermark(OWN, 4, 3), 4),
        (AppliedWatermark(OWN, 4, 4), 1),
        (AppliedWatermark(OWN, 6, 3), 1),
        (AppliedWatermark(Identity("cluster", 2, 1), 4, 3), 1),
    ],
    ids=["held", "another entry is there", "not held", "of another epoch"],
)
def test_matching_applied_index_advances_commit_index(bookmark: AppliedWatermark, commit: int) -> None:
    (result := journal(1, 2, 3)).restore_watermark(bookmark)
    assert result.commit == commit


def test_applied_index_is_needed_until_sole_voter_config_is_durable() -> None:
    """A restart would find three voters and apply only the entries known to be committed."""
    (result := journal(1, 2, 3)).add(pack([], 1, Members((1,))), 6, 3)
    assert result.members.voters == (1,) and result.watermark(5) == AppliedWatermark(OWN, 5, 3)


def test_sole_voter_needs_no_applied_index() -> None:
    assert journal(1).watermark(4) is None
    assert journal(1, 2, 3).watermark(4) == journal(2).watermark(4) == AppliedWatermark(OWN, 4, 3)


async def test_older_state_does_not_decrease_applied_index(tmp_path: Path) -> None:
    await bookmarker(tmp_path, 9).advance()
    await (behind := bookmarker(tmp_path, 7)).advance()
    assert behind.is_ahead and read_watermark(tmp_path) == AppliedWatermark(OWN, 9, 3)
    assert not bookmarker(tmp_path, 9).is_ahead


async def test_applied_index_of_another_log_is_replaced(tmp_path: Path) -> None:
    await bookmarker(tmp_path, 9).advance()
    await (joined := bookmarker(tmp_path, 2, other := Identity("other", 1, 4))).advance()
    assert not joined.is_ahead and read_watermark(tmp_path) == AppliedWatermark(other, 2, 3)


def test_empty_file_after_power_loss_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "bookmark").touch()
    assert read_watermark(tmp_path) is None


async def test_concurrent_updates_share_one_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Writing a local state file waits for these updates."""
    syncs, state = list[int](), SimpleNamespace(index=0)

    def sync(file: int) -> None:
        syncs.append(file)
        time.sleep(0.3)

    monkeypatch.setattr(os, "fdatasync", sync)
    store: Any = SimpleNamespace(log=SimpleNamespace(watermark=lambda: AppliedWatermark(OWN, state.index, 3)))
    moved = WatermarkWriter(tmp_path, store)
    async with trio.open_nursery() as nursery:
        for index in range(1, 11):
            state.index = index
            nursery.start_soon(moved.advance)
            await trio.testing.wait_all_tasks_blocked()
        state.index = 11
        await moved.advance()
    assert len(syncs) <= 3 and read_watermark(tmp_path) == AppliedWatermark(OWN, 11, 3)
