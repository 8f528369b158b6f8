"""The /internal/unknown endpoints for orphaned volumes, which exist on this member but not in the database."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync
from lxdnode.api.route import ApiBlueprint

blueprint = ApiBlueprint("internal_orphans", __name__)


class OrphanSelection(msgspec.Struct):
    """Request body that selects orphaned volumes by their listed names."""

    names: list[str] = []


@blueprint.api_route("GET", "/internal/unknown", permission=Permission.ADMIN)
async def list_unknown(request: ApiRequest) -> Response:
    """List this member's orphaned volumes and how each would be recovered."""
    await request.view()
    return sync(await request.services.orphans.scan())


@blueprint.api_route("POST", "/internal/unknown/adopt", permission=Permission.ADMIN, body=OrphanSelection)
async def adopt(request: ApiRequest) -> Response:
    """Recover orphaned volumes as instances, snapshots and custom volumes, reporting any error per volume."""
    return sync(
        await request.services.orphans.adopt((await request.json(OrphanSelection)).names, request.caller.author)
    )


@blueprint.api_route("POST", "/internal/unknown/forget", permission=Permission.ADMIN, body=OrphanSelection)
async def forget(request: ApiRequest) -> Response:
    """Delete the selected orphaned volumes."""
    names = (await request.json(OrphanSelection)).names
    return sync(await request.services.orphans.forget(names, request.caller.author))
