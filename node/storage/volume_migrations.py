"""Migrate custom volumes and their snapshots to and from other servers or cluster members.

Metadata from the sender is validated before use.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.config import InvalidKey, parse_size, without_empty
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.locks import Action
from lxdnode.node.migration_protocol.messages import BLOCK, RSYNC, Header, Snapshot
from lxdnode.node.migration_protocol.session import (
    MigrationSockets,
    ProgressCallback,
    Sink,
    VolumeToSend,
    abort,
    offered_compression,
    send,
    wait_connected,
)
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.records.storage import POOLS, Volume, VolumeSnapshot, to_driver_snapshot, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import snapshots_db, volumes_db
from lxdnode.node.storage.transfer import Receiver, size_of, updates_in_place
from lxdnode.node.storage.volume_copies import CopySource, CopyTarget, VolumeContent, VolumeCopies
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots

logger = structlog.get_logger(__name__)
_MIN_SNAPSHOT_SPACING = 1e-4
"""Seconds added between snapshots that arrive with equal or missing creation times, to preserve their order."""


class VolumeMigrations:
    """Sends and receives custom volumes. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, snapshots: VolumeSnapshots, copies: VolumeCopies) -> None:
        self._node = node
        self._snapshots = snapshots
        self._copies = copies

    async def send(self, source: CopySource, sockets: MigrationSockets, report: ProgressCallback) -> None:
        """Send a custom volume to the migration sink connected to `sockets`. Unless it moves, it may be in use."""
        await wait_connected(sockets)
        action = Action.MOVE_TO_POOL if source.is_moving else Action.MIGRATE
        async with self._snapshots.locked(source.id, action) as (driver, volume), AsyncExitStack() as stack:
            view = self._node.store.view()
            if source.is_moving:
                volumes_db.check_renamable(view, driver.pool, volume)
            snapshots = source.snapshots(view)
            sent = {f"{volume.name}/{snapshot.name}": to_driver_snapshot(id) for id, snapshot in snapshots.items()}
            sent[volume.name] = source.volume(view)
            items = [
                VolumeToSend(name, await stack.enter_async_context(driver.mounted(snapshot)))
                for name, snapshot in sent.items()
            ]
            transport = BLOCK if volume.is_block else RSYNC
            header = Header(
                transport,
                snapshots=tuple(map(_snapshot_message, snapshots.values())),
                features=offered_compression(driver.config) | {"checksum"},
                volume_idmap=source.volume(view).config.get(keys.LAST_MAP, ""),
            )
            await send(sockets, header, items, report)

    async def receive(self, target: CopyTarget, sockets: MigrationSockets, report: ProgressCallback) -> None:
        """Create or refresh a custom volume from an incoming migration. An interrupted transfer changes nothing."""
        sink = Sink(sockets, report)
        try:
            await self._receive(target, sink)
        except (DriverError, NodeError) as error:
            await abort(sockets, str(error))
            raise NodeError(f"Error transferring storage volume: {error}") from error
        await sink.finish()

    async def _receive(self, target: CopyTarget, sink: Sink) -> None:
        with interruptible():
            header = await sink.receive_header()
        driver = target.volume.keys_of(self._node.store.view().get_by_name(POOLS, target.pool)[1].driver)
        target = drop_unsupported_keys(target, driver)
        if header.volume_idmap is not None:
            target = _with_idmap(target, header.volume_idmap, driver)
        sent = [*map(_snapshot_record, header.snapshots)]
        snapshots = await compute(validated_snapshots, sent, driver)
        old = self._copies.volume_to_refresh(target)
        if (old or snapshots) and "delete" not in header.features and not target.volume.is_block:
            raise NodeError(
                "The source server cannot transfer file deletions (no rsync delete feature): copy the volume "
                "without its snapshots, to a new name"
            )
        sizes = {snapshot.name: snapshot.config.get("size", "") for snapshot in snapshots}
        receive = partial(_fill, sink, target.volume, self._copies.needs_transfer_quota(target))
        if old is None:
            fill = partial(receive, None, sizes)
            await self._copies.create(target, VolumeContent(snapshots, fill))
            return
        async with self._snapshots.locked(old, Action.REFRESH) as (_driver, volume):
            # Otherwise the files of a larger source would arrive with its snapshots and remain in a volume that is too
            # small.
            fits = 0 < parse_size(target.volume.config.get("size", "")) <= parse_size(volume.config.get("size", ""))
            fill = partial(receive, to_driver_volume(volume), sizes if fits else {})
            has_dates = all(snapshot.created_at for snapshot in header.snapshots)  # LXD 5.0 sends no creation times.
            await self._copies.refresh(old, target, VolumeContent(snapshots, fill, has_dates))


