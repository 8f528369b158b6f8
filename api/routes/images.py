"""The /1.0/images endpoints, except for aliases."""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from urllib.parse import parse_qs

from msgspec import UNSET
from quart.wrappers import Response

from lxdnode.api import image_transfer
from lxdnode.api.filtering import apply_filter
from lxdnode.api.forward import forward, leave_witness
from lxdnode.api.permissions import Permission, listed_projects
from lxdnode.api.request import JSON_LIMIT, ApiRequest
from lxdnode.api.responses import empty, etag_of, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.images import AliasName, Image, ImageExportPost, ImagePut, ImagesPost, UpdateSource
from lxdnode.api.types.images import Source as Asked
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images.architectures import host_architectures, number
from lxdnode.drivers.instance_type import CONTAINER, INSTANCE_TYPES, VIRTUAL_MACHINE
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, TooLarge
from lxdnode.node.images import db as image_db
from lxdnode.node.images import profiles as image_profiles
from lxdnode.node.images import pushes
from lxdnode.node.images.downloads import DownloadOptions
from lxdnode.node.images.files import IncomingImage
from lxdnode.node.images.images import UploadOptions
from lxdnode.node.images.remotes import url as remote_url
from lxdnode.node.images.remotes.offered import is_fingerprint
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.volumes.publish import PublishSource, publish
from lxdnode.node.machinery import budgets
from lxdnode.node.machinery.timeutil import ZERO_TIME, expiry_seconds, to_datetime
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.images import USES, ImageUse, Remote, image_group, secret_of
from lxdnode.node.records.images import Image as Record
from lxdnode.node.records.profiles import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.records.projects import IMAGES_FEATURE, with_project
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.version import VERSION

blueprint = ApiBlueprint("images", __name__)

DOWNLOADING = "Downloading image"
"""Description of every operation that adds an image, whatever its source."""


@blueprint.api_route(
    "GET",
    "/1.0/images",
    permission=Permission.LIST_IMAGES,
    allow_untrusted=True,
    response=list[Image],
    query=("filter",),
)
async def list_images(request: ApiRequest) -> Response:
    """List the images sorted by fingerprint, as URLs or, with `recursion`, as objects.

    `all-projects` extends the list to every project. Untrusted clients see only the public images of one project.
    """
    view = await request.view()
    records = (
        (owner, users[0], fingerprint, record)
        for owner, users in listed_projects(request, view, IMAGES_FEATURE, Entitlement.VIEW_IMAGES).items()
        for fingerprint, record in image_db.all_images(view, owner, public_only=not request.caller.trusted)
    )
    if not request.recursion and not request.query.get("filter"):
        return sync_list(_url_in(owner, fingerprint) for owner, _user, fingerprint, _record in records)
    images = (_render(view, *item) for item in records)
    rendered = await apply_filter(request.query.get("filter", ""), ((image, image) for image in images))
    return sync_list(
        rendered if request.recursion else [_url_in(image.project, image.fingerprint) for image in rendered]
    )


def _token(request: ApiRequest) -> Operation | None:
    """Return the token operation that authorizes this image upload, or None.

    The token must match the request's X-LXD-secret and X-LXD-fingerprint headers.
    """
    secret, fingerprint = request.headers.get("x-lxd-secret", ""), request.headers.get("x-lxd-fingerprint", "")
    return pushes.find_token(request.node, fingerprint, secret) if secret else None


