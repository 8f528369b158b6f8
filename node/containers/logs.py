"""Logs of containers that have had their time (spec/containers.md 8).

Owns how long they stay; refuses what is no log: only files in a container's own directory of logs go."""

import os
import shutil
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node

logger = structlog.get_logger(__name__)

_HOUR = 3600.0
_EVERY = 24 * _HOUR
_UNCHANGED = 48 * _HOUR
_UNKNOWN = 24 * _HOUR
_KEPT = "lxc.conf"
_LOOK = 10.0
"""Seconds between two looks at their sizes. inotify would wake us for each line, and containers can use it up."""
_LONGEST = 1 << 20
"""Bytes of a log of liblxc."""


def check_own(logs: Path) -> None:
    """NodeError when a link leads to a directory that others use, such as /var/log. Their folders would be removed as
    those of containers, and who writes there could exchange an lxc.conf. Rejected: telling the folders apart."""
    if not logs.is_symlink():
        return
    for folder in filter(Path.is_dir, (logs.resolve(), *logs.glob("*"))):
        found = folder.lstat()
        if found.st_uid != os.getuid() or found.st_mode & (0o077 if folder.parent == logs else 0o022):
            raise NodeError(f"{logs} is a link, and others can use {folder}: let it lead to a directory of its own")


async def keep(node: Node) -> None:
    """Removes once a day what is too old, until cancelled."""
    while True:
        known = {one.name for _, one in node.store.view().all(CONTAINERS) if one.member == node.member}
        await trio.to_thread.run_sync(expire, node.directory / "logs", known, time.time())
        await trio.sleep(_EVERY)


async def shorten(node: Node) -> None:
    """Empties logs of liblxc that have become too long, until cancelled. Any account of the host can have it write: it
    notes each stranger at its socket, and would fill the disk."""
    while True:
        await trio.to_thread.run_sync(_shorten, node.directory / "logs")
        await trio.sleep(_LOOK)


def _shorten(logs: Path) -> None:
    for file in logs.glob("*/lxc.log"):
        with suppress(OSError):  # Renamed or removed meanwhile.
            if file.lstat().st_size > _LONGEST:
                os.truncate(file, 0)


def expire(logs: Path, known: Collection[str], now: float) -> None:
    """Removes the files that nobody has written for 48 hours, but lxc.conf, and after 24 hours the directories of
    containers that are not `known`. `now`: Unix time."""
    for folder in logs.iterdir() if logs.is_dir() else ():
        if folder.is_dir() and not folder.is_symlink():
            try:
                _expire(folder, folder.name in known, now)
            except FileNotFoundError:
                continue  # Renamed or removed meanwhile.
            except OSError as error:  # No log is worth the daemon.
                logger.warning("old logs stay", directory=str(folder), error=str(error))


def _expire(folder: Path, known: bool, now: float) -> None:
    if not known and _last_change(folder) < now - _UNKNOWN:
        shutil.rmtree(folder, ignore_errors=True)
        return
    for file in folder.iterdir():
        if file.name != _KEPT and file.is_file() and file.lstat().st_mtime < now - _UNCHANGED:
            file.unlink(missing_ok=True)


def _last_change(folder: Path) -> float:
    """When a directory, or a file in it, was written last."""
    return max(path.lstat().st_mtime for path in (folder, *folder.iterdir()))
