"""The /1.0/images/aliases endpoints. Alias names may contain slashes."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.types.images import Alias, AliasesPost, AliasPost, AliasPut
from lxdnode.node.errors import NotFound
from lxdnode.node.images import db as image_db
from lxdnode.node.images.records import ALIASES, IMAGES
from lxdnode.node.images.records import Alias as Record
from lxdnode.node.store.tables import Tx, View


@route("GET", "/1.0/images/aliases", answer=list[Alias])
async def list_aliases(call: ApiRequest) -> Response:
    """List the image aliases sorted by name, as URLs or, with `recursion`, as objects."""
    view = await call.view()
    found = sorted((record for _id, record in view.all(ALIASES)), key=lambda alias: alias.name)
    return sync([_render(record) if call.recursion else _url(record.name) for record in found])


@route("POST", "/1.0/images/aliases", body=AliasesPost, once=True)
async def create_alias(call: ApiRequest) -> Response:
    """Create an image alias. The target may be a fingerprint prefix."""
    body = await call.json(AliasesPost)
    await call.transact(lambda tx: image_db.create_alias(tx, body.name, body.target, body.description))
    return created(_url(body.name))


@route("GET", "/1.0/images/aliases/<path:name>", guest=True, answer=Alias)
async def show_alias(call: ApiRequest) -> Response:
    """Get an image alias and its ETag. Untrusted clients can only see aliases of public images."""
    view = await call.view()
    record = image_db.find_alias(view, call.arguments["name"])[1]
    if not call.caller.trusted and not _is_public(view, record):
        raise NotFound(f"Image alias '{record.name}' not found")
    return sync(_render(record), etag=etag_of(_render(record)))


@route("PUT", "/1.0/images/aliases/<path:name>", body=AliasPut, once=True)
async def replace_alias(call: ApiRequest) -> Response:
    """Replace an image alias's target and description."""
    return await _change(call, merges=False)


@route("PATCH", "/1.0/images/aliases/<path:name>", extension="patch", body=AliasPut, once=True)
async def patch_alias(call: ApiRequest) -> Response:
    """Update the given fields of an image alias."""
    return await _change(call, merges=True)


@route("POST", "/1.0/images/aliases/<path:name>", body=AliasPost, once=True)
async def rename_alias(call: ApiRequest) -> Response:
    """Rename an image alias."""
    body = await call.json(AliasPost)
    await call.transact(lambda tx: image_db.rename_alias(tx, call.arguments["name"], body.name))
    return created(_url(body.name))


@route("DELETE", "/1.0/images/aliases/<path:name>", once=True)
async def delete_alias(call: ApiRequest) -> Response:
    """Delete an image alias, keeping the image."""
    await call.transact(lambda tx: image_db.remove_alias(tx, call.arguments["name"]))
    return empty()


async def _change(call: ApiRequest, *, merges: bool) -> Response:
    name = call.arguments["name"]
    call.check_etag_early(etag_of(_render(image_db.find_alias(await call.view(), name)[1])))
    body = await call.json(AliasPut)

    def rule(tx: Tx) -> None:
        record = image_db.find_alias(tx, name)[1]
        call.check_etag(etag_of(_render(record)))
        target, description = body.target, body.description
        if merges:
            target = record.target if target is None else target
            description = record.description if description is None else description
        image_db.replace_alias(tx, name, target or "", description or "")

    await call.transact(rule)
    return empty()


def _is_public(view: View, record: Record) -> bool:
    image = view.get(IMAGES, record.target)
    return image is not None and image.public


def _url(name: str) -> str:
    return f"/1.0/images/aliases/{quote(name)}"


def _render(record: Record) -> Alias:
    return Alias(record.description, record.target, record.name)
