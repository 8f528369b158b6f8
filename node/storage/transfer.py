"""Receive the files of a volume and its snapshots, from a local pool, a member, another server or a tarball.

There is one pass per snapshot, oldest first, and a last one for the volume. Each pass updates the same volume, called
the stage, which is then validated and cloned. Unchanged files are therefore sent once, and stored once if the pool can
clone. Native send streams have the same effect between pools of one driver (`optimized_transfer.py` and
`native_copy.py`).

Passes compare contents, because a changed file of a reproducible build can keep its size and time. tar and LXD cannot
do that, so they fill a temporary volume, from which the changes are copied.
"""

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import block_volume_files, fsutil, native_copy
from lxdnode.drivers.storage.base import SCRATCH, Driver, Freezer, Kind, Volume
from lxdnode.drivers.storage.keys import QUOTA_DRIVERS
from lxdnode.drivers.storage.refresh import Stage, Transfer
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.machinery.tasks import Wakeup
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.records.instances import Snapshot
from lxdnode.node.records.storage import VolumeSnapshot
from lxdnode.node.storage import deletions
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.disk_limits import TRANSFER_QUOTA_FACTOR

S = TypeVar("S", Snapshot, VolumeSnapshot)
Validate = Callable[[Path, str], Awaitable[None]]
"""A function that checks and syncs the received files of a volume or snapshot, and raises to reject them.

It gets the path of the files, and the snapshot's name or "" for the volume itself.
"""
_TIME_RESOLUTION = 2e-6
"""Seconds by which a time may be rounded in migrations and backups."""
_OWN_SCRATCH = f"{SCRATCH}{uuid.uuid4().hex[:8]}-"
"""Prefix of the temporary volumes of this daemon process."""
_abandoned: set[str] = set()
"""The names of those temporary volumes whose deletion has failed."""
cleanup_due = Wakeup()
"""Set when a temporary volume has been left behind, so that `delete_stale` should run."""


class Source(Protocol):
    """Where the files of a volume and its snapshots come from."""

    @property
    def is_incremental(self) -> bool:
        """Whether the source can send each snapshot as changes to the previous snapshot's files, instead of in full."""

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        """Fill the working volume `stage` with the files of a snapshot, or of the volume if `snapshot` is ""."""


async def _sync(path: Path, snapshot: str) -> None:
    await fsutil.sync(path)


