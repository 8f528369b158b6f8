"""Download images from remote servers into the cluster's image store, skipping those already present."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec
import trio

from lxdnode.drivers.config import format_size, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.oci.reference import Reference
from lxdnode.drivers.oci.skopeo import Access, Skopeo
from lxdnode.node.errors import Forbidden, Invalid, NodeError, error_context
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.http.gateway import sandbox_network
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.images import db, oci, registries
from lxdnode.node.images.files import IncomingImage
from lxdnode.node.images.images import Images
from lxdnode.node.images.metadata import check_file_boundary, describe
from lxdnode.node.images.remotes.base import FoundImage, ImageServer
from lxdnode.node.images.remotes.lxd import LxdServer
from lxdnode.node.images.remotes.offered import MAX_OFFERED, OfferedImage, is_fingerprint
from lxdnode.node.images.remotes.simplestreams import ListingCache, SimplestreamsServer
from lxdnode.node.images.remotes.url import DirectServer
from lxdnode.node.projects.addresses import destination_filter
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.projects.uploads import Upload
from lxdnode.node.records.images import IMAGES, OCI, Image, Remote, image_group
from lxdnode.node.records.projects import IMAGES_FEATURE, effective_project, get_project
from lxdnode.node.state import Node
from lxdnode.node.store.tables import DEFAULT_PROJECT

ProgressCallback = Callable[[str], None]
"""Callback that receives the text for an operation's `download_progress` metadata."""
_REPORT_INTERVAL = 1.0
_LIST_TIMEOUT = 600.0
"""Seconds. 200 MB take that long at 3 Mbit/s."""


@dataclass(frozen=True, kw_only=True)
class DownloadOptions:
    """Options for storing a downloaded image.

    Attributes:
        project: The project that gets the image. It is downloaded even if another project has it, because knowing
            a fingerprint must not give access to a private image.
        auto_update: Keep the image up to date. Ignored if it was requested by its full fingerprint.
        public: The image is going to be made public.
        cached: The image is downloaded implicitly, to create an instance.
        record_source: Record the update source even if the image was requested by its full fingerprint.
        check: Called after the download. Raises if the image is no longer wanted.
    """

    auto_update: bool = False
    public: bool = False
    cached: bool = False
    record_source: bool = False
    check: Callable[[], None] = lambda: None
    project: str = DEFAULT_PROJECT

    def apply(self, image: Image, source: Remote, found: FoundImage) -> Image:
        """Return an image record with these options applied."""
        named = source.alias != found.fingerprint
        return msgspec.structs.replace(
            image,
            cached=self.cached,
            auto_update=self.auto_update and named,
            update_source=msgspec.structs.replace(source, type=image.type) if named or self.record_source else None,
        )


