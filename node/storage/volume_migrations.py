"""Migrate custom volumes and their snapshots to and from other servers or cluster members.

Metadata from the sender is validated before use. Each snapshot is received on top of the previous one, so only the
differences are transferred, and snapshots share data if the pool supports it.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.config import InvalidKey, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block, keys, tree
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import NodeError
from lxdnode.node.migration.messages import BLOCK, EXACT, RSYNC, Header, Snapshot
from lxdnode.node.migration.session import Item, Named, Report, Sink, break_off, connected, send
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.storage import snapshot_rules
from lxdnode.node.storage.records import POOLS, Volume, VolumeSnapshot, on_host, snapshot_on_host
from lxdnode.node.storage.volume_copies import Content, Source, Target, VolumeCopies
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots

logger = structlog.get_logger(__name__)
_APART = 1e-4
"""Seconds added between snapshots that arrive with equal or missing creation times, to preserve their order."""
_ROOM = 2
"""Quota of a btrfs volume during a transfer, as a multiple of its size. rsync writes each new file next to the old one.
"""


class VolumeMigrations:
    """Sends and receives custom volumes. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, snapshots: VolumeSnapshots, copies: VolumeCopies) -> None:
        self._node = node
        self._snapshots = snapshots
        self._copies = copies

    async def send(self, source: Source, sockets: Named, report: Report) -> None:
        """Send a custom volume to the migration sink connected to `sockets`, even if the volume is in use."""
        await connected(sockets)
        async with self._snapshots.held(source.id, "migrate") as (driver, volume), AsyncExitStack() as stack:
            view = self._node.store.view()
            snapshots = source.snapshots(view)
            sent = {f"{volume.name}/{snapshot.name}": snapshot_on_host(id) for id, snapshot in snapshots.items()}
            sent[volume.name] = source.volume(view)
            items = [Item(name, await stack.enter_async_context(driver.mounted(one))) for name, one in sent.items()]
            way = BLOCK if volume.is_block else RSYNC
            header = Header(way, snapshots=tuple(map(_message, snapshots.values())), features=EXACT)
            await send(sockets, header, items, report)

    async def receive(self, target: Target, sockets: Named, report: Report) -> None:
        """Create or refresh a custom volume from an incoming migration. An interrupted transfer changes nothing."""
        sink = Sink(sockets, report)
        try:
            await self._receive(target, sink)
        except (DriverError, NodeError) as error:
            await break_off(sockets, str(error))
            raise NodeError(f"Error transferring storage volume: {error}") from error
        await sink.end()

    async def _receive(self, target: Target, sink: Sink) -> None:
        with interruptible():
            header = await sink.hear()
        driver = target.volume.keys_of(self._node.store.view().named(POOLS, target.pool)[1].driver)
        target, snapshots = _known(target, driver), _records(header.snapshots, driver)
        old = self._copies.refreshed(target)
        if (old or snapshots) and "delete" not in header.features and not target.volume.is_block:
            raise NodeError(
                "The source server cannot transfer file deletions (no rsync delete feature): copy the volume "
                "without its snapshots, to a new name"
            )
        sizes = {one.name: one.config.get("size", "") for one in snapshots}
        if old is None:
            fill = partial(_fill, sink, target.volume, None, sizes)
            await self._copies.make(target, Content(snapshots, fill))
            return
        async with self._snapshots.held(old, "refresh") as (_driver, volume):
            # Otherwise the files of a larger source would arrive with its snapshots and remain in a volume that is too
            # small.
            fits = 0 < parse_size(target.volume.config.get("size", "")) <= parse_size(volume.config.get("size", ""))
            fill = partial(_fill, sink, target.volume, on_host(volume), sizes if fits else {})
            has_dates = all(one.created_at for one in header.snapshots)  # LXD 5.0 sends no creation times.
            await self._copies.refresh(old, target, Content(snapshots, fill, has_dates))