@dataclass(frozen=True)
class Receiver:
    """Creates volumes in the pool `driver` from a source. Methods raise DriverError, or what the source raises.

    Attributes:
        sizes: For each pass that gets a new quota, the bytes that the pass may transfer, or 0 for no limit. The keys
            are snapshot names, and "" for the volume itself. The caller sets the volume's final quota.
    """

    driver: Driver
    source: Source
    validate: Validate = _sync
    sizes: Mapping[str, int] = field(default_factory=dict)

    async def receive(self, parts: Mapping[str, Volume], base: Volume | None = None) -> None:
        """Create a volume and its snapshots, either all of them or none.

        Args:
            parts: The snapshots by name, oldest first, and then the volume under "".
            base: A volume in this pool with an earlier version of the files. It needs an incremental source.
        """
        driver = self.driver
        volume = parts[""]
        previous = base
        exists = base is not None
        async with Rollback() as undo:
            if base:
                await driver.copy_volume(base, volume)
                undo.add(f"delete {volume}", deletions.delete_volume, driver, volume, Scratch())
            for name, part in parts.items():
                target = part if base is None and self._is_stored_apart(part, volume) else volume
                if target == volume and exists:
                    if part == volume and base is None:
                        await driver.exempt_snapshots(volume)
                    await self._update(volume, name)
                else:
                    await driver.create_volume(target)
                    undo.add(f"delete {target}", deletions.delete_volume, driver, target, Scratch())
                    await self.run_pass(_EmptyStage(driver, target, previous), name)
                    exists |= target == volume
                if target != part:
                    await driver.copy_volume(volume, part)
                    undo.add(f"delete {part}", deletions.delete_volume, driver, part, Scratch())
                previous = target

    async def run_pass(self, stage: Stage, snapshot: str) -> None:
        """Receive the files of a snapshot into the working volume `stage`, and validate them.

        If `snapshot` is "", the files of the volume itself are received.
        """
        await self._set_quota(stage.volume, snapshot)
        await self.source.transfer(stage, snapshot)
        async with self.driver.mounted(stage.volume) as path:
            await self.validate(path, snapshot)

    def _is_stored_apart(self, snapshot: Volume, volume: Volume) -> bool:
        """Return whether a snapshot is filled directly: it may not fit into the volume's device, or would not gain."""
        if (volume.is_block or has_fixed_sizes(self.driver)) and size_of(snapshot) > size_of(volume):
            return True
        return not (self.source.is_incremental or self.driver.capabilities.optimized_images)

    async def _update(self, volume: Volume, snapshot: str) -> None:
        """Run a pass over earlier files. A source that would rewrite them all fills a temporary volume instead."""
        driver = self.driver
        stage = Stage(driver, volume, volume)
        if self.source.is_incremental:
            await self.run_pass(stage, snapshot)
            return
        async with scratch_volume(driver, volume) as scratch:
            await self._set_quota(scratch, snapshot)
            await self.source.transfer(_EmptyStage(driver, scratch, volume), snapshot)
            changes = LocalSource(driver, {snapshot: scratch}, in_place=updates_in_place(driver))
            await replace(self, source=changes).run_pass(stage, snapshot)

    async def _set_quota(self, volume: Volume, snapshot: str) -> None:
        if (size := self.sizes.get(snapshot)) is None:
            return
        used = await self.driver.usage(volume)  # The previous snapshot may be much larger than `size`.
        # If it had no quota, btrfs may not have begun its accounting. `exceeds` starts that and waits for it.
        if used is None and size and 0 in self.sizes.values() and await self.driver.exceeds(volume, size):
            used = await self.driver.usage(volume)
        await self.driver.set_quota(volume, size and max(TRANSFER_QUOTA_FACTOR * size, (used or 0) + size))


class _EmptyStage(Stage):
    """A new volume as a stage. `basis` is another volume, whose data rsync does not have to send again."""

    def __init__(self, driver: Driver, volume: Volume, basis: Volume | None) -> None:
        super().__init__(driver, volume, volume)
        self._basis = basis

    async def update(self, transfer: Transfer, *, is_repeated: bool = False) -> None:
        mounted = self.driver.mounted
        async with mounted(self.volume) as path, mounted(self._basis) if self._basis else nullcontext() as basis:
            await transfer(Destination(path, basis=basis))


@dataclass(frozen=True)
class LocalSource:
    """A source for a transfer that reads a volume and its snapshots from the pool `driver` on this member.

    Attributes:
        parts: The snapshots by name, and the volume under "".
        freezer: Freezes the instance that runs on the volume, for a second pass over its files.
        in_place: See `updates_in_place`.
    """

    driver: Driver
    parts: Mapping[str, Volume]
    freezer: Freezer | None = None
    in_place: bool = False
    is_incremental = True

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        if stage.volume.is_block:
            async with self.driver.disk(self.parts[snapshot]) as disk:
                await stage.driver.copy_disk(stage.volume, disk)
            return
        freezer = None if snapshot else self.freezer
        limit = self.driver.config.get("rsync.bwlimit", "")
        async with self.driver.mounted(self.parts[snapshot]) as path:
            copy_changes = partial(fsutil.copy_changes, path, limit=limit, in_place=self.in_place)
            if isinstance(stage, _EmptyStage):
                await stage.update(lambda to: fsutil.copy_into_empty(path, to.volume, limit=limit, freezer=freezer))
            elif freezer:
                await self._copy_running(stage, path, copy_changes, freezer)
            else:
                await stage.update(copy_changes)

    async def _copy_running(
        self, stage: Stage, path: Path, copy: Callable[..., Awaitable[None]], freezer: Freezer
    ) -> None:
        # The second pass finishes the copy or reports the error. The instance can hang the first with a FIFO.
        with suppress(DriverError):
            await run_until(partial(stage.update, copy), freezer.wait_stopped)
        await stage.update(partial(while_frozen, freezer, copy))


