"""Read and write the btrfs send streams of LXD's optimized backups and migrations.

Streams are staged in the pool itself if it is on btrfs, so that snapshots keep sharing data, and otherwise in a
temporary btrfs file system.

For a refresh, each side stages a clone of the base, and the receiver gives its clone the UUID of the sender's clone.
Rejected: the snapshots themselves as parents. They are writable, an untrusted stream could change them, and `btrfs
receive` would pick any copy in the pool that has their UUID.
"""

import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import zip_longest
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import BACKUP_YAML, STATE, Freezer, Volume
from lxdnode.drivers.storage.btrfs import nesting, quotas, staging, streams, subvolumes
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.btrfs.nesting import Layout, NestedSubvolume
from lxdnode.drivers.storage.btrfs.staging import StagingArea
from lxdnode.drivers.storage.stream_format import (
    Fetch,
    Fits,
    History,
    Stream,
    StreamFormat,
    Subvolume,
    Validate,
    member_name,
    write_backup_yaml,
)

_STAGING_SIZE_FACTOR = 3
"""Ratio of the temporary file system's size to that of the streams. Small files need more space on disk."""
_MIN_STAGING_SIZE = 1 << 30


class BtrfsFormat(StreamFormat):
    """btrfs send streams. A pool of any driver can import a backup of them."""

    @asynccontextmanager
    async def sending(
        self,
        volumes: History,
        fits: Fits,
        freezer: Freezer | None = None,
        description: bytes = b"",
        *,
        base: Volume | None = None,
        keeps_ids: bool = False,
    ) -> AsyncIterator[list[Stream]]:
        bases = [base] if base else []

        def can_be_listed(layout: Layout) -> bool:
            listed = _subvolume_list(volumes, layout[len(bases) :])
            # The list is sent as text, but file names are bytes.
            return all(candidate.path.isprintable() for candidate in listed) and fits(listed)

        async with staging.staging_area(self._pool) as area:
            paths = await area.copy([*bases, *volumes.values()], freezer)
            if base:
                await _trim_base(paths[0])
            if description:
                for path in paths:
                    await quotas.limit(path, 0)  # A copy inherits the quota of its source, which may be full.
                    await write_backup_yaml(path, description)
            layout = await area.split(paths, can_be_listed)
            copies = await trio.to_thread.run_sync(staging.prepare_for_send, paths, (), layout)
            listed = _subvolume_list(volumes, layout[len(bases) :])
            unsent = [path for path, _parent in copies[: -len(listed)]]  # The base and its nested subvolumes.
            uuids = {path: await trio.to_thread.run_sync(subvolumes.own_uuid, path) for path in unsent}
            yield [
                Stream(
                    msgspec.structs.replace(subvolume, parent=uuids[parent]) if parent in uuids else subvolume,
                    partial(streams.send, path, parent),
                    partial(streams.save, path, parent),
                )
                for subvolume, (path, parent) in zip(listed, copies[-len(listed) :], strict=True)
            ]

    async def receive(
        self,
        volumes: History,
        listed: Sequence[Subvolume],
        fetch: Fetch,
        validate: Validate,
        base: Volume | None = None,
    ) -> None:
        _check_subvolume_paths(listed)
        async with staging.staging_area(self._pool) as area:
            if base:
                await self._stage_base(area, base, listed)
            for number, subvolume in enumerate(listed):
                await fetch(subvolume, partial(streams.receive_one, staging=area.path, directory=str(number)))
            paths = await streams.find(area.path, [volumes[subvolume.snapshot].name for subvolume in listed])
            await self._make_volumes(area, list(zip(listed, paths, strict=True)), volumes, validate)

    async def _stage_base(self, area: StagingArea, base: Volume, listed: Sequence[Subvolume]) -> None:
        """Put a clone of a refresh's base where `btrfs receive` finds it as the parent of the `listed` streams.

        This must precede the first stream, which can replace anything in the staging area with a symlink.
        """
        [top] = await area.copy([base])
        await _trim_base(top)
        [nested] = await area.split([top], lambda _layout: True)
        paths = {"/": top} | {subvolume.path: staging.extracted_path(top, subvolume) for subvolume in nested}
        parents = {subvolume.path: subvolume.parent for subvolume in listed if subvolume.parent}
        # No stream can change an immutable file. A received snapshot has none, which saves a walk over its files.
        is_original = not await trio.to_thread.run_sync(subvolumes.source_uuid, self._pool.path(base))
        for name in paths.keys() & parents.keys():
            if is_original:
                await trio.to_thread.run_sync(fsutil.clear_flags, paths[name])
            await trio.to_thread.run_sync(subvolumes.set_source_uuid, paths[name], parents[name])

    async def unpack(self, volumes: History, nested: Sequence[Subvolume], tarball: Path, validate: Validate) -> None:
        listed = [*_subvolume_list(volumes), *nested]
        _check_subvolume_paths(listed)
        order = {snapshot: number for number, snapshot in enumerate(volumes)}
        listed.sort(key=lambda item: order[item.snapshot])
        members = [member_name(volumes, subvolume) for subvolume in listed]
        if len(set(members)) < len(members):  # Otherwise one small stream could be received thousands of times.
            raise DriverError("The backup lists the same send stream twice")
        async with self._staging_area(tarball) as area:
            paths = await streams.unpack(tarball, members, area.path)
            await self._make_volumes(area, list(zip(listed, paths, strict=True)), volumes, validate)

    @asynccontextmanager
    async def _staging_area(self, tarball: Path) -> AsyncIterator[StagingArea]:
        """Yield a btrfs staging area in which to receive the streams of a backup."""
        if self._pool.capabilities.subvolumes:
            async with staging.staging_area(self._pool) as area:
                yield area
            return
        own = self._scratch / str(uuid.uuid4())
        size = max((await trio.Path(tarball).stat()).st_size * _STAGING_SIZE_FACTOR, _MIN_STAGING_SIZE)
        try:
            holder = Btrfs(own, "streams", {"size": str(size)})
            await holder.create()
            async with staging.staging_area(holder) as area:
                yield area
        finally:
            with trio.CancelScope(shield=True):
                await _delete_temporary_pool(own)

    async def _make_volumes(
        self, area: StagingArea, received: Sequence[tuple[Subvolume, Path]], volumes: History, validate: Validate
    ) -> None:
        """Assemble each volume from the subvolumes in a staging area, and copy it into the pool.

        Nested subvolumes become directories if the driver supports none or not that many.
        """
        parts: dict[str, dict[NestedSubvolume, Path]] = {snapshot: {} for snapshot in volumes}
        roots = {subvolume.snapshot: path for subvolume, path in received if subvolume.path == "/"}
        for subvolume, path in received:
            if subvolume.path != "/":
                parts[subvolume.snapshot][NestedSubvolume(subvolume.path, subvolume.readonly)] = area.path / path
        for snapshot in volumes:
            await trio.to_thread.run_sync(nesting.insert_nested, area.path / roots[snapshot], parts[snapshot])
        sources = [area.volume(roots[snapshot]) for snapshot in volumes]
        if self._copy and area.pool is not self._pool:
            await self._copy(area.pool, sources, list(volumes.values()))
        else:
            for source, volume in zip(sources, volumes.values(), strict=True):
                await self._pool.copy_volume(source, volume, origin=area.pool)
        for snapshot in volumes:
            await validate(snapshot)

    @classmethod
    async def delete_scratch(cls, scratch: Path) -> None:
        for directory in await trio.Path(scratch).glob("*"):
            await _delete_temporary_pool(Path(directory))


