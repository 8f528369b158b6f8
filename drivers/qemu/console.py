"""The serial console of a virtual machine with its log, and connections to the graphical console."""

import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers import console_log
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.qemu import host
from lxdnode.drivers.qemu.machine import Machine

_BATCH_TIME = 0.02
"""Seconds between reads of a busy console. QEMU sends each byte by itself, which would occupy the event loop."""
_SEND_BUFFER = 8 << 20
"""Each such byte takes almost a kilobyte of the socket's buffer, and Linux drops output when the port stays busy."""
_SO_SNDBUFFORCE = 32
_CLIENT_TIMEOUT = 5.0
"""Seconds for which a client that does not read may stall the guest, before it is detached."""


@dataclass(frozen=True)
class Attachment:
    """A client's streams from and to the serial port."""

    output: trio.abc.ReceiveStream
    input: trio.abc.SendStream


class SerialConsole:
    """Copies a serial port's output to the log and to the attached client. QEMU drops it while the daemon is down."""

    def __init__(self, machine: Machine, log: Path) -> None:
        self._machine = machine
        self._log = log
        self._port: trio.SocketStream | None = None
        self._client: trio.SocketStream | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Copy the output until QEMU exits."""
        with suppress(DriverError):  # QEMU has exited.
            self._port = await _add_client(self._machine, "console", _SEND_BUFFER)
        await self._copy(b"")
        task_status.started()
        if self._port:
            with self._port.socket, suppress(trio.BrokenResourceError):
                async for output in self._port:
                    await self._copy(output)
                    await trio.sleep(_BATCH_TIME)
            self._port = None

    async def _copy(self, output: bytes | bytearray) -> None:
        with suppress(OSError):  # A full disk must not stop the guest.
            console_log.append(self._log, output)
        if client := self._client:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                with trio.move_on_after(_CLIENT_TIMEOUT):
                    await client.send_all(output)
                    return
                await client.aclose()

    @asynccontextmanager
    async def attach(self) -> AsyncIterator[Attachment]:
        """Attach a client during the block. Raises DriverError if there is one already."""
        if self._port is None:
            raise DriverError("Instance is not running")
        if self._client:
            raise DriverError("The console is already in use. Detach the other client first")
        ours, theirs = trio.socket.socketpair()
        with ours, theirs, self._port.socket.dup() as keyboard:
            self._client = trio.SocketStream(ours)
            try:
                yield Attachment(trio.SocketStream(theirs), trio.SocketStream(keyboard))
            finally:
                self._client = None


async def connect_display(machine: Machine, protocol: str) -> trio.SocketStream:
    """Open a connection to the machine's screen, with the protocol `spice` or `vnc`. Raises DriverError."""
    if protocol == "spice" and not host.has_spice():
        raise InvalidSetting("QEMU lacks SPICE on this host. Install qemu-system-modules-spice, and restart the VM")
    return await _add_client(machine, protocol)


async def _add_client(machine: Machine, protocol: str, send_buffer: int = 0) -> trio.SocketStream:
    """Connect to a display or a character device. `send_buffer` is for QEMU's end, in bytes."""
    ours, theirs = socket.socketpair()
    if send_buffer:
        with suppress(PermissionError):  # The daemon runs in a container.
            theirs.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, send_buffer)
    name = f"client-{secrets.token_hex(4)}"
    with ours, theirs:
        await machine.monitor.execute("getfd", {"fdname": name}, fd=theirs.fileno())
        await machine.monitor.execute("add_client", {"protocol": protocol, "fdname": name, "skipauth": True})
        return trio.SocketStream(trio.socket.from_stdlib_socket(ours.dup()))
