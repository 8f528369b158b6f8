"""Write sample write-ahead logs."""

from lxdnode.raft.fsm.transaction import Members
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.log import Identity, RaftLog, SegmentHeader
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.scripted_peers import entry

HEAD = SegmentHeader(Identity("c", 1, 1), 1, 0, Members((1, 2, 3)), 0, None)


def write_log(disk: MemoryDisk | Directory, entries: int = 5) -> tuple[RaftLog, wal.WriteAheadLog]:
    files = wal.WriteAheadLog.create(disk, HEAD)
    journal = RaftLog(HEAD)
    journal.setCurrentTerm(3, 2)
    for index in range(2, entries + 2):
        journal.add(*entry(index, 3))
        files.write(journal.take_batch())
        journal.mark_durable()
    return journal, files
