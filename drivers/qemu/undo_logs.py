"""Copy the disk of a running guest as it was at one moment, without pausing the guest for the copy.

From that moment on, QEMU saves the old contents of each block in a log before the guest overwrites it. The caller
copies the changing file in any way, and qemu-img then writes the log over that copy.

Rejected: a backup job that makes the whole copy, because it allocates the holes of a raw disk. Rejected: a mirror job,
because it cannot copy only what a dirty bitmap marks. Rejected: a commit job in QEMU. Version 7.2 never closes a file
that it is given while the guest is paused, so deleting the copy would free no space. All functions raise DriverError.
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

from lxdnode.drivers import command, sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.qemu.qmp import CommandFailed, Monitor

_PREFIX = "undo-"
"""Begins the names of the logs' block nodes and jobs."""


@dataclass(frozen=True)
class UndoLog:
    """The log `name` for the first `size` bytes of the block node `disk`. `file` is its descriptor."""

    monitor: Monitor
    disk: str
    size: int
    name: str
    file: int

    async def start(self) -> None:
        """Make this the moment of the copy."""
        job = {"job-id": self.name, "device": self.disk, "target": self.name, "sync": "none"}
        await self.monitor.execute("blockdev-backup", job)

    async def apply(self, copy: int) -> bool:
        """End the log, and undo the guest's writes in the finished copy with the descriptor `copy`.

        Returns:
            False if the log is incomplete, because QEMU has exited or `abort` was called. The copy is then unusable.
        """
        if not await self._finish():
            return False
        log = f"driver=qcow2,file.filename={sandbox.DESCRIPTORS}/{self.file},file.locking=off"
        base = ("driver=raw", f"size={self.size}", "discard=unmap", f"file.filename={sandbox.DESCRIPTORS}/{copy}")
        image = log + "".join(f",backing.{option}" for option in (*base, "file.locking=off"))
        argv = ("qemu-img", "commit", "-d", "--image-opts", image)
        async with sandbox.running(*argv, name="qemu-img commit", pass_fds=(self.file, copy)):  # QEMU is not trusted.
            return True

    async def _finish(self) -> bool:
        """End the log, and return whether its file is complete."""
        monitor = self.monitor
        try:
            await monitor.execute("job-cancel", {"id": self.name})
            await _wait_for_job(monitor, self.name)
        except DriverError:  # The job has ended earlier.
            return False
        try:
            # This writes the cached metadata too, but unlike `blockdev-del`, it reports a failure.
            await monitor.execute("blockdev-reopen", {"options": [_node(self.name, f"{self.name}-file")]})
        except CommandFailed:
            if self.name in await monitor.node_sizes():
                raise
            return False
        except DriverError:
            return False
        return True


@asynccontextmanager
async def opened(monitor: Monitor, disk: str, directory: Path) -> AsyncIterator[UndoLog]:
    """Yield a log for a block node that has not started yet. It takes space in `directory`, but has no name there."""
    if (size := (await monitor.node_sizes()).get(disk)) is None:
        raise DriverError("The disk was detached while it was being copied. Repeat the command")
    name = _PREFIX + secrets.token_hex(6)
    with await trio.to_thread.run_sync(lambda: tempfile.TemporaryFile(dir=directory)) as file:
        try:
            path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
            await command.run("qemu-img", "create", "-f", "qcow2", path, str(size), name="qemu-img create")
            await _add_node(monitor, name, file.fileno())
            yield UndoLog(monitor, disk, size, name, file.fileno())
        finally:
            with trio.CancelScope(shield=True):
                with suppress(DriverError):  # QEMU has exited.
                    await abort(monitor, name)
                with suppress(OSError):
                    await trio.to_thread.run_sync(file.truncate, 0)  # QEMU may keep it open.


async def abort(monitor: Monitor, prefix: str = _PREFIX) -> None:
    """End all logs. While a disk has one, it can be neither removed, resized nor migrated."""
    for job in await monitor.execute("query-jobs"):
        if job["id"].startswith(prefix):
            with suppress(CommandFailed):  # It is ending already.
                await monitor.execute("job-cancel", {"id": job["id"]})
            await _wait_for_job(monitor, job["id"])
    for node in sorted(await monitor.node_sizes()):  # A log comes before its file, which it takes along.
        if node.startswith(prefix):
            with suppress(CommandFailed):  # It has been deleted meanwhile.
                await monitor.execute("blockdev-del", {"node-name": node})


def _node(name: str, file: str | dict[str, str]) -> dict[str, Any]:
    return {"driver": "qcow2", "node-name": name, "file": file, "cache": {"no-flush": True}}


async def _add_node(monitor: Monitor, name: str, descriptor: int) -> None:
    fdset = (await monitor.execute("add-fd", fd=descriptor))["fdset-id"]
    file = {"driver": "file", "node-name": f"{name}-file", "filename": f"/dev/fdset/{fdset}", "locking": "off"}
    try:
        await monitor.execute("blockdev-add", _node(name, file))
    finally:
        with trio.CancelScope(shield=True):
            await monitor.execute("remove-fd", {"fdset-id": fdset})


async def _wait_for_job(monitor: Monitor, id: str) -> None:
    """Wait until a job has ended and dismissed itself."""
    with monitor.events("JOB_STATUS_CHANGE") as events:
        while any(job["id"] == id for job in await monitor.execute("query-jobs")):
            await events.next()