@dataclass(frozen=True)
class TarballSource:
    """A source for a transfer that reads a volume and its snapshots from a backup tarball of plain files.

    `unpack` extracts the named snapshot, or the volume, into an empty directory.
    """

    unpack: Callable[[str, Path], Awaitable[None]]
    is_incremental = False

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        await stage.update(lambda destination: self.unpack(snapshot, destination.volume))


async def keep_disk_attribute(driver: Driver, present: Volume, staged: Volume) -> None:
    """Give a newly received disk (`staged`) the btrfs copy-on-write setting of the disk that it will replace.

    On failure, the caller must discard `staged`.
    """
    try:
        async with driver.mounted(present) as path:
            await block_volume_files.current_size(path)  # It must exist.
            in_place = await block_volume_files.is_in_place(path)
    except DriverError:  # That may be why it is being replaced.
        return
    async with driver.mounted(staged) as path:
        await block_volume_files.set_in_place(path, in_place)


async def while_frozen(freezer: Freezer, transfer: Transfer, destination: Destination) -> None:
    """Run a transfer while its source instance is frozen."""
    async with freezer():
        await transfer(destination)


async def copy(
    driver: Driver,
    origin: Driver,
    sources: Sequence[Volume],
    targets: Sequence[Volume],
    *,
    freezer: Freezer | None = None,
    base: Volume | None = None,
) -> None:
    """Copy snapshots, oldest first, and then their volume from the pool `origin` to the pool `driver`.

    Args:
        freezer: Freezes the instance that runs on the volume.
        base: A volume in `driver` with an earlier version of the files.

    Raises:
        DriverError: The copy failed. No target remains.
    """
    if origin.mount_point == driver.mount_point or (base is None and driver.shares_storage_with(origin)):
        await driver.copy_volumes(sources, targets, origin=origin, freezer=freezer)
    elif base is None and native_copy.is_possible(driver, origin):
        await native_copy.copy(driver, origin, sources, targets, freezer)
    elif base is None and origin.is_shared and driver.is_shared:
        # The clone shows one moment of a volume that is in use, so no instance is frozen while the files are read.
        async with _cloned(origin, sources[-1], freezer) as clone:
            await _copy_files(driver, origin, [*sources[:-1], clone], targets, None, None)
    else:
        await _copy_files(driver, origin, sources, targets, freezer, base)


async def _copy_files(
    driver: Driver,
    origin: Driver,
    sources: Sequence[Volume],
    targets: Sequence[Volume],
    freezer: Freezer | None,
    base: Volume | None,
) -> None:
    """Like `copy`, but file by file. If the target pool can clone, the snapshots and the volume share their data."""
    has_common_data = base is not None or len(sources) > 1
    if not (has_common_data and driver.capabilities.optimized_images):
        await driver.copy_volumes(sources, targets, origin=origin, freezer=freezer)
        return
    originals = {snapshot.name: snapshot for snapshot in sources[:-1]} | {"": sources[-1]}
    parts = {
        name: await driver.sized_for_copy(target, original, origin)
        for (name, original), target in zip(originals.items(), targets, strict=True)
    }
    if has_fixed_sizes(driver) and max(map(size_of, parts.values())) > size_of(base or parts[""]):
        base = None  # A clone of its device may be too small.
    # A clone can inherit the quota of `base`, which leaves no room for two versions of a file.
    sizes = {next(iter(parts)): 0} if base and driver.name in QUOTA_DRIVERS else {}
    source = LocalSource(origin, originals, freezer, updates_in_place(driver))
    await Receiver(driver, source, sizes=sizes).receive(parts, base)


def has_fixed_sizes(driver: Driver) -> bool:
    """Return whether a pool's volumes are block devices of a fixed size, which a transfer can overflow.

    That can happen even if files are updated in place. Only a local copy can then be repeated, so an instance from
    another host is first received into a temporary volume.
    """
    return driver.name not in QUOTA_DRIVERS


def updates_in_place(driver: Driver) -> bool:
    """Return whether a transfer into a pool must overwrite a changed file, instead of writing a new file next to it.

    A block device may have no room for both, and ZFS would count both towards the quota. Files are not overwritten on
    btrfs, because it counts a partly overwritten extent in full.
    """
    return has_fixed_sizes(driver) or driver.capabilities.restore_deletes_newer


