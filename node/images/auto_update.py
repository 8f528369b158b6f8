"""Auto-update downloaded images and expire unused cached ones. Both tasks run on the cluster leader."""

import time
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial

import structlog
import trio

from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.images import db
from lxdnode.node.images.downloads import DownloadOptions, Downloads, ProgressCallback
from lxdnode.node.images.images import Images
from lxdnode.node.records.images import USES, ImageUse, image_group
from lxdnode.node.records.projects import PROJECTS, project_names
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_MIN_CHECK_INTERVAL, _MAX_CHECK_INTERVAL = 1.0, 60.0
"""Seconds between checks whether an update or expiry run is due: after a configuration change, and without one."""
_HOUR = 3600.0
_DAY = 24 * _HOUR
_UPDATES, _EXPIRY = "images.auto_update_interval", "images.remote_cache_expiry"


def expired(view: View, project: str, days: int, now: float) -> Iterator[str]:
    """Yield the fingerprints of the cached images that have not been used for `days` days.

    With `days` 0, no image expires. `now` is a Unix timestamp.
    """
    return (
        fingerprint
        for fingerprint, _image in db.all_images(view, project)
        if _is_expired(view, project, fingerprint, days, now)
    )


def _is_expired(view: View, project: str, fingerprint: str, days: int, now: float) -> bool:
    image = db.find(view, project, fingerprint)[1]
    used = (view.get(USES, fingerprint, image_group(project)) or ImageUse()).last_used_at or image.uploaded_at
    return image.cached and days > 0 and used + days * _DAY <= now


def _mark_deleting_if_expired(tx: Tx, project: str, fingerprint: str, days: int) -> bool:
    """Mark an image for deletion if it is still expired, and return whether it was.

    It may have been used or made permanent since the scan.

    Raises:
        NotFound: The image no longer exists.
    """
    if is_due := _is_expired(tx, project, fingerprint, days, time.time()):
        db.mark_deleting(tx, project, fingerprint)
    return is_due


class ImageUpdater:
    """Runs image auto-update and cache expiry while this member is the leader."""

    def __init__(self, node: Node, images: Images, downloads: Downloads) -> None:
        self._node = node
        self._images = images
        self._downloads = downloads
        self._busy_servers: set[tuple[str, str]] = set()
        """The (project, server) pairs that are currently being checked for newer images."""

    async def refresh(self, project: str, fingerprint: str, requestor: str, report: ProgressCallback) -> bool:
        """Replace an image with the newest one from its update source, and return whether there was a newer one.

        Raises:
            NotFound: The image has no update source.
            NodeError: The refresh failed.
        """
        fingerprint, image = db.find(self._node.store.view(), project, fingerprint)
        if image.update_source is None:
            raise NotFound(
                with_remedy(
                    "Image source not found", f"Cannot refresh image '{fingerprint[:12]}': it has no update source"
                )
            )
        options = DownloadOptions(
            auto_update=image.auto_update,
            cached=image.cached,
            project=project,
            check=lambda: db.check_auto_update_unchanged(
                self._node.store.view(), project, fingerprint, image.auto_update
            ),
        )
        new = await self._downloads.get(image.update_source, requestor, report, options)
        if new == fingerprint:
            return False
        if (kind := db.find(self._node.store.view(), project, new)[1].type) != image.type:
            raise NodeError(f'Cannot update image {fingerprint[:12]}: its source now has an image of type "{kind}"')
        await self._images.supersede(project, fingerprint, new, image.auto_update, requestor)
        return True

    async def run(self, raft: RaftNode) -> None:
        """Update and expire images while this member is the leader, until cancelled.

        Updates run immediately and then every `images.auto_update_interval` hours. Expiry runs once a day and whenever
        `images.remote_cache_expiry` changes.
        """
        updated: dict[str, float] = {}
        expiry_runs: dict[str, tuple[float, int]] = {}
        async with trio.open_nursery() as nursery, raft.watch(SETTINGS.name, PROJECTS.name) as changes:
            while True:
                await raft.wait_until_leader()
                await trio.sleep(_MIN_CHECK_INTERVAL)
                for project in project_names(self._node.store.view()):
                    interval, days = (int(self._node.settings.in_project(project, key)) for key in (_UPDATES, _EXPIRY))
                    now = trio.current_time()
                    if interval > 0 and now >= updated.get(project, -float("inf")) + interval * _HOUR:
                        updated[project] = now
                        self._update_all(project, nursery)
                    last_expiry, last_days = expiry_runs.setdefault(project, (now, days))
                    if now >= last_expiry + _DAY or days != last_days:
                        expiry_runs[project] = now, days
                        await self._expire(project, days)
                with trio.move_on_after(_MAX_CHECK_INTERVAL):
                    await anext(changes)

    def _update_all(self, project: str, nursery: trio.Nursery) -> None:
        """Start updating all images of a project that have auto-update enabled.

        Each image server gets its own task, so that a slow server delays only its own images.
        """
        images: dict[str, list[str]] = {}
        for fingerprint, image in db.all_images(self._node.store.view(), project):
            if image.auto_update and image.update_source is not None:
                images.setdefault(image.update_source.server, []).append(fingerprint)
        for server, fingerprints in images.items():
            if (project, server) not in self._busy_servers:
                nursery.start_soon(self._update_from, project, server, fingerprints)

    async def _update_from(self, project: str, server: str, fingerprints: list[str]) -> None:
        self._busy_servers.add((project, server))
        try:
            for fingerprint in fingerprints:
                await self._update(project, fingerprint, server)
        finally:
            self._busy_servers.discard((project, server))

    async def _update(self, project: str, fingerprint: str, server: str) -> None:
        try:
            source = db.find(self._node.store.view(), project, fingerprint)[1].update_source
            # A tenant can name any number of servers.
            async with (
                self._node.operations.turns.operations.turn(project) if source and source.restricted else nullcontext()
            ):
                # It may have changed while other images were updated.
                db.check_auto_update_unchanged(self._node.store.view(), project, fingerprint, auto_update=True)
                if await self.refresh(project, fingerprint, self._requestor, lambda _text: None):
                    logger.info("image updated", old=fingerprint, server=server)
        except Exception as error:
            # No remote or disk error may prevent the other images from being updated.
            logger.warning(
                "failed to update image", fingerprint=fingerprint, error=repr(error), exc_info=_is_unexpected(error)
            )

    async def _expire(self, project: str, days: int) -> None:
        for fingerprint in list(expired(self._node.store.view(), project, days, time.time())):
            try:
                rule = partial(_mark_deleting_if_expired, project=project, fingerprint=fingerprint, days=days)
                request = f"delete image {fingerprint[:12]}"
                if await self._node.store.transact(rule, requestor=self._requestor, request=request):
                    await self._images.reconcile(fingerprint)
                    logger.info("image expired", fingerprint=fingerprint)
            except Exception as error:
                # Continue with the other images. The reconciler or the next run removes what is left.
                logger.warning(
                    "failed to delete expired image",
                    fingerprint=fingerprint,
                    error=repr(error),
                    exc_info=_is_unexpected(error),
                )

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"


def _is_unexpected(error: Exception) -> bool:
    """Return whether an error is unexpected, so that its traceback should be logged."""
    return not isinstance(error, NodeError | DriverError | OSError)
