"""Disks are saved in rounds with the real restic, and a placeholder never takes the place of data."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.restic import disk_segments
from lxdnode.drivers.restic.access import Access
from lxdnode.drivers.restic.disk_segments import Parent, ParentUnusable
from lxdnode.drivers.restic.repository import Repository
from lxdnode.drivers.storage import block_volume_files
from tests.harness.offsite import KEY, create_repository
from tests.harness.vm_disks import MIB, check_disk, raw_disk, write_at

pytestmark = pytest.mark.slow

SIZE = 16 * MIB + 8192


@dataclass
class Saver:
    """Saves the disk in `directory`."""

    repository: Repository
    directory: Path

    async def back_up(self, tag: str, parent: Parent | None = None, changed: tuple[int, ...] = ()) -> Parent:
        data = await block_volume_files.data_extents(self.directory, disk_segments.segment_size(SIZE))
        stage = self.directory / f"stage-{tag}"
        stage.mkdir()
        await disk_segments.back_up(
            self.repository,
            self.directory,
            disk_segments.plan(SIZE, data, 1_800_000_000, parent, changed),
            stage=stage,
            host="test",
            tags=[tag],
            partial_tags=["partial"],
            progress=lambda _done, _total: None,
        )
        return await disk_segments.read_parent(self.repository, [tag])

    async def check(self, tag: str) -> None:
        target = self.directory / f"restored-{tag}"
        target.mkdir()
        await disk_segments.restore(self.repository, [tag], target, SIZE)
        check_disk(target / "root.img", self.directory / "root.img")


@pytest.fixture
def saver(tmp_path: Path) -> Saver:
    raw_disk(tmp_path / "root.img", SIZE)
    access = Access(str(create_repository(tmp_path / "vault")), KEY, {}, {}, {})
    return Saver(Repository(access, tmp_path / "cache", "test"), tmp_path)


async def test_rounds_add_up_to_the_disk(saver: Saver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_segments, "_MIN_ROUND", MIB)
    first = await saver.back_up("first")
    assert [snapshot.tags for snapshot in await saver.repository.snapshots()] == [["partial"], ["first"]]
    write_at(saver.directory / "root.img", 5 * MIB, os.urandom(100))
    await saver.back_up("second", first, (5 * MIB,))
    await saver.repository.forget([first.id])
    await saver.repository.prune()
    await saver.check("second")


async def test_placeholder_that_restic_has_read_fails_the_backup(saver: Saver) -> None:
    first = await saver.back_up("first")
    with pytest.raises(ParentUnusable):
        await saver.back_up("second", replace(first, times={**first.times, MIB: 1}))


@pytest.mark.release
async def test_missing_snapshot_is_neither_a_parent_nor_an_empty_disk(saver: Saver) -> None:
    with pytest.raises(ParentUnusable):
        await disk_segments.read_parent(saver.repository, ["none"])
    with pytest.raises(DriverError):
        await saver.check("none")
