"""History backfill must not exhaust disk space, and reads must be safe during pruning."""

import errno
import random
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import trio

from lxdnode.raft.fsm.state import State
from lxdnode.raft.history.files import Chunk, HistoryFiles, read_oldest_first
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.disk import Directory
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.transactions import member_put, transaction


async def test_backfill_is_rejected_on_nearly_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = transaction(State(), 1, writes=(member_put(1, voter=True),))
    log, reported = RaftNode.create(tmp_path, cluster="c", initial=first), [Chunk(0, 1, 0.0)]
    async with trio.open_nursery() as nursery:
        await nursery.start(log.run)
        monkeypatch.setattr(Directory, "free", 8 << 20)
        with pytest.raises(OSError, match="not enough free disk space"):
            await log.history.insert(reported)
        assert reported[0] not in await log.history.page(0)
        monkeypatch.setattr(Directory, "free", 1 << 30)
        await log.history.insert(reported)
        assert reported[0] in await log.history.page(0)
        nursery.cancel_scope.cancel()


def test_failed_backfill_removes_partial_file(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk(random.Random(1))
    append = disk.append

    def in_part(name: str, data: bytes) -> None:
        append(name, data[:5])
        raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(disk, "append", in_part)
    with pytest.raises(OSError, match="no space"):
        HistoryFiles(disk).insert([Chunk(1, 9, 0.0)])
    assert not disk.names()


def test_history_is_complete_when_read_during_pruning(tmp_path: Path) -> None:
    """Regression: concurrent directory listings missed or duplicated files, which inflated the computed size."""
    chunks = [Chunk(after, after + 1, 1.0) for after in range(1, 9)]
    with closing(Directory(tmp_path)) as disk, ThreadPoolExecutor() as threads:
        files = HistoryFiles(disk, segment_limit=1, total_limit=500)
        files.write(deque(chunks), sync=False)

        def count_misses() -> int:
            return sum(next(read_oldest_first(disk, 8), None) != chunks[-1:] for _ in range(5000))

        readers = [threads.submit(count_misses) for _ in range(3)]
        while not all(reader.done() for reader in readers):
            files.prune(0.0)
        assert (len(disk.names()), sum(reader.result() for reader in readers)) == (len(chunks), 0)


def test_full_segments_are_closed(tmp_path: Path) -> None:
    with closing(Directory(tmp_path)) as disk:
        HistoryFiles(disk, segment_limit=1).write(
            deque(Chunk(after, after + 1, 1.0) for after in range(1, 9)), sync=False
        )
        assert sum(one.resolve().parent == tmp_path for one in Path("/proc/self/fd").iterdir()) <= 1
