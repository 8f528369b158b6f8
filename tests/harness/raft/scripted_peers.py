"""One Raft driver with scripted peers, a virtual clock and a disk that the test can stall.

The test injects the peers' messages and inspects the messages sent to them.
"""

import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

import msgspec

from lxdnode.raft.consensus.proposals import Waiter
from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members, Put, Transaction, encode, pack
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.log import Identity, LogEntry
from tests.harness.raft.fake_disk import HeldWorker, MemoryDisk, assume_durable
from tests.harness.raft.transactions import member_put, transaction


class ScriptedMember:
    """Member 1 of `voters`, with a log that starts with the member records.

    With `lost_term`, the log is instead the empty replacement of a lost one, and members 2 to 4 are connected.
    """

    def __init__(
        self,
        voters: Sequence[int] = (1, 2, 3),
        learners: Sequence[int] = (),
        off: Collection[str] = (),
        limits: Limits = Limits(),  # noqa: B008 - frozen
        lost_term: int = 0,
        copy_until: int = 0,
    ) -> None:
        self.now = 100.0
        self.voters = tuple(voters)
        self.members = Members(self.voters, tuple(learners))
        self.off, self.limits = off, limits
        self.disk = MemoryDisk(random.Random(1), off)
        documents = [member_put(number, voter=number in self.voters) for number in self.members.all]
        initial = encode(transaction(State(), 1, writes=tuple(documents)))
        self.copy_until = copy_until
        identity = Identity("lone", 1, 1)
        if lost_term:
            self.members = Members((), (2, 3, 4))
            wal.create(self.disk, identity, Members(), lost_term=lost_term)
        else:
            wal.create(self.disk, identity, self.members, initial)
        self.outbox: list[tuple[int, Message]] = []
        self.start()

    def start(self, *, held: bool = False) -> None:
        """Start the driver from the current disk content. If `held`, the disk worker is stalled."""
        self.worker, self.snapshots = HeldWorker(), HeldWorker()
        self.worker.held = held
        deliver = lambda member, message: self.outbox.append((member, dict(message)))  # noqa: E731
        rng = random.Random(7)
        workers = self.worker, self.snapshots
        self.driver = RawNode(
            self.disk, self.now, rng, *workers, deliver, self.limits, self.off, copy_until=self.copy_until
        )
        assume_durable(self.driver.journal, self.off)
        self.driver.links_awaited_since -= 60  # Skip the startup grace period.
        self.driver.removals._elapsed = 60
        for member in (self.driver.journal.members.all or self.members.all) - {1}:
            self.driver.set_connected(member, up=True)
        self.settle()

    def kill_during_write(self, cause: Callable[[], None], operations: int) -> None:
        """Kill the member after `operations` of the disk operations that `cause` triggers, and restart it.

        The page cache survives.
        """
        self.worker.held = True
        cause()
        self.worker.die(self.disk, operations)
        self.start()

    def lose_power(self) -> None:
        self.disk.cut_power()
        self.start()

    def step(self, seconds: float = 0.0) -> None:
        self.now += seconds
        self.driver.step(self.now)

    def settle(self) -> None:
        """Step the driver until it has handled everything that is currently due."""
        for _ in range(4):
            self.step(0.0001)

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.step(0.02)

    def receive(self, member: int, kind: str, **fields: Any) -> None:
        fields.setdefault("term", self.driver.core.term)
        message = msgspec.msgpack.decode(msgspec.msgpack.encode({"type": kind, **fields}))
        self.driver.inbox.append((member, message))
        self.settle()

    def sent(self, kind: str, to: int | None = None) -> list[Message]:
        return [message for member, message in self.outbox if message["type"] == kind and to in (None, member)]

    # Actions of the peers

    def append(self, leader: int, previous: int, entries: Sequence[LogEntry] = (), **fields: Any) -> None:
        """Receive entries from `leader` after index `previous`, whose term matches the local log by default."""
        previous_term = fields.pop("previous_term", None)
        if previous_term is None:
            previous_term = self.driver.journal.term_at(previous)
        fields = {"commit_index": 0, "entries": list(entries), "round": 0, **fields}
        self.receive(leader, "append_entries", prevLogIdx=previous, prevLogTerm=previous_term, **fields)

    def acknowledge(self, member: int, index: int, **fields: Any) -> None:
        fields = {"next_node_idx": index + 1, "success": True, "reset": False, "round": 0, **fields}
        self.receive(member, "next_node_idx", **fields)

    def elect(self) -> None:
        """Make this member the leader with the votes of the smallest majority."""
        others = [member for member in self.voters if member != 1][: len(self.voters) // 2]
        while not self.sent("prevote"):
            self.step(0.05)
        for member in others:
            self.receive(member, "prevote_ok", asked=self.driver.core.term)
        for member in others:
            self.receive(member, "response_vote")
        assert self.driver.core.is_leader
        self.outbox.clear()

    def lead(self) -> None:
        """Win an election and have all peers acknowledge the whole log."""
        self.elect()
        self.acknowledge_all()
        assert self.driver.core.has_committed_in_term
        self.outbox.clear()

    def acknowledge_all(self) -> None:
        for member in self.driver.journal.members.all - {1}:
            self.acknowledge(member, self.driver.journal.last)

    def propose(self, value: bytes = b"value", change: Transaction | None = None) -> Waiter:
        change = change or transaction(self.driver.state, 1, writes=(Put("t", "", "n", value),))
        self.results: list[object] = []
        waiter = self.driver.proposals.propose(change, encode(change), self.results.append)
        self.settle()
        return waiter


def entry(index: int, term: int, *changes: Transaction) -> LogEntry:
    """Return a log entry as a leader would send it."""
    return pack([encode(change) for change in changes], SCHEMA_VERSION), index, term
