"""Download images from remote servers into the cluster's image store, skipping those already present."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec

from lxdnode.drivers.config import show_size
from lxdnode.node.errors import NodeError
from lxdnode.node.images import rules
from lxdnode.node.images.description import check_whole, describe
from lxdnode.node.images.direct import DirectServer
from lxdnode.node.images.files import Incoming
from lxdnode.node.images.images import Images
from lxdnode.node.images.lxd import LxdServer
from lxdnode.node.images.records import IMAGES, Image, Remote
from lxdnode.node.images.servers import Found, Server, is_fingerprint
from lxdnode.node.images.simplestreams import Listings, SimplestreamsServer
from lxdnode.node.node import Node
from lxdnode.node.wire.proxies import Proxies
from lxdnode.node.wire.web import Way

Report = Callable[[str], None]
"""Callback that receives the text for an operation's `download_progress` metadata."""
_BETWEEN_REPORTS = 1.0


@dataclass(frozen=True, kw_only=True)
class Kept:
    """Options for storing a downloaded image.

    Attributes:
        auto_update: Keep the image up to date. Ignored if it was requested by its full fingerprint.
        public: The image is going to be made public.
        cached: The image is downloaded implicitly, to create a container.
        is_recorded: Record the update source even if the image was requested by its full fingerprint.
        check: Called after the download. Raises if the image is no longer wanted.
    """

    auto_update: bool = False
    public: bool = False
    cached: bool = False
    is_recorded: bool = False
    check: Callable[[], None] = lambda: None

    def lay_over(self, image: Image, source: Remote, found: Found) -> Image:
        """Return an image record with these options applied."""
        named = source.alias != found.fingerprint
        return msgspec.structs.replace(
            image,
            cached=self.cached,
            auto_update=self.auto_update and named,
            update_source=source if named or self.is_recorded else None,
        )


class Downloads:
    """Downloads images on this member. Methods raise NodeError with LXD's messages."""

    def __init__(self, node: Node, images: Images) -> None:
        self._node = node
        self._images = images
        self._listings = Listings()

    async def get(self, source: Remote, author: str, report: Report, kept: Kept = Kept(), *, secret: str = "") -> str:
        """Ensure that an image from a remote server is in the cluster, and return its fingerprint.

        This waits for a concurrent download of the image only if it is from the same server, since another server could
        stall indefinitely.
        """
        server = self._server(source, secret)
        found = await server.find(source.alias)
        if is_fingerprint(source.alias):  # The server could use the fingerprint as an alias of another image.
            _require_same(found.fingerprint, source.alias)
        async with self._node.locks.hold(f"download:{source.server}:{found.fingerprint}", "download"):
            is_new = self._known(found) is None and await self._bring(server, source, found, author, report, kept)
        if not (is_new or kept.cached):
            await self._keep(source, found, author, kept)
        return found.fingerprint

    async def _bring(
        self, server: Server, source: Remote, found: Found, author: str, report: Report, kept: Kept
    ) -> bool:
        """Download an image and add it to the cluster. Return False if another request added it first."""
        async with self._images.incoming(leaves_room=True) as incoming:
            image = kept.lay_over(await self._download(server, found, incoming, report), source, found)
            async with self._images.lock(found.fingerprint, "download"):
                kept.check()
                return self._known(found) is None and await self._images.publish(incoming, image, author)

    async def _keep(self, source: Remote, found: Found, author: str, kept: Kept) -> None:
        if self._known(found) is not None:
            if kept.public:
                rules.check_published(self._node.store.view(), found.fingerprint)
            wanted = partial(kept.lay_over, source=source, found=found)
            await self._node.store.transact(
                lambda draft: rules.keep(draft, found.fingerprint, wanted, source.server, updated=kept.auto_update),
                author=author,
                request=f"keep image {found.fingerprint[:12]}",
            )

    def _known(self, found: Found) -> Image | None:
        """Return an image's record if the image is already in the cluster, otherwise None."""
        known = self._node.store.view().get(IMAGES, found.fingerprint)
        return known if known is not None and known.phase == "created" else None

    def way(self, certificate: str = "") -> Way:
        """Return the connection options for an image server, using the current proxy settings."""
        return Way(certificate, Proxies.of(self._node.settings.get))

    def _server(self, source: Remote, secret: str) -> Server:
        way = self.way(source.certificate)
        if source.protocol == "lxd":
            return LxdServer(source, secret, way)
        if source.protocol == "simplestreams":
            return SimplestreamsServer(source, secret, way, self._listings)
        if source.protocol == "direct":
            return DirectServer(source, way)
        raise NodeError(f"Unsupported protocol: {source.protocol}")

    async def _download(self, server: Server, found: Found, incoming: Incoming, report: Report) -> Image:
        """Download an image, verify its fingerprint and contents, and return its record."""
        progress = _Progress(found.size, report)

        async def write(part: str, chunk: bytes) -> None:
            await incoming.write(part, chunk)
            progress.count(len(chunk))

        await server.send(found, write)
        files = await incoming.finish()
        _require_same(incoming.fingerprint, found.fingerprint)
        image = await describe(files)
        await check_whole(files)
        told = found.image or image
        # Take the architecture from the files: this record also serves requests to other servers for the same image.
        return msgspec.structs.replace(
            told, architecture=image.architecture, size=image.size, split=image.split, uploaded_at=image.uploaded_at
        )

    async def for_container(self, source: Remote, author: str, report: Report, *, secret: str = "") -> str:
        """Return the fingerprint of the remote image from which to create a container, downloading it if necessary.

        A local auto-updated copy is used even if the server has a newer image.
        """
        settings = self._node.settings
        if settings.number("images.auto_update_interval") > 0:
            for fingerprint, image in rules.all_images(self._node.store.view()):
                if image.auto_update and _is_same(image.update_source, source):
                    return fingerprint
        kept = Kept(auto_update=settings.flag("images.auto_update_cached"), cached=True)
        return await self.get(source, author, report, kept, secret=secret)


def _require_same(got: str, expected: str) -> None:
    if got != expected:
        raise NodeError(f"Image fingerprint doesn't match. Got {got} expected {expected}")


def _is_same(known: Remote | None, source: Remote) -> bool:
    """Return whether an image's recorded source matches `source`, ignoring the server certificate."""
    return known is not None and msgspec.structs.replace(known, certificate=source.certificate) == source


class _Progress:
    """Reports download progress at most once per second."""

    def __init__(self, size: int, report: Report) -> None:
        self._size = size
        self._report = report
        self._done = 0
        self._since = time.monotonic()
        self._reported = self._since - _BETWEEN_REPORTS  # Report the first bytes too: many images are small.

    def count(self, size: int) -> None:
        """Add received bytes to the total, and report progress if it is due."""
        self._done += size
        now = time.monotonic()
        if now - self._reported >= _BETWEEN_REPORTS:
            self._reported = now
            self._report(progress(self._done, self._size, max(now - self._since, 0.001)))


def progress(done: int, size: int, seconds: float) -> str:
    """Format the `download_progress` text, as a percentage or, if the size is unknown, as a byte count."""
    share = f"{min(100 * done // size, 100)}%" if size else show_size(done)
    return f"{share} ({show_size(int(done / seconds))}/s)"
