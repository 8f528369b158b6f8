"""The /1.0/history endpoints: who changed what and when, and reverting a configuration change."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import REVERT_HEADER, ApiRequest
from lxdnode.api.responses import sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.subrequest import dispatch
from lxdnode.node.errors import Invalid, NotFound, PreconditionFailed
from lxdnode.node.history import edits
from lxdnode.node.history.queries import QueryResult

blueprint = ApiBlueprint("history", __name__, needs_project=False)


@blueprint.api_route("GET", "/1.0/history", permission=Permission.ADMIN, response=QueryResult)
async def list_history(request: ApiRequest) -> Response:
    """List the changes to the cluster database, oldest first, and the ranges of log indexes that this member lacks.

    `since` and `until` are log indexes or times. `object` is the URL of an object, with its `project` and `target`.
    `author` is a requestor such as `unix:0`, or an `author_name`. With `since`, the first `limit` entries are returned,
    otherwise the last. `steps=false` leaves out the entries with `is_step`, so that each action appears once.
    """
    await request.view()
    return sync(await request.services.history.find(request.query, is_readable=True))


@blueprint.api_route("POST", "/1.0/history/<id>/revert", permission=Permission.ADMIN, needs_slot=False)
async def revert_change(request: ApiRequest) -> Response:
    """Set the values that a configuration change modified back to what they were, keeping all other values.

    This is a PUT of the object, and has its response: an operation for an instance. The status is 412 if one of the
    values has changed again, 404 if the object no longer exists, and 400 if the entry is not `revertible`.
    """
    id = request.arguments["id"]
    await request.node.store.confirm()
    try:
        changed = edits.edits_of(*await request.services.history.transaction(id))
        url = edits.current_url(request.node.store.view(), changed)
        current = await dispatch(request, "GET", url)
        if current.status_code != 200:
            return current
        document = msgspec.json.decode(await current.get_data(as_text=False))["metadata"]
        # The ETag rejects the PUT if the object changes after the GET, so it is safe to check a later snapshot.
        view = await request.view()
        if edits.current_url(view, changed) != url:
            raise PreconditionFailed("the object has just been renamed or moved. Try again")
        edits.undo(view, changed, document)
    except (Invalid, NotFound, PreconditionFailed) as error:
        raise type(error)(f"Cannot revert change {id}: {error}") from None
    return await dispatch(request, "PUT", url, document, {"if-match": current.headers["ETag"], REVERT_HEADER: id})
