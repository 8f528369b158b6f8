"""The /internal/history endpoints, used by `lxd-node history` and by members that backfill their history."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.errors import Forbidden, Invalid

blueprint = ApiBlueprint("internal_history", __name__)


@blueprint.api_route("GET", "/internal/history", permission=Permission.ADMIN)
async def show_history(request: ApiRequest) -> Response:
    """Get the history entries and gaps selected by `since`, `until`, `object`, `author` and `limit`."""
    await request.view()
    return sync(await request.services.history.find(request.query))


@blueprint.api_route("GET", "/internal/history/chunks", permission=Permission.ADMIN)
async def show_chunks(request: ApiRequest) -> Response:
    """Get raw history data, including secrets, from after index `after` up to `until`. For cluster members only."""
    if request.caller.member is None:
        raise Forbidden()
    after, until = request.query.get("after", ""), request.query.get("until", "")
    if not (after.isdecimal() and until.isdecimal()):
        raise Invalid('The parameters "after" and "until" must be Raft log indexes')
    return raw(await request.services.history.chunks(int(after), int(until)))