class Downloads:
    """Downloads images on this member. Methods raise NodeError with LXD's messages."""

    def __init__(self, node: Node, images: Images) -> None:
        self._node = node
        self._images = images
        self._listings = ListingCache()

    async def get(
        self,
        source: Remote,
        requestor: str,
        report: ProgressCallback,
        options: DownloadOptions = DownloadOptions(),
        *,
        secret: str = "",
    ) -> str:
        """Ensure that an image from a remote server is in the cluster, and return its fingerprint.

        This waits for a concurrent download of the image only if it is from the same server, since another server could
        stall indefinitely.
        """
        if source.protocol == OCI:
            with error_context(f"Cannot pull {source.reference}"):
                return await self._get_from_registry(source, requestor, report, options, secret)
        server = self._server(source, secret)
        remote_image = await server.find(source.alias)
        if is_fingerprint(source.alias):  # The server could use the fingerprint as an alias of another image.
            _require_same(remote_image.fingerprint, source.alias)
        async with self._node.locks.hold_named(f"download:{source.server}:{remote_image.fingerprint}", "download"):
            is_new = self._existing(options.project, remote_image) is None and await self._download_and_add(
                server, source, remote_image, requestor, report, options
            )
        if not (is_new or options.cached):
            await self._update_existing(source, remote_image, requestor, options)
        return remote_image.fingerprint

    async def list_offered(self, source: Remote, requestor: str) -> list[OfferedImage]:
        """Return the images that a `simplestreams` or `lxd` server offers. A requestor fetches one list at a time.

        Raises:
            Forbidden: A restricted client may not connect to the server.
            Invalid: The server is unreachable, or is no such image server.
        """
        options = self.connection_options(source.certificate, restricted=source.restricted)
        try:
            with trio.move_on_after(_LIST_TIMEOUT):
                async with self._node.locks.hold_named(f"image-list:{requestor}", "download"):
                    if source.protocol == "lxd":
                        return (await LxdServer(source, "", options).offered())[:MAX_OFFERED]
                    return (await self._listings.get(source.server, options)).offered
            raise NodeError("the server is too slow")
        except Forbidden:
            raise
        except NodeError as error:
            raise Invalid(f"Cannot list the images: {error}. Check the server's URL and protocol") from None

    async def pull(
        self, project: str, reference: str, requestor: str, report: ProgressCallback, *, restricted: bool
    ) -> str:
        """Return the fingerprint of the image that an OCI reference names now. A new one is downloaded and cached.

        Args:
            project: The project of the instance that needs the image.
            restricted: The request comes from a restricted client. This is implied in a restricted project, whose
                clients can edit the references of its instances.
        """
        view = self._node.store.view()
        owner = effective_project(view, project, IMAGES_FEATURE)
        restricted = restricted or is_restricted(get_project(view, project))
        if restricted and owner != project:
            raise Forbidden(
                f'Cannot pull an image for project "{project}": the project uses the images of project "{owner}", to '
                "which a restricted project or client may not add. Ask an administrator to pull the image, or to "
                f"enable {IMAGES_FEATURE}"
            )
        try:
            source = Remote.in_registry(Reference.parse(reference), project, restricted=restricted)
        except DriverError as error:
            raise Invalid(str(error)) from None
        return await self.get(source, requestor, report, self._cache_options(owner))

    async def _get_from_registry(
        self, source: Remote, requestor: str, report: ProgressCallback, options: DownloadOptions, secret: str
    ) -> str:
        registry = source.reference.registry
        login = registries.login_for(self._node.store.view(), source, secret)
        connection = self.connection_options(restricted=source.restricted)
        if connection.destinations:  # For a loopback address, skopeo would not ask the gateway, and fail obscurely.
            await connection.destinations.check(registry.partition(":")[0])
        try:
            async with (
                self._node.locks.hold_named(f"download:{options.project}:{source.reference}", "download"),
                sandbox_network(connection) as network,
            ):
                access = Access(registry, network, login.username, login.secret, login.certificate)
                async with oci.workspace(self._images.directory, access) as skopeo:
                    fingerprint, is_new = await self._pull_if_changed(skopeo, source, requestor, report, options)
        except DriverError as error:
            raise NodeError(str(error)) from None
        if not (is_new or options.cached):
            await self._update_existing(source, FoundImage(fingerprint), requestor, options)
        return fingerprint

    async def _pull_if_changed(
        self, skopeo: Skopeo, source: Remote, requestor: str, report: ProgressCallback, options: DownloadOptions
    ) -> tuple[str, bool]:
        """Return the fingerprint of an OCI image, and whether this call has added it to the project."""
        reference = source.reference
        digest, size = await skopeo.resolve(reference)
        pulled = (str(reference), digest)
        view = self._node.store.view()
        for fingerprint, image in db.all_images(view, options.project):
            if image.pulled == pulled:
                return fingerprint, False
        properties = {
            "description": f"{reference} (OCI)",
            "id": reference.name,
            "oci.reference": str(reference),
            "oci.digest": digest,
        }
        upload = Upload(view, options.project, self._images.directory)
        async with self._images.incoming(limit_size=True, project=options.project) as incoming:
            await oci.convert(skopeo, f"docker://{reference.at(digest)}", size, properties, incoming, upload, report)
            image = msgspec.structs.replace(await describe(await incoming.finish()), pulled=pulled)
            return incoming.fingerprint, await self._add(incoming, image, source, requestor, options)

    async def _download_and_add(
        self,
        server: ImageServer,
        source: Remote,
        remote_image: FoundImage,
        requestor: str,
        report: ProgressCallback,
        options: DownloadOptions,
    ) -> bool:
        """Download an image and add it to the cluster. Return False if another request added it first."""
        async with self._images.incoming(limit_size=True, project=options.project) as incoming:
            image = await self._download(server, remote_image, incoming, report)
            return await self._add(incoming, image, source, requestor, options)

    async def _add(
        self, incoming: IncomingImage, image: Image, source: Remote, requestor: str, options: DownloadOptions
    ) -> bool:
        found = FoundImage(incoming.fingerprint)
        async with self._images.lock(found.fingerprint, "download"):
            options.check()
            return self._existing(options.project, found) is None and await self._images.publish(
                options.project, incoming, options.apply(image, source, found), requestor
            )

    async def _update_existing(
        self, source: Remote, remote_image: FoundImage, requestor: str, options: DownloadOptions
    ) -> None:
        if self._existing(options.project, remote_image) is not None:
            if options.public:
                db.check_already_public(self._node.store.view(), options.project, remote_image.fingerprint)
            wanted = partial(options.apply, source=source, found=remote_image)
            await self._node.store.transact(
                lambda tx: db.update_existing(
                    tx, options.project, remote_image.fingerprint, wanted, source.server, updated=options.auto_update
                ),
                requestor=requestor,
                request=f"keep image {remote_image.fingerprint[:12]}",
            )

    def _existing(self, project: str, remote_image: FoundImage) -> Image | None:
        """Return an image's record if the image is already in the project, otherwise None."""
        known = self._node.store.view().get(IMAGES, remote_image.fingerprint, image_group(project))
        return known if known is not None and known.phase == "created" else None

    def connection_options(self, certificate: str = "", *, restricted: bool) -> ConnectionOptions:
        """Return the connection options for an image server, using the current proxy settings.

        Args:
            restricted: A restricted client named the server.
        """
        destinations = destination_filter(self._node.store.view()) if restricted else None
        return ConnectionOptions(certificate, Proxies.from_settings(self._node.settings.get), destinations)

    def _server(self, source: Remote, secret: str) -> ImageServer:
        options = self.connection_options(source.certificate, restricted=source.restricted)
        if source.protocol == "lxd":
            return LxdServer(source, secret, options)
        if source.protocol == "simplestreams":
            return SimplestreamsServer(source, secret, options, self._listings)
        if source.protocol == "direct":
            return DirectServer(source, options)
        raise NodeError(f"Unsupported protocol: {source.protocol}")

    async def _download(
        self, server: ImageServer, remote_image: FoundImage, incoming: IncomingImage, report: ProgressCallback
    ) -> Image:
        """Download an image, verify its fingerprint and contents, and return its record."""
        progress = _Progress(remote_image.size, report)

        async def write(part: str, chunk: bytes) -> None:
            await incoming.write(part, chunk)
            progress.count(len(chunk))

        await server.download(remote_image, write)
        files = await incoming.finish()
        _require_same(incoming.fingerprint, remote_image.fingerprint)
        image = await describe(files)
        await check_file_boundary(files, image)
        advertised = remote_image.image or image
        # `incus-simplestreams` does not copy an image's requirements into its list.
        required = {key: value for key, value in image.properties.items() if key.startswith("requirements.")}
        # Take the architecture from the files: this record also serves requests to other servers for the same image.
        return msgspec.structs.replace(
            advertised,
            properties=required | advertised.properties,
            architecture=image.architecture,
            type=image.type,
            disk_size=image.disk_size,
            size=image.size,
            split=image.split,
            uploaded_at=image.uploaded_at,
        )

    async def for_instance(
        self, project: str, source: Remote, requestor: str, report: ProgressCallback, *, secret: str = ""
    ) -> str:
        """Return the fingerprint of the remote image from which to create an instance, downloading it if necessary.

        A local auto-updated copy is used even if the server has a newer image.
        """
        settings = self._node.settings
        if int(settings.in_project(project, "images.auto_update_interval")) > 0:
            images = db.all_images(self._node.store.view(), project)
            copies = {key: image for key, image in images if source.is_same_image(image.update_source)}
            # A pull puts a newer version beside the cached one. Members can differ in their architectures.
            usable = [
                (image.uploaded_at, key)
                for key, image in copies.items()
                if (image.architecture in host_architectures() if image.pulled else image.auto_update)
            ]
            if any(copies[key].auto_update for _time, key in usable):
                return max(usable)[1]
        return await self.get(source, requestor, report, self._cache_options(project), secret=secret)

    def _cache_options(self, project: str) -> DownloadOptions:
        auto_update = is_true(self._node.settings.in_project(project, "images.auto_update_cached"))
        return DownloadOptions(auto_update=auto_update, cached=True, project=project)


def _require_same(actual: str, expected: str) -> None:
    if actual != expected:
        raise NodeError(f"Image fingerprint doesn't match. Got {actual} expected {expected}")


class _Progress:
    """Reports download progress at most once per second."""

    def __init__(self, size: int, report: ProgressCallback) -> None:
        self._size = size
        self._report = report
        self._done = 0
        self._since = time.monotonic()
        self._reported = self._since - _REPORT_INTERVAL  # Report the first bytes too: many images are small.

    def count(self, size: int) -> None:
        """Add received bytes to the total, and report progress if it is due."""
        self._done += size
        now = time.monotonic()
        if now - self._reported >= _REPORT_INTERVAL:
            self._reported = now
            self._report(progress(self._done, self._size, max(now - self._since, 0.001)))


def progress(done: int, size: int, seconds: float) -> str:
    """Format the `download_progress` text, as a percentage or, if the size is unknown, as a byte count."""
    share = f"{min(100 * done // size, 100)}%" if size else format_size(done)
    return f"{share} ({format_size(int(done / seconds))}/s)"
