"""The /internal/unknown endpoints for orphaned volumes, which exist on this member but not in the database."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.request import Call
from lxdnode.api.responses import sync
from lxdnode.api.route import route


class Chosen(msgspec.Struct):
    """Request body that selects orphaned volumes by their listed names."""

    names: list[str] = []


@route("GET", "/internal/unknown")
async def list_unknown(call: Call) -> Response:
    """List this member's orphaned volumes and how each would be recovered."""
    await call.view()
    return sync(await call.parts.unknown.look())


@route("POST", "/internal/unknown/adopt", body=Chosen)
async def adopt(call: Call) -> Response:
    """Recover orphaned volumes as containers, snapshots and custom volumes, reporting any error per volume."""
    return sync(await call.parts.unknown.adopt((await call.json(Chosen)).names, call.caller.author))


@route("POST", "/internal/unknown/forget", body=Chosen)
async def forget(call: Call) -> Response:
    """Delete the selected orphaned volumes."""
    return sync(await call.parts.unknown.forget((await call.json(Chosen)).names))
