"""Behaviour specific to btrfs pools. The conformance suite covers what all drivers share."""

from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.btrfs import backing_filesystem
from lxdnode.drivers.storage.registry import find
from tests.harness.block import loop_device
from tests.harness.namespaces import run


async def test_device_formatted_by_crashed_daemon_is_reused(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    with loop_device(tmp_path) as device:
        await backing_filesystem.create_on_device(Path(device), "lxd-node:p1")
        created = find("btrfs")(tmp_path / "state", "p1", {"source": device})
        pool = find("btrfs")(tmp_path / "state", "p1", await created.create())
        await pool.create_volume(Volume(Kind.CUSTOM, "v"))
        await pool.unmount()
        with pytest.raises(DriverError, match="contains volumes of another pool"):
            await created.create()
        await pool.mount()
        assert await pool.has_volume(Volume(Kind.CUSTOM, "v"))
        await pool.delete()


@pytest.mark.parametrize(("below", "is_direct"), [("ext4", True), ("ramfs", False)])
async def test_loop_file_uses_direct_io_where_supported(tmp_path: Path, below: str, is_direct: bool) -> None:
    (state := tmp_path / "state").mkdir()
    with loop_device(tmp_path) as device:
        run("mkfs.ext4", "-q", device)
        run("mount", "-t", below, device, str(state))
        try:
            pool = find("btrfs")(state, "p1", await find("btrfs")(state, "p1", {"size": "256MiB"}).create())
            output = run("losetup", "--noheadings", "--output", "DIO", "--associated", pool.config["source"])
            await pool.create_volume(Volume(Kind.CUSTOM, "v"))
            await pool.delete()
        finally:
            run("umount", "--lazy", str(state))
    assert int(output) == is_direct
