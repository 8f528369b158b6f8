"""Standby replicas on ZFS.

A copy is a ZFS snapshot named `replica-SET.NAME`. A captured one is on the volume's dataset. A received one has a
dataset of its own, which is a clone of its parent, so that any copy can be kept or deleted independently. Snapshots are
found by their own name, whatever their dataset, because deleting a dataset moves them to its clones.
"""

import re
import subprocess
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tar_transfer
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.replicas import Captured, Replicas
from lxdnode.drivers.storage.zfs import ballast, quotas, streams
from lxdnode.drivers.storage.zfs.cli import NONE, dataset_of, exists, get, send_command, sync, zfs
from lxdnode.drivers.storage.zfs.driver import Zfs, dataset_name
from lxdnode.drivers.storage.zfs.ownership import MARK, MARKED

_SNAPSHOT = re.compile(r".*@replica-([\w-]+)\.([\w-]+)")
_DATASET = re.compile(r"images/\.replica-([\w-]+)\.([\w-]+)")
_COMPLETE, _INCREMENTAL = b"c", b"i"
"""The first byte of a stream."""


class ZfsReplicas(Replicas):
    """The replicas in a ZFS pool."""

    def __init__(self, pool: Zfs) -> None:
        self._pool = pool
        self._datasets = pool.datasets
        self._known = dict[tuple[str, str], str]()
        """Where this object has created or chosen the snapshot of each (set, name). It may have moved since."""

    async def _snapshots(self) -> dict[tuple[str, str], str]:
        """Return the full name of each copy's snapshot by (set, name), except those that have been released."""
        matches = map(_SNAPSHOT.fullmatch, await self._datasets.snapshots())
        return {(match[1], match[2]): match[0] for match in matches if match}

    async def _find(self, set_name: str, name: str) -> str | None:
        """Return the full name of a copy's snapshot, or None. Listing all snapshots is slow, so that comes last."""
        known = self._known.get((set_name, name))
        if known and await exists(known):
            return known
        return (await self._snapshots()).get((set_name, name))

    async def _snapshot(self, set_name: str, name: str) -> str:
        if (snapshot := await self._find(set_name, name)) is None:
            raise DriverError(f'The replica "{name}" is missing from storage pool "{self._pool.pool}"')
        return snapshot

    async def _received(self) -> set[tuple[str, str]]:
        return {(match[1], match[2]) for match in map(_DATASET.fullmatch, await self._datasets.all()) if match}

    async def sets(self) -> set[str]:
        return {set_name for set_name, _name in {*await self._snapshots(), *await self._received()}}

    async def names(self, set_name: str) -> set[str]:
        return {name for own, name in await self._received() & (await self._snapshots()).keys() if own == set_name}

    async def capture(self, set_name: str, name: str, volume: Volume) -> None:
        snapshot = self._captured(set_name, name, volume)
        await self._pool.flush_mapped_files(volume)
        await zfs("snapshot", *MARKED, snapshot)
        self._known[set_name, name] = snapshot

    def _captured(self, set_name: str, name: str, volume: Volume) -> str:
        return f"{self._datasets.path(dataset_name(volume))}@replica-{set_name}.{name}"

    async def _without_recorded_changes(self, copies: Collection[Captured]) -> set[Captured]:
        options = ("-H", "-p", "-r", "-t", "filesystem,snapshot", "-o", "name,createtxg,written")
        current = current_snapshots(await zfs("list", *options, self._datasets.base))
        return {copy for copy in copies if self._captured(*copy) in current}

    async def flush(self) -> None:
        await sync(self._datasets.base)

    async def can_be_parent(self, snapshot: Volume, volume: Volume) -> bool:
        async with self._datasets.temporary_snapshots(dataset_name(snapshot), dataset_name(volume)) as [old, new]:
            return await streams.is_ancestor(self._datasets, await self._source(old), new)

    async def common_copy(self, set_name: str, snapshot: str, volume: str) -> str:
        # A snapshot volume that was changed, as an import does, is no ancestor of its volume, but its origin is.
        source = await self._source(await self._snapshot(set_name, snapshot))
        ancestor = await streams.common_ancestor(self._datasets, source, await self._snapshot(set_name, volume))
        if ancestor == source:
            return snapshot
        if not ancestor:
            return ""
        name = uuid.uuid5(uuid.NAMESPACE_URL, ancestor).hex
        self._known[set_name, name] = ancestor
        return name

    async def _source(self, copy: str) -> str:
        """Return the ZFS snapshot to send for a captured copy.

        A snapshot volume is a clone that its volume does not descend from, so its origin is sent if that has the same
        files. In a copy of an instance, that origin belongs to another snapshot volume, and so on.
        """
        kind = self._datasets.kind_of(copy)
        [origin] = await get(dataset_of(copy), "origin") if kind and kind.is_snapshot else [NONE]
        if origin != NONE and await self._datasets.is_same(copy, origin):
            return await self._source(origin)
        return copy

    async def send(self, set_name: str, name: str, parent: str) -> AsyncGenerator[bytes, None]:
        copy = await self._snapshot(set_name, name)
        snapshot = await self._source(copy)
        base = await self._find(set_name, parent) if parent else None
        base = base and await self._source(base)
        # Two snapshot volumes can have one origin, and a stream cannot start where it ends.
        if not base or base == snapshot or not await streams.is_ancestor(self._datasets, base, snapshot):
            base = ""
        yield _INCREMENTAL if base else _COMPLETE
        argv = send_command(snapshot, base)
        async with command.running(*argv, name=f"sending {snapshot}", stdout=subprocess.PIPE) as process:
            async for block in tar_transfer.blocks(process):
                yield bytes(block)
        yield await streams.trailer(copy)

    async def receive(self, set_name: str, name: str, parent: str, chunks: AsyncIterator[bytes]) -> None:
        first = await anext(chunks, b"")
        options = ("-o", f"origin={await self._snapshot(set_name, parent)}") if first[:1] == _INCREMENTAL else ()
        snapshot = f"{self._datasets.path(dataset_name(_holder(set_name, name)))}@replica-{set_name}.{name}"
        argv = ("zfs", "receive", "-u", *MARKED, *options, snapshot)
        async with command.running(*argv, name=f"receiving {snapshot}", stdin=subprocess.PIPE) as process:
            quota = await streams.feed(process, first[1:], chunks)
        # `zfs receive` has marked only the dataset. The snapshot needs no quota, but one command is faster than two.
        await zfs("set", MARK, quota.assignment, dataset_of(snapshot), snapshot)
        self._known[set_name, name] = snapshot

    async def size(self, set_name: str, name: str) -> int:
        return int((await get(await self._snapshot(set_name, name), "referenced"))[0])

    async def uncharged_size(self, set_name: str, name: str) -> int:
        return (await quotas.read(await self._snapshot(set_name, name))).image

    async def make_way(self) -> None:
        await ballast.release_portion(self._datasets.base)

    async def mark_received(self, set_name: str, name: str) -> None:
        if (set_name, name) not in await self._received():  # This clone inherits the snapshot from a deleted volume.
            snapshot = await self._snapshot(set_name, name)
            quota = (await quotas.read(snapshot)).for_copy()
            await self._datasets.clone_snapshot(snapshot, dataset_name(_holder(set_name, name)), quota.assignment)

    async def rename(self, set_name: str, new: str) -> None:
        for (own, name), snapshot in (await self._snapshots()).items():
            if own == set_name:
                await zfs("rename", snapshot, f"{dataset_of(snapshot)}@replica-{new}.{name}")
        for own, name in await self._received():
            if own == set_name:
                await self._datasets.rename(dataset_name(_holder(own, name)), dataset_name(_holder(new, name)))

    async def promote(self, set_name: str, name: str, volume: Volume, *, accepts_any_size: bool = True) -> None:
        datasets = self._datasets
        snapshot = await self._snapshot(set_name, name)
        quota = replace((await quotas.read(snapshot)).for_copy(), accepts_any=accepts_any_size)
        await datasets.clone_snapshot(snapshot, dataset_name(volume), quota.assignment)
        if not volume.kind.is_snapshot:  # Otherwise the replicated data would not count towards its quota.
            await datasets.promote(dataset_name(volume), lambda path: bool(_DATASET.search(path)))
        await self._pool.activate(volume)

    @asynccontextmanager
    async def opened(self, set_name: str, name: str) -> AsyncIterator[Path]:
        clone = _holder(set_name, uuid.uuid4().hex)
        snapshot = await self._snapshot(set_name, name)
        await self._datasets.clone_snapshot(snapshot, dataset_name(clone))
        try:
            await self._pool.activate(clone)
            async with self._pool.mounted(clone) as path:
                yield path
        finally:
            await self._pool.delete_volume(clone)  # Deleting the volume would otherwise move its data to the clone.

    async def prune(self, set_name: str, kept: Collection[str] = ()) -> None:
        self._known.clear()  # A deleted snapshot still exists while it has clones.
        for own, name in await self._received():
            if own == set_name and name not in kept:
                await self._pool.delete_volume(_holder(set_name, name))
        snapshots = (await self._snapshots()).items()
        await self._datasets.release_snapshots(
            [snapshot for (own, name), snapshot in snapshots if own == set_name and name not in kept]
        )


def current_snapshots(listing: Collection[Sequence[str]]) -> set[str]:
    """Return the names of the snapshots after which nothing was written to their datasets.

    Args:
        listing: The `name`, `createtxg` and `written` of datasets and their snapshots. Each `written` counts the bytes
            since the previous snapshot, which include the metadata that a deletion rewrites.
    """
    unwritten = {name for name, _txg, written in listing if "@" not in name and written == "0"}
    snapshots = [(int(txg), name, written) for name, txg, written in listing if "@" in name]
    current = set[str]()
    for _txg, name, written in sorted(snapshots, reverse=True):
        if dataset_of(name) in unwritten:
            current.add(name)
        if written != "0":
            unwritten.discard(dataset_of(name))
    return current


def _holder(set_name: str, name: str) -> Volume:
    """Return the dataset of a received copy. As an image volume, it is neither mounted nor listed as an orphan."""
    return Volume(Kind.IMAGE, f".replica-{set_name}.{name}")
