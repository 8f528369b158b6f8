"""Internal endpoints that cluster members use to move containers and volumes. Only members may call them."""

import re

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw
from lxdnode.api.route import route
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.instances.moves.manager import HandoverRequest


@route("POST", "/internal/containers/<id>/receive", long=True, body=HandoverRequest)
async def receive_container(call: ApiRequest) -> Response:
    """Fetch a container from the calling member and take ownership of it. Responds when the move is done."""
    if call.caller.member is None:
        raise Forbidden()
    await call.parts.containers.moves.receive(call.arguments["id"], await call.json(HandoverRequest))
    return empty()


@route("GET", "/internal/containers/<id>/volume")
async def send_volume(call: ApiRequest) -> Response:
    """Stream the volume of a container that is being moved, or that of its snapshot `snapshot`."""
    if call.caller.member is None:
        raise Forbidden()
    return raw(call.parts.containers.moves.stream_volume(call.arguments["id"], call.query.get("snapshot", "")))


@route("GET", "/internal/containers/<id>/files", websocket=True)
async def send_files(call: ApiRequest) -> None:
    """Send a running container's volume by rsync during a live move.

    `last=1` marks the final pass, once it is frozen.
    """
    if call.caller.member is None:
        raise Forbidden()
    await call.socket.accept()
    await call.parts.containers.moves.send_files(call.arguments["id"], call.socket, call.query.get("last") == "1")


@route("GET", "/internal/containers/<id>/volumes")
async def send_volumes(call: ApiRequest) -> Response:
    """Stream the volumes of a moving container and its snapshots from a btrfs or ZFS pool.

    `move` identifies this move, and `last` an earlier one whose data the caller has cached. `nested=1` means that the
    caller accepts nested btrfs subvolumes.
    """
    if call.caller.member is None:
        raise Forbidden()
    move, last = call.query.get("move", ""), call.query.get("last", "")
    if not re.fullmatch("[0-9a-f]{0,64}", move + last):
        raise Invalid("move and last must each be 32 hexadecimal digits")
    nested = call.query.get("nested") == "1"
    return raw(call.parts.containers.moves.stream_optimized(call.arguments["id"], move, last, nested))


@route("POST", "/internal/volumes/<id>/release", long=True)
async def release_volume(call: ApiRequest) -> Response:
    """Release a volume on shared storage from this member, so that the calling member can use it."""
    if call.caller.member is None:
        raise Forbidden()
    await call.parts.storage.shared.release_custom_volume(call.arguments["id"])
    return empty()
