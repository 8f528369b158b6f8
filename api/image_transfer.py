"""Image uploads and exports over HTTP: a single file, with Range support for exports, or a split image as multipart."""

import re
import urllib.parse
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import FileBody, raw
from lxdnode.drivers.images.unpack import detect
from lxdnode.node.images import http_bodies
from lxdnode.node.images.files import ImageFiles, IncomingImage
from lxdnode.node.images.images import UploadOptions

_RANGE = re.compile(r"bytes=(\d{0,30})-(\d{0,30})")


async def send(fingerprint: str, files: ImageFiles, range_header: str) -> Response:
    """Return the response for an image export. `range_header` is the Range header, or "" for the whole image."""
    if files.rootfs is not None:
        body = await http_bodies.image_body(fingerprint, files)
        return raw(body.chunks, {}, body.length, body.content_type)
    name = f"{fingerprint}{detect(files.image).extension}"
    return await send_file(files.image, {"Content-Disposition": f"inline;filename={name}"}, range_header)


async def send_file(path: Path, headers: dict[str, str], range_header: str = "") -> Response:
    """Return a response with a file, or with the single byte range requested by `range_header`."""
    file, size = await http_bodies.open_with_size(path)
    byte_range = parse_range(range_header, size)
    return byte_range.to_response(FileBody(file, byte_range.first, byte_range.length), headers)


@dataclass(frozen=True)
class ByteRange:
    """The byte range to send from a file of `size` bytes.

    `status` is 200 for the whole file, 206 for a part, or 416 for an unsatisfiable range.
    """

    first: int
    length: int
    status: int
    size: int

    def to_response(self, body: bytes | AsyncIterator[bytes] | FileBody, headers: dict[str, Any]) -> Response:
        """Build the HTTP response for this byte range, with the given body."""
        ranges = {206: f"bytes {self.first}-{self.first + self.length - 1}/{self.size}", 416: f"bytes */{self.size}"}
        named = {"Content-Range": ranges[self.status]} if self.status in ranges else {}
        response = raw(body, {"Accept-Ranges": "bytes", **headers, **named}, self.length)
        response.status_code = self.status
        return response


def parse_range(range_header: str, size: int) -> ByteRange:
    """Parse a Range header for a file of `size` bytes. A missing, invalid or multi-range header selects it all."""
    match = _RANGE.fullmatch(range_header.strip())
    if match is None or match.groups() == ("", ""):
        return ByteRange(0, size, 200, size)
    first, last = _bounds(match[1], match[2], size)
    return ByteRange(0, 0, 416, size) if first > last else ByteRange(first, last + 1 - first, 206, size)


def _bounds(first: str, last: str, size: int) -> tuple[int, int]:
    """Return the first and last byte offsets of a range. `-N` means the last N bytes."""
    if not first:
        return max(size - int(last), 0), size - 1
    return int(first), min(int(last), size - 1) if last else size - 1


async def receive(request: ApiRequest, chunks: AsyncIterator[bytes], incoming: IncomingImage) -> UploadOptions:
    """Stream an uploaded image into `incoming`, and return the image options from the request's headers.

    Raises:
        Invalid: A multipart body does not consist of `metadata` followed by `rootfs`.
    """
    kind = request.headers.get("content-type", "")
    filename = await http_bodies.receive(kind, chunks, incoming.write)
    return parse_upload_headers(request, request.headers.get("x-lxd-filename", "") if filename is None else filename)


def parse_upload_headers(request: ApiRequest, filename: str) -> UploadOptions:
    """Parse the X-LXD-* headers of an image upload. X-LXD-public may be `true`, as clients send it, or `1`."""
    pairs = urllib.parse.parse_qsl(request.headers.get("x-lxd-properties", ""), keep_blank_values=True)
    return UploadOptions(
        filename=filename,
        public=request.headers.get("x-lxd-public", "").lower() in ("1", "true"),
        properties=dict(pairs),
        expected=request.headers.get("x-lxd-fingerprint", ""),
    )
