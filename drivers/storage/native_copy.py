"""Copy volumes between two btrfs or two ZFS pools of this host, with the streams of `Replicas`.

A copy is a replication to a temporary set, whose copies are then promoted. Data that the volumes share is therefore
sent once, and stays shared.
"""

import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Driver, Freezer, Kind, Volume
from lxdnode.drivers.storage.registry import REPLICATING, replicas_of
from lxdnode.drivers.storage.replicas import Replicas

_PREFIX = "copy-"
_OWN_PREFIX = f"{_PREFIX}{uuid.uuid4().hex[:8]}-"
"""Name prefixes of all temporary sets, and of those of this process."""


def is_possible(driver: Driver, origin: Driver) -> bool:
    """Return whether the pool `driver` can receive the native streams of the pool `origin`."""
    return driver.name == origin.name and driver.name in REPLICATING


async def copy(
    driver: Driver, origin: Driver, sources: Sequence[Volume], targets: Sequence[Volume], freezer: Freezer | None
) -> None:
    """Copy snapshots, oldest first, and then their volume from the pool `origin` to the pool `driver`.

    Args:
        freezer: Freezes the instance that runs on the volume, for the instant in which the volume is captured.

    Raises:
        DriverError: The copy failed. No target remains.
    """
    for target in targets:
        if await driver.has_volume(target):
            raise DriverError(f"Cannot create {target}: {driver.location(target)} already exists")
    names = [str(number) for number in range(len(sources))]
    async with (
        Rollback() as undo,
        _temporary_set(origin) as (sender, sent),
        _temporary_set(driver) as (receiver, received),
    ):
        for name, source in zip(names, sources, strict=True):
            async with freezer() if freezer and name == names[-1] else nullcontext():
                await sender.capture(sent, name, source)
        for name, parent in (await _plan_streams(sender, sent, names)).items():
            async with aclosing(sender.send(sent, name, parent)) as blocks:
                await receiver.receive(received, name, parent, blocks)
        for name, target in zip(names, targets, strict=True):
            undo.add(f"delete {target}", driver.delete_volume, target)
            await receiver.promote(received, name, target, accepts_any_size=False)
        snapshots = {
            source: target for source, target in zip(sources, targets, strict=True) if target.kind is Kind.SNAPSHOT
        }
        for source, id in (await origin.snapshot_ids(snapshots)).items():
            await driver.keep_snapshot_id(snapshots[source], id)


async def _plan_streams(sender: Replicas, set_name: str, names: Sequence[str]) -> dict[str, str]:
    """Return the copies to send, in order, each with its parent or "". The last of `names` is the volume's copy."""
    parents = dict[str, str]()
    parent = ""
    for name in names[:-1]:
        if common := await sender.common_copy(set_name, name, names[-1]):
            parents.setdefault(common, parent)
            parent = common
        parents.setdefault(name, parent)
    return parents | {names[-1]: parent}


@asynccontextmanager
async def _temporary_set(pool: Driver) -> AsyncIterator[tuple[Replicas, str]]:
    """Yield the replicas of a pool, and the name of a new set that is deleted after the `async with` block."""
    replicas = replicas_of(pool)
    assert replicas is not None
    set_name = f"{_OWN_PREFIX}{uuid.uuid4().hex[:16]}"
    try:
        yield replicas, set_name
    finally:
        with trio.CancelScope(shield=True):
            await replicas.prune(set_name)


async def delete_stale(pool: Driver) -> None:
    """Delete the temporary sets that a previous daemon process has left in a pool of any driver."""
    if replicas := replicas_of(pool):
        for set_name in await replicas.sets():
            if set_name.startswith(_PREFIX) and not set_name.startswith(_OWN_PREFIX):
                await replicas.prune(set_name)
