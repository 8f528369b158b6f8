"""Client for images on a remote LXD server: public images, and private ones with a secret."""

from datetime import datetime
from typing import Annotated, Any
from urllib.parse import quote

import msgspec

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.http.connection import HttpResponse
from lxdnode.node.images import http_bodies
from lxdnode.node.images.http_bodies import Write
from lxdnode.node.images.remotes.base import FoundImage, validate_fingerprint
from lxdnode.node.images.remotes.offered import OfferedImage
from lxdnode.node.records.images import Image, Remote

_MAX_RESPONSE_SIZE = 256 << 10
"""Maximum size in bytes of a response other than an image download or the list of images."""
_MAX_LIST_SIZE = 2 << 20
_Timestamp = Annotated[datetime, msgspec.Meta(tz=True)]


class _ApiImage(msgspec.Struct):
    """An image object as returned by a remote LXD server."""

    fingerprint: str
    architecture: str
    size: int
    created_at: _Timestamp
    expires_at: _Timestamp
    filename: str = ""
    properties: dict[str, str] | None = None


class _Alias(msgspec.Struct):
    name: str


class _ListedImage(_ApiImage):
    type: str = CONTAINER
    aliases: list[_Alias] | None = None


class _ImageList(msgspec.Struct):
    metadata: list[_ListedImage]


class LxdServer:
    """Image server client for LXD's API. `secret` grants access to one private image."""

    def __init__(self, source: Remote, secret: str, options: ConnectionOptions) -> None:
        self._url = f"{source.server}/1.0/images"
        self._connect_options = options
        self._query = f"?secret={quote(secret)}" if secret else ""

    async def find(self, name: str) -> FoundImage:
        """Look up an image by alias or fingerprint. With a secret, `name` must be a fingerprint."""
        if not self._query:
            name = await self._resolve_alias(name)
        body = (await self._get(f"{quote(name, safe='')}{self._query}")).metadata()
        try:
            image = msgspec.convert(body, _ApiImage)
        except msgspec.ValidationError as error:
            raise NodeError(f"{self._url}/{name} returned an invalid image object: {error}") from None
        return FoundImage(validate_fingerprint(image.fingerprint, self._url), _record(image), image.size)

    async def offered(self) -> list[OfferedImage]:
        """Return the public images for the host's architecture."""
        response = await http_client.fetch(f"{self._url}?recursion=1", self._connect_options, limit=_MAX_LIST_SIZE)
        if response.status != 200:
            raise NodeError(f"Unable to fetch {self._url}: {response.status}")
        return await compute(_offered, response)

    async def _resolve_alias(self, name: str) -> str:
        """Resolve an alias to its fingerprint, or return the name unchanged if it is not an alias."""
        response = await self._get(f"aliases/{quote(name, safe='')}")
        if response.status in (403, 404):
            return name
        body: Any = response.metadata()
        return str(body.get("target", "")) if isinstance(body, dict) else ""

    async def _get(self, path: str) -> HttpResponse:
        return await http_client.fetch(f"{self._url}/{path}", self._connect_options, limit=_MAX_RESPONSE_SIZE)

    async def download(self, remote_image: FoundImage, write: Write) -> None:
        """Download an image and pass its bytes to `write`. For a split image, the metadata comes first."""
        url = f"{self._url}/{remote_image.fingerprint}/export"
        async with http_client.exchange(url + self._query, self._connect_options) as exchange:
            if exchange.status != 200:
                raise NodeError(f"Unable to fetch {url}: {exchange.status}")
            await http_bodies.receive(exchange.headers.get("content-type", ""), exchange.chunks(), write)


def _offered(response: HttpResponse) -> list[OfferedImage]:
    return [
        OfferedImage(
            image.fingerprint,
            image.type,
            [alias.name for alias in image.aliases or ()],
            (image.properties or {}).get("description", ""),
            image.size,
        )
        for image in response.decode(_ImageList).metadata
        if image.architecture == host_architectures()[0]
    ]


def _record(image: _ApiImage) -> Image:
    return Image(
        size=image.size,
        architecture=image.architecture,
        filename=image.filename,
        properties=image.properties or {},
        created_at=image.created_at.timestamp(),
        expires_at=image.expires_at.timestamp(),
    )