@blueprint.api_route(
    "POST",
    "/1.0/images",
    permission=Permission.CREATE_IMAGES,
    body=ImagesPost,
    allow_if=lambda request: _token(request) is not None,
)
async def create_image(request: ApiRequest) -> Response:
    """Add an image from an upload (unified or multipart), from an instance or snapshot, or from another server.

    An untrusted server with a push token may upload only the image that the token names.
    """
    if (token := _token(request)) is not None:
        return await _receive(request, request.stream(), token)
    if not request.caller.trusted:
        raise Forbidden  # Another request has used the token since this one was authorized.
    if request.headers.get("content-type", "").startswith(("application/octet-stream", "multipart/")):
        leave_witness(request)
    chunks = request.stream()
    first = await anext(chunks, b"")
    is_json = request.headers.get("content-type", "").startswith("application/json")
    if is_json or first.lstrip()[:1] == b"{":
        request.keep(await _read_json_body(first, chunks))
        return await _create_from_source(request, await request.json(ImagesPost))
    return await _receive(request, _with_first(first, chunks), None)


async def _receive(request: ApiRequest, chunks: AsyncIterator[bytes], token: Operation | None) -> Response:
    """Receive an image upload and start its import. A push `token`, if given, is consumed."""
    if token is not None:
        token.cancel()
    limited = "" if request.caller.is_admin else request.project
    incoming = request.services.images.incoming(
        limit_size=token is not None, project=token.project if token else limited
    )
    async with incoming.received():
        try:
            wanted: UploadOptions | Invalid = await image_transfer.receive(request, chunks, incoming)
        except Invalid as error:
            wanted = error
    if token is not None and isinstance(wanted, UploadOptions):
        wanted = pushes.upload_options(request.node.store.view(), token, wanted.filename)
    elif isinstance(wanted, UploadOptions):
        wanted = replace(wanted, project=_project(request), is_trusted=request.caller.is_admin)
    return operation(_import(request, incoming, wanted, token))


async def _read_json_body(first: bytes, chunks: AsyncIterator[bytes]) -> bytes:
    budgets.count_body(len(first))
    body = bytearray(first)
    async for chunk in chunks:
        budgets.count_body(len(chunk))
        body += chunk
        if len(body) > JSON_LIMIT:
            raise TooLarge(f"The body has more than {JSON_LIMIT} bytes")
    return bytes(body)


async def _with_first(first: bytes, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for chunk in chunks:
        yield chunk


def _import(
    request: ApiRequest, incoming: IncomingImage, wanted: UploadOptions | Invalid, token: Operation | None
) -> Operation:
    """Start the operation that imports an uploaded image.

    As in LXD, an invalid upload fails the operation rather than the request. A client that used a push `token` can wait
    for the operation with the same secret.
    """
    requestor = request.caller.author if token is None else token.author
    secret = {} if token is None else {"secret": (token.metadata or {})["secret"]}
    profiles = parse_qs(request.headers.get("x-lxd-profiles", "")).get("profile", [])

    async def run(operation: Operation) -> None:
        async with incoming:
            if isinstance(wanted, Invalid):
                raise wanted
            await _check_profiles(request, profiles, is_pushed=token is not None)
            fingerprint, size = await request.services.images.import_upload(incoming, wanted, requestor)
        if token is None:
            await _set_profiles(request, fingerprint, profiles)
        await request.services.image_replicator.wait_for_copies(fingerprint)
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)} | secret)

    return request.node.operations.create(
        project=request.project if token is None else token.project,
        kind="task",
        description=DOWNLOADING,
        run=run,
        metadata=secret or None,
        deferred_cancel=True,
        heavy=True,
        discard=incoming.discard,
        caller=token.caller if token else None,
        requestor=requestor,
    )


async def _check_profiles(request: ApiRequest, profiles: list[str], *, is_pushed: bool) -> None:
    """Raise Invalid or Forbidden if a new image cannot have the requested profiles."""
    if is_pushed:  # The other server would choose them, and could pick a privileged one for its own image.
        if profiles not in ([], [DEFAULT_PROFILE]):
            raise Invalid("A pushed image cannot choose its profiles. Copy it with --mode=pull or --mode=relay")
    elif profiles:
        request.require_feature(IMAGES_FEATURE, Entitlement.EDIT_IMAGES)  # The image may exist already.
        image_profiles.find_ids(await request.view(), request.project, profiles)


