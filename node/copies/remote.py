"""Send instances to other servers and receive them, using LXD's migration protocol.

This module converts between instances and migration messages. The wire protocol is implemented in
`node.migration_protocol`.
"""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.architectures import number
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.storage import block_volume_files
from lxdnode.drivers.storage.base import Freezer
from lxdnode.node.copies.refresh import Refreshes
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.config.validation import find_profiles_for_create
from lxdnode.node.instances.intents import check_no_pending_shift
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.instances.volumes.migration_sink import FINAL, InstanceSink
from lxdnode.node.instances.volumes.source import MigrationSource, RemoteCopySource
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_volume
from lxdnode.node.machinery.locks import Action
from lxdnode.node.migration_protocol import messages
from lxdnode.node.migration_protocol.messages import LIVE, STATELESS, Header
from lxdnode.node.migration_protocol.session import (
    LIVE_SOCKET_NAMES,
    SOCKET_NAMES,
    MigrationSockets,
    ProgressCallback,
    StreamSource,
    VolumeToSend,
    abort,
    freeze_timeout,
    offered_compression,
    send,
    wait_connected,
)
from lxdnode.node.moves.live_cutover import live_cutover
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.records.instances import STOPPED, Snapshot, expand
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import temporary_clone
from lxdnode.node.store.tables import View

_POWER = "volatile.last_state.power"
_STOPPED = "The instance was force-stopped while its files were being transferred"
_NO_POOLS = "This LXD instance does not have any storage pools configured."
_NO_POOL = "Can't find a storage pool for the instance to use"
NO_LIVE_VM = "A virtual machine moves live only within its cluster. Use --stateless, or stop it first"
_NO_CRIU = (
    "Unable to perform container live migration. CRIU isn't installed on the {} server. "
    "Install the package criu, copy the container with --stateless, or stop it first"
)


