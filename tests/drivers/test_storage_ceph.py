"""RBD images and their locks in Ceph pools, mostly tested with Ceph's tools and without the kernel's rbd.

The conformance suite covers volumes.
"""

import hashlib
import json
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.command import running
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.storage.base import SCRATCH, Driver, Kind, Volume
from lxdnode.drivers.storage.base_recoverable import encode_description
from lxdnode.drivers.storage.ceph import images as module
from lxdnode.drivers.storage.ceph import recovery
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.ceph.devices import RbdDevices
from lxdnode.drivers.storage.ceph.driver import Ceph as CephDriver
from lxdnode.drivers.storage.ceph.images import DESCRIPTION, DRAFT, FILESYSTEM, RbdImages
from lxdnode.drivers.storage.ceph.osd_pool import PRISTINE, OsdPool
from lxdnode.drivers.storage.registry import find
from lxdnode.node.storage import transfer
from lxdnode.node.storage.instance_snapshots import instance_volumes
from tests.harness.ceph import Ceph
from tests.harness.daemons import within
from tests.harness.pool_pairs import BusyGuest, assert_same_files, create_history
from tests.harness.requirements import require_ceph, require_ceph_tools

pytestmark = [pytest.mark.slow, pytest.mark.lab]
ACCESS = CephCli("ceph", "admin", "p1")
MIB = 1 << 20
C1 = Volume(Kind.CONTAINER, "c1")
C2 = Volume(Kind.CONTAINER, "c2")
SNAPSHOT = Volume(Kind.SNAPSHOT, "c1/s1")


@pytest.fixture(scope="module")
def ceph(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ceph]:
    require_ceph_tools()
    created = Ceph(tmp_path_factory.mktemp("ceph"), None)
    try:
        created.up()
        with pytest.MonkeyPatch.context() as patch:
            for name, value in created.environment.items():
                patch.setenv(name, value)
            yield created
    finally:
        created.down()


@pytest.fixture
async def images(ceph: Ceph) -> RbdImages:
    """The images of an OSD pool that is recreated for each test."""
    if await RbdImages(ACCESS).has_pool():
        ceph.run("ceph", "osd", "pool", "delete", "p1", "p1", "--yes-i-really-really-mean-it")
    assert (await OsdPool(ACCESS).claim("8", "me", force_reuse=False))[PRISTINE] == "true"
    return RbdImages(ACCESS)


async def test_deleted_image_is_removed_with_its_last_clone(images: RbdImages) -> None:
    await images.create("a", MIB)
    await images.set_metadata("a", "note", "kept")
    await images.clone("a", "b")
    await images.delete("a")
    left = set(await images.names()) - {"lxd_p1"}
    assert "a" not in left and len(left) == 2
    assert (await images.metadata("b"))["note"] == "kept"
    await images.delete("b")
    await images.delete("b")
    assert await images.names() == ["lxd_p1"]


@pytest.mark.parametrize("clone_format", ["1", "2"])
@pytest.mark.release
async def test_protected_snapshots_of_lxd_are_converted(ceph: Ceph, images: RbdImages, clone_format: str) -> None:
    image = f"image_{'0' * 64}_ext4"
    ceph.run("rbd", "create", "--size", "1", "--image-feature", "layering", f"p1/{image}")
    for snapshot, clone in ((f"{image}@readonly", "container_a"), ("container_a@snapshot_s 1", "custom_default_b c")):
        ceph.run("rbd", "snap", "create", f"p1/{snapshot}")
        ceph.run("rbd", "snap", "protect", f"p1/{snapshot}")
        ceph.run("rbd", "clone", f"--rbd-default-clone-format={clone_format}", f"p1/{snapshot}", f"p1/{clone}")
    ceph.run("rbd", "snap", "create", "p1/custom_default_b c@snapshot_daily")
    ceph.run("rbd", "clone", "--rbd-default-clone-format=2", "p1/container_a@snapshot_s 1", "p1/snapshot_a%2Fs%201")
    await images.mark("snapshot_a%2Fs%201")  # An interrupted conversion has got this far.

    def describe(volume: str, name: str, created_at: float) -> tuple[Volume, bytes]:
        assert (volume, name) == ("default_b c", "daily") and abs(time.time() - created_at) < 1500
        return Volume(Kind.CUSTOM_SNAPSHOT, "id"), b"text"

    for custom in ("custom_default_b c", "custom_default_b%20c"):  # The second run finds everything converted.
        await recovery.convert(images, {"container_a": "ext4", custom: "xfs"}, describe)
    names = [name for name in await images.names() if not name.startswith(("zombie_", "lxd_"))]
    assert names == ["container_a", "custom-snapshot_id", "custom_default_b%20c", "snapshot_a%2Fs%201"]
    metadata = await images.metadata("custom-snapshot_id")
    assert (metadata[FILESYSTEM], metadata[DESCRIPTION]) == ("xfs", encode_description(b"text"))
    await images.delete_stale()
    for name in names:
        await images.delete(name)
    assert await images.names() == ["lxd_p1"]