async def _set_profiles(request: ApiRequest, fingerprint: str, profiles: list[str]) -> None:
    if profiles:
        await request.node.store.transact(
            lambda tx: image_profiles.replace(tx, request.project, fingerprint, profiles),
            requestor=request.caller.author,
            request=f"set the profiles of image {fingerprint[:12]}",
        )


async def _create_from_source(request: ApiRequest, body: ImagesPost) -> Response:
    source = body.source
    if body.aliases:
        request.require_feature(IMAGES_FEATURE, Entitlement.CREATE_ALIASES)
    if body.public:  # The image may exist already, and anyone could then download it.
        request.require_feature(IMAGES_FEATURE, Entitlement.EDIT_IMAGES)
    await _check_profiles(request, body.profiles, is_pushed=source.mode == "push" and not source.type)
    if source.type in ("instance", VIRTUAL_MACHINE):
        source.type = "container"
    if source.mode == "push" and not source.type:
        return operation(_create_push_token(request, body))
    if source.type not in ("container", "snapshot", "image", "url"):
        raise NodeError("Invalid images JSON")
    if source.image_type not in ("", *INSTANCE_TYPES):
        raise Invalid(f'Cannot add an image of type "{source.image_type}": use "container" or "virtual-machine"')
    if source.type in ("container", "snapshot"):  # Otherwise the project is one on the other server.
        request.require(Entitlement.FILES, source.project, source.name)
    else:
        leave_witness(request)
    is_snapshot = "/" in source.name
    if source.name and source.type == ("snapshot" if is_snapshot else "container"):
        member = instance_db.owner(
            await request.view(), source.project or request.project, source.name.partition("/")[0]
        )
        if member != request.node.member:
            return forward(request, member)
        if is_snapshot:
            view, (name, _, snapshot) = request.node.store.view(), source.name.partition("/")
            snapshot_db.find(view, instance_db.find(view, source.project or request.project, name), snapshot)
    image_db.check_compressor(body.compression_algorithm, is_admin=request.caller.is_admin)
    return operation(_download(request, body) if source.type in ("image", "url") else _publish(request, body))


def _create_push_token(request: ApiRequest, body: ImagesPost) -> Operation:
    """Create a token that lets another server push an image to this one.

    Raises:
        Invalid: The request does not contain the image's full fingerprint.
    """
    if not is_fingerprint(body.source.fingerprint):
        raise Invalid("Pushing an image to this server requires its full fingerprint")
    wanted = UploadOptions(
        public=body.public, properties=body.properties, expected=body.source.fingerprint, aliases=_aliases(body)
    )
    return pushes.create_token(request.node, wanted, request.caller, request.project)


def _download(request: ApiRequest, body: ImagesPost) -> Operation:
    """Start the operation that downloads an image from another server and applies the requested properties."""
    images, requestor, secret = request.services.images, request.caller.author, secret_of(body.source)
    kept = DownloadOptions(
        auto_update=body.auto_update,
        public=body.public,
        record_source=body.source.type == "url",
        project=_project(request),
    )

    async def run(operation: Operation) -> None:
        with interruptible():
            remote, report = await _remote(request, body.source), operation.progress("download_progress")
            fingerprint = await request.services.downloads.get(remote, requestor, report, kept, secret=secret)
        point_of_no_return()
        size = await images.amend(
            kept.project,
            fingerprint,
            requestor,
            filename=body.filename,
            public=body.public,
            auto_update=body.auto_update,
            properties=body.properties,
            aliases=_aliases(body),
        )
        await _set_profiles(request, fingerprint, body.profiles)
        await request.services.image_replicator.wait_for_copies(fingerprint)
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)})

    return request.node.operations.create(
        project=request.project,
        kind="task",
        description=DOWNLOADING,
        run=run,
        deferred_cancel=True,
        heavy=True,
        requestor=requestor,
    )


