"""The /internal/unknown endpoints for orphaned volumes, which exist on this member but not in the database."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync
from lxdnode.api.route import route


class OrphanSelection(msgspec.Struct):
    """Request body that selects orphaned volumes by their listed names."""

    names: list[str] = []


@route("GET", "/internal/unknown")
async def list_unknown(call: ApiRequest) -> Response:
    """List this member's orphaned volumes and how each would be recovered."""
    await call.view()
    return sync(await call.parts.unknown.scan())


@route("POST", "/internal/unknown/adopt", body=OrphanSelection)
async def adopt(call: ApiRequest) -> Response:
    """Recover orphaned volumes as containers, snapshots and custom volumes, reporting any error per volume."""
    return sync(await call.parts.unknown.adopt((await call.json(OrphanSelection)).names, call.caller.author))


@route("POST", "/internal/unknown/forget", body=OrphanSelection)
async def forget(call: ApiRequest) -> Response:
    """Delete the selected orphaned volumes."""
    return sync(await call.parts.unknown.forget((await call.json(OrphanSelection)).names))
