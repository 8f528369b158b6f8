"""Save and restore the running state of virtual machines, and hand it from one QEMU process to another.

A saved state fits only the disk as it was at that instant. It is therefore deleted, durably, before the guest runs on.
"""

import os
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Self

import msgspec
import trio

from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.qemu import migration, undo_logs
from lxdnode.drivers.qemu.layout import Layout
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import STATE
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances.config import vm_disks, vm_state_policy
from lxdnode.node.instances.driver.checkpoint_store import CheckpointStore
from lxdnode.node.instances.driver.interface import MachineDescription, StartSpec
from lxdnode.node.instances.intents import CHECKPOINTS, CheckpointIntent
from lxdnode.node.instances.qemu import settings
from lxdnode.node.instances.qemu.devices import deferred_devices
from lxdnode.node.instances.qemu.handle import VmHandle
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

_MEMORY = "memory"
"""Name of the file, and of the channel of a live migration, with QEMU's migration stream."""
_DISK = "disk"
_LAYOUT = "layout.json"
_MAX_LAYOUT_SIZE = 1 << 20
_UNUSABLE = 'Cannot restore the saved state of "{}": {}. To discard the state, start it with --stateless'


class Checkpoints(CheckpointStore):
    """Implements `CheckpointDriver` and `LiveMigrationDriver`, which document the methods, for virtual machines."""

    def __init__(self, node: Node, storage: Storage) -> None:
        super().__init__(node, storage)
        self._restores: dict[str, trio.CancelScope] = {}

    @property
    def live_migration(self) -> Self:
        return self

    def obstacle(self) -> str:
        return ""  # A host that runs virtual machines can save them.

    async def predump(self, id: str, live: VmHandle, config: Mapping[str, str]) -> list[int]:
        return []

    def validate(self, id: str, what: str, state: Path) -> None:
        _read_layout(what, state)

    @asynccontextmanager
    async def checkpointed(
        self, id: str, live: VmHandle, *, stop: bool, predumps: Sequence[int] = (), directory: Path | None = None
    ) -> AsyncIterator[None]:
        assert directory is None, "only a live migration to another server has one"
        instance = expand(self._node.store.view(), id)
        if reason := _save_obstacle(instance, live):
            raise Invalid(f'Cannot save the state of "{instance.name}". {reason}')
        is_stopped = False
        await self._node.local_state.put(CHECKPOINTS, id, CheckpointIntent())
        async with live.lock:
            live.set_paused(True)
            try:
                await live.guest.detach()
                await live.machine.freeze(True)
                await _save(live, self.checkpoint_path(id))
                yield
                if stop:
                    await self._node.local_state.put(CHECKPOINTS, id, CheckpointIntent(ends=True))
                    await live.machine.kill()
                    is_stopped = True
            finally:
                with trio.CancelScope(shield=True):
                    if not is_stopped:
                        await self.discard(id)
                        await self.resume(live)

    async def discard(self, id: str) -> None:
        """Durably delete a virtual machine's saved state and its crash recovery record, if they exist.

        Call this before the guest runs, because the state no longer fits the disk afterwards.
        """
        state = self.checkpoint_path(id)
        if await trio.to_thread.run_sync(os.path.lexists, state):
            await fsutil.remove(state)
            await fsutil.sync_directories(state.parent)
        await self.clear_intent(id)

    async def reattach(self, live: VmHandle) -> None:
        """Clean up after a save, copy or migration of a virtual machine that a daemon restart has interrupted.

        The runner resumes the guest afterwards.
        """
        await undo_logs.abort(live.machine.monitor)
        for disk in live.live_disks().values():
            await disk.reset()
        await migration.reset(live.machine.monitor)
        await self.discard(live.id)
        await live.guest.attach()

    async def saved_layout(self, instance: Expanded, spec: StartSpec, configured: Layout) -> Layout:
        """Return the virtual hardware with which a virtual machine's state was saved, for a stateful start.

        Raises:
            NodeError: The saved layout is unreadable, or differs from `configured` in a setting that a project can
                limit or require.
        """
        if spec.incoming:
            return msgspec.json.decode(spec.incoming.layout, type=Layout)
        layout = await trio.to_thread.run_sync(_read_layout, instance.name, spec.volume / STATE)
        for field in ("cpus", "memory", "firmware"):
            if (saved := getattr(layout, field)) != (current := getattr(configured, field)):
                raise NodeError(_UNUSABLE.format(instance.name, f"it has {field}={saved}, but {current} is configured"))
        if removed := (layout.slots | layout.targets).keys() - instance.devices.keys():
            raise NodeError(_UNUSABLE.format(instance.name, f'its device "{min(removed)}" has been removed'))
        layout.writable.clear()  # Attaching the disks fills it.
        return layout

    async def restore(self, live: VmHandle, spec: StartSpec) -> None:
        """Load the saved state into a new QEMU process, or prepare the process for an incoming live migration."""
        monitor = live.machine.monitor
        if spec.incoming:
            await migration.export_disks(monitor, live.disks, live.machine.directory)
            return
        try:
            with (
                self._restores.setdefault(live.id, trio.CancelScope()) as scope,
                await trio.to_thread.run_sync(_open_memory, spec.volume / STATE) as file,
            ):
                await migration.load(monitor, file)
        except (DriverError, OSError) as error:
            raise DriverError(_UNUSABLE.format(live.machine.name, error)) from None
        finally:
            del self._restores[live.id]
        if scope.cancelled_caught:
            raise DriverError("The start was aborted by a forced stop")
        await live.guest.attach()
        live.paths.starting.unlink(missing_ok=True)  # The next daemon process must not kill the only copy of the state.
        await self.discard(live.id)

    def abort_restore(self, id: str) -> bool:
        if scope := self._restores.get(id):
            scope.cancel()
        return scope is not None

    async def describe(self, live: VmHandle) -> MachineDescription:
        if reason := _hardware_obstacle(expand(self._node.store.view(), live.id), live):
            raise Invalid(f'Cannot live-migrate "{live.machine.name}". {reason}')
        sizes = await live.machine.monitor.node_sizes()
        disks = {device: sizes[node] for device, node in live.disks.items()}
        return MachineDescription(msgspec.json.encode(live.layout).decode(), disks)

    async def send(self, live: VmHandle, connect: Callable[[str], socket.socket]) -> None:
        live.set_paused(True)
        await migration.mirror_disks(live.machine.monitor, live.disks, partial(connect, _DISK))
        await live.guest.detach()
        await migration.send_memory(live.machine.monitor, connect(_MEMORY))

    async def resume(self, live: VmHandle) -> None:
        try:
            if live.machine.alive:
                await migration.reset(live.machine.monitor)
                await live.machine.freeze(False)
                await live.guest.attach()
        finally:
            live.set_paused(False)

    async def accept(self, live: VmHandle, channel: str) -> trio.SocketStream:
        if channel == _MEMORY:
            return await migration.accept_memory(live.machine.monitor)
        return await migration.accept_disk(live.machine.directory)

    async def finish(self, live: VmHandle) -> None:
        await migration.finish_incoming(live.machine.monitor)
        await live.guest.attach()