async def _fill(
    sink: Sink,
    requested: Volume,
    is_limited: bool,
    old: HostVolume | None,
    sizes: Mapping[str, str],
    driver: Driver,
    snapshots: Mapping[str, HostVolume],
    volume: HostVolume,
) -> None:
    """Receive the data of a custom volume and its snapshots from a migration sink.

    Args:
        requested: The volume as specified in the request.
        is_limited: Set a quota during the transfer.
        old: The volume being refreshed, whose files do not need to be transferred again.
        sizes: Sizes, by name, of the snapshots that may exceed the volume's current size.
    """
    parts = {**snapshots, "": volume}
    quotas = {next(iter(parts)): size_of(volume)}
    if sizes and size_of(volume):
        quotas = {name: parse_size(sizes[name]) for name in snapshots} | {"": size_of(volume)}
    # Respond first: the source would not wait for a long local copy.
    await sink.send_header(
        driver.config, is_block=requested.is_block, only=snapshots if old else None, in_place=updates_in_place(driver)
    )
    source = _MigrationSource(sink, requested, bool(old) or requested.is_block or sink.compares_contents)
    with interruptible():
        await Receiver(driver, source, sizes=quotas if is_limited else {}).receive(parts, old)


@dataclass(frozen=True)
class _MigrationSource:
    """The passes of an incoming migration of the volume `requested`."""

    sink: Sink
    requested: Volume
    is_incremental: bool

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        label = f"{self.requested.name}/{snapshot}".rstrip("/")
        if self.requested.is_block:
            # In a refresh, the disk may have grown beyond the size of the existing volume.
            volume = replace(stage.volume, config=self.requested.config)
            await self.sink.receive_stream(label, partial(stage.driver.write_disk, volume))
        else:
            await stage.update(partial(self.sink.receive_files, name=label))


def drop_unsupported_keys(target: CopyTarget, driver: str) -> CopyTarget:
    """Return a migration target without the volume keys that are unsafe or unsupported by `driver`.

    LXD drops unsupported keys too, because the client sends all keys of the source.
    """
    volume = target.volume
    known = _validated_config(driver, volume.config, volume.name)
    if left_out := sorted(key for key, value in volume.config.items() if known.get(key) != value):
        logger.warning("dropping unsupported or unsafe volume configuration", volume=volume.name, keys=left_out)
    return replace(target, volume=msgspec.structs.replace(volume, config=known))


def _with_idmap(target: CopyTarget, idmap: str, driver: str) -> CopyTarget:
    """Return a migration target with the ID map that the source had once it was locked.

    The one in the request is older. A restore, or the start of a container, may have changed the owners since.
    """
    config = {key: value for key, value in target.volume.config.items() if key != keys.LAST_MAP}
    config |= _validated_config(driver, without_empty({keys.LAST_MAP: idmap}), target.volume.name)
    return replace(target, volume=msgspec.structs.replace(target.volume, config=config))


def _validated_config(driver: str, config: Mapping[str, str], owner: str) -> dict[str, str]:
    """Return the safe configuration keys that a storage driver supports.

    Raises:
        NodeError: A key has an invalid value.
    """
    known = keys.without_unsafe_options(keys.known_volume_keys(driver, config))
    try:
        keys.check_volume(driver, known, owner)
    except InvalidKey as error:
        raise NodeError(str(error)) from None
    return known


def _snapshot_message(snapshot: VolumeSnapshot) -> Snapshot:
    return Snapshot(
        snapshot.name,
        snapshot.config,
        created_at=snapshot.created_at,
        expires_at=int(snapshot.expires_at),
        description=snapshot.description,
    )


def _snapshot_record(message: Snapshot) -> VolumeSnapshot:
    return VolumeSnapshot(
        name=message.name,
        description=message.description,
        config=message.config,
        created_at=message.created_at,
        expires_at=message.expires_at,
    )


def validated_snapshots(snapshots: Sequence[VolumeSnapshot], driver: str) -> list[VolumeSnapshot]:
    """Return snapshots from another server with only safe, supported keys, and with times that keep their order.

    Raises:
        NodeError: A snapshot has an invalid or duplicate name, or an invalid configuration value.
    """
    if len({snapshot.name for snapshot in snapshots}) != len(snapshots):
        raise NodeError("The source server sent two snapshots with the same name")
    records, now, created_at = [], time.time(), 0.0
    for snapshot in snapshots:
        snapshots_db.check_name(snapshot.name)
        config = _validated_config(driver, snapshot.config, snapshot.name)
        created_at = max(min(snapshot.created_at or now, now), created_at + _MIN_SNAPSHOT_SPACING)
        expires_at = max(snapshot.expires_at, 0)
        records.append(msgspec.structs.replace(snapshot, config=config, created_at=created_at, expires_at=expires_at))
    return records
