"""An image as the body of a message (spec/images.md 3 and 6): one file as it is, or the two halves of a split image as
multipart.

Owns that form, as it is sent and as it comes; refuses to know who gets it, and to judge what has arrived."""

import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio
from werkzeug.http import parse_options_header
from werkzeug.sansio.multipart import Data, Epilogue, Event, Field, File, MultipartDecoder, NeedData, State

from lxdnode.drivers.images.unpack import detect
from lxdnode.node.errors import Invalid
from lxdnode.node.images.files import PARTS, Files

_BLOCK = 128 * 2**10
"""Bytes that are read at once. Each client that takes nothing holds so much, and more on its way to the socket."""
Write = Callable[[str, bytes], Awaitable[None]]
"""Takes the next bytes of a part (`metadata`, which is all of a unified image, or `rootfs`)."""
_MULTIPART = "multipart/form-data"
_LIMIT = 1 << 20
"""Bytes that the decoder may keep without a part that they belong to: a server of images chooses what it sends."""
_LONGEST_BOUNDARY = 70
"""As RFC 2046 5.1.1 says. The decoder may compare all of it at each byte of a body."""
_INVALID = "Invalid multipart image"


@dataclass(frozen=True)
class Body:
    """`length` bytes, and what kind they are."""

    chunks: AsyncIterator[bytes]
    length: int
    kind: str = "application/octet-stream"


async def of_image(fingerprint: str, files: Files) -> Body:
    """All of an image."""
    if files.rootfs is not None:
        return await _multipart(fingerprint, files.image, files.rootfs)
    file, size = await opened(files.image)
    return Body(blocks(file, 0, size), size)


async def opened(path: Path) -> tuple[Any, int]:
    """A file and its size. It is opened before the message begins, so that one that is deleted meanwhile is sent
    whole."""
    file = await trio.open_file(path, "rb")
    return file, os.fstat(file.fileno()).st_size


async def blocks(file: Any, start: int, length: int) -> AsyncIterator[bytes]:
    """A part of an open file, which is closed then."""
    async with file:
        await file.seek(start)
        while length and (block := await file.read(min(_BLOCK, length))):
            length -= len(block)
            yield block


async def _multipart(fingerprint: str, metadata: Path, rootfs: Path) -> Body:
    """The metadata first: the client's hash goes over both in this order."""
    boundary = uuid.uuid4().hex
    heads = [
        _head(boundary, "metadata", f"meta-{fingerprint}{detect(metadata).extension}"),
        b"\r\n" + _head(boundary, "rootfs", f"{fingerprint}{detect(rootfs).extension}"),
    ]
    tail = f"\r\n--{boundary}--\r\n".encode()
    both = [await opened(path) for path in (metadata, rootfs)]
    length = sum(map(len, heads)) + len(tail) + sum(size for _file, size in both)

    async def chunks() -> AsyncIterator[bytes]:
        for head, (file, size) in zip(heads, both, strict=True):
            yield head
            async for block in blocks(file, 0, size):
                yield block
        yield tail

    return Body(chunks(), length, f"multipart/form-data; boundary={boundary}")


def _head(boundary: str, part: str, filename: str) -> bytes:
    return (
        f'--{boundary}\r\nContent-Disposition: form-data; name="{part}"; filename="{filename}"\r\n'
        "Content-Type: application/octet-stream\r\n\r\n"
    ).encode()


async def receive(content_type: str, chunks: AsyncIterator[bytes], write: Write) -> str | None:
    """Gives a body to `write`; returns the file name of the `rootfs` part, None when the body is one file.

    Invalid with LXD's words when it is multipart, but not `metadata` and then `rootfs`."""
    kind, options = parse_options_header(content_type)
    if kind != _MULTIPART:
        async for chunk in chunks:
            await write(PARTS[0], chunk)
        return None
    parts, held = _Parts(options.get("boundary", ""), write), b""
    async for chunk in chunks:
        data, held = _cut(held + chunk)
        await parts.feed(data)
    await parts.feed(held)
    return parts.finish()


def _cut(data: bytes) -> tuple[bytes, bytes]:
    """Data without the last dashes, and these: the decoder (werkzeug 3.1.9) takes a carriage return for content when
    what it has ends between the two dashes that follow the last boundary."""
    end = max(len(data.rstrip(b"-")), len(data) - 2)
    return data[:end], data[end:]


class _Parts:
    """The two parts as they come."""

    def __init__(self, boundary: str, write: Write) -> None:
        if len(boundary) > _LONGEST_BOUNDARY:
            raise Invalid(_INVALID)
        self._decoder = MultipartDecoder(boundary.encode(), max_form_memory_size=None)
        self._write = write
        self._left = list(PARTS)
        self._part = self._filename = ""
        self._undecided = 0

    async def feed(self, data: bytes) -> None:
        """Takes the next bytes of the body."""
        self._undecided += len(data)
        for event in self._events(data):
            self._undecided = 0
            if isinstance(event, Field | File):
                self._begin(event)
            elif isinstance(event, Data) and self._part:
                await self._write(self._part, event.data)
        if self._undecided > _LIMIT:
            raise Invalid(_INVALID)

    def _events(self, data: bytes) -> Iterator[Event]:
        """What some bytes complete. Invalid when they are no multipart at all."""
        try:
            self._decoder.receive_data(data)
            while not isinstance(event := self._decoder.next_event(), NeedData | Epilogue):
                yield event
        except ValueError:
            raise Invalid(_INVALID) from None

    def _begin(self, part: Field | File) -> None:
        """A part without a file name is a field to the decoder, and an image all the same."""
        if not self._left or part.name != self._left[0]:
            raise Invalid(_INVALID)
        self._part, self._filename = self._left.pop(0), part.filename if isinstance(part, File) else ""

    def finish(self) -> str:
        """The file name of the last part. Invalid when something is missing, be it the last boundary."""
        if self._left or self._decoder.state is not State.EPILOGUE:
            raise Invalid(_INVALID)
        return self._filename