class RemoteCopies:
    """Migrates instances between this member and other servers. Methods raise NodeError with LXD's messages."""

    def __init__(
        self, node: Node, storage: Storage, instances: Lifecycle, refreshes: Refreshes, reports: StatusWriter
    ) -> None:
        self._node = node
        self._reports = reports
        self._storage = storage
        self._instances = instances
        self._refreshes = refreshes

    def require_criu(self, side: Literal["source", "destination"]) -> None:
        """Raise NodeError if CRIU, which live migration requires, is not installed on this server.

        Args:
            side: This server's role in the migration, for the error message.
        """
        if not self._instances.runner.can_checkpoint(CONTAINER):
            raise NodeError(_NO_CRIU.format(side))

    def is_live(self, id: str, wanted: bool) -> bool:
        """Return whether a migration will be live, which requires `wanted` and a running instance.

        Raises:
            NodeError: The migration would be live, but CRIU is not installed.
        """
        if not wanted or self._instances.runner.live(id) is None:
            return False
        if expand(self._node.store.view(), id).type == VIRTUAL_MACHINE:
            raise Invalid(NO_LIVE_VM)
        self.require_criu("source")
        return True

    async def receive(
        self,
        wanted: instance_db.InstanceSpec,
        sockets: MigrationSockets,
        operation: str,
        requestor: str,
        report: ProgressCallback,
        on_reserved: Callable[[], None],
        live_migration: bool,
        with_checkpoints: bool,
        is_admin: bool = False,
        copied: RemoteCopySource | None = None,
    ) -> None:
        """Create an instance from an incoming migration, and start it if it was moved while running.

        Args:
            on_reserved: Called once the instance's name is reserved.
            live_migration: Accept a live migration if the source instance is running.
            copied: The source, if it is on another member of this cluster.
            with_checkpoints: Accept the checkpoints of stateful snapshots.
        """
        id = str(uuid.uuid4())
        sink = InstanceSink(
            self._node,
            self._storage,
            self._instances.runner,
            id,
            wanted.type,
            sockets,
            report,
            on_reserved,
            live_migration,
            with_checkpoints,
            is_admin,
        )
        with self._instances.transfers.incoming(id):
            await self._instances.create(id, wanted, MigrationSource(sink=sink, copied=copied), operation, requestor)
        if sink.is_live:
            await self._resume(id, sink, requestor)
            return
        await sink.accept()
        if wanted.config.get(_POWER) == "RUNNING":
            await self._instances.start(id)

    async def refresh(
        self,
        id: str,
        sockets: MigrationSockets,
        requestor: str,
        report: ProgressCallback,
        *,
        with_snapshots: bool,
        with_checkpoints: bool,
        exclude_older: bool = False,
        is_admin: bool = False,
    ) -> None:
        """Refresh an existing instance from an incoming migration.

        Args:
            with_snapshots: Also add and delete snapshots to match the source.
            with_checkpoints: Accept the checkpoints of stateful snapshots.
        """
        await self._node.wait_until_ready()
        kind = expand(self._node.store.view(), id).type
        sink = InstanceSink(
            self._node,
            self._storage,
            self._instances.runner,
            id,
            kind,
            sockets,
            report,
            lambda: None,
            False,
            with_checkpoints,
            is_admin,
        )
        try:
            # The source locks its instance first, so two opposite refreshes fail instead of waiting for each other.
            with interruptible():
                snapshots = await sink.receive_header()
            await self._refreshes.refresh(
                id, sink, snapshots if with_snapshots else None, requestor, exclude_older=exclude_older
            )
        except (DriverError, NodeError) as error:
            await abort(sockets, str(error))
            raise
        await sink.accept()

    async def _resume(self, id: str, sink: InstanceSink, requestor: str) -> None:
        """Restore and resume a live-migrated instance, after which the source stops its copy.

        On failure, the local instance is deleted and the source keeps running.
        """
        try:
            async with self._instances.exclusive(id, Action.START):
                await self._instances.runner.start(id, stateful=True, held=True)
                await sink.accept()
                await self._instances.runner.resume_after_move(id)
        except (DriverError, NodeError):
            await self._instances.runner.kill_by_name(expand(self._node.store.view(), id).qualified_name)
            await self._instances.delete(id, requestor, reason=Scratch())
            raise

    async def send(
        self,
        id: str,
        snapshot: str,
        container_only: bool,
        sockets: MigrationSockets,
        report: ProgressCallback,
        live_migration: bool = False,
        allow_inconsistent: bool = False,
    ) -> None:
        """Send an instance or one of its snapshots to the migration sink connected to `sockets`.

        A running instance is frozen for the final pass, unless `allow_inconsistent` is set. It then resumes on the
        target if `live_migration` is set, and here otherwise.
        """
        await self._node.wait_until_ready()
        await wait_connected(sockets, LIVE_SOCKET_NAMES if live_migration else SOCKET_NAMES)
        async with locked(self._node, id, Action.MIGRATE):
            if not snapshot:
                check_no_pending_shift(self._node.local_state, id)
            view = self._node.store.view()
            departure, header = None, self._header(view, id, snapshot, container_only)
            if live_migration and header.criu is not None:  # It may have stopped in the meantime.
                departure, header = partial(self._live_cutover, view, id), replace(header, criu=LIVE)
            freeze = None if allow_inconsistent else freezer_for(self._instances.runner.live(id))
            layout = layout_of(expand(view, id).type)
            with self._instances.transfers.outgoing(id) as scope:
                async with self._items(view, id, snapshot, container_only, freeze) as items:
                    native = None
                    if layout.has_streams and not snapshot and not departure:
                        native = await self._optimized_transfer(view, id, container_only, freeze)
                    if layout.has_disk:
                        size = await block_volume_files.current_size(items[-1].path)
                        header = replace(header, fs=messages.BLOCK, criu=None, disk_size=size, sparse=True)
                    on_delivered = partial(self._instances.transfers.delivered.add, id)
                    await send(sockets, header, items, report, departure, native, on_delivered)
            if scope.cancelled_caught:
                await abort(sockets, _STOPPED)
                raise NodeError(_STOPPED)

    @asynccontextmanager
    async def _live_cutover(self, view: View, id: str) -> AsyncIterator[Path]:
        """Checkpoint a running instance for a live migration, and yield the directory that holds the checkpoint."""
        instance, live = expand(view, id), self._instances.runner.live(id)
        if live is None:
            raise NodeError("The instance stopped during the migration")
        directory = self._instances.runner.paths(instance.qualified_name).devices / "leaving"
        async with live_cutover(self._instances, instance, live, directory / FINAL):
            yield directory
        await self._reports.report(id, STOPPED, "instance-stopped")

    def _header(self, view: View, id: str, snapshot: str, container_only: bool) -> Header:
        instance = expand(view, id)
        if snapshot:
            instance = snapshot_db.as_instance(view, id, snapshot_db.find(view, id, snapshot)[1])
        runs = not snapshot and self._instances.runner.live(id) is not None
        return Header(
            criu=STATELESS if runs else None,
            volume=instance.record.volume,
            features=offered_compression(self._storage.driver(instance.record.pool).config),
            idmap=idmap.decode(instance.status.volatile.get("volatile.last_state.idmap", "")),
            snapshots=tuple(
                _snapshot_message(view, id, snapshot) for snapshot in _snapshots(view, id, snapshot, container_only)
            ),
        )

    async def _optimized_transfer(
        self, view: View, id: str, container_only: bool, freeze: Freezer | None
    ) -> StreamSource | None:
        instance = expand(view, id).record
        names = [snapshot.name for snapshot in _snapshots(view, id, "", container_only)]
        return await self._storage.streams.migration_source(instance.pool, instance.qualified_name, names, freeze)

    @asynccontextmanager
    async def _items(
        self, view: View, id: str, snapshot: str, container_only: bool, freeze: Freezer | None
    ) -> AsyncIterator[list[VolumeToSend]]:
        storage, instance = self._storage, expand(view, id).record
        pool, name = instance.pool, instance.qualified_name
        layout = layout_of(instance.type)
        names = [snapshot] if snapshot else [snapshot.name for snapshot in _snapshots(view, id, "", container_only)]
        async with storage.snapshots.mounted(pool, name, names) as paths:
            sent = [VolumeToSend(f"{name}/{item}", path, has_disk=layout.has_disk) for item, path in paths.items()]
            if freeze and not snapshot and not layout.has_final_pass:  # The guest cannot wait for the whole transfer.
                async with temporary_clone(storage.driver(pool), root_volume(instance), freeze) as clone:
                    yield [*sent, VolumeToSend(name, clone, has_disk=layout.has_disk)]
                return
            if not snapshot:
                paused = partial(_freeze_with_timeout, freeze) if freeze else nullcontext
                sent.append(VolumeToSend(name, storage.instance_path(pool, name), paused, has_disk=layout.has_disk))
            yield sent


