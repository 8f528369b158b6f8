"""Find the bases of incremental `zfs send` streams, and carry a dataset's quota at the end of a stream.

ZFS sends increments only from an ancestor: an older snapshot of the same dataset, or in its chain of origins.
"""

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing

import msgspec
import trio

from lxdnode.drivers.storage import tar_transfer
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.cli import dataset_of, zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets

TEMPORARY = ".streams-"
_TRAILER = b"\nquota "
"""Starts the trailer."""
_MAX_TRAILER = 256
"""Less than the last record of a ZFS stream, so that the content of a file is never taken for a trailer."""


def temporary_volume() -> Volume:
    """Return a new temporary volume name for use during a transfer. The next daemon process deletes leftovers."""
    return Volume(Kind.IMAGE, f"{TEMPORARY}{uuid.uuid4()}")


async def is_ancestor(datasets: Datasets, base: str, snapshot: str) -> bool:
    """Return whether `snapshot` can be sent as the difference from the snapshot `base`."""
    return await common_ancestor(datasets, base, snapshot) == base


async def common_ancestor(datasets: Datasets, first: str, second: str) -> str:
    """Return the newest snapshot that two snapshots descend from, which can be either of them, or ""."""
    origins, created = await _lineage(datasets)
    others = _ancestry(second, origins, created)
    for dataset, snapshot in _ancestry(first, origins, created).items():
        if dataset in others:
            return min(snapshot, others[dataset], key=created.__getitem__)
    return ""


async def _lineage(datasets: Datasets) -> tuple[dict[str, str], dict[str, int]]:
    """Return the origin of each dataset, and the creation transaction number of each snapshot."""
    listing = await zfs(
        "list", "-H", "-p", "-r", "-t", "filesystem,snapshot", "-o", "name,origin,createtxg", datasets.base
    )
    origins = {name: origin for name, origin, _moment in listing if "@" not in name}
    created = {name: int(moment) for name, _origin, moment in listing if "@" in name}
    return origins, created


def _ancestry(end: str, origins: Mapping[str, str], created: Mapping[str, int]) -> dict[str, str]:
    """Map each dataset in a snapshot's chain of clone origins to the snapshot that it descends from there.

    The result starts with the snapshot `end` itself and goes back in time.
    """
    ancestry = {}
    while end in created:  # Stop at origins outside the pool.
        ancestry[dataset_of(end)] = end
        end = origins[dataset_of(end)]
    return ancestry


async def trailer(snapshot: str) -> bytes:
    """Return the end of a transfer, which tells the receiver how to compute the quota of a snapshot's dataset."""
    return _TRAILER + msgspec.json.encode((await quotas.read(snapshot)).for_copy())


async def feed(process: trio.Process, first: bytes, chunks: AsyncIterator[bytes]) -> quotas.Quota:
    """Write `first` and `chunks` to `zfs receive`, and return the content of their `trailer`."""
    tail = first[-_MAX_TRAILER:]

    async def watched() -> AsyncGenerator[bytes, None]:
        nonlocal tail
        yield first
        async for chunk in chunks:
            tail = (tail + chunk[-_MAX_TRAILER:])[-_MAX_TRAILER:]
            yield chunk

    async with aclosing(watched()) as stream:
        await tar_transfer.feed(process, stream)
        if await process.wait() == 0:
            async for _chunk in stream:  # `zfs receive` does not wait for the trailer.
                pass
    return quotas.decode(tail.partition(_TRAILER)[2]) or quotas.Quota()
