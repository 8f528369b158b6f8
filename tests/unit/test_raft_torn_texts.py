"""Log entries whose payload looks like a WAL record, combined with torn writes."""

import random
from contextlib import closing
from pathlib import Path

from lxdnode.raft import segments
from lxdnode.raft.disk import Directory
from lxdnode.raft.framing import MAGIC, frame
from lxdnode.raft.state import State
from lxdnode.raft.transaction import Put
from tests.harness.changes import transaction
from tests.harness.disks import MemoryDisk
from tests.harness.lone import entry
from tests.unit.test_raft_journal import _written


def test_log_opens_after_torn_write_of_embedded_frame() -> None:
    text, found = frame(b"anybody's description") + b"y" * 5000, set[int]()
    for seed in range(200):
        disk = MemoryDisk(random.Random(seed))
        journal, files = _written(disk)
        journal.add(*entry(7, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
        disk.stop_in(lambda: files.write(journal.take()), seed % 6)  # noqa: B023  # Called immediately.
        disk.cut_power()
        read, _ = segments.load(disk)
        assert read[:] == journal[:][: len(read[:])]
        found.add(read.last)
    assert found == {6, 7}


def test_embedded_frames_do_not_leak_descriptors(tmp_path: Path) -> None:
    """Each such entry starts a new segment, and thousands can accumulate before the next snapshot."""
    with closing(Directory(tmp_path)) as disk:
        journal, files = _written(disk)
        before = len(list(Path("/proc/self/fd").iterdir()))
        for text in (MAGIC, b"plain") * 50:
            journal.add(*entry(journal.last + 1, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
            files.write(journal.take())
            journal.complete()
        assert len(list(Path("/proc/self/fd").iterdir())) < before + 10
