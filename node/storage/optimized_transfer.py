"""Optimized transfer of instances as storage driver send streams, for migrations, refreshes and backups.

Data that an instance shares with its snapshots is sent only once. The formats belong to the drivers.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, fsutil
from lxdnode.drivers.storage.base import Freezer, Kind, Volume
from lxdnode.drivers.storage.block_volume_files import set_in_place, size_of
from lxdnode.drivers.storage.registry import STREAM_FORMATS, needs_trust
from lxdnode.drivers.storage.stream_format import (
    Consumer,
    Fetch,
    Fits,
    History,
    Stream,
    StreamFormat,
    Subvolume,
    Validate,
    member_name,
)
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.migration_protocol.messages import Header, Snapshot
from lxdnode.node.migration_protocol.session import Sink, StreamSource
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.import_checks import CheckpointValidator, validate_volume
from lxdnode.node.storage.instance_snapshots import instance_volumes
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.transfer import copy

_MAX_STREAMS, _MAX_NAME_BYTES = 2000, 255
"""Maximum number of streams in a backup, since tar gets all names at once, and maximum file name length in bytes."""
SYNC_SIZE = 64 << 20
"""Bytes of a stream after which `consume_and_sync` flushes."""


class OptimizedTransfer:
    """Sends and receives instance volumes as send streams. Methods raise DriverError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._scratch = node.directory / "streams"

    def format_of(self, pool: str, name: str = "") -> StreamFormat:
        """Return the send stream format with the given `name`, such as that of btrfs or ZFS, for use with a pool.

        The default is the pool's own format, which exists only if `supports_backup` is true.
        """
        driver = self._pools.driver(pool)
        return STREAM_FORMATS[name or driver.stream_format](driver, self._scratch, partial(copy, driver))

    def accepted_format(self, pool: str, *, is_admin: bool) -> str:
        """Return the name of the stream format that a pool accepts from another server, or ""."""
        name = self._pools.driver(pool).stream_format
        is_trusted = is_admin and self._node.settings.flag("backups.trusted")
        return name if is_trusted or not needs_trust(name) else ""

    def supports_backup(self, pool: str) -> bool:
        """Return whether a pool supports optimized backups."""
        return bool(self._pools.driver(pool).stream_format)

    async def snapshot_ids(self, pool: str, name: str, snapshots: Sequence[str]) -> dict[str, str]:
        """Return the IDs of the named snapshots of an instance, in the same order. See `Driver.snapshot_ids`."""
        volumes = dict(zip(snapshots, instance_volumes(name, snapshots), strict=False))
        ids = await self._pools.driver(pool).snapshot_ids(volumes.values())
        return {snapshot: ids[volume] for snapshot, volume in volumes.items() if volume in ids}

    async def migration_source(
        self, pool: str, name: str, snapshots: Sequence[str], freeze: Freezer | None
    ) -> StreamSource | None:
        """Return how to send an instance to another server as streams, or None if its pool cannot."""
        driver = self._pools.driver(pool)
        if not (driver.stream_format and self.format_of(pool).can_migrate(snapshots)):
            return None
        volumes = _history(name, snapshots)

        def open_streams(fits: Fits, request: Header) -> AbstractAsyncContextManager[list[Stream]]:
            lacking = {snapshot.name for snapshot in request.snapshots}
            sent = [snapshot for snapshot in snapshots if snapshot in lacking or not request.refresh]
            base = volumes[request.base] if request.base else None
            return self.format_of(pool).sending(
                _history(name, sent), fits, freeze, base=base, keeps_ids=request.keeps_ids
            )

        ids = await self.snapshot_ids(pool, name, snapshots)
        return StreamSource(driver.stream_format, open_streams, name, driver.config.get("rsync.bwlimit", ""), ids)

    @asynccontextmanager
    async def saving(
        self, pool: str, name: str, snapshots: Sequence[str], freeze: Freezer | None, description: bytes
    ) -> AsyncIterator[Callable[[Path], Awaitable[list[Subvolume]]]]:
        """Take read-only copies of an instance's volumes for an optimized backup.

        Yields a function that writes the send streams into a directory, in the backup's layout, and returns their list.
        """
        volumes = _history(name, snapshots)
        async with self.format_of(pool).sending(volumes, _fits_in_tarball, freeze, description) as streams:
            yield partial(_save, volumes, streams)

    async def save_volumes(self, pool: str, volumes: History, stage: Path) -> list[str]:
        """Write the streams of a custom volume into a directory, in the backup's layout, and return their paths in it.

        Nested subvolumes become directories.
        """
        async with self.format_of(pool).sending(volumes, lambda _listed: False) as streams:
            return [member_name(volumes, subvolume) for subvolume in await _save(volumes, streams, stage)]

    async def unpack(
        self,
        pool: str,
        name: str,
        tarball: Path,
        backend: str,
        snapshots: Sequence[str],
        inner: Sequence[Subvolume],
        size: str,
    ) -> None:
        """Create the volumes of an instance and its snapshots from a decompressed optimized backup.

        After a failure, the caller must delete any volumes that were created.

        Args:
            backend: Storage driver that produced the streams.
            snapshots: Snapshot names, oldest first.
            inner: Nested subvolumes that have their own streams.
        """
        if len(set(snapshots)) < len(snapshots):
            raise DriverError("The backup lists the same send stream twice")
        volumes = _history(name, snapshots, size)
        await self.unpack_volumes(pool, tarball, backend, volumes, inner)

    async def unpack_volumes(
        self, pool: str, tarball: Path, backend: str, volumes: History, inner: Sequence[Subvolume] = ()
    ) -> None:
        """Create a volume of any kind, with its snapshots, from a decompressed optimized backup. See `unpack`."""
        # One import at a time: the kernel finds the parent of an incremental stream by UUID, and could pick another
        # import's.
        async with self._node.locks.hold_named(f"streams:{pool}", "import"):
            validate = partial(self._validate, pool, volumes, {})
            await self.format_of(pool, backend).unpack(volumes, inner, tarball, validate)

    async def receive_from_server(
        self, pool: str, name: str, sink: Sink, checkpoint_validators: Mapping[str, CheckpointValidator], size: str
    ) -> None:
        """Create the volumes of an instance and its snapshots from the send streams of another server.

        After a failure, the caller must delete any volumes that were created.

        Args:
            checkpoint_validators: Checkpoint validators by snapshot name. Checkpoints without a validator are deleted.
        """
        volumes = _history(name, [snapshot.name for snapshot in sink.header.snapshots], size)

        async def fetch(subvolume: Subvolume, consume: Consumer) -> None:
            await sink.receive_stream(volumes[subvolume.snapshot].name, consume)

        async with self._serialize_copies(pool, sink.header.snapshots):
            validate = partial(self._validate, pool, volumes, checkpoint_validators)
            ids = {snapshot.name: snapshot.id for snapshot in sink.header.snapshots}
            await self.receive(pool, volumes, await sink.subvolumes(), fetch, validate, ids)

    async def receive(
        self,
        pool: str,
        volumes: History,
        listed: Sequence[Subvolume],
        fetch: Fetch,
        validate: Validate,
        ids: Mapping[str, str],
        base: Volume | None = None,
    ) -> None:
        """Create volumes as `StreamFormat.receive` does, and give the snapshots the `ids` of their sources, by name."""
        driver = self._pools.driver(pool)

        async def fetch_and_sync(subvolume: Subvolume, consume: Consumer) -> None:
            if driver.capabilities.subvolumes:  # ZFS writes its data within seconds by itself.
                consume = partial(consume_and_sync, driver.mount_point, consume)
            await fetch(subvolume, consume)

        await self.format_of(pool).receive(volumes, listed, fetch_and_sync, validate, base)
        for name, volume in volumes.items():
            if name in ids:
                await driver.keep_snapshot_id(volume, ids[name])

    async def _validate(
        self, pool: str, volumes: History, checkpoint_validators: Mapping[str, CheckpointValidator], snapshot: str
    ) -> None:
        driver = self._pools.driver(pool)
        volume = volumes[snapshot]
        if volumes[""].is_block:
            if await driver.disk_size(volume) > (size := size_of(volume.config)):
                raise DriverError(f"The disk image is larger than the volume's size of {size} bytes")
            if len(volumes) == 1:  # Otherwise it would no longer share its data with its snapshots.
                async with driver.mounted(volume) as files:
                    await set_in_place(files, True)  # LXD's streams lack this attribute.
        elif volumes[""].kind is Kind.CONTAINER:
            async with driver.mounted(volume) as files:
                await validate_volume(files, checkpoint_validators.get(snapshot))

    def _serialize_copies(self, pool: str, snapshots: Sequence[Snapshot]) -> AbstractAsyncContextManager[None]:
        """Return a lock that serializes incoming optimized migrations of the same instance.

        LXD sends a snapshot with the same UUID each time, so the kernel could pick the parent from the other copy.
        Unrelated copies do not wait, because a remote server can take arbitrarily long.
        """
        same = [(snapshot.name, snapshot.created_at) for snapshot in snapshots]
        return self._node.locks.hold_named(f"streams:{pool}:{same}", "copy") if same else nullcontext()

    async def recover(self) -> None:
        """Delete the temporary data of the transfers that a daemon crash has interrupted."""
        for stream_format in STREAM_FORMATS.values():
            with log_recovery_errors(path=str(self._scratch)):
                await stream_format.delete_scratch(self._scratch)
        for driver in self._pools.mounted_drivers():
            with log_recovery_errors(pool=driver.pool):
                await deletions.delete_leftovers(driver)


