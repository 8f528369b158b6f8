"""The base class of drivers that mount each volume, tested with ext4 image files, which every kernel supports."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import base_mounted, read_only_mount
from lxdnode.drivers.storage.base import Capabilities, Kind, Resources, Volume
from lxdnode.drivers.storage.base_mounted import MountingDriver

C1 = Volume(Kind.CONTAINER, "c1")
SNAPSHOT = Volume(Kind.SNAPSHOT, "c1/s1")
CUSTOM = Volume(Kind.CUSTOM, "default_data")


class Files(MountingDriver):
    """A driver that stores each volume as a file named KIND:NAME in the directory `files`."""

    name = "files"
    version = "1"
    capabilities = Capabilities()

    @property
    def _files(self) -> Path:
        return self._state / "files"

    def file(self, volume: Volume) -> Path:
        return self._files / f"{volume.kind}:{volume.name.replace('/', ':')}"

    async def create(self) -> dict[str, str]:
        self._files.mkdir(parents=True)
        await self.mount()
        return self.config

    async def delete(self) -> None:
        await self._unmount_all()

    async def _attach(self) -> None:
        pass

    async def _detach(self) -> None:
        pass

    async def _list_volumes(self) -> list[Volume]:
        result = (path.name.partition(":") for path in self._files.iterdir())
        return [Volume(Kind(kind), name.replace(":", "/")) for kind, _, name in result]

    async def _make(self, volume: Volume) -> None:
        await run("truncate", "--size", "8M", self.file(volume))
        await run("mkfs.ext4", "-q", self.file(volume))

    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        await run("mount", "-o", f"loop,{options}".rstrip(","), self.file(volume), path)

    async def _clone(self, source: Volume, target: Volume) -> None:
        await run("sync")
        await run("cp", self.file(source), self.file(target))

    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        self.file(volume).rename(self.file(renamed))

    async def _destroy(self, volume: Volume) -> None:
        deadline = trio.current_time() + 10  # Any process that lists loop devices delays their release.
        while await run("losetup", "--associated", self.file(volume)):
            if trio.current_time() > deadline:
                raise DriverError(f"{volume} is in use")
            await trio.sleep(0.05)
        self.file(volume).unlink(missing_ok=True)

    async def resources(self) -> Resources:
        raise NotImplementedError

    async def configure_volume(self, volume: Volume) -> None:
        raise NotImplementedError

    async def set_quota(self, volume: Volume, size: int) -> None:
        raise NotImplementedError

    async def exceeds(self, volume: Volume, size: int) -> bool:
        return False

    async def usage(self, volume: Volume) -> int | None:
        raise NotImplementedError


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Files]:
    pool = Files(tmp_path, "p1", {})
    await pool.create()
    yield pool
    await pool.delete()


class Killed(BaseException):
    """Simulates a daemon crash, in which nothing is rolled back."""


_STEPS = ("_clone", "_unexpose", "_destroy", "_rename", "_expose")


async def _is_killed(work: Callable[[], Awaitable[None]], pool: Files, after: int) -> bool:
    """Run work on a pool, crash after a number of steps and remount. Returns whether the crash was reached."""
    left = after

    def counted(step: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        async def do(*arguments: Volume) -> None:
            nonlocal left
            if not left:
                raise Killed
            left -= 1
            await step(*arguments)

        return do

    async def nothing(*_: object) -> None:
        await trio.lowlevel.checkpoint()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Rollback, "__aexit__", nothing)
        for step in _STEPS:
            patch.setattr(pool, step, counted(getattr(pool, step)))
        try:
            await work()
        except Killed:
            base_mounted._initialized_pools.clear()
        else:
            return False
    await pool.mount()
    return True


@pytest.mark.parametrize("is_shared", [False, True], ids=["local", "shared"])
@pytest.mark.parametrize("volume", [C1, CUSTOM], ids=str)
async def test_volume_has_old_or_new_files_after_crash_at_any_step_of_restore(
    pool: Files, volume: Volume, is_shared: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shared pool is recovered by the member that activates the volume, and any other pool when it is mounted."""
    monkeypatch.setattr(Files, "is_shared", is_shared)
    note = await pool.create_volume(volume) / "note"
    note.write_text("snapshot")
    await pool.copy_volume(volume, SNAPSHOT)
    note.write_text("later")
    found: list[str] = []
    while await _is_killed(partial(pool.restore_volume, SNAPSHOT, volume), pool, len(found)):
        assert set(await pool.volumes()) == {volume, SNAPSHOT}
        if is_shared:
            await pool.activate(volume)
        found.append(note.read_text())
        assert set(await pool._list_volumes()) == {volume, SNAPSHOT}
        note.write_text("later")
    assert found == sorted(found) and set(found) == {"later", "snapshot"}
    assert note.read_text() == "snapshot"


async def test_failed_preparation_of_replacement_changes_nothing(pool: Files) -> None:
    note = await pool.create_volume(C1) / "note"
    note.write_text("kept")
    with pytest.raises(DriverError, match="half done"):
        async with pool._replacing(C1, C1) as fresh:
            pool.file(fresh).write_text("garbage")
            raise DriverError("half done")
    assert (note.read_text(), await pool._list_volumes()) == ("kept", [C1])


async def test_deleted_volume_does_not_return_from_interrupted_swap(pool: Files) -> None:
    await pool.create_volume(C1)
    await pool._clone(C1, base_mounted._swap_volumes(C1)[1])
    await pool.delete_volume(C1)
    assert not await pool._list_volumes()


async def test_rename_is_atomic_after_crash_at_any_step(pool: Files) -> None:
    await pool.create_volume(C1)
    (pool.path(C1) / "note").write_text("kept")
    names, steps = ["c1", "c2"], 0
    while await _is_killed(partial(pool.rename_volume, Volume(Kind.CONTAINER, names[0]), names[1]), pool, steps):
        [result] = await pool._list_volumes()
        assert (pool.path(result) / "note").read_text() == "kept"
        names = [result.name, "c2" if result.name == "c1" else "c1"]
        steps += 1
    assert steps > 2


async def test_snapshot_left_mounted_by_crash_is_unmounted(pool: Files) -> None:
    await pool.create_volume(SNAPSHOT)
    async with pool.mounted(SNAPSHOT) as path:
        base_mounted._initialized_pools.clear()
        await pool.mount()
        assert not path.is_mount()


async def test_read_only_mount_left_by_crash_is_removed(pool: Files) -> None:
    path = pool.mount_point / f"{read_only_mount._PREFIX}left"
    path.mkdir()
    await run("mount", "-t", "tmpfs", "left", path)
    base_mounted._initialized_pools.clear()
    await pool.mount()
    assert not path.exists()


async def test_read_only_or_missing_volume_recovers_at_next_start(pool: Files) -> None:
    await pool.create_volume(C1)
    path, hidden = pool.path(C1), pool.file(C1).parent.with_name("hidden")
    await run("mount", "-o", "remount,ro", path)  # As the kernel does after a write error.
    await pool.activate(C1)
    (path / "note").write_text("kept")
    await run("umount", path)
    pool.file(C1).rename(hidden)
    with pytest.raises(DriverError):
        await pool.activate(C1)
    assert not path.exists()
    hidden.rename(pool.file(C1))
    await pool.activate(C1)
    assert (path / "note").read_text() == "kept"
