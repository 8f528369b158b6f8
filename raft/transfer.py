"""Snapshots on their way to a member that is too far behind for the log: one chunk at a time, each answered.

Owns sending and receiving; the received file is verified as a whole before the driver installs it. Whatever interrupts
a transfer, it goes on where it was: who has a part of the same file already says so to its first chunk."""

import zlib
from collections.abc import Callable, Collection
from dataclasses import dataclass

from lxdnode.raft.core import Core, Message
from lxdnode.raft.disk import Disk, discard, is_full
from lxdnode.raft.framing import Damaged, NewerFormat
from lxdnode.raft.journal import Identity
from lxdnode.raft.snapshot import RECEIVED, SnapshotHead, decode, name_of
from lxdnode.raft.state import State
from lxdnode.raft.worker import Worker

CHUNK = 256 * 1024
SILENCE = 3.0  # a receiver that answers nothing for so long is sent the first chunk; while it verifies it ignores it
PATIENCE = 60.0  # a receiver that answers nothing for so long is sent the newest snapshot instead


@dataclass(slots=True, eq=False)
class _Outgoing:
    """`offset` is where the chunk begins that was sent last; `checksum`, of the whole file, tells it from others."""

    index: int
    size: int
    heard_at: float
    sent_at: float = float("-inf")
    offset: int = 0
    checksum: int | None = None
    damaged: bool = False


class Sender:
    """At the leader. `step` starts what is due; `on_answer` sends the next chunk."""

    def __init__(
        self,
        core: Core,
        disk: Disk,
        worker: Worker,
        send: Callable[[int, Message], None],
        unreadable: Callable[[int, int], None],
    ) -> None:
        """`unreadable` gets a member and the index of the snapshot that the disk does not give for it."""
        self._unreadable = unreadable
        self._core = core
        self._disk = disk
        self._worker = worker
        self._send = send
        self._outgoing: dict[int, _Outgoing] = {}

    @property
    def in_use(self) -> set[int]:
        """The indexes of the snapshots on their way: their files must stay, and the log behind them."""
        return {transfer.index for transfer in self._outgoing.values()}

    def step(self, now: float, index: int, connected: set[int]) -> None:
        """Send the snapshot at `index` to everybody who needs one, unless an older one is on its way there."""
        if not self._core.is_leader:
            self._outgoing.clear()
            return
        for member, transfer in list(self._outgoing.items()):
            patience = SILENCE if transfer.damaged else PATIENCE
            if not self._lacks(member, transfer.index) or now - transfer.heard_at > patience:
                del self._outgoing[member]
        for member in self._core.behind & connected:
            if member not in self._outgoing and self._lacks(member, index):
                self._outgoing[member] = _Outgoing(index, self._disk.size(name_of(index)), now)
            if member in self._outgoing and now - self._outgoing[member].sent_at > SILENCE:
                self._send_chunk(now, member, 0)

    def _lacks(self, member: int, index: int) -> bool:
        """One that took its snapshot may still be behind: the log was cut at a newer one meanwhile."""
        return member in self._core.behind and self._core.next_of(member) <= index

    def interrupt(self, member: int) -> None:
        """Its link broke: what was on its way is lost."""
        if member in self._outgoing:
            self._outgoing[member].sent_at = float("-inf")

    def on_answer(self, now: float, member: int, message: Message) -> None:
        transfer = self._outgoing.get(member)
        if transfer is None or transfer.index != message["index"]:
            return
        transfer.heard_at = now
        if transfer.offset != message["offset"] and message["offset"] < transfer.size:
            self._send_chunk(now, member, message["offset"])

    def on_damaged(self, member: int) -> None:
        """What it was sent is no good snapshot: soon there will be another."""
        if member in self._outgoing:
            self._outgoing[member].damaged = True

    def _send_chunk(self, now: float, member: int, offset: int) -> None:
        transfer = self._outgoing[member]
        transfer.offset, transfer.sent_at = offset, now
        chunk: list[bytes] = []

        def read() -> None:
            if transfer.checksum is None:
                transfer.checksum = self._checksum(transfer)
            chunk.append(self._disk.read(name_of(transfer.index), offset, CHUNK))

        def done(failure: BaseException | None) -> None:
            if failure is not None and not isinstance(failure, OSError):
                raise failure
            if self._outgoing.get(member) is not transfer or not self._core.is_leader:
                return
            if failure is not None:
                self._unreadable(member, transfer.index)
                return
            file = {"index": transfer.index, "size": transfer.size, "checksum": transfer.checksum}
            self._send(
                member, {"type": "snapshot", "term": self._core.term, **file, "offset": offset, "data": chunk[0]}
            )

        self._worker.submit(read, done)

    def _checksum(self, transfer: _Outgoing) -> int:
        checksum = 0
        for offset in range(0, transfer.size, CHUNK):
            checksum = zlib.crc32(self._disk.read(name_of(transfer.index), offset, CHUNK), checksum)
        return checksum


