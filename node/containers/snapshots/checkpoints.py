"""The state of a container's processes, kept beside its files (spec/containers.md 4 and 10; CRIU).

Owns where it lies, what stands still meanwhile, and what a daemon that died in between left; refuses to know what it
is kept for: a stop or a snapshot (`lifecycle.py` and `snapshots.py`)."""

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
"""Most bytes of a log of CRIU's that are kept."""


def require(words: str) -> None:
    """NodeError with `words` where there is no CRIU."""
    if not checkpoint.is_installed():
        raise NodeError(f"{words} CRIU isn't installed.")


async def rounds(config: Mapping[str, str]) -> Rounds | None:
    """How the memory of a container is written before it moves; None for at once, also where the kernel cannot tell
    what has changed."""
    if not is_true(config.get("migration.incremental.memory")) or not await checkpoint.can_track_memory():
        return None
    goal, most = (config.get(f"migration.incremental.memory.{key}", "") for key in ("goal", "iterations"))
    return Rounds(int(goal or 70), int(most or 10))


class Checkpoints:
    """Containers are given by id. Methods raise DriverError with CRIU's words."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    def folder(self, id: str) -> Path:
        """Where the state of a container's processes is, if it is kept."""
        container = expand(self._node.store.view(), id).container
        return self._storage.container_path(container.pool, container.name) / STATE

    async def kept(self, id: str, parts: Iterable[Part], undo: Undo, held: bool) -> checkpoint.Kept:
        """The state from which a container is to go on, with interfaces that wait for it on the host. `held`: see
        `checkpoint.Kept`. DriverError."""
        ends = {}
        for nic in (part for part in parts if isinstance(part, Nic) and part.starts_as_pair):
            if nic.type == "phys":  # liblxc refuses those of which it knows.
                raise DriverError(f"Processes cannot go on with {nic.link} of the host: remove nic {nic.name} first")
            undo.add(f"remove interface {nic.host_name}", links.detach, nic, "")
            ends[nic.name] = await trio.to_thread.run_sync(links.make_waiting, nic)
        return checkpoint.Kept(self.folder(id), ends, held)

    def give_up(self, id: str) -> bool:
        """Has the start fail with which a container's processes come back; False when none do."""
        return checkpoint.give_up(Paths(self._node.directory, expand(self._node.store.view(), id).name).logs)

    async def forget(self, id: str) -> None:
        """Removes the state; nothing when there is none."""
        await tree.remove(self.folder(id))

    async def write_memory(self, runtime: Runtime, id: str, live: Live, rounds: Rounds) -> list[Pages]:
        """Writes the memory of a container in rounds while it runs, where `written` goes on. DriverError."""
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
        """Writes the state of a container that runs. Its processes stand still within the block. After it they go on
        and the state goes, or they end and it stays (`stop`; `forget_intent` follows). When anything fails, or this
        daemon ends, they go on, and no state stays. `before`: what `write_memory` has written. `folder`: the state lies
        there, and never stays."""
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
            logger.info("memory was written in rounds", container=live.running.name, pages=pages)
        if not is_kept:
            await tree.remove(state)
            self.forget_intent(id)

    def _paths(self, live: Live) -> Paths:
        return Paths(self._node.directory, live.running.name)

    def forget_intent(self, id: str) -> None:
        """What was noted has ended."""
        self._node.notes.delete(CHECKPOINTS, id)

    async def finish(self, running: Collection[str]) -> None:
        """Completes stops that a daemon of before has begun, and removes states that are half written. `running`: the
        ids of the containers that run."""
        for id, intent in list(self._node.notes.all(CHECKPOINTS, Checkpoint)):
            with left_work(container=id):
                await self._finish(id, intent, id in running)
                self.forget_intent(id)

    async def _finish(self, id: str, intent: Checkpoint, runs: bool) -> None:
        if intent.folder:
            await tree.remove(Path(intent.folder))
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None or container.member != self._node.member:  # What has moved away is removed by who sent it.
            return
        if runs or not intent.ends:
            await self.forget(id)
            return
        await self._node.store.transact(
            lambda draft: rules.transition(draft, id, STOPPED, stateful=True, last_state__power="STOPPED"),
            author=f"member:{self._node.member}",
            request="stopped with its state",
        )


def _subject(live: Live, paths: Paths) -> Subject:
    if not live.running.alive:  # What stands for its init may be a hook on the host.
        raise DriverError(f"Container {live.running.name} is not running")
    mounts = [part.path for plugged in live.plugged.values() for part in plugged.parts if isinstance(part, Mount)]
    return Subject(live.running.init, live.running.groups, paths.configuration, mounts)


def _keep_log(state: Path, logs: Path) -> None:
    """Leaves CRIU's log of a dump that failed where clients find it."""
    name = f"snapshot_dump_{time.strftime('%Y-%m-%dT%H:%M:%S')}.log"
    with suppress(FileNotFoundError), Root(state, ()) as root:
        (logs / name).write_bytes(root.read("dump.log", _LOG_LIMIT))


def _sync(folder: Path) -> None:
    """Sees to it that a power cut leaves all of a state."""
    for one in checkpoint.folders(folder):
        with Root(one, ()) as state:
            for name in state.list("/"):
                if name != PARENT:
                    with open(state.open(name)[0], "rb") as file:
                        os.fsync(file.fileno())
        sync_folder(one)
    sync_folder(folder.parent)
