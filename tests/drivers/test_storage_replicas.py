"""Incremental replication of volumes between two pools, on btrfs and ZFS."""

import mmap
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage import block_volume_files, rsync
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.replicas import Captured
from lxdnode.node.storage.transfer import copy as copy_between_pools
from tests.harness.chaos.simulation.fakes.storage import fake_storage
from tests.harness.fs_compare import sample_acl
from tests.harness.pool_pairs import replicas, replicate, replicating_pools
from tests.harness.sample_volumes import C1, C2, SNAPSHOT
from tests.harness.vm_disks import write_at

LARGE = 4 << 20
NEED_A_REAL_FILE_SYSTEM = (
    "test_disk_keeps_its_attributes_and_each_small_write_is_replicated",
    "test_every_write_is_a_change",
)


@pytest.fixture(params=["btrfs", "btrfs simulated", pytest.param("zfs", marks=pytest.mark.lab)])
async def pools(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[list[Driver]]:
    driver, _, is_simulated = request.param.partition(" ")
    if is_simulated and request.node.originalname in NEED_A_REAL_FILE_SYSTEM:
        pytest.skip("not applicable: the simulation's subvolumes have neither extents nor transaction IDs")
    with fake_storage(tmp_path) if is_simulated else nullcontext():
        async with replicating_pools(driver, tmp_path) as created:
            yield created


async def test_replica_is_updated_incrementally_and_survives_a_broken_transfer(pools: list[Driver]) -> None:
    here, there = pools
    path, large = await here.create_volume(C1), os.urandom(LARGE)
    if here.capabilities.subvolumes:
        subvolumes.create(path / "nested")
    (path / "nested").mkdir(exist_ok=True)
    (path / "nested/large").write_bytes(large)
    assert await replicate(pools, C1, "a", "") > LARGE
    (path / "note").write_text("snapshot")
    await here.copy_volume(C1, SNAPSHOT)
    (path / "note").write_text("b")
    assert await replicate(pools, SNAPSHOT, "s", "a") < LARGE / 8
    assert await replicate(pools, C1, "b", "a") < LARGE / 8
    await replicas(here).prune("out", {"b"})
    await replicas(there).prune("in", {"s", "b"})

    (path / "more").write_bytes(os.urandom(LARGE))
    with pytest.raises(DriverError):
        await replicate(pools, C1, "c", "b", LARGE / 2)
    assert await replicas(there).names("in") == {"s", "b"}
    await replicas(there).prune("in", {"s", "b"})
    (path / "more").unlink()
    (path / "note").write_text("d")
    assert await replicate(pools, C1, "d", "b") < LARGE / 8
    await replicas(there).prune("in", {"s", "d"})

    await replicas(there).promote("in", "d", C1)
    await replicas(there).promote("in", "s", SNAPSHOT)
    await replicas(there).prune("in")
    assert not await replicas(there).sets()
    assert (there.path(C1) / "nested/large").read_bytes() == large
    assert (there.path(C1) / "note").read_text() == "d"
    (there.path(C1) / "note").write_text("writable")
    async with there.mounted(SNAPSHOT) as snapshot:
        assert (snapshot / "note").read_text() == "snapshot"
    assert set(await there.list_local_volumes()) == {C1, SNAPSHOT}


async def test_disk_keeps_its_attributes_and_each_small_write_is_replicated(pools: list[Driver]) -> None:
    here, there = pools
    image = Volume(Kind.IMAGE, "disk")
    await here.create_volume(image)
    async with here.mounted(image) as path:
        await block_volume_files.grow(path, LARGE)
        write_at(path / "root.img", 0, os.urandom(LARGE))
    disk = await here.copy_volume(image, C1) / "root.img"
    await replicate(pools, C1, "a", "")
    for parent, name in ("ab", "bc"):  # On btrfs, only the first write after a snapshot is copied.
        assert await replicas(here).unchanged([Captured("out", parent, C1)])
        for offset in [*range(0, LARGE, LARGE // 8)] * 2:
            write_at(disk, offset, os.urandom(4096))
            await replicas(here).flush()
        assert not await replicas(here).unchanged([Captured("out", parent, C1)])
        assert await replicate(pools, C1, name, parent) < 8 * (32 << 10)
        await replicas(here).prune("out", {name})
    await replicas(there).promote("in", "c", C1)
    await copy_between_pools(there, here, [C1], [C2])
    await there.configure_volume(C2)
    for path in (here.path(C1), there.path(C1), there.path(C2)):
        assert (path / "root.img").read_bytes() == disk.read_bytes()
        if here.name == "zfs":
            assert (path / "root.img").stat().st_blksize == os.statvfs(path).f_bsize == 16 << 10
        else:
            assert await block_volume_files.is_in_place(path)


async def test_data_that_a_copy_shares_with_its_snapshots_is_sent_once(pools: list[Driver]) -> None:
    here, there = pools
    original, copy, second_copy = (
        [Volume(Kind.SNAPSHOT, f"{name}/s0"), Volume(Kind.SNAPSHOT, f"{name}/s1"), Volume(Kind.CONTAINER, name)]
        for name in ("c1", "c2", "c3")
    )
    path = await here.create_volume(C1)
    large = os.urandom(LARGE)
    (path / "large").write_bytes(large)
    for snapshot in original[:-1]:
        (path / "note").write_text(snapshot.name)
        await here.copy_volume(C1, snapshot)
    (path / "note").write_text("latest")
    await here.copy_volumes(original, copy)
    await here.copy_volumes(copy, second_copy)

    sent = 0
    parent = ""
    for name, volume in zip("abc", second_copy, strict=True):
        sent += await replicate(pools, volume, name, parent)
        if volume.kind.is_snapshot and await replicas(here).can_be_parent(volume, second_copy[-1]):
            parent = name
    assert LARGE < sent < 1.5 * LARGE
    for name, note in zip("abc", ("c1/s0", "c1/s1", "latest"), strict=True):
        async with replicas(there).opened("in", name) as files:
            assert (files / "note").read_text() == note
            assert (files / "large").read_bytes() == large


@pytest.mark.parametrize("pools", ["btrfs"], indirect=True)
async def test_files_do_not_inherit_the_default_acl_of_the_top_directory(pools: list[Driver]) -> None:
    here, there = pools
    path = await here.create_volume(C1)
    (path / "plain").mkdir()
    attribute = "system.posix_acl_default"
    for parent, name in ("", "none"), ("none", "added"), ("added", "kept"), ("kept", "removed"):
        if name == "added":
            os.setxattr(path, attribute, sample_acl())
        elif name == "removed":
            os.removexattr(path, attribute)
        (path / "plain" / name).touch()
        await replicate(pools, C1, name, parent)
        await replicas(there).promote("in", name, C2)
        assert os.listxattr(there.path(C2)) == os.listxattr(path)
        assert os.listxattr(there.path(C2) / "plain" / name) == []
        await there.delete_volume(C2)


async def test_unrelated_parent_leads_to_a_complete_stream(pools: list[Driver]) -> None:
    here, there = pools
    for volume, name, parent in ((C1, "a", ""), (C2, "b", "a")):
        (await here.create_volume(volume) / name).write_text(name)
        await replicate(pools, volume, name, parent)
    await replicas(there).promote("in", "b", C2)
    assert [file.name for file in there.path(C2).iterdir()] == ["b"]
    await replicas(here).prune("out")
    assert not await replicas(here).sets()


async def test_sent_copy_shows_whether_its_volume_has_diverged(pools: list[Driver]) -> None:
    here = pools[0]
    path = await here.create_volume(C1)
    if here.capabilities.subvolumes:
        subvolumes.create(path / "nested")
    note = path / "nested/note"
    note.parent.mkdir(exist_ok=True)
    note.write_text("one")
    times = note.stat()
    await replicate(pools, C1, "a", "")
    (path / "ignored").touch()
    async with replicas(here).opened("out", "a") as copy:
        assert await rsync.is_identical(path, copy, ["ignored"])
        assert not await rsync.is_identical(path, copy)
        note.write_text("two")
        os.utime(note, ns=(times.st_atime_ns, times.st_mtime_ns))
        assert not await rsync.is_identical(path, copy, ["ignored"])
        note.unlink()
        assert not await rsync.is_identical(path, copy, ["ignored"])
    await here.delete_volume(C1)
    await replicas(here).prune("out")
    assert not await replicas(here).sets()


async def test_first_replication_sends_the_data_of_snapshots_once(pools: list[Driver]) -> None:
    here, there = pools
    volumes = {"s": SNAPSHOT, "t": Volume(SNAPSHOT.kind, "c1/later"), "a": C1}
    path = await here.create_volume(C1)
    (path / "large").write_bytes(large := os.urandom(LARGE))
    for name, volume in volumes.items():
        (path / "note").write_text(name)
        if volume.kind.is_snapshot:
            await here.copy_volume(C1, volume)
            assert await replicas(here).can_be_parent(volume, C1)
    sizes = [
        await replicate(pools, volumes[name], name, parent) for name, parent in (("s", ""), ("t", "s"), ("a", "t"))
    ]
    assert sum(sizes) < 1.2 * LARGE
    for name, volume in volumes.items():
        await replicas(there).promote("in", name, volume)
    await replicas(there).prune("in")
    for name, volume in volumes.items():
        async with there.mounted(volume) as files:
            assert (files / "note").read_text() == name
            assert (files / "large").read_bytes() == large


async def test_set_id_bits_survive_a_change_of_the_owner(pools: list[Driver]) -> None:
    """An ID shift changes all owners, and then gives each file its mode back."""
    here, there = pools
    path = await here.create_volume(C1)
    modes = {"sudo": 0o4755, "with space\n": 0o2755, "plain": 0o755}
    (path / "old").mkdir()
    for name, mode in modes.items():
        (path / "old" / name).touch()
        (path / "old" / name).chmod(mode)
    await replicate(pools, C1, "a", "")
    for name, mode in modes.items():
        os.chown(path / "old" / name, 1000000, 1000000)
        (path / "old" / name).chmod(mode)
    (path / "old").rename(path / "bin")
    await replicate(pools, C1, "b", "a")
    await replicas(there).promote("in", "b", C1)
    assert {file.name: file.stat().st_mode & 0o7777 for file in (there.path(C1) / "bin").iterdir()} == modes


async def test_replication_reverses_without_a_full_copy(pools: list[Driver]) -> None:
    data = os.urandom(LARGE)
    (await pools[0].create_volume(C1) / "large").write_bytes(data)
    await replicate(pools, C1, "copy0", "")
    for number in range(3):
        old, new = map(replicas, pools)
        name = f"copy{number}"
        await new.promote("in", name, C1)
        for _repeated in range(2):
            await new.rename("in", "out")
            await old.rename("out", "in")
            await old.mark_received("in", name)
        await old.prune("in", [name])
        await pools[0].delete_volume(C1)
        await new.prune("out", [name])
        assert await old.names("in") == {name}
        pools = pools[::-1]
        assert (pools[0].path(C1) / "large").read_bytes() == data
        (pools[0].path(C1) / name).touch()
        assert await replicate(pools, C1, f"copy{number + 1}", name) < LARGE / 4
    assert len(list(pools[0].path(C1).glob("copy*"))) == 3


@contextmanager
def opened(file: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(file, os.O_RDWR | flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def overwrite(file: Path, flags: int = 0, sync: Callable[[int], None] = os.fdatasync) -> None:
    """Replace a file's first page, as a database or QEMU does. An anonymous mapping is aligned for O_DIRECT."""
    with opened(file, flags) as descriptor, mmap.mmap(-1, mmap.PAGESIZE) as page:
        page.write(os.urandom(mmap.PAGESIZE))
        os.pwrite(descriptor, page, 0)
        sync(descriptor)


async def is_unchanged(pool: Driver, name: str) -> bool:
    return bool(await replicas(pool).unchanged([Captured("out", name, C1)]))


async def test_every_write_is_a_change(pools: list[Driver]) -> None:
    here = pools[0]
    path = await here.create_volume(C1)
    for file in (path / "plain", path / "in-place"):
        file.touch()
        if file.name == "in-place" and here.capabilities.subvolumes:
            await run("chattr", "+C", file)
        file.write_bytes(os.urandom(4 * mmap.PAGESIZE))
    with opened(path / "in-place") as descriptor, mmap.mmap(descriptor, 0) as mapping:

        def store(*, is_synced: bool) -> None:
            mapping[:8] = os.urandom(8)
            if is_synced:
                mapping.flush()

        changes: dict[str, Callable[[], object]] = {
            "fsync": lambda: overwrite(path / "plain", sync=os.fsync),
            "unsynced": lambda: overwrite(path / "plain", sync=lambda _descriptor: None),
            "in-place": lambda: overwrite(path / "in-place"),
            "msync": lambda: store(is_synced=True),
            "msync-of-the-same-page": lambda: store(is_synced=True),
            "mode": lambda: (path / "plain").chmod(0o600),
            "deletion": (path / "plain").unlink,
        }
        if here.capabilities.subvolumes:  # The others take too long in the lab.
            subvolumes.create(path / "nested")
            subvolumes.create(path / "nested/inner")
            (path / "nested/inner/file").write_bytes(bytes(mmap.PAGESIZE))

            def protect() -> None:
                with open_directory(path / "nested") as nested:
                    subvolumes.set_read_only(nested, True)

            changes = {
                "direct": lambda: overwrite(path / "plain", os.O_DIRECT),
                "direct-in-place": lambda: overwrite(path / "in-place", os.O_DIRECT),
                "synchronous": lambda: overwrite(path / "in-place", os.O_DIRECT | os.O_DSYNC, lambda _descriptor: None),
                "unsynced-store": lambda: store(is_synced=False),
                "attribute": lambda: os.setxattr(path / "plain", "user.note", b"1"),
                "times": lambda: os.utime(path / "plain", (1, 1)),
                "truncation": lambda: os.truncate(path / "plain", mmap.PAGESIZE),
                **changes,
                "nested-write": lambda: overwrite(path / "nested/inner/file"),
                "nested-deletion": lambda: subvolumes.delete(path / "nested/inner"),
                "nested-creation": lambda: subvolumes.create(path / "nested/inner"),
                "nested-flag": protect,
            }
        parent = "first"
        await replicate(pools, C1, parent, "")
        for name, change in changes.items():
            assert await is_unchanged(here, parent), name
            change()
            assert not await is_unchanged(here, parent), name
            await replicate(pools, C1, name, parent)
            async with replicas(pools[1]).opened("in", name) as files:
                assert (files / "in-place").read_bytes() == mapping[:], name
            parent = name


@pytest.mark.parametrize("pools", ["btrfs"], indirect=True)
async def test_synced_write_is_a_change_after_a_power_cut(pools: list[Driver], tmp_path: Path) -> None:
    """Such a write is only in the log of btrfs, whose replay leaves no mark of a change."""
    here = pools[0]
    (await here.create_volume(C1) / "rows").write_bytes(bytes(mmap.PAGESIZE))
    await replicate(pools, C1, "a", "")
    assert await is_unchanged(here, "a")
    overwrite(here.path(C1) / "rows", sync=os.fsync)
    written = (here.path(C1) / "rows").read_bytes()
    await run("cp", "--sparse=always", here.config["source"], tmp_path / "at-the-cut")
    await here.unmount()
    await run("mv", tmp_path / "at-the-cut", here.config["source"])

    await here.mount()

    assert not await is_unchanged(here, "a")  # First, because reading a file changes its access time.
    assert (here.path(C1) / "rows").read_bytes() == written


async def test_only_changes_of_the_volume_itself_count(pools: list[Driver]) -> None:
    here = pools[0]
    path = await here.create_volume(C1)
    (path / "note").write_text("old")
    await here.copy_volume(C1, SNAPSHOT)
    (path / "note").write_text("new")
    await here.copy_volume(C1, C2)
    await replicate(pools, C1, "a", "")
    (here.path(C2) / "note").write_text("other")
    assert await is_unchanged(here, "a")
    assert not await is_unchanged(here, "missing")
    await here.restore_volume(SNAPSHOT, C1)
    assert not await is_unchanged(here, "a")


@pytest.mark.parametrize("is_started", [False, True])
async def test_diverged_volume_leaves_a_common_parent(pools: list[Driver], is_started: bool) -> None:
    """After a failover, its host receives only the changes. Or its clone is started, and only those are sent back."""
    old, new = pools
    diverged = Volume(C1.kind, "c1-diverged")
    (await old.create_volume(C1) / "large").write_bytes(data := os.urandom(LARGE))
    await replicate(pools, C1, "common", "")
    (old.path(C1) / "old").touch()
    await replicas(new).promote("in", "common", C1)
    await replicas(new).rename("in", "out")
    (new.path(C1) / "new").touch()
    await replicas(old).rename("out", "in")
    await replicas(old).mark_received("in", "common")
    await old.rename_volume(C1, diverged.name)
    if is_started:
        await old.copy_volume(diverged, C1)
        await replicas(old).rename("in", "out")
        await old.delete_volume(diverged)
        await replicas(new).rename("out", "in")
        await replicas(new).mark_received("in", "common")
        await new.rename_volume(C1, diverged.name)
    sender, receiver = (old, new) if is_started else (new, old)
    assert await replicate([sender, receiver], C1, "next", "common") < LARGE / 8
    await replicas(receiver).prune("in", ["next"])
    assert {file.name for file in receiver.path(diverged).iterdir()} == {"large", "new" if is_started else "old"}
    await receiver.delete_volume(diverged)
    await replicas(receiver).promote("in", "next", C1)
    assert {file.name for file in receiver.path(C1).iterdir()} == {"large", "old" if is_started else "new"}
    assert (receiver.path(C1) / "large").read_bytes() == data
