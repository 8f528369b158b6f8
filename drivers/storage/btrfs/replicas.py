"""Standby replicas on btrfs.

Each set is a permanent staging subvolume, because `btrfs receive` sees nothing else in its sandbox and must find the
parent there. Each copy is a directory in it, with the volume's subvolume and its nested subvolumes side by side.
"""

import errno
import json
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.btrfs import nesting, space, staging, streams, subvolumes
from lxdnode.drivers.storage.btrfs.nesting import NestedSubvolume
from lxdnode.drivers.storage.replicas import REPLICA_PREFIX, Captured, Replicas

_TOP = "0"
"""Name of the volume's own subvolume in a copy."""
_LAYOUT = "nested.json"
"""The list of a copy's nested subvolumes. The receiver writes it last, and so marks the copy as complete.

It is empty if there are none, because a full pool can still create a file, but cannot write to it.
"""


class BtrfsReplicas(Replicas):
    """The replicas in a btrfs pool."""

    def __init__(self, pool: Driver) -> None:
        self._pool = pool

    def _area(self, set_name: str) -> staging.StagingArea:
        return staging.StagingArea(self._pool, REPLICA_PREFIX + set_name)

    async def _created_area(self, set_name: str) -> staging.StagingArea:
        if not (area := self._area(set_name)).path.exists():
            await self._pool.create_volume(area.volume())
        return area

    async def sets(self) -> set[str]:
        areas = await trio.to_thread.run_sync(staging.with_prefix, self._pool, REPLICA_PREFIX)
        return {area.name.removeprefix(REPLICA_PREFIX) for area in areas}

    async def names(self, set_name: str) -> set[str]:
        def find() -> set[str]:
            complete = (file.parent for file in self._area(set_name).path.glob(f"*/{_LAYOUT}"))
            return {copy.name for copy in complete if (copy / _TOP).exists()}

        return await trio.to_thread.run_sync(find)

    async def capture(self, set_name: str, name: str, volume: Volume) -> None:
        await self._pool.copy_volume(volume, (await self._created_area(set_name)).volume(Path(name, _TOP)))

    async def _without_recorded_changes(self, copies: Collection[Captured]) -> set[Captured]:
        return await trio.to_thread.run_sync(lambda: set(filter(self._is_unchanged, copies)))

    def _is_unchanged(self, copy: Captured) -> bool:
        volume = self._pool.path(copy.volume)
        top = self._area(copy.set_name).path / copy.name / _TOP
        try:
            with open_directory(volume) as directory:
                if not _has_all_changes(top, directory):
                    return False
            nested = nesting.find(volume)
            if nested.keys() != set(_read_layout(top.parent)):
                return False
            for inner, number in nested.items():
                with open_directory(volume) as directory, subvolumes.open_by_id(directory, number) as source:
                    if not _has_all_changes(staging.extracted_path(top, inner), source):
                        return False
        except (DriverError, OSError):  # A replication replaces the copy, or reports the error.
            return False
        return True

    async def flush(self) -> None:
        await trio.to_thread.run_sync(subvolumes.sync, self._pool.mount_point)

    async def reclaim(self) -> None:
        await space.reclaim(self._pool.mount_point)

    async def send(self, set_name: str, name: str, parent: str) -> AsyncGenerator[bytes, None]:
        area = self._area(set_name)
        copy, base = area.path / name / _TOP, area.path / parent / _TOP if parent else None
        layout = await area.split([copy], lambda _layout: True)
        try:
            await _write_layout(area.path / name / _LAYOUT, layout[0])
        except OSError as error:  # The volume must be able to leave a full pool. The stream has its own list.
            if error.errno != errno.ENOSPC:
                raise
        yield await streams.encode_header(copy, layout[0])
        for path, parent_path in await trio.to_thread.run_sync(staging.prepare_for_send, [copy], [base], layout):
            async with aclosing(streams.send(path, parent_path)) as blocks:
                async for block in blocks:
                    yield block

    async def receive(self, set_name: str, name: str, parent: str, chunks: AsyncIterator[bytes]) -> None:
        area = await self._created_area(set_name)
        nested = await streams.receive(chunks, area.path, name)
        await _complete(area.path / name, nested)

    async def size(self, set_name: str, name: str) -> int:
        parts = list(await trio.Path(self._area(set_name).path, name).glob(f"{_TOP}*"))
        if not parts:
            raise DriverError(f'The copy "{name}" is missing from storage pool "{self._pool.pool}"')
        return await space.taken_by(self._pool.mount_point, list(map(Path, parts)))

    async def mark_received(self, set_name: str, name: str) -> None:
        area = self._area(set_name)
        top = area.path / name / _TOP
        if await trio.Path(area.path, name, _LAYOUT).exists():
            nested = await _nested(area.path / name)
        elif await trio.to_thread.run_sync(_has_nested, top.parent):
            raise _incomplete(name)
        else:
            nested = list((await area.split([top], lambda _layout: True))[0])
        for path in (top, *(staging.extracted_path(top, subvolume) for subvolume in nested)):
            await trio.to_thread.run_sync(subvolumes.mark_received, path)
            await trio.to_thread.run_sync(subvolumes.make_read_only, path)  # A crash may have left it writable.
        await _complete(area.path / name, nested)

    async def rename(self, set_name: str, new: str) -> None:
        if (path := self._area(set_name).path).exists():
            await self.prune(new)
            await trio.to_thread.run_sync(subvolumes.rename, path, self._area(new).path)
            await fsutil.sync_directories(path.parent)

    async def promote(self, set_name: str, name: str, volume: Volume, *, accepts_any_size: bool = True) -> None:
        area = self._area(set_name)
        nested = await _nested(area.path / name)
        path = await self._pool.copy_volume(area.volume(Path(name, _TOP)), volume)
        parts = {subvolume: staging.extracted_path(area.path / name / _TOP, subvolume) for subvolume in nested}
        await trio.to_thread.run_sync(nesting.insert_nested, path, parts)

    @asynccontextmanager
    async def opened(self, set_name: str, name: str) -> AsyncIterator[Path]:
        clone = self._area(set_name).volume(Path(uuid.uuid4().hex, _TOP))
        await self.promote(set_name, name, clone)
        yield self._pool.path(clone)

    async def prune(self, set_name: str, kept: Collection[str] = ()) -> None:
        area = self._area(set_name)
        for copy in await trio.Path(area.path).glob("*"):
            if copy.name not in kept:
                await (copy / _LAYOUT).unlink(missing_ok=True)
                if kept:  # Otherwise, deleting the whole set at once is faster.
                    await fsutil.remove(Path(copy))
        if not kept and area.path.exists():
            await self._pool.delete_volume(area.volume())


