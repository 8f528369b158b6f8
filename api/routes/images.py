"""The /1.0/images endpoints, except for aliases."""

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime

from msgspec import UNSET
from quart.wrappers import Response

from lxdnode.api import downloads, uploads
from lxdnode.api.filtering import chosen
from lxdnode.api.forward import forward
from lxdnode.api.request import JSON_LIMIT, Call
from lxdnode.api.responses import empty, etag_of, operation, sync
from lxdnode.api.route import route
from lxdnode.api.types.images import AliasName, Image, ImageExportPost, ImagePut, ImagesPost, UpdateSource
from lxdnode.api.types.images import Source as Asked
from lxdnode.drivers.images.architectures import host_architectures, number
from lxdnode.node.calendar import FIRST, moment
from lxdnode.node.containers.publish import Source, publish
from lxdnode.node.containers.rules import owner as find_owner
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, TooLarge
from lxdnode.node.images import direct, pushes, rules
from lxdnode.node.images.downloads import Kept
from lxdnode.node.images.files import Incoming
from lxdnode.node.images.images import Upload
from lxdnode.node.images.records import USES, Remote, Use
from lxdnode.node.images.records import Image as Record
from lxdnode.node.images.servers import is_fingerprint
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.version import VERSION

DOWNLOADING = "Downloading image"
"""Description of every operation that adds an image, whatever its source."""


@route("GET", "/1.0/images", guest=True, answer=list[Image])
async def list_images(call: Call) -> Response:
    """List the images sorted by fingerprint, as URLs or, with `recursion`, as objects.

    Untrusted clients see only public images.
    """
    view = await call.view()
    found = rules.all_images(view, public_only=not call.caller.trusted)
    if not call.recursion and not call.query.get("filter"):
        return sync([_url(fingerprint) for fingerprint, _record in found])
    images = (_render(view, fingerprint, record) for fingerprint, record in found)
    shown = await chosen(call.query.get("filter", ""), ((image, image) for image in images))
    return sync(shown if call.recursion else [_url(image.fingerprint) for image in shown])


def _token(call: Call) -> Operation | None:
    """Return the push token that matches an upload's secret and fingerprint headers, or None."""
    secret, fingerprint = call.headers.get("x-lxd-secret", ""), call.headers.get("x-lxd-fingerprint", "")
    return pushes.find(call.node, fingerprint, secret) if secret else None


@route("POST", "/1.0/images", body=ImagesPost, invited=lambda call: _token(call) is not None)
async def create_image(call: Call) -> Response:
    """Add an image from an upload (unified or multipart), from a container or snapshot, or from another server.

    An untrusted server with a push token may upload only the image that the token names.
    """
    if (token := _token(call)) is not None:
        return await _receive(call, call.stream(), token)
    if not call.caller.trusted:
        raise Forbidden  # Another request has used the token since this one was authorized.
    chunks = call.stream()
    first = await anext(chunks, b"")
    is_json = call.headers.get("content-type", "").startswith("application/json")
    if is_json or first.lstrip()[:1] == b"{":
        call.keep(await _whole(first, chunks))
        return await _create_from_source(call, await call.json(ImagesPost))
    return await _receive(call, _with_first(first, chunks), None)


async def _receive(call: Call, chunks: AsyncIterator[bytes], token: Operation | None) -> Response:
    """Receive an image upload and start its import. A push `token`, if given, is consumed."""
    if token is not None:
        token.cancel()
    incoming = call.parts.images.incoming(leaves_room=token is not None)
    async with incoming.received():
        try:
            wanted: Upload | Invalid = await uploads.receive(call, chunks, incoming)
        except Invalid as error:
            wanted = error
    if token is not None and isinstance(wanted, Upload):
        wanted = pushes.wanted_of(token, wanted.filename)
    return operation(_import(call, incoming, wanted, token))


async def _whole(first: bytes, chunks: AsyncIterator[bytes]) -> bytes:
    body = bytearray(first)
    async for chunk in chunks:
        body += chunk
        if len(body) > JSON_LIMIT:
            raise TooLarge(f"The body has more than {JSON_LIMIT} bytes")
    return bytes(body)


