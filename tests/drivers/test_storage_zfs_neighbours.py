"""A ZFS pool shares its datasets with administrators and backup tools, and touches only what it has marked."""

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import base_mounted
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs.driver import Zfs
from tests.harness.pool_pairs import replicas, replicate
from tests.harness.requirements import require_zfs
from tests.harness.sample_volumes import C1, C2, SNAPSHOT
from tests.harness.zfs import MIB, made, made_in_zpool, run

pytestmark = pytest.mark.lab

BASE = "lxdn-shared/pool"
DATASET = f"{BASE}/containers/c1"


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Zfs]:
    """A pool in which C1 has the file `note`."""
    require_zfs()
    async with made_in_zpool(tmp_path, "shared") as created:
        (await created.create_volume(C1) / "note").write_text("kept")
        yield created


def everything() -> set[str]:
    return set(run("zfs", "list", "-Hr", "-t", "all", "-o", "name", BASE))


async def restart(pool: Zfs) -> None:
    base_mounted._initialized_pools.clear()
    await pool.mount()


async def test_foreign_objects_with_our_names_are_left_alone(pool: Zfs) -> None:
    own = everything()
    names = ["containers/c2", "containers/.c1.fresh", "containers/.c3.fresh", "containers/c1/child", "custom/default_a"]
    for name in (*names, "images/.retired-1", "images/.replica-x.y"):
        run("zfs", "create", f"{BASE}/{name}")
    run("zfs", "snapshot", f"{DATASET}@{'a' * 32}")
    run("zfs", "snapshot", f"{DATASET}@replica-x.y")
    run("sh", "-c", 'zfs send -p "$0@replica-x.y" | zfs receive -u "$0-backup"', DATASET)
    foreign = everything() - own

    await restart(pool)
    assert await pool.volumes() == await pool.list_local_volumes() == [C1]
    assert not await replicas(pool).sets()
    await replicas(pool).prune("x")
    with pytest.raises(DriverError, match="already exists"):
        await pool.create_volume(C2)
    with pytest.raises(DriverError, match="not marked as a volume"):
        await pool.activate(C2)
    await pool.delete_volume(C2)
    for delete in (partial(pool.delete_volume, C1), pool.delete):
        with pytest.raises(DriverError, match=f"the child dataset {DATASET}/child"):
            await delete()
    assert everything() == own | foreign

    successor = Zfs(pool.mount_point.parents[1], "successor", {"source": BASE})
    await successor.recover(lambda *_arguments: (C1, b""))
    assert await successor.volumes() == [C1]
    await successor.unmount()


async def test_deletion_is_refused_while_others_need_a_volume(pool: Zfs) -> None:
    await pool.copy_volume(C1, SNAPSHOT)
    run("zfs", "snapshot", f"{DATASET}@daily")
    obstacles = {
        f"the hold on {DATASET}@daily": ("zfs hold backup $0@daily", "zfs release backup $0@daily"),
        f"the clone {DATASET}-mine": ("zfs clone $0@daily $0-mine", "zfs destroy $0-mine"),
        f"the child dataset {DATASET}/disk": ("zfs create -V 1M $0/disk", "udevadm settle; zfs destroy $0/disk"),
    }
    for message, (add, remove) in obstacles.items():
        run("sh", "-c", add, DATASET)
        with pytest.raises(DriverError, match=message):
            await pool.check_delete([SNAPSHOT, C1])
        await pool.check_delete([SNAPSHOT])
        run("sh", "-c", remove, DATASET)
    await pool.check_delete([SNAPSHOT, C1, Volume(Kind.CONTAINER, "missing")])


async def test_source_of_a_copy_is_deleted_although_both_have_a_snapshot_of_one_name(pool: Zfs) -> None:
    run("zfs", "snapshot", f"{DATASET}@daily.0")
    await pool.copy_volume(C1, C2)
    run("zfs", "snapshot", f"{BASE}/containers/c2@daily.0")
    await pool.delete_volume(C1)
    assert await pool.volumes() == [C2]
    assert (pool.path(C2) / "note").read_text() == "kept"
    assert f"{BASE}/containers/c2@daily.0" in everything()
    await pool.delete_volume(C2)
    assert not [name for name in everything() if name.count("/") > 2]


