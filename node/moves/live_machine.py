"""Transfer a running virtual machine to another member (doc/virtual-machines.md, "Live migration").

The first pass of the move brings the files, without the content of writable disks, and starts a waiting machine on the
target. The two hypervisors then exchange disks and memory through websockets. The source asks for the final pass, in
which the target commits, only when its guest is paused for good. It resumes the guest only if it has not asked yet, or
has rolled the move back.
"""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import structlog
import trio

from lxdnode.drivers.devices.disk import is_root
from lxdnode.node.errors import NodeError
from lxdnode.node.http.operation_websockets import Socket, receive_into, send_from
from lxdnode.node.instances.driver.interface import MachineDescription
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.members.peers import Peers
from lxdnode.node.migration_protocol.dial import open_member_websocket
from lxdnode.node.moves.volumes import Carried
from lxdnode.node.records.instances import Expanded
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)
_MESSAGE_SIZE = 256 << 10


def mirrored_volumes(view: View, instance: Expanded, machine: MachineDescription, carried: Carried) -> dict[str, int]:
    """Return the sizes in bytes of a machine's writable disks, by the ID of their custom volume or "" for the root.

    Raises:
        NodeError: A disk does not move along, so that mirroring it would overwrite other data on the target.
    """
    moving = {group[-1].id for group in carried}
    ids = {disk.device: disk.volume for disk in disks.of_instance(view, instance)}
    sizes = {}
    for name, size in machine.disks.items():
        if is_root(instance.devices.get(name, {})):
            sizes[""] = size
        elif (id := ids.get(name)) and id in moving:
            sizes[id] = size
        else:
            raise NodeError(
                f'Cannot live-migrate "{instance.name}": its disk "{name}" does not move with it. Use --stateless'
            )
    return sizes


@asynccontextmanager
async def channels(peers: Peers, target: int, id: str, move: str) -> AsyncIterator[Callable[[str], socket.socket]]:
    """Yield a function that opens a socket to a named data channel of the virtual machine on a live move's target.

    The sockets work until the block ends.

    A lost connection only closes its socket, because nothing may interrupt the block while the target commits.
    """

    async def forward(channel: str, ours: socket.socket) -> None:
        path = f"/internal/containers/{id}/machine?move={move}&channel={channel}"
        try:
            async with (
                trio.SocketStream(trio.socket.from_stdlib_socket(ours)) as stream,
                peers.connected(target) as connection,
                open_member_websocket(connection, path) as websocket,
            ):
                await relay(stream, websocket)
        except NodeError as error:
            logger.warning("connection of a live migration failed", id=id, channel=channel, error=str(error))

    def connect(channel: str) -> socket.socket:
        ours, theirs = socket.socketpair()
        nursery.start_soon(forward, channel, ours)
        return theirs

    with unwrap_exception_groups():
        async with trio.open_nursery() as nursery:
            yield connect
            nursery.cancel_scope.cancel()


async def relay(stream: trio.SocketStream, websocket: Socket) -> None:
    """Copy data in both directions until the other member ends its stream or disconnects."""

    async def send() -> None:
        with suppress(trio.BrokenResourceError):
            await send_from(stream.receive_some, websocket, _MESSAGE_SIZE)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        await receive_into(websocket, stream.send_all)
        nursery.cancel_scope.cancel()
