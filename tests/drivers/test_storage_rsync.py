"""Volume transfer between two rsync processes over an in-memory stream that replaces the migration websocket."""

import gc
import os
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import rsync
from tests.harness.rsync_pair import sides, transfer


async def test_tree_is_transferred_intact_and_stream_is_reusable(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "deep").mkdir(parents=True)
    target.mkdir()
    (source / "large").write_bytes(os.urandom(3_000_000))
    (source / "deep/link").symlink_to("/nowhere")
    os.mknod(source / "null", 0o20666, os.makedev(1, 3))
    os.chown(source / "large", 100_123, 100_124)
    os.setxattr(source / "large", "user.note", b"kept")
    one, other = sides()
    await transfer(source, target, one, other)
    (source / "more").write_text("later")
    await transfer(source, target, one, other)
    assert (target / "large").read_bytes() == (source / "large").read_bytes()
    assert (target / "large").stat()[4:6] == (100_123, 100_124)
    assert os.getxattr(target / "large", "user.note") == b"kept"
    assert (target / "deep/link").readlink() == Path("/nowhere")
    assert (target / "null").stat().st_rdev == os.makedev(1, 3)
    assert (target / "more").read_text() == "later"


async def test_receiver_reports_write_error(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "file").write_text("x")
    (tmp_path / "target").write_text("no directory")
    one, other = sides()
    failures = []

    async def side(work: Awaitable[None]) -> None:
        try:
            await work
        except DriverError as error:
            failures.append(str(error))

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(side, rsync.send(source, one))
            nursery.start_soon(side, rsync.receive(tmp_path / "target", other))
    assert any("receiving" in text and "Not a directory" in text for text in failures)
    assert len(failures) == 2


@pytest.mark.parametrize("work", [rsync.send, rsync.receive])
async def test_cancelled_transfer_leaks_no_process_or_descriptor(tmp_path: Path, work: Any) -> None:
    own, (one, _other) = psutil.Process(), sides()
    gc.collect()  # Garbage of earlier tests may hold descriptors.
    before = own.num_fds()
    with pytest.raises(trio.TooSlowError), trio.fail_after(0.3):
        await work(tmp_path, one)  # Nothing reads the other end.
    assert not [child for child in own.children() if child.name() == "rsync"]
    assert own.num_fds() == before


async def test_block_checksums_larger_than_a_socket_buffer_are_transferred(tmp_path: Path) -> None:
    """In a second pass, the receiver sends the checksums of changed files faster than the sender reads them."""
    source, target = tmp_path / "source", tmp_path / "target"
    for directory in (source, target):
        directory.mkdir()
        for number in range(200):
            (directory / str(number)).write_bytes(os.urandom(400_000))
    await transfer(source, target, *sides())
    assert all((target / file.name).read_bytes() == file.read_bytes() for file in source.iterdir())
