"""Flushing a received image to disk."""

import errno
import os
import threading
from pathlib import Path

import pytest

from lxdnode.node.images import files


async def test_image_is_readable_during_its_flush_and_a_failed_flush_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    was_read = threading.Event()

    def fdatasync(descriptor: int) -> None:
        assert was_read.wait(30)
        raise OSError(errno.EIO, "the disk failed")

    monkeypatch.setattr(os, "fdatasync", fdatasync)
    async with files.IncomingImage(tmp_path) as incoming:
        await incoming.write("metadata", b"image")
        with pytest.raises(OSError, match="the disk failed"):
            async with incoming.finishing() as received:
                assert received.image.read_bytes() == b"image"
                was_read.set()


async def test_writeback_starts_after_each_full_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(files, "start_writeback", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    async with files.IncomingImage(tmp_path) as incoming:
        for _ in range(5):
            await incoming.write("metadata", bytes(1 << 19))
        await incoming.finish()
    assert sizes == [1 << 20, 2 << 20]
