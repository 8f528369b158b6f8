"""Copies between two btrfs or two ZFS pools of one host. `test_storage_ceph.py` has those between Ceph pools."""

import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, native_copy
from lxdnode.drivers.storage.base import BACKUP_YAML, Driver, Kind, Volume
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.node.storage import transfer
from lxdnode.node.storage.instance_snapshots import instance_volumes
from tests.harness.pool_pairs import (
    SHARED_SIZE,
    BusyGuest,
    assert_same_files,
    create_history,
    replicas,
    replicating_pools,
)
from tests.harness.snapshot_history import occupied

ORIGINALS = instance_volumes("c1", ("s0", "s1"))
COPIES = instance_volumes("c2", ("s0", "s1"))


@pytest.fixture(params=["btrfs", pytest.param("zfs", marks=pytest.mark.lab)])
async def pools(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[list[Driver]]:
    """Two pools, of which the first has the `ORIGINALS`."""
    async with replicating_pools(request.param, tmp_path) as created:
        await create_history(created[0], ORIGINALS)
        yield created


async def assert_no_temporary_data(*pools: Driver) -> None:
    for pool in pools:
        assert not await replicas(pool).sets()
        assert not list(pool.path(Volume(Kind.IMAGE, "")).glob("*"))


@pytest.mark.parametrize("history", ["original", "copied", "imported"])
async def test_snapshots_of_the_copy_share_their_data(pools: list[Driver], history: str) -> None:
    """On ZFS, only the original's snapshots are its direct ancestors."""
    here, there = pools
    sources = ORIGINALS
    if history == "imported":
        for snapshot in ORIGINALS[:-1]:
            async with here.mounted(snapshot) as files:
                (files / BACKUP_YAML).unlink()
    if history == "copied":
        sources = COPIES
        await transfer.copy(here, here, ORIGINALS, sources)
    ballast = (await there.resources()).used  # An empty ZFS pool already reserves some space.
    await transfer.copy(there, here, sources, COPIES)
    await assert_same_files(here, sources, there, COPIES)
    await fsutil.sync(there.path(COPIES[-1]))
    used = occupied(there.mount_point) if there.name == "btrfs" else (await there.resources()).used - ballast
    assert SHARED_SIZE <= used < 1.5 * SHARED_SIZE
    await assert_no_temporary_data(here, there)

    await there.delete_volume(COPIES[-1])
    await assert_same_files(here, sources[:-1], there, COPIES[:-1])


async def test_unrelated_snapshot_is_copied(pools: list[Driver]) -> None:
    here, there = pools
    await here.delete_volume(ORIGINALS[0])
    await here.create_volume(ORIGINALS[0])
    await transfer.copy(there, here, ORIGINALS, COPIES)
    await assert_same_files(here, ORIGINALS, there, COPIES)


async def test_running_instance_is_copied_as_it_was_while_frozen(pools: list[Driver]) -> None:
    here, there = pools
    guest = BusyGuest(here.path(ORIGINALS[-1]))
    await transfer.copy(there, here, ORIGINALS, COPIES, freezer=guest)
    assert (there.path(COPIES[-1]) / "version").read_text() == "frozen"


@pytest.mark.parametrize("end", ["failure", "cancellation"])
async def test_interrupted_stream_leaves_nothing_behind(
    pools: list[Driver], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    here, there = pools
    send = type(replicas(here)).send

    async def interrupted(sender: Replicas, set_name: str, name: str, parent: str) -> AsyncGenerator[bytes, None]:
        sent = 0
        async with aclosing(send(sender, set_name, name, parent)) as blocks:
            async for block in blocks:
                sent += len(block)
                if parent and sent > SHARED_SIZE / 2:
                    if end == "failure":
                        raise DriverError("the disk broke")
                    scope.cancel()
                yield block

    (here.path(ORIGINALS[-1]) / "new").write_bytes(os.urandom(SHARED_SIZE))
    monkeypatch.setattr(type(replicas(here)), "send", interrupted)
    with trio.CancelScope() as scope, pytest.raises(DriverError, match="the disk broke"):
        await transfer.copy(there, here, ORIGINALS, COPIES)
    assert scope.cancelled_caught is (end == "cancellation")
    assert not await there.list_local_volumes()
    await assert_no_temporary_data(here, there)


async def test_failure_at_the_last_volume_deletes_the_snapshots(
    pools: list[Driver], monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = pools
    promote = type(replicas(there)).promote

    async def failing(receiver: Replicas, set_name: str, name: str, volume: Volume, **options: bool) -> None:
        await promote(receiver, set_name, name, volume, **options)
        if volume == COPIES[-1]:
            raise DriverError("the disk broke")

    monkeypatch.setattr(type(replicas(there)), "promote", failing)
    with pytest.raises(DriverError, match="the disk broke"):
        await transfer.copy(there, here, ORIGINALS, COPIES)
    assert not await there.list_local_volumes()
    await assert_no_temporary_data(here, there)


async def test_existing_target_is_kept(pools: list[Driver]) -> None:
    here, there = pools
    (await there.create_volume(COPIES[-1]) / "note").write_text("kept")
    with pytest.raises(DriverError, match="already exists"):
        await transfer.copy(there, here, ORIGINALS, COPIES)
    assert await there.list_local_volumes() == [COPIES[-1]]
    assert (there.path(COPIES[-1]) / "note").read_text() == "kept"


async def test_only_the_leftovers_of_an_earlier_daemon_are_deleted(
    pools: list[Driver], monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = pools

    async def keep(_replicas: Replicas, _set_name: str) -> None:
        """Leave a set behind, as a crash does."""

    await replicas(here).capture("sent-1", "parent", ORIGINALS[-1])
    with monkeypatch.context() as patch:
        patch.setattr(type(replicas(here)), "prune", keep)
        await transfer.copy(there, here, ORIGINALS, COPIES)
    await transfer.delete_stale(there)
    assert await replicas(there).sets()

    monkeypatch.setattr(native_copy, "_OWN_PREFIX", "copy-restarted-")
    for pool in pools:
        await transfer.delete_stale(pool)
    assert await replicas(here).sets() == {"sent-1"}
    await assert_no_temporary_data(there)
    await assert_same_files(here, ORIGINALS, there, COPIES)
