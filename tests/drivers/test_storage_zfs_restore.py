"""Restoring a ZFS volume keeps what the administrator has added to it, or changes nothing."""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.storage import base_mounted
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs.datasets import Datasets
from lxdnode.drivers.storage.zfs.driver import Zfs, dataset_name
from lxdnode.drivers.storage.zfs.restore import Restore
from tests.harness.requirements import require_zfs
from tests.harness.sample_volumes import C1, C2, SNAPSHOT
from tests.harness.zfs import MIB, assert_room, fill, made_in_zpool, number, run

pytestmark = pytest.mark.lab

DATASET = "lxdn-admin/pool/containers/c1"
STAGE = Volume(Kind.SNAPSHOT, "c1/stage")
ADDITIONS = {
    "snapshot": "zfs snapshot -r lxdn-admin@daily && zfs hold backup $0@daily",
    "bookmark": "zfs snapshot $0@sent && zfs bookmark $0@sent $0#sent && zfs destroy $0@sent",
    "hold": "zfs hold backup $(zfs list -Ho name -t snapshot $0)",
    "property": "zfs set com.example:backup=yes compression=zle reservation=1M quota=50M snapdir=visible $0",
    "permission": "zfs allow nobody send $0",
}
_DESCRIBE = """
zfs list -Hr -t snapshot,bookmark -o name,guid,userrefs $0
zfs get -H -s local all $0 | grep -v lxd-node:
zfs allow $0
"""


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Zfs]:
    """A pool in which C1 has the file `after`, and its snapshot has `before`, of 5 MiB."""
    require_zfs()
    async with made_in_zpool(tmp_path, "admin") as created:  # Holds would prevent the deletion of the pool.
        path = await created.create_volume(C1)
        fill(path / "before", 5)
        await created.copy_volume(C1, SNAPSHOT)
        (path / "before").unlink()
        (path / "after").touch()
        yield created


def files(pool: Zfs) -> list[str]:
    return [file.name for file in pool.path(C1).iterdir() if file.name != ".zfs"]


@pytest.mark.parametrize("addition", ADDITIONS)
async def test_restore_and_rebuild_keep_what_others_added(pool: Zfs, addition: str) -> None:
    run("sh", "-c", ADDITIONS[addition], DATASET)
    before = run("sh", "-c", _DESCRIBE, DATASET)
    await pool.create_volume(STAGE)
    for source, expected in ((SNAPSHOT, ["before"]), (STAGE, [])):
        await pool.restore_volume(source, C1)
        await pool.set_quota(C1, 0)
        assert files(pool) == expected
        assert run("sh", "-c", _DESCRIBE, DATASET) == before


async def test_restore_that_does_not_fit_changes_nothing(pool: Zfs) -> None:
    await pool.set_quota(C1, 8 * MIB)
    run("zfs", "snapshot", f"{DATASET}@daily")
    for limit, message in (("none", "Increase its size, or delete snapshots"), ("2M", "quota exceeded")):
        run("zfs", "set", f"refquota={limit}", DATASET)
        with pytest.raises(RestoreRefused, match=message):
            await pool.restore_volume(SNAPSHOT, C1)
        assert files(pool) == ["after"]
        assert number(DATASET, "quota") == 8 * MIB
    run("zfs", "set", "refquota=none", DATASET)
    run("zfs", "destroy", f"{DATASET}@daily")
    run("zfs", "set", "com.example:backup=yes", DATASET)
    await pool.restore_volume(SNAPSHOT, C1)  # A rollback needs no space, although the snapshot has been read.
    assert files(pool) == ["before"]


async def test_interrupted_copy_is_finished_even_if_it_does_not_fit(pool: Zfs) -> None:
    async def crash() -> None:
        (pool.path(C1) / "after").unlink()
        raise InterruptedError

    await pool.set_quota(C1, 8 * MIB)
    run("zfs", "snapshot", f"{DATASET}@daily")
    with pytest.raises(InterruptedError):
        await Restore(pool.datasets, dataset_name(SNAPSHOT), dataset_name(C1), nullcontext, crash).run()
    await pool.restore_volume(SNAPSHOT, C1)
    assert files(pool) == ["before"]
    assert not await pool.datasets.foreign_settings(DATASET)


async def test_stage_that_was_snapshotted_is_not_taken_for_unchanged(pool: Zfs) -> None:
    await pool.copy_volume(C1, STAGE)
    async with pool.mounted(STAGE) as stage:
        (stage / "after").rename(stage / "refreshed")
    await pool.copy_volume(STAGE, Volume(Kind.SNAPSHOT, "c1/gained"))
    await pool.restore_volume(STAGE, C1)
    assert files(pool) == ["refreshed"]


async def test_copy_is_kept_if_an_interrupted_swap_has_deleted_the_volume(pool: Zfs) -> None:
    await pool.release(C1)
    run("zfs", "rename", DATASET, DATASET.replace("/c1", "/.c1.fresh"))
    await pool.rename_volume(C1, C2.name)
    assert (pool.path(C2) / "after").exists()


async def test_snapshot_with_additions_is_not_deleted_by_a_restore(pool: Zfs) -> None:
    await pool.copy_volume(C1, STAGE)
    await pool.check_restore(SNAPSHOT, C1, 0, [STAGE])
    daily = f"{pool.datasets.path(dataset_name(STAGE))}@daily"
    run("zfs", "snapshot", daily)
    with pytest.raises(RestoreRefused, match=daily):
        await pool.check_restore(SNAPSHOT, C1, 0, [STAGE])
    run("zfs", "hold", "backup", daily)
    with pytest.raises(DriverError, match=f"hold on {daily}"):
        await pool.check_delete([STAGE])


class Killed(BaseException):
    """Stands for the death of the daemon."""


@pytest.mark.parametrize("step", ["_delete", "rename"])
async def test_interrupted_replacement_is_repeated(pool: Zfs, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def killed(*arguments: object) -> None:
        raise Killed

    await pool.configure_volume(Volume(C1.kind, C1.name, {"size": "8MiB", "zfs.blocksize": "64KiB"}))
    await pool.copy_volume(C1, C2)
    with monkeypatch.context() as patch, pytest.raises((Killed, DriverError)):
        patch.setattr(Datasets, step, killed)
        await pool.restore_volume(SNAPSHOT, C1)
    base_mounted._initialized_pools.clear()
    await pool.mount()
    await pool.restore_volume(SNAPSHOT, C1)
    assert files(pool) == ["before"]
    assert set(await pool._list_volumes()) == {C1, C2, SNAPSHOT}
    assert number(DATASET, "recordsize") == 64 << 10
    assert_room(pool.path(C1), 3)
