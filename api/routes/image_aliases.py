"""The /1.0/images/aliases endpoints. Alias names may contain slashes."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.images import Alias, AliasesPost, AliasPost, AliasPut
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.errors import not_found
from lxdnode.node.images import db as image_db
from lxdnode.node.records.images import ALIASES, IMAGES, image_group
from lxdnode.node.records.images import Alias as Record
from lxdnode.node.records.projects import IMAGES_FEATURE, with_project
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("image_aliases", __name__)


@blueprint.api_route("GET", "/1.0/images/aliases", permission=Permission.LIST_ALIASES, response=list[Alias])
async def list_aliases(request: ApiRequest) -> Response:
    """List the image aliases sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    aliases = [record for _id, record in view.in_project(ALIASES, _project(request))]
    return sync_list(_render(view, record) if request.recursion else _url(request, record.name) for record in aliases)


@blueprint.api_route("POST", "/1.0/images/aliases", permission=Permission.CREATE_ALIASES, body=AliasesPost)
async def create_alias(request: ApiRequest) -> Response:
    """Create an image alias. The target may be a fingerprint prefix."""
    body = await request.json(AliasesPost)
    await request.transact(
        lambda tx: image_db.create_alias(tx, _project(request), body.name, body.target, body.description)
    )
    return created(_url(request, body.name))


@blueprint.api_route(
    "GET", "/1.0/images/aliases/<path:name>", permission=Permission.VIEW_ALIASES, allow_untrusted=True, response=Alias
)
async def show_alias(request: ApiRequest) -> Response:
    """Get an image alias and its ETag. Untrusted clients can only see aliases of public images."""
    view = await request.view()
    record = image_db.find_alias(view, _project(request), request.arguments["name"])[1]
    if not request.caller.trusted and not _is_public(view, record):
        raise not_found("Image alias", record.name)
    return sync(_render(view, record), etag=etag_of(_render(view, record)))


@blueprint.api_route("PUT", "/1.0/images/aliases/<path:name>", permission=Permission.EDIT_ALIASES, body=AliasPut)
async def replace_alias(request: ApiRequest) -> Response:
    """Replace an image alias's target and description."""
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH", "/1.0/images/aliases/<path:name>", permission=Permission.EDIT_ALIASES, extension="patch", body=AliasPut
)
async def patch_alias(request: ApiRequest) -> Response:
    """Update the given fields of an image alias."""
    return await _change(request, merges=True)


@blueprint.api_route("POST", "/1.0/images/aliases/<path:name>", permission=Permission.EDIT_ALIASES, body=AliasPost)
async def rename_alias(request: ApiRequest) -> Response:
    """Rename an image alias."""
    body = await request.json(AliasPost)
    await request.transact(
        lambda tx: image_db.rename_alias(tx, _project(request), request.arguments["name"], body.name)
    )
    return created(_url(request, body.name))


@blueprint.api_route("DELETE", "/1.0/images/aliases/<path:name>", permission=Permission.DELETE_ALIASES)
async def delete_alias(request: ApiRequest) -> Response:
    """Delete an image alias, keeping the image."""
    await request.transact(lambda tx: image_db.remove_alias(tx, _project(request), request.arguments["name"]))
    return empty()


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    name = request.arguments["name"]
    view = await request.view()
    request.check_etag(etag_of(_render(view, image_db.find_alias(view, _project(request), name)[1])))
    body = await request.json(AliasPut)

    def rule(tx: Tx) -> None:
        record = image_db.find_alias(tx, _project(request), name)[1]
        request.check_etag(etag_of(_render(tx.peek, record)))
        target, description = body.target, body.description
        if merges:
            target = record.target if target is None else target
            description = record.description if description is None else description
        image_db.replace_alias(tx, _project(request), name, target or "", description or "")

    await request.transact(rule)
    return empty()


def _is_public(view: View, record: Record) -> bool:
    image = view.get(IMAGES, record.target, image_group(record.project))
    return image is not None and image.public


def _project(request: ApiRequest) -> str:
    return request.project_for(IMAGES_FEATURE)


def _url(request: ApiRequest, name: str) -> str:
    return with_project(f"/1.0/images/aliases/{quote(name)}", _project(request))


def _render(view: View, record: Record) -> Alias:
    image = view.get(IMAGES, record.target, image_group(record.project))
    return Alias(record.description, record.target, record.name, image.type if image else CONTAINER)
