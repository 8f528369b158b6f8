"""An empty volume gets the image's files once, completely or not at all."""

import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.idmap import IdMap, Range
from lxdnode.drivers.oci import empty_volumes, volume_fill
from lxdnode.drivers.oci.volume_fill import STAGE, Target
from tests.harness.namespaces import run

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
DISK = {"type": "disk", "pool": "default", "source": "data", "path": "/link"}
FIRST = Range(1_000_000, 65536).full_map()
SECOND = Range(2_000_000, 65536).full_map()
NAMES = ["out", "program", "sub"]


class Killed(BaseException):
    """Stands for the death of the daemon."""


@pytest.fixture
def rootfs(tmp_path: Path) -> Path:
    data = tmp_path / "rootfs/data"
    (data / "sub").mkdir(parents=True)
    (data / "sub/file").write_bytes(os.urandom(1 << 17))
    (data / "program").touch()
    (data / "program").chmod(0o4755)
    (data / "out").symlink_to("/etc")
    data.chmod(0o750)
    (tmp_path / "rootfs/link").symlink_to("/../data")
    return data.parent


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    (tmp_path / "volume").mkdir(0o711)
    return tmp_path / "volume"


@pytest.fixture
def small(volume: Path) -> Iterator[Path]:
    run("mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(volume))
    yield volume
    run("umount", "--lazy", str(volume))


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize(("old", "new"), [((), ()), ((), FIRST), (FIRST, ()), (FIRST, SECOND)])
async def test_owners_and_modes_are_those_of_the_image(rootfs: Path, volume: Path, old: IdMap, new: IdMap) -> None:
    before, after = (idmap[0].Hostid if idmap else 0 for idmap in (old, new))
    run("chown", "-hR", f"{before + 7}:{before + 8}", str(rootfs))
    (rootfs / "data/program").chmod(0o4755)
    (volume / "lost+found").mkdir()
    os.chown(volume, after, after)
    await volume_fill.fill(Target(DISK, volume, new), rootfs, old)
    assert names(volume) == NAMES
    assert (volume / "out").readlink() == Path("/etc")
    statuses = [(volume / name).lstat() for name in (".", "program", "out", "sub/file")]
    assert {(status.st_uid, status.st_gid) for status in statuses} == {(after + 7, after + 8)}
    assert [status.st_mode & 0o7777 for status in statuses[:2]] == [0o750, 0o4755]


async def test_each_subpath_is_filled_only_once(rootfs: Path, volume: Path) -> None:
    first, second = (Target(DISK | {"source": f"data/{name}"}, volume, ()) for name in "ab")
    assert volume_fill.is_due(volume, first.device)
    await volume_fill.fill(first, rootfs, ())
    run("find", str(volume / "a"), "-mindepth", "1", "-delete")
    for target in (first, second):
        await volume_fill.fill(target, rootfs, ())
    assert (names(volume / "a"), names(volume / "b")) == ([], NAMES)
    assert not volume_fill.is_due(volume, first.device)


@pytest.mark.parametrize(
    ("keys", "file"),
    [({"initial.copy": "false"}, ""), ({"path": "/link/program"}, ""), ({}, ".own"), ({}, "lost+found/1")],
)
async def test_other_volumes_are_left_alone(rootfs: Path, volume: Path, keys: dict[str, str], file: str) -> None:
    (volume / file).mkdir(parents=True, exist_ok=True)
    before = names(volume)
    await volume_fill.fill(Target(DISK | keys, volume, ()), rootfs, ())
    assert names(volume) == before


async def test_mount_points_of_another_container_do_not_prevent_the_fill(rootfs: Path, volume: Path) -> None:
    os.chown(rootfs / "data/sub", 7, 7)
    empty_volumes.note_mount_points(volume, [PurePosixPath("sub/inner"), PurePosixPath("settings")])
    (volume / "sub/inner").mkdir(parents=True)
    (volume / "settings").write_text("data")
    assert not volume_fill.is_due(volume, DISK)
    (volume / "settings").write_text("")
    before = (volume / "sub").stat()
    await volume_fill.fill(Target(DISK, volume, ()), rootfs, ())
    assert names(volume) == sorted([*NAMES, "settings"])
    assert names(volume / "sub") == ["file", "inner"]
    after = (volume / "sub").stat()
    assert (after.st_ino, after.st_uid) == (before.st_ino, 7)


async def test_volume_that_is_too_small_stays_empty(rootfs: Path, small: Path) -> None:
    with pytest.raises(DriverError, match="No space left"):
        await volume_fill.fill(Target(DISK, small, ()), rootfs, ())
    assert names(small) == []
    run("mount", "-o", "remount,size=1m", str(small))
    await volume_fill.fill(Target(DISK, small, ()), rootfs, ())
    assert names(small) == NAMES


@pytest.mark.parametrize("renames", [0, 1, 2])
async def test_interrupted_fill_is_completed(
    rootfs: Path, volume: Path, monkeypatch: pytest.MonkeyPatch, renames: int
) -> None:
    remaining = [Path.rename] * renames

    def rename(source: Path, target: Path) -> Path:
        if not remaining:
            raise Killed
        return remaining.pop()(source, target)

    async def keep_stage(_top: Path) -> None:
        pass

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", rename)
        patch.setattr(volume_fill, "_remove_stage", keep_stage)
        with pytest.raises(Killed):
            await volume_fill.fill(Target(DISK, volume, ()), rootfs, ())
    assert STAGE in names(volume)
    await volume_fill.fill(Target(DISK, volume, ()), rootfs, ())
    assert names(volume) == NAMES
    assert (volume / "sub/file").read_bytes() == (rootfs / "data/sub/file").read_bytes()


async def test_planted_stage_is_not_followed(rootfs: Path, volume: Path, tmp_path: Path) -> None:
    (tmp_path / "host/committed/secret").mkdir(parents=True)
    (volume / STAGE).symlink_to(tmp_path / "host")
    await volume_fill.fill(Target(DISK, volume, ()), rootfs, ())
    assert names(volume) == NAMES
    assert (tmp_path / "host/committed/secret").exists()


async def test_stage_of_an_unprivileged_user_does_not_give_away_the_volume(rootfs: Path, volume: Path) -> None:
    run("chmod", "1777", str(volume))
    (volume / "of-root").touch()
    (volume / STAGE / "committed").mkdir(parents=True)
    run("chown", "-R", "33:33", str(volume / STAGE))
    await volume_fill.fill(Target(DISK, volume, ()), rootfs, ())
    assert (run("stat", "-c", "%u:%a", str(volume)).strip(), names(volume)) == ("0:1777", ["of-root"])
