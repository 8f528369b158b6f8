"""The /1.0/placement-groups endpoints (API extension `instance_placement_groups`)."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.placement_groups import (
    PlacementGroup,
    PlacementGroupPost,
    PlacementGroupPut,
    PlacementGroupsPost,
)
from lxdnode.node.instances.placement import placement_groups
from lxdnode.node.instances.placement.placement_groups import EXTENSION
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records import instances as records
from lxdnode.node.records.instances import PLACEMENT_GROUPS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("placement_groups", __name__)

_ALL = "/1.0/placement-groups"
_ONE = f"{_ALL}/<name>"


@blueprint.api_route(
    "GET", _ALL, response=list[PlacementGroup], permission=Permission.LIST_PLACEMENT, extension=EXTENSION
)
async def list_placement_groups(request: ApiRequest) -> Response:
    """List a project's placement groups sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    groups = Sliced(view.in_project(PLACEMENT_GROUPS, request.project))
    return sync(
        [
            _render(request, view, group) if request.recursion else _url(request, group.name)
            async for _id, group in groups
        ]
    )


@blueprint.api_route(
    "POST", _ALL, body=PlacementGroupsPost, permission=Permission.CREATE_PLACEMENT, extension=EXTENSION
)
async def create_placement_group(request: ApiRequest) -> Response:
    """Create a placement group."""
    body = await request.json(PlacementGroupsPost)
    group = records.PlacementGroup(
        name=body.name, project=request.project, description=body.description or "", config=body.config
    )
    await request.transact(lambda tx: placement_groups.create(tx, group))
    return created(_url(request, body.name))


@blueprint.api_route("GET", _ONE, response=PlacementGroup, permission=Permission.VIEW_PLACEMENT, extension=EXTENSION)
async def show_placement_group(request: ApiRequest) -> Response:
    """Get a placement group and its ETag."""
    view = await request.view()
    group = view.get_by_name(PLACEMENT_GROUPS, request.arguments["name"], request.project)[1]
    return sync(_render(request, view, group), etag=etag_of(group))


@blueprint.api_route("PUT", _ONE, body=PlacementGroupPut, permission=Permission.EDIT_PLACEMENT, extension=EXTENSION)
@blueprint.api_route("PATCH", _ONE, body=PlacementGroupPut, permission=Permission.EDIT_PLACEMENT, extension=EXTENSION)
async def change_placement_group(request: ApiRequest) -> Response:
    """Replace or merge a placement group's description and config. No instance is moved."""
    body = await request.json(PlacementGroupPut)

    def change(tx: Tx) -> None:
        old = tx.get_by_name(PLACEMENT_GROUPS, request.arguments["name"], request.project)[1]
        request.check_etag(etag_of(old))
        kept = old if request.method == "PATCH" else records.PlacementGroup()
        description = kept.description if body.description is None else body.description
        config = kept.config | body.config
        placement_groups.replace(tx, msgspec.structs.replace(old, description=description, config=config))

    await request.transact(change)
    return empty()


@blueprint.api_route("POST", _ONE, body=PlacementGroupPost, permission=Permission.EDIT_PLACEMENT, extension=EXTENSION)
async def rename_placement_group(request: ApiRequest) -> Response:
    """Rename a placement group that is not in use."""
    body = await request.json(PlacementGroupPost)
    await request.transact(
        lambda tx: placement_groups.rename(tx, request.project, request.arguments["name"], body.name)
    )
    return created(_url(request, body.name))


@blueprint.api_route("DELETE", _ONE, permission=Permission.DELETE_PLACEMENT, extension=EXTENSION)
async def delete_placement_group(request: ApiRequest) -> Response:
    """Delete a placement group that is not in use."""
    await request.transact(lambda tx: placement_groups.delete(tx, request.project, request.arguments["name"]))
    return empty()


def _render(request: ApiRequest, view: View, group: records.PlacementGroup) -> PlacementGroup:
    used_by = request.caller.visible_urls(placement_groups.used_by(view, group))
    return PlacementGroup(group.name, group.description, group.config, group.project, used_by)


def _url(request: ApiRequest, name: str) -> str:
    return url("placement-groups", name, project=request.project)
