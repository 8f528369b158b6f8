"""Manage the CRIU checkpoints of containers, which are stored in the container's volume next to its rootfs.

Checkpoints are used for stateful stops, stateful snapshots and live migration. Partial checkpoints left by a daemon
crash are cleaned up at startup.
"""

import os
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.device_parts import Mount, Nic, Part
from lxdnode.drivers.devices.disk import is_tmpfs
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.drivers.lxc import checkpoint
from lxdnode.drivers.lxc.containers import Runtime
from lxdnode.drivers.lxc.criu import external_mounts
from lxdnode.drivers.lxc.criu import images as criu_images
from lxdnode.drivers.lxc.criu.dump_args import PARENT_DIRECTORY, DumpTarget
from lxdnode.drivers.lxc.criu.precopy import PrecopyLimits
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.checkpoint_store import CheckpointStore
from lxdnode.node.instances.intents import CHECKPOINTS, CheckpointIntent
from lxdnode.node.instances.lxc.handle import ContainerHandle, ContainerPaths
from lxdnode.node.records.instances import expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)
_LOG_LIMIT = 64 << 20
"""Maximum number of bytes read of a CRIU log."""
_KEPT_LOG_SIZE = 1 << 20
_IDMAP_MISMATCH = (
    "Cannot migrate the processes of {}: the ID map on the source server ({}) differs from the one here "
    "({}). Copy the container with --stateless"
)


class Checkpoints(CheckpointStore):
    """Creates and removes container checkpoints. Implements `CheckpointDriver`, which documents the methods.

    Methods take container IDs and raise DriverError with CRIU's output.
    """

    live_migration = None

    def __init__(self, node: Node, storage: Storage, runtime: Runtime) -> None:
        super().__init__(node, storage)
        self._runtime = runtime

    def obstacle(self) -> str:
        """Return the error message if CRIU is not installed, or ""."""
        return "" if checkpoint.is_installed() else "CRIU isn't installed. Run: apt install criu"

    def validate(self, id: str, what: str, state: Path) -> None:
        """Validate a received checkpoint. It is validated again when it is restored. This call blocks."""
        checkpoint.require_regular_files(state)  # Opening a FIFO among the files would block.
        if differ := checkpoint.idmap_mismatch(state, expand(self._node.store.view(), id).idmap):
            raise NodeError(_IDMAP_MISMATCH.format(what, *differ))
        external_mounts.check_mounts(state)
        state.chmod(0o700)

    async def prepare_restore(
        self, id: str, parts: Iterable[Part], undo: Rollback, held: bool
    ) -> checkpoint.Checkpoint:
        """Create the host-side network interfaces for a CRIU restore, and return the checkpoint to restore.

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
            undo.add(f"remove interface {nic.host_name}", hotplug.detach, nic, "")
            ends[nic.name] = await trio.to_thread.run_sync(hotplug.create_pending_veth, nic)
        return checkpoint.Checkpoint(self.checkpoint_path(id), ends, held)

    def abort_restore(self, id: str) -> bool:
        """Abort a container's CRIU restore, which fails its start. Return False if no restore is in progress."""
        return checkpoint.abort_restore(
            ContainerPaths(self._node.directory, expand(self._node.store.view(), id).qualified_name).logs
        )

    async def predump(self, id: str, live: ContainerHandle, config: Mapping[str, str]) -> list[int]:
        """Dump a running container's memory in advance, so that its final checkpoint has less to write.

        This is done only if `migration.incremental.memory` is enabled and the kernel can track dirty pages.
        """
        if not is_true(config.get("migration.incremental.memory")) or not await checkpoint.can_track_memory():
            return []
        goal, iterations = (config.get(f"migration.incremental.memory.{key}", "") for key in ("goal", "iterations"))
        limits = PrecopyLimits(int(goal or 70), int(iterations or 10))
        await self.delete(id)
        await self._node.local_state.put(CHECKPOINTS, id, CheckpointIntent())
        try:
            target = _subject(live)
            rounds = await self._runtime.precopy_memory(target, self.checkpoint_path(id), limits)
        except DriverError as error:
            await self.delete(id)
            await self.clear_intent(id)
            raise DriverError(f"migration pre-dump failed\n{error}") from None
        return [dump_round.written for dump_round in rounds]

    @asynccontextmanager
    async def checkpointed(
        self,
        id: str,
        live: ContainerHandle,
        *,
        stop: bool,
        predumps: Sequence[int] = (),
        directory: Path | None = None,
    ) -> AsyncIterator[None]:
        """Checkpoint a container with CRIU, and keep it frozen during the block.

        After any failure or daemon exit, the container resumes and no checkpoint is kept.
        """
        if interception.pid_file(live.paths.devices).exists():
            raise DriverError(
                f"Cannot checkpoint container {live.running.name}: CRIU cannot restore system call interception. "
                "Stop the container first, or unset security.syscalls.intercept.* and restart it"
            )
        state, is_kept = directory or self.checkpoint_path(id), stop and directory is None
        if not predumps:
            await fsutil.remove(state)
        await self._node.local_state.put(CHECKPOINTS, id, CheckpointIntent(folder=str(directory or "")))
        try:
            async with self._runtime.dumped(_subject(live), state, live.paths.logs, stop):
                yield
                if is_kept:
                    await trio.to_thread.run_sync(_sync, state)
                    await self._node.local_state.put(CHECKPOINTS, id, CheckpointIntent(ends=True))
        except BaseException as error:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(_save_dump_log, state, live.paths.logs)
                await fsutil.remove(state)
            await self.clear_intent(id)
            if isinstance(error, DriverError):
                raise DriverError(f"snapshot dump failed\n{error}") from None
            raise
        if predumps:
            pages = [*predumps, criu_images.pages(state).written]
            logger.info("checkpointed container memory incrementally", instance=live.running.name, pages=pages)
        if not is_kept:
            await fsutil.remove(state)
            await self.clear_intent(id)


def _subject(live: ContainerHandle) -> DumpTarget:
    if not live.running.alive:  # The process that stands in for its init may be a hook on the host.
        raise DriverError(f"Container {live.running.name} is not running")
    if live.paths.application.exists() or any(is_tmpfs(device.entry) for device in live.attached_devices.values()):
        raise DriverError(
            f"Cannot checkpoint container {live.running.name}: the state of applications and of tmpfs disks cannot be "
            "saved. Use a stateless operation"
        )
    mounts = [
        part.path for plugged in live.attached_devices.values() for part in plugged.parts if isinstance(part, Mount)
    ]
    return DumpTarget(live.running.init, live.running.groups, live.paths.configuration, mounts)


def _save_dump_log(state: Path, logs: Path) -> None:
    """Keep the end of the latest failed CRIU dump's log in the container's log directory, for clients."""
    name = f"snapshot_dump_{time.strftime('%Y-%m-%dT%H:%M:%S')}.log"
    with suppress(FileNotFoundError), Root(state, ()) as root:
        text = root.read("dump.log", _LOG_LIMIT)
        for earlier in logs.glob("snapshot_dump_*.log"):
            earlier.unlink()
        (logs / name).write_bytes(text[-_KEPT_LOG_SIZE:])


def _sync(directory: Path) -> None:
    """Flush all files and directories of a checkpoint to disk, so that it survives a power loss."""
    for path in checkpoint.directories(directory):
        with Root(path, ()) as state:
            for name in state.list("/"):
                if name != PARENT_DIRECTORY:
                    with open(state.open(name)[0], "rb") as file:
                        os.fsync(file.fileno())
        sync_directory(path)
    sync_directory(directory.parent)
