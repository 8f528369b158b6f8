"""The rules that keep data safe, for every storage driver (drivers/DESIGN.md, "The rules for data").

`test_storage_conformance.py` uses default settings in empty pools of their own. These tests use other settings, pools
that fill up, and storage that is shared with other programs.
"""

import mmap
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.storage import block_volume_files, fsutil
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.registry import REPLICATING
from lxdnode.node.storage import transfer
from lxdnode.node.storage.instance_snapshots import instance_volumes
from tests.harness import ceph
from tests.harness.block import loop_device
from tests.harness.driver_pools import (
    add_foreign_objects,
    created_pool,
    encrypted_dataset,
    mounted_file_system,
    nearly_full,
    run,
)
from tests.harness.pool_pairs import refresh, replicas, replicate
from tests.harness.programs.steps import after
from tests.harness.random_files import MIB, Contents, RandomChanges, contents, write_at
from tests.harness.requirements import require_ceph, require_thin_pools, require_zfs
from tests.harness.sample_volumes import C1

Config = Mapping[str, str]
DATA = Volume(Kind.CUSTOM, "default_data")
SNAPSHOT = Volume(Kind.CUSTOM_SNAPSHOT, "1234")
COPY = Volume(Kind.CUSTOM, "default_copy")
ENCRYPTED = {"source": "encrypted"}
"""Stands for a dataset that inherits its encryption."""


def cases(*names: str) -> list[object]:
    """Return the parameters for names that begin with a driver. Only `dir` and btrfs need no lab."""
    return [pytest.param(name, marks=() if name.startswith(("dir", "btrfs")) else pytest.mark.lab) for name in names]


@pytest.fixture(scope="module")
def ceph_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    require_ceph()
    with ceph.running(tmp_path_factory.mktemp("ceph")) as created, pytest.MonkeyPatch.context() as patch:
        for name, value in created.environment.items():
            patch.setenv(name, value)
        yield


@pytest.fixture
def driver(request: pytest.FixtureRequest, case: str) -> str:
    """The driver with which the test's `case` begins. The test is skipped if this host lacks it."""
    if os.getuid() != 0:
        pytest.skip("needs root")
    name = case.split()[0]
    if name == "lvm":
        require_thin_pools()
    if name == "zfs":
        require_zfs()
    if name == "ceph":
        request.getfixturevalue("ceph_cluster")
    return name


async def read(pool: Driver, volume: Volume) -> Contents:
    async with pool.mounted(volume) as path:
        return contents(path)


# A copy equals its source.


@dataclass(frozen=True)
class Layout:
    """The settings of three pools, and of the volume that travels between them."""

    pools: tuple[Config, Config, Config] = ({}, {}, {})
    volume: Config = field(default_factory=dict)
    is_disk: bool = False


def _mounted_with(options: str) -> Config:
    return {"btrfs.mount_options": options}


def _formatted_with(kind: str) -> Config:
    return {"volume.block.filesystem": kind, "volume.size": "320MiB"}


_LARGE_BLOCKS = {"volume.zfs.blocksize": "1MiB"}
LAYOUTS = {
    "dir": Layout(),
    "dir disk": Layout(is_disk=True),
    "btrfs": Layout(),
    "btrfs disk": Layout(is_disk=True),
    "btrfs compressed": Layout((_mounted_with("compress-force=zstd"),) * 3),
    "btrfs different": Layout((_mounted_with("compress=lzo"), {}, _mounted_with("nodatacow"))),
    "btrfs different disk": Layout(({}, _mounted_with("compress=zstd"), {}), is_disk=True),
    "zfs large blocks": Layout(volume={"zfs.blocksize": "1MiB"}),
    "zfs different": Layout((_LARGE_BLOCKS, {"volume.zfs.blocksize": "8KiB"}, {})),
    "zfs encrypted": Layout((ENCRYPTED | _LARGE_BLOCKS, {}, ENCRYPTED)),
    "zfs disk": Layout(({}, _LARGE_BLOCKS, ENCRYPTED), is_disk=True),
    "lvm different": Layout((_formatted_with("ext4"), _formatted_with("xfs"), {"lvm.use_thinpool": "false"})),
    "lvm disk": Layout(is_disk=True),
    "ceph different": Layout(({"ceph.rbd.clone_copy": "false"}, _formatted_with("xfs"), _formatted_with("btrfs"))),
}
_DEFAULTS = {
    "dir": {},
    "btrfs": {"size": "1GiB"},
    "zfs": {"size": "256MiB"},
    "lvm": {"size": "1GiB", "volume.size": "256MiB"},
    "ceph": {"ceph.osd.pg_num": "1", "volume.size": "256MiB"},
}


