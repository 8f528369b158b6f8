"""The /1.0/events websocket, which streams the events of the whole cluster."""

from contextlib import suppress

import trio

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.cluster_admin import status
from lxdnode.node.operations.events import TYPES, Listener, encode

blueprint = ApiBlueprint("events", __name__)

_HEALTH_INTERVAL = 0.5
"""Seconds between checks of the cluster's health. Missing heartbeats cause no event."""
_HEARTBEAT_INTERVAL = 3
"""Seconds after which an unchanged health event is repeated. A browser has no other way to notice a dead server."""
_POLICY = 1008
"""The websocket close code for a policy violation (RFC 6455, 7.4.1)."""


@blueprint.api_route(
    "GET", "/1.0/events", permission=Permission.PROJECT_LIST, websocket=True, extension="event_lifecycle"
)
async def listen(request: ApiRequest) -> None:
    """Stream events over a websocket. `type=a,b` selects the event types, and `all-projects` every project.

    Cluster members receive only this member's own events. Restricted clients get no log messages, and no events of
    objects outside their projects.

    The type `health` must be asked for. Its first event comes at once, and another whenever this member's view of the
    cluster changes: `leader`, `has_quorum`, `may_fail`, the `missing` voters and the `offline` members. The event is
    repeated every three seconds, so that a client can tell a quiet cluster from a lost connection.
    """
    requested = frozenset(request.query.get("type", "").split(","))
    types = requested & {*TYPES, "health"} or frozenset(TYPES)
    if types == {"logging"}:
        request.require_admin("reading the log")
    local = request.caller.member is not None
    project = None if local or request.all_projects else request.project
    with request.services.events.listen(types, local, project, request.caller, request.node.store.view) as listener:
        await request.socket.accept()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_disconnect, request, nursery.cancel_scope)
            if "health" in types:
                nursery.start_soon(_send_health, request, listener)
            with suppress(trio.BrokenResourceError):
                await _send(request, listener)
            nursery.cancel_scope.cancel()


async def _send(request: ApiRequest, listener: Listener) -> None:
    async for message in listener:
        await request.socket.send(message)
    # The client fell behind. Close the socket, so that it knows that events were lost.
    await request.socket.close(_POLICY, "too slow: events were lost")


async def _send_health(request: ApiRequest, listener: Listener) -> None:
    last = None
    due = 0.0
    while True:
        health = status.summary(request.node)
        if health != last or trio.current_time() >= due:
            listener.offer(encode(request.services.events.message("health", health)))
            due = trio.current_time() + _HEARTBEAT_INTERVAL
        last = health
        await trio.sleep(_HEALTH_INTERVAL)


async def _cancel_on_disconnect(request: ApiRequest, scope: trio.CancelScope) -> None:
    try:
        while True:
            await request.socket.receive()
    except trio.EndOfChannel:
        scope.cancel()
