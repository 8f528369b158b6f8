"""Images as streams of `rbd export-diff`, on their way to another OSD pool.

Owns that what an image has in common with the one before it goes once, and is shared again where it arrives. Ceph tells
differences only between snapshots of one image, and ours are clones: so each is read whole, and blocks with the digest
of before are left out. Both sides trust each other."""

import json
import struct
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from hashlib import sha256

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import stream
from lxdnode.drivers.storage.ceph.images import Images

_BLOCK = 1 << 20
"""Bytes that are compared as one. Each takes some 150 bytes of memory."""
_EMPTY = bytes(_BLOCK)
_BANNER = b"rbd diff v1\n"
_NAME, _SIZE, _DATA, _ZEROS, _END = b"t", b"s", b"w", b"z", b"e"
"""The records of a stream (doc/dev/rbd-diff.rst of Ceph)."""
_LENGTH, _NUMBER, _EXTENT = struct.Struct("<I"), struct.Struct("<Q"), struct.Struct("<QQ")


class _Reader:
    """Takes a stream apart. Methods raise DriverError when it ends too soon."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._held = bytearray()

    async def take(self, count: int) -> bytes:
        while len(self._held) < count:
            chunk = await anext(self._chunks, None)
            if chunk is None:
                raise DriverError("The stream of an RBD image has ended too soon")
            self._held += chunk
        taken = bytes(self._held[:count])
        del self._held[:count]
        return taken

    async def numbers(self, shape: struct.Struct) -> tuple[int, ...]:
        return shape.unpack(await self.take(shape.size))

    async def text(self) -> bytes:
        return await self.take(*await self.numbers(_LENGTH))

    async def expect(self, words: bytes) -> None:
        if await self.take(len(words)) != words:
            raise DriverError("The stream of an RBD image has a form that is not known here")

    async def size(self) -> int:
        await self.expect(_SIZE)
        return (await self.numbers(_NUMBER))[0]

    async def extent(self) -> tuple[int, int, bytes] | None:
        """The next one: offset, length, and its data unless they are zeros. None after the last."""
        record = await self.take(1)
        if record == _END:
            return None
        offset, length = await self.numbers(_EXTENT)
        return offset, length, await self.take(length) if record == _DATA else b""


def _record(offset: int, length: int, data: bytes = b"") -> bytes:
    return (_DATA if data else _ZEROS) + _EXTENT.pack(offset, length) + data


async def send(images: Images, names: Sequence[str]) -> AsyncGenerator[bytes, None]:
    """Some images, each with its settings; the last one as it is when the first block comes. DriverError, perhaps
    after many blocks."""
    digests: dict[int, bytes] = {}
    async with images.frozen(names[-1]) as last:
        for name in names:
            settings = json.dumps(await images.settings(name)).encode()
            yield _LENGTH.pack(len(settings)) + settings
            async with AsyncExitStack() as stack:
                snapshot = last if name == names[-1] else await stack.enter_async_context(images.frozen(name))
                whole = await stack.enter_async_context(aclosing(_export(images, snapshot)))
                async for record in await stack.enter_async_context(aclosing(_changes(_Reader(whole), digests))):
                    yield record
                await anext(whole, None)  # The tool ends, and says whether all went well.


async def _export(images: Images, snapshot: str) -> AsyncGenerator[bytes, None]:
    async with images.access.piping("export-diff", images.access.image(snapshot), "-", stdout=subprocess.PIPE) as tool:
        async for block in stream.blocks(tool):
            yield bytes(block)


async def _changes(whole: _Reader, digests: dict[int, bytes]) -> AsyncGenerator[bytes, None]:
    """The records that make an image of the one before. `digests` has those of its blocks by offset, and then these."""
    await whole.expect(_BANNER + _NAME)
    await whole.text()  # With a name the receiver would make a snapshot.
    size, gone = await whole.size(), set(digests)
    yield _SIZE + _NUMBER.pack(size)
    async with aclosing(_blocks(whole, size)) as blocks:
        async for offset, block in blocks:
            gone.discard(offset)
            digest = (await trio.to_thread.run_sync(sha256, block)).digest()
            if digests.get(offset) != digest:
                digests[offset] = digest
                yield _record(offset, len(block), b"" if block == _EMPTY else block)
    for offset in sorted(gone):
        del digests[offset]
        if offset < size:
            yield _record(offset, min(_BLOCK, size - offset))
    yield _END


async def _blocks(whole: _Reader, size: int) -> AsyncGenerator[tuple[int, bytes], None]:
    """The blocks in which an image has data, with their offsets. Ceph cuts the same data otherwise in each image."""
    start, block = -1, bytearray()
    while extent := await whole.extent():
        offset, _length, data = extent
        if offset < start:
            raise DriverError("rbd export-diff has told the parts of an image out of order")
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


async def receive(images: Images, names: Sequence[str], chunks: AsyncIterator[bytes]) -> None:
    """Makes images of these names of what `send` gave: the last one goes through all states, and the others are cloned
    of it on the way. DriverError; what was made stays then, for the caller to remove."""
    reader, last = _Reader(chunks), names[-1]
    await images.make(last, _BLOCK)
    for name in names:
        for key, value in json.loads(await reader.text()).items():
            await images.set(last, key, value)
        async with (
            images.access.piping("import-diff", "-", images.access.image(last), stdin=subprocess.PIPE) as tool,
            aclosing(_next_image(reader)) as records,
        ):
            await stream.feed(tool, records)
        if name != last:
            await images.clone(last, name)
    await anext(chunks, None)  # The sender ends, and says whether all went well.


async def _next_image(reader: _Reader) -> AsyncGenerator[bytes, None]:
    yield _BANNER + _SIZE + _NUMBER.pack(await reader.size())
    while extent := await reader.extent():
        yield _record(*extent)
    yield _END
