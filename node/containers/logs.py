"""Expire old container logs and truncate oversized ones.

Only files in the per-container log directories are removed.
"""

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
"""Seconds between log size checks. inotify would wake the daemon for every line, and containers can exhaust its limits.
"""
_LONGEST = 1 << 20
"""Maximum size of a liblxc log, in bytes."""


def check_own(logs: Path) -> None:
    """Raise NodeError if the log directory is a symlink to a shared directory such as /var/log.

    Unrelated subdirectories there would be expired as container logs, and anyone who can write there could replace an
    lxc.conf. Distinguishing the subdirectories instead was considered and rejected.
    """
    if not logs.is_symlink():
        return
    for folder in filter(Path.is_dir, (logs.resolve(), *logs.glob("*"))):
        found = folder.lstat()
        if found.st_uid != os.getuid() or found.st_mode & (0o077 if folder.parent == logs else 0o022):
            raise NodeError(
                f"{logs} is a symlink, and other users can access {folder}. Point the symlink at a dedicated directory"
            )


async def keep(node: Node) -> None:
    """Remove expired container logs once a day, until cancelled."""
    while True:
        known = {one.name for _, one in node.store.view().all(CONTAINERS) if one.member == node.member}
        await trio.to_thread.run_sync(expire, node.directory / "logs", known, time.time())
        await trio.sleep(_EVERY)


async def shorten(node: Node) -> None:
    """Periodically truncate oversized liblxc logs, until cancelled.

    liblxc logs every unauthorized connection to its socket, so any local user could otherwise fill the disk.
    """
    while True:
        await trio.to_thread.run_sync(_shorten, node.directory / "logs")
        await trio.sleep(_LOOK)


def _shorten(logs: Path) -> None:
    for file in logs.glob("*/lxc.log"):
        with suppress(OSError):  # Renamed or removed concurrently.
            if file.lstat().st_size > _LONGEST:
                os.truncate(file, 0)


def expire(logs: Path, known: Collection[str], now: float) -> None:
    """Remove expired log files and the log directories of deleted containers.

    Files other than lxc.conf expire 48 hours after their last write. Directories of containers that are not in `known`
    expire after 24 hours. `now` is a Unix timestamp.
    """
    for folder in logs.iterdir() if logs.is_dir() else ():
        if folder.is_dir() and not folder.is_symlink():
            try:
                _expire(folder, folder.name in known, now)
            except FileNotFoundError:
                continue  # Renamed or removed concurrently.
            except OSError as error:  # Never crash the daemon over a log file.
                logger.warning("failed to remove expired container logs", directory=str(folder), error=str(error))


def _expire(folder: Path, known: bool, now: float) -> None:
    if not known and _last_change(folder) < now - _UNKNOWN:
        shutil.rmtree(folder, ignore_errors=True)
        return
    for file in folder.iterdir():
        if file.name != _KEPT and file.is_file() and file.lstat().st_mtime < now - _UNCHANGED:
            file.unlink(missing_ok=True)


def _last_change(folder: Path) -> float:
    """Return the latest modification time of a directory and its entries."""
    return max(path.lstat().st_mtime for path in (folder, *folder.iterdir()))
