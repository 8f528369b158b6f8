"""Behaviour specific to the dir driver: which source directories a pool may use."""

from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.registry import find


async def test_non_empty_source_is_rejected_and_kept(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "precious").write_text("x")
    pool = find("dir")(tmp_path / "state", "p1", {"source": str(source)})
    with pytest.raises(DriverError, match="The provided directory is not empty"):
        await pool.create()
    assert (source / "precious").read_text() == "x"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("relative", 'invalid "source" property'),
        ("{state}/images", "DIR storage pool requests in LXD directory"),
        ("{state}/storage-pools/../images", "DIR storage pool requests in LXD directory"),
        ("{state}/storage-pools/p2", "are only valid under"),
    ],
)
async def test_invalid_source_paths_are_rejected(tmp_path: Path, source: str, message: str) -> None:
    state = tmp_path / "state"
    pool = find("dir")(state, "p1", {"source": source.format(state=state)})
    with pytest.raises(DriverError, match=message):
        await pool.create()
    assert not state.exists()


async def test_mount_fails_if_source_is_missing(tmp_path: Path) -> None:
    pool = find("dir")(tmp_path / "state", "p1", {"source": str(tmp_path / "source")})
    with pytest.raises(DriverError, match="does not exist"):
        await pool.mount()


def test_unknown_driver_error_lists_valid_drivers(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match=r"Unknown driver"):
        find("ext4")(tmp_path, "p1", {})
