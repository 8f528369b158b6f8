"""Hashing a received image, and flushing it to disk."""

import errno
import hashlib
import os
import threading
from pathlib import Path

import pytest

from lxdnode.drivers.linux.bulk_pipes import BULK_SIZE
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
            await incoming.write("metadata", bytes(BULK_SIZE // 2))
        await incoming.finish()
    assert sizes == [BULK_SIZE, 2 * BULK_SIZE]


async def test_fingerprint_covers_all_blocks_of_both_parts_in_order(tmp_path: Path) -> None:
    chunks = [(part, os.urandom(size)) for part in files.PARTS for size in (BULK_SIZE, 8 * BULK_SIZE, 1)]
    async with files.IncomingImage(tmp_path) as incoming:
        for part, chunk in chunks:
            await incoming.write(part, chunk)
        await incoming.finish()
    assert incoming.fingerprint == hashlib.sha256(b"".join(chunk for _part, chunk in chunks)).hexdigest()
