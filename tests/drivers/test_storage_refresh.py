"""The stage of a refresh on a `dir` pool, which shares unchanged files with the container's volume."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.drivers.storage.refresh import delete_replaced_files, stage_for


async def test_container_is_unchanged_until_repeatable_commit(tmp_path: Path) -> None:
    driver, container, source = Dir(tmp_path, "pool", {}), Volume(Kind.CONTAINER, "c"), tmp_path / "source"
    await driver.create()
    volume = await driver.create_volume(container)
    (root := volume / "rootfs").mkdir()
    for name in ("same", "content", "mode", "deleted"):
        (root / name).write_text("old")
    shutil.copytree(volume, source)
    (source / "rootfs/content").write_text("longer")
    (source / "rootfs/mode").chmod(0o711)
    (source / "rootfs/deleted").unlink()

    def files() -> dict[str, tuple[str, bool]]:
        return {path.name: (path.read_text(), bool(path.stat().st_mode & 1)) for path in root.iterdir()}

    before, inode = files(), (root / "same").stat().st_ino
    stage = stage_for(driver, container, Volume(Kind.SNAPSHOT, "c/stage"))
    await stage.create()
    for is_repeated in (False, True):
        await stage.update(partial(fsutil.copy_changes, source), is_repeated=is_repeated)
        assert files() == before
    for _ in range(2):
        await stage.commit()
        assert files() == {"same": ("old", False), "content": ("longer", False), "mode": ("old", True)}
    assert (root / "same").stat().st_ino == inode
    await stage.clean_up()
    assert list(driver.path(stage.volume).parent.iterdir()) == []
    await delete_replaced_files(driver)
    assert sorted(path.name for path in driver.mount_point.iterdir()) == ["containers", "snapshots"]


async def test_source_cannot_make_the_stage_a_symlink(tmp_path: Path) -> None:
    """If a source sends a single file, rsync gives it the destination's name. A link would lead to another volume."""
    driver, container, source = Dir(tmp_path, "pool", {}), Volume(Kind.CONTAINER, "c"), tmp_path / "source"
    await driver.create()
    await driver.create_volume(container)
    source.mkdir()
    (source / "link").symlink_to(await driver.create_volume(Volume(Kind.CONTAINER, "victim")))

    async def send_link(target: rsync.Destination) -> None:
        argv = ("rsync", "-a", *await target.options(), "/source/link", target.argument)
        await sandbox.run(*argv, reads={"/source": source}, writes={"/volume": target.volume})

    stage = stage_for(driver, container, Volume(Kind.SNAPSHOT, "c/stage"))
    await stage.create()
    with pytest.raises(DriverError, match="did not send a directory"):
        await stage.update(send_link)
    await stage.clean_up()
    assert not driver.path(stage.volume).is_symlink()