async def test_origin_snapshots_of_old_lxd_are_deleted_with_their_last_clone(ceph: Ceph, images: RbdImages) -> None:
    """LXD renames a deleted snapshot that has clones. Older versions keep its name there, instead of a UUID."""
    origin = "p1/container_a@zombie_snapshot_daily"
    ceph.run("rbd", "create", "--size", "1", "--image-feature", "layering", "p1/container_a")
    ceph.run("rbd", "snap", "create", "--no-progress", origin)
    ceph.run("rbd", "snap", "protect", origin)
    ceph.run("rbd", "clone", "--rbd-default-clone-format=1", origin, "p1/container_b")
    await recovery.convert(images, {"container_a": "ext4", "container_b": "ext4"}, lambda *_: (C1, b""))
    assert await images.deletion_obstacle("container_a") == ""
    await images.delete("container_a")
    await images.delete("container_b")
    assert await images.names() == ["lxd_p1"]


@pytest.mark.release
async def test_image_is_deletable_after_interrupted_clone(ceph: Ceph, images: RbdImages) -> None:
    await images.create("a", MIB)
    ceph.run("rbd", "snap", "create", "--no-progress", "p1/a@lxd-node.me.1")
    ceph.run("rbd", "clone", "p1/a@lxd-node.me.1", "--rbd-default-clone-format=2", f"p1/{DRAFT}me_1")
    await images.delete("a")
    assert "a" not in await images.names()
    await RbdImages(ACCESS, "me").delete_stale()
    assert await images.names() == ["lxd_p1"]


def remove_header(ceph: Ceph, name: str) -> None:
    """Leave an image listed but impossible to open, as a killed `rbd create`, `clone` or `rm` can."""
    image = json.loads(ceph.run("rbd", "info", f"p1/{name}", "--format", "json"))["id"]
    ceph.run("rados", "-p", "p1", "rm", f"rbd_header.{image}")


@pytest.mark.release
async def test_partial_image_is_deletable(ceph: Ceph, images: RbdImages) -> None:
    await images.create("a", MIB)
    remove_header(ceph, "a")
    await images.delete("a")
    assert await images.names() == ["lxd_p1"]


@pytest.mark.release
async def test_name_left_by_interrupted_rename_is_reusable(ceph: Ceph, images: RbdImages) -> None:
    await images.create("a", MIB)
    for name in "bcde":
        ceph.run("rados", "-p", "p1", "cp", "rbd_id.a", f"rbd_id.{name}")
    await images.delete("b")
    assert await images.size("a") == MIB
    await images.create("c", 2 * MIB)
    await images.clone("c", "d")
    await images.rename("a", "e")
    assert [await images.size(name) for name in "cde"] == [2 * MIB, 2 * MIB, MIB]


@pytest.mark.release
async def test_image_is_deletable_after_its_watcher_is_killed(images: RbdImages) -> None:
    await images.create("a", MIB)
    with watching("a"):
        pass
    await images.delete("a")
    assert await images.names() == ["lxd_p1"]


async def test_member_cleans_up_its_own_crash_leftovers(ceph: Ceph, images: RbdImages) -> None:
    for name in ("0", "a", "b", "zombie_alone", "zz"):
        await images.create(name, MIB)
    await images.clone("b", "c")
    await images.delete("b")
    remove_header(ceph, "0")
    remove_header(ceph, "zz")
    for member in ("me", "another"):
        ceph.run("rbd", "snap", "create", "--no-progress", f"p1/a@lxd-node.{member}.1")
    kept = set(await images.names()) - {"zombie_alone"}
    await RbdImages(ACCESS, "me").delete_stale()
    assert set(await images.names()) == kept
    assert [one["name"] for one in await ACCESS.rbd_json("snap", "ls", "p1/a")] == ["lxd-node.another.1"]