async def _remote(request: ApiRequest, source: Asked) -> Remote:
    """Resolve a request's image source to a remote image.

    Raises:
        NodeError: The source lacks an alias, fingerprint or URL.
    """
    restricted = not request.caller.is_admin
    if source.type == "image":
        if not (source.alias or source.fingerprint):
            raise NodeError("must specify one of alias or fingerprint for init from image")
        return Remote.from_request(source, restricted=restricted, type=source.image_type, project=request.project)
    if not source.url:
        raise NodeError(with_remedy("Missing URL", "An image source of type url needs source.url"))
    options = request.services.downloads.connection_options(restricted=restricted)
    return await remote_url.resolve_url(source.url, options, map(number, host_architectures()), VERSION)


def _aliases(body: ImagesPost) -> tuple[tuple[str, str], ...]:
    return tuple((alias.name, alias.description) for alias in body.aliases)


def _publish(request: ApiRequest, body: ImagesPost) -> Operation:
    requestor, source = request.caller.author, body.source
    wanted = UploadOptions(
        project=_project(request),
        filename=body.filename,
        public=body.public,
        properties=body.properties,
        aliases=_aliases(body),
    )

    async def run(operation: Operation) -> None:
        _check_source(source)
        async with request.services.images.incoming(project=wanted.project) as incoming:
            requested = PublishSource(
                source.name, body.properties or None, body.compression_algorithm, source.project or request.project
            )
            fingerprint, size = await publish(
                request.node, request.services.storage, request.services.images, requested, wanted, incoming, requestor
            )
        await _set_profiles(request, fingerprint, body.profiles)
        await request.services.image_replicator.wait_for_copies(fingerprint)
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)})

    return request.node.operations.create(
        project=request.project,
        kind="task",
        description=DOWNLOADING,
        run=run,
        deferred_cancel=True,
        heavy=True,
        requestor=requestor,
    )


def _check_source(source: Asked) -> None:
    """Validate the instance or snapshot name of a publish request, with LXD's error messages."""
    if not source.name:
        raise NodeError(with_remedy("No source provided", "Set source.name to the instance or snapshot to publish"))
    if source.type == "snapshot":
        if "/" not in source.name:
            raise NodeError(
                with_remedy("Not a snapshot", "A source of type snapshot needs a name of the form INSTANCE/SNAPSHOT")
            )
    elif "/" in source.name:
        raise NodeError(with_remedy("This is a snapshot", "Publish it with a source of type snapshot"))


@blueprint.api_route(
    "GET", "/1.0/images/<fingerprint>", permission=Permission.VIEW_IMAGES, allow_untrusted=True, response=Image
)
async def show_image(request: ApiRequest) -> Response:
    """Get an image and its ETag by fingerprint or fingerprint prefix."""
    view = await request.view()
    fingerprint, record = _find(request, view)
    return sync(_render(view, _project(request), request.project, fingerprint, record), etag=_etag(record))


