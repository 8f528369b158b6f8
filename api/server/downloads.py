"""Turn the request for a download link into the request that it stands for, and its response into an attachment."""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import quote

import h11

from lxdnode.api.responses import BINARY
from lxdnode.node.auth.downloads import Download, Downloads
from lxdnode.node.auth.identity import Peer

Send = Callable[[Mapping[str, Any]], Awaitable[None]]
_LINK = re.compile(rb"/1\.0/downloads/(\w+)\?secret=([\w-]+)")
_KEPT = (b"host", b"origin", b"sec-fetch-", b"content-length", b"transfer-encoding")
"""Prefixes of the headers that frame a request or show its site. Others could change what the link does."""
_REPLACED = (b"content-type", b"content-disposition", b"cache-control")


def resolve(downloads: Downloads, request: h11.Request, peer: Peer) -> tuple[h11.Request, Download | None]:
    """Use up a valid link, and return the request that it stands for with the link. Other requests are unchanged."""
    match = _LINK.fullmatch(request.target) if request.method == b"GET" else None
    link = downloads.use(match[1].decode(), match[2].decode(), peer) if match else None
    if link is None:
        return request, None
    headers = [header for header in request.headers if header[0].startswith(_KEPT)]
    if link.authorization:
        headers.append((b"authorization", link.authorization.encode("latin1")))
    return h11.Request(method="GET", target=link.url, headers=headers, http_version=request.http_version), link


async def send_attachment(link: Download, send: Send, message: Mapping[str, Any]) -> None:
    """ASGI `send` for a link's response, which a browser must save and never display. It tells `link` the outcome."""
    if message["type"] == "http.response.start":
        link.status = message["status"]
        headers = [header for header in message["headers"] if header[0].lower() not in _REPLACED]
        values = (BINARY, f"attachment; filename*=UTF-8''{quote(link.name, safe='')}", "no-store")
        headers += zip(_REPLACED, map(str.encode, values), strict=True)
        message = {**message, "headers": headers}
    elif not link.has_responded.is_set():
        link.body = message.get("body", b"") if link.status >= 400 else b""
        link.has_responded.set()
    await send(message)
