"""A record whose text looks like a record, and a power cut while it is written."""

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


def test_the_journal_opens_wherever_the_write_has_ended() -> None:
    text, found = frame(b"anybody's description") + b"y" * 5000, set[int]()
    for seed in range(200):
        disk = MemoryDisk(random.Random(seed))
        journal, files = _written(disk)
        journal.add(*entry(7, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
        disk.stop_in(lambda: files.write(journal.take()), seed % 6)  # noqa: B023  # It is called at once.
        disk.cut_power()
        read, _ = segments.load(disk)
        assert read[:] == journal[:][: len(read[:])]
        found.add(read.last)
    assert found == {6, 7}


def test_such_texts_do_not_use_up_the_descriptors(tmp_path: Path) -> None:
    """Each begins a segment, and thousands of these may be there before a snapshot lets them go."""
    with closing(Directory(tmp_path)) as disk:
        journal, files = _written(disk)
        before = len(list(Path("/proc/self/fd").iterdir()))
        for text in (MAGIC, b"plain") * 50:
            journal.add(*entry(journal.last + 1, 3, transaction(State(), 1, writes=(Put("t", "", "n", text),))))
            files.write(journal.take())
            journal.complete()
        assert len(list(Path("/proc/self/fd").iterdir())) < before + 10