async def _with_first(first: bytes, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for chunk in chunks:
        yield chunk


def _import(call: Call, incoming: Incoming, wanted: Upload | Invalid, token: Operation | None) -> Operation:
    """Start the operation that imports an uploaded image.

    As in LXD, an invalid upload fails the operation rather than the request. A client that used a push `token` can wait
    for the operation with the same secret.
    """
    author = call.caller.author if token is None else token.author
    secret = {} if token is None else {"secret": (token.metadata or {})["secret"]}

    async def run(operation: Operation) -> None:
        async with incoming:
            if isinstance(wanted, Invalid):
                raise wanted
            fingerprint, size = await call.parts.images.take(incoming, wanted, author)
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)} | secret)

    return call.node.operations.create(
        kind="task", description=DOWNLOADING, run=run, metadata=secret or None, deferred_cancel=True, author=author
    )


async def _create_from_source(call: Call, body: ImagesPost) -> Response:
    source = body.source
    if source.type == "instance":
        source.type = "container"
    if source.mode == "push" and not source.type:
        return operation(_expect(call, body))
    if source.type not in ("container", "snapshot", "image", "url"):
        raise NodeError("Invalid images JSON")
    is_snapshot = "/" in source.name
    if source.name and source.type == ("snapshot" if is_snapshot else "container"):
        member = find_owner(await call.view(), source.name.partition("/")[0])
        if member != call.node.member:
            return forward(call, member)
    rules.check_compressor(body.compression_algorithm)
    return operation(_download(call, body) if source.type in ("image", "url") else _publish(call, body))


def _expect(call: Call, body: ImagesPost) -> Operation:
    """Create a token that lets another server push an image to this one.

    Raises:
        Invalid: The request does not contain the image's full fingerprint.
    """
    if not is_fingerprint(body.source.fingerprint):
        raise Invalid("Pushing an image to this server requires its full fingerprint")
    wanted = Upload(
        public=body.public, properties=body.properties, expected=body.source.fingerprint, aliases=_aliases(body)
    )
    return pushes.expect(call.node, wanted, call.caller)


def _download(call: Call, body: ImagesPost) -> Operation:
    """Start the operation that downloads an image from another server and applies the requested properties."""
    images, author, secret = call.parts.images, call.caller.author, body.source.secret
    kept = Kept(auto_update=body.auto_update, public=body.public, is_recorded=body.source.type == "url")

    async def run(operation: Operation) -> None:
        with interruptible():
            remote, report = await _remote(call, body.source), operation.progress("download_progress")
            fingerprint = await call.parts.downloads.get(remote, author, report, kept, secret=secret)
        point_of_no_return()
        size = await images.amend(
            fingerprint,
            author,
            filename=body.filename,
            public=body.public,
            auto_update=body.auto_update,
            properties=body.properties,
            aliases=_aliases(body),
        )
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)})

    return call.node.operations.create(
        kind="task", description=DOWNLOADING, run=run, deferred_cancel=True, author=author
    )


async def _remote(call: Call, source: Asked) -> Remote:
    """Resolve a request's image source to a remote image.

    Raises:
        NodeError: The source lacks an alias, fingerprint or URL.
    """
    if source.type == "image":
        if not (source.alias or source.fingerprint):
            raise NodeError("must specify one of alias or fingerprint for init from image")
        return Remote.of(source)
    if not source.url:
        raise NodeError("Missing URL")
    return await direct.follow(source.url, call.parts.downloads.way(), map(number, host_architectures()), VERSION)


def _aliases(body: ImagesPost) -> tuple[tuple[str, str], ...]:
    return tuple((alias.name, alias.description) for alias in body.aliases)


