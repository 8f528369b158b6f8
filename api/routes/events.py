"""The /1.0/events websocket, which streams the events of the whole cluster."""

import re
from collections.abc import Awaitable
from typing import Any

import trio

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.auth.grants import Entitlement, instance_in
from lxdnode.node.cluster_admin import status
from lxdnode.node.errors import Invalid
from lxdnode.node.operations.events import TYPES, Listener, encode, lifecycle
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import named_since
from lxdnode.node.store.tables import NAMES, View, names_group

blueprint = ApiBlueprint("events", __name__)

_SINCE = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,9}))?")
_HEALTH_INTERVAL = 0.5
"""Seconds between checks of the cluster's health. Missing heartbeats cause no event."""
_POLICY, _RESTART = 1008, 1012
"""Websocket close codes (RFC 6455, 7.4.1)."""


@blueprint.api_route(
    "GET", "/1.0/events", permission=Permission.PROJECT_LIST, websocket=True, extension="event_lifecycle"
)
async def listen(request: ApiRequest) -> None:
    """Stream events over a websocket. `type=a,b` selects the event types, and `all-projects` every project.

    With `since`, a log index or an event's `id`, the lifecycle events after that point are replayed first, without loss
    or duplicates and regardless of the member used. Events no longer in the history are reported as one event of type
    `gap`. A replaying client is not disconnected for reading slowly, and gets only the lifecycle events that have an
    `id`. Cluster members receive only this member's own events. Restricted clients get no log messages, and no
    events of objects outside their projects.

    The type `health` must be asked for. Its first event comes at once, and another whenever this member's view of the
    cluster changes: `leader`, `has_quorum`, `may_fail`, the `missing` voters and the `offline` members.
    """
    requested = frozenset(request.query.get("type", "").split(","))
    types = requested & {*TYPES, "health"} or frozenset(TYPES)
    if types == {"logging"}:
        request.require_admin("reading the log")
    local, since = request.caller.member is not None, _since(request.query.get("since", ""))
    replayed = since is not None and "lifecycle" in types and not local
    project = None if local or request.all_projects else request.project
    with request.services.events.listen(
        types - {"lifecycle"} if replayed else types, local, project, request.caller, request.node.store.view
    ) as listener:
        await request.socket.accept()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_disconnect, request, nursery.cancel_scope)
            if replayed and since is not None:
                nursery.start_soon(_ignore_disconnect, _replay(request, listener, since))
            if "health" in types:
                nursery.start_soon(_send_health, request, listener)
            await _ignore_disconnect(_send(request, listener))
            nursery.cancel_scope.cancel()


def _since(text: str) -> tuple[int, float] | None:
    """Parse the `since` parameter of /1.0/events into the last event seen, as (log index, event number).

    A bare log index means that all events of that log entry were seen. Returns None if the parameter is empty.
    """
    if not text:
        return None
    match = _SINCE.fullmatch(text)
    if match is None:
        raise Invalid(f"since '{text}' is neither an index nor the id of an event (INDEX.NUMBER)")
    return int(match[1]), float(match[2] or "inf")


async def _ignore_disconnect(sending: Awaitable[None]) -> None:
    try:
        await sending
    except trio.BrokenResourceError:
        return


async def _send(request: ApiRequest, listener: Listener) -> None:
    async for message in listener:
        await request.socket.send(message)
    # The client fell behind. Close the socket, so that it knows that events were lost.
    await request.socket.close(_POLICY, "too slow: events were lost")


async def _send_health(request: ApiRequest, listener: Listener) -> None:
    last = None
    while True:
        if (health := status.summary(request.node)) != last:
            listener.offer(encode(request.services.events.message("health", health)))
        last = health
        await trio.sleep(_HEALTH_INTERVAL)


async def _replay(request: ApiRequest, listener: Listener, since: tuple[int, float]) -> None:
    index, number = since
    connected = request.node.store.view()
    async for item in request.services.history.replay(request.node.log, index if number == float("inf") else index - 1):
        for message in filter(None, map(listener.select, lifecycle(item, after=since))):
            if item.index >= _first_index(request, connected, message):
                await request.socket.send(encode(message))
    await request.socket.close(
        _RESTART, "this member's database was replaced: earlier event indexes are no longer valid"
    )


def _first_index(request: ApiRequest, connected: View, message: dict[str, Any]) -> int:
    """Return the log index before which an event was about an earlier project or instance of the same name.

    Args:
        connected: The database at the time when the client connected.
    """
    grants = request.caller.grants
    if message["type"] == "gap" or grants.allows(Entitlement.VIEW_EVENTS):
        return 0
    project = message["project"]
    if grants.allows(Entitlement.VIEW_EVENTS, project) or grants.allows(Entitlement.VIEW, project):
        return named_since(connected, project)
    key = (instance_in(message["metadata"]["source"]), names_group(INSTANCES.kind, project))
    return request.node.store.view().revision(NAMES, *key) or connected.state.index


async def _cancel_on_disconnect(request: ApiRequest, scope: trio.CancelScope) -> None:
    try:
        while True:
            await request.socket.receive()
    except trio.EndOfChannel:
        scope.cancel()
