"""The /internal/history endpoints, used by `lxd-node history` and by members that backfill their history."""

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, sync
from lxdnode.api.route import route
from lxdnode.node.errors import Forbidden, Invalid


@route("GET", "/internal/history")
async def show_history(call: ApiRequest) -> Response:
    """Get the history entries and gaps selected by `since`, `until`, `object`, `author` and `limit`."""
    await call.view()
    return sync(await call.parts.history.find(call.query))


@route("GET", "/internal/history/chunks")
async def show_chunks(call: ApiRequest) -> Response:
    """Get raw history data, including secrets, from after index `after` up to `until`. For cluster members only."""
    if call.caller.member is None:
        raise Forbidden()
    after, until = call.query.get("after", ""), call.query.get("until", "")
    if not (after.isdecimal() and until.isdecimal()):
        raise Invalid("after and until must be indexes")
    return raw(await call.parts.history.chunks(int(after), int(until)))
