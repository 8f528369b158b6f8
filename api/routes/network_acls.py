"""The /1.0/network-acls endpoints (API extension `network_acl`)."""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.permissions import Permission, listed_projects, networks_owner
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.networks import NetworkAcl, NetworkAclPut, NetworkAclsPost, NetworkPost
from lxdnode.drivers.network import acl
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import acls, used_by
from lxdnode.node.records.networks import ACLS, Acl
from lxdnode.node.records.projects import NETWORKS_FEATURE, with_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("network_acls", __name__)

_ALL, _ONE = "/1.0/network-acls", "/1.0/network-acls/<name>"
_EXTENSION = "network_acl"


@blueprint.api_route("GET", _ALL, response=list[NetworkAcl], permission=Permission.LIST_ACLS, extension=_EXTENSION)
async def list_acls(request: ApiRequest) -> Response:
    """List the network ACLs of a project, or with `all-projects` of all, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    listed: list[NetworkAcl | str] = []
    async for owner in Sliced(listed_projects(request, view, NETWORKS_FEATURE, Entitlement.VIEW_ACLS)):
        if owner == DEFAULT_PROJECT and not request.caller.is_admin:
            continue
        records = [record for _id, record in view.in_project(ACLS, owner)]
        if request.recursion:
            nics = await used_by.urls_by_name(view, owner, acl.KEY)
            listed += [_render(request, view, record, nics) async for record in Sliced(records)]
        else:
            urls = [_url(record.name) for record in records]
            listed += [with_project(url, owner) for url in urls] if request.all_projects else urls
    return sync(listed)


@blueprint.api_route("POST", _ALL, body=NetworkAclsPost, permission=Permission.CREATE_ACLS, extension=_EXTENSION)
async def create_acl(request: ApiRequest) -> Response:
    """Create a network ACL."""
    body = await request.json(NetworkAclsPost)
    record = _record(networks_owner(request), body.name, body, {})
    await request.transact(lambda tx: acls.create(tx, record), pure=True)
    return created(_url(body.name))


@blueprint.api_route("GET", _ONE, response=NetworkAcl, permission=Permission.VIEW_ACLS, extension=_EXTENSION)
async def show_acl(request: ApiRequest) -> Response:
    """Get a network ACL and its ETag."""
    view = await request.view()
    record = view.get_by_name(ACLS, request.arguments["name"], networks_owner(request))[1]
    nics = await used_by.urls_by_name(view, record.project, acl.KEY)
    return sync(_render(request, view, record, nics), etag=etag_of(record))


@blueprint.api_route("PUT", _ONE, body=NetworkAclPut, permission=Permission.EDIT_ACLS, extension=_EXTENSION)
@blueprint.api_route("PATCH", _ONE, body=NetworkAclPut, permission=Permission.EDIT_ACLS, extension=_EXTENSION)
async def change_acl(request: ApiRequest) -> Response:
    """Replace an ACL's description, rules and config on all members. As in LXD, PATCH merges only the config."""
    body = await request.json(NetworkAclPut)
    owner = networks_owner(request)

    def change(tx: Tx) -> list[str]:
        old = tx.get_by_name(ACLS, request.arguments["name"], owner)[1]
        request.check_etag(etag_of(old))
        return acls.replace(tx, _record(owner, old.name, body, old.config if request.method == "PATCH" else {}))

    for network in await request.transact(change, pure=True):
        await request.services.networks.await_changed(network)
    return empty()


@blueprint.api_route("POST", _ONE, body=NetworkPost, permission=Permission.EDIT_ACLS, extension=_EXTENSION)
async def rename_acl(request: ApiRequest) -> Response:
    """Rename a network ACL that no network or NIC uses."""
    body = await request.json(NetworkPost)
    owner = networks_owner(request)
    await request.transact(lambda tx: acls.rename(tx, owner, request.arguments["name"], body.name), pure=True)
    return created(_url(body.name))


@blueprint.api_route("DELETE", _ONE, permission=Permission.DELETE_ACLS, extension=_EXTENSION)
async def delete_acl(request: ApiRequest) -> Response:
    """Delete a network ACL that no network or NIC uses."""
    owner = networks_owner(request)
    await request.transact(lambda tx: acls.delete(tx, owner, request.arguments["name"]), pure=True)
    return empty()


def _record(project: str, name: str, body: NetworkAclPut, kept: dict[str, str]) -> Acl:
    config = kept | body.config
    return Acl(
        name=name,
        project=project,
        description=body.description,
        ingress=body.ingress,
        egress=body.egress,
        config=config,
    )


def _render(request: ApiRequest, view: View, record: Acl, nics: dict[str, list[str]]) -> NetworkAcl:
    networks = acls.users(view, record).values()
    urls = [with_project(f"/1.0/networks/{quote(network.name)}", record.project) for network in networks]
    urls = request.caller.visible_urls(urls + nics.get(record.name, []))
    return NetworkAcl(
        record.description, record.egress, record.ingress, record.config, record.name, urls, record.project
    )


def _url(name: str) -> str:
    return f"{_ALL}/{quote(name)}"
