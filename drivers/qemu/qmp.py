"""A client for the QEMU Machine Protocol (docs/interop/qmp-spec in QEMU). QEMU's own client needs asyncio."""

import secrets
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import sockets

_TIMEOUT = 120.0
"""Seconds for a command. Some flush the guest's disks."""
_MAX_MESSAGE = 1 << 20
_MAX_QUEUED_EVENTS = 256
_GONE = "QEMU has exited"


class CommandFailed(DriverError):
    """QEMU has rejected a command. `kind` is its error class, such as `DeviceNotFound`."""

    def __init__(self, command: str, error: Mapping[str, str]) -> None:
        super().__init__(f"QEMU failed to run {command}: {error.get('desc')}")
        self.kind = error.get("class", "")


class Event(msgspec.Struct, frozen=True):
    """An event from QEMU, such as `STOP`."""

    name: str
    data: dict[str, Any]


class _Message(msgspec.Struct):
    id: str = ""
    result: Any = msgspec.field(name="return", default=None)
    error: dict[str, str] | None = None
    event: str = ""
    data: dict[str, Any] = {}


@dataclass(frozen=True)
class Events:
    """A subscription to events."""

    _messages: trio.MemoryReceiveChannel[_Message]

    async def next(self) -> Event:
        """Wait for the next event. Raises DriverError if QEMU has exited."""
        message = await _receive(self._messages)
        return Event(message.event, message.data)


class Monitor:
    """The connection to the monitor socket at `path`, which lasts until QEMU exits. Tasks can share it.

    Attributes:
        is_paused: Whether the guest's CPUs are stopped. It is reliable once a command has returned.
        is_powered_off: Whether the guest has shut down. QEMU also exits with status 0 after a SIGTERM.
    """

    def __init__(self, path: Path) -> None:
        self.is_paused = False
        self.is_powered_off = False
        self._stream: trio.SocketStream | None = None
        self._connected = trio.Event()
        self._sending = trio.Lock()
        self._subscribers: dict[trio.MemorySendChannel[_Message], tuple[str, ...]] = {}
        """The event names or the command ID that each channel waits for."""
        trio.lowlevel.spawn_system_task(self._run, path)  # Machines are also found and stopped without a nursery.

    async def execute(self, command: str, arguments: Mapping[str, Any] | None = None, *, fd: int | None = None) -> Any:
        """Run a command and return its result.

        Args:
            fd: A descriptor for `getfd` or `add-fd`. The caller closes its copy.

        Raises:
            CommandFailed: QEMU has rejected the command.
            DriverError: QEMU has exited or does not respond.
        """
        id = secrets.token_hex(8)  # QEMU may still answer a command of the previous daemon process.
        request = msgspec.json.encode({"execute": command, "arguments": dict(arguments or {}), "id": id})
        with trio.move_on_after(scaled_timeout(_TIMEOUT)), self._subscribe(id) as replies:
            await self._connected.wait()
            async with self._sending:  # Until the reply, because QEMU keeps only the latest descriptor.
                await self._send(request, fd)
                reply = await _receive(replies)
            if reply.error is not None:
                raise CommandFailed(command, reply.error)
            return reply.result
        raise DriverError(f"QEMU does not respond to {command}. Check the storage pool, or stop the VM with --force")

    async def pass_socket(self, name: str, connection: socket.socket) -> None:
        """Hand a socket over to QEMU under a name, and close it here. Raises like `execute`."""
        with connection:
            await self.execute("getfd", {"fdname": name}, fd=connection.fileno())

    async def node_sizes(self) -> dict[str, int]:
        """Return the size in bytes of each block node, by name. Raises like `execute`."""
        nodes = await self.execute("query-named-block-nodes", {"flat": True})
        return {node["node-name"]: node["image"]["virtual-size"] for node in nodes}

    @contextmanager
    def events(self, *names: str) -> Iterator[Events]:
        """Collect the named events during the block."""
        with self._subscribe(*names) as messages:
            yield Events(messages)

    @contextmanager
    def _subscribe(self, *keys: str) -> Iterator[trio.MemoryReceiveChannel[_Message]]:
        send, receive = trio.open_memory_channel[_Message](_MAX_QUEUED_EVENTS)
        if self._connected.is_set() and self._stream is None:
            send.close()
        self._subscribers[send] = keys
        try:
            yield receive
        finally:
            del self._subscribers[send]

    async def _send(self, request: bytes, fd: int | None) -> None:
        if self._stream is None:
            raise DriverError(_GONE)
        rights = [] if fd is None else [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))]
        try:
            await self._stream.socket.sendmsg([request], rights)  # A Unix socket takes so few bytes all at once.
        except (OSError, trio.ClosedResourceError):
            raise DriverError(_GONE) from None

    async def _run(self, path: Path) -> None:
        try:
            with suppress(OSError, trio.BrokenResourceError, ValueError, msgspec.DecodeError, RecursionError):
                async with await sockets.connect(path) as stream:
                    await stream.send_all(b'{"execute":"qmp_capabilities"}{"execute":"query-status","id":"status"}')
                    self._stream = stream
                    self._connected.set()
                    await self._read(stream)
        finally:
            self._stream = None
            self._connected.set()
            for subscriber in self._subscribers:
                subscriber.close()

    async def _read(self, stream: trio.SocketStream) -> None:
        rest = b""
        while len(rest) < _MAX_MESSAGE and (received := await stream.receive_some()):
            *lines, rest = (rest + received).split(b"\n")
            for line in lines:
                self._dispatch(msgspec.json.decode(line, type=_Message))

    def _dispatch(self, message: _Message) -> None:
        if message.event in ("STOP", "RESUME"):
            self.is_paused = message.event == "STOP"
        elif message.event == "SHUTDOWN":
            self.is_powered_off = bool(message.data.get("guest"))
        elif message.id == "status" and isinstance(message.result, dict):
            self.is_paused = not message.result.get("running")
        for subscriber, keys in self._subscribers.items():
            if (message.event or message.id) in keys:
                with suppress(trio.WouldBlock):  # A guest can cause any number of events.
                    subscriber.send_nowait(message)


async def _receive(messages: trio.MemoryReceiveChannel[_Message]) -> _Message:
    try:
        return await messages.receive()
    except trio.EndOfChannel:
        raise DriverError(_GONE) from None
