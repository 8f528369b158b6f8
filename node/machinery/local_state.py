"""Crash-safe local state files and atomic exchange of paths.

Local state, such as running instances and intent records, concerns only this host and is not replicated. Each entry is
a small file that is replaced atomically and synced.
"""

import ctypes
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec
import structlog
import trio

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


@dataclass(frozen=True)
class StateKind(Generic[N]):
    """One kind of local state: the name of its directory, and the type of its entries."""

    directory: str
    type: type[N]


@dataclass(frozen=True)
class _Change:
    content: bytes | None
    done: trio.Event


class LocalState:
    """Host-local state, stored as msgpack files named KIND/NAME in a directory.

    A sync can take seconds while a guest or a client keeps the disk busy, so files are changed in a thread. To other
    tasks a change is still atomic: they see it at once, the changes of an entry reach the disk in the order of their
    calls, and cancellation does not interrupt them.
    """

    def __init__(self, directory: Path, before_change: Callable[[], Awaitable[None]] | None = None) -> None:
        """Open the local state directory and delete partially written files. Only the daemon may do this.

        Args:
            before_change: Awaited before any entry is written or deleted.
        """
        self._directory = directory
        self._before_change = before_change
        self._changes: dict[tuple[str, str], _Change] = {}
        """The latest unfinished change of each entry, by kind and name."""
        for unfinished in directory.glob("*/.*"):
            unfinished.unlink()

    async def put(self, kind: StateKind[N], name: str, value: N) -> None:
        """Atomically and durably write a local state entry, replacing any previous one."""
        content = msgspec.msgpack.encode(value)
        await self._change(kind.directory, name, content, partial(_write, content=content))

    def get(self, kind: StateKind[N], name: str) -> N | None:
        """Return the local state entry with the given kind and name, or None."""
        content = self._read(kind.directory, name)
        return None if content is None else msgspec.msgpack.decode(content, type=kind.type)

    def names(self, kind: StateKind[Any]) -> list[str]:
        """Return the sorted names of all local state entries of one kind."""
        changes = self._changes.copy()  # A transaction function may call this in a thread.
        directory = self._directory / kind.directory
        exists = {path.name: path.name[0] != "." for path in directory.iterdir()} if directory.exists() else {}
        exists |= {key[1]: change.content is not None for key, change in changes.items() if key[0] == kind.directory}
        return sorted(name for name in exists if exists[name])

    def all(self, kind: StateKind[N]) -> Iterator[tuple[str, N]]:
        """Yield (name, value) for every local state entry of one kind, sorted by name."""
        for name in self.names(kind):
            if (value := self.get(kind, name)) is not None:
                yield name, value

    async def delete(self, kind: StateKind[Any], name: str) -> None:
        """Durably delete a local state entry, if it exists.

        An intent record that returned after a power failure would repeat its work on newer data.
        """
        if (kind.directory, name) in self._changes or self._directory.joinpath(kind.directory, name).exists():
            await self._change(kind.directory, name, None, _remove)

    def _read(self, kind: str, name: str) -> bytes | None:
        if change := self._changes.get((kind, name)):
            return change.content
        try:
            return (self._directory / kind / name).read_bytes()
        except FileNotFoundError:
            return None

    async def _change(self, kind: str, name: str, content: bytes | None, apply: Callable[[Path], None]) -> None:
        previous = self._changes.get((kind, name))
        change = _Change(content, trio.Event())
        self._changes[kind, name] = change
        try:
            with trio.CancelScope(shield=True):
                if previous:
                    await previous.done.wait()
                if self._before_change:
                    await self._before_change()
                await trio.to_thread.run_sync(apply, self._directory / kind / name)
        finally:
            change.done.set()
            if self._changes[kind, name] is change:
                del self._changes[kind, name]


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fdatasync(file.fileno())
    temporary.rename(path)
    sync_directory(path.parent)


def _remove(path: Path) -> None:
    with suppress(FileNotFoundError):
        path.unlink()
        sync_directory(path.parent)
