"""Run commands through a guest's agent, which has a variant of LXD's exec API."""

import math
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Annotated

import msgspec
import trio
from trio_websocket import ConnectionClosed, HandshakeError, WebSocketConnection

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.errors import CommandRefused, NodeError
from lxdnode.node.http import websocket_client
from lxdnode.node.http.operation_websockets import CONTROL, END
from lxdnode.node.instances.driver.instance import Command, ExecSpec
from lxdnode.node.instances.qemu.guest.agent import MAX_ERROR_LENGTH, TIMEOUT, Agent, exchange, metadata, time_limit
from lxdnode.node.machinery.trio_util import unwrap_exception_groups

_MAX_MESSAGE_BYTES = 1 << 20
_MAX_CONTROL_MESSAGES = 64
_FINISHED = 200
"""The lowest status code of a finished operation."""
_Token = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f-]{1,128}\Z")]


class _Details(msgspec.Struct):
    fds: dict[str, _Token] = {}
    status: Annotated[int, msgspec.Meta(ge=-1, lt=2**32)] = msgspec.field(name="return", default=-1)


class _Operation(msgspec.Struct):
    id: _Token
    status_code: int
    metadata: _Details
    err: str = ""


class _Stream:
    """A standard stream or the terminal of a command. A text message marks the end in each direction."""

    def __init__(self, websocket: WebSocketConnection) -> None:
        self._websocket = websocket
        self._rest = b""
        self._has_ended = False

    async def receive_some(self, max_bytes: int = 65536) -> bytes:
        while not self._rest and not self._has_ended:
            message: str | bytes = END
            with suppress(ConnectionClosed):
                message = await self._websocket.get_message()
            if isinstance(message, str):
                self._has_ended = True
                await self.aclose()  # The agent waits for both directions of a terminal.
            else:
                self._rest = bytes(message)
        data = self._rest[:max_bytes]
        self._rest = self._rest[max_bytes:]
        return data

    async def send_all(self, data: bytes) -> None:
        try:
            await self._websocket.send_message(data)
        except ConnectionClosed:
            raise trio.BrokenResourceError("the command has exited") from None

    async def aclose(self) -> None:
        with suppress(ConnectionClosed), trio.move_on_after(scaled_timeout(TIMEOUT) if self._has_ended else math.inf):
            await self._websocket.send_message(END)

    async def discard(self) -> None:
        """Read the stream to its end."""
        while await self.receive_some():
            continue


class _AgentCommand:
    """Implements `Command`. `scope` is cancelled if the agent does not end a command that was killed."""

    def __init__(
        self, requests: trio.abc.Stream, url: str, sockets: Mapping[str, WebSocketConnection], scope: trio.CancelScope
    ) -> None:
        self.input = _Stream(sockets["0"])
        self.outputs = [_Stream(sockets[name]) for name in "12" if name in sockets] or [self.input]
        self._requests = requests
        self._url = url
        self._control = sockets[CONTROL]
        self._scope = scope
        self._queue, self._queued = trio.open_memory_channel[object](_MAX_CONTROL_MESSAGES)

    async def wait(self) -> int:
        with suppress(ConnectionClosed):  # The agent sends nothing, and closes this when the process has exited.
            await self._control.get_message()
        delay = 0.01
        while (operation := await self._operation()).status_code < _FINISHED:
            # It is still sending output. lxd-agent 5.0 cannot be asked to wait, and forgets the result after 5 seconds.
            await trio.sleep(delay)
            delay = min(2 * delay, 0.5)
        if operation.metadata.status < 0 and operation.err:
            raise CommandRefused(f"The VM agent cannot run the command: {operation.err[:MAX_ERROR_LENGTH]}")
        return operation.metadata.status

    def signal(self, number: int) -> None:
        if number == signal.SIGKILL:
            self._scope.deadline = min(self._scope.deadline, trio.current_time() + scaled_timeout(TIMEOUT))
        if number in signal.valid_signals():
            with suppress(trio.WouldBlock):
                self._queue.send_nowait({"command": "signal", "signal": int(number)})

    async def resize(self, width: int, height: int) -> None:
        with suppress(trio.WouldBlock):
            self._queue.send_nowait({"command": "window-resize", "args": {"width": str(width), "height": str(height)}})

    async def send_control_messages(self) -> None:
        """Send the queued signals and window sizes until the command exits."""
        with suppress(ConnectionClosed):
            async for message in self._queued:
                await self._control.send_message(msgspec.json.encode(message).decode())

    async def _operation(self) -> _Operation:
        return metadata(await exchange(self._requests, "GET", self._url), _Operation)


@asynccontextmanager
async def run(agent: Agent, spec: ExecSpec) -> AsyncIterator[Command]:
    """Run a command during the block. The agent kills it if the block ends first. Raises NodeError."""
    names = (CONTROL, "0") if spec.streams == "terminal" else (CONTROL, "0", "1", "2")
    async with AsyncExitStack() as stack:
        requests = await stack.enter_async_context(await agent.connect())
        # The agent waits only 5 seconds for the websockets. On a busy host, the handshakes can take longer.
        streams = {name: await stack.enter_async_context(await agent.connect()) for name in names}
        operation = metadata(await exchange(requests, "POST", "/1.0/exec", _request(spec)), _Operation)
        url = f"/1.0/operations/{operation.id}"
        try:
            with unwrap_exception_groups(), trio.CancelScope() as killed:
                async with trio.open_nursery() as nursery:
                    sockets = await _upgrade(nursery, streams, url, operation.metadata.fds)
                    command = _AgentCommand(requests, url, sockets, killed)
                    nursery.start_soon(command.send_control_messages)
                    if spec.streams == "null":
                        nursery.start_soon(command.input.aclose)
                        for output in command.outputs:
                            nursery.start_soon(output.discard)
                    yield command
                    nursery.cancel_scope.cancel()
        except HandshakeError:
            raise NodeError("The VM agent refused the command's websockets") from None
        if killed.cancelled_caught:
            raise NodeError("The command was killed, but the VM agent did not report its end")


async def _upgrade(
    nursery: trio.Nursery, streams: Mapping[str, trio.abc.Stream], url: str, secrets: Mapping[str, str]
) -> dict[str, WebSocketConnection]:
    sockets = {}
    with time_limit():
        for name, stream in streams.items():
            resource = f"{url}/websocket?secret={secrets.get(name, '')}"
            sockets[name] = await websocket_client.upgrade(nursery, stream, "agent", resource, _MAX_MESSAGE_BYTES)
    return sockets


def _request(spec: ExecSpec) -> dict[str, object]:
    return {
        "command": spec.command,
        "environment": spec.environment,
        "cwd": spec.directory,
        "user": spec.user,
        "group": spec.group,
        "wait-for-websocket": True,
        "interactive": spec.streams == "terminal",
        "width": spec.width,
        "height": spec.height,
    }
