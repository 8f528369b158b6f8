"""The /1.0/notification-channels endpoints, and what the members tell each other for notifications."""

from functools import partial

from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.notifications import (
    NotificationChannel,
    NotificationChannelPut,
    NotificationChannelsPost,
    NotificationTest,
)
from lxdnode.node.errors import Forbidden
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.notifications import channels, quorum
from lxdnode.node.notifications.notifier import REPORT_PATH, Observation
from lxdnode.node.records.notifications import CHANNELS, Channel
from lxdnode.node.store.tables import Tx

blueprint = ApiBlueprint("notifications", __name__, needs_project=False)

_ALL = "/1.0/notification-channels"
_ONE = f"{_ALL}/<name>"
_route = partial(blueprint.api_route, permission=Permission.ADMIN)


@_route("GET", _ALL, response=list[NotificationChannel])
async def list_notification_channels(request: ApiRequest) -> Response:
    """List the notification channels sorted by name, as URLs or, with `recursion`, as objects."""
    found = sorted((await request.view()).all(CHANNELS), key=lambda pair: pair[1].name)
    return sync(
        [_render(request, id, channel) if request.recursion else channels.url(channel.name) for id, channel in found]
    )


@_route("POST", _ALL, body=NotificationChannelsPost)
async def create_notification_channel(request: ApiRequest) -> Response:
    """Create a notification channel. The current warnings are sent to it."""
    body = await request.json(NotificationChannelsPost)
    await request.transact(
        lambda tx: channels.create(tx, body.name, body.type, body.description or "", body.config), pure=True
    )
    return created(channels.url(body.name))


@_route("GET", _ONE, response=NotificationChannel)
async def show_notification_channel(request: ApiRequest) -> Response:
    """Get a notification channel without its secrets, and its ETag."""
    id, channel = (await request.view()).get_by_name(CHANNELS, request.arguments["name"])
    return sync(_render(request, id, channel), etag=_etag(channel))


@_route("PUT", _ONE, body=NotificationChannelPut)
@_route("PATCH", _ONE, body=NotificationChannelPut)
async def change_notification_channel(request: ApiRequest) -> Response:
    """Replace or merge a notification channel's description and config."""
    body = await request.json(NotificationChannelPut)

    def change(tx: Tx) -> None:
        old = tx.get_by_name(CHANNELS, request.arguments["name"])[1]
        request.check_etag(_etag(old))
        kept = old if request.method == "PATCH" else Channel()
        description = kept.description if body.description is None else body.description
        channels.update(tx, old.name, description, channels.redacted_config(kept) | body.config)

    await request.transact(change, pure=True)
    return empty()


@_route("DELETE", _ONE)
async def delete_notification_channel(request: ApiRequest) -> Response:
    """Delete a notification channel."""
    await request.transact(lambda tx: channels.delete(tx, request.arguments["name"]))
    return empty()


@_route("POST", f"{_ONE}/test", target=True, response=NotificationTest)
async def test_notification_channel(request: ApiRequest) -> Response:
    """Send a test message from the leader or from `target`, and wait until the receiver accepts it.

    Without a leader, this member sends it.
    """
    node = request.node
    view = await request.view()
    id, channel = view.get_by_name(CHANNELS, request.arguments["name"])
    member = request.target(view) or node.log.status().leader or node.member
    if member != node.member and request.caller.member is None:
        return forward(request, member)
    await request.services.notifier.test(id, channel)
    return sync(NotificationTest(name_of(view, node.member)))


@_route("PUT", REPORT_PATH, body=Observation)
async def report_problems(request: ApiRequest) -> Response:
    """Give the leader the result of the calling member's diagnostic checks. For cluster members only."""
    if request.caller.member is None or not request.caller.is_daemon:
        raise Forbidden()
    request.services.notifier.receive(request.caller.member, await request.json(Observation))
    return empty()


@_route("GET", quorum.PATH, response=quorum.QuorumState)
async def show_quorum_stance(request: ApiRequest) -> Response:
    """Get whether this member has quorum, and whether it reports the loss. Works without quorum."""
    return sync(request.services.notifier.quorum.state())


def _etag(channel: Channel) -> str:
    # A hash of the secrets would allow guessing them.
    return etag_of([channel.description, channels.redacted_config(channel)])


def _render(request: ApiRequest, id: str, channel: Channel) -> NotificationChannel:
    delivery = request.services.notifier.delivery(id)
    return NotificationChannel(
        name=channel.name,
        type=channel.type,
        description=channel.description,
        config=channels.redacted_config(channel),
        status="Failing" if delivery.error else "Ready",
        error=delivery.error,
        last_sent_at=to_datetime(delivery.sent_at) if delivery.sent_at else None,
    )
