"""Persist the Raft index at which this member last changed the host.

After a restart, this watermark keeps the daemon from acting on a database that is older than the host's state.
"""

import os
import threading
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.host.syncing import sync_folder
from lxdnode.node.errors import Unavailable
from lxdnode.node.store.store import Store
from lxdnode.raft.framing import SECTOR, frame, payload_at
from lxdnode.raft.journal import Bookmark

logger = structlog.get_logger(__name__)
_NAME = "bookmark"
_LOOK = 0.2
"""Seconds between checks whether the database has reached the watermark."""
_TOO_OLD = (
    "This member's database is missing recent changes that it has already applied to the host. Its "
    "containers are left unchanged until the cluster has quorum: start the other members, and free up space "
    "if the disk is full"
)


def read_bookmark(directory: Path) -> Bookmark | None:
    """Read the applied-index watermark from a state directory.

    Returns None if there is none, or if a power failure interrupted its first write.
    """
    try:
        payload = payload_at((directory / _NAME).read_bytes(), 0)
    except FileNotFoundError:
        return None
    return msgspec.msgpack.decode(payload, type=Bookmark) if payload else None


class Bookmarker:
    """Advances the on-disk watermark to the last applied Raft index, with one sync per update.

    Nothing is written if the watermark is current or ahead, on a sole voter, or while the Raft disk is full. Write
    failures are only logged, because it must remain possible to stop containers.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        self._path = directory / _NAME
        self._store = store
        self._found = read_bookmark(directory)
        self._wanted: Bookmark | None = None
        self._written: Bookmark | None = None
        self._writing = threading.Lock()

    @property
    def is_ahead(self) -> bool:
        """Whether a previous daemon process changed the host at a Raft index that this one has not applied yet."""
        found, log = self._found, self._store.log
        return found is not None and found.identity == log.identity and found.index > log.state.index

    def check(self) -> None:
        """Check that the local database has caught up with the host's state.

        Raises:
            Unavailable: A previous daemon process changed the host at a Raft index that is not applied yet.
        """
        if self.is_ahead:
            raise Unavailable(_TOO_OLD)

    async def until_reached(self, recorded: trio.Event) -> None:
        """Wait until the database has reached the watermark, or until `recorded` is set.

        `recorded` means that this daemon start was committed, so the database is current. This polls because the Raft
        node may be replaced while waiting.
        """
        if self.is_ahead and not recorded.is_set():
            logger.warning(
                "database is older than the host's state; leaving the host unchanged until the cluster has quorum"
            )
        while self.is_ahead and not recorded.is_set():
            with trio.move_on_after(_LOOK):
                await recorded.wait()
        self._found = None

    def move_now(self) -> None:
        """Advance the watermark in the calling thread. Used for local state writes, which block anyway."""
        if bookmark := self._due():
            self._write(bookmark)

    async def move(self) -> None:
        """Advance the watermark in a worker thread."""
        if bookmark := self._due():
            await trio.to_thread.run_sync(self._write, bookmark)

    def _due(self) -> Bookmark | None:
        bookmark = self._store.log.bookmark()
        if bookmark is None or self.is_ahead or self._has(bookmark):
            return None
        self._wanted = bookmark
        return bookmark

    def _has(self, bookmark: Bookmark) -> bool:
        written = self._written
        return written is not None and written.identity == bookmark.identity and written.index >= bookmark.index

    def _write(self, bookmark: Bookmark) -> None:
        """Write the newest requested watermark, so that concurrent callers, including the event loop, share one sync."""
        with self._writing:
            if self._has(bookmark):
                return
            newest = self._wanted or bookmark
            try:
                self._overwrite(frame(msgspec.msgpack.encode(newest)))
            except OSError as error:
                logger.warning("failed to write the applied-index watermark", error=error.strerror)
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
            sync_folder(self._path.parent)
