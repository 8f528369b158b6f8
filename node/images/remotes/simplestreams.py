"""Client for simplestreams image servers, with a cache of their product lists.

Delta downloads are not supported, since they only save traffic. Servers are contacted only over HTTPS. LXD tries HTTP
first, which fails behind captive portals.
"""

import subprocess
import sys
from collections.abc import Hashable
from contextlib import nullcontext
from dataclasses import dataclass, field
from urllib.parse import quote
from weakref import WeakValueDictionary

import msgspec
import trio

from lxdnode.drivers import command
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.images.files import PARTS
from lxdnode.node.images.http_bodies import Write
from lxdnode.node.images.remotes.base import FoundImage, RemoteFile, fetch
from lxdnode.node.images.remotes.simplestreams_listing import (
    LENGTH,
    MAX_LISTING_SIZE,
    TOO_LARGE,
    Failure,
    Fetch,
    Listing,
    Message,
)
from lxdnode.node.machinery import budgets
from lxdnode.node.records.images import Image, Remote

_READER = "lxdnode.node.images.remotes.simplestreams_reader"
_MAX_DOWNLOAD = 1 << 30
"""Maximum bytes of all lists of one server."""
_CACHE_TTL = 3600.0
"""Seconds for which a server's listing is cached. It is used for as long again if the server is unreachable."""
_MAX_RESTRICTED_LISTINGS = 2
"""Cached listings per account of restricted clients, who can name any number of servers."""
_DECODER: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_Key = tuple[str, ConnectionOptions]


@dataclass
class _Attempt:
    """One reading of a server's lists, whose outcome the concurrent requests for that server share."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    error: NodeError | None = None


class ListingCache:
    """Cache of the listings of simplestreams servers."""

    def __init__(self) -> None:
        self._entries: dict[_Key, tuple[float, Listing, Hashable]] = {}
        self._turns: WeakValueDictionary[Hashable, trio.Lock] = WeakValueDictionary()
        self._attempts: WeakValueDictionary[_Key, _Attempt] = WeakValueDictionary()

    async def get(self, server: str, options: ConnectionOptions) -> Listing:
        """Return a server's listing, from the cache if it is fresh and was fetched with the same connection options.

        The restricted clients of one account read one server at a time.

        Raises:
            NodeError: The server is unreachable and no listing from the last two hours is cached.
        """
        key = server, options
        account = budgets.current_account()
        async with self._turns.setdefault(account, trio.Lock()) if account else nullcontext():
            attempt = self._attempts.setdefault(key, _Attempt())
            async with attempt.lock:
                listing = self._cached(key, _CACHE_TTL)
                if listing is None and attempt.error is None:
                    try:
                        listing = await _fetch_listing(server, options)
                        self._store(key, listing, account)
                    except NodeError as error:
                        attempt.error = error
                        del self._attempts[key]  # A later request tries again.
        listing = listing or self._cached(key, 2 * _CACHE_TTL)
        if listing is None:
            assert attempt.error is not None
            raise attempt.error
        return listing

    def _cached(self, key: _Key, max_age: float) -> Listing | None:
        entry = self._entries.get(key)
        return entry[1] if entry and trio.current_time() < entry[0] + max_age else None

    def _store(self, key: _Key, listing: Listing, account: Hashable) -> None:
        self._entries = {other: entry for other, entry in self._entries.items() if self._cached(other, 2 * _CACHE_TTL)}
        self._entries[key] = trio.current_time(), listing, account
        own = [other for other, entry in self._entries.items() if other[1].destinations and entry[2] == account]
        for oldest in own[:-_MAX_RESTRICTED_LISTINGS]:
            del self._entries[oldest]


async def _fetch_listing(server: str, options: ConnectionOptions) -> Listing:
    """Run the reader of lists, and give it the files that it asks for. Raises NodeError."""
    # An argument cannot have every text that a client can send, and the reader looks only at the URL's start.
    argv = (sys.executable, "-P", "-m", _READER, quote(server[:100], safe=":/"))
    url = server
    allowance = _MAX_DOWNLOAD
    try:
        async with command.running(*argv, name="its parser", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            assert reader.stdin is not None and reader.stdout is not None
            while isinstance(message := await _receive(reader.stdout), Fetch):
                url = f"{server}/{message.path}"
                allowance -= await _relay(url, options, reader.stdin, allowance)
    except DriverError as error:
        raise NodeError(f"Cannot read {url}: it may need too much memory or CPU time, because {error}") from None
    if not isinstance(message, Listing):
        raise NodeError(f"Cannot read {url}: {message.reason}")
    return message


async def _relay(url: str, options: ConnectionOptions, reader: trio.abc.SendStream, limit: int) -> int:
    """Pass a file of at most `limit` bytes to the reader, and return its size. Raises NodeError."""
    size = 0
    async with http_client.exchange(url, options) as exchange:
        if exchange.status != 200:
            raise NodeError(f"Unable to fetch {url}: {exchange.status}")
        async for chunk in exchange.chunks():
            size += len(chunk)
            if size > limit:
                raise NodeError(f"Cannot read {url}: the server's lists exceed {_MAX_DOWNLOAD >> 20} MiB")
            if chunk and not await _send(reader, chunk):
                return size
    await _send(reader, b"")
    return size


async def _send(reader: trio.abc.SendStream, piece: bytes) -> bool:
    """Pass a piece of a file to the reader. Return False if it has exited: its last message or its status says why."""
    try:
        await reader.send_all(LENGTH.pack(len(piece)) + piece)
    except trio.BrokenResourceError:
        return False
    return True


async def _receive(reader: trio.abc.ReceiveStream) -> Message:
    """Return the reader's next message. It sends nothing else until it has got the response."""
    data = bytearray()
    async for chunk in reader:
        data += chunk
        if len(data) > MAX_LISTING_SIZE:
            raise NodeError(f"Cannot use the image server: {TOO_LARGE}")
        if len(data) >= LENGTH.size and len(data) == LENGTH.size + LENGTH.unpack_from(data)[0]:
            return await compute(_DECODER.decode, memoryview(data)[LENGTH.size :])
    return Failure("its parser has exited")


class SimplestreamsServer:
    """Image server client for the simplestreams protocol."""

    def __init__(self, source: Remote, secret: str, options: ConnectionOptions, listings: ListingCache) -> None:
        if secret:
            raise NodeError("Private images aren't supported by the simplestreams protocol")
        self._server = source.server
        self._type = source.type
        self._connect_options = options
        self._listings = listings

    async def find(self, name: str) -> FoundImage:
        """Look up an image by alias or fingerprint prefix."""
        listing = await self._listings.get(self._server, self._connect_options)
        build = await compute(listing.find, name, self._type)
        files = tuple(
            RemoteFile(part, f"{self._server}/{file.path}", file.sha256)
            for part, file in zip(PARTS, build.files, strict=False)
        )
        image = Image(
            size=0,
            architecture=build.architecture,
            filename=files[0].url.rpartition("/")[2],
            properties=build.properties,
            created_at=build.created_at,
            expires_at=build.expires_at,
        )
        return FoundImage(build.fingerprint, image, build.size, files)

    async def download(self, remote_image: FoundImage, write: Write) -> None:
        """Download an image's files, verifying the hash of each, and pass them to `write`."""
        for file in remote_image.files:
            await fetch(file, self._connect_options, write)
