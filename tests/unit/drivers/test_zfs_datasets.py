"""Claiming and releasing the datasets of a ZFS pool, including after a daemon crash.

Few kernels have ZFS, so a script fakes `zfs`, with directories as datasets and files as properties.
"""

import shutil
import sys
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.zfs.zpool import ZfsBacking

_TOOL = """#!{python}
import shutil, sys
from pathlib import Path
verb, *words = sys.argv[1:]
path = Path("{top}", words[-1])
options = [after for before, after in zip(words, words[1:]) if before == "-o"]
if verb == "create":
    path.mkdir(parents="-p" in words, exist_ok="-p" in words)
elif not path.is_dir():
    sys.exit("cannot open '%s': dataset does not exist" % words[-1])
if verb in ("create", "set"):
    for name, _, value in (word.partition("=") for word in options + words[:-1] if "=" in word):
        (path / name).write_text(value)
elif verb == "destroy":
    shutil.rmtree(path)
elif verb == "inherit":
    (path / words[0]).unlink(missing_ok=True)
elif verb == "get" or "-r" in words or "-d" in words:
    below = path.glob("*") if "-d" in words else path.rglob("*")
    for dataset in filter(Path.is_dir, (path, *below)):
        print(dataset.relative_to("{top}"), *(["lxd-node:owned", "-", "-"] if verb == "get" else []), sep="\\t")
elif verb == "list":
    above = [path, *path.parents]
    found = ([one / name for one in above if (one / name).is_file()] for name in options[0].split(","))
    print("\\t".join(files[0].read_text() if files else "-" for files in found))
"""
DIRECTORIES = ["containers", "custom", "custom-snapshots", "images", "snapshots"]


@pytest.fixture
def tank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An existing fake zpool."""
    tool = tmp_path / "bin/zfs"
    tool.parent.mkdir()
    tool.write_text(_TOOL.format(python=sys.executable, top=tmp_path))
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tool.parent), prepend=":")
    (tmp_path / "tank").mkdir()
    return tmp_path / "tank"


def place(tank: Path, pool: str, source: str) -> ZfsBacking:
    return ZfsBacking(tank.parent / "state", pool, {"source": source})


def below(dataset: Path) -> list[str]:
    return sorted(path.name for path in dataset.iterdir() if path.is_dir())


@pytest.mark.parametrize("source", ["tank", "tank/a"])
async def test_interrupted_creation_is_completed(tank: Path, source: str) -> None:
    await place(tank, "p1", source).claim()
    for directory in DIRECTORIES[1:]:
        shutil.rmtree(tank.parent / source / directory)
    await place(tank, "p1", source).claim()
    assert below(tank.parent / source) == DIRECTORIES


async def test_interrupted_deletion_is_completed(tank: Path) -> None:
    await place(tank, "p1", "tank").claim()
    shutil.rmtree(tank / "containers")
    await place(tank, "p1", "tank").release()
    assert below(tank) == []
    await place(tank, "p2", "tank").claim()


async def test_zpool_with_other_datasets_suggests_a_source_that_works(tank: Path) -> None:
    (tank / "photos").mkdir()
    with pytest.raises(DriverError, match="source=tank/lxd-node"):
        await place(tank, "p1", "tank").claim()
    await place(tank, "p1", "tank/lxd-node").claim()


async def test_pool_cannot_be_nested_in_another_pool(tank: Path) -> None:
    await place(tank, "p1", "tank/a").claim()
    with pytest.raises(DriverError, match='already uses ZFS dataset "tank/a" for pool'):
        await place(tank, "p2", "tank/a/deep/er").claim()
    await place(tank, "p2", "tank/b").claim()