class Receiver:
    """At the follower. A whole and good file is published under its name, then `install` gets its state."""

    def __init__(
        self,
        identity: Identity,
        disk: Disk,
        worker: Worker,
        send: Callable[[int, Message], None],
        install: Callable[[int, SnapshotHead, State], None],
        outdated: Callable[[int], None],
        make_room: Callable[[], None],
        off: Collection[str] = (),
    ) -> None:
        """`outdated` gets the level of a snapshot that this program is too old for; no other is taken after it."""
        self._identity = identity
        self._disk = disk
        self._worker = worker
        self._send = send
        self._install = install
        self._outdated = outdated
        self._make_room = make_room
        self._off = off
        self._file: tuple[int, int, int | None] | None = None  # index, size and checksum
        self._offset = 0  # how much of it is here
        self._verifying = False
        self.failure: BaseException | None = None
        self.unfit = 0  # the index of the last one that the disk had no room for

    def on_chunk(self, member: int, message: Message) -> None:
        """Older programs send no checksum: what they sent in part is begun again."""
        index, offset, data = message["index"], message["offset"], message["data"]
        file = index, message["size"], message.get("checksum")
        if self._verifying or isinstance(self.failure, NewerFormat):
            return
        if offset == 0 and file == self._file and file[2] is not None and "transfers_go_on" not in self._off:
            self._send(member, {"type": "snapshot_ok", "index": index, "offset": self._offset})
            return
        if offset == 0:
            self._file, self._offset = file, 0
        if (file, offset) != (self._file, self._offset):
            return
        self._offset += len(data)
        complete = self._verifying = self._offset == message["size"]

        def write() -> None:
            if offset == 0:
                self._disk.remove(RECEIVED)
            self._disk.append(RECEIVED, data)

        def done(failure: BaseException | None) -> None:
            self.failure = failure
            if failure is not None:
                self._give_up(failure, index)
            elif complete:
                self._verify(member, index)
            else:
                self._send(member, {"type": "snapshot_ok", "index": index, "offset": offset + len(data)})

        self._worker.submit(write, done)

    def _verify(self, member: int, index: int) -> None:
        found: list[tuple[SnapshotHead, State]] = []

        def read() -> None:
            head, state = decode(self._disk.read(RECEIVED), RECEIVED)
            if (head.identity.cluster, head.identity.epoch) != (self._identity.cluster, self._identity.epoch):
                raise Damaged(f"a snapshot of cluster {head.identity.cluster} came to {self._identity.cluster}")
            self._disk.publish(RECEIVED, name_of(head.index))
            found.append((head, state))

        def done(failure: BaseException | None) -> None:
            self._file, self._verifying, self.failure = None, False, failure
            if found:
                self._install(member, *found[0])
            elif isinstance(failure, NewerFormat):
                self._outdated(failure.level)
            elif isinstance(failure, Damaged):
                self._send(member, {"type": "snapshot_damaged", "index": index})
            else:
                self._give_up(failure, index)

        self._worker.submit(read, done)

    def _give_up(self, failure: BaseException | None, index: int) -> None:
        """The leader begins again. The journal is not written meanwhile, and so does not find that the disk is full."""
        self._file, self._verifying = None, False
        if is_full(failure):
            self.unfit = index
            self._worker.submit(self._discard, lambda _failure: None)
            self._make_room()

    def _discard(self) -> None:
        discard(self._disk, RECEIVED)