def _has_all_changes(path: Path, source: int) -> bool:
    """Return whether the subvolume at a path is a snapshot of the open subvolume `source`, with all of its writes.

    After a power cut, btrfs replays the synced writes from its log without noting a change. So any later write to the
    source's tree counts, although a mere snapshot of the source is such a write too.
    """
    copy = subvolumes.identify(path)
    original = subvolumes.identify_open(source)
    return copy.parent == original.uuid and max(original.changed, subvolumes.last_commit(source)) <= copy.created


async def _complete(copy: Path, nested: Sequence[NestedSubvolume]) -> None:
    """Flush the copy in a directory to disk, and then mark it as complete."""
    unfinished = trio.Path(copy, f".{_LAYOUT}")
    await _write_layout(Path(unfinished), nested)
    await trio.to_thread.run_sync(subvolumes.sync, copy)
    await unfinished.rename(unfinished.with_name(_LAYOUT))
    await fsutil.sync_directories(copy)


async def _write_layout(file: Path, nested: Sequence[NestedSubvolume]) -> None:
    await trio.Path(file).write_text(json.dumps(nested) if nested else "")


def _has_nested(copy: Path) -> bool:
    return any(copy.glob(f"{_TOP}.*"))


async def _nested(copy: Path) -> list[NestedSubvolume]:
    return await trio.to_thread.run_sync(_read_layout, copy)


def _read_layout(copy: Path) -> list[NestedSubvolume]:
    text = (copy / _LAYOUT).read_text()
    if not (text or _has_nested(copy)):
        return []
    try:
        return [NestedSubvolume(*fields) for fields in json.loads(text)]
    except json.JSONDecodeError:  # The sender does not sync the list.
        raise _incomplete(copy.name) from None


def _incomplete(name: str) -> DriverError:
    return DriverError(f'The copy "{name}" was left incomplete by a crash or by a full pool')
