"""What outlives a power cut on this host: notes, and an exchange of names.

Notes are facts of this host alone (what runs, open intents), which never enter the log (node/DESIGN.md, "Notes and
intents"): a small file each, written whole and synced. Refuses to know what is noted."""

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import msgspec
import structlog

from lxdnode.drivers.host.syncing import sync_folder
from lxdnode.node.errors import is_fault, words_of

logger = structlog.get_logger(__name__)
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_libc = ctypes.CDLL(None, use_errno=True)


def exchange(one: Path, other: Path) -> None:
    """Each of two paths on one file system gets the other's name, atomically and durably (renameat2 of Linux).

    After an OSError each has its own, and the caller may remove `other`. Known gap: not if the way back fails too."""
    swap(one, other)
    try:
        sync_folder(one.parent)
    except OSError:
        swap(one, other)
        raise


def swap(one: Path, other: Path) -> None:
    """As `exchange`, and not yet durably."""
    names = os.fsencode(one), os.fsencode(other)
    if _libc.renameat2(_AT_FDCWD, names[0], _AT_FDCWD, names[1], _RENAME_EXCHANGE):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(one), None, str(other))


@contextmanager
def left_work(**about: str) -> Iterator[None]:
    """Around one piece of work that a former daemon has left; `about` names it in the log. An error ends the block and
    no more, whatever it is: it would end this daemon, and each one after it. So a note is deleted inside the block."""
    try:
        yield
    except Exception as error:
        trace = error if is_fault(error) else None
        logger.error("work that was left is still unfinished", **about, error=words_of(error), exc_info=trace)


N = TypeVar("N", bound=msgspec.Struct)


class Notes:
    """Notes in `directory`, as KIND/NAME files of msgpack. Calls are synchronous: a note is a few hundred bytes, and
    writing it costs one sync of the disk (0.3 ms), which the work that follows depends on."""

    def __init__(self, directory: Path, before_change: Callable[[], None] = lambda: None) -> None:
        """For the daemon alone: what its predecessor left half written is removed. `before_change` is called before a
        note is written or removed."""
        self._directory = directory
        self._before_change = before_change
        for unfinished in directory.glob("*/.*"):
            unfinished.unlink()

    def put(self, kind: str, name: str, note: msgspec.Struct) -> None:
        """Writes a note durably in place of the one before."""
        self._before_change()
        folder = self._directory / kind
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary, final = folder / f".{name}", folder / name
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(msgspec.msgpack.encode(note))
            file.flush()
            os.fdatasync(file.fileno())
        temporary.rename(final)
        sync_folder(folder)

    def get(self, kind: str, name: str, type: type[N]) -> N | None:
        """The note of a name, or None."""
        try:
            return msgspec.msgpack.decode((self._directory / kind / name).read_bytes(), type=type)
        except FileNotFoundError:
            return None

    def names(self, kind: str) -> list[str]:
        """The names of all notes of a kind, sorted."""
        folder = self._directory / kind
        return sorted(path.name for path in folder.iterdir() if path.name[0] != ".") if folder.exists() else []

    def all(self, kind: str, type: type[N]) -> Iterator[tuple[str, N]]:
        """(name, note) of every note of a kind, by name."""
        for name in self.names(kind):
            yield name, msgspec.msgpack.decode((self._directory / kind / name).read_bytes(), type=type)

    def delete(self, kind: str, name: str, *, durably: bool = False) -> None:
        """Removes a note; one that is not there is fine. It may be back after a power cut, and is looked at again then,
        unless it is removed `durably`: that is for work that would destroy newer data if it were repeated."""
        if not (path := self._directory.joinpath(kind, name)).exists():
            return
        self._before_change()
        path.unlink(missing_ok=True)
        if durably:
            sync_folder(self._directory / kind)