@asynccontextmanager
async def three_pools(layout: Layout, driver: str, directory: Path) -> AsyncIterator[list[Driver]]:
    async with AsyncExitStack() as stack:
        pools = []
        for name, own in zip(("lxdn-a", "lxdn-b", "lxdn-c"), layout.pools, strict=True):
            config = {**_DEFAULTS[driver], **own}
            if is_encrypted := own.get("source") == ENCRYPTED["source"]:
                config = {**own, "source": stack.enter_context(encrypted_dataset(directory / f"{name}-disk", name))}
            pools.append(await stack.enter_async_context(created_pool(directory, name, driver, config)))
            assert await pools[-1].is_encrypted() == is_encrypted
        yield pools


async def hand_over(old: Driver, new: Driver, volume: Volume, name: str) -> None:
    """Start the replica `name` in the pool `new`, and keep it in the pool `old` as the parent for the way back."""
    await replicas(new).promote("in", name, volume)
    await new.configure_volume(volume)
    await replicas(new).rename("in", "out")
    await replicas(old).rename("out", "in")
    await replicas(old).mark_received("in", name)
    await replicas(old).prune("in", [name])
    await old.delete_volume(volume)
    await replicas(new).prune("out", [name])


@pytest.mark.parametrize("case", cases(*LAYOUTS))
async def test_volume_is_the_same_after_moving_there_and_back_and_on(case: str, driver: str, tmp_path: Path) -> None:
    layout = LAYOUTS[case]
    changes = RandomChanges(seed=list(LAYOUTS).index(case))
    volume = replace(DATA, config=layout.volume)
    if layout.is_disk:
        volume = replace(DATA, config={"size": "8MiB"}, content_type="block")

    def change(pool: Driver) -> None:
        if layout.is_disk:
            changes.change_disk(pool.path(volume) / block_volume_files.FILE)
        else:
            changes.change(pool.path(volume))

    async with three_pools(layout, driver, tmp_path) as (a, b, c):
        path = await a.create_volume(volume)
        if layout.is_disk:
            await a.grow_disk(volume)
            write_at(path / block_volume_files.FILE, MIB, os.urandom(4 * MIB))
        else:
            changes.fill(path)
        for number, (old, new) in enumerate([(a, b), (b, a), (a, c)]):
            change(old)
            if driver in REPLICATING:
                await replicate([old, new], volume, f"first{number}", "last0" if new is a else "")
                change(old)
                expected = await read(old, volume)
                await replicate([old, new], volume, f"last{number}", f"first{number}")
                await hand_over(old, new, volume, f"last{number}")
            else:
                expected = await read(old, volume)
                await transfer.copy(new, old, [volume], [volume])
                await old.delete_volume(volume)
            assert await read(new, volume) == expected, f"from {old.pool} to {new.pool}"


@pytest.mark.parametrize("case", cases(*(name for name in LAYOUTS if name.split()[0] in REPLICATING)))
async def test_copy_is_the_same_after_refreshes_there_and_back(case: str, driver: str, tmp_path: Path) -> None:
    layout = LAYOUTS[case]
    changes = RandomChanges(seed=list(LAYOUTS).index(case))
    [s0, s1, s2, _] = instance_volumes("c1", ("s0", "s1", "s2"))
    volume = replace(C1, config=layout.volume)

    def change(pool: Driver) -> None:
        if layout.is_disk:
            changes.change_disk(pool.path(volume) / block_volume_files.FILE)
        else:
            changes.change(pool.path(volume))

    async with three_pools(layout, driver, tmp_path) as (a, b, c):
        path = await a.create_volume(volume)
        if layout.is_disk:
            await block_volume_files.grow(path, 8 * MIB)
            write_at(path / block_volume_files.FILE, MIB, os.urandom(4 * MIB))
        else:
            changes.fill(path)
        await a.copy_volume(volume, s0)
        for pool in (b, c):
            await transfer.copy(pool, a, [s0, volume], [s0, volume])
        for old, new, added, existing in ((a, b, s1, ["s0"]), (b, a, s2, ["s0", "s1"]), (a, c, None, ["s0"])):
            change(old)
            change(new)
            if added:
                await old.copy_volume(volume, added)
                change(old)
            names = ["s0", "s1"] if added is s1 else ["s0", "s1", "s2"]
            await refresh(old, new, names, existing)
            for part in instance_volumes("c1", names):
                assert await read(new, part) == await read(old, part), f"{part} from {old.pool} to {new.pool}"


