"""/internal/containers/ID, /internal/volumes/ID: what members ask of each other while a container or a volume moves.
Only members may ask."""

import re

from quart.wrappers import Response

from lxdnode.api.request import Call
from lxdnode.api.responses import empty, raw
from lxdnode.api.route import route
from lxdnode.node.containers.moves.receiving import Handover
from lxdnode.node.errors import Forbidden, Invalid


@route("POST", "/internal/containers/<id>/receive", long=True, body=Handover)
async def receive_container(call: Call) -> Response:
    """Fetches a container from the asking member and takes it over; answers when that is done."""
    if call.caller.member is None:
        raise Forbidden()
    await call.parts.containers.moves.receive(call.arguments["id"], await call.json(Handover))
    return empty()


@route("GET", "/internal/containers/<id>/volume")
async def send_volume(call: Call) -> Response:
    """The volume of a container that moves away, or of its snapshot `snapshot`, as a stream."""
    if call.caller.member is None:
        raise Forbidden()
    return raw(call.parts.containers.moves.volume(call.arguments["id"], call.query.get("snapshot", "")))


@route("GET", "/internal/containers/<id>/files", websocket=True)
async def send_files(call: Call) -> None:
    """The volume of a container that runs while it moves away, by rsync, which sends what differs. `last=1`: it stands
    still now."""
    if call.caller.member is None:
        raise Forbidden()
    await call.socket.accept()
    await call.parts.containers.moves.send_files(call.arguments["id"], call.socket, call.query.get("last") == "1")


@route("GET", "/internal/containers/<id>/volumes")
async def send_volumes(call: Call) -> Response:
    """The volumes of a container that moves away and of its snapshots in one stream, from a pool on btrfs or ZFS.
    `move` names this move, `last` the one of which the asking member has kept what was sent. `nested=1`: it
    takes subvolumes of btrfs in these volumes."""
    if call.caller.member is None:
        raise Forbidden()
    move, last = call.query.get("move", ""), call.query.get("last", "")
    if not re.fullmatch("[0-9a-f]{0,64}", move + last):
        raise Invalid("move and last are words of 32 hexadecimal digits")
    nested = call.query.get("nested") == "1"
    return raw(call.parts.containers.moves.volumes(call.arguments["id"], move, last, nested))


@route("POST", "/internal/volumes/<id>/release", long=True)
async def release_volume(call: Call) -> Response:
    """Takes a volume that all members see out of use here, so that the asking one can have it."""
    if call.caller.member is None:
        raise Forbidden()
    await call.parts.storage.shared.give_up(call.arguments["id"])
    return empty()