def _publish(call: Call, body: ImagesPost) -> Operation:
    author, source = call.caller.author, body.source
    wanted = Upload(
        filename=body.filename,
        public=body.public,
        properties=body.properties,
        aliases=_aliases(body),
    )

    async def run(operation: Operation) -> None:
        _check_source(source)
        async with call.parts.images.incoming() as incoming:
            asked = Source(source.name, body.properties or None, body.compression_algorithm)
            fingerprint, size = await publish(
                call.node, call.parts.storage, call.parts.images, asked, wanted, incoming, author
            )
        operation.update(metadata={"fingerprint": fingerprint, "size": str(size)})

    return call.node.operations.create(
        kind="task", description=DOWNLOADING, run=run, deferred_cancel=True, author=author
    )


def _check_source(source: Asked) -> None:
    """Validate the container or snapshot name of a publish request, with LXD's error messages."""
    if not source.name:
        raise NodeError("No source provided")
    if source.type == "snapshot":
        if "/" not in source.name:
            raise NodeError("Not a snapshot")
    elif "/" in source.name:
        raise NodeError("This is a snapshot")


@route("GET", "/1.0/images/<fingerprint>", guest=True, answer=Image)
async def show_image(call: Call) -> Response:
    """Get an image and its ETag by fingerprint or fingerprint prefix."""
    view = await call.view()
    fingerprint, record = _find(call, view)
    return sync(_render(view, fingerprint, record), etag=_etag(record))


@route("PUT", "/1.0/images/<fingerprint>", body=ImagePut, once=True)
async def replace_image(call: Call) -> Response:
    """Replace an image's `auto_update`, `public` and `properties`. Omitted fields become false or empty."""
    return await _change(call, merges=False)


@route("PATCH", "/1.0/images/<fingerprint>", extension="patch", body=ImagePut, once=True)
async def patch_image(call: Call) -> Response:
    """Update an image, merging properties by key. Omitted fields are unchanged."""
    return await _change(call, merges=True)


@route("DELETE", "/1.0/images/<fingerprint>")
async def delete_image(call: Call) -> Response:
    """Delete an image, its aliases, and its files on every member."""
    given, author = call.arguments["fingerprint"], call.caller.author

    async def run(_operation: Operation) -> None:
        await call.parts.images.delete(given, author)

    resources = {"images": [_url(given)]}
    return operation(
        call.node.operations.create(
            kind="task", description="Deleting image", resources=resources, run=run, author=author
        )
    )


@route("GET", "/1.0/images/<fingerprint>/export", guest=True)
async def export_image(call: Call) -> Response:
    """Download an image's file, or both files of a split image as multipart, from any member that has them."""
    view = await call.view()
    fingerprint, record = _find(call, view)
    files = call.parts.images.here(fingerprint)
    # Do not forward: only this member knows the token's secret.
    if files is None and not (record.public or call.caller.trusted):
        files = await call.parts.images.provide(fingerprint)
    if files is None:
        if call.caller.member is None and (holder := call.parts.images.holder(fingerprint)) is not None:
            return forward(call, holder)
        raise NodeError("image not available on any online node")
    return await downloads.send(fingerprint, files, call.headers.get("range", ""))


@route("POST", "/1.0/images/<fingerprint>/export", body=ImageExportPost)
async def push_image(call: Call) -> Response:
    """Push an image to another server that has issued a token for it."""
    fingerprint, _record = rules.find(await call.view(), call.arguments["fingerprint"])
    files = call.parts.images.here(fingerprint)
    if files is None:
        if (holder := call.parts.images.holder(fingerprint)) is not None:
            return forward(call, holder)
        raise NodeError("image not available on any online node")
    body, way = await call.json(ImageExportPost), call.parts.downloads.way

    async def run(_operation: Operation) -> None:
        await pushes.send(fingerprint, files, body.target, body.secret, way(body.certificate))

    resources, author = {"images": [_url(fingerprint)]}, call.caller.author
    return operation(
        call.node.operations.create(
            kind="task", description="Sending image", resources=resources, run=run, cancel=True, author=author
        )
    )


