"""Two pools of one driver, and a volume with snapshots to copy between them."""

import os
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import rsync
from lxdnode.drivers.storage.base import BACKUP_YAML, Driver, Kind, Volume
from lxdnode.drivers.storage.registry import STREAM_FORMATS, find, replicas_of
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.drivers.storage.stream_format import Consumer, Subvolume
from lxdnode.node.storage.optimized_transfer import newest_common_snapshot
from tests.harness.requirements import require_zfs
from tests.harness.sample_volumes import C1

SHARED_SIZE = 8 << 20


@asynccontextmanager
async def replicating_pools(driver: str, directory: Path) -> AsyncIterator[list[Driver]]:
    """Yield two loop-backed btrfs or ZFS pools."""
    if driver == "zfs":
        require_zfs()
    created = []
    try:
        for name in ("lxdn-here", "lxdn-there"):
            (state := directory / name).mkdir()
            created.append(find(driver)(state, name, await find(driver)(state, name, {}).create()))
        yield created
    finally:
        for pool in created:
            await pool.delete()


def replicas(pool: Driver) -> Replicas:
    result = replicas_of(pool)
    assert result is not None
    return result


async def replicate(pools: list[Driver], volume: Volume, name: str, parent: str, limit: float = float("inf")) -> int:
    """Replicate a volume, cutting the stream off after `limit` bytes, and return the stream's size."""
    sender, receiver = map(replicas, pools)
    sizes = list[int]()

    async def counted(blocks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        async for block in blocks:
            if sum(sizes) > limit:
                raise DriverError("the connection broke")
            sizes.append(len(block))
            yield block

    await sender.capture("out", name, volume)
    async with aclosing(sender.send("out", name, parent)) as blocks, aclosing(counted(blocks)) as stream:
        await receiver.receive("in", name, parent, stream)
    return sum(sizes)


async def refresh(origin: Driver, pool: Driver, snapshots: Sequence[str], existing: Sequence[str]) -> int:
    """Refresh the container c1 in `pool` from that in `origin` with streams, and return their size.

    Args:
        snapshots: The source's snapshots, oldest first.
        existing: The copy's snapshots, which must include a common one. The others of `snapshots` are added.
    """

    def volume(snapshot: str) -> Volume:
        return Volume(Kind.SNAPSHOT, f"c1/{snapshot}") if snapshot else C1

    async def ids_in(driver: Driver, names: Sequence[str]) -> dict[str, str]:
        ids = await driver.snapshot_ids([volume(name) for name in names])
        return {name: ids[volume(name)] for name in names if volume(name) in ids}

    ids = await ids_in(origin, snapshots)
    common = newest_common_snapshot(ids, await ids_in(pool, existing))
    assert common, "no common snapshot"
    sources = {name: volume(name) for name in (*snapshots, "") if name not in existing}
    targets = sources | {"": volume("stage")}
    sender, receiver = (STREAM_FORMATS[side.stream_format](side, Path("/nonexistent")) for side in (origin, pool))
    sizes = list[int]()

    async def counted(blocks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        async for block in blocks:
            sizes.append(len(block))
            yield block

    async def fetch(_subvolume: Subvolume, consume: Consumer) -> None:
        async with aclosing(next(remaining).read()) as blocks, aclosing(counted(blocks)) as stream:
            await consume(stream)

    async def accept(_snapshot: str) -> None:
        pass

    async with sender.sending(sources, bool, base=volume(common[0]), keeps_ids=True) as streams:
        remaining = iter(streams)
        await receiver.receive(targets, [stream.subvolume for stream in streams], fetch, accept, volume(common[1]))
    for name in sources.keys() & ids.keys():
        await pool.keep_snapshot_id(targets[name], ids[name])
    await pool.restore_volume(targets[""], C1)
    await pool.delete_volume(targets[""])
    return sum(sizes)


async def create_history(pool: Driver, volumes: Sequence[Volume], size: int = SHARED_SIZE) -> None:
    """Create snapshots and then their volume. They share a file of `size` bytes, and differ in small files."""
    path = await pool.create_volume(volumes[-1])
    (path / "shared").write_bytes(os.urandom(size))
    (path / BACKUP_YAML).touch()
    for number, volume in enumerate(volumes):
        (path / "version").write_text(str(number))
        os.utime(path / "version", (1e9, 1e9))
        (path / f"only-{number}").touch()
        if volume.kind.is_snapshot:
            await pool.copy_volume(volumes[-1], volume)
            (path / f"only-{number}").unlink()


async def assert_same_files(origin: Driver, sources: Sequence[Volume], pool: Driver, copies: Sequence[Volume]) -> None:
    """Assert that each copy in `pool` has the files of its source in `origin`, with their contents and attributes."""
    for source, copy in zip(sources, copies, strict=True):
        async with origin.mounted(source) as expected, pool.mounted(copy) as files:
            assert await rsync.is_identical(expected, files), copy


@dataclass
class BusyGuest:
    """A `Freezer` for a guest that writes to the file `version` just before and just after it is frozen."""

    volume: Path
    disk = None

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[None]:
        (self.volume / "version").write_text("frozen")
        yield
        (self.volume / "version").write_text("too late")

    async def wait_stopped(self) -> None:
        await trio.sleep_forever()
