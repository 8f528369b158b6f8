"""Connect a client to the screen of a virtual machine over websockets (API extension `console_vga_type`)."""

from contextlib import suppress

import trio

from lxdnode.node.http.operation_websockets import CONTROL, OperationWebsockets, Socket, receive_into
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.operations.operations import Operation

PROTOCOLS = {"vga": "spice", "vnc": "vnc"}
"""The protocol for each console type. LXD's clients start a SPICE viewer, and the web UI speaks VNC."""
_MAX_CHANNELS = 32
"""Connections per session. SPICE opens one for each of its channels, all with the same secret."""


class DisplaySession:
    """One client's session with the screen of a virtual machine on this member."""

    def __init__(self, live: InstanceHandle, console_type: str, *, force: bool) -> None:
        self._force = force
        self._live = live
        self._protocol = PROTOCOLS[console_type]
        self.sockets = OperationWebsockets(("0", CONTROL), max_uses=_MAX_CHANNELS)

    async def run(self, _operation: Operation) -> None:
        """Relay each data websocket to the screen, until the control websocket closes or the machine stops."""
        (control,) = await self.sockets.join(CONTROL)
        async with (
            self._live.console_clients.register(self._protocol, force=self._force) as until_takeover,
            trio.open_nursery() as nursery,
        ):

            async def end_with_machine() -> None:
                await self._live.ended.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(end_with_machine)
            for number in range(_MAX_CHANNELS):
                nursery.start_soon(self._relay, number)
            with until_takeover, suppress(trio.EndOfChannel):
                while True:
                    await control.receive()
            nursery.cancel_scope.cancel()

    async def _relay(self, number: int) -> None:
        socket = await self.sockets.get("0", number)
        async with await self._live.connect_display(self._protocol) as screen, trio.open_nursery() as nursery:
            nursery.start_soon(_send, screen, socket)
            await receive_into(socket, screen.send_all)
            nursery.cancel_scope.cancel()


async def _send(screen: trio.abc.ReceiveStream, socket: Socket) -> None:
    with suppress(trio.BrokenResourceError):
        async for data in screen:
            await socket.send(bytes(data))
    with suppress(trio.BrokenResourceError):
        await socket.close()
