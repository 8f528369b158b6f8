"""Transfer RBD images between OSD pools in the `rbd export-diff` format.

Data that an image shares with the previous one is sent once and shared again at the target. Ceph can only diff
snapshots of one image, and ours are clones, so each image is read in full and blocks with an unchanged hash are
skipped. Both sides must trust each other.
"""

import json
import struct
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from hashlib import sha256

import trio

from lxdnode.drivers.chunk_reader import ChunkReader
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tar_transfer
from lxdnode.drivers.storage.ceph.images import RbdImages

_BLOCK = 1 << 20
"""Size in bytes of the blocks that are compared. Each costs about 150 bytes of memory."""
_EMPTY = bytes(_BLOCK)
_BANNER = b"rbd diff v1\n"
_NAME, _SIZE, _DATA, _ZEROS, _END = b"t", b"s", b"w", b"z", b"e"
"""Record types of the diff format (Ceph's doc/dev/rbd-diff.rst)."""
_LENGTH, _NUMBER, _EXTENT = struct.Struct("<I"), struct.Struct("<Q"), struct.Struct("<QQ")


class _Reader(ChunkReader):
    """Parser for an RBD diff stream. Methods raise `DriverError` if the stream is truncated."""

    async def take(self, count: int) -> bytes:
        if len(taken := await self.read(count)) < count:
            raise DriverError("The RBD image stream ended unexpectedly")
        return taken

    async def numbers(self, shape: struct.Struct) -> tuple[int, ...]:
        return shape.unpack(await self.take(shape.size))

    async def text(self) -> bytes:
        return await self.take(*await self.numbers(_LENGTH))

    async def expect(self, expected: bytes) -> None:
        if await self.take(len(expected)) != expected:
            raise DriverError("The RBD image stream has an unknown format")

    async def size(self) -> int:
        await self.expect(_SIZE)
        return (await self.numbers(_NUMBER))[0]

    async def extent(self) -> tuple[int, int, bytes] | None:
        """Read the next extent as (offset, length, data), with empty data for zeros. Returns None at the end."""
        record = await self.take(1)
        if record == _END:
            return None
        offset, length = await self.numbers(_EXTENT)
        return offset, length, await self.take(length) if record == _DATA else b""


def _record(offset: int, length: int, data: bytes = b"") -> bytes:
    return (_DATA if data else _ZEROS) + _EXTENT.pack(offset, length) + data


async def send(images: RbdImages, names: Sequence[str]) -> AsyncGenerator[bytes, None]:
    """Stream RBD images with their metadata. The last image is snapshotted before the first block is yielded.

    Raises:
        DriverError: The export failed, possibly after some blocks were yielded.
    """
    digests: dict[int, bytes] = {}
    async with images.temporary_snapshot(names[-1]) as last:
        for name in names:
            settings = json.dumps(await images.metadata(name)).encode()
            yield _LENGTH.pack(len(settings)) + settings
            async with AsyncExitStack() as stack:
                snapshot = (
                    last if name == names[-1] else await stack.enter_async_context(images.temporary_snapshot(name))
                )
                source = await stack.enter_async_context(aclosing(_export(images, snapshot)))
                async for record in await stack.enter_async_context(aclosing(_changes(_Reader(source), digests))):
                    yield record
                await anext(source, None)  # Wait for `rbd` to exit and check its status.


async def _export(images: RbdImages, snapshot: str) -> AsyncGenerator[bytes, None]:
    async with images.access.rbd_stream(
        "export-diff", images.access.image(snapshot), "-", stdout=subprocess.PIPE
    ) as process:
        async for block in tar_transfer.blocks(process):
            yield bytes(block)


async def _changes(source: _Reader, digests: dict[int, bytes]) -> AsyncGenerator[bytes, None]:
    """Yield RBD diff records for the blocks of the image in `source` that differ from the last image sent.

    `digests` holds the last image's block hashes by offset, and is updated to this image's.
    """
    await source.expect(_BANNER + _NAME)
    await source.text()  # Drop the snapshot name, or the receiver would create a snapshot.
    size, removed = await source.size(), set(digests)
    yield _SIZE + _NUMBER.pack(size)
    async with aclosing(_blocks(source, size)) as blocks:
        async for offset, block in blocks:
            removed.discard(offset)
            digest = (await trio.to_thread.run_sync(sha256, block)).digest()
            if digests.get(offset) != digest:
                digests[offset] = digest
                yield _record(offset, len(block), b"" if block == _EMPTY else block)
    for offset in sorted(removed):
        del digests[offset]
        if offset < size:
            yield _record(offset, min(_BLOCK, size - offset))
    yield _END


async def _blocks(source: _Reader, size: int) -> AsyncGenerator[tuple[int, bytes], None]:
    """Yield an RBD image's data as aligned 1 MiB (offset, block) pairs.

    Ceph's own extents cannot be compared, because they differ between images with the same data.
    """
    start, block = -1, bytearray()
    while extent := await source.extent():
        offset, _length, data = extent
        if offset < start:
            raise DriverError("rbd export-diff returned extents out of order")
        while data:
            within = offset % _BLOCK
            if offset - within != start:
                if block:
                    yield start, bytes(block)
                start, block = offset - within, bytearray(min(_BLOCK, size - offset + within))
            piece, data = data[: _BLOCK - within], data[_BLOCK - within :]
            block[within : within + len(piece)] = piece
            offset += len(piece)
    if block:
        yield start, bytes(block)


async def receive(images: RbdImages, names: Sequence[str], chunks: AsyncIterator[bytes]) -> None:
    """Create RBD images from the output of `send`.

    Each diff is applied to the last image, and the others are cloned from it along the way.

    Raises:
        DriverError: The import failed. The caller must delete what was created.
    """
    reader, last = _Reader(chunks), names[-1]
    await images.create(last, _BLOCK)
    for name in names:
        for key, value in json.loads(await reader.text()).items():
            await images.set_metadata(last, key, value)
        async with (
            images.access.rbd_stream("import-diff", "-", images.access.image(last), stdin=subprocess.PIPE) as process,
            aclosing(_next_image(reader)) as records,
        ):
            await tar_transfer.feed(process, records)
        if name != last:
            await images.clone(last, name)
    await anext(chunks, None)  # Wait for the sender to finish and check its status.


async def _next_image(reader: _Reader) -> AsyncGenerator[bytes, None]:
    yield _BANNER + _SIZE + _NUMBER.pack(await reader.size())
    while extent := await reader.extent():
        yield _record(*extent)
    yield _END