@pytest.mark.parametrize("case", cases("dir", "btrfs", "zfs", "lvm"))
async def test_copy_has_the_unsynced_writes_through_mmap(case: str, driver: str, tmp_path: Path) -> None:
    async with (
        created_pool(tmp_path, "lxdn-a", driver, _DEFAULTS[driver]) as pool,
        created_pool(tmp_path, "lxdn-b", driver, _DEFAULTS[driver]) as other,
    ):
        file = await pool.create_volume(DATA) / "file"
        file.write_bytes(bytes(mmap.PAGESIZE))
        for receiver, copy in (pool, SNAPSHOT), (other, COPY):
            data = os.urandom(mmap.PAGESIZE)
            with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapping:
                mapping[:] = data
            await transfer.copy(receiver, pool, [DATA], [copy])
            async with receiver.mounted(copy) as path:
                assert (path / "file").read_bytes() == data, copy


# The operations that the other two rules are tested with. Each pool has `DATA` and its older `SNAPSHOT`.


@dataclass(frozen=True)
class Operation:
    """An operation, and what it does to the contents of the volumes.

    Attributes:
        run: Gets the pool, and another pool that has the same volumes.
        copies: The volume whose contents each new or changed volume must have afterwards.
    """

    run: Callable[[Driver, Driver], Awaitable[object]]
    copies: Mapping[Volume, Volume] = field(default_factory=dict)


async def _rename_there_and_back(pool: Driver, _other: Driver) -> None:
    await pool.rename_volume(DATA, COPY.name)
    await pool.rename_volume(COPY, DATA.name)


async def _resize(pool: Driver, size: int) -> None:
    if pool.capabilities.quotas:
        await pool.set_quota(DATA, size)


OPERATIONS = {
    "copy": Operation(lambda pool, _other: pool.copy_volume(DATA, COPY), {COPY: DATA}),
    "copy from another pool": Operation(lambda pool, other: transfer.copy(pool, other, [DATA], [COPY]), {COPY: DATA}),
    "rename": Operation(_rename_there_and_back),
    "grow": Operation(lambda pool, _other: _resize(pool, 400 * MIB)),
    "shrink": Operation(lambda pool, _other: _resize(pool, 48 * MIB)),
    "restore": Operation(lambda pool, _other: pool.restore_volume(SNAPSHOT, DATA), {DATA: SNAPSHOT}),
}


async def add_volumes(pool: Driver) -> dict[Volume, Contents]:
    """Create `SNAPSHOT` and the smaller `DATA`, with 12 MiB and 6 MiB, and return their contents."""
    path = await pool.create_volume(DATA)
    for number in range(6):
        (path / str(number)).mkdir()
        write_at(path / f"{number}/file", 0, os.urandom(2 * MIB))
    await pool.copy_volume(DATA, SNAPSHOT)
    for number in range(6):
        os.truncate(path / f"{number}/file", 0)
        write_at(path / f"{number}/file", 0, os.urandom(MIB))
    await fsutil.sync(path)
    return {volume: await read(pool, volume) for volume in (DATA, SNAPSHOT)}


@asynccontextmanager
async def with_same_data(pool: Driver, directory: Path) -> AsyncIterator[Driver]:
    """Yield a `dir` pool that has a copy of `DATA`."""
    async with created_pool(directory, "lxdn-other", "dir", {}) as other:
        await other.copy_volume(DATA, DATA, origin=pool)
        yield other


