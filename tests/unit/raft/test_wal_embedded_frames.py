"""Log entries whose payload looks like a WAL record, combined with torn writes."""

import random
from contextlib import closing
from pathlib import Path

from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Put
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.framing import MAGIC, frame
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.scripted_peers import entry
from tests.harness.raft.transactions import transaction
from tests.harness.raft.wal_files import write_log


def test_log_opens_after_torn_write_of_embedded_frame() -> None:
    text, result = frame(b"anybody's description") + b"y" * 5000, set[int]()
    for seed in range(200):
        disk = MemoryDisk(random.Random(seed))
        journal, files = write_log(disk)
        journal.add(*entry(7, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
        disk.stop_in(lambda: files.write(journal.take_batch()), seed % 6)  # noqa: B023  # Called immediately.
        disk.cut_power()
        read, _ = wal.load(disk)
        assert read[:] == journal[:][: len(read[:])]
        result.add(read.last)
    assert result == {6, 7}


def test_embedded_frames_do_not_leak_descriptors(tmp_path: Path) -> None:
    """Each such entry starts a new segment, and thousands can accumulate before the next snapshot."""
    with closing(Directory(tmp_path)) as disk:
        journal, files = write_log(disk)
        before = len(list(Path("/proc/self/fd").iterdir()))
        for text in (MAGIC, b"plain") * 50:
            journal.add(*entry(journal.last + 1, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
            files.write(journal.take_batch())
            journal.mark_durable()
        assert len(list(Path("/proc/self/fd").iterdir())) < before + 10
