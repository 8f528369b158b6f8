"""Push images to other servers, and issue the tokens with which other servers push images here.

The receiver creates a token operation for each image, and its secret authorizes the upload. This matches the behaviour
observed with LXD 5.0.2.
"""

from urllib.parse import quote

import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.images.bodies import of_image
from lxdnode.node.images.files import Files
from lxdnode.node.images.images import Upload
from lxdnode.node.members.callers import Caller
from lxdnode.node.node import Node
from lxdnode.node.operations.operations import SUCCESS, Operation
from lxdnode.node.wire import web
from lxdnode.node.wire.sockets import new_secret
from lxdnode.node.wire.web import Way

TOKEN = "Image push token"
_LIMIT = 256 << 10
"""Maximum response size in bytes."""
_PATIENCE = 30
"""Timeout in seconds of each request that waits for the receiver's import operation."""
_PAUSE = 1.0


def expect(node: Node, wanted: Upload, caller: Caller) -> Operation:
    """Create a token that authorizes pushing the image with fingerprint `wanted.expected`, until it is cancelled."""
    metadata = {
        "secret": new_secret(),
        "fingerprint": wanted.expected,
        "public": wanted.public,
        "properties": dict(wanted.properties),
        "aliases": [{"name": name, "description": description} for name, description in wanted.aliases],
    }
    # Omit the image's URL from the resources, or the secret would also authorize a download.
    return node.operations.create(
        kind="token", description=TOKEN, metadata=metadata, author=caller.author, caller=caller
    )


def find(node: Node, fingerprint: str, secret: str) -> Operation | None:
    """Return this member's unused push token for an image and secret, or None."""
    for token in node.operations.tokens():
        is_meant = token.description == TOKEN and token.has_secret(secret)
        if is_meant and (token.metadata or {})["fingerprint"] == fingerprint:
            return token
    return None


def wanted_of(token: Operation, filename: str) -> Upload:
    """Return the upload options that the client specified when it created a push token."""
    asked = token.metadata or {}
    return Upload(
        filename=filename,
        public=asked["public"],
        properties=asked["properties"],
        expected=asked["fingerprint"],
        aliases=tuple((alias["name"], alias["description"]) for alias in asked["aliases"]),
    )


async def send(fingerprint: str, files: Files, server: str, secret: str, way: Way) -> None:
    """Push an image to a server, given its URL and a token secret, and wait until the server has imported it.

    Raises:
        NodeError: The server rejected the image. The message includes its error.
    """
    body = await of_image(fingerprint, files)
    headers = {
        "content-type": body.kind,
        "content-length": str(body.length),
        "x-lxd-fingerprint": fingerprint,
        "x-lxd-secret": secret,
    }
    answer = await web.post(f"{server}/1.0/images", way, headers, body.chunks, limit=_LIMIT)
    made = answer.metadata()
    new = (made["metadata"] or {}).get("secret", "")  # The token's secret has been consumed.
    url = f"{server}/1.0/operations/{made['id']}/wait?secret={quote(new)}&timeout={_PATIENCE}"
    while made["status_code"] < SUCCESS:
        made = (await web.ask(url, way, limit=_LIMIT)).metadata()
        if made["status_code"] < SUCCESS:
            await trio.sleep(_PAUSE)  # The server may respond immediately every time.
    if made["status_code"] != SUCCESS:
        raise NodeError(f"{server} failed to import the pushed image: {made['err']}")