@blueprint.api_route("PUT", "/1.0/images/<fingerprint>", permission=Permission.EDIT_IMAGES, body=ImagePut)
async def replace_image(request: ApiRequest) -> Response:
    """Replace an image's `auto_update`, `public`, `properties`, `profiles` and `expires_at`.

    Omitted fields become false or empty, except that `profiles` becomes the default profile, and that the
    expiry date is kept.
    """
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH", "/1.0/images/<fingerprint>", permission=Permission.EDIT_IMAGES, extension="patch", body=ImagePut
)
async def patch_image(request: ApiRequest) -> Response:
    """Update an image, merging properties by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route("DELETE", "/1.0/images/<fingerprint>", permission=Permission.DELETE_IMAGES)
async def delete_image(request: ApiRequest) -> Response:
    """Delete an image, its aliases, and its files on every member."""
    given, requestor = request.arguments["fingerprint"], request.caller.author
    fingerprint, _record = image_db.find(await request.view(), _project(request), given)

    async def run(_operation: Operation) -> None:
        await request.services.images.delete(_project(request), given, requestor)
        await request.services.image_replicator.wait_for_removal(fingerprint)

    resources = {"images": [_url(request, given)]}
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Deleting image",
            resources=resources,
            run=run,
            requestor=requestor,
        )
    )


@blueprint.api_route(
    "GET", "/1.0/images/<fingerprint>/export", permission=Permission.TRANSFER_IMAGES, allow_untrusted=True
)
async def export_image(request: ApiRequest) -> Response:
    """Download an image's file, or both files of a split image as multipart, from any member that has them."""
    view = await request.view()
    fingerprint, record = _find(request, view)
    files = request.services.images.local_files(fingerprint)
    # Do not forward: only this member knows the token's secret.
    if files is None and not (record.public or request.caller.trusted):
        files = await request.services.images.ensure_local(fingerprint)
    if files is None:
        if request.caller.member is None and (holder := request.services.images.best_source(fingerprint)) is not None:
            return forward(request, holder)
        raise NodeError(
            "Image not available on any online node: start a cluster member that stores it, or import it again"
        )
    return await image_transfer.send(fingerprint, files, request.headers.get("range", ""))


@blueprint.api_route(
    "POST", "/1.0/images/<fingerprint>/export", permission=Permission.TRANSFER_IMAGES, body=ImageExportPost
)
async def push_image(request: ApiRequest) -> Response:
    """Push an image to another server that has issued a token for it."""
    fingerprint, _record = image_db.find(await request.view(), _project(request), request.arguments["fingerprint"])
    files = request.services.images.local_files(fingerprint)
    if files is None:
        if (holder := request.services.images.best_source(fingerprint)) is not None:
            return forward(request, holder)
        raise NodeError(
            "Image not available on any online node: start a cluster member that stores it, or import it again"
        )
    body = await request.json(ImageExportPost)
    options = request.services.downloads.connection_options(body.certificate, restricted=not request.caller.is_admin)

    async def run(_operation: Operation) -> None:
        await pushes.send(fingerprint, files, body.target, body.secret, options, body.project, body.profiles)

    resources, requestor = {"images": [_url(request, fingerprint)]}, request.caller.author
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Sending image",
            resources=resources,
            run=run,
            cancel=True,
            heavy=True,
            requestor=requestor,
        )
    )


@blueprint.api_route("POST", "/1.0/images/<fingerprint>/secret", permission=Permission.TRANSFER_IMAGES)
async def create_secret(request: ApiRequest) -> Response:
    """Create a token that lets an untrusted client download a private image once."""
    view = await request.view()
    fingerprint, _record = image_db.find(view, _project(request), request.arguments["fingerprint"])
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="token",
            description="Image download token",
            resources={"images": [_url(request, fingerprint)]},
            requestor=request.caller.author,
            caller=request.caller,
        )
    )


@blueprint.api_route(
    "POST", "/1.0/images/<fingerprint>/refresh", permission=Permission.EDIT_IMAGES, extension="image_force_refresh"
)
async def refresh_image(request: ApiRequest) -> Response:
    """Update an image from its source. `refreshed` in the result tells whether a newer image was found."""
    fingerprint, _record = image_db.find(await request.view(), _project(request), request.arguments["fingerprint"])
    updates, requestor = request.services.updates, request.caller.author

    async def run(operation: Operation) -> None:
        refreshed = await updates.refresh(
            _project(request), fingerprint, requestor, operation.progress("download_progress")
        )
        operation.update(metadata={"refreshed": refreshed})

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Refreshing image",
            run=run,
            heavy=True,
            requestor=requestor,
        )
    )


