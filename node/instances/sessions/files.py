"""Coordinate access to an instance's files with its moves, stops and memory limit. Its driver opens the files."""

import os
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import close, run_blocking
from lxdnode.drivers.linux.files import TMPFS, Root, file_system_type
from lxdnode.drivers.storage.tar_transfer import feed
from lxdnode.node.errors import NodeError, Unavailable, instance_busy
from lxdnode.node.instances import intents
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.machinery.locks import Effect
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage import disks

_RELEASE_FILE = JobKind("release an open file of", INSTANCES.name)
MAX_SFTP_SESSIONS = 64
"""Maximum concurrent SFTP sessions per instance. Each is a process on the host."""


def open_root(node: Node, runner: Runner, id: str) -> Root:
    """Open the root directory of a local instance. This call blocks, and the caller must close the result."""
    instance = expand(node.store.view(), id)
    return runner.driver(instance.type).open_files(instance, runner.live(id))


def has_memory_limit(live: InstanceHandle | None) -> bool:
    """Return whether an instance is running with `limits.memory`."""
    return live is not None and bool(live.applied.get("limits.memory"))


async def write_to_memory(live: InstanceHandle, descriptor: int, chunks: AsyncIterator[bytes]) -> None:
    """Write to an open file in a running container's tmpfs or ramfs, within the container's memory limit.

    Raises:
        DriverError: The data does not fit, or the container has stopped.
        OSError: The container's cgroup cannot be entered.
    """

    async def write() -> int | None:
        async with command.running(
            "cat", name="Writing the file", stdin=subprocess.PIPE, stdout=descriptor, allowed=(0, -signal.SIGKILL)
        ) as process:
            await live.charge_memory(process.pid)
            await feed(process, chunks)
        return process.returncode

    if await run_until(write, live.running.wait_exited) != 0:
        raise DriverError(
            "Cannot write the file to a tmpfs, because the container has reached its limits.memory or has stopped"
        )


@asynccontextmanager
async def release_at_stop(
    jobs: WorkQueue, id: str, live: InstanceHandle | None, descriptor: int
) -> AsyncIterator[None]:
    """Free the memory of an open tmpfs file if its container stops during the block and has a memory limit.

    The open file is replaced with an empty one.

    A stalled download would keep the whole tmpfs in memory, while the next start gets the full limit again.
    """
    done = trio.Event()

    async def watch(running: RunningInstance) -> None:
        await run_until(running.wait_exited, done.wait)
        if not done.is_set():
            with suppress(OSError), os.fdopen(os.memfd_create("empty")) as empty:
                last = os.dup(descriptor)  # Freeing the memory takes too long for the event loop.
                os.dup2(empty.fileno(), descriptor, inheritable=False)
                await close(id, last)

    if live and has_memory_limit(live) and await run_blocking(id, file_system_type, descriptor) == TMPFS:
        jobs.start(_RELEASE_FILE, id, watch, live.running)
    try:
        yield
    finally:
        done.set()


async def serve_sftp(
    node: Node, runner: Runner, lease: LeaseHolder, id: str, relay: Callable[[trio.abc.Stream], Awaitable[None]]
) -> None:
    """Start an SFTP server for a local container, and run `relay` on the connection to it.

    The session ends when the instance stops or starts, and before its files are moved, replaced or deleted. No
    acknowledged write can therefore be lost, and the server cannot keep a volume busy.

    Raises:
        NodeError: The instance is busy, or the server did not start.
    """
    live = runner.live(id)
    with ExitStack() as sessions:
        conflicts = {Effect.REPLACES_FILES} if live else {Effect.REPLACES_FILES, Effect.POWER}
        sessions.enter_context(node.locks.session(id, conflicts))
        view = node.store.view()
        if not live:
            for volume in disks.volume_ids(view, expand(view, id)):
                sessions.enter_context(node.locks.session(volume, {Effect.REPLACES_FILES}))
        if node.locks.session_count(id) > MAX_SFTP_SESSIONS:
            raise Unavailable(f"The instance already has {MAX_SFTP_SESSIONS} SFTP sessions. Close some of them")
        if intents.readable(node, id).phase == "moving" or lease.is_handing_over(id):
            raise instance_busy("move")
        instance = expand(node.store.view(), id)
        try:
            async with runner.driver(instance.type).open_sftp(instance, live) as stream:
                await run_until(partial(relay, stream), live.running.wait_exited if live else trio.sleep_forever)
        except (OSError, DriverError) as error:
            raise NodeError(f"Cannot open an SFTP session to instance {instance.name}: {error}") from None


def check_write_persists(node: Node, runner: Runner, lease: LeaseHolder, instance: Expanded) -> None:
    """Check that a file written to an instance cannot be lost to a concurrent move or deletion.

    Writes to an instance that keeps running during a move are safe, because the differences are sent later. Call this
    after the write, and also before it, because a write can make a move fail.

    Args:
        instance: The instance as it was when the write began.

    Raises:
        NodeError: The instance has been deleted, has moved or is moving.
    """
    old, new, live = instance.record, node.store.view().get(INSTANCES, instance.id), runner.live(instance.id)
    if new is None or new.phase == "deleting":
        raise NodeError(f"Cannot write to instance {instance.name}: it has been deleted")
    has_stayed = (new.member, new.pool) == (old.member, old.pool)
    is_leaving = new.phase == "moving" or lease.is_handing_over(instance.id)
    if not has_stayed or (is_leaving and (live is None or live.is_frozen)):
        raise NodeError(
            f"Cannot write to instance {instance.name}: it is being moved. Retry after the move has finished"
        )
