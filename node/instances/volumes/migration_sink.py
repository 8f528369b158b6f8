"""Migration sink that turns the messages and volumes sent by another server into an instance."""

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import disks
from lxdnode.drivers.images.architectures import host_architectures, name_of
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import STATE
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.stream_format import Consumer, Fetch, Subvolume
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.config.validation import profile_ids
from lxdnode.node.instances.driver.handle import InstancePaths
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.volume_layout import layout_of
from lxdnode.node.migration_protocol import messages
from lxdnode.node.migration_protocol.messages import LIVE
from lxdnode.node.migration_protocol.session import CRIU_SOCKET, MigrationSockets, ProgressCallback, Sink
from lxdnode.node.records.instances import Snapshot, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.import_checks import CheckpointValidator, validate_volume
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.snapshots_db import check_name
from lxdnode.node.storage.transfer import has_fixed_sizes, updates_in_place
from lxdnode.node.store.tables import View

FINAL = "final"
"""Subdirectory of the transferred checkpoint directory that holds the final CRIU dump, as in LXD."""
_MAX_TIMESTAMP = 253402300799
"""Unix timestamp of the last second of the year 9999."""


class InstanceSink:
    """Receives an instance's volumes and metadata from a migration source.

    Args:
        on_reserved: Called once the instance's name is reserved.
        live: Accept a live migration.
        with_checkpoints: Accept the checkpoints of stateful snapshots.
        is_admin: An administrator has requested the migration.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        runner: Runner,
        id: str,
        instance_type: str,
        sockets: MigrationSockets,
        report: ProgressCallback,
        on_reserved: Callable[[], None],
        live: bool,
        with_checkpoints: bool,
        is_admin: bool = False,
    ) -> None:
        self._is_admin = is_admin
        self._node = node
        self._storage = storage
        self._runner = runner
        self._id = id
        self._type = instance_type
        self._layout = layout_of(instance_type)
        self._on_reserved = on_reserved
        self._with_checkpoints = with_checkpoints
        self._sink = Sink(sockets, report, live=live)
        self._is_refresh = False

    @property
    def is_live(self) -> bool:
        """Whether the incoming migration is live."""
        return self._sink.header.criu == LIVE

    @property
    def volatile(self) -> dict[str, str]:
        """Volatile keys for the received instance: the ID map of its files and the pending template trigger."""
        shifted = {"volatile.last_state.idmap": self.disk_idmap} if self._layout.is_shifted else {}
        return shifted | {"volatile.apply_template": "copy"}

    @property
    def disk_size(self) -> int:
        """The bytes that the source announces for a virtual machine's disk, or 0."""
        size = self._sink.header.disk_size
        return disks.check_size(size) if size and self._layout.has_disk else 0

    @property
    def _has_final_pass(self) -> bool:
        return self._sink.header.criu is not None and self._layout.has_final_pass

    @property
    def volume(self) -> dict[str, str]:
        """The `user.*` keys of the source's root volume.

        These are missing if the source is LXD, which sends them in a message that is not supported.
        """
        return self._sink.header.volume

    @property
    def disk_idmap(self) -> str:
        """The UID/GID map that the owners of the source's files follow."""
        return idmap.encode(self._sink.header.idmap)

    async def exchange_headers(self, pool: str) -> tuple[Snapshot, ...]:
        """Exchange migration headers with the source, and return the snapshots that it will send, oldest first."""
        self._on_reserved()
        snapshots = await self.receive_header()
        driver = self._storage.driver(pool)
        await self._sink.send_header(
            driver.config,
            native=self._accepted_format(pool),
            is_block=self._layout.has_disk,
            in_place=updates_in_place(driver),
            incremental=not has_fixed_sizes(driver),
        )
        return snapshots

    def _accepted_format(self, pool: str) -> str:
        """Return the name of the stream format in which the instance may arrive in a pool, or ""."""
        # A btrfs stream creates its own subvolume, which cannot be given a quota in advance.
        is_limited = self._storage.disk_limit(pool, expand(self._node.store.view(), self._id).project).key
        takes_streams = self._layout.has_streams and not is_limited
        return self._storage.streams.accepted_format(pool, is_admin=self._is_admin) if takes_streams else ""

    async def receive_header(self) -> tuple[Snapshot, ...]:
        """Wait for the source's migration header, and return the snapshots that it offers, oldest first."""
        header = await self._sink.receive_header()
        view = self._node.store.view()
        project = expand(view, self._id).project
        for snapshot in header.snapshots:
            check_name(snapshot.name)
        records = (_snapshot_record(view, project, snapshot, self._with_checkpoints) for snapshot in header.snapshots)
        return await compute(lambda: tuple(snapshot_db.within_bounds(view, record) for record in records))

    async def snapshot_ids(self, pool: str) -> dict[str, str]:
        """Return the storage IDs of the source's snapshots by name, oldest first, to find a common snapshot.

        The result is {} if the source cannot send btrfs or ZFS streams that the pool can receive.
        """
        if not self._sink.offers_streams(self._accepted_format(pool)):
            return {}
        return {snapshot.name: snapshot.id for snapshot in self._sink.header.snapshots if snapshot.id}

    async def request(self, snapshots: Collection[str], base: str) -> None:
        """Ask the source to send the named snapshots and the instance's files for a refresh.

        If `base` names a snapshot that both sides have, they arrive as incremental btrfs or ZFS streams.
        """
        if "delete" not in self._sink.header.features:
            raise NodeError(
                "Cannot refresh: the source server cannot transfer file deletions (no rsync delete feature)"
            )
        pool = expand(self._node.store.view(), self._id).record.pool
        driver = self._storage.driver(pool)
        native = driver.stream_format if base else ""
        await self._sink.send_header(
            driver.config, native=native, is_block=self._layout.has_disk, only=snapshots, base=base
        )
        self._is_refresh = True

    @asynccontextmanager
    async def streams(self, snapshots: Collection[str], base: str) -> AsyncIterator[tuple[Sequence[Subvolume], Fetch]]:
        """Yield the list of btrfs or ZFS streams that `request` has asked for, and a function that receives each."""

        async def fetch(subvolume: Subvolume, consume: Consumer) -> None:
            await self._sink.receive_stream(self._progress_name(subvolume.snapshot), consume)

        yield await self._sink.subvolumes(), fetch

    def _progress_name(self, snapshot: str) -> str:
        return f"{expand(self._node.store.view(), self._id).name}/{snapshot}".rstrip("/")

    @property
    def is_incremental(self) -> bool:
        """Whether each transfer pass can update the files of the previous pass, instead of starting empty."""
        return self._sink.compares_contents

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        """Receive the next volume: a snapshot, or the instance if `snapshot` is ""."""
        name = self._progress_name(snapshot)
        receive = partial(self._sink.receive_files, name=name)
        await stage.update(receive)
        if self._layout.has_disk:
            async with stage.driver.mounted(stage.volume) as path:
                await self._sink.receive_disk(path, name)
        # A running source sends a final delta. For a new instance, a checkpoint may come first: see `_fill`.
        if self._is_refresh and not snapshot and self._has_final_pass:
            await stage.update(partial(receive, is_repeated=True), is_repeated=True)

    async def validate(self, path: Path, snapshot: str) -> None:
        """Validate and sync the received files of a snapshot, or of the instance if `snapshot` is ""."""
        await validate_volume(path, self._checkpoint_validator(snapshot) if snapshot else None, self._type)

    async def fill(self, pool: str, name: str, size: str) -> None:
        """Receive the snapshot volumes, then the instance's root volume."""
        try:
            await self._fill(pool, name, size)
        except (DriverError, NodeError) as error:
            raise NodeError(f"Error transferring instance data: {error}") from error

    async def _fill(self, pool: str, name: str, size: str) -> None:
        sink, storage = self._sink, self._storage
        if sink.has_streams:
            validators = {
                snapshot.name: validator
                for snapshot in sink.header.snapshots
                if (validator := self._checkpoint_validator(snapshot.name))
            }
            await storage.receive_from_server(pool, name, sink, validators, size)
            return
        snapshots = [snapshot.name for snapshot in sink.header.snapshots]
        await storage.receive_instance(pool, name, snapshots, size, self, self.validate)
        path = storage.instance_path(pool, name)
        incoming = InstancePaths(self._node.directory, name).devices / "coming"
        if self.is_live:
            incoming.mkdir(mode=0o700, parents=True)
            await sink.receive_files(incoming, f"{name} (processes)", CRIU_SOCKET)
            await self._validate_checkpoint("the instance", incoming / FINAL)
        if self._has_final_pass:  # The source was running: receive the final delta.
            await sink.receive_files(path, name, is_repeated=True)
            await self.validate(path, "")
        if self.is_live:
            (path / STATE).mkdir(mode=0o700)
            await fsutil.copy_into_empty(incoming / FINAL, path / STATE)
            await fsutil.remove(incoming)

    def _checkpoint_validator(self, snapshot: str) -> CheckpointValidator | None:
        """Return the validator for a snapshot's checkpoint, or None if the checkpoint is not transferred."""
        is_stateful = any(sent.stateful for sent in self._sink.header.snapshots if sent.name == snapshot)
        return (
            partial(self._validate_checkpoint, f"snapshot {snapshot}")
            if self._with_checkpoints and is_stateful
            else None
        )

    async def _validate_checkpoint(self, what: str, state: Path) -> None:
        """Validate a received CRIU checkpoint. It is validated again when it is restored.

        Raises:
            NodeError: The checkpoint's ID map differs from the container's on this server.
            DriverError: The checkpoint is invalid or cannot be restored here.
        """
        await trio.to_thread.run_sync(self._runner.checkpoints(self._type).validate, self._id, what, state)

    async def accept(self) -> None:
        """Report to the source that the migration succeeded."""
        await self._sink.finish()


def _snapshot_record(view: View, project: str, sent: messages.Snapshot, with_checkpoints: bool) -> Snapshot:
    """Build a snapshot record from a migration message, dropping profiles that do not exist here.

    Args:
        with_checkpoints: The snapshot's checkpoint is transferred.
    """
    return Snapshot(
        name=sent.name,
        architecture=name_of(sent.architecture) or host_architectures()[0],
        ephemeral=sent.ephemeral,
        config=sent.config,
        devices=sent.devices,
        profiles=profile_ids(view, project, sent.profiles),
        created_at=_clamp_timestamp(sent.created_at),
        last_used_at=_clamp_timestamp(sent.last_used_at),
        expires_at=_clamp_timestamp(sent.expires_at),
        stateful=with_checkpoints and sent.stateful,
        volume=sent.volume or None,
    )


def _clamp_timestamp(sent: float) -> float:
    """Clamp a received timestamp to the displayable range. LXD sends the year 1 for "never"."""
    return float(min(max(sent, 0), _MAX_TIMESTAMP))
