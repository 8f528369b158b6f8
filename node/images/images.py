"""Import images on this member, fetch them from other members, and delete them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar, Unpack

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.oci.skopeo import archive_format
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, NotFound, Unavailable, error_context
from lxdnode.node.images import db, oci
from lxdnode.node.images.files import PARTS, ImageFiles, IncomingImage, files_of, remove, remove_partial
from lxdnode.node.images.metadata import MissingMetadata, check_file_boundary, check_not_truncated, describe
from lxdnode.node.machinery.local_state import StateKind, log_recovery_errors
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.projects.uploads import Upload
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.images import IMAGES, Image
from lxdnode.node.state import Node
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

logger = structlog.get_logger(__name__)
T = TypeVar("T")


class ImageIntent(msgspec.Struct):
    """Crash recovery record for image files that are stored under their final names, but not yet in the database.

    These records are keyed by fingerprint.
    """


_INTENTS = StateKind("images", ImageIntent)


@dataclass(frozen=True)
class UploadOptions:
    """Client options for an image upload.

    Attributes:
        project: The project that gets the image.
        expected: The expected fingerprint, or "" for any.
        times: Creation and expiry time, or None to use those in metadata.yaml.
        is_trusted: An administrator uploads the image.
        is_published: This daemon has just packed the image, so it is complete.
    """

    filename: str = ""
    public: bool = False
    properties: Mapping[str, str] = field(default_factory=dict)
    expected: str = ""
    aliases: tuple[tuple[str, str], ...] = ()
    times: tuple[float, float] | None = None
    project: str = DEFAULT_PROJECT
    is_trusted: bool = True
    is_published: bool = False


class Images:
    """Manager for the images on this member, whose files are in `images/` in the state directory."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._fetching: dict[str, trio.Event] = {}
        remove_partial(self.directory)
        self._abandoned = list(self.directory.glob(f"{oci.WORK_PREFIX}*"))

    async def recover(self) -> None:
        """Remove image files that a previous daemon process stored but never recorded in the database.

        The database must be up to date. A member without quorum does not know how much of its log is committed.
        """
        for path in self._abandoned:
            with log_recovery_errors(image=path.name):
                await fsutil.remove(path)
        for fingerprint, _intent in list(self._node.local_state.all(_INTENTS)):
            async with self.lock(fingerprint, "clean"):
                with log_recovery_errors(image=fingerprint):
                    if self.local_files(fingerprint) is None:
                        remove(self.directory, fingerprint)
                    await self._node.local_state.delete(_INTENTS, fingerprint)

    # Cluster membership changes

    def fingerprints(self, view: View) -> list[str]:
        """Return the sorted fingerprints of all images in the cluster."""
        return [fingerprint for fingerprint in db.all_fingerprints(view) if not db.is_deleted(view, fingerprint)]

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if a member that is about to be removed has the only copy of any image."""
        if held := [
            image_fingerprint
            for image_fingerprint in self.fingerprints(view)
            if db.member_ids(view, image_fingerprint) == [number]
        ]:
            raise NodeError(f"node still has the following images: {', '.join(held)}")

    def remove_member(self, tx: Tx, number: int) -> None:
        """Record that a removed member's image copies are gone, and delete images that have no other copy."""
        for fingerprint in db.all_fingerprints(tx):
            db.drop_removed_member(tx, fingerprint, number)

    async def orphan_paths(self) -> list[str]:
        """Return the paths of the image files on this host that the database does not list for this member."""
        known = self._expected_fingerprints()  # An import or a deletion may end while the directory is read.
        paths = await trio.to_thread.run_sync(lambda: list(self.directory.glob("[!.]*")), abandon_on_cancel=True)
        known |= self._expected_fingerprints()
        return sorted(str(path) for path in paths if path.name.partition(".")[0] not in known)

    def _expected_fingerprints(self) -> set[str]:
        """Return the fingerprints of the images that this member has or is just storing."""
        view = self._node.store.view()
        recorded = {fp for fp in db.all_fingerprints(view) if self._node.member in db.member_ids(view, fp)}
        return recorded.union(self._node.local_state.names(_INTENTS))

    # Import

    @property
    def directory(self) -> Path:
        """Directory that holds the image files."""
        return self._node.directory / "images"

    def incoming(self, *, limit_size: bool = False, project: str = "") -> IncomingImage:
        """Return temporary files for receiving an image.

        Args:
            limit_size: Limit the size of a remote download by the free space.
            project: The project whose disk limit applies, if any.
        """
        upload = Upload(self._node.store.view(), project, self.directory) if project else None
        return IncomingImage(self.directory, limit_size=limit_size, upload=upload)

    async def import_upload(self, incoming: IncomingImage, options: UploadOptions, requestor: str) -> tuple[str, int]:
        """Validate a received upload, add it as an image, and return (fingerprint, size).

        An archive of Docker or OCI is converted, so its fingerprint is not the hash of the upload.

        Raises:
            NodeError: The image is invalid or already exists. Messages match LXD's.
        """
        try:
            return await self._import(incoming, options, requestor)
        except MissingMetadata:
            if options.expected or incoming.files.rootfs or not (kind := await archive_format(incoming.files.image)):
                raise
        with error_context("Cannot import the OCI image"):
            return await self._import_oci(incoming.files, kind, options, requestor)

    async def _import_oci(
        self, files: ImageFiles, kind: str, options: UploadOptions, requestor: str
    ) -> tuple[str, int]:
        upload = Upload(self._node.store.view(), options.project, self.directory)
        async with self.incoming(limit_size=True, project=options.project) as converted:
            try:
                with interruptible():
                    async with oci.workspace(self.directory) as skopeo:
                        source = skopeo.add_archive(files.image, kind)
                        await oci.convert(skopeo, source, files.size, {"description": "OCI archive"}, converted, upload)
            except DriverError as error:
                raise NodeError(str(error)) from None
            return await self._import(converted, replace(options, is_trusted=True, is_published=True), requestor)

    async def _import(self, incoming: IncomingImage, options: UploadOptions, requestor: str) -> tuple[str, int]:
        async with incoming.finishing() as files:
            incoming.check(options.expected)
            fingerprint, image = incoming.fingerprint, await describe(files)
            # The uploader may have split it unlike its author, and all projects share the files of a fingerprint.
            if options.expected or files.rootfs or not options.is_trusted:
                with interruptible():
                    await check_file_boundary(files, image)
            if not options.is_published:
                with interruptible():
                    await check_not_truncated(files, image)
        point_of_no_return()
        created_at, expires_at = options.times or (image.created_at, image.expires_at)
        image = msgspec.structs.replace(
            image,
            filename=options.filename,
            public=options.public,
            properties={**image.properties, **options.properties},
            created_at=created_at,
            expires_at=expires_at,
        )
        async with self.lock(fingerprint, "import"):
            if options.project in db.projects_with(self._node.store.view(), fingerprint):
                raise NodeError("Image with same fingerprint already exists")
            if not await self.publish(options.project, incoming, image, requestor):
                raise NodeError("Image with same fingerprint already exists")
        await self._add_aliases(options.project, fingerprint, options.aliases, requestor)
        return fingerprint, image.size

    async def amend(
        self,
        project: str,
        fingerprint: str,
        requestor: str,
        *,
        aliases: Sequence[tuple[str, str]],
        **requested: Unpack[db.Amendment],
    ) -> int:
        """Apply the options and (name, description) aliases of a copy request to an image, and return its size.

        If an alias is already in use, this fails but the image is kept.
        """
        await self._transact(
            requestor, f"amend image {fingerprint[:12]}", lambda tx: db.amend(tx, project, fingerprint, **requested)
        )
        await self._add_aliases(project, fingerprint, aliases, requestor)
        return db.find(self._node.store.view(), project, fingerprint)[1].size

    async def _add_aliases(
        self, project: str, fingerprint: str, aliases: Sequence[tuple[str, str]], requestor: str
    ) -> None:
        if aliases:
            await self._transact(
                requestor,
                f"add aliases to image {fingerprint[:12]}",
                lambda tx: db.create_aliases(tx, project, fingerprint, aliases),
            )

    def lock(self, fingerprint: str, action: str) -> AbstractAsyncContextManager[None]:
        """Return the lock for adding or removing an image's files on this member."""
        return self._node.locks.hold_named(f"image:{fingerprint}", action)

    async def publish(self, project: str, incoming: IncomingImage, image: Image, requestor: str) -> bool:
        """Add a completely received image to the cluster. Return False if another member added it first.

        The caller must hold the image's lock. The files are renamed before the record is written, so a visible record
        always has files. The transaction's outcome is always awaited, because an earlier deletion would otherwise
        remove the files once the lock is released.
        """
        fingerprint, member = incoming.fingerprint, self._node.member
        db.check_size(image)
        db.check_same_files(self._node.store.view(), fingerprint, image)
        await self._publish_files(incoming)
        is_new = True
        try:
            await self._transact(
                requestor,
                f"import image {fingerprint[:12]}",
                lambda tx: db.add(tx, project, fingerprint, image, member),
                Rollback(),
            )
        except AlreadyExists:
            # Still record that this member has the files too.
            await self._transact(
                requestor, f"import image {fingerprint[:12]}", lambda tx: db.add_placement(tx, fingerprint, member)
            )
            is_new = False
        except (Forbidden, Invalid, NotFound):  # The project is gone, or it or the cluster does not allow the image.
            if self.local_files(fingerprint) is None:
                remove(self.directory, fingerprint)
            await self._node.local_state.delete(_INTENTS, fingerprint)
            raise
        await self._node.local_state.delete(_INTENTS, fingerprint)
        return is_new

    async def _publish_files(self, incoming: IncomingImage) -> ImageFiles:
        """Rename a received image's files to their final names, after writing a crash recovery record.

        The record stays until the database shows that this member has the image.
        """
        await self._node.local_state.put(_INTENTS, incoming.fingerprint, ImageIntent())
        return incoming.publish()

    async def ensure_local(self, fingerprint: str) -> ImageFiles:
        """Return an image's local files, first fetching them from another member if necessary.

        Concurrent callers share one fetch.

        Raises:
            NotFound: The image does not exist.
            NodeError: No member that has the image is reachable.
        """
        while True:
            if image_files := self.local_files(fingerprint):
                return image_files
            if fingerprint not in self._fetching:
                break
            await self._fetching[fingerprint].wait()
        fetched = self._fetching[fingerprint] = trio.Event()
        try:
            async with self.lock(fingerprint, "fetch"):
                return self.local_files(fingerprint) or await self._fetch(fingerprint)
        finally:
            del self._fetching[fingerprint]
            fetched.set()

    def local_files(self, fingerprint: str) -> ImageFiles | None:
        """Return an image's local files, or None unless the database shows that this member has the image.

        Files that the database does not list may be in the process of being removed.
        """
        if self._node.member in db.member_ids(self._node.store.view(), fingerprint):
            return files_of(self.directory, fingerprint)
        return None

    async def _fetch(self, fingerprint: str) -> ImageFiles:
        view = self._node.store.view()
        image = db.find_in_any_project(view, fingerprint)
        parts = PARTS if image.split else PARTS[:1]
        failures = []
        for holder in self._sources(fingerprint):
            try:
                async with self.incoming() as incoming:
                    for part in parts:
                        await self._copy(holder, fingerprint, part, incoming)
                    await incoming.finish()
                    incoming.check(fingerprint)
                    image_files = await self._publish_files(incoming)
                break
            except NodeError as error:
                logger.warning(
                    "failed to fetch image from member", fingerprint=fingerprint, member=holder, error=str(error)
                )
                failures.append(str(error))
        else:
            raise NodeError(
                "; ".join(
                    [
                        "Image not available on any online node",
                        *failures,
                    ]
                )
            )
        try:
            await self._transact(
                f"member:{self._node.member}",
                "fetch image",
                lambda tx: db.add_placement(tx, fingerprint, self._node.member),
            )
        except NotFound:  # It was deleted during the fetch.
            remove(self.directory, fingerprint)
            await self._node.local_state.delete(_INTENTS, fingerprint)
            raise
        await self._node.local_state.delete(_INTENTS, fingerprint)
        return image_files

    def _sources(self, fingerprint: str) -> list[int]:
        """Return the IDs of the other members that have an image, most recently heard from first."""
        ages = self._node.log.liveness()
        holders = db.member_ids(self._node.store.view(), fingerprint)
        others = [number for number in holders if number != self._node.member]
        return sorted(others, key=lambda number: ages.get(number, float("inf")))

    def best_source(self, fingerprint: str) -> int | None:
        """Return the ID of the best other member from which to fetch an image, or None if no other member has it."""
        return next(iter(self._sources(fingerprint)), None)

    def redeem_secret(self, url: str, secret: str) -> bool:
        """Return whether a one-time secret from this member grants access to a private image, and use the secret up.

        The secret stays valid for a few more seconds, so that a client can fetch both the image's metadata and its
        files.
        """
        for token in self._node.operations.all():
            is_match = token.kind == "token" and url in (token.resources or {}).get("images", [])
            if is_match and token.has_secret(secret):
                if not token.is_final:
                    token.cancel()
                return True
        return False

    async def _copy(self, holder: int, fingerprint: str, part: str, incoming: IncomingImage) -> None:
        path = f"/internal/images/{fingerprint}/{part}"
        async with self._node.peers.exchange(holder, "GET", path) as exchange:
            if exchange.status != 200:
                raise Unavailable(f"member {holder} returned HTTP status {exchange.status} for {path}")
            async for chunk in exchange.chunks():
                await incoming.write(part, chunk)

    async def delete(self, project: str, fingerprint: str, requestor: str) -> None:
        """Delete a project's image, and this member's files unless another project needs them.

        Other members remove their files asynchronously.

        Raises:
            NotFound: The image does not exist.
        """
        deleted = await self._transact(
            requestor, f"delete image {fingerprint[:12]}", lambda tx: db.mark_deleting(tx, project, fingerprint)
        )
        await self.reconcile(deleted)

    async def supersede(self, project: str, old: str, new: str, auto_update: bool, requestor: str) -> None:
        """Replace an image with a newer one, which takes over its aliases, and delete the old one."""
        await self._transact(
            requestor, f"update image {old[:12]}", lambda tx: db.supersede(tx, project, old, new, auto_update)
        )
        await self.reconcile(old)

    async def record_use(self, project: str, fingerprint: str) -> None:
        """Update an image's last-used time after an instance was created from it."""
        if db.is_use_recent(self._node.store.view(), project, fingerprint):
            return  # Even a transaction without writes would contact the other members.
        await self._transact(
            f"member:{self._node.member}",
            f"use image {fingerprint[:12]}",
            lambda tx: db.record_use(tx, project, fingerprint),
        )

    async def _transact(self, requestor: str, request: str, rule: Callable[[Tx], T], undo: Rollback | None = None) -> T:
        return await self._node.store.transact(rule, requestor=requestor, request=request, undo=undo)

    # Removing the files of deleted images

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconciler that removes this member's files of deleted images."""
        return [Reconciler("update the files of", IMAGES.name, self._ids, self.reconcile)]

    def _ids(self) -> Iterable[str]:
        return [fingerprint for fingerprint, _image in self._node.store.view().all(IMAGES)]

    async def reconcile(self, fingerprint: str) -> None:
        """If an image has been deleted, remove its local files and record that this member has no copy."""
        if not self._is_deleted(fingerprint):
            return
        # A stale database may not show that the previous daemon process imported it again.
        await self._node.wait_until_ready()
        async with self.lock(fingerprint, "remove"):
            if not self._is_deleted(fingerprint):
                return
            if self._node.member in db.member_ids(self._node.store.view(), fingerprint):
                remove(self.directory, fingerprint)
            await self._transact(
                f"member:{self._node.member}",
                "remove image files",
                lambda tx: db.remove_placement(tx, fingerprint, self._node.member),
            )

    def _is_deleted(self, fingerprint: str) -> bool:
        return db.is_deleted(self._node.store.view(), fingerprint)
