"""Push images to other servers, and issue the tokens with which other servers push images here.

The receiver creates a token operation for each image, and its secret authorizes the upload. This matches the behaviour
observed with LXD 5.0.2.
"""

from collections.abc import Sequence
from urllib.parse import quote, urlencode

import trio

from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.http.operation_websockets import new_secret
from lxdnode.node.images.files import ImageFiles
from lxdnode.node.images.http_bodies import image_body
from lxdnode.node.images.images import UploadOptions
from lxdnode.node.operations.operations import SUCCESS, Operation
from lxdnode.node.records.projects import IMAGES_FEATURE, effective_project, with_project
from lxdnode.node.state import Node
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

TOKEN = "Image push token"
_MAX_RESPONSE_SIZE = 256 << 10
"""Maximum response size in bytes."""
_WAIT_TIMEOUT = 30
"""Timeout in seconds of each request that waits for the receiver's import operation."""
_POLL_INTERVAL = 1.0


def create_token(node: Node, wanted: UploadOptions, caller: Caller, project: str) -> Operation:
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
        kind="token", description=TOKEN, metadata=metadata, requestor=caller.author, caller=caller, project=project
    )


def find_token(node: Node, fingerprint: str, secret: str) -> Operation | None:
    """Return this member's unused push token for an image and secret, or None."""
    for token in node.operations.tokens():
        is_match = token.description == TOKEN and token.has_secret(secret)
        if is_match and (token.metadata or {})["fingerprint"] == fingerprint:
            return token
    return None


def upload_options(view: View, token: Operation, filename: str) -> UploadOptions:
    """Return the upload options that the client specified when it created a push token."""
    requested = token.metadata or {}
    return UploadOptions(
        filename=filename,
        project=effective_project(view, token.project, IMAGES_FEATURE),
        public=requested["public"],
        properties=requested["properties"],
        expected=requested["fingerprint"],
        aliases=tuple((alias["name"], alias["description"]) for alias in requested["aliases"]),
    )


async def send(
    fingerprint: str,
    files: ImageFiles,
    server: str,
    secret: str,
    options: ConnectionOptions,
    project: str = "",
    profiles: Sequence[str] = (),
) -> None:
    """Push an image to a server, given its URL and a token secret, and wait until the server has imported it.

    Args:
        project: The project on that server for which the token was issued, or "" for its default project.
        profiles: Names of the profiles that the image should have there.

    Raises:
        NodeError: The server rejected the image. The message includes its error.
    """
    body = await image_body(fingerprint, files)
    headers = {
        "content-type": body.content_type,
        "content-length": str(body.length),
        "x-lxd-fingerprint": fingerprint,
        "x-lxd-secret": secret,
    }
    if profiles:
        headers["x-lxd-profiles"] = urlencode({"profile": profiles}, doseq=True)
    url = with_project(f"{server}/1.0/images", project or DEFAULT_PROJECT)
    response = await http_client.post(url, options, headers, body.chunks, limit=_MAX_RESPONSE_SIZE)
    operation = response.metadata()
    new = (operation["metadata"] or {}).get("secret", "")  # The token's secret has been consumed.
    url = f"{server}/1.0/operations/{operation['id']}/wait?secret={quote(new)}&timeout={_WAIT_TIMEOUT}"
    while operation["status_code"] < SUCCESS:
        operation = (await http_client.fetch(url, options, limit=_MAX_RESPONSE_SIZE)).metadata()
        if operation["status_code"] < SUCCESS:
            await trio.sleep(_POLL_INTERVAL)  # The server may respond immediately every time.
    if operation["status_code"] != SUCCESS:
        raise NodeError(f"{server} failed to import the pushed image: {operation['err']}")