async def test_held_snapshots_of_a_backup_tool_do_not_stop_replication(pool: Zfs, tmp_path: Path) -> None:
    def held() -> list[str]:
        return [name for name in everything() if "@backup-" in name]

    async with made(tmp_path, "primary") as primary:
        path = await primary.create_volume(C2)
        (path / "large").write_bytes(os.urandom(MIB))
        await replicate([primary, pool], C2, "a", "")
        for parent, name in ("ab", "bc"):
            snapshot = f"{BASE}/images/.replica-in.{parent}@backup-{parent}"
            run("zfs", "snapshot", snapshot)
            run("zfs", "hold", "backup", snapshot)
            (path / "note").write_text(name)
            assert await replicate([primary, pool], C2, name, parent) < MIB / 4
            await replicas(pool).prune("in", [name])
            assert await replicas(pool).names("in") == {name}
    await replicas(pool).promote("in", "c", C2)
    await replicas(pool).prune("in")
    await pool.free_deleted_space()
    assert len(held()) == 2
    with pytest.raises(DriverError, match="the hold on"):
        await pool.delete()
    await pool.mount()

    run("zfs", "release", "backup", *held())
    await pool.free_deleted_space()
    assert not [name for name in everything() if "/images/" in name]
    assert (pool.path(C2) / "note").read_text() == "c"


@contextmanager
def being_sent(snapshot: str) -> Iterator[None]:
    """Keep a `zfs send` of a snapshot running during the `with` block, and check that it then completes."""
    with subprocess.Popen(["zfs", "send", snapshot], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.read(1)
        yield
        assert process.poll() is None, "the whole stream fits into the pipe"
        process.stdout.read()
    assert process.returncode == 0


async def test_running_send_does_not_stop_replication(pool: Zfs, tmp_path: Path) -> None:
    (pool.path(C1) / "large").write_bytes(os.urandom(4 * MIB))
    async with made(tmp_path, "standby") as standby:
        await replicate([pool, standby], C1, "a", "")
        received = "lxdn-standby/images/.replica-in.a@replica-in.a"
        with being_sent(f"{DATASET}@replica-out.a"), being_sent(received):
            for parent, name in ("ab", "bc"):
                (pool.path(C1) / "note").write_text(name)
                assert await replicate([pool, standby], C1, name, parent) < MIB / 4
                await replicas(pool).prune("out", [name])
                await replicas(standby).prune("in", [name])
            await replicas(pool).prune("out")
            assert not await replicas(pool).sets()
            await pool.free_deleted_space()
            await replicas(standby).promote("in", "c", C1)
            await replicas(standby).prune("in")
        for freed in pool, standby:
            await freed.free_deleted_space()
        assert not [name for name in everything() if "@" in name]
        assert run("zfs", "list", "-Hr", "-t", "all", "-o", "name", "lxdn-standby/images") == ["lxdn-standby/images"]
        assert (standby.path(C1) / "note").read_text() == "c"


async def test_volumes_are_deleted_during_a_send_and_freed_afterwards(pool: Zfs) -> None:
    (pool.path(C1) / "large").write_bytes(os.urandom(4 * MIB))
    await pool.copy_volume(C1, SNAPSHOT)
    [origin] = [name for name in everything() if "@" in name]
    with being_sent(origin):
        await pool.delete_volume(SNAPSHOT)
        assert await pool.volumes() == [C1]
    await pool.free_deleted_space()
    assert [name for name in everything() if name.count("/") > 2] == [DATASET]

    run("zfs", "snapshot", f"{DATASET}@daily")
    with being_sent(f"{DATASET}@daily"):
        await pool.delete_volume(C1)
        assert not await pool.volumes()
        with pytest.raises(DriverError, match="another program is sending"):
            await pool.delete()
    await pool.mount()
    assert not [name for name in everything() if name.count("/") > 2]
