"""Copy the disk of a running guest as it was at one moment, without pausing the guest for the copy.

From that moment on, QEMU saves the old contents of each block in a log before the guest overwrites it. The caller
copies the changing file in any way, and QEMU then writes the log over that copy.

Rejected: a backup job that makes the whole copy, because it allocates the holes of a raw disk. Rejected: a mirror job,
because it cannot copy only what a dirty bitmap marks. All functions raise DriverError.
"""

import os
import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.qemu.qmp import CommandFailed, Monitor

_PREFIX = "undo-"
"""Begins the names of the logs' block nodes and jobs."""
_COPY = "-copy"
"""Ends the name of the node of the copy, and of the job that writes to it."""


@dataclass(frozen=True)
class UndoLog:
    """The log `name` for the first `size` bytes of the block node `disk`."""

    monitor: Monitor
    disk: str
    size: int
    name: str

    async def start(self) -> None:
        """Make this the moment of the copy."""
        job = {"job-id": self.name, "device": self.disk, "target": self.name, "sync": "none"}
        await self.monitor.execute("blockdev-backup", job)

    async def apply(self, copy: int) -> bool:
        """End the log, and undo the guest's writes in the finished copy with the descriptor `copy`.

        Returns:
            False if the log is incomplete, because QEMU has exited or `abort` was called. The copy is then unusable.
        """
        try:
            await self._apply(copy)
        except DriverError:
            if await self._exists():
                raise
            return False
        return True

    async def _apply(self, copy: int) -> None:
        monitor = self.monitor
        name = self.name + _COPY
        await monitor.execute("job-cancel", {"id": self.name})  # Fails if the job has ended earlier.
        await _wait_for_job(monitor, self.name)
        await _add_node(monitor, name, copy, {"driver": "raw", "size": self.size, "discard": "unmap"})
        await monitor.execute("blockdev-snapshot", {"node": name, "overlay": self.name})
        await monitor.execute("block-commit", {"job-id": name, "device": self.name, "auto-dismiss": False})
        job = await _wait_for_job(monitor, name, "ready", "concluded")
        if job.get("status") == "ready":
            await monitor.execute("job-complete", {"id": name})
            job = await _wait_for_job(monitor, name, "concluded")
        if not job or "error" in job:
            raise DriverError(f"Failed to complete the copy of the disk: {job.get('error', 'it was aborted')}")

    async def _exists(self) -> bool:
        with suppress(DriverError):
            return any(job["id"].startswith(self.name) for job in await self.monitor.execute("query-jobs"))
        return False


@asynccontextmanager
async def opened(monitor: Monitor, disk: str, directory: Path) -> AsyncIterator[UndoLog]:
    """Yield a log for a block node that has not started yet. It takes space in `directory`, but has no name there."""
    if (size := (await monitor.node_sizes()).get(disk)) is None:
        raise DriverError("The disk was detached while it was being copied. Repeat the command")
    name = _PREFIX + secrets.token_hex(6)
    try:
        with await trio.to_thread.run_sync(lambda: tempfile.TemporaryFile(dir=directory)) as file:
            path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
            await command.run("qemu-img", "create", "-f", "qcow2", path, str(size), name="qemu-img create")
            await _add_node(monitor, name, file.fileno(), {"driver": "qcow2", "cache": {"no-flush": True}})
        yield UndoLog(monitor, disk, size, name)
    finally:
        with trio.CancelScope(shield=True), suppress(DriverError):  # QEMU has exited.
            await abort(monitor, name)


async def abort(monitor: Monitor, prefix: str = _PREFIX) -> None:
    """End all logs. While a disk has one, it can be neither removed, resized nor migrated."""
    for job in await monitor.execute("query-jobs"):
        if job["id"].startswith(prefix):
            with suppress(CommandFailed):  # It has concluded.
                await monitor.execute("job-cancel", {"id": job["id"]})
            await _wait_for_job(monitor, job["id"], "concluded")
            with suppress(CommandFailed):  # It has dismissed itself.
                await monitor.execute("job-dismiss", {"id": job["id"]})
    for node in sorted(await monitor.node_sizes()):  # A log comes before its copy, which it uses.
        if node.startswith(prefix):
            with suppress(CommandFailed):  # Another task has deleted it.
                await monitor.execute("blockdev-del", {"node-name": node})


async def _add_node(monitor: Monitor, name: str, descriptor: int, options: dict[str, Any]) -> None:
    fdset = (await monitor.execute("add-fd", fd=descriptor))["fdset-id"]
    file = {"driver": "file", "filename": f"/dev/fdset/{fdset}", "locking": "off"}
    try:
        await monitor.execute("blockdev-add", options | {"node-name": name, "file": file})
    finally:
        with trio.CancelScope(shield=True):
            await monitor.execute("remove-fd", {"fdset-id": fdset})


async def _wait_for_job(monitor: Monitor, id: str, *statuses: str) -> dict[str, Any]:
    """Wait until a job has one of some statuses and return it, or {} once it does not exist."""
    with monitor.events("JOB_STATUS_CHANGE") as events:
        while True:
            job: dict[str, Any] = next((one for one in await monitor.execute("query-jobs") if one["id"] == id), {})
            if not job or job["status"] in statuses:
                return job
            await events.next()