def _hardware_obstacle(instance: Expanded, live: VmHandle) -> str:
    """Return why a QEMU process with the configured devices could not take over the machine's state, or ""."""
    if not live.layout.is_migratable:
        return "It was started without migration.stateful. Restart it first"
    if names := deferred_devices(instance, live):
        return f'Its device "{names[0]}" has changed since its start. Restart it first'
    return ""


def _save_obstacle(instance: Expanded, live: VmHandle) -> str:
    if reason := vm_state_policy.save_obstacle(live.applied, live.desired_devices):
        return reason
    if reason := _hardware_obstacle(instance, live):
        return reason
    if live.is_frozen:  # A paused guest cannot release its vsock device.
        return "It is frozen. Resume it first"
    if live.layout.memory != settings.memory(instance.config):  # `saved_layout` would reject it.
        return "Its limits.memory has changed since its start. Restart it first"
    if live.applied.get("limits.cpu") != instance.config.get("limits.cpu"):
        return "Its limits.cpu has changed since its start. Restart it first"
    if live.layout.firmware != settings.firmware(instance.config):
        return "Its security.secureboot or security.csm has changed since its start. Restart it first"
    if vm_disks.state_size(instance) < live.layout.memory:
        return 'The "size.state" of its root disk must be at least its limits.memory'
    return ""


async def _save(live: VmHandle, state: Path) -> None:
    """Write the state of a paused machine to a new directory, and flush it to disk."""
    await fsutil.remove(state)
    try:
        await trio.Path(state).mkdir(mode=0o700)
        async with await trio.open_file(state / _MEMORY, "xb") as file:
            await migration.save(live.machine.monitor, file.wrapped)
        await trio.Path(state / _LAYOUT).write_bytes(msgspec.json.encode(live.layout))
    except OSError as error:
        raise DriverError(f'Cannot save the state of "{live.machine.name}": {format_os_error(error)}') from None
    await fsutil.sync(state)


def _open_memory(state: Path) -> BinaryIO:
    with Root(state, ()) as root:
        return open(root.open(_MEMORY)[0], "rb")


def _read_layout(name: str, state: Path) -> Layout:
    """Read the untrusted layout of a saved state, or raise NodeError. This call blocks."""
    try:
        with Root(state, ()) as root:
            return msgspec.json.decode(root.read(_LAYOUT, _MAX_LAYOUT_SIZE), type=Layout)
    except OSError as error:
        raise NodeError(_UNUSABLE.format(name, f"{_LAYOUT}: {format_os_error(error)}")) from None
    except msgspec.DecodeError as error:
        raise NodeError(_UNUSABLE.format(name, f"{_LAYOUT}: {error}")) from None
