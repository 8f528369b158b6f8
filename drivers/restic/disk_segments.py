"""Store a disk as segments, so that a backup reads only those that have changed and is still complete by itself.

A snapshot has the directory `/disk`, with one file for each segment that has data, named after its offset in bytes. The
last segment is always there. restic takes a file's contents from the parent snapshot if its size and modification time
are the same, so an empty placeholder stands for each unchanged segment. A comparison with the parent then proves that
restic has not read one.

The other segments are copied to a stage, in rounds that each add to the previous snapshot. Rejected: a FUSE file system
that shows the disk as segments, which would need no space, but a process and a mount that a crash leaves behind.
"""

import os
import tarfile
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import BinaryIO

import trio

from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.restic.repository import Damaged, Incomplete, Progress, Repository, Summary
from lxdnode.drivers.storage import block_volume_files

TREE = "disk"
_SEGMENTS = 4096
"""The most segments of a disk, unless they have the maximum size. Each takes about 500 bytes in every snapshot."""
_MIN_SEGMENT = 256 << 10
_MAX_SEGMENT = 32 << 20
_MIN_ROUND = 1 << 30
_MAX_ROUNDS = 16
"""Limits the snapshots of one backup, each of which lists all segments so far."""
_INODE_BYTES = 16 << 10
"""The bytes of an ext4 file system for which it gets one inode."""
_BLOCK = 1 << 20


class ParentUnusable(DriverError):
    """The previous backup lacks segments that have not changed since. A backup of all of them will succeed."""

    def __init__(self) -> None:
        super().__init__(
            "The previous backup of the disk cannot be continued with an incremental backup, because parts of it are "
            "missing"
        )


