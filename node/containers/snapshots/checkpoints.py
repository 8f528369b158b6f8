"""Manage the CRIU checkpoints of containers, which are stored in the container's volume next to its rootfs.

Checkpoints are used for stateful stops, stateful snapshots and live migration. Partial checkpoints left by a daemon
crash are cleaned up at startup.
"""

import os
import time
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices import links
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.syncing import sync_folder
from lxdnode.drivers.runtime import checkpoint, criu_images
from lxdnode.drivers.runtime.configure import Mount, Nic, Part
from lxdnode.drivers.runtime.containers import Runtime
from lxdnode.drivers.runtime.criu_images import Pages
from lxdnode.drivers.runtime.files import Root
from lxdnode.drivers.runtime.options import PARENT, Subject
from lxdnode.drivers.runtime.precopy import Rounds
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import STATE
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import rules
from lxdnode.node.containers.intents import CHECKPOINTS, Checkpoint
from lxdnode.node.containers.records import CONTAINERS, STOPPED, expand
from lxdnode.node.containers.running.live import Live, Paths
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.storage.storage import Storage

logger = structlog.get_logger(__name__)
_LOG_LIMIT = 64 << 20
"""Maximum number of bytes kept of a CRIU log."""


def require(words: str) -> None:
    """Raise NodeError if CRIU is not installed. The message starts with `words`."""
    if not checkpoint.is_installed():
        raise NodeError(f"{words} CRIU isn't installed.")


async def rounds(config: Mapping[str, str]) -> Rounds | None:
    """Return the memory pre-dump settings for a live migration, from the `migration.incremental.memory` keys.

    Returns None if pre-dumps are disabled or the kernel cannot track dirty pages.
    """
    if not is_true(config.get("migration.incremental.memory")) or not await checkpoint.can_track_memory():
        return None
    goal, most = (config.get(f"migration.incremental.memory.{key}", "") for key in ("goal", "iterations"))
    return Rounds(int(goal or 70), int(most or 10))


