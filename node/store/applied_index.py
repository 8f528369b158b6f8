"""Persist the Raft index at which this member last changed the host.

This index is called the watermark. After a restart, it keeps the daemon from acting on a database that is older than
the host's state.

The watermark is saved before an intent record is written or removed, before an instance, pool or network is reconciled,
and after a status report. Deletions need not save it, because reconcilers delete nothing before a read barrier. After a
disaster recovery a barrier proves nothing, so the watermark is also saved when a volume or snapshot has been created.

The watermark is not advanced while the Raft log's disk is full. The log could not catch up with the watermark then, and
no instance could be stopped.
"""

import os
import threading
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.node.errors import Unavailable
from lxdnode.node.store.store import Store
from lxdnode.raft.storage.framing import SECTOR, frame, payload_at
from lxdnode.raft.storage.log import AppliedWatermark

logger = structlog.get_logger(__name__)
_NAME = "bookmark"
_POLL_INTERVAL = 0.2
"""Seconds between checks whether the database has reached the watermark."""
_TOO_OLD = (
    "This member's database is missing recent changes that the member had already applied, so lxd-node leaves its "
    "instances unchanged until the cluster has quorum. Start the other members, and free up space if the disk is full"
)


def read_watermark(directory: Path) -> AppliedWatermark | None:
    """Read from a state directory the Raft index at which this member last changed the host (the watermark).

    Returns None if there is none, or if a power failure interrupted its first write.
    """
    try:
        payload = payload_at((directory / _NAME).read_bytes(), 0)
    except FileNotFoundError:
        return None
    return msgspec.msgpack.decode(payload, type=AppliedWatermark) if payload else None


class WatermarkWriter:
    """Records on disk the Raft index that this member had applied when it last changed the host.

    After a restart, this index (the watermark) keeps the daemon from acting on an older database. Each update takes one
    sync. Nothing is written if the watermark is current or ahead, on a sole voter, or while the Raft disk is full.
    Write failures are only logged, because it must remain possible to stop instances.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        self._path = directory / _NAME
        self._store = store
        self._stored = read_watermark(directory)
        self._wanted: AppliedWatermark | None = None
        self._written: AppliedWatermark | None = None
        self._writing = threading.Lock()

    @property
    def is_ahead(self) -> bool:
        """Whether the local database is older than the host's state.

        That is the case if an earlier daemon process acted on a Raft entry that this process has not applied yet.
        """
        stored, log = self._stored, self._store.log
        return stored is not None and stored.identity == log.identity and stored.index > log.state.index

    def check(self) -> None:
        """Check that the local database has caught up with the host's state.

        Raises:
            Unavailable: A previous daemon process changed the host at a Raft index that is not applied yet.
        """
        if self.is_ahead:
            raise Unavailable(_TOO_OLD)

    async def wait_until_reached(self, recorded: trio.Event) -> None:
        """Wait until the database has caught up to the Raft index at which the host was last changed.

        Also returns once `recorded` is set, which means that this daemon start was committed, so the database is
        current. This polls because the Raft node may be replaced while waiting.
        """
        if self.is_ahead and not recorded.is_set():
            logger.warning(
                "the database lacks changes that were already applied to this host; leaving the host unchanged until "
                "the cluster has quorum"
            )
        while self.is_ahead and not recorded.is_set():
            with trio.move_on_after(_POLL_INTERVAL):
                await recorded.wait()
        self._stored = None

    async def advance(self) -> None:
        """Save the last applied Raft index to the watermark file, using a worker thread."""
        if watermark := self._due():
            await trio.to_thread.run_sync(self._write, watermark)

    def _due(self) -> AppliedWatermark | None:
        watermark = self._store.log.watermark()
        if watermark is None or self.is_ahead or self._is_written(watermark):
            return None
        self._wanted = watermark
        return watermark

    def _is_written(self, watermark: AppliedWatermark) -> bool:
        written = self._written
        return written is not None and written.identity == watermark.identity and written.index >= watermark.index

    def _write(self, watermark: AppliedWatermark) -> None:
        """Write the watermark file, unless it already covers the given Raft index.

        The newest requested index is written, so that concurrent callers share one sync.
        """
        with self._writing:
            if self._is_written(watermark):
                return
            newest = self._wanted or watermark
            try:
                self._overwrite(frame(msgspec.msgpack.encode(newest)))
            except OSError as error:
                logger.warning(
                    "failed to record which database changes were applied to this host", error=error.strerror
                )
            else:
                self._written = newest

    def _overwrite(self, data: bytes) -> None:
        """Overwrite the watermark file in place with one sector.

        A sector write is atomic, and needs no free space on most file systems.
        """
        with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(data.ljust(SECTOR, b"\0"))
            file.flush()
            os.fdatasync(file.fileno())
        if self._written is None:
            sync_directory(self._path.parent)
