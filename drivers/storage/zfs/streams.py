"""Transfer volumes between pools as `zfs send` streams.

Snapshots are chosen so that data shared between volumes is sent once and stays shared. A leading JSON line lists each
stream's dataset and its base stream. Both sides must trust each other.

ZFS sends increments only from an ancestor, so the origin snapshots of clones are included. Of those that lead to the
same volumes only the newest is sent, so the image stays behind.
"""

import json
import subprocess
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing

import msgspec
import trio

from lxdnode.drivers import command
from lxdnode.drivers.storage import tar_transfer
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.cli import dataset_of, zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets

TEMPORARY = ".streams-"
_RECEIVE = 'while [ $# != 0 ]; do zfs receive -u ${1:+-o "origin=$1"} "$2" || exit; shift 2; done'
"""Receives one snapshot after another. Arguments are pairs of clone origin (or "") and snapshot name."""
_TRAILER = b"\nquota "
"""Starts the trailer."""
_MAX_TRAILER = 256
"""Less than the last record of a ZFS stream, so that the content of a file is never taken for a trailer."""


def temporary_volume() -> Volume:
    """Return a new temporary volume name for use during a transfer. The next daemon process deletes leftovers."""
    return Volume(Kind.IMAGE, f"{TEMPORARY}{uuid.uuid4()}")


async def send(datasets: Datasets, names: Sequence[str]) -> AsyncGenerator[bytes, None]:
    """Stream a consistent point-in-time state of several datasets.

    Raises:
        DriverError: Sending failed, possibly after some blocks were yielded. This also happens if their origin is
            deleted meanwhile, which renames the shared snapshots.
    """
    async with datasets.temporary_snapshots(*names) as ends:
        steps = plan(ends, *await _lineage(datasets))
        numbers = {dataset_of(end): number for number, end in enumerate(ends)}
        sent: dict[str | None, int | None] = {None: None}
        for number, (snapshot, _base) in enumerate(steps):
            numbers.setdefault(dataset_of(snapshot), len(numbers))
            sent[snapshot] = number
        yield json.dumps([(numbers[dataset_of(snapshot)], sent[base]) for snapshot, base in steps]).encode() + b"\n"
        for snapshot, base in steps:
            args = ("zfs", "send", *(("-i", base) if base else ()), snapshot)
            async with command.running(*args, name=f"sending {snapshot}", stdout=subprocess.PIPE) as process:
                async for block in tar_transfer.blocks(process):
                    yield bytes(block)
        yield await trailer(ends[-1])


async def is_ancestor(datasets: Datasets, base: str, snapshot: str) -> bool:
    """Return whether `snapshot` can be sent as the difference from the snapshot `base`."""
    origins, created = await _lineage(datasets)
    fork = _ancestry(snapshot, origins, created).get(dataset_of(base))
    return fork is not None and base in created and created[base] <= created[fork]


async def _lineage(datasets: Datasets) -> tuple[dict[str, str], dict[str, int]]:
    """Return the origin of each dataset, and the creation transaction number of each snapshot."""
    listing = await zfs(
        "list", "-H", "-p", "-r", "-t", "filesystem,snapshot", "-o", "name,origin,createtxg", datasets.base
    )
    origins = {name: origin for name, origin, _moment in listing if "@" not in name}
    created = {name: int(moment) for name, _origin, moment in listing if "@" in name}
    return origins, created


def plan(ends: Sequence[str], origins: Mapping[str, str], created: Mapping[str, int]) -> list[tuple[str, str | None]]:
    """Choose which ZFS snapshots to send, so that data shared between volumes is transferred only once.

    Args:
        ends: Snapshots that must arrive. The newest common ancestor of each group of them is sent too.
        origins: The snapshot from which each dataset was cloned.
        created: The creation transaction number of each snapshot.

    Returns:
        (snapshot, incremental base) pairs in sending order. The base is None for a full stream.
    """
    ancestries = [_ancestry(end, origins, created) for end in ends]
    common: dict[frozenset[int], str] = {}
    for snapshot in sorted(
        {origin for ancestry in ancestries for origin in ancestry.values()}, key=created.__getitem__
    ):
        dataset, moment = dataset_of(snapshot), created[snapshot]
        users = frozenset(
            n for n, ancestry in enumerate(ancestries) if dataset in ancestry and moment <= created[ancestry[dataset]]
        )
        common[users] = snapshot
    steps = sorted(common.items(), key=lambda step: created[step[1]])
    return [
        (snapshot, next((base for others, base in reversed(steps[:number]) if others > users), None))
        for number, (users, snapshot) in enumerate(steps)
    ]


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


async def receive(datasets: Datasets, names: Sequence[str], chunks: AsyncIterator[bytes]) -> None:
    """Create datasets with the given names from the output of `send`.

    Raises:
        DriverError: Receiving failed. The caller must delete what was created.
    """
    head = b""
    async for chunk in chunks:
        head += chunk
        if b"\n" in head:
            break
    line, _, rest = head.partition(b"\n")
    steps = json.loads(line)
    spare = [str(temporary_volume().path) for _ in range(max(number for number, _base in steps) + 1 - len(names))]
    paths = [datasets.path(name) for name in (*names, *spare)]
    snapshots = [f"{paths[number]}@{uuid.uuid4().hex}" for number, _base in steps]
    args = []
    for snapshot, (number, base) in zip(snapshots, steps, strict=True):
        args += [snapshots[base] if base is not None and steps[base][0] != number else "", snapshot]
    try:
        async with command.running(
            *("bash", "-c", _RECEIVE, "receive", *args), name=f"receiving {paths[-1]}", stdin=subprocess.PIPE
        ) as process:
            quota = await feed(process, rest, chunks)
        await zfs("set", quota.assignment, *paths)
        await datasets.release_snapshots(snapshots)
    finally:
        with trio.CancelScope(shield=True):
            for name in spare:
                await datasets.delete(name)
