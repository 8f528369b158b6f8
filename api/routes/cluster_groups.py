"""The /1.0/cluster/groups endpoints (API extension `clustering_groups`)."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.cluster import ClusterGroup, ClusterGroupPost, ClusterGroupPut, ClusterGroupsPost
from lxdnode.node.cluster_admin import groups
from lxdnode.node.errors import Invalid
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("cluster_groups", __name__, needs_project=False)

_GROUPS, _GROUP, _EXTENSION = "/1.0/cluster/groups", "/1.0/cluster/groups/<name>", "clustering_groups"


@blueprint.api_route("GET", _GROUPS, permission=Permission.CLIENT, extension=_EXTENSION, response=list[ClusterGroup])
async def list_groups(request: ApiRequest) -> Response:
    """List the cluster groups sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    return sync([_render(view, name) if request.recursion else groups.url(name) for name in groups.names(view)])


@blueprint.api_route("POST", _GROUPS, permission=Permission.ADMIN, extension=_EXTENSION, body=ClusterGroupsPost)
async def create_group(request: ApiRequest) -> Response:
    """Create a cluster group."""
    body = await request.json(ClusterGroupsPost)
    _refuse_config(body)
    await request.transact(lambda tx: groups.create(tx, body.name, body.description or "", body.members or []))
    return created(groups.url(body.name))


@blueprint.api_route("GET", _GROUP, permission=Permission.CLIENT, extension=_EXTENSION, response=ClusterGroup)
async def show_group(request: ApiRequest) -> Response:
    """Get a cluster group and its ETag."""
    rendered = _render(await request.view(), request.arguments["name"])
    return sync(rendered, etag=etag_of(rendered))


@blueprint.api_route("PUT", _GROUP, permission=Permission.ADMIN, extension=_EXTENSION, body=ClusterGroupPut)
async def replace_group(request: ApiRequest) -> Response:
    """Replace a cluster group's description and members. Omitted fields become empty."""
    body = await request.json(ClusterGroupPut)
    return await _change(request, ClusterGroupPut(body.description or "", body.members or [], body.config))


@blueprint.api_route("PATCH", _GROUP, permission=Permission.ADMIN, extension=_EXTENSION, body=ClusterGroupPut)
async def patch_group(request: ApiRequest) -> Response:
    """Update a cluster group's description or members. Omitted fields are unchanged."""
    return await _change(request, await request.json(ClusterGroupPut))


@blueprint.api_route("POST", _GROUP, permission=Permission.ADMIN, extension=_EXTENSION, body=ClusterGroupPost)
async def rename_group(request: ApiRequest) -> Response:
    """Rename a cluster group."""
    body = await request.json(ClusterGroupPost)
    await request.transact(lambda tx: groups.rename(tx, request.arguments["name"], body.name))
    return created(groups.url(body.name))


@blueprint.api_route("DELETE", _GROUP, permission=Permission.ADMIN, extension=_EXTENSION)
async def delete_group(request: ApiRequest) -> Response:
    """Delete an empty cluster group."""
    await request.transact(lambda tx: groups.delete(tx, request.arguments["name"]))
    return empty()


async def _change(request: ApiRequest, body: ClusterGroupPut) -> Response:
    _refuse_config(body)

    def change(tx: Tx) -> None:
        old = _render(tx, request.arguments["name"])
        request.check_etag(etag_of(old))
        description = old.description if body.description is None else body.description
        groups.replace(tx, old.name, description, old.members if body.members is None else body.members)

    await request.transact(change)
    return empty()


def _refuse_config(body: ClusterGroupPut) -> None:
    """Raise Invalid if a request sets a key, which Incus's client does without checking for the API extension."""
    if any((body.config or {}).values()):
        raise Invalid("Cluster groups have no configuration keys. Set the key on the group's members instead")


def _render(view: View, name: str) -> ClusterGroup:
    description = groups.get(view, name).description
    return ClusterGroup(name, description, [member.name for member in groups.members_of(view, name)])
