"""Attach a client to an instance's console over websockets, and access the console log (API extension `console`)."""

from contextlib import ExitStack, suppress

import trio

from lxdnode.drivers import console_log
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http.operation_websockets import (
    CONTROL,
    MALFORMED_MESSAGE_ERRORS,
    OperationWebsockets,
    Socket,
    parse_control_message,
    receive_into,
    send_from,
)
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.sessions.display import PROTOCOLS, DisplaySession
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import Expanded

_OUTPUT_TIMEOUT = 10.0
"""Seconds that a request waits for output. The next request finds an instance that has moved."""


class ConsoleSession:
    """One client's console session with an instance on this member."""

    def __init__(self, live: InstanceHandle, width: int, height: int, *, force: bool) -> None:
        self._force = force
        self._size = width, height
        self._live = live
        self.sockets = OperationWebsockets(("0", CONTROL))

    async def run(self, _operation: Operation) -> None:
        """Relay between the client and the console until the control websocket closes or the instance exits."""
        terminal, control = await self.sockets.join("0", CONTROL)
        async with (
            self._live.console_clients.register("console", force=self._force) as until_takeover,
            self._live.attach_console() as opened,
        ):
            await self._resize(*self._size)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive_into, terminal, opened.input.send_all)
                nursery.start_soon(self._forward_output, opened.output, terminal, nursery.cancel_scope)
                nursery.start_soon(self._wait_for_exit, nursery.cancel_scope)
                with until_takeover:
                    await self._handle_control(control)
                nursery.cancel_scope.cancel()
        for socket in (terminal, control):
            with suppress(trio.BrokenResourceError):
                await socket.close()

    async def _forward_output(self, output: trio.abc.ReceiveStream, terminal: Socket, scope: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError):
            await send_from(output.receive_some, terminal)
        scope.cancel()

    async def _wait_for_exit(self, scope: trio.CancelScope) -> None:
        """Wait for the instance to exit, then end the console session.

        The PTY does not signal the exit, because a helper process keeps it open.
        """
        await self._live.ended.wait()
        scope.cancel()

    async def _handle_control(self, control: Socket) -> None:
        """Handle window resize messages until the client closes the control websocket.

        Malformed messages are ignored.
        """
        with suppress(trio.EndOfChannel):
            while True:
                with suppress(*MALFORMED_MESSAGE_ERRORS):
                    message = parse_control_message(await control.receive())
                    if message["command"] == "window-resize":
                        await self._resize(int(message["args"]["width"]), int(message["args"]["height"]))

    async def _resize(self, width: int, height: int) -> None:
        await self._live.resize_console(width, height)


def new_session(
    runner: Runner, instance: Expanded, console_type: str, width: int, height: int, *, force: bool
) -> ConsoleSession | DisplaySession:
    """Return a session with a running instance's text console or screen, or raise Invalid."""
    if console_type not in ("", "console", *PROTOCOLS):
        raise Invalid(f'Unknown console type "{console_type}"')
    if console_type in PROTOCOLS and instance.type == CONTAINER:
        raise Invalid("VGA console is only supported by virtual machines")
    live = runner.live(instance.id)
    if live is None or not live.running.alive:
        raise Invalid("Instance is not running")
    if live.is_frozen:
        raise Invalid(with_remedy("Instance is frozen", 'Resume it with "lxd-node start" first'))
    if console_type in PROTOCOLS:
        return DisplaySession(live, console_type, force=force)
    return ConsoleSession(live, width, height, force=force)


async def read_log(runner: Runner, instance: Expanded) -> bytes:
    """Return the last 128 KiB of an instance's console log. The instance does not need to be running.

    Raises:
        NodeError: The instance has never run.
    """
    try:
        return await trio.to_thread.run_sync(console_log.read, runner.paths(instance.qualified_name).console)
    except FileNotFoundError:
        raise NodeError(f"{instance.qualified_name} has no console log yet. Start the instance to create one") from None


async def read_output(runner: Runner, instance: Expanded, cursor: str, *, wait: bool) -> tuple[str, str]:
    """Return the next text of the console log and its cursor (see `console_log.read_after`).

    Args:
        wait: If there is no text yet, wait for it for some seconds.
    """
    file = runner.paths(instance.qualified_name).console
    text, cursor = await trio.to_thread.run_sync(console_log.read_after, file, cursor)
    if text or not wait:
        return text, cursor
    watching = ExitStack()
    try:
        watch = watching.enter_context(DirectoryWatch(writes=True))
        with trio.move_on_after(_OUTPUT_TIMEOUT):
            while True:
                watch.add([file])
                text, cursor = await trio.to_thread.run_sync(console_log.read_after, file, cursor)
                if text:
                    break
                await watch.wait()
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(watching.close)  # The kernel takes milliseconds for this.
    return text, cursor


async def clear_log(runner: Runner, instance: Expanded) -> None:
    """Truncate an instance's console log.

    Raises:
        DriverError: The log is not a regular file.
        NodeError: The log does not exist.
    """
    try:
        await trio.to_thread.run_sync(console_log.clear, runner.paths(instance.qualified_name).console)
    except FileNotFoundError:
        raise NodeError(f"{instance.qualified_name} has no console log yet. Start the instance to create one") from None
