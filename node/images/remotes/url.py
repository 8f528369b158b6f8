"""Download unified images from a plain URL, for the `direct` protocol and the `url` source type."""

from collections.abc import Iterable

from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.images.files import PARTS
from lxdnode.node.images.http_bodies import Write
from lxdnode.node.images.remotes.base import FoundImage, RemoteFile, fetch, validate_fingerprint
from lxdnode.node.records.images import Remote


class DirectServer:
    """Image server client for a single unified image at a URL."""

    def __init__(self, source: Remote, options: ConnectionOptions) -> None:
        self._url = source.server
        self._connect_options = options

    async def find(self, name: str) -> FoundImage:
        """Return the image at the URL. `name` must be its fingerprint."""
        return FoundImage(validate_fingerprint(name, self._url))

    async def download(self, remote_image: FoundImage, write: Write) -> None:
        """Download the image file and pass its bytes to `write`."""
        await fetch(RemoteFile(PARTS[0], self._url, remote_image.fingerprint), self._connect_options, write)


async def resolve_url(url: str, options: ConnectionOptions, architectures: Iterable[int], version: str) -> Remote:
    """Resolve a `url` image source through the LXD-Image-URL and LXD-Image-Hash response headers.

    Raises:
        NodeError: The request failed or a header is missing.
    """
    request_headers = {"LXD-Server-Architectures": ", ".join(map(str, architectures)), "LXD-Server-Version": version}
    async with http_client.exchange(url, options, method="HEAD", headers=request_headers) as exchange:
        headers = exchange.headers
    if not headers.get("lxd-image-hash"):
        raise NodeError("Missing LXD-Image-Hash header in the response from the image URL")
    if not headers.get("lxd-image-url"):
        raise NodeError("Missing LXD-Image-URL header in the response from the image URL")
    return Remote(
        server=headers["lxd-image-url"],
        protocol="direct",
        alias=headers["lxd-image-hash"],
        restricted=options.destinations is not None,
    )