def newest_common_snapshot(offered: Mapping[str, str], existing: Mapping[str, str]) -> tuple[str, str] | None:
    """Return the newest snapshot that both sides of a refresh have, from which the transfer can be incremental.

    The result is the snapshot's name on the source and its name on the target, or None if there is no such snapshot.

    Args:
        offered: The IDs of the source's snapshots by name, oldest first.
        existing: The IDs of the target's snapshots by name.
    """
    names = {id: name for name, id in existing.items()}
    return next(((name, names[id]) for name, id in reversed(list(offered.items())) if id in names), None)


async def consume_and_sync(path: Path, consume: Consumer, chunks: AsyncIterator[bytes]) -> None:
    """Pass a stream to a consumer, and meanwhile flush the file system of `path`, so that the final sync is short.

    The kernel would leave the disk idle for half a minute. Rejected: a timer, which would keep flushing the data of the
    pool's other instances during a slow transfer.
    """
    is_due = trio.Event()

    async def counted() -> AsyncGenerator[bytes, None]:
        size = 0
        async for chunk in chunks:
            yield chunk
            size += len(chunk)
            if size >= SYNC_SIZE:
                size = 0
                is_due.set()

    async def keep_syncing() -> None:
        nonlocal is_due
        while True:
            await is_due.wait()
            is_due = trio.Event()
            await fsutil.sync(path)

    async with aclosing(counted()) as stream:
        await run_until(partial(consume, stream), keep_syncing)


def _history(name: str, snapshots: Sequence[str], size: str = "") -> History:
    return dict(zip([*snapshots, ""], instance_volumes(name, snapshots, size), strict=True))


def _fits_in_tarball(listed: list[Subvolume]) -> bool:
    """Return whether the streams fit in a backup tarball with unique file names of acceptable length.

    LXD's naming scheme gives /a-/b and /a/-b the same file name.
    """
    members = {archive.stream_path(subvolume.snapshot, subvolume.path) for subvolume in listed}
    is_short = all(len(Path(member).name.encode()) <= _MAX_NAME_BYTES for member in members)
    return is_short and len(members) == len(listed) <= _MAX_STREAMS


async def _save(volumes: History, streams: Sequence[Stream], stage: Path) -> list[Subvolume]:
    for stream in streams:
        file = stage / member_name(volumes, stream.subvolume)
        await trio.Path(file.parent).mkdir(mode=0o700, parents=True, exist_ok=True)
        await stream.save(file)
    return [stream.subvolume for stream in streams]
