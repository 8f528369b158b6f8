"""Download unified images from a plain URL, for the `direct` protocol and the `url` source type."""

from collections.abc import Iterable

from lxdnode.node.errors import NodeError
from lxdnode.node.images.bodies import Write
from lxdnode.node.images.files import PARTS
from lxdnode.node.images.records import Remote
from lxdnode.node.images.servers import File, Found, checked, fetch
from lxdnode.node.wire import web
from lxdnode.node.wire.web import Way


class DirectServer:
    """Image server client for a single unified image at a URL."""

    def __init__(self, source: Remote, way: Way) -> None:
        self._url = source.server
        self._way = way

    async def find(self, name: str) -> Found:
        """Return the image at the URL. `name` must be its fingerprint."""
        return Found(checked(name, self._url))

    async def send(self, found: Found, write: Write) -> None:
        """Download the image file and pass its bytes to `write`."""
        await fetch(File(PARTS[0], self._url, found.fingerprint), self._way, write)


async def follow(url: str, way: Way, architectures: Iterable[int], version: str) -> Remote:
    """Resolve a `url` image source through the LXD-Image-URL and LXD-Image-Hash response headers.

    Raises:
        NodeError: The request failed or a header is missing.
    """
    asked = {"LXD-Server-Architectures": ", ".join(map(str, architectures)), "LXD-Server-Version": version}
    async with web.exchange(url, way, method="HEAD", headers=asked) as exchange:
        headers = exchange.headers
    if not headers.get("lxd-image-hash"):
        raise NodeError("Missing LXD-Image-Hash header")
    if not headers.get("lxd-image-url"):
        raise NodeError("Missing LXD-Image-URL header")
    return Remote(server=headers["lxd-image-url"], protocol="direct", alias=headers["lxd-image-hash"])