async def remount(pool: Driver) -> None:
    """Make the following reads come from the disk, and let the driver clean up as at the start of a daemon."""
    await pool.unmount()
    await pool.mount()
    await pool.delete_leftovers()
    await transfer.delete_stale(pool)
    await pool.activate(DATA)


# An operation that fails has changed nothing.


@pytest.mark.parametrize("case", cases("dir", "btrfs", "zfs", "lvm", "lvm plain"))
async def test_operation_in_a_pool_that_fills_leaves_old_or_new_contents(
    case: str, driver: str, tmp_path: Path
) -> None:
    async with AsyncExitStack() as stack:
        config = {"size": "128MiB", "volume.size": "256MiB"}
        if driver == "dir":
            config = {"source": str(stack.enter_context(mounted_file_system(tmp_path, "ext4", 64 * MIB)) / "pool")}
        if case == "lvm plain":
            config = {"size": "256MiB", "volume.size": "64MiB", "lvm.use_thinpool": "false"}
        pool = await stack.enter_async_context(created_pool(tmp_path, "lxdn-small", driver, config))
        expected = await add_volumes(pool)
        other = await stack.enter_async_context(with_same_data(pool, tmp_path))
        failures = []
        # Growing comes last. ext4 writes the new inode tables at a random later time, which would use up the room.
        for name, operation in sorted(OPERATIONS.items(), key=lambda item: item[0] == "grow"):
            async with nearly_full(pool, room=2 * MIB):
                try:
                    await operation.run(pool, other)
                except (DriverError, OSError):
                    failures.append(name)
                else:
                    expected |= {target: expected[source] for target, source in operation.copies.items()}
            await remount(pool)
            assert {volume: await read(pool, volume) for volume in await pool.list_local_volumes()} == expected, name
            await pool.delete_volume(COPY)
            expected.pop(COPY, None)
        assert "copy from another pool" in failures, "the pool did not fill"


_CEPH_FILLS_AFTER = {
    "copy": "clone",
    "copy from another pool": "lock add",  # The new file system is written next.
    "rename": "rename",
    "grow": "resize",
    "shrink": "lock add",
    "restore": "rename lxdn-small/custom_default_data",  # Between the two renames of the swap.
}
"""For each operation, the `rbd` command after whose first call its OSD pool becomes full."""


async def run_while_ceph_fills(name: str, pool: Driver, other: Driver, *, is_killed: bool) -> None:
    """Run an operation whose OSD pool reaches its quota, and raise the quota once the operation is stuck.

    Args:
        is_killed: End the operation first, as if its daemon had died. Its rollback then cannot run any command.
    """
    is_full = trio.Event()
    has_ended = trio.Event()

    async def fill(_cli: CephCli, *args: str) -> None:
        if " ".join(args).startswith(_CEPH_FILLS_AFTER[name]) and not is_full.is_set():
            ceph.set_full(pool.pool, is_full=True)
            is_full.set()

    def refuse(_program: object) -> None:
        raise DriverError("the daemon is dead")

    async def operate() -> None:
        with suppress(DriverError) if is_killed else nullcontext():
            await OPERATIONS[name].run(pool, other)
        has_ended.set()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CephCli, "rbd", after(CephCli.rbd, fill))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operate)
            await is_full.wait()
            try:
                await trio.sleep(2)  # Ceph does not show that a client waits.
                assert not has_ended.is_set(), f"the full pool has not stopped the {name}"
                if is_killed:
                    patch.setattr(command, "require", refuse)
                    nursery.cancel_scope.cancel()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(lambda: ceph.set_full(pool.pool, is_full=False))


def without_directory_times(files: Contents) -> Contents:
    """Leave out what a shrink may change: `resize2fs` updates the time of a directory whose inodes it renumbers."""
    return {(path, fact): value for (path, fact), value in files.items() if fact != "time" or (path, "links") in files}


