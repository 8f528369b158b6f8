"""Execute commands in instances (`lxc exec`), with I/O over websockets, recorded to log files or discarded.

This module handles the command's streams, environment and exit status.
"""

import math
import os
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import trio

from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.linux.bulk_pipes import BULK_SIZE
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http.operation_websockets import (
    CHUNK,
    CONTROL,
    MALFORMED_MESSAGE_ERRORS,
    OperationWebsockets,
    Socket,
    parse_control_message,
    receive_into,
    send_from,
)
from lxdnode.node.instances.driver.instance import Command, CommandStream, ExecSpec, Streams
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.machinery.budgets import LOGS, current_account
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.projects import with_project

_INVALID_ID = 2**32 - 1
"""The UID/GID value that the kernel reserves to mean "no ID"."""
_MAX_RECORDED_BYTES = 64 * 2**20
"""Maximum number of bytes recorded per output stream."""
_MAX_CAPTURED_BYTES = 4096
_DRAIN_TIMEOUT = 0.5
"""Seconds to wait for a client to close stderr, which shows that it has read all of it."""
_ERROR_BY_STATUS = {126: "Command not executable", 127: "Command not found"}
"""LXD's error messages for the exit statuses with which a shell reports a command that it could not run."""


@dataclass(frozen=True)
class CommandRequest:
    """A client's request to execute a command in an instance.

    Attributes:
        width: Terminal width, or 0 if not given.
        height: Terminal height, or 0 if not given.
        user: UID inside the instance.
        group: GID inside the instance.
        directory: Working directory. "" means an application's own, or else the home directory for root, and `/`
            for other users.
        url_prefix: The collection under which the client expects the URLs of recorded output.
    """

    command: list[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    interactive: bool = False
    record: bool = False
    width: int = 0
    height: int = 0
    user: int = 0
    group: int = 0
    directory: str = ""
    url_prefix: str = "/1.0/instances"


class ExecSession:
    """One exec session in an instance on this member."""

    def __init__(self, runner: Runner, instance: Expanded, request: CommandRequest) -> None:
        self._runner = runner
        self._instance = instance
        self._request = request
        if not request.command:
            raise Invalid('No command was given: set "command" in the exec request')
        if any(
            "\0" in text
            for text in (*request.command, request.directory, *request.environment, *request.environment.values())
        ):
            raise Invalid("The command, working directory and environment must not contain NUL bytes")
        if not (0 <= request.user < _INVALID_ID and 0 <= request.group < _INVALID_ID):
            raise Invalid(f"The command's user and group must be numbers from 0 to {_INVALID_ID - 1}")
        live = runner.live(instance.id)
        if live is None or not live.running.alive:
            raise Invalid("Instance is not running")
        if live.is_frozen:
            raise Invalid(with_remedy("Instance is frozen", 'Resume it with "lxd-node start" first'))
        self._live = live

    def sockets(self) -> OperationWebsockets:
        """Return the websockets that the client must connect to."""
        return OperationWebsockets(("0", CONTROL) if self._request.interactive else ("0", "1", "2", CONTROL))

    async def run(self, operation: Operation) -> None:
        """Run the command, with or without websockets, and store its exit status in the operation's metadata.

        Raises:
            NodeError: The command was not found or is not executable.
        """
        output: dict[str, Any] = {}
        if operation.sockets is None:
            status, output = await self._run_without_websockets(operation.id)
        elif self._request.interactive:
            status = await self._run_in_terminal(operation.sockets)
        else:
            status = await self._run_with_pipes(operation.sockets)
        operation.update(metadata={"return": status} | output)
        if status in _ERROR_BY_STATUS:
            raise NodeError(_ERROR_BY_STATUS[status])

    async def run_and_capture(self, limit: float = math.inf) -> tuple[int, str]:
        """Run the command without input. Return its exit status, and the end of its output and its errors.

        It is killed if the caller is cancelled, or with NodeError if it writes more than `limit` bytes to a stream.
        """
        kept = bytearray()

        async def keep(output: CommandStream) -> None:
            total = 0
            while data := await output.receive_some():
                total += len(data)
                if total > limit:
                    raise NodeError(f"The command has written more than {limit} bytes")
                kept.extend(data)
                del kept[:-_MAX_CAPTURED_BYTES]

        return await self._run_with_readers(keep, keep, kill=True), kept.decode(errors="replace")

    async def _run_with_readers(self, *readers: Callable[[CommandStream], Awaitable[None]], kill: bool = False) -> int:
        """Run the command without input, with readers for stdout and stderr. `kill` ends it if this is cancelled."""
        async with self._live.exec(await self._spec("pipes")) as command, trio.open_nursery() as streams:
            streams.start_soon(command.input.aclose)
            for read, output in zip(readers, command.outputs, strict=True):
                streams.start_soon(read, output)
            try:
                return await command.wait()
            except BaseException:
                if kill:
                    command.signal(signal.SIGKILL)
                raise

    async def _run_with_pipes(self, sockets: OperationWebsockets) -> int:
        connected = await sockets.join("0", "1", "2")
        async with self._live.exec(await self._spec("pipes")) as command, trio.open_nursery() as helpers:
            helpers.start_soon(_forward_input, connected[0], command.input)
            helpers.start_soon(_handle_control, sockets, command)
            helpers.start_soon(_kill_on_broken_output, sockets, connected[1:], command)
            status = await _forward_outputs(command, connected[1:])
            helpers.cancel_scope.cancel()
        if status in _ERROR_BY_STATUS:
            # Newer lxc clients exit as soon as the operation fails, and would drop the explanation on stderr.
            with trio.move_on_after(_DRAIN_TIMEOUT):
                await connected[2].wait_disconnected()
        return status

    async def _run_in_terminal(self, sockets: OperationWebsockets) -> int:
        (socket,) = await sockets.join("0")
        async with self._live.exec(await self._spec("terminal")) as command, trio.open_nursery() as helpers:
            helpers.start_soon(receive_into, socket, command.input.send_all)
            helpers.start_soon(_handle_control, sockets, command)
            helpers.start_soon(_kill_on_disconnect, socket, command)
            status = await _forward_outputs(command, [socket])
            helpers.cancel_scope.cancel()
        with suppress(trio.BrokenResourceError):
            await socket.close()
        return status

    async def _run_without_websockets(self, operation: str) -> tuple[int, dict[str, Any]]:
        """Run the command without websockets. Return its exit status and the URLs of any recorded output."""
        if not self._request.record:
            async with self._live.exec(await self._spec("null")) as command:
                return await command.wait(), {}
        logs = self._runner.paths(self._instance.qualified_name).logs
        names = [f"exec_{operation}.{stream}" for stream in ("stdout", "stderr")]
        admit = partial(self._runner.log_budget.admit, self._instance.project)
        await admit(len(names) * LOGS.overhead, measure=True)
        status = await self._run_with_readers(*(partial(_record, path=logs / name, admit=admit) for name in names))
        urls = (
            with_project(f"{self._request.url_prefix}/{self._instance.name}/logs/{name}", self._instance.project)
            for name in names
        )
        return status, {"output": {str(number): url for number, url in enumerate(urls, 1)}}

    async def _spec(self, streams: Streams) -> ExecSpec:
        variables = await self._environment()
        return ExecSpec(
            command=self._request.command,
            streams=streams,
            width=self._request.width,
            height=self._request.height,
            environment=variables,
            directory=self._request.directory or self._live.main_process().directory or variables.get("HOME", "/"),
            user=self._request.user,
            group=self._request.group,
        )

    async def _environment(self) -> dict[str, str]:
        """Return the command's environment: defaults, overridden by the instance's variables and then the request's.

        Nothing is inherited from the daemon.
        """
        given = await self._live.environment(self._instance.config, self._request.environment)
        of_root = {} if self._request.user else {"HOME": "/root", "USER": "root"}
        return {"LANG": "C.UTF-8"} | of_root | given


async def _forward_input(socket: Socket, stdin: CommandStream) -> None:
    await receive_into(socket, stdin.send_all)
    await stdin.aclose()


async def _forward_outputs(command: Command, sockets: Sequence[Socket]) -> int:
    """Forward all output of a command, and return its exit status."""
    async with trio.open_nursery() as streams:
        for output, socket in zip(command.outputs, sockets, strict=True):
            streams.start_soon(_forward_output, output, socket)
        return await command.wait()


async def _forward_output(output: CommandStream, socket: Socket) -> None:
    """Forward a command's output to a websocket. After the client disconnects, the output is discarded."""
    try:
        await send_from(output.receive_some, socket, CHUNK if current_account() else BULK_SIZE)
    except trio.BrokenResourceError:
        while await output.receive_some():
            continue


async def _record(output: CommandStream, path: Path, admit: Callable[[int], Awaitable[None]]) -> None:
    """Copy a command's output to a log file.

    The command never gets the file descriptor, because container root could keep it and fill the host's disk.

    Raises:
        NodeError: The output exceeds the size limit, or `admit` refuses the size of a chunk.
    """
    await trio.Path(path).touch(0o600)
    left = _MAX_RECORDED_BYTES
    while data := await output.receive_some():
        left -= len(data)
        if left < 0:
            raise NodeError(f"Cannot record the command's output: it exceeds the limit of {_MAX_RECORDED_BYTES} bytes")
        await admit(len(data))
        await trio.to_thread.run_sync(_append, path, bytes(data))


def _append(path: Path, data: bytes) -> None:
    """Append to a log unless a client has deleted it. An open, deleted file would take space without being counted."""
    with suppress(FileNotFoundError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "wb") as file:
        file.write(data)


async def _handle_control(sockets: OperationWebsockets, command: Command) -> None:
    """Handle signal and window resize messages on the control websocket, ignoring malformed ones.

    The command is killed if the connection breaks, but not if the client closes it cleanly.
    """
    control = await sockets.get(CONTROL)
    with suppress(trio.EndOfChannel):
        while True:
            with suppress(*MALFORMED_MESSAGE_ERRORS):
                await _handle_control_message(parse_control_message(await control.receive()), command)
    if control.is_broken:
        command.signal(signal.SIGKILL)


async def _kill_on_broken_output(sockets: OperationWebsockets, outputs: Sequence[Socket], command: Command) -> None:
    """Kill a command if its output websockets break and the client never connected a control websocket."""
    for output in outputs:
        await output.wait_disconnected()
    if sockets.find(CONTROL) is None and all(output.is_broken for output in outputs):
        command.signal(signal.SIGKILL)


async def _kill_on_disconnect(terminal: Socket, command: Command) -> None:
    """Kill an interactive command when its websocket closes, cleanly or not, since no client can reattach."""
    await terminal.wait_disconnected()
    command.signal(signal.SIGKILL)


async def _handle_control_message(message: Any, command: Command) -> None:
    if message["command"] == "signal":
        command.signal(int(message["signal"]))
    elif message["command"] == "window-resize":
        await command.resize(int(message["args"]["width"]), int(message["args"]["height"]))
