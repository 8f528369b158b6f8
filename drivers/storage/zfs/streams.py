"""Volumes as streams of `zfs send`: members send them to each other.

Owns which snapshots are sent, so that what volumes have in common goes once and stays so. A first line says which
dataset each stream is for, and to which one before it that is the difference. Both sides trust each other."""

import json
import subprocess
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence

import trio

from lxdnode.drivers import command
from lxdnode.drivers.storage import stream
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs.datasets import Datasets, zfs

_RECEIVE = 'while [ $# != 0 ]; do zfs receive -u ${1:+-o "origin=$1"} "$2" || exit; shift 2; done'
"""Makes one snapshot after the other: each has before it the one that it is a clone of, or nothing."""


def spare_volume() -> Volume:
    """A new name for what is needed while streams are made or received. The next daemon removes what is left so."""
    return Volume(Kind.IMAGE, f".streams-{uuid.uuid4()}")


async def send(datasets: Datasets, names: Sequence[str]) -> AsyncGenerator[bytes, None]:
    """Some datasets as they are at one moment. DriverError, perhaps after many blocks; also when one is removed
    meanwhile from which these were copied, since what they share gets another name then."""
    async with datasets.frozen(*names) as ends:
        steps = await _plan(datasets, ends)
        numbers = {_dataset(end): number for number, end in enumerate(ends)}
        sent: dict[str | None, int | None] = {None: None}
        for number, (snapshot, _base) in enumerate(steps):
            numbers.setdefault(_dataset(snapshot), len(numbers))
            sent[snapshot] = number
        yield json.dumps([(numbers[_dataset(snapshot)], sent[base]) for snapshot, base in steps]).encode() + b"\n"
        for snapshot, base in steps:
            words = ("zfs", "send", *(("-i", base) if base else ()), snapshot)
            async with command.running(*words, name=f"sending {snapshot}", stdout=subprocess.PIPE) as process:
                async for block in stream.blocks(process):
                    yield bytes(block)


async def _plan(datasets: Datasets, ends: Sequence[str]) -> list[tuple[str, str | None]]:
    found = await zfs(
        "list", "-H", "-p", "-r", "-t", "filesystem,snapshot", "-o", "name,origin,createtxg", datasets.base
    )
    origins = {name: origin for name, origin, _moment in found if "@" not in name}
    moments = {name: int(moment) for name, _origin, moment in found if "@" in name}
    return plan(ends, origins, moments)


def plan(ends: Sequence[str], origins: Mapping[str, str], moments: Mapping[str, int]) -> list[tuple[str, str | None]]:
    """The snapshots that are sent for those in `ends`, each with the one to which it is told as a difference, if any:
    `ends`, and of what some of them come from the newest snapshot that is common to just these.

    `origins`: the snapshot from which each dataset was cloned. `moments`: that of each snapshot, as a number."""
    ways = [_way(end, origins, moments) for end in ends]
    common: dict[frozenset[int], str] = {}
    for snapshot in sorted({one for way in ways for one in way.values()}, key=moments.__getitem__):
        dataset, moment = _dataset(snapshot), moments[snapshot]
        users = frozenset(n for n, way in enumerate(ways) if dataset in way and moment <= moments[way[dataset]])
        common[users] = snapshot
    steps = sorted(common.items(), key=lambda step: moments[step[1]])
    return [
        (snapshot, next((base for others, base in reversed(steps[:number]) if others > users), None))
        for number, (users, snapshot) in enumerate(steps)
    ]


def _way(end: str, origins: Mapping[str, str], moments: Mapping[str, int]) -> dict[str, str]:
    """How a snapshot came to be: by datasets, the newest first, the last snapshot of each that it has all of."""
    way = {}
    while end in moments:  # What lies outside of the pool is not ours to send.
        way[_dataset(end)] = end
        end = origins[_dataset(end)]
    return way


def _dataset(snapshot: str) -> str:
    return snapshot.partition("@")[0]


async def receive(datasets: Datasets, names: Sequence[str], chunks: AsyncIterator[bytes]) -> None:
    """Makes datasets of these names of what `send` gave. DriverError; what was made stays then, for the caller to
    remove."""
    head = b""
    async for chunk in chunks:
        head += chunk
        if b"\n" in head:
            break
    line, _, rest = head.partition(b"\n")
    steps = json.loads(line)
    spare = [str(spare_volume().path) for _ in range(max(number for number, _base in steps) + 1 - len(names))]
    places = [datasets.path(name) for name in (*names, *spare)]
    snapshots = [f"{places[number]}@{uuid.uuid4().hex}" for number, _base in steps]
    words = []
    for snapshot, (number, base) in zip(snapshots, steps, strict=True):
        words += [snapshots[base] if base is not None and steps[base][0] != number else "", snapshot]
    try:
        async with command.running(
            *("bash", "-c", _RECEIVE, "receive", *words), name=f"receiving {places[-1]}", stdin=subprocess.PIPE
        ) as process:
            await stream.feed(process, stream.joined(rest, chunks))
        await datasets.let_go(snapshots)
    finally:
        with trio.CancelScope(shield=True):
            for name in spare:
                await datasets.delete(name)
