"""Places: subvolumes of a pool in which streams are made and received. No document knows them.

Owns that a place goes with its work, or at the next start, and to which subvolume each stream is the difference."""

import hashlib
import os
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import Driver, Kind, Still, Volume
from lxdnode.drivers.storage.btrfs import nesting, streams, subvolumes
from lxdnode.drivers.storage.btrfs.nesting import Inner, Layout
from lxdnode.drivers.undo import Undo

_ANY = ".streams-"
_OWN = f"{_ANY}{uuid.uuid4().hex}-"
"""What the names of places begin with, and those of this process."""
NEW, OLD = "new", "old"
"""The folders of a place: what is sent or received now, and what both ends have from before (`bases.py`). The
subvolumes in each are named by numbers from 0 on, and those that lay in them as `_beside` says."""


@dataclass(frozen=True)
class Place:
    """One place in a pool on btrfs. Methods raise DriverError."""

    pool: Driver
    name: str

    @property
    def path(self) -> Path:
        return self.pool.path(self.volume())

    def volume(self, inner: Path | str = "") -> Volume:
        """The place, or a subvolume in it, as its pool is told of it."""
        return Volume(Kind.IMAGE, str(Path(self.name, inner)))

    async def copy(self, volumes: Sequence[Volume], still: Still | None = None) -> list[Path]:
        """Copies of what some volumes have now. `still` is for the last of them: see `Driver.copy_volume`."""
        copies = [self.volume(f"{NEW}/{number}") for number in range(len(volumes))]
        await self.pool.copy_volumes(volumes, copies, still=still)
        return [self.pool.path(copy) for copy in copies]

    async def split(self, copies: Sequence[Path], fits: Callable[[Layout], bool]) -> Layout:
        """Takes the subvolumes out of these copies, as each needs a stream of its own. They become directories instead
        unless the receiver can be told of them (`fits`)."""
        layout = await trio.to_thread.run_sync(lambda: [list(nesting.find(copy)) for copy in copies])
        is_kept = not any(layout) or fits(layout)
        for copy in [copy for copy, inner in zip(copies, layout, strict=True) if inner]:
            if is_kept:
                await trio.to_thread.run_sync(nesting.take_out, copy, partial(_beside, copy))
            else:
                await self._flatten(copy)
        return layout if is_kept else [[] for _ in copies]

    async def _flatten(self, copy: Path) -> None:
        flat = await self.pool.create_volume(self.volume("flat"))
        await tree.fill(copy, flat)
        await tree.sync(flat)
        await trio.to_thread.run_sync(subvolumes.delete, copy)
        await trio.to_thread.run_sync(subvolumes.rename, flat, copy)  # It may wait: see `Dir.rename_volume`.

    async def send(self, volumes: Sequence[Volume], *, flat: bool = False) -> AsyncGenerator[bytes, None]:
        """See `Sender.send`. What is in the folder `OLD` is not sent again. `flat`: for a receiver that knows no
        subvolumes in volumes."""
        copies = await self.copy(volumes)
        layout = await self.split(copies, lambda _layout: not flat)
        bases = await trio.to_thread.run_sync(self._bases, volumes, copies)
        if any(layout):
            yield streams.announce(layout)
        for path, base in await trio.to_thread.run_sync(seal, copies, bases, layout):
            async with aclosing(streams.send(path, base)) as blocks:  # Nothing that is being sent can be removed.
                async for block in blocks:
                    yield block

    def _bases(self, volumes: Sequence[Volume], copies: Sequence[Path]) -> list[Path | None]:
        """What is closest to each copy. For a snapshot that came with the last move, that is what it was made of. Newer
        snapshots and the container follow each other, beginning at the container as it came."""
        old = sorted((one for one in (self.path / OLD).glob("*") if not one.suffix), key=lambda path: int(path.name))
        of_snapshots = {subvolumes.identify(path).uuid: path for path in old[:-1]}
        bases, newest = list[Path | None](), old[-1] if old else None
        for volume, copy in zip(volumes, copies, strict=True):
            own = of_snapshots.get(subvolumes.identify(self.pool.path(volume)).parent)
            bases.append(own or newest)
            newest = newest if own else copy
        return bases

    async def receive(self, volumes: Sequence[Volume], chunks: AsyncIterator[bytes]) -> None:
        """See `Sender.receive`. No volume is left when it fails."""
        for base in list((self.path / OLD).glob("*")):
            await trio.to_thread.run_sync(subvolumes.mark_received, base)
        received, layout = await streams.receive(chunks, self.path, NEW, len(volumes))
        await self.pool.copy_volumes([self.volume(path) for path in received], volumes)
        async with Undo() as undo:
            undo.add("remove what was received", self.pool.delete_volumes, volumes)
            for volume, path, inner in zip(volumes, received, layout, strict=False):
                parts = {one: _beside(self.path / path, one) for one in inner}
                await trio.to_thread.run_sync(nesting.put_in, self.pool.path(volume), parts)


def _beside(volume: Path, inner: Inner) -> Path:
    """Where a subvolume is while it is out of its volume. Nobody else chooses that name."""
    return volume.with_name(f"{volume.name}.{hashlib.sha256(os.fsencode(inner.path)).hexdigest()}")


def seal(
    paths: Sequence[Path], bases: Sequence[Path | None] = (), layout: Layout = ()
) -> list[tuple[Path, Path | None]]:
    """Makes subvolumes read-only, as they must be to be sent. Returns each with its base, by default the one before it.
    After each come those that `Place.split` took out of it, with what lay at the same path in its base.

    A base of another origin is left out, such as one that was copied file by file: the kernel would take files with the
    same number for the same. DriverError. Waits for the disk."""
    pairs = list[tuple[Path, Path | None]]()
    for path, base, inner in zip(paths, bases or [None, *paths], layout or [()] * len(paths), strict=False):
        pairs += [(path, base), *((_beside(path, one), base and _beside(base, one)) for one in inner)]
    for path, _base in pairs:
        subvolumes.seal(path)
    return [(path, base if base and _is_akin(base, path) else None) for path, base in pairs]


def _is_akin(base: Path, path: Path) -> bool:
    return base.exists() and subvolumes.born(base) == subvolumes.born(path)


@asynccontextmanager
async def made(pool: Driver, of: Path | None = None) -> AsyncIterator[Place]:
    """A place during the block. It is empty, or it is the subvolume `of`, which loses its name before any other task
    runs. DriverError."""
    place = Place(pool, f"{_OWN}{uuid.uuid4().hex}")
    try:
        if of is None:
            await pool.create_volume(place.volume())
        else:
            subvolumes.rename(of, place.path)
        yield place
    finally:
        with trio.CancelScope(shield=True):
            await pool.delete_volume(place.volume())


def named(pool: Driver, beginning: str) -> list[Place]:
    """The places of a pool whose names begin so."""
    return [Place(pool, path.name) for path in pool.path(Volume(Kind.IMAGE, "")).glob(f"{beginning}*")]


async def tidy(pool: Driver) -> None:
    """Removes the places that a daemon which died has left. DriverError."""
    for place in named(pool, _ANY):
        if not place.name.startswith(_OWN):
            await pool.delete_volume(place.volume())
