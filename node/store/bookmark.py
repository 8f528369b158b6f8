"""How far the documents were when this host was last changed by them (node/DESIGN.md, "Old documents").

Owns the file that says so; refuses to know what is changed."""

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
"""Seconds between two looks at whether the documents have reached the bookmark."""
_TOO_OLD = (
    "The store of this member lacks the last changes that it has carried out. Its containers stay "
    "as they are until a majority of the cluster is there: start the other members, and make room if its disk is full"
)


def read_bookmark(directory: Path) -> Bookmark | None:
    """That of a state directory; None when it has none, or a power cut came before the first one was on the disk."""
    try:
        payload = payload_at((directory / _NAME).read_bytes(), 0)
    except FileNotFoundError:
        return None
    return msgspec.msgpack.decode(payload, type=Bookmark) if payload else None


class Bookmarker:
    """Moves the bookmark to what the store has applied, with one sync. It stays when it is there already or ahead, for
    the only voter, and while the log's disk is full. A failure is only logged: containers must still be stopped."""

    def __init__(self, directory: Path, store: Store) -> None:
        self._path = directory / _NAME
        self._store = store
        self._found = read_bookmark(directory)
        self._wanted: Bookmark | None = None
        self._written: Bookmark | None = None
        self._writing = threading.Lock()

    @property
    def is_ahead(self) -> bool:
        """Whether the documents lack something by which a daemon of before has changed the host."""
        found, log = self._found, self._store.log
        return found is not None and found.identity == log.identity and found.index > log.state.index

    def check(self) -> None:
        """Unavailable while it is ahead."""
        if self.is_ahead:
            raise Unavailable(_TOO_OLD)

    async def until_reached(self, recorded: trio.Event) -> None:
        """Returns once it is not ahead, or this start is `recorded`: no documents are newer than those. The log may be
        replaced meanwhile, hence a timer."""
        if self.is_ahead and not recorded.is_set():
            logger.warning("the documents are older than the host, which stays as it is until there is a majority")
        while self.is_ahead and not recorded.is_set():
            with trio.move_on_after(_LOOK):
                await recorded.wait()
        self._found = None

    def move_now(self) -> None:
        """Moves it in the calling thread, for the notes, which block anyway."""
        if bookmark := self._due():
            self._write(bookmark)

    async def move(self) -> None:
        """Moves it in a worker thread."""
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
        """Writes the newest one that is wanted, so that all who wait share a sync: the loop may be the last of them."""
        with self._writing:
            if self._has(bookmark):
                return
            newest = self._wanted or bookmark
            try:
                self._overwrite(frame(msgspec.msgpack.encode(newest)))
            except OSError as error:
                logger.warning("the bookmark of the store stays behind", error=error.strerror)
            else:
                self._written = newest

    def _overwrite(self, data: bytes) -> None:
        """One sector in place: a disk writes it whole, and most file systems need no room for that."""
        with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(data.ljust(SECTOR, b"\0"))
            file.flush()
            os.fdatasync(file.fileno())
        if self._written is None:
            sync_folder(self._path.parent)