@pytest.mark.release
async def test_clone_chain_is_flattened_before_kernel_limit(images: RbdImages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_MAX_CLONE_DEPTH", 1)
    await images.create("0", MIB)
    for number in range(2):
        await images.clone(str(number), str(number + 1))
        await images.flatten_if_needed(str(number + 1), always=False)
    await images.delete("1")
    assert "1" not in await images.names() and len(await images.names()) == 3


@asynccontextmanager
async def ceph_pools(directory: Path, config: dict[str, str], *names: str) -> AsyncIterator[list[Driver]]:
    """Yield pools with small volumes, and delete them afterwards."""
    require_ceph()
    config = {"volume.size": "128MiB", "ceph.osd.pg_num": "1"} | config
    driver = find("ceph")
    pools = [driver(directory, name, await driver(directory, name, config).create()) for name in names]
    try:
        yield pools
    finally:
        for pool in pools:
            for volume in await pool.volumes():
                await pool.delete_volume(volume)
            await pool.delete()


async def test_snapshots_share_their_data_after_copy_to_other_pool(ceph: Ceph, tmp_path: Path) -> None:
    volumes = instance_volumes("c1", ("s0", "s1", "s2"))
    size = 80 * MIB  # More than half of the device, whose unused areas Ceph may count too.
    async with ceph_pools(tmp_path, {}, "from", "to") as (origin, target):
        await create_history(origin, volumes, size)
        await transfer.copy(target, origin, volumes, volumes)
        await assert_same_files(origin, volumes, target, volumes)
        # Ask the pool's only placement group. `rbd du` would miss old data that only the snapshots still need.
        group = json.loads(ceph.run("ceph", "osd", "map", "to", "any", "--format", "json"))["pgid"]
        stored = json.loads(ceph.run("ceph", "pg", group, "query"))["info"]["stats"]["stat_sum"]["num_bytes"]
        assert size < stored < 2 * size


async def test_running_instance_is_copied_to_other_pool_from_a_clone(ceph: Ceph, tmp_path: Path) -> None:
    class Guest(BusyGuest):
        @asynccontextmanager
        async def __call__(self) -> AsyncIterator[None]:
            async with super().__call__():
                yield
                assert not await target.volumes(), "the instance was frozen while its files were copied"

    volumes = instance_volumes("c1", ("s0",))
    async with ceph_pools(tmp_path, {}, "from", "to") as (origin, target):
        await create_history(origin, volumes)
        await transfer.copy(target, origin, volumes, volumes, freezer=Guest(origin.path(C1)))
        assert (target.path(C1) / "version").read_text() == "frozen"
        assert SCRATCH not in ceph.run("rbd", "ls", "from")


@pytest.mark.parametrize(
    "config",
    [
        {"ceph.rbd.clone_copy": "false", "ceph.rbd.features": "striping,deep-flatten", "ceph.rbd.du": "false"},
        {"volume.block.filesystem": "xfs", "volume.size": "320MiB", "ceph.osd.data_pool_name": "p1"},
        {"volume.block.filesystem": "btrfs", "volume.block.mount_options": "noatime", "ceph.rbd.clone_copy": "false"},
    ],
    ids=["full copies", "xfs in a data pool", "btrfs"],
)
async def test_volumes_are_copied_from_other_driver_with_any_option(
    images: RbdImages, tmp_path: Path, config: dict[str, str]
) -> None:
    volumes = instance_volumes("c1", ("s0",))
    origin = find("dir")(tmp_path, "from", {"rsync.bwlimit": "100MiB"})
    await origin.create()
    await create_history(origin, volumes, MIB)
    async with ceph_pools(tmp_path, config, "to") as [target]:
        await transfer.copy(target, origin, volumes, volumes)
        await transfer.copy(target, origin, [C1], [C2])  # A volume without snapshots takes another path.
        await assert_same_files(origin, [*volumes, C1], target, [*volumes, C2])
        async with target.read_only(volumes[0]) as path:
            assert (path / "version").read_text() == "0"
    await origin.delete()


async def test_copy_that_fails_at_its_last_step_leaves_no_image(ceph: Ceph, tmp_path: Path) -> None:
    async def fail(*_args: object, **_options: object) -> None:
        raise DriverError("no space")

    async with ceph_pools(tmp_path, {"ceph.rbd.clone_copy": "false", "volume.size": "16MiB"}, "to") as [pool]:
        await pool.create_volume(C1)
        with pytest.MonkeyPatch.context() as patch, pytest.raises(DriverError, match="no space"):
            patch.setattr(RbdImages, "flatten_if_needed", fail)
            await pool.copy_volume(C1, C2)
        assert (await pool.volumes(), mapped_images("to")) == ([C1], ["container_c1"])


async def test_lock_takeover_blocklists_dead_host(ceph: Ceph, images: RbdImages, tmp_path: Path) -> None:
    await images.create("a", MIB)
    devices = RbdDevices(ACCESS, tmp_path)
    await devices._lock("a", "10.0.0.1:0/1")
    await devices._lock("a", "10.0.0.1:0/1")
    assert await devices._lock("a", "10.0.0.2:0/2")
    assert not await devices._lock("a", "10.0.0.2:0/2")
    assert set(await devices._holders("a")) == {"10.0.0.2:0/2"}
    assert "10.0.0.1:0/1 " in ceph.run("ceph", "osd", "blocklist", "ls")


async def test_lock_of_image_in_use_is_not_taken_over(images: RbdImages, tmp_path: Path) -> None:
    await images.create("a", MIB)
    devices = RbdDevices(ACCESS, tmp_path)
    with watching("a") as client:
        await devices._lock("a", client)
        with pytest.raises(
            DriverError, match=r"p1/a is in use on the host 127.0.0.1, or was within the last 30 seconds"
        ):
            await devices._lock("a", "10.0.0.2:0/2")


async def test_mirror_daemon_does_not_count_as_a_user(images: RbdImages, tmp_path: Path) -> None:
    await images.create("a", MIB)
    devices = RbdDevices(ACCESS, tmp_path)
    command = ["/usr/bin/python3", "-u", "-c", _MIRROR_DAEMON]  # Only Debian's Python has Ceph's modules.
    async with running(*command, name="mirror", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdin and client.stdout
        assert await client.stdout.receive_some()
        with pytest.raises(DriverError, match="is in use on the host"):
            await devices.require_unused("a")
        await client.stdin.send_all(b"\n")
        assert await client.stdout.receive_some()
        await devices.require_unused("a")
        await client.stdin.send_all(b"\n")


_MIRROR_DAEMON = """
import rados, rbd
with rados.Rados(conffile="") as cluster, cluster.open_ioctx("p1") as pool, rbd.Image(pool, "a"):
    input("has opened the image\\n")
    pool.write_full("rbd_mirroring", b"")
    with pool.watch("rbd_mirroring", print):
        input("watches the pool, as rbd-mirror does\\n")
    pool.remove_object("rbd_mirroring")
"""


@contextmanager
def watching(name: str) -> Iterator[str]:
    """Run a client that watches an image, as the kernel's would, and yield its address."""
    image = json.loads(subprocess.check_output(["rbd", "info", f"p1/{name}", "--format", "json"]))["id"]
    command = ["rados", "-p", "p1", "watch", f"rbd_header.{image}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as client:
        status = ["rbd", "status", f"p1/{name}", "--format", "json"]
        [result] = within(
            10, "the RBD image has a watcher", lambda: json.loads(subprocess.check_output(status))["watchers"]
        )
        yield result["address"]
        client.kill()


async def test_volume_is_mounted_by_one_member_at_a_time(ceph: Ceph, tmp_path: Path) -> None:
    """Both members share this host's kernel, so only the lock separates them."""
    require_ceph()
    one = find("ceph")(tmp_path / "one", "p2", {"volume.size": "64MiB"})
    two = find("ceph")(tmp_path / "two", "p2", await one.create())
    await two.mount()
    (await one.create_volume(C1) / "note").write_text("kept")
    with pytest.raises(DriverError, match="p2/container_c1 is in use on the host"):
        await two.activate(C1)
    assert not two.path(C1).exists()
    await one.release(C1)
    await two.activate(C1)
    assert (two.path(C1) / "note").read_text() == "kept"
    await two.delete_volume(C1)
    await two.unmount()
    await one.delete()


async def test_looking_at_a_volume_writes_nothing_and_shows_its_journal(ceph: Ceph, tmp_path: Path) -> None:
    """A snapshot of a mounted volume has a journal that needs replaying, as a volume has after a power cut."""

    def checksum() -> str:
        return hashlib.sha256(subprocess.check_output(["rbd", "export", "--no-progress", image, "-"])).hexdigest()

    image = "look/snapshot_c1%2Fs1"
    async with ceph_pools(tmp_path, {"volume.size": "16MiB"}, "look") as [pool]:
        (await pool.create_volume(C1) / "note").write_text("synced")
        await pool.copy_volume(C1, SNAPSHOT)
        before = checksum()
        async with pool.read_only(SNAPSHOT) as path:
            assert (path / "note").read_text() == "synced"
            assert json.loads(ceph.run("rbd", "lock", "ls", image, "--format", "json")) == []
            assert json.loads(ceph.run("rbd", "status", image, "--format", "json"))["watchers"] == []
        assert checksum() == before
        assert mapped_images("look") == ["container_c1"]


def mapped_images(pool: str) -> list[str]:
    """List the images of an OSD pool that are mapped on this host."""
    entries = Path("/sys/bus/rbd/devices").iterdir()
    return [(entry / "name").read_text().strip() for entry in entries if (entry / "pool").read_text().strip() == pool]


async def test_image_that_is_mapped_without_a_lock_is_left_alone(ceph: Ceph, tmp_path: Path) -> None:
    """LXD maps images in this way."""
    async with ceph_pools(tmp_path, {"volume.size": "16MiB"}, "theirs") as [pool]:
        await pool.create_volume(C1)
        await pool.release(C1)
        device = ceph.run("rbd", "device", "map", "--options", "noudev", "theirs/container_c1").strip()
        with pytest.raises(DriverError, match="is in use on the host"):
            await pool.activate(C1)
        with pytest.raises(DriverError, match="is in use on the host"):
            async with pool.read_only(C1):
                pass
        assert mapped_images("theirs") == ["container_c1"]
        ceph.run("rbd", "device", "unmap", "--options", "noudev", device)


async def test_other_member_recovers_volume_from_interrupted_restore(ceph: Ceph, tmp_path: Path) -> None:
    class Died(Exception):
        """Ends the restore. The rollback cannot give the volume its name back either."""

    async def rename(volume: Volume, renamed: Volume) -> None:
        if renamed == C1:
            raise Died
        await original(volume, renamed)

    async with ceph_pools(tmp_path / "first", {"volume.size": "16MiB"}, "swap") as [first]:
        assert isinstance(first, CephDriver)
        note = await first.create_volume(C1) / "note"
        await first.copy_volume(C1, SNAPSHOT)
        note.write_text("later")
        original = first._rename
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Died):
            patch.setattr(first, "_rename", rename)
            await first.restore_volume(SNAPSHOT, C1)
        assert "container_c1" not in ceph.run("rbd", "ls", "swap").split()
        second = find("ceph")(tmp_path / "second", "swap", first.config)
        await second.mount()
        async with second.read_only(C1) as files:
            assert (files / "note").read_text() == "later"
        await second.activate(C1)
        assert (second.path(C1) / "note").read_text() == "later"
        assert ceph.run("rbd", "ls", "swap").split() == ["container_c1", "lxd_swap", "snapshot_c1%2Fs1"]
        await second.unmount()


async def test_volume_that_a_swap_has_set_aside_is_adopted(ceph: Ceph, tmp_path: Path) -> None:
    """The images are copies, so they have no valid mark."""
    async with ceph_pools(tmp_path, {"volume.size": "16MiB"}, "aside") as [pool]:
        (await pool.create_volume(C2) / "note").write_text("old")
        await pool.release(C2)
        ceph.run("rbd", "cp", "--no-progress", "aside/container_c2", "aside/container_.c1.old")
        assert set(await pool.volumes()) == {C1, C2}
        await pool.adopt_volume(C1)
        await pool.activate(C1)
        assert (pool.path(C1) / "note").read_text() == "old"
        await pool.delete_volume(C1)
        assert await pool.volumes() == [C2]


async def test_restore_gives_way_to_a_member_that_mounts_the_volume_first(ceph: Ceph, tmp_path: Path) -> None:
    async def rename(volume: Volume, renamed: Volume) -> None:
        if volume == C1:
            await second.activate(C1)
        await original(volume, renamed)

    async with ceph_pools(tmp_path / "first", {"volume.size": "16MiB"}, "race") as [first]:
        assert isinstance(first, CephDriver)
        note = await first.create_volume(C1) / "note"
        await first.copy_volume(C1, SNAPSHOT)
        note.write_text("later")
        second = find("ceph")(tmp_path / "second", "race", first.config)
        await second.mount()
        original = first._rename
        with pytest.MonkeyPatch.context() as patch, pytest.raises(DriverError, match="is in use on the host"):
            patch.setattr(first, "_rename", rename)
            await first.restore_volume(SNAPSHOT, C1)
        await second.unmount()
        await first.activate(C1)
        assert note.read_text() == "later"


async def test_foreign_snapshot_prevents_restore_and_survives_deletion(ceph: Ceph, tmp_path: Path) -> None:
    async with ceph_pools(tmp_path, {"volume.size": "16MiB"}, "kept") as [pool]:
        note = await pool.create_volume(C1) / "note"
        await pool.copy_volume(C1, SNAPSHOT)
        note.write_text("later")
        ceph.run("rbd", "snap", "create", "--no-progress", "kept/container_c1@nightly")
        ceph.run("rbd", "snap", "protect", "kept/container_c1@nightly")
        with pytest.raises(RestoreRefused, match="nightly"):
            await pool.check_restore(SNAPSHOT, C1, 0, [])
        with pytest.raises(RestoreRefused, match="nightly"):
            await pool.restore_volume(SNAPSHOT, C1)
        assert note.read_text() == "later"
        assert isinstance(pool, CephDriver)
        with pytest.raises(DriverError, match="Cannot delete container volume c1: .*nightly"):
            await pool.check_delete([SNAPSHOT, C1])
        await pool.delete_volumes([SNAPSHOT, C1])
        assert not await pool.volumes()
    assert "@nightly" in ceph.run("rbd", "ls", "--long", "kept")


async def test_scratch_volume_is_deleted_after_a_reboot(ceph: Ceph, tmp_path: Path) -> None:
    require_ceph()
    pool = find("ceph")(tmp_path, "left", await find("ceph")(tmp_path, "left", {"volume.size": "64MiB"}).create())
    scratch = Volume(Kind.IMAGE, f"{SCRATCH}earlier")
    await pool.create_volume(scratch)
    assert await pool.has_volume(scratch)
    await pool.unmount()
    await pool.mount()
    assert not await pool.has_volume(scratch)
    await pool.delete()


async def test_volume_shows_current_data_after_takeover(ceph: Ceph, tmp_path: Path) -> None:
    """The previous holder was blocklisted and still has the volume mounted."""
    require_ceph()
    one = find("ceph")(tmp_path / "one", "p3", {"volume.size": "64MiB"})
    two = find("ceph")(tmp_path / "two", "p3", await one.create())
    await two.mount()
    await one.create_volume(C1)
    [lock] = json.loads(ceph.run("rbd", "lock", "ls", "p3/container_c1", "--format", "json"))
    ceph.run("ceph", "osd", "blocklist", "add", lock["id"])
    await two.activate(C1)
    (two.path(C1) / "note").write_text("changed")
    await two.release(C1)
    assert await one.is_taken_over(C1)
    await one.activate(C1)
    assert (one.path(C1) / "note").read_text() == "changed"
    await one.delete_volume(C1)
    await two.unmount()
    await one.delete()


@pytest.mark.release
async def test_osd_pool_is_kept_while_it_has_foreign_volumes(images: RbdImages) -> None:
    await images.create("container_theirs", MIB)
    await OsdPool(ACCESS).release({PRISTINE: "true"})
    assert "container_theirs" in await images.names()
    with pytest.raises(DriverError, match="seems to be in use by another LXD instance"):
        await OsdPool(ACCESS).claim("8", "another", force_reuse=False)
    result = await OsdPool(ACCESS).claim("8", "another", force_reuse=True)
    assert result[PRISTINE] == "false"
    await images.delete("container_theirs")
    await OsdPool(ACCESS).release(result | {"ceph.osd.force_reuse": "true"})
    assert await images.names() == ["lxd_p1"]
    # The owner may have been interrupted before its storage pool was created, and can claim the OSD pool again.
    assert (await OsdPool(ACCESS).claim("8", "me", force_reuse=False))[PRISTINE] == "true"
    await OsdPool(ACCESS).release({PRISTINE: "true"})
    assert not await images.has_pool()


async def test_pools_that_share_an_osd_pool_delete_only_their_own_volumes(ceph: Ceph, tmp_path: Path) -> None:
    """Snapshots are not mapped, so only the mark shows that another pool needs them."""
    config = {"volume.size": "16MiB", "ceph.osd.pool_name": "both", "ceph.osd.force_reuse": "true"}
    image = Volume(Kind.IMAGE, "0" * 64)
    async with ceph_pools(tmp_path, config, "first", "second") as (first, second):
        for owner, other in ((first, second), (second, first)):
            await owner.create_volume(image)
            await owner.copy_volume(image, SNAPSHOT)
            with pytest.raises(DriverError, match="neither created nor adopted by this storage pool"):
                await other.delete_volume(SNAPSHOT)
            await owner.delete_volume(image)
            assert await owner.has_volume(SNAPSHOT)
            await other.adopt_volume(SNAPSHOT)
            await other.delete_volume(SNAPSHOT)
            assert ceph.run("rbd", "ls", "both").split() == ["lxd_both"]
        await first.create_volume(image)
        await second.create_volume(image)
        await first.delete()
        assert await second.has_volume(image)
    assert ceph.run("rbd", "ls", "both").split() == []


async def test_images_with_names_like_ours_are_not_deleted(ceph: Ceph, images: RbdImages) -> None:
    """They are clones of an image of ours, so they have inherited its metadata."""
    await images.create("a", MIB)
    ceph.run("rbd", "snap", "create", "--no-progress", "p1/a@theirs")
    foreign = [f"image_{'0' * 64}_ext4", "zombie_theirs"]
    for name in foreign:
        ceph.run("rbd", "clone", "--rbd-default-clone-format=2", "p1/a@theirs", f"p1/{name}")
    ceph.run("rbd", "snap", "create", "--no-progress", "p1/zombie_theirs@zombie_too")
    await images.delete_stale()
    await recovery.convert(images, {}, lambda *_: (C1, b""))
    await OsdPool(ACCESS).release({PRISTINE: "true"})
    assert await images.names() == ["a", *foreign]
    assert len(await images.snapshots("zombie_theirs")) == 1
    with pytest.raises(DriverError, match="neither created nor adopted"):
        await images.delete(foreign[0])
    await images.mark(foreign[0])
    await images.delete(foreign[0])


async def test_osd_pool_is_kept_while_anything_else_uses_it(ceph: Ceph, images: RbdImages) -> None:
    async def assert_kept() -> None:
        await OsdPool(ACCESS).release({PRISTINE: "true"})
        assert await images.has_pool()

    other = OsdPool(CephCli("ceph", "admin", "other"), data_pool="p1")
    claimed = await other.claim("1", "another cluster", force_reuse=False)
    await images.create("image_of_a_lost_member", MIB)
    await assert_kept()
    await other.release(claimed)
    for create, remove in (
        ("rbd create --size 1 p1/vm && rbd trash mv p1/vm", "rbd trash purge --no-progress p1"),
        ("rbd namespace create p1/tenant", "rbd namespace remove p1/tenant"),
        ("echo data | rados -p p1 put rbd_data.7.abc.0 -", "rados -p p1 rm rbd_data.7.abc.0"),
    ):
        ceph.run("sh", "-c", create)
        await assert_kept()
        ceph.run("sh", "-c", remove)
    await OsdPool(ACCESS).release({PRISTINE: "true"})
    assert not await images.has_pool()


async def test_error_says_why_a_command_may_have_hung(ceph: Ceph, images: RbdImages) -> None:
    ceph.run("ceph", "osd", "pause")
    try:
        with pytest.raises(DriverError, match='was killed. The OSD pool "p1" may be full'):
            await ACCESS.rbd("ls", "p1", limit=1)
    finally:
        ceph.run("ceph", "osd", "unpause")


@pytest.mark.release
async def test_error_names_unreachable_cluster(ceph: Ceph, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "away.conf").write_text(ceph.settings.replace("mon host = 127.0.0.1", "mon host = 127.0.0.2"))
    monkeypatch.setenv("CEPH_CONF", str(tmp_path / "away.conf"))
    with trio.fail_after(60), pytest.raises(DriverError, match='No monitor of the Ceph cluster "ceph" responds'):
        await RbdImages(ACCESS).names()
    with trio.fail_after(60), pytest.raises(DriverError, match='No monitor of the Ceph cluster "ceph" responds'):
        await ACCESS.ceph("osd", "pool", "ls")
