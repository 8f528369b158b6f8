"""Crash-safe local state files and atomic exchange of paths.

Local state, such as running containers and intent records, concerns only this host and is not replicated. Each entry is
a small file that is replaced atomically and synced.
"""

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import msgspec
import structlog

from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.node.errors import error_message, is_internal_error

logger = structlog.get_logger(__name__)
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_libc = ctypes.CDLL(None, use_errno=True)


def exchange(first: Path, other: Path) -> None:
    """Atomically and durably exchange two paths on one file system, using renameat2(2).

    Raises:
        OSError: The paths are unchanged and the caller may delete `other`. Known gap: this does not hold if the
            rollback after a failed sync also fails.
    """
    swap(first, other)
    try:
        sync_directory(first.parent)
    except OSError:
        swap(first, other)
        raise


def swap(first: Path, other: Path) -> None:
    """Atomically exchange two paths with renameat2(2), without syncing the directory."""
    names = os.fsencode(first), os.fsencode(other)
    if _libc.renameat2(_AT_FDCWD, names[0], _AT_FDCWD, names[1], _RENAME_EXCHANGE):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(first), None, str(other))


@contextmanager
def log_recovery_errors(**about: str) -> Iterator[None]:
    """Log and suppress any error while finishing work that a previous daemon process left incomplete.

    An uncaught error would crash this and every later daemon at startup. Delete the intent record inside the block, so
    that failed work is retried. `about` is added to the log record.
    """
    try:
        yield
    except Exception as error:
        trace = error if is_internal_error(error) else None
        logger.error("failed to finish interrupted work", **about, error=error_message(error), exc_info=trace)


N = TypeVar("N", bound=msgspec.Struct)


class LocalState:
    """Host-local state, stored as msgpack files named KIND/NAME in a directory.

    Calls are synchronous: an entry is a few hundred bytes, and the following work depends on its one disk sync (0.3
    ms).
    """

    def __init__(self, directory: Path, before_change: Callable[[], None] = lambda: None) -> None:
        """Open the local state directory and delete partially written files. Only the daemon may do this.

        Args:
            before_change: Called before any entry is written or deleted.
        """
        self._directory = directory
        self._before_change = before_change
        for unfinished in directory.glob("*/.*"):
            unfinished.unlink()

    def put(self, kind: str, name: str, value: msgspec.Struct) -> None:
        """Atomically and durably write a local state entry, replacing any previous one."""
        self._before_change()
        directory = self._directory / kind
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary, final = directory / f".{name}", directory / name
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(msgspec.msgpack.encode(value))
            file.flush()
            os.fdatasync(file.fileno())
        temporary.rename(final)
        sync_directory(directory)

    def get(self, kind: str, name: str, type: type[N]) -> N | None:
        """Return the local state entry with the given kind and name, or None."""
        try:
            return msgspec.msgpack.decode((self._directory / kind / name).read_bytes(), type=type)
        except FileNotFoundError:
            return None

    def names(self, kind: str) -> list[str]:
        """Return the sorted names of all local state entries of one kind."""
        directory = self._directory / kind
        return sorted(path.name for path in directory.iterdir() if path.name[0] != ".") if directory.exists() else []

    def all(self, kind: str, type: type[N]) -> Iterator[tuple[str, N]]:
        """Yield (name, value) for every local state entry of one kind, sorted by name."""
        for name in self.names(kind):
            yield name, msgspec.msgpack.decode((self._directory / kind / name).read_bytes(), type=type)

    def delete(self, kind: str, name: str, *, durably: bool = False) -> None:
        """Delete a local state entry if it exists.

        Without `durably`, the entry may reappear after a power failure and be processed again. Set it if repeating the
        work would destroy newer data.
        """
        if not (path := self._directory.joinpath(kind, name)).exists():
            return
        self._before_change()
        path.unlink(missing_ok=True)
        if durably:
            sync_directory(self._directory / kind)
