"""ZFS streams keep the contents of files, whatever the record sizes and features of the two pools."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.zfs.driver import Zfs
from tests.harness.pool_pairs import replicas, replicate
from tests.harness.requirements import require_zfs
from tests.harness.sample_volumes import C1, C2
from tests.harness.zfs import MIB, made, made_in_zpool, receive_backup, run

pytestmark = pytest.mark.lab

DATA = os.urandom(4 * MIB)


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Zfs]:
    """A pool with records of 1 MiB, in which C1 has the file `large`."""
    require_zfs()
    async with made(tmp_path, "large") as created:
        run("zfs", "set", "recordsize=1M", created.datasets.base)
        (await created.create_volume(C1) / "large").write_bytes(DATA)
        yield created


async def fail_over(old: Driver, new: Driver, copy: str) -> None:
    """Make the replicated `copy` the volume C1 of `new`, and the replica of `old`."""
    await replicas(new).promote("in", copy, C1)
    await replicas(new).rename("in", "out")
    await replicas(old).rename("out", "in")
    await replicas(old).mark_received("in", copy)
    await old.delete_volume(C1)


@pytest.mark.parametrize("history", ["written here", "received without large blocks"])
async def test_large_records_survive_a_failover_and_its_return(pool: Zfs, tmp_path: Path, history: str) -> None:
    """The standby is encrypted, and has smaller records and another compression."""
    if history == "received without large blocks":  # As LXD can send a volume.
        run("zfs", "snapshot", "lxdn-large/containers/c1@sent")
        run("sh", "-c", 'zfs send lxdn-large/containers/c1@sent > "$0"', tmp_path / "stream")
        await pool.delete_volume(C1)
        await receive_backup(pool, [tmp_path / "stream"], {"": C1})
    async with made_in_zpool(tmp_path, "small", "-O", "recordsize=16K", "-O", "compression=zstd", key=True) as standby:
        await replicate([pool, standby], C1, "a", "")
        (pool.path(C1) / "second").write_bytes(DATA)
        await replicate([pool, standby], C1, "b", "a")
        await fail_over(pool, standby, "b")
        (standby.path(C1) / "third").write_bytes(DATA)
        (standby.path(C1) / "large").chmod(0o600)
        assert await replicate([standby, pool], C1, "c", "b") < 1.5 * len(DATA)
        await fail_over(standby, pool, "c")
        assert [name for name in ("large", "second", "third") if (pool.path(C1) / name).read_bytes() != DATA] == []


async def test_pool_without_large_blocks_refuses_only_volumes_that_have_them(pool: Zfs, tmp_path: Path) -> None:
    async with made_in_zpool(tmp_path, "plain", "-o", "feature@large_blocks=disabled") as standby:
        with pytest.raises(DriverError, match="pool must be upgraded"):
            await replicate([pool, standby], C1, "a", "")
        assert not await replicas(standby).sets()
        (await pool.create_volume(C2) / "note").write_text("small")
        await replicate([pool, standby], C2, "b", "")
        assert await replicas(standby).names("in") == {"b"}