@pytest.mark.parametrize("case", cases("ceph waits", "ceph is killed"))
async def test_operation_in_a_ceph_pool_that_fills_leaves_old_or_new_contents(
    case: str, driver: str, tmp_path: Path
) -> None:
    """A full OSD pool blocks its writers instead of failing them."""
    is_killed = case == "ceph is killed"
    async with AsyncExitStack() as stack:
        pool = await stack.enter_async_context(created_pool(tmp_path, "lxdn-small", driver, _DEFAULTS["ceph"]))
        expected = await add_volumes(pool)
        other = await stack.enter_async_context(with_same_data(pool, tmp_path))
        for name, operation in OPERATIONS.items():
            await run_while_ceph_fills(name, pool, other, is_killed=is_killed)
            if not is_killed:
                expected |= {target: expected[source] for target, source in operation.copies.items()}
            elif name == "rename":  # The next daemon does this, because of its intent record.
                await pool.rename_volume(COPY, DATA.name)
            await remount(pool)
            for volume, files in expected.items():
                assert without_directory_times(await read(pool, volume)) == without_directory_times(files), name
            await pool.delete_volume(COPY)
            expected.pop(COPY, None)
        await pool.delete_volumes([SNAPSHOT, DATA])
        assert run("rbd", "ls", pool.pool).split() == [b"lxd_lxdn-small"]


@pytest.mark.parametrize(("file_system", "needs_room"), [("ext4", True), ("btrfs", False)])
async def test_dir_refuses_a_restore_in_advance_if_the_copy_does_not_fit(
    file_system: str, needs_room: bool, tmp_path: Path
) -> None:
    with mounted_file_system(tmp_path, file_system, 128 * MIB) as top:
        async with created_pool(tmp_path, "lxdn-small", "dir", {"source": str(top / "pool")}) as pool:
            expected = await add_volumes(pool)
            async with nearly_full(pool, room=8 * MIB):
                with pytest.raises(RestoreRefused, match="Free some space") if needs_room else nullcontext():
                    await pool.check_restore(SNAPSHOT, DATA, 0, ())
            async with nearly_full(pool, room=16 * MIB):
                await pool.check_restore(SNAPSHOT, DATA, 0, ())
                await pool.restore_volume(SNAPSHOT, DATA)
            assert await read(pool, DATA) == expected[SNAPSHOT]


# We touch only what is ours.


@contextmanager
def shared_storage(case: str, directory: Path) -> Iterator[Config]:
    """Yield the configuration of a pool in storage that other programs can use too, and remove that afterwards."""
    if case in ("dir", "btrfs"):
        with mounted_file_system(directory, "ext4" if case == "dir" else "btrfs", 512 * MIB) as top:
            yield {"source": str(top / "pool")}
    elif case == "ceph":
        yield _DEFAULTS["ceph"]
    else:
        with loop_device(directory, 1 << 30) as device:
            if case == "zfs":
                run("zpool", "create", "-m", "none", "lxdn-theirs", device)
                config = {"source": "lxdn-theirs/pool"}
            else:
                run("vgcreate", "lxdn-theirs", device)
                config = {"source": "lxdn-theirs", "lvm.vg.force_reuse": "true", "volume.size": "64MiB"}
            try:
                yield config | ({"lvm.use_thinpool": "false"} if case == "lvm plain" else {})
            finally:
                run(*(("zpool", "destroy") if case == "zfs" else ("vgremove", "--force")), "lxdn-theirs")


@pytest.mark.parametrize("case", cases("dir", "btrfs", "zfs", "lvm", "lvm plain", "ceph"))
async def test_no_operation_touches_foreign_objects_with_names_like_ours(
    case: str, driver: str, tmp_path: Path
) -> None:
    with shared_storage(case, tmp_path) as config:
        async with created_pool(tmp_path, "lxdn-shared", driver, config) as pool:
            expected = await add_volumes(pool)
            describe_foreign = add_foreign_objects(pool)
            before = describe_foreign()
            async with with_same_data(pool, tmp_path) as other:
                for name, operation in OPERATIONS.items():
                    await operation.run(pool, other)
                    for target, source in operation.copies.items():
                        assert await read(pool, target) == expected[source], name
                    await pool.delete_volume(COPY)
                    assert describe_foreign() == before, name
            await remount(pool)
            assert describe_foreign() == before, "mount"
            await pool.delete_volumes([SNAPSHOT, DATA])
            assert not await pool.list_local_volumes()
        assert describe_foreign() == before, "delete the pool"
