"""Encode and decode images as HTTP bodies: a unified image as one file, and a split image as multipart."""

import os
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio
from werkzeug.http import parse_options_header
from werkzeug.sansio.multipart import Data, Epilogue, Event, Field, File, MultipartDecoder, NeedData, State

from lxdnode.drivers.images.unpack import detect, extension_of
from lxdnode.drivers.images.vm_images import DISK
from lxdnode.node.errors import Invalid
from lxdnode.node.images.files import PARTS, ImageFiles

_BLOCK = 128 * 2**10
"""Bytes read at a time. Each stalled client holds this much memory, plus what is buffered for its socket."""
Write = Callable[[str, bytes], Awaitable[None]]
"""Callback that receives the next bytes of an image part: `metadata`, which is all of a unified image, or `rootfs`."""
_MULTIPART = "multipart/form-data"
_MAX_BUFFERED = 1 << 20
"""Maximum bytes that the multipart decoder may buffer outside any part. The image server is untrusted."""
_MAX_BOUNDARY_LENGTH = 70
"""The limit from RFC 2046 section 5.1.1. The decoder may compare the whole boundary at each byte of a body."""
_INVALID = "Invalid multipart image"


@dataclass(frozen=True)
class Body:
    """A streamed HTTP body with its length in bytes and its content type."""

    chunks: AsyncIterator[bytes]
    length: int
    content_type: str = "application/octet-stream"


async def image_body(fingerprint: str, files: ImageFiles) -> Body:
    """Return the HTTP body for a complete unified or split image."""
    if files.rootfs is not None:
        return await _multipart(fingerprint, files.image, files.rootfs)
    file, size = await open_with_size(files.image)
    return Body(blocks(file, 0, size), size)


async def open_with_size(path: Path) -> tuple[Any, int]:
    """Open a file and return it with its size.

    Open it before sending the headers, so that a concurrent deletion cannot truncate the body.
    """
    file = await trio.open_file(path, "rb")
    return file, os.fstat(file.fileno()).st_size


async def blocks(file: Any, start: int, length: int) -> AsyncGenerator[bytes, None]:
    """Yield a byte range of an open file in blocks, and then close the file."""
    async with file:
        await file.seek(start)
        while length and (block := await file.read(min(_BLOCK, length))):
            length -= len(block)
            yield block


async def _multipart(fingerprint: str, metadata: Path, rootfs: Path) -> Body:
    """Return the multipart body of a split image. The metadata goes first, because clients hash the parts in order."""
    boundary = uuid.uuid4().hex
    extension = extension_of(rootfs)
    heads = [
        _part_header(boundary, "metadata", f"meta-{fingerprint}{detect(metadata).extension}"),
        b"\r\n" + _part_header(boundary, DISK if extension == ".qcow2" else "rootfs", f"{fingerprint}{extension}"),
    ]
    tail = f"\r\n--{boundary}--\r\n".encode()
    both = [await open_with_size(path) for path in (metadata, rootfs)]
    length = sum(map(len, heads)) + len(tail) + sum(size for _file, size in both)

    async def chunks() -> AsyncIterator[bytes]:
        for head, (file, size) in zip(heads, both, strict=True):
            yield head
            async for block in blocks(file, 0, size):
                yield block
        yield tail

    return Body(chunks(), length, f"multipart/form-data; boundary={boundary}")


def _part_header(boundary: str, part: str, filename: str) -> bytes:
    return (
        f'--{boundary}\r\nContent-Disposition: form-data; name="{part}"; filename="{filename}"\r\n'
        "Content-Type: application/octet-stream\r\n\r\n"
    ).encode()


async def receive(content_type: str, chunks: AsyncIterator[bytes], write: Write) -> str | None:
    """Pass an image's HTTP body to `write`, part by part.

    Returns:
        The file name of the `rootfs` part, or None if the body is a single file.

    Raises:
        Invalid: The body is multipart, but its parts are not `metadata` followed by `rootfs`.
    """
    kind, options = parse_options_header(content_type)
    if kind != _MULTIPART:
        async for chunk in chunks:
            await write(PARTS[0], chunk)
        return None
    parts, held = _MultipartParser(options.get("boundary", ""), write), b""
    async for chunk in chunks:
        data, held = _split_trailing_dashes(held + chunk)
        await parts.feed(data)
    await parts.feed(held)
    return parts.finish()


def _split_trailing_dashes(data: bytes) -> tuple[bytes, bytes]:
    """Split up to two trailing dashes off a chunk, to be fed to the decoder with the next one.

    werkzeug 3.1.9 treats a carriage return as content if a chunk ends between the two dashes after the final boundary.
    """
    end = max(len(data.rstrip(b"-")), len(data) - 2)
    return data[:end], data[end:]


class _MultipartParser:
    """Streaming parser for the `metadata` and `rootfs` parts of a multipart image."""

    def __init__(self, boundary: str, write: Write) -> None:
        if len(boundary) > _MAX_BOUNDARY_LENGTH:
            raise Invalid(_INVALID)
        self._decoder = MultipartDecoder(boundary.encode(), max_form_memory_size=None)
        self._write = write
        self._remaining_parts = list(PARTS)
        self._part = self._filename = ""
        self._buffered = 0

    async def feed(self, data: bytes) -> None:
        """Parse the next bytes of the body."""
        self._buffered += len(data)
        for event in self._events(data):
            self._buffered = 0
            if isinstance(event, Field | File):
                self._begin(event)
            elif isinstance(event, Data) and self._part:
                await self._write(self._part, event.data)
        if self._buffered > _MAX_BUFFERED:
            raise Invalid(_INVALID)

    def _events(self, data: bytes) -> Iterator[Event]:
        """Feed bytes to the multipart decoder and yield its events, raising Invalid for malformed input."""
        try:
            self._decoder.receive_data(data)
            while not isinstance(event := self._decoder.next_event(), NeedData | Epilogue):
                yield event
        except ValueError:
            raise Invalid(_INVALID) from None

    def _begin(self, part: Field | File) -> None:
        """Start the next part. The decoder reports a part without a file name as a field, which is accepted too."""
        name = "rootfs" if part.name == DISK else part.name
        if not self._remaining_parts or name != self._remaining_parts[0]:
            raise Invalid(_INVALID)
        self._part, self._filename = self._remaining_parts.pop(0), part.filename if isinstance(part, File) else ""

    def finish(self) -> str:
        """Return the file name of the last part, or raise Invalid if a part or the final boundary is missing."""
        if self._remaining_parts or self._decoder.state is not State.EPILOGUE:
            raise Invalid(_INVALID)
        return self._filename
