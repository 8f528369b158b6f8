"""What other members tell of the past takes no room that the present needs."""

import errno
import random
from pathlib import Path

import pytest
import trio

from lxdnode.raft.archive import Chunk, Files
from lxdnode.raft.disk import Directory
from lxdnode.raft.log import Log
from lxdnode.raft.state import State
from tests.harness.changes import member_put, transaction
from tests.harness.disks import MemoryDisk


async def test_no_gap_is_filled_on_a_disk_that_is_nearly_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = transaction(State(), 1, writes=(member_put(1, voter=True),))
    log, told = Log.create(tmp_path, cluster="c", initial=first), [Chunk(0, 1, 0.0)]
    async with trio.open_nursery() as nursery:
        await nursery.start(log.run)
        monkeypatch.setattr(Directory, "free", 8 << 20)
        with pytest.raises(OSError, match="room"):
            await log.past.insert(told)
        assert told[0] not in await log.past.page(0)
        monkeypatch.setattr(Directory, "free", 1 << 30)
        await log.past.insert(told)
        assert told[0] in await log.past.page(0)
        nursery.cancel_scope.cancel()


def test_a_part_that_does_not_fit_gives_its_room_back(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk(random.Random(1))
    append = disk.append

    def in_part(name: str, data: bytes) -> None:
        append(name, data[:5])
        raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(disk, "append", in_part)
    with pytest.raises(OSError, match="no space"):
        Files(disk).insert([Chunk(1, 9, 0.0)])
    assert not disk.names()