async def _trim_base(clone: Path) -> None:
    """Make the clone of a base equal on both sides, by deleting the files that a received snapshot may have lost."""
    await quotas.limit(clone, 0)  # A clone inherits the quota of its source, and so would the received subvolumes.
    for name in (BACKUP_YAML, STATE):
        await fsutil.remove(clone / name)


async def _delete_temporary_pool(directory: Path) -> None:
    await Btrfs(directory, "streams", {}).delete()
    await fsutil.remove(directory)


def _subvolume_list(volumes: History, layout: Layout = ()) -> list[Subvolume]:
    """Return the subvolume list for a volume and its snapshots in LXD's format, where snapshots are read-only."""
    listed = []
    for snapshot, inner in zip_longest(volumes, layout):
        listed.append(Subvolume("/", snapshot, readonly=bool(snapshot)))
        listed += [Subvolume(subvolume.path, snapshot, subvolume.readonly) for subvolume in inner or ()]
    return listed


def _check_subvolume_paths(listed: Sequence[Subvolume]) -> None:
    """Raise DriverError if an untrusted subvolume list has an invalid path or refers to an unknown volume."""
    volumes = {candidate.snapshot for candidate in listed if candidate.path == "/"}
    for candidate in listed:
        if candidate.path != "/" and not (candidate.snapshot in volumes and nesting.is_valid_path(candidate.path)):
            raise DriverError(
                f"Invalid subvolume path {candidate.path[:100]!r}: it is outside the instance and its snapshots"
            )
