"""Temporary staging subvolumes in which btrfs send streams are prepared and received.

They have no database record, and are deleted when their transfer ends or at the next daemon start. This module also
chooses the parent of each incremental stream.
"""

import hashlib
import os
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Freezer, Kind, Volume
from lxdnode.drivers.storage.btrfs import nesting, subvolumes
from lxdnode.drivers.storage.btrfs.nesting import Layout, NestedSubvolume

_PREFIX = ".streams-"
_OWN_PREFIX = f"{_PREFIX}{uuid.uuid4().hex}-"
"""Name prefixes of all staging subvolumes, and of those of this process."""
_COPIES = "new"
"""Directory in a staging subvolume. Its subvolumes are numbered from 0, and nested ones named by `extracted_path`."""


@dataclass(frozen=True)
class StagingArea:
    """A staging subvolume in a btrfs pool. Methods raise `DriverError` on failure."""

    pool: Driver
    name: str

    @property
    def path(self) -> Path:
        return self.pool.path(self.volume())

    def volume(self, inner: Path | str = "") -> Volume:
        """Return the staging subvolume, or a subvolume in it, as a `Volume` of its pool."""
        return Volume(Kind.IMAGE, str(Path(self.name, inner)))

    async def copy(self, volumes: Sequence[Volume], freezer: Freezer | None = None) -> list[Path]:
        """Copy volumes into the staging subvolume and return the copies' paths.

        Args:
            freezer: Freezes the running container while the last volume is copied.
        """
        copies = [self.volume(f"{_COPIES}/{number}") for number in range(len(volumes))]
        await self.pool.copy_volumes(volumes, copies, freezer=freezer)
        return [self.pool.path(copy) for copy in copies]

    async def split(self, copies: Sequence[Path], fits: Callable[[Layout], bool]) -> Layout:
        """Move nested subvolumes out of staged volume copies, because each needs its own send stream.

        Args:
            fits: Returns whether the receiver can handle the given nested subvolumes. If not, they become plain
                directories instead.

        Returns:
            For each copy, the nested subvolumes that were moved out.
        """
        layout = await trio.to_thread.run_sync(lambda: [list(nesting.find(copy)) for copy in copies])
        is_kept = not any(layout) or fits(layout)
        for copy in [copy for copy, inner in zip(copies, layout, strict=True) if inner]:
            if is_kept:
                await trio.to_thread.run_sync(nesting.extract_nested, copy, partial(extracted_path, copy))
            else:
                await self._flatten(copy)
        return layout if is_kept else [[] for _ in copies]

    async def _flatten(self, copy: Path) -> None:
        flat = await self.pool.create_volume(self.volume("flat"))
        await fsutil.copy_into_empty(copy, flat)
        await fsutil.sync(flat)
        await trio.to_thread.run_sync(subvolumes.delete, copy)
        await trio.to_thread.run_sync(subvolumes.rename, flat, copy)  # A rename can block; see `Dir.rename_volume`.


def extracted_path(volume: Path, inner: NestedSubvolume) -> Path:
    """Return the path at which a nested subvolume is stored after being moved out of its volume.

    The name is a hash, so that users cannot choose it.
    """
    return volume.with_name(f"{volume.name}.{hashlib.sha256(os.fsencode(inner.path)).hexdigest()}")


def prepare_for_send(
    paths: Sequence[Path], bases: Sequence[Path | None] = (), layout: Layout = ()
) -> list[tuple[Path, Path | None]]:
    """Make subvolumes read-only for sending, and pair each with its send parent. Blocks on the disk.

    The parent defaults to the previous subvolume. Each is followed by its nested subvolumes, whose parents are those at
    the same path in its own parent. An unrelated parent, such as a file-by-file copy, is dropped, because the kernel
    would treat equal inode numbers as the same file.
    """
    pairs = list[tuple[Path, Path | None]]()
    for path, base, inner in zip(paths, bases or [None, *paths], layout or [()] * len(paths), strict=False):
        pairs += [
            (path, base),
            *((extracted_path(path, subvolume), base and extracted_path(base, subvolume)) for subvolume in inner),
        ]
    for path, _base in pairs:
        subvolumes.make_read_only(path)
    return [(path, base if base and _has_same_origin(base, path) else None) for path, base in pairs]


def _has_same_origin(base: Path, path: Path) -> bool:
    return base.exists() and subvolumes.birth_time(base) == subvolumes.birth_time(path)


@asynccontextmanager
async def staging_area(pool: Driver) -> AsyncIterator[StagingArea]:
    """Yield a staging subvolume that is deleted after the `async with` block."""
    area = StagingArea(pool, f"{_OWN_PREFIX}{uuid.uuid4().hex}")
    try:
        await pool.create_volume(area.volume())
        yield area
    finally:
        with trio.CancelScope(shield=True):
            await pool.delete_volume(area.volume())


def with_prefix(pool: Driver, prefix: str) -> list[StagingArea]:
    """Return a pool's staging subvolumes whose names start with a prefix."""
    return [StagingArea(pool, path.name) for path in pool.path(Volume(Kind.IMAGE, "")).glob(f"{prefix}*")]


async def delete_stale(pool: Driver) -> None:
    """Delete the staging subvolumes that a previous daemon process left behind."""
    for area in with_prefix(pool, _PREFIX):
        if not area.name.startswith(_OWN_PREFIX):
            await pool.delete_volume(area.volume())
