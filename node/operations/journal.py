"""The journal: a file in which a member keeps the outcomes of its operations across restarts.

Each line is a `JournalEntry`, and the last line for an ID counts. No operation waits for its line, and lines are not
synced, because a missing line only makes an outcome unknown. The file is read on demand, and so costs neither memory
nor startup time. See doc/operations.md, "Results".
"""

import os
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.node.errors import error_message
from lxdnode.node.machinery import budgets

logger = structlog.get_logger(__name__)

FILE_NAME = "operations.jsonl"
RETENTION = 7 * 24 * 3600.0
KEPT_SIZE = 4 << 20
"""Bytes of the journal that a compaction keeps. The file is compacted when it has grown by half of this size."""
_FIELD_SIZE = 4096
_MAX_UNWRITTEN = 2000
_RESULT_KEYS = frozenset("backups fingerprint name refreshed return size snapshot updated volumes warnings".split())
"""The metadata that is stored. Other keys have websocket secrets, command lines or the output of commands."""
_URL_SECRETS = re.compile(r"(?<=://)[^\s/@]+(?=@)|(?<=[\w/]\?)[^\s\"']+|(?<=secret=)[\w%-]+")
"""Matches the login and the query of a URL that an error quotes."""
_open_private = partial(os.open, mode=0o600)


class JournalEntry(msgspec.Struct):
    """The last known state of an operation.

    Attributes:
        at: Unix time of that state.
        is_listed: The operation was long or has failed. Others can only be read by ID.
        project: Name of the project, or "" if that has since been deleted or renamed.
        operation: The API object, without secrets.
    """

    id: str
    at: float
    is_listed: bool
    project: str
    project_id: str | None
    author: str
    operation: dict[str, Any]


class Journal:
    """The file in the state directory that keeps the outcomes of operations across restarts.

    `project_id` returns the current ID of a project name, or None.
    """

    def __init__(self, directory: Path, project_id: Callable[[str], str | None]) -> None:
        self._path = directory / FILE_NAME
        self._project_id = project_id
        self._unwritten = deque[bytes]()
        self._added = trio.Event()
        self.error = ""
        """Why the last write failed, or "" if it succeeded."""

    def add(self, operation: dict[str, Any], project: str, author: str, *, is_listed: bool) -> None:
        """Queue the state of a rendered operation for writing."""
        self._added.set()  # Also if the queue is full, or a write would never be tried again.
        if len(self._unwritten) >= _MAX_UNWRITTEN:
            return
        stored = _without_secrets(operation)
        entry = JournalEntry(
            operation["id"], time.time(), is_listed, project, self._project_id(project), author, stored
        )
        with suppress(UnicodeEncodeError):  # The API cannot return such an operation either.
            self._unwritten.append(msgspec.json.encode(entry))

    async def run(self) -> None:
        """Write the queued entries until cancelled."""
        while True:
            await self._added.wait()
            self._added = trio.Event()
            await trio.to_thread.run_sync(self.flush)

    def flush(self) -> None:
        """Write the queued entries, blocking. After an error, they stay queued for the next call."""
        if not (lines := self._unwritten.copy()):
            return
        try:
            with open(self._path, "ab", opener=_open_private) as file:
                file.write(b"\n" + b"\n".join(lines))  # The previous line may be torn.
                size = file.tell()
            for _ in lines:
                self._unwritten.popleft()
            if size > 1.5 * KEPT_SIZE:
                self._compact()
            self.error = ""
        except OSError as error:
            if not self.error:
                logger.warning("cannot save the outcomes of operations", path=str(self._path), error=str(error))
            self.error = error_message(error, str(self._path))

    async def find(self, id: str) -> JournalEntry | None:
        """Return the entry of an operation, or None."""
        entry = (await compute(self._read, id.encode())).get(id)
        return self._check_projects([entry])[0] if entry else None

    async def listed(self) -> list[JournalEntry]:
        """Return the saved outcomes of the operations that took long or failed. Only these appear in lists."""
        return self._check_projects(list((await compute(self._read, b'"is_listed":true')).values()))

    def _check_projects(self, entries: list[JournalEntry]) -> list[JournalEntry]:
        """Keep the entries of a deleted project from the clients of a new one that has its name."""
        ids = {name: self._project_id(name) for name in {entry.project for entry in entries}}
        for entry in entries:
            if entry.project_id != ids[entry.project]:
                entry.project = ""
        return entries

    def _read(self, text: bytes) -> dict[str, JournalEntry]:
        """Return by ID the entries whose lines contain `text`, which is much faster to check than to decode them."""
        unwritten = self._unwritten.copy()  # First, because a line leaves the queue after it is in the file.
        lines = (line for source in (self._lines(), unwritten) for line in source if text in line)
        return {entry.id: entry for entry, _line in _decode(lines)}

    def _lines(self) -> Iterator[bytes]:
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            yield from map(bytes.rstrip, file)

    def _compact(self) -> None:
        """Keep the newest entries, with equal room for each project's listed and unlisted ones if they need it."""
        latest = {
            entry.id: (entry.at, (entry.project, entry.is_listed), line) for entry, line in _decode(self._lines())
        }
        used = Counter[tuple[str, bool]]()
        ranked = []
        for _at, group, line in sorted(latest.values(), reverse=True):
            used[group] += len(line)
            ranked.append((used[group], line))
        temporary = self._path.with_suffix(".new")
        try:
            with open(temporary, "wb", opener=_open_private) as file:
                for _rank, line in sorted(ranked):
                    if file.tell() + len(line) >= KEPT_SIZE:
                        break
                    file.write(b"\n" + line)
                file.flush()
                os.fdatasync(file.fileno())
            temporary.replace(self._path)
        finally:
            temporary.unlink(missing_ok=True)


def _decode(lines: Iterable[bytes]) -> Iterator[tuple[JournalEntry, bytes]]:
    """Yield (entry, line) for the lines that are neither damaged nor expired."""
    oldest = time.time() - RETENTION
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            if (entry := msgspec.json.decode(line, type=JournalEntry)).at > oldest:
                yield entry, line


def _without_secrets(operation: dict[str, Any]) -> dict[str, Any]:
    metadata = operation["metadata"] or {}
    results = {key: metadata[key] for key in metadata.keys() & _RESULT_KEYS}
    if isinstance(metadata.get("output"), dict):  # The URLs of a command's recorded output, not the output itself.
        results["output"] = metadata["output"]
    stored = operation | {"metadata": results or None, "may_cancel": False}
    for key in stored.keys() & {"metadata", "resources", "err", "remedy"}:
        value = budgets.abbreviate(stored[key], _FIELD_SIZE)
        stored[key] = _URL_SECRETS.sub("(hidden)", value) if isinstance(value, str) else value
    return stored