@blueprint.api_route("GET", "/internal/images/<fingerprint>/<part>", permission=Permission.ADMIN)
async def send_part(request: ApiRequest) -> Response:
    """Download an image's `metadata` or `rootfs` file. For cluster members only."""
    if request.caller.member is None:
        raise Forbidden()
    files = request.services.images.local_files(request.arguments["fingerprint"])
    path = None if files is None else {"metadata": files.image, "rootfs": files.rootfs}.get(request.arguments["part"])
    if path is None:
        raise NotFound
    return await image_transfer.send_file(path, {})


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    view = await request.view()
    fingerprint, record = image_db.find(view, _project(request), request.arguments["fingerprint"])
    request.check_etag(_etag(record))
    body = await request.json(ImagePut)

    def rule(tx: Tx) -> None:
        record = image_db.find(tx, _project(request), fingerprint)[1]
        request.check_etag(_etag(record))
        public, auto_update, properties = bool(body.public), bool(body.auto_update), body.properties or {}
        if merges:
            public = record.public if body.public is None else public
            auto_update = record.auto_update if body.auto_update is None else auto_update
            properties = record.properties | properties
        image_db.replace(
            tx, _project(request), fingerprint, public=public, auto_update=auto_update, properties=properties
        )
        if body.expires_at is not None and body.expires_at.year > 1:
            image_db.set_expiry(tx, _project(request), fingerprint, expiry_seconds(body.expires_at))
        if body.profiles is not None or not merges:
            profiles = [DEFAULT_PROFILE] if body.profiles is None else body.profiles
            image_profiles.replace(tx, request.project, fingerprint, profiles)

    await request.transact(rule, pure=True)
    return empty()


def _find(request: ApiRequest, view: View) -> tuple[str, Record]:
    """Look up the image named in the request's path. Private images need a trusted caller or a valid secret."""
    given = request.arguments["fingerprint"]
    if not request.caller.trusted and (secret := request.query.get("secret")):
        with suppress(NodeError):  # An ambiguity error would reveal private images.
            fingerprint, record = image_db.find(view, _project(request), given)
            if not record.public and request.services.images.redeem_secret(_url(request, fingerprint), secret):
                return fingerprint, record
    return image_db.find(view, _project(request), given, public_only=not request.caller.trusted)


def _project(request: ApiRequest) -> str:
    return request.project_for(IMAGES_FEATURE)


def _url(request: ApiRequest, fingerprint: str) -> str:
    return _url_in(_project(request), fingerprint)


def _url_in(project: str, fingerprint: str) -> str:
    return with_project(f"/1.0/images/{fingerprint}", project)


def _etag(record: Record) -> str:
    return etag_of([record.public, record.auto_update, record.properties])


def _last_used(use: ImageUse | None) -> datetime:
    """Return when an image was last used to create an instance, or Go's zero time if it never was."""
    return to_datetime(use.last_used_at if use else ZERO_TIME)


def _render(view: View, project: str, user: str, fingerprint: str, record: Record) -> Image:
    """Return an image of `project` with the profiles that it has in the project `user`."""
    return Image(
        project=project,
        type=record.type,
        auto_update=record.auto_update,
        properties=record.properties,
        public=record.public,
        profiles=image_profiles.names(view, user, record),
        aliases=[AliasName(alias.name, alias.description) for alias in image_db.aliases(view, project, fingerprint)],
        architecture=record.architecture,
        cached=record.cached,
        filename=record.filename,
        fingerprint=fingerprint,
        size=record.size,
        created_at=to_datetime(record.created_at),
        expires_at=to_datetime(record.expires_at),
        last_used_at=_last_used(view.get(USES, fingerprint, image_group(project))),
        uploaded_at=to_datetime(record.uploaded_at),
        update_source=UNSET if record.update_source is None else _source(record.update_source),
    )


def _source(source: Remote) -> UpdateSource:
    kind = "" if source.type == CONTAINER else source.type
    return UpdateSource(source.alias, source.certificate, source.protocol, source.server, kind)
