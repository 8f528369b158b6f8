"""Receive image uploads, as a single file or as multipart, and parse their X-LXD-* headers."""

import urllib.parse
from collections.abc import AsyncIterator

from lxdnode.api.request import Call
from lxdnode.node.images import bodies
from lxdnode.node.images.files import Incoming
from lxdnode.node.images.images import Upload


async def receive(call: Call, chunks: AsyncIterator[bytes], incoming: Incoming) -> Upload:
    """Stream an uploaded image into `incoming`, and return the image options from the request's headers.

    Raises:
        Invalid: A multipart body does not consist of `metadata` followed by `rootfs`.
    """
    kind = call.headers.get("content-type", "")
    filename = await bodies.receive(kind, chunks, incoming.write)
    return wanted(call, call.headers.get("x-lxd-filename", "") if filename is None else filename)


def wanted(call: Call, filename: str) -> Upload:
    """Parse the X-LXD-* headers of an image upload. X-LXD-public may be `true`, as clients send it, or `1`."""
    pairs = urllib.parse.parse_qsl(call.headers.get("x-lxd-properties", ""), keep_blank_values=True)
    return Upload(
        filename=filename,
        public=call.headers.get("x-lxd-public", "").lower() in ("1", "true"),
        properties=dict(pairs),
        expected=call.headers.get("x-lxd-fingerprint", ""),
    )