@asynccontextmanager
async def _freeze_with_timeout(freeze: Freezer) -> AsyncIterator[None]:
    async with freeze():
        with freeze_timeout():
            yield


def with_local_pool(view: View, wanted: instance_db.InstanceSpec) -> instance_db.InstanceSpec:
    """Return an incoming instance's specification with its root disk on a pool that exists here.

    Raises:
        Invalid: No suitable storage pool was found.
    """
    profiles = [
        profile
        for _, profile in find_profiles_for_create(
            view, wanted.project, wanted.profiles or list(instance_db.DEFAULT_PROFILES)
        )
    ]
    own = next((name for name, device in wanted.devices.items() if is_root(device)), "")
    pools = sorted(pool.name for _, pool in view.all(POOLS))
    pool = wanted.devices[own].get("pool", "") if own else ""
    if pool in pools:
        return wanted
    inherited = [device["pool"] for profile in profiles for device in profile.devices.values() if is_root(device)]
    if inherited and not own:
        return wanted
    if not inherited and len(pools) != 1:
        raise Invalid(_NO_POOLS if not pools else _NO_POOL)
    pool = inherited[-1] if inherited else pools[0]
    disk = {**wanted.devices.get(own, {"type": "disk", "path": "/"}), "pool": pool}
    return replace(wanted, devices={**wanted.devices, own or "root": disk})


def _snapshots(view: View, id: str, snapshot: str, container_only: bool) -> list[Snapshot]:
    return [] if snapshot or container_only else [snapshot for _, snapshot in snapshot_db.list_snapshots(view, id)]


def _snapshot_message(view: View, id: str, snapshot: Snapshot) -> messages.Snapshot:
    instance = snapshot_db.as_instance(view, id, snapshot)
    return messages.Snapshot(
        name=snapshot.name,
        config=instance.local,
        devices=instance.record.devices,
        profiles=instance.profiles,
        ephemeral=snapshot.ephemeral,
        architecture=number(snapshot.architecture),
        created_at=snapshot.created_at,
        stateful=snapshot.stateful,
        last_used_at=int(snapshot.last_used_at),
        expires_at=int(snapshot.expires_at),
        volume=instance.record.volume,
    )
