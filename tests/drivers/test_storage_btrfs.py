"""Behaviour specific to btrfs pools. The conformance suite covers what all drivers share."""

import subprocess
from pathlib import Path

import pytest
import trio
import trio.testing

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.btrfs import backing_filesystem, subvolumes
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


async def test_hung_pool_does_not_block_the_event_loop(tmp_path: Path) -> None:
    """The pool is thawed when the event loop asks for it, or else after a timeout."""
    pool = find("btrfs")(tmp_path, "p1", await find("btrfs")(tmp_path, "p1", {}).create())
    path = await pool.create_volume(Volume(Kind.CUSTOM, "v"))
    script = 'read -t 30; status=$?; fsfreeze --unfreeze "$0"; exit $status'
    thaw = await trio.lowlevel.open_process(["bash", "-c", script, path], stdin=subprocess.PIPE)
    assert thaw.stdin is not None
    run("fsfreeze", "--freeze", str(path))
    async with thaw.stdin, trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, subvolumes.snapshot, path, path.with_name("copy"))
        await trio.testing.wait_all_tasks_blocked(cushion=0.5)
        await thaw.stdin.send_all(b"\n")
    assert await thaw.wait() == 0
    await pool.delete()
