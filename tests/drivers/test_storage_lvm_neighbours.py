"""An LVM pool touches only the logical volumes that it has created or adopted, whatever the others are called."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.lvm.driver import Lvm
from tests.harness.block import loop_device
from tests.harness.lvm import lvm_pool
from tests.harness.namespaces import run
from tests.harness.requirements import require_thin_pools
from tests.harness.sample_volumes import C1, CUSTOM, SNAPSHOT

pytestmark = pytest.mark.lab
GROUP = "lxdn-theirs"
SHARED = {"source": GROUP, "lvm.vg.force_reuse": "true", "volume.size": "32MiB"}
PLAIN = {"lvm.use_thinpool": "false"}


@pytest.fixture(autouse=True)
def group(tmp_path: Path) -> Iterator[None]:
    require_thin_pools()
    with loop_device(tmp_path) as device:
        run("vgcreate", GROUP, device)
        try:
            yield
        finally:
            run("vgremove", "--force", "--force", "--yes", GROUP)


def lvcreate(name: str, *options: str) -> None:
    run("lvcreate", "--yes", "--config", "activation{monitoring=0}", "--name", name, *options)


def create_inactive(name: str) -> None:
    lvcreate(name, "--activate", "n", "--zero", "n", "--size", "8M", GROUP)


def report(fields: str, name: str = "") -> list[str]:
    return run("lvs", "--noheadings", "--options", fields, f"{GROUP}/{name}" if name else GROUP).split()


def copy_tags(name: str) -> list[str]:
    """Return the options with which a backup tool would give its snapshot the tags of a logical volume."""
    return [option for tags in report("lv_tags", name) for tag in tags.split(",") for option in ("--addtag", tag)]


async def test_foreign_volumes_with_names_like_ours_are_left_alone(tmp_path: Path) -> None:
    create_inactive("database")
    create_inactive("images_archive")
    foreign = Volume(Kind.CUSTOM, "x")
    async with lvm_pool(tmp_path, SHARED) as pool:
        await pool.create_volume(CUSTOM)
        lvcreate("custom_x", "--snapshot", "-kn", *copy_tags("custom_data"), f"{GROUP}/custom_data")
        await pool.unmount()
        await pool.mount()
        assert await pool.list_local_volumes() == await pool.volumes() == [CUSTOM]
        with pytest.raises(DriverError, match="already exists"):
            await pool.create_volume(foreign)
        with pytest.raises(DriverError, match="already exists"):
            await pool.rename_volume(CUSTOM, "x")
        with pytest.raises(DriverError, match="does not belong"):
            await pool.activate(foreign)
        with pytest.raises(DriverError, match="does not belong"):
            await pool.rename_volume(foreign, "y")
        await pool.delete_volume(foreign)
        await pool.delete_volume(Volume(Kind.IMAGE, "archive"))
    assert set(report("lv_name")) == {"database", "images_archive", "custom_x", "LXDThinPool"}
    assert report("lv_active", "database") == report("lv_active", "images_archive") == []


async def test_volume_with_a_dependent_foreign_snapshot_is_not_deleted_or_replaced(tmp_path: Path) -> None:
    run("modprobe", "dm_snapshot")
    async with lvm_pool(tmp_path, SHARED | PLAIN) as pool:
        path = await pool.create_volume(C1)
        await pool.copy_volume(C1, SNAPSHOT)
        (path / "note").write_text("kept")
        lvcreate("nightly", "--snapshot", "--size", "8M", *copy_tags("containers_c1"), f"{GROUP}/containers_c1")
        with pytest.raises(RestoreRefused, match="nightly"):
            await pool.check_restore(SNAPSHOT, C1, 0, [])
        with pytest.raises(RestoreRefused, match="nightly"):
            await pool.restore_volume(SNAPSHOT, C1)
        with pytest.raises(DriverError, match="nightly"):
            await pool.set_quota(C1, 24 << 20)
        with pytest.raises(DriverError, match="nightly"):
            await pool.delete_volume(C1)
        assert (path / "note").read_text() == "kept"
    assert report("lv_name") == ["containers_c1", "nightly"]


async def test_restore_is_refused_in_advance_if_the_group_has_no_room_for_the_copy(tmp_path: Path) -> None:
    async with lvm_pool(tmp_path, SHARED | PLAIN) as pool:
        await pool.create_volume(C1)
        await pool.copy_volume(C1, SNAPSHOT)
        await pool.check_restore(SNAPSHOT, C1, 0, [])
        lvcreate("rest", "--extents", "100%FREE", GROUP)
        with pytest.raises(RestoreRefused, match="vgextend"):
            await pool.check_restore(SNAPSHOT, C1, 0, [])


async def test_existing_thin_pool_is_used_but_never_deleted(tmp_path: Path) -> None:
    lvcreate("LXDThinPool", "--size", "8M", GROUP)
    with pytest.raises(DriverError, match="is not a thin pool"):
        await Lvm(tmp_path, "p1", SHARED).create()
    lvcreate("data", "--type", "thin-pool", "--size", "64M", GROUP)
    async with lvm_pool(tmp_path, SHARED | {"lvm.thinpool_name": "data"}) as pool:
        await pool.create_volume(C1)
    assert report("lv_name,lv_tags") == ["LXDThinPool", "data"]


async def test_foreign_thin_pool_is_not_renamed(tmp_path: Path) -> None:
    lvcreate("thin", "--type", "thin-pool", "--size", "64M", GROUP)
    async with lvm_pool(tmp_path, {"source": GROUP, "lvm.thinpool_name": "thin"}) as pool:
        lvcreate("archive", "--type", "thin-pool", "--size", "64M", GROUP)
        await pool.mount()
        await Lvm(tmp_path, pool.pool, pool.config | {"lvm.thinpool_name": "renamed"}).mount()
        assert report("lv_name") == ["archive", "renamed"]


async def test_shared_volume_group_is_never_renamed(tmp_path: Path) -> None:
    async with lvm_pool(tmp_path, SHARED | PLAIN) as pool:
        run("vgrename", GROUP, "lxdn-renamed")
        try:
            with pytest.raises(DriverError, match=r"lvm\.vg_name=lxdn-renamed"):
                await pool.mount()
            await Lvm(tmp_path, pool.pool, pool.config | {"lvm.vg_name": "lxdn-renamed"}).mount()
        finally:
            run("vgrename", "lxdn-renamed", GROUP, check=False)


async def test_pool_is_mounted_beside_the_disk_of_the_same_pool_on_another_host(tmp_path: Path) -> None:
    """The tag of a volume group names only the state directory and the pool, which are the same on all members."""
    async with lvm_pool(tmp_path, {"size": "64MiB", "lvm.vg_name": "lxdn-work"} | PLAIN) as pool:
        for tag in run("vgs", "--noheadings", "--options", "vg_tags", "lxdn-work").strip().split(","):
            run("vgchange", "--addtag", tag, GROUP)
        create_inactive("database")
        await pool.unmount()
        await pool.mount()
    assert report("lv_name") == ["database"]


async def test_takeover_adopts_only_what_lxd_may_have_created(tmp_path: Path) -> None:
    run("vgchange", "--addtag", "lxd_pool", GROUP)
    for name in ("images_archive", "custom_x", f"images_{'f' * 64}"):
        create_inactive(name)
    lvcreate("custom_default_data", "--size", "8M", GROUP)
    run("mkfs.ext4", "-q", f"/dev/{GROUP}/custom_default_data")
    with pytest.raises(DriverError, match=r"source\.recover"):
        await Lvm(tmp_path, "p1", SHARED | PLAIN).create()

    def describe(*_: object) -> tuple[Volume, bytes]:
        raise NotImplementedError

    for name in ("first", "second"):
        pool = Lvm(tmp_path, name, await Lvm(tmp_path, name, SHARED | PLAIN).recover(describe))
        assert await pool.volumes() == [Volume(Kind.CUSTOM, "default_data")]
        await pool.unmount()
        create_inactive(f"containers_{name}")
    await pool.delete()
    assert report("lv_name") == ["containers_first", "containers_second", "custom_x", "images_archive"]