async def _fill(
    sink: Sink,
    asked: Volume,
    old: HostVolume | None,
    sizes: Mapping[str, str],
    driver: Driver,
    snapshots: Mapping[str, HostVolume],
    volume: HostVolume,
) -> None:
    """Receive the data of a custom volume and its snapshots from a migration sink.

    Args:
        asked: The volume as specified in the request.
        old: The volume being refreshed, whose files do not need to be transferred again.
        sizes: Sizes, by name, of the snapshots that may exceed the volume's current size.
    """
    size = volume.config.get("size", "")
    is_limited = driver.capabilities.subvolumes and not asked.is_block

    async def take(label: str, most: str) -> None:
        if is_limited and size and sizes:
            await _leave_room(driver, volume, parse_size(most))
        async with driver.mounted(volume) as path:
            await tree.prepare_refill(path)
            with interruptible():
                if asked.is_block:
                    await sink.take(label, partial(block.write, path, most=block.size_of(asked.config)))
                else:
                    await sink.fill(path, label)
            await tree.sync(path)

    # Respond first: the source would not wait for a long local copy.
    await sink.answer(is_block=asked.is_block, only=snapshots if old else None)
    async with Undo() as undo:
        await (driver.copy_volume(old, volume) if old else driver.create_volume(volume))
        undo.add(f"delete {volume}", driver.delete_volume, volume)
        if is_limited:
            await driver.set_quota(volume, _ROOM * parse_size(size))
        for own, snapshot in snapshots.items():
            await take(f"{asked.name}/{own}", sizes.get(own, size))
            await driver.copy_volume(volume, snapshot)
        await take(asked.name, size)


async def _leave_room(driver: Driver, volume: HostVolume, size: int) -> None:
    """Set a quota that admits `size` bytes, or any amount if 0, on top of the previous snapshot's files.

    The previous snapshot may be much larger than `size`.
    """
    used = await driver.usage(volume) or 0
    await driver.set_quota(volume, size and max(_ROOM * size, used + size))


def _known(target: Target, driver: str) -> Target:
    """Return the target without keys that only other drivers or newer servers support.

    LXD drops them too, because the client sends all keys of the source.
    """
    volume = target.volume
    known = _checked(driver, volume.config, f"Volume {volume.name}")
    if left_out := sorted(key for key, value in volume.config.items() if known.get(key) != value):
        logger.warning("dropping unsupported or unsafe volume configuration", volume=volume.name, keys=left_out)
    return replace(target, volume=msgspec.structs.replace(volume, config=known))


def _checked(driver: str, config: Mapping[str, str], owner: str) -> dict[str, str]:
    """Return the safe configuration keys that a storage driver supports.

    Raises:
        NodeError: A key has an invalid value.
    """
    known = keys.harmless(keys.known_volume_keys(driver, config))
    try:
        keys.check_volume(driver, known)
    except InvalidKey as error:
        raise NodeError(f"{owner}: {error}") from None
    return known


def _message(snapshot: VolumeSnapshot) -> Snapshot:
    made, ends = int(snapshot.created_at), int(snapshot.expires_at)
    return Snapshot(snapshot.name, snapshot.config, created_at=made, expires_at=ends, description=snapshot.description)


def _records(messages: Sequence[Snapshot], driver: str) -> list[VolumeSnapshot]:
    """Convert the snapshot messages of a migration into records.

    Raises:
        NodeError: A snapshot has an invalid or duplicate name, or an invalid configuration value.
    """
    if len({one.name for one in messages}) != len(messages):
        raise NodeError("The source server sent two snapshots with the same name")
    records, now, made = [], time.time(), 0.0
    for one in messages:
        snapshot_rules.check_name(one.name)
        config = _checked(driver, one.config, f"Snapshot {one.name}")
        made, ends = max(min(one.created_at or now, now), made + _APART), max(one.expires_at, 0)
        records.append(
            VolumeSnapshot(name=one.name, description=one.description, config=config, created_at=made, expires_at=ends)
        )
    return records