def size_of(volume: Volume) -> int:
    """Return the `size` in a volume's configuration in bytes, or 0."""
    return parse_size(volume.config.get("size", ""))


@asynccontextmanager
async def scratch_volume(driver: Driver, like: Volume) -> AsyncIterator[Volume]:
    """Yield an empty temporary volume. As an image volume, it is never listed as an orphan."""
    scratch = Volume(Kind.IMAGE, f"{_OWN_SCRATCH}{uuid.uuid4().hex}", like.config)
    try:
        await driver.create_volume(scratch)
        async with driver.mounted(scratch) as path:
            await trio.Path(path).chmod(0o711)  # The mode is passed on, and an instance's tarball does not set it.
        yield scratch
    finally:
        await _delete_temporary(driver, scratch)


@asynccontextmanager
async def temporary_clone(driver: Driver, volume: Volume, freezer: Freezer | None) -> AsyncIterator[Path]:
    """Yield the path of a temporary copy of a volume, in the same pool.

    `freezer` freezes the instance that uses the volume while needed, so that the copy is consistent.
    """
    async with _cloned(driver, volume, freezer) as clone, driver.mounted(clone) as path:
        yield path


@asynccontextmanager
async def _cloned(driver: Driver, volume: Volume, freezer: Freezer | None) -> AsyncIterator[Volume]:
    clone = Volume(Kind.IMAGE, f"{_OWN_SCRATCH}{uuid.uuid4().hex}")
    try:
        await driver.copy_volume(volume, clone, freezer=freezer)
        yield clone
    finally:
        await _delete_temporary(driver, clone)


async def _delete_temporary(driver: Driver, volume: Volume) -> None:
    """Delete a temporary volume. A failure is left to `delete_stale`, because the caller's work has not suffered."""
    with trio.CancelScope(shield=True):
        try:
            await deletions.delete_volume(driver, volume, Scratch())
        except (DriverError, OSError):
            _abandoned.add(volume.name)
            cleanup_due.set()


async def delete_stale(driver: Driver) -> None:
    """Delete the temporary volumes in a pool that a previous daemon process or a failed deletion has left."""
    for path in await trio.Path(driver.path(Volume(Kind.IMAGE, ""))).glob(f"{SCRATCH}*"):
        if not path.name.startswith(_OWN_SCRATCH) or path.name in _abandoned:
            await deletions.delete_volume(driver, Volume(Kind.IMAGE, path.name), Scratch())
            _abandoned.discard(path.name)
    await native_copy.delete_stale(driver)


def compare_snapshots(
    offered: Sequence[S], existing: Mapping[str, S], *, exclude_older: bool, by_name: bool = False
) -> tuple[list[S], list[str]]:
    """Decide which snapshots a refresh transfers, and which it deletes.

    Snapshots are matched by name and creation time, because names such as `snap0` are reused.

    Args:
        offered: The source's snapshots, oldest first.
        existing: The target's snapshots, by ID.
        exclude_older: Leave out the snapshots before the newest one that the target has too.
        by_name: Ignore the times.

    Returns:
        The offered snapshots to transfer, and the IDs of the existing ones that the source does not have.
    """
    ids = {snapshot.name: id for id, snapshot in existing.items()}
    missing: list[S] = []
    kept = set()
    for snapshot in offered:
        id = ids.get(snapshot.name)
        if id and (by_name or _is_same_time(snapshot.created_at, existing[id].created_at)):
            kept.add(id)
            if exclude_older:
                missing.clear()
        else:
            missing.append(snapshot)
    return missing, [id for id in existing if id not in kept]


def _is_same_time(first: float, second: float) -> bool:
    """Return whether two Unix times are equal, as far as both are known.

    A copy inherits the schedule of its source, and takes its own snapshots with the same names in the same second. So
    the fraction counts, unless a transfer from LXD has dropped it.
    """
    if first % 1 and second % 1:
        return abs(first - second) < _TIME_RESOLUTION
    return int(first) == int(second)
