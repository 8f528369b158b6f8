"""Receive image uploads, as a single file or as multipart, and parse their X-LXD-* headers."""

import urllib.parse
from collections.abc import AsyncIterator

from lxdnode.api.request import ApiRequest
from lxdnode.node.images import multipart
from lxdnode.node.images.files import IncomingImage
from lxdnode.node.images.images import UploadOptions


async def receive(request: ApiRequest, chunks: AsyncIterator[bytes], incoming: IncomingImage) -> UploadOptions:
    """Stream an uploaded image into `incoming`, and return the image options from the request's headers.

    Raises:
        Invalid: A multipart body does not consist of `metadata` followed by `rootfs`.
    """
    kind = request.headers.get("content-type", "")
    filename = await multipart.receive(kind, chunks, incoming.write)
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
