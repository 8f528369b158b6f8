"""Images that were downloaded, as time goes by: newer ones are fetched, those that nobody uses any more go
(spec/images.md 4).

Owns when that is due, and has the leader's member do it; refuses to know how a server is asked (`downloads.py`)."""

import time
from collections.abc import Iterator
from functools import partial

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.images import rules
from lxdnode.node.images.downloads import Downloads, Kept, Report
from lxdnode.node.images.images import Images
from lxdnode.node.images.records import USES, Use
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft, View
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

_LOOK = 1.0
"""Seconds between two looks: to become the leader makes no event."""
_HOUR = 3600.0
_DAY = 24 * _HOUR
_UPDATES, _EXPIRY = "images.auto_update_interval", "images.remote_cache_expiry"


def expired(view: View, days: int, now: float) -> Iterator[str]:
    """The fingerprints of the images that came with containers, and of which none was made for so many days (0: of
    none). `now`: Unix time."""
    return (fingerprint for fingerprint, _image in rules.all_images(view) if _is_expired(view, fingerprint, days, now))


def _is_expired(view: View, fingerprint: str, days: int, now: float) -> bool:
    image = rules.find(view, fingerprint)[1]
    used = (view.get(USES, fingerprint) or Use()).last_used_at or image.uploaded_at
    return image.cached and days > 0 and used + days * _DAY <= now


def _condemn_expired(draft: Draft, fingerprint: str, days: int) -> bool:
    """Deletes an image unless it was used, or copied to be kept, since it was found; whether it did. NotFound."""
    if is_due := _is_expired(draft, fingerprint, days, time.time()):
        rules.condemn(draft, fingerprint)
    return is_due


class Updates:
    """The updates and the expiry of the cluster's images, while this member leads."""

    def __init__(self, node: Node, images: Images, downloads: Downloads) -> None:
        self._node = node
        self._images = images
        self._downloads = downloads
        self._asked: set[str] = set()
        """The servers that are being asked for newer images."""

    async def refresh(self, fingerprint: str, author: str, report: Report) -> bool:
        """Looks for a newer image at the source of one, and puts it in its place; whether there was one. NotFound when
        it has no source; NodeError with LXD's words."""
        fingerprint, image = rules.find(self._node.store.view(), fingerprint)
        if image.update_source is None:
            raise NotFound(f"Image source not found: '{fingerprint[:12]}' came from no server")
        kept = Kept(
            auto_update=image.auto_update,
            cached=image.cached,
            check=lambda: rules.check_refreshed(self._node.store.view(), fingerprint, image.auto_update),
        )
        new = await self._downloads.get(image.update_source, author, report, kept)
        if new == fingerprint:
            return False
        await self._images.supersede(fingerprint, new, image.auto_update, author)
        return True

    async def keep(self, own: Log) -> None:
        """Updates images at once and every `images.auto_update_interval` hours, and removes expired ones once a day and
        when `images.remote_cache_expiry` changes, until cancelled."""
        settings = self._node.settings
        updated, looked, days = -float("inf"), trio.current_time(), settings.number(_EXPIRY)
        async with trio.open_nursery() as nursery:
            while True:
                await own.leading()
                await trio.sleep(_LOOK)
                interval, now = settings.number(_UPDATES) * _HOUR, trio.current_time()
                if interval > 0 and now >= updated + interval:
                    updated = now
                    self._update_all(nursery)
                if now >= looked + _DAY or settings.number(_EXPIRY) != days:
                    looked, days = now, settings.number(_EXPIRY)
                    await self._expire(days)

    def _update_all(self, nursery: trio.Nursery) -> None:
        """Begins to update all images. Each server has a task of its own: a slow one holds up its own images alone."""
        images: dict[str, list[str]] = {}
        for fingerprint, image in rules.all_images(self._node.store.view()):
            if image.auto_update and image.update_source is not None:
                images.setdefault(image.update_source.server, []).append(fingerprint)
        for server in images.keys() - self._asked:
            nursery.start_soon(self._update_from, server, images[server])

    async def _update_from(self, server: str, fingerprints: list[str]) -> None:
        self._asked.add(server)
        try:
            for fingerprint in fingerprints:
                await self._update(fingerprint, server)
        finally:
            self._asked.discard(server)

    async def _update(self, fingerprint: str, server: str) -> None:
        try:
            rules.check_refreshed(self._node.store.view(), fingerprint, auto_update=True)  # Others came before it.
            if await self.refresh(fingerprint, self._author, lambda _text: None):
                logger.info("image updated", old=fingerprint, server=server)
        except Exception as error:
            # Whatever another server sends, and whatever the disk says: the other images' turn comes all the same.
            logger.warning("image not updated", fingerprint=fingerprint, error=repr(error), exc_info=_unforeseen(error))

    async def _expire(self, days: int) -> None:
        for fingerprint in list(expired(self._node.store.view(), days, time.time())):
            try:
                rule = partial(_condemn_expired, fingerprint=fingerprint, days=days)
                request = f"delete image {fingerprint[:12]}"
                if await self._node.store.transact(rule, author=self._author, request=request):
                    await self._images.reconcile(fingerprint)
                    logger.info("image expired", fingerprint=fingerprint)
            except Exception as error:
                # As above; what is left is removed by the reconciler, or the next day.
                logger.warning(
                    "expired image not removed", fingerprint=fingerprint, error=repr(error), exc_info=_unforeseen(error)
                )

    @property
    def _author(self) -> str:
        return f"member:{self._node.member}"


def _unforeseen(error: Exception) -> bool:
    """Whether a failure is a fault of ours, whose traceback the log needs."""
    return not isinstance(error, NodeError | DriverError | OSError)
