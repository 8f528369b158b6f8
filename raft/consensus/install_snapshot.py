"""Raft InstallSnapshot: send a snapshot in acknowledged chunks to a member that is too far behind the log.

The receiver verifies the complete file before it is installed. Interrupted transfers resume: a receiver that already
has part of the same file replies to the first chunk with its offset.
"""

import zlib
from collections.abc import Callable, Collection
from dataclasses import dataclass

from lxdnode.raft.consensus.pysyncobj_adapter import Consensus, Message
from lxdnode.raft.fsm.state import State
from lxdnode.raft.storage.disk import Disk, discard, is_full
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat
from lxdnode.raft.storage.io_worker import Worker
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.storage.snapshot_file import RECEIVED_NAME, SnapshotHeader, decode, name_of

CHUNK = 256 * 1024
RESEND_TIMEOUT = 3.0  # Seconds without a reply before the first chunk is resent. Ignored while verifying.
RESTART_TIMEOUT = 60.0  # Seconds without a reply before the transfer restarts with the newest snapshot.


@dataclass(slots=True, eq=False)
class _Outgoing:
    """State of one outgoing snapshot transfer.

    `offset` is the start of the last chunk sent. `checksum` covers the whole file and identifies it.
    """

    index: int
    size: int
    heard_at: float
    sent_at: float = float("-inf")
    offset: int = 0
    checksum: int | None = None
    damaged: bool = False


class SnapshotSender:
    """Leader side of snapshot transfers. `step` starts them, and `on_response` sends each following chunk."""

    def __init__(
        self,
        core: Consensus,
        disk: Disk,
        worker: Worker,
        send: Callable[[int, Message], None],
        unreadable: Callable[[int, int], None],
    ) -> None:
        """Set up the sender. `unreadable` is called with the member and snapshot index if a file cannot be read."""
        self._unreadable = unreadable
        self._core = core
        self._disk = disk
        self._worker = worker
        self._send = send
        self._outgoing: dict[int, _Outgoing] = {}

    @property
    def in_use(self) -> set[int]:
        """Indexes of the snapshots being sent. Their files and the log entries after them must be kept."""
        return {transfer.index for transfer in self._outgoing.values()}

    def step(self, now: float, index: int, connected: set[int]) -> None:
        """Start or retry sending the snapshot at log index `index` to connected members that need it.

        A member that is already receiving an older snapshot continues with that transfer.
        """
        if not self._core.is_leader:
            self._outgoing.clear()
            return
        for member, transfer in list(self._outgoing.items()):
            timeout = RESEND_TIMEOUT if transfer.damaged else RESTART_TIMEOUT
            if not self._lacks(member, transfer.index) or now - transfer.heard_at > timeout:
                del self._outgoing[member]
        for member in self._core.needs_snapshot & connected:
            if member not in self._outgoing and self._lacks(member, index):
                self._outgoing[member] = _Outgoing(index, self._disk.size(name_of(index)), now)
            if member in self._outgoing and now - self._outgoing[member].sent_at > RESEND_TIMEOUT:
                self._send_chunk(now, member, 0)

    def _lacks(self, member: int, index: int) -> bool:
        """Return whether a member needs the snapshot at `index`.

        A member that has installed it may still need a newer one, if the log was compacted in the meantime.
        """
        return member in self._core.needs_snapshot and self._core.next_index(member) <= index

    def interrupt(self, member: int) -> None:
        """Restart a member's snapshot transfer at the next step, because its connection was lost."""
        if member in self._outgoing:
            self._outgoing[member].sent_at = float("-inf")

    def on_response(self, now: float, member: int, message: Message) -> None:
        transfer = self._outgoing.get(member)
        if transfer is None or transfer.index != message["index"]:
            return
        transfer.heard_at = now
        if transfer.offset != message["offset"] and message["offset"] < transfer.size:
            self._send_chunk(now, member, message["offset"])

    def on_damaged(self, member: int) -> None:
        """Mark the snapshot being sent to a member as corrupt, so that the transfer soon switches to a new one."""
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


class SnapshotReceiver:
    """Follower side of snapshot transfers. Verifies and stores the complete file, then calls `install`."""

    def __init__(
        self,
        identity: Identity,
        disk: Disk,
        worker: Worker,
        send: Callable[[int, Message], None],
        install: Callable[[int, SnapshotHeader, State], None],
        outdated: Callable[[int], None],
        free_space: Callable[[], None],
        disabled_checks: Collection[str] = (),
    ) -> None:
        """Set up the receiver.

        Args:
            outdated: Called with the schema version of a snapshot that this daemon is too old to read. No further
                snapshots are accepted.
        """
        self._identity = identity
        self._disk = disk
        self._worker = worker
        self._send = send
        self._install = install
        self._outdated = outdated
        self._free_space = free_space
        self._disabled_checks = disabled_checks
        self._file: tuple[int, int, int | None] | None = None  # (index, size, checksum)
        self._offset = 0  # Bytes received so far.
        self._verifying = False
        self.failure: BaseException | None = None
        self.no_space_index = 0  # Index of the last snapshot that did not fit on the disk.

    def on_chunk(self, member: int, message: Message) -> None:
        """Store a received snapshot chunk. A transfer without a checksum cannot be resumed."""
        index, offset, data = message["index"], message["offset"], message["data"]
        file = index, message["size"], message.get("checksum")
        if self._verifying or isinstance(self.failure, NewerFormat):
            return
        if (
            offset == 0
            and file == self._file
            and file[2] is not None
            and "continue_snapshot_transfer" not in self._disabled_checks
        ):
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
                self._disk.remove(RECEIVED_NAME)
            self._disk.append(RECEIVED_NAME, data)

        def done(failure: BaseException | None) -> None:
            self.failure = failure
            if failure is not None:
                self._abort(failure, index)
            elif complete:
                self._verify(member, index)
            else:
                self._send(member, {"type": "snapshot_ok", "index": index, "offset": offset + len(data)})

        self._worker.submit(write, done)

    def _verify(self, member: int, index: int) -> None:
        decoded: list[tuple[SnapshotHeader, State]] = []

        def read() -> None:
            head, state = decode(self._disk.read(RECEIVED_NAME), RECEIVED_NAME)
            if (head.identity.cluster, head.identity.epoch) != (self._identity.cluster, self._identity.epoch):
                raise CorruptionError(
                    f"received a snapshot from cluster {head.identity.cluster}, which does not match the ID or "
                    f"epoch of cluster {self._identity.cluster}"
                )
            self._disk.publish(RECEIVED_NAME, name_of(head.index))
            decoded.append((head, state))

        def done(failure: BaseException | None) -> None:
            self._file, self._verifying, self.failure = None, False, failure
            if decoded:
                self._install(member, *decoded[0])
            elif isinstance(failure, NewerFormat):
                self._outdated(failure.level)
            elif isinstance(failure, CorruptionError):
                self._send(member, {"type": "snapshot_damaged", "index": index})
            else:
                self._abort(failure, index)

        self._worker.submit(read, done)

    def _abort(self, failure: BaseException | None, index: int) -> None:
        """Abort a snapshot transfer after a failure; the leader will restart it.

        A full disk is handled here, because the write-ahead log is idle during a transfer and would not detect it.
        """
        self._file, self._verifying = None, False
        if is_full(failure):
            self.no_space_index = index
            self._worker.submit(self._discard, lambda _failure: None)
            self._free_space()

    def _discard(self) -> None:
        discard(self._disk, RECEIVED_NAME)
