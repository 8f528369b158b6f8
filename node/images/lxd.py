"""Client for images on a remote LXD server: public images, and private ones with a secret."""

from datetime import datetime
from typing import Annotated, Any
from urllib.parse import quote

import msgspec

from lxdnode.node.errors import NodeError
from lxdnode.node.images import bodies
from lxdnode.node.images.bodies import Write
from lxdnode.node.images.records import Image, Remote
from lxdnode.node.images.servers import Found, checked
from lxdnode.node.wire import web
from lxdnode.node.wire.http import Answer
from lxdnode.node.wire.web import Way

_LIMIT = 256 << 10
"""Maximum size in bytes of a response other than an image download."""
_Moment = Annotated[datetime, msgspec.Meta(tz=True)]


class _Shown(msgspec.Struct):
    """An image object as returned by a remote LXD server."""

    fingerprint: str
    architecture: str
    size: int
    created_at: _Moment
    expires_at: _Moment
    filename: str = ""
    properties: dict[str, str] | None = None


class LxdServer:
    """Image server client for LXD's API. `secret` grants access to one private image."""

    def __init__(self, source: Remote, secret: str, way: Way) -> None:
        self._url = f"{source.server}/1.0/images"
        self._way = way
        self._query = f"?secret={quote(secret)}" if secret else ""

    async def find(self, name: str) -> Found:
        """Look up an image by alias or fingerprint. With a secret, `name` must be a fingerprint."""
        if not self._query:
            name = await self._target(name)
        told = (await self._get(f"{quote(name, safe='')}{self._query}")).metadata()
        try:
            shown = msgspec.convert(told, _Shown)
        except msgspec.ValidationError as error:
            raise NodeError(f"{self._url}/{name} returned an invalid image object: {error}") from None
        return Found(checked(shown.fingerprint, self._url), _record(shown), shown.size)

    async def _target(self, name: str) -> str:
        """Resolve an alias to its fingerprint, or return the name unchanged if it is not an alias."""
        answer = await self._get(f"aliases/{quote(name, safe='')}")
        if answer.status in (403, 404):
            return name
        told: Any = answer.metadata()
        return str(told.get("target", "")) if isinstance(told, dict) else ""

    async def _get(self, path: str) -> Answer:
        return await web.ask(f"{self._url}/{path}", self._way, limit=_LIMIT)

    async def send(self, found: Found, write: Write) -> None:
        """Download an image and pass its bytes to `write`. For a split image, the metadata comes first."""
        url = f"{self._url}/{found.fingerprint}/export"
        async with web.exchange(url + self._query, self._way) as exchange:
            if exchange.status != 200:
                raise NodeError(f"Unable to fetch {url}: {exchange.status}")
            await bodies.receive(exchange.headers.get("content-type", ""), exchange.chunks(), write)


def _record(shown: _Shown) -> Image:
    return Image(
        size=shown.size,
        architecture=shown.architecture,
        filename=shown.filename,
        properties=shown.properties or {},
        created_at=shown.created_at.timestamp(),
        expires_at=shown.expires_at.timestamp(),
    )