def segment_size(size: int) -> int:
    """Return the bytes in a segment of a disk with `size` bytes. It is a power of two, as QEMU's bitmaps require."""
    return min(max(1 << ((size - 1) // _SEGMENTS).bit_length(), _MIN_SEGMENT), _MAX_SEGMENT)


def touched(size: int, extents: Iterable[range]) -> set[int]:
    """Return the offsets of a disk's segments that overlap some ranges of bytes."""
    step = segment_size(size)
    return {
        offset
        for extent in extents
        for offset in range(extent.start - extent.start % step, min(extent.stop, size), step)
    }


def extent(size: int, offset: int) -> range:
    """Return the bytes of a disk that belong to the segment at an offset."""
    return range(offset, min(offset + segment_size(size), size))


@dataclass(frozen=True)
class Parent:
    """A snapshot of a disk with `size` bytes. `times` has the Unix modification time of each segment, by offset."""

    id: str
    size: int
    times: Mapping[int, int]


@dataclass(frozen=True)
class Plan:
    """How to save a disk with `size` bytes.

    Attributes:
        parent: ID of the snapshot that has the segments in `kept`, or "".
        kept: The modification times of the unchanged segments, by offset.
        rounds: The offsets of the segments to read. There is at least one round.
        time: The modification time for those, which no segment of the parent has.
    """

    size: int
    parent: str
    kept: Mapping[int, int]
    rounds: Sequence[Sequence[int]]
    time: int

    @property
    def bytes_to_read(self) -> int:
        """The size of the segments in all rounds."""
        return sum(len(extent(self.size, offset)) for offsets in self.rounds for offset in offsets)

    @property
    def stage_size(self) -> int:
        """The bytes that the stage's file system needs."""
        files = len(self.kept) + sum(map(len, self.rounds))
        return block_volume_files.capacity_for(len(self.rounds[0]) * segment_size(self.size) + files * _INODE_BYTES)


def plan(
    size: int, data: Iterable[range], now: int, parent: Parent | None = None, changed: Collection[int] = ()
) -> Plan:
    """Decide which segments to read.

    Args:
        data: The ranges of the disk that are no holes.
        now: The Unix time.
        changed: The offsets of the segments that may differ from those of `parent`.

    Raises:
        ParentUnusable: The disk has been resized since `parent`.
    """
    wanted = touched(size, [*data, range(size - 1, size)])
    kept = {}
    if parent:
        if parent.size != size:
            raise ParentUnusable
        wanted = wanted.intersection(changed)
        kept = {offset: time for offset, time in parent.times.items() if offset not in changed}
        now = max(now, max(parent.times.values()) + 1)
    offsets = sorted(wanted)
    count = max(_MIN_ROUND // segment_size(size), -(-len(offsets) // _MAX_ROUNDS))
    rounds = [offsets[first : first + count] for first in range(0, len(offsets), count)]
    return Plan(size, parent.id if parent else "", kept, rounds or [[]], now)


async def read_parent(repository: Repository, tags: Sequence[str]) -> Parent:
    """Return the snapshot of a disk that has some tags.

    Raises:
        ParentUnusable: It does not exist, or is damaged.
    """
    with suppress(Damaged, ValueError):
        id, files = await repository.list_files(tags)
        segments = {int(file.name): file for file in files}
        last = max(segments)
        times = {offset: int(file.mtime.timestamp()) for offset, file in segments.items()}
        return Parent(id, last + segments[last].size, times)
    raise ParentUnusable


async def back_up(
    repository: Repository,
    volume: Path,
    planned: Plan,
    *,
    stage: Path,
    host: str,
    tags: Sequence[str],
    partial_tags: Sequence[str],
    progress: Progress,
) -> Summary:
    """Save the disk of a volume. After an error, a wrong snapshot may remain.

    Args:
        stage: An empty directory with `planned.stage_size` bytes.
        partial_tags: Instead of `tags`, for the snapshots of all rounds but the last.

    Raises:
        ParentUnusable: The repository has lost data of the parent.
    """
    parent = planned.parent
    kept = dict(planned.kept)
    total = planned.bytes_to_read
    unchanged = sum(len(extent(planned.size, offset)) for offset in kept)
    added = 0

    def show(processed: int, _total: int) -> None:
        progress(max(processed - unchanged, 0), total)

    for offsets in planned.rounds:
        await _fill_stage(volume, stage, planned, kept, offsets)
        own_tags = tags if offsets is planned.rounds[-1] else partial_tags
        try:
            summary = await repository.back_up({TREE: stage}, host, own_tags, (), show, parent=parent)
        except (Damaged, Incomplete):
            if not planned.parent:
                raise
            raise ParentUnusable from None
        placeholders = {f"/{TREE}/{_name(offset)}" for offset in kept}
        if placeholders and placeholders & await repository.modified(parent, summary.snapshot_id):
            raise ParentUnusable
        parent = summary.snapshot_id
        kept |= dict.fromkeys(offsets, planned.time)
        added += summary.data_added
    summary.data_added = added
    return summary


def _name(offset: int) -> str:
    return f"{offset:015}"


async def _fill_stage(volume: Path, stage: Path, planned: Plan, kept: Mapping[int, int], read: Sequence[int]) -> None:
    def write(disk: int) -> None:
        # The placeholders come first, because they free the space of the previous round.
        for offset, time in (*kept.items(), *dict.fromkeys(read, planned.time).items()):
            trio.from_thread.check_cancelled()
            segment = extent(planned.size, offset)
            with open(stage / _name(offset), "wb", buffering=0) as file:
                file.truncate(len(segment))
                if offset not in kept:
                    block_volume_files.copy_extent(disk, file.fileno(), segment, shift=-offset)
                os.utime(file.fileno(), (time, time))

    async with block_volume_files.opened(volume, os.O_RDONLY) as disk:
        try:
            await trio.to_thread.run_sync(write, disk)
        except OSError as error:
            raise DriverError(f"Failed to copy segments of the disk: {format_os_error(error)}") from None


async def restore(repository: Repository, tags: Sequence[str], volume: Path, size: int) -> None:
    """Create the disk of a volume, with `size` bytes, from the snapshot that has some tags."""
    if not 0 < size <= block_volume_files.MAX_SIZE:
        raise DriverError("The saved disk is empty or too large")
    reading, writing = os.pipe()
    failures: list[Exception] = []

    async def extract(archive: BinaryIO, disk: int) -> None:
        try:
            await trio.to_thread.run_sync(_extract, archive, disk, size)
        except (OSError, ValueError, tarfile.TarError) as error:
            failures.append(error)
        archive.close()

    with os.fdopen(reading, "rb", buffering=_BLOCK) as archive:
        pipe = trio.lowlevel.FdStream(writing)
        async with pipe, block_volume_files.opened(volume, os.O_RDWR | os.O_CREAT) as disk:
            try:
                async with trio.open_nursery() as nursery, pipe:
                    nursery.start_soon(extract, archive, disk)
                    with suppress(trio.BrokenResourceError):  # The reader has failed.
                        await repository.stream(tags, f"/{TREE}", pipe.send_all)
            except ExceptionGroup as group:
                raise group.exceptions[0] from None
            if failures and isinstance(failures[0], OSError):
                raise failures[0]
    if failures:
        raise DriverError(f"The saved disk is invalid: {failures[0]}")


def _extract(archive: BinaryIO, disk: int, size: int) -> None:
    """Write the segments in a tar stream to a new disk."""
    os.ftruncate(disk, size)
    end = 0
    with tarfile.open(fileobj=archive, mode="r|", bufsize=_BLOCK) as tar:
        for member in tar:
            if not member.isfile():
                continue
            offset = int(PurePath(member.name).name)
            if not end <= offset <= size - member.size:
                raise ValueError(f"segment {offset} is out of place")
            end = offset + member.size
            contents = tar.extractfile(member)
            assert contents is not None
            for position in range(offset, end, _BLOCK):
                block_volume_files.update(disk, position, contents.read(_BLOCK))
    if end != size:
        raise ValueError("its last segment is missing")
    while archive.read(_BLOCK):  # restic's status must not depend on whether its padding was read.
        pass