class Checkpoints:
    """Creates and removes container checkpoints. Methods take container IDs and raise DriverError with CRIU's output."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    def folder(self, id: str) -> Path:
        """Return the directory for a container's checkpoint."""
        container = expand(self._node.store.view(), id).container
        return self._storage.container_path(container.pool, container.name) / STATE

    async def kept(self, id: str, parts: Iterable[Part], undo: Undo, held: bool) -> checkpoint.Kept:
        """Create the host-side interfaces for a restore, and return the checkpoint to restore from.

        Args:
            held: Leave the restored processes frozen.

        Raises:
            DriverError: The container has a physical NIC, or an interface could not be created.
        """
        ends = {}
        for nic in (part for part in parts if isinstance(part, Nic) and part.starts_as_pair):
            if nic.type == "phys":  # liblxc itself rejects the physical NICs that it knows about.
                raise DriverError(
                    f"Cannot restore a checkpoint with physical host interface {nic.link}: remove NIC {nic.name} first"
                )
            undo.add(f"remove interface {nic.host_name}", links.detach, nic, "")
            ends[nic.name] = await trio.to_thread.run_sync(links.make_waiting, nic)
        return checkpoint.Kept(self.folder(id), ends, held)

    def give_up(self, id: str) -> bool:
        """Abort a container's CRIU restore, which fails its start. Return False if no restore is in progress."""
        return checkpoint.give_up(Paths(self._node.directory, expand(self._node.store.view(), id).name).logs)

    async def forget(self, id: str) -> None:
        """Delete a container's checkpoint, if it has one."""
        await tree.remove(self.folder(id))

    async def write_memory(self, runtime: Runtime, id: str, live: Live, rounds: Rounds) -> list[Pages]:
        """Pre-dump the memory of a running container iteratively, in preparation for `written`.

        Raises:
            DriverError: A pre-dump failed.
        """
        await self.forget(id)
        self._node.notes.put(CHECKPOINTS, id, Checkpoint())
        try:
            return await runtime.write_memory(_subject(live, self._paths(live)), self.folder(id), rounds)
        except DriverError as error:
            await self.forget(id)
            self.forget_intent(id)
            raise DriverError(f"migration pre-dump failed\n{error}") from None

    @asynccontextmanager
    async def written(
        self,
        runtime: Runtime,
        id: str,
        live: Live,
        *,
        stop: bool,
        before: Sequence[Pages] = (),
        folder: Path | None = None,
    ) -> AsyncIterator[None]:
        """Checkpoint a running container, and keep it frozen during the block.

        By default the container then resumes and the checkpoint is deleted. After any failure or daemon exit, the
        container resumes and no checkpoint is kept.

        Args:
            stop: Stop the container after the block and keep the checkpoint. The caller must then call `forget_intent`.
            before: Pre-dumps returned by `write_memory`.
            folder: Alternative directory for the checkpoint, which is then always deleted afterwards.
        """
        state, is_kept = folder or self.folder(id), stop and folder is None
        if not before:
            await tree.remove(state)
        paths = self._paths(live)
        self._node.notes.put(CHECKPOINTS, id, Checkpoint(folder=str(folder or "")))
        try:
            async with runtime.dumped(_subject(live, paths), state, paths.logs, stop):
                yield
                if is_kept:
                    await trio.to_thread.run_sync(_sync, state)
                    self._node.notes.put(CHECKPOINTS, id, Checkpoint(ends=True))
        except BaseException as error:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(_keep_log, state, paths.logs)
                await tree.remove(state)
            self.forget_intent(id)
            if isinstance(error, DriverError):
                raise DriverError(f"snapshot dump failed\n{error}") from None
            raise
        if before:
            pages = [one.written for one in (*before, criu_images.pages(state))]
            logger.info("checkpointed container memory incrementally", container=live.running.name, pages=pages)
        if not is_kept:
            await tree.remove(state)
            self.forget_intent(id)

    def _paths(self, live: Live) -> Paths:
        return Paths(self._node.directory, live.running.name)

    def forget_intent(self, id: str) -> None:
        """Delete a container's checkpoint intent record."""
        self._node.notes.delete(CHECKPOINTS, id)

    async def finish(self, running: Collection[str]) -> None:
        """Complete stateful stops that a daemon crash interrupted, and delete partial checkpoints.

        Args:
            running: IDs of the running containers.
        """
        for id, intent in list(self._node.notes.all(CHECKPOINTS, Checkpoint)):
            with left_work(container=id):
                await self._finish(id, intent, id in running)
                self.forget_intent(id)

    async def _finish(self, id: str, intent: Checkpoint, runs: bool) -> None:
        if intent.folder:
            await tree.remove(Path(intent.folder))
        container = self._node.store.view().get(CONTAINERS, id)
        # Finalizing the move deletes the data of a container that has left.
        if container is None or container.member != self._node.member:
            return
        if runs or not intent.ends:
            await self.forget(id)
            return
        await self._node.store.transact(
            lambda draft: rules.transition(draft, id, STOPPED, stateful=True, last_state__power="STOPPED"),
            author=f"member:{self._node.member}",
            request="record stateful stop",
        )


def _subject(live: Live, paths: Paths) -> Subject:
    if not live.running.alive:  # The process that stands in for its init may be a hook on the host.
        raise DriverError(f"Container {live.running.name} is not running")
    mounts = [part.path for plugged in live.plugged.values() for part in plugged.parts if isinstance(part, Mount)]
    return Subject(live.running.init, live.running.groups, paths.configuration, mounts)


def _keep_log(state: Path, logs: Path) -> None:
    """Copy the log of a failed CRIU dump to the container's log directory, where clients can read it."""
    name = f"snapshot_dump_{time.strftime('%Y-%m-%dT%H:%M:%S')}.log"
    with suppress(FileNotFoundError), Root(state, ()) as root:
        (logs / name).write_bytes(root.read("dump.log", _LOG_LIMIT))


def _sync(folder: Path) -> None:
    """Flush all files and directories of a checkpoint to disk, so that it survives a power loss."""
    for one in checkpoint.folders(folder):
        with Root(one, ()) as state:
            for name in state.list("/"):
                if name != PARENT:
                    with open(state.open(name)[0], "rb") as file:
                        os.fsync(file.fileno())
        sync_folder(one)
    sync_folder(folder.parent)
