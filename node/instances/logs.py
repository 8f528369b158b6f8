"""Expire old instance logs, and enforce a project's `limits.logs`.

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

from lxdnode.drivers.linux import large_files
from lxdnode.drivers.oci.config import is_application
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.handle import InstancePaths
from lxdnode.node.machinery.budgets import LOGS
from lxdnode.node.projects import record_budget
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import qualify
from lxdnode.node.state import Node
from lxdnode.node.store.tables import NAMES, View, names_group

logger = structlog.get_logger(__name__)

_HOUR = 3600.0
_MAX_FILE_AGE = 48 * _HOUR
_MAX_ORPHAN_AGE = 24 * _HOUR
_KEPT_FILE = "lxc.conf"


def check_dedicated_directory(logs: Path) -> None:
    """Raise NodeError if the log directory is a symlink to a shared directory such as /var/log.

    Unrelated subdirectories there would be expired as instance logs, and anyone who can write there could replace an
    lxc.conf. Distinguishing the subdirectories instead was considered and rejected.
    """
    if not logs.is_symlink():
        return
    for directory in filter(Path.is_dir, (logs.resolve(), *logs.glob("*"))):
        stat_result = directory.lstat()
        if stat_result.st_uid != os.getuid() or stat_result.st_mode & (0o077 if directory.parent == logs else 0o022):
            raise NodeError(
                f"{logs} is a symlink, and other users can access {directory}. "
                "Point the symlink at a dedicated directory"
            )


def usage(directory: Path, view: View, project: str) -> int:
    """Return the bytes of instance logs in a state directory that count towards a project's limit. This call blocks."""
    total = 0
    for name in view.raw_records(NAMES.name, names_group(INSTANCES.kind, project)):
        for file in InstancePaths(directory, qualify(project, name)).logs.glob("*"):
            with suppress(FileNotFoundError):
                total += LOGS.overhead + file.lstat().st_size
    return total


class LogBudget:
    """Enforces each project's `limits.logs` on the recorded output that is written on this member."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._used: dict[str, int] = {}
        """By project, the bytes at the last measurement plus those admitted since."""

    async def admit(self, project: str, size: int, *, measure: bool = False) -> None:
        """Count `size` bytes of logs that are about to be written, or raise Forbidden if they exceed `limits.logs`.

        Args:
            measure: Measure the files even if the estimate is below the limit, because liblxc writes logs too.
        """
        view = self._node.store.view()
        if (limit := record_budget.limit_of(view, project, LOGS)) is None:
            return
        async with self._node.locks.hold_briefly(f"logs:{project}"):
            if measure or self._used.get(project, limit) + size > limit:
                self._used[project] = await trio.to_thread.run_sync(usage, self._node.directory, view, project)
            if (needed := self._used[project] + size) > limit:
                raise record_budget.exceeded(project, LOGS, limit, needed)
            self._used[project] = needed


async def remove_expired(node: Node) -> None:
    """Remove the expired logs of this member's instances."""
    known = {
        instance.qualified_name: instance
        for _, instance in node.store.view().all(INSTANCES)
        if instance.member == node.member
    }
    applications = {name for name, instance in known.items() if is_application(instance.config)}
    await trio.to_thread.run_sync(expire, node.directory / "logs", known, time.time(), applications)


def expire(logs: Path, known: Collection[str], now: float, applications: Collection[str] = ()) -> None:
    """Remove expired log files and the log directories of deleted instances.

    Files other than lxc.conf expire 48 hours after their last write. Directories of instances that are not in `known`
    expire after 24 hours. `now` is a Unix timestamp. The console logs of `applications` do not expire.
    """
    if logs.is_dir():
        for directory in logs.iterdir():
            if directory.is_dir() and not directory.is_symlink():
                try:
                    _expire(directory, directory.name in known, now, directory.name in applications)
                except FileNotFoundError:
                    continue  # Renamed or removed concurrently.
                except OSError as error:  # Never crash the daemon over a log file.
                    logger.warning("failed to remove expired instance logs", directory=str(directory), error=str(error))


def _expire(directory: Path, known: bool, now: float, keeps_console: bool) -> None:
    if not known and _last_change(directory) < now - _MAX_ORPHAN_AGE:
        shutil.rmtree(directory, ignore_errors=True)
        return
    for file in directory.iterdir():
        is_kept = file.name == _KEPT_FILE or (keeps_console and file.name.startswith("console.log"))
        if not is_kept and file.is_file() and file.lstat().st_mtime < now - _MAX_FILE_AGE:
            large_files.unlink(file)


def _last_change(directory: Path) -> float:
    """Return the latest modification time of a directory and its entries."""
    return max(path.lstat().st_mtime for path in (directory, *directory.iterdir()))
