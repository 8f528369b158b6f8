"""Images that come from other servers, kept as this cluster's own (spec/images.md 4).

Owns what is downloaded and what is here already, and what the image is then; refuses to know how a server is asked
(`servers.py`)."""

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
"""Takes the text of `download_progress`."""
_BETWEEN_REPORTS = 1.0


@dataclass(frozen=True, kw_only=True)
class Kept:
    """As what an image that comes is kept: with `auto_update` and its source only when it was not named by its whole
    fingerprint, unless the source `is_recorded` in any case; `cached` when it comes with a container; `public`
    when it is going to be. `check` raises when it is not wanted any more after its download."""

    auto_update: bool = False
    public: bool = False
    cached: bool = False
    is_recorded: bool = False
    check: Callable[[], None] = lambda: None

    def lay_over(self, image: Image, source: Remote, found: Found) -> Image:
        """The image as it is kept."""
        named = source.alias != found.fingerprint
        return msgspec.structs.replace(
            image,
            cached=self.cached,
            auto_update=self.auto_update and named,
            update_source=source if named or self.is_recorded else None,
        )


class Downloads:
    """The downloads of this member. Methods raise NodeError with LXD's words."""

    def __init__(self, node: Node, images: Images) -> None:
        self._node = node
        self._images = images
        self._listings = Listings()

    async def get(self, source: Remote, author: str, report: Report, kept: Kept = Kept(), *, secret: str = "") -> str:
        """The fingerprint of an image that a server has, which is in the cluster then, downloaded or not. One that is
        being downloaded here from the same server is waited for: another one may take as long as it likes."""
        server = self._server(source, secret)
        found = await server.find(source.alias)
        if is_fingerprint(source.alias):  # The server could have it as an alias of another image.
            _require_same(found.fingerprint, source.alias)
        async with self._node.locks.hold(f"download:{source.server}:{found.fingerprint}", "download"):
            is_new = self._known(found) is None and await self._bring(server, source, found, author, report, kept)
        if not (is_new or kept.cached):
            await self._keep(source, found, author, kept)
        return found.fingerprint

    async def _bring(
        self, server: Server, source: Remote, found: Found, author: str, report: Report, kept: Kept
    ) -> bool:
        """Downloads an image and makes it the cluster's; False when somebody else was faster."""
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
        """The record of an image that is in the cluster."""
        known = self._node.store.view().get(IMAGES, found.fingerprint)
        return known if known is not None and known.phase == "created" else None

    def way(self, certificate: str = "") -> Way:
        """How servers of images are reached now."""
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
        """What has come is whole then, and the image that was meant."""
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
        # Who asks another server for the same image gets this one: the files say for which machines it is.
        return msgspec.structs.replace(
            told, architecture=image.architecture, size=image.size, split=image.split, uploaded_at=image.uploaded_at
        )

    async def for_container(self, source: Remote, author: str, report: Report, *, secret: str = "") -> str:
        """The fingerprint of the image that a container is made of: one that is kept up to date may be older than the
        server's."""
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
    """Whether an image came from a source, whatever certificate its server had then."""
    return known is not None and msgspec.structs.replace(known, certificate=source.certificate) == source


class _Progress:
    """Tells how far a download is, once a second."""

    def __init__(self, size: int, report: Report) -> None:
        self._size = size
        self._report = report
        self._done = 0
        self._since = time.monotonic()
        self._reported = self._since - _BETWEEN_REPORTS  # The first bytes are told, too: many images are small.

    def count(self, size: int) -> None:
        """Bytes that have come."""
        self._done += size
        now = time.monotonic()
        if now - self._reported >= _BETWEEN_REPORTS:
            self._reported = now
            self._report(progress(self._done, self._size, max(now - self._since, 0.001)))


def progress(done: int, size: int, seconds: float) -> str:
    """The text of `download_progress`; bytes instead of percent when the size is not known."""
    share = f"{min(100 * done // size, 100)}%" if size else show_size(done)
    return f"{share} ({show_size(int(done / seconds))}/s)"
