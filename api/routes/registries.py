"""The /1.0/registries endpoints, which store each project's logins to OCI registries. LXD and Incus lack them."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.registries import Registry, RegistryPut
from lxdnode.drivers.oci.reference import registry_name
from lxdnode.node.images import registries
from lxdnode.node.records import images as records
from lxdnode.node.records.lifecycle_events import url

blueprint = ApiBlueprint("registries", __name__)

_ALL = "/1.0/registries"
_ONE = f"{_ALL}/<name>"


@blueprint.api_route("GET", _ALL, response=list[Registry], permission=Permission.LIST_REGISTRIES)
async def list_registries(request: ApiRequest) -> Response:
    """List a project's logins to OCI registries, as URLs or, with `recursion`, as objects."""
    logins = (await request.view()).in_project(records.REGISTRIES, request.project)
    return sync_list(
        _render(login) if request.recursion else url("registries", login.name, project=login.project)
        for _id, login in logins
    )


@blueprint.api_route("GET", _ONE, response=Registry, permission=Permission.VIEW_IMAGES)
async def show_registry(request: ApiRequest) -> Response:
    """Get a project's login to an OCI registry, without the password."""
    return sync(_render(registries.find(await request.view(), request.project, request.arguments["name"])[1]))


@blueprint.api_route("PUT", _ONE, body=RegistryPut, permission=Permission.TRANSFER_IMAGES)
async def replace_registry(request: ApiRequest) -> Response:
    """Create or replace a project's login to an OCI registry. The registry is not contacted."""
    body = await request.json(RegistryPut)
    registry = records.Registry(
        name=registry_name(request.arguments["name"]),
        project=request.project,
        username=body.username,
        secret=body.password,
        certificate=body.certificate,
    )
    await request.transact(lambda tx: registries.put(tx, registry))
    return empty()


@blueprint.api_route("DELETE", _ONE, permission=Permission.TRANSFER_IMAGES)
async def delete_registry(request: ApiRequest) -> Response:
    """Delete a project's login to an OCI registry. Its images stay."""
    await request.transact(lambda tx: registries.delete(tx, request.project, request.arguments["name"]))
    return empty()


def _render(registry: records.Registry) -> Registry:
    return Registry(registry.name, registry.username, registry.certificate, registry.project)
