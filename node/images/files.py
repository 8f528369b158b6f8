"""Store image files on this member as `images/FINGERPRINT` and `images/FINGERPRINT.rootfs`.

New files are hashed as they arrive, and become visible atomically.
"""

import errno
import hashlib
import os
import shutil
import uuid
from collections import deque
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

import trio

from lxdnode.drivers.linux import large_files
from lxdnode.drivers.linux.bulk_pipes import BULK_SIZE
from lxdnode.drivers.linux.fsync import start_writeback
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.projects.uploads import Upload

PARTS = ("metadata", "rootfs")
_SUFFIX = {"metadata": "", "rootfs": ".rootfs"}


@dataclass(frozen=True)
class ImageFiles:
    """The paths of an image's files on this member.

    Attributes:
        image: The unified image file, or the metadata file of a split image.
        rootfs: The root file system of a split image, or None for a unified image.
    """

    image: Path
    rootfs: Path | None = None

    @property
    def size(self) -> int:
        """Total size of the image's files in bytes."""
        return self.image.stat().st_size + (self.rootfs.stat().st_size if self.rootfs else 0)


def files_of(directory: Path, fingerprint: str) -> ImageFiles | None:
    """Return the paths of an image in `directory`, or None if the image is not there."""
    image, rootfs = (directory / f"{fingerprint}{_SUFFIX[part]}" for part in PARTS)
    if not image.exists():
        return None
    return ImageFiles(image, rootfs if rootfs.exists() else None)


def remove(directory: Path, fingerprint: str) -> None:
    """Remove an image's files from `directory`.

    The metadata file is removed first, because its existence marks the image as present.
    """
    for part in PARTS:
        large_files.unlink(directory / f"{fingerprint}{_SUFFIX[part]}")


class _BackgroundHash:
    """SHA-256 in a thread of its own, because hashing a block takes as long as receiving and writing the next one.

    The thread needs no cancellation: it has at most two blocks, uses no file, and ends with this object. Methods block.
    """

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._thread = ThreadPoolExecutor(1)
        self._pending: deque[Future[None]] = deque()

    def update(self, block: bytearray) -> None:
        """Queue a block that will not change, and wait until the one before it is hashed."""
        self._pending.append(self._thread.submit(self._hash.update, block))
        if len(self._pending) > 1:
            self._pending.popleft().result()

    def hexdigest(self) -> str:
        """Return the hash of all blocks."""
        return self._thread.submit(self._hash.hexdigest).result()


class IncomingImage:
    """Temporary files for an image that is being received.

    Call `write` for each chunk in the order of the parts, then `finish` and `publish`. Worker threads hash and
    write the data. Unpublished files are removed when the `async with` block exits or a `received` block fails.
    Between those two blocks, the files wait for the import operation.
    """

    def __init__(self, directory: Path, *, limit_size: bool = False, upload: Upload | None = None) -> None:
        """Prepare to receive an image in `directory`.

        Args:
            limit_size: Fail if the image would take more than half of the free space. A remote server can send any
                amount, even unprompted during an auto-update, and the database and instances share the disk.
            upload: Counts the image towards its project's disk limit.
        """
        self._directory = directory
        self._limit_size = limit_size
        self._upload = upload
        self._size = 0
        self._stem = f".incoming-{uuid.uuid4()}"
        self._hash = _BackgroundHash()
        self._open: dict[str, int] = {}
        self._buffer = bytearray()
        self._part = PARTS[0]
        self.fingerprint = ""
        """The SHA-256 hash of all parts in order, after `finish`."""
        directory.mkdir(mode=0o700, exist_ok=True)

    @property
    def files(self) -> ImageFiles:
        """The temporary paths of the parts, valid until they are published."""
        return ImageFiles(self._path("metadata"), self._path("rootfs") if "rootfs" in self._open else None)

    def _path(self, part: str) -> Path:
        return self._directory / f"{self._stem}{_SUFFIX[part]}"

    @asynccontextmanager
    async def received(self) -> AsyncIterator[None]:
        """Keep the data received in the block for later use, but remove it if the block fails."""
        try:
            yield
        except BaseException:
            self.discard()
            raise

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.discard()

    def discard(self) -> None:
        """Remove the received files, unless they were published."""
        for descriptor in self._open.values():
            os.close(descriptor)
        self._open.clear()
        if self._upload:
            self._upload.close()
        for part in PARTS:
            large_files.unlink(self._path(part))

    async def write(self, part: str, chunk: bytes) -> None:
        """Append bytes to a part of the image."""
        if self._upload:
            self._upload.add(len(chunk))
        if part != self._part:
            await self._flush()
            self._part = part
        self._buffer += chunk
        if len(self._buffer) >= BULK_SIZE:
            await self._flush()

    async def finish(self) -> ImageFiles:
        """Flush all received data to disk, and return the temporary paths."""
        async with self.finishing() as files:
            return files

    @asynccontextmanager
    async def finishing(self) -> AsyncIterator[ImageFiles]:
        """Flush the received files to disk, while the block already reads them. See `finish` for the plain form."""
        await self._flush()
        with unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                for descriptor in self._open.values():
                    nursery.start_soon(trio.to_thread.run_sync, os.fdatasync, descriptor)
                self.fingerprint = await trio.to_thread.run_sync(self._hash.hexdigest)
                yield self.files

    async def _flush(self) -> None:
        block, self._buffer = self._buffer, bytearray()
        try:
            await trio.to_thread.run_sync(self._write, self._part, block)
        except OSError as error:
            raise NodeError(f"Failed to store the image in {self._directory}: {error.strerror}") from error

    def _write(self, part: str, block: bytearray) -> None:
        if part not in self._open:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self._open[part] = os.open(self._path(part), flags, 0o644)
        self._size += len(block)
        if self._limit_size and self._size > shutil.disk_usage(self._directory).free:
            raise OSError(errno.ENOSPC, "the image would use more than half of the free disk space")
        left = memoryview(block)
        while left:
            left = left[os.write(self._open[part], left) :]
        if len(block) >= BULK_SIZE:  # The disk works while this block is hashed and the next one arrives.
            start_writeback(self._open[part])
        self._hash.update(block)

    def check(self, expected: str) -> None:
        """Raise NodeError if `expected` is not empty and differs from the received image's fingerprint."""
        if expected and self.fingerprint != expected:
            raise NodeError(f"fingerprints don't match, got {self.fingerprint} expected {expected}")

    def publish(self) -> ImageFiles:
        """Rename the received files to their final names.

        The rootfs is renamed first, because the metadata file marks the image as present.
        """
        files = self.files
        for part in reversed(PARTS):
            if part in self._open:
                self._path(part).rename(self._directory / f"{self.fingerprint}{_SUFFIX[part]}")
        image_files = files_of(self._directory, self.fingerprint)
        assert image_files is not None, files
        return image_files


def remove_partial(directory: Path) -> None:
    """Remove partly received images left by a previous daemon process."""
    for path in directory.glob(".incoming-*"):
        large_files.unlink(path)