@route("POST", "/1.0/images/<fingerprint>/secret")
async def create_secret(call: Call) -> Response:
    """Create a token that lets an untrusted client download a private image once."""
    view = await call.view()
    fingerprint, _record = rules.find(view, call.arguments["fingerprint"])
    return operation(
        call.node.operations.create(
            kind="token",
            description="Image download token",
            resources={"images": [_url(fingerprint)]},
            author=call.caller.author,
            caller=call.caller,
        )
    )


@route("POST", "/1.0/images/<fingerprint>/refresh", extension="image_force_refresh")
async def refresh_image(call: Call) -> Response:
    """Update an image from its source. `refreshed` in the result tells whether a newer image was found."""
    fingerprint, _record = rules.find(await call.view(), call.arguments["fingerprint"])
    updates, author = call.parts.updates, call.caller.author

    async def run(operation: Operation) -> None:
        refreshed = await updates.refresh(fingerprint, author, operation.progress("download_progress"))
        operation.update(metadata={"refreshed": refreshed})

    return operation(call.node.operations.create(kind="task", description="Refreshing image", run=run, author=author))


@route("GET", "/internal/images/<fingerprint>/<part>")
async def send_part(call: Call) -> Response:
    """Download an image's `metadata` or `rootfs` file. For cluster members only."""
    if call.caller.member is None:
        raise Forbidden()
    files = call.parts.images.here(call.arguments["fingerprint"])
    path = None if files is None else {"metadata": files.image, "rootfs": files.rootfs}.get(call.arguments["part"])
    if path is None:
        raise NotFound
    return await downloads.send_file(path, {})


async def _change(call: Call, *, merges: bool) -> Response:
    view = await call.view()
    fingerprint, record = rules.find(view, call.arguments["fingerprint"])
    call.match_early(_etag(record))
    body = await call.json(ImagePut)

    def rule(draft: Draft) -> None:
        record = rules.find(draft, fingerprint)[1]
        call.match(_etag(record))
        public, auto_update, properties = bool(body.public), bool(body.auto_update), body.properties or {}
        if merges:
            public = record.public if body.public is None else public
            auto_update = record.auto_update if body.auto_update is None else auto_update
            properties = record.properties | properties
        rules.replace(draft, fingerprint, public=public, auto_update=auto_update, properties=properties)

    await call.transact(rule)
    return empty()


def _find(call: Call, view: View) -> tuple[str, Record]:
    """Look up the image named in the request's path. Private images need a trusted caller or a valid secret."""
    given = call.arguments["fingerprint"]
    if not call.caller.trusted and (secret := call.query.get("secret")):
        with suppress(NodeError):  # An ambiguity error would reveal private images.
            fingerprint, record = rules.find(view, given)
            if not record.public and call.parts.images.admits(_url(fingerprint), secret):
                return fingerprint, record
    return rules.find(view, given, public_only=not call.caller.trusted)


def _url(fingerprint: str) -> str:
    return f"/1.0/images/{fingerprint}"


def _etag(record: Record) -> str:
    return etag_of([record.public, record.auto_update, record.properties])


def _last_used(use: Use | None) -> datetime:
    """Return when an image was last used to create a container, or Go's zero time if it never was."""
    return moment(use.last_used_at if use else FIRST)


def _render(view: View, fingerprint: str, record: Record) -> Image:
    return Image(
        auto_update=record.auto_update,
        properties=record.properties,
        public=record.public,
        aliases=[AliasName(alias.name, alias.description) for alias in rules.aliases(view, fingerprint)],
        architecture=record.architecture,
        cached=record.cached,
        filename=record.filename,
        fingerprint=fingerprint,
        size=record.size,
        created_at=moment(record.created_at),
        expires_at=moment(record.expires_at),
        last_used_at=_last_used(view.get(USES, fingerprint)),
        uploaded_at=moment(record.uploaded_at),
        update_source=UNSET if record.update_source is None else _source(record.update_source),
    )


def _source(source: Remote) -> UpdateSource:
    return UpdateSource(source.alias, source.certificate, source.protocol, source.server)
