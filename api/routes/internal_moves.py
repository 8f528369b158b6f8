"""Internal endpoints that cluster members use to move instances and volumes. Only members may call them."""

from contextlib import suppress

import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.errors import Forbidden
from lxdnode.node.moves import live_machine
from lxdnode.node.moves.target import HandoverRequest
from lxdnode.node.records.failover import VolumeRef
from lxdnode.node.records.lifecycle_events import attribute_to
from lxdnode.node.storage import retirement

blueprint = ApiBlueprint("internal_moves", __name__)


@blueprint.api_route(
    "POST", "/internal/containers/<id>/receive", permission=Permission.ADMIN, long_running=True, body=HandoverRequest
)
async def receive_instance(request: ApiRequest) -> Response:
    """Fetch an instance from the calling member and take ownership of it. Responds when the move is done."""
    if request.caller.member is None:
        raise Forbidden()
    handover = await request.json(HandoverRequest)
    attribute_to(request.caller.author, handover.requestor)
    await request.services.instances.move_target.receive(request.arguments["id"], handover)
    return empty()


@blueprint.api_route(
    "POST", "/internal/containers/<id>/check-move", permission=Permission.ADMIN, long_running=True, body=HandoverRequest
)
async def check_move(request: ApiRequest) -> Response:
    """Check that this member can take an instance from the calling member, before its volumes are replicated."""
    if request.caller.member is None:
        raise Forbidden()
    await request.services.instances.move_target.check(request.arguments["id"], await request.json(HandoverRequest))
    return empty()


@blueprint.api_route("GET", "/internal/containers/<id>/volume", permission=Permission.ADMIN)
async def send_volume(request: ApiRequest) -> Response:
    """Stream the volume of an instance that is being moved, or that of its snapshot `snapshot`.

    `custom` selects a custom volume that moves along. It and `snapshot` are then IDs. `disk=1` selects only the disk
    image, without its holes.
    """
    if request.caller.member is None:
        raise Forbidden()
    return raw(
        request.services.instances.move_source.stream_volume(
            request.arguments["id"],
            request.query.get("snapshot", ""),
            request.query.get("custom", ""),
            disk=request.query.get("disk") == "1",
        )
    )


@blueprint.api_route("GET", "/internal/containers/<id>/files", permission=Permission.ADMIN, websocket=True)
async def send_files(request: ApiRequest) -> None:
    """Send the volume of an instance that is being moved, or that of its snapshot `snapshot`, by rsync.

    `last=1` marks the final pass over these files. `in_place=1` means that the caller overwrites changed files.
    `custom` selects a custom volume that moves along. `no_disk=1` leaves out its disk image.
    """
    if request.caller.member is None:
        raise Forbidden()
    await request.socket.accept()
    await request.services.instances.move_source.send_files(
        request.arguments["id"],
        request.socket,
        request.query.get("snapshot", ""),
        request.query.get("custom", ""),
        is_last=request.query.get("last") == "1",
        in_place=request.query.get("in_place") == "1",
        no_disk=request.query.get("no_disk") == "1",
    )


@blueprint.api_route("GET", "/internal/containers/<id>/machine", permission=Permission.ADMIN, websocket=True)
async def connect_machine(request: ApiRequest) -> None:
    """Connect the calling member to a `channel` of the virtual machine that waits here for the live move `move`."""
    if request.caller.member is None:
        raise Forbidden()
    async with await request.services.instances.move_target.open_channel(
        request.arguments["id"], request.query.get("move", ""), request.query.get("channel", "")
    ) as stream:
        with suppress(trio.BrokenResourceError):  # The source has gone, and the move's recovery ends the machine.
            await request.socket.accept()
            await live_machine.relay(stream, request.socket)


@blueprint.api_route("POST", "/internal/volumes/<id>/release", permission=Permission.ADMIN, long_running=True)
async def release_volume(request: ApiRequest) -> Response:
    """Release a volume on shared storage from this member, so that the calling member can use it."""
    if request.caller.member is None:
        raise Forbidden()
    await request.services.storage.shared.release_custom_volume(request.arguments["id"])
    return empty()


@blueprint.api_route("POST", retirement.PATH, permission=Permission.ADMIN, body=list[VolumeRef])
async def confirm_originals(request: ApiRequest) -> Response:
    """Confirm that this member has some volumes, before the calling member deletes its own copies of them."""
    if request.caller.member is None:
        raise Forbidden()
    await request.services.storage.retirement.confirm(await request.json(list[VolumeRef]))
    return empty()
