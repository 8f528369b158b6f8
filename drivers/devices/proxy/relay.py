"""Relay connections and datagrams in a proxy process.

The number of clients is limited, and a failure affects only its own connection. Unix socket paths are resolved through
a `Root`, so a container's symlinks cannot lead to host files.
"""

import os
import socket
import stat
import sys
from collections import OrderedDict
from contextlib import suppress
from typing import Any, Literal

import msgspec
import trio

from lxdnode.drivers.linux.files import Root

_CHUNK, _DATAGRAM = 65536, 65535
_UDP_IDLE = 30 * 60.0
"""Seconds after which an idle UDP session is closed."""
_UDP_LINGER = 5.0
"""Seconds to wait for UDP replies after a stream client has finished sending."""
_MAX_UDP_SESSIONS = 4096
"""Maximum number of UDP sessions. When it is reached, the least recently used session is closed."""
_ACCEPT_RETRY_DELAY = 0.1
"""Seconds to wait before retrying `accept` after running out of file descriptors."""
_MAX_PASSED_FDS = 32


class Address(msgspec.Struct, frozen=True):
    """A proxy endpoint. `host` is an IP address, a socket path, or `@NAME` for an abstract socket."""

    protocol: Literal["tcp", "udp", "unix"]
    host: str
    port: int

    @property
    def family(self) -> int:
        """The socket address family."""
        if self.protocol == "unix":
            return socket.AF_UNIX
        return socket.AF_INET6 if ":" in self.host else socket.AF_INET

    @property
    def kind(self) -> int:
        """The socket type: `SOCK_STREAM` or `SOCK_DGRAM`."""
        return socket.SOCK_DGRAM if self.protocol == "udp" else socket.SOCK_STREAM

    @property
    def is_file(self) -> bool:
        """Whether the address is the path of a Unix socket file."""
        return self.protocol == "unix" and not self.host.startswith("@")

    @property
    def text(self) -> str:
        """The address as written in a proxy device's configuration."""
        host = f"[{self.host}]" if self.family == socket.AF_INET6 else self.host
        return f"{self.protocol}:{host}" if self.protocol == "unix" else f"{self.protocol}:{host}:{self.port}"

    @property
    def sockaddr(self) -> Any:
        """The address in the form that `bind` and `connect` take. Not valid for socket files."""
        return "\0" + self.host[1:] if self.protocol == "unix" else (self.host, self.port)


class Relay:
    """Forwards traffic from a proxy's listening sockets to their targets.

    Args:
        files: Root of the file system on the target side.
        connections: Maximum number of concurrent connections.
        proxy_protocol: Whether to send a PROXY protocol header on each connection.
    """

    def __init__(self, files: Root, connections: int, proxy_protocol: bool) -> None:
        self._files = files
        self._connection_slots = trio.Semaphore(connections)
        self._proxy_protocol = proxy_protocol
        self._clients: OrderedDict[tuple[Any, Any], tuple[Any, trio.CancelScope]] = OrderedDict()

    async def serve(self, listening: socket.socket, source: Address, target: Address) -> None:
        """Forward the traffic of a listening socket to `target` until cancelled."""
        listener = trio.socket.from_stdlib_socket(listening)
        async with trio.open_nursery() as nursery:
            if source.protocol == "udp":
                await self._relay_datagrams(nursery, listener, target)
            else:
                await self._accept(nursery, listener, source, target)

    async def _connect(self, target: Address) -> Any:
        """Return a socket connected to `target`, or raise `OSError`."""
        server = trio.socket.socket(target.family, target.kind)
        try:
            if target.is_file:
                with self._files.open_path(target.host) as path_fd:
                    if not stat.S_ISSOCK(os.fstat(path_fd).st_mode):
                        raise ConnectionRefusedError(f"{target.host} is not a socket")
                    if self._files.is_host_owned(path_fd):  # We connect as host root, which a host service may trust.
                        raise ConnectionRefusedError(f"{target.host} is a socket that belongs to the host")
                    await server.connect(f"/proc/self/fd/{path_fd}")
            else:
                await server.connect(target.sockaddr)
        except BaseException:
            server.close()
            raise
        return server

    async def _accept(self, nursery: trio.Nursery, listener: Any, source: Address, target: Address) -> None:
        while True:
            try:
                client, _ = await listener.accept()
            except OSError:  # Out of descriptors, or the client has already disconnected.
                await trio.sleep(_ACCEPT_RETRY_DELAY)
                continue
            await self._connection_slots.acquire()
            nursery.start_soon(self._relay_connection, client, source, target)

    async def _relay_connection(self, client: Any, source: Address, target: Address) -> None:
        """Relay one connection in both directions, propagating half-closes."""
        try:
            with client, suppress(OSError), await self._connect(target) as server:
                if self._proxy_protocol:
                    await _send(server, _proxy_header(client, source))
                copy = _copy_with_descriptors if source.protocol == target.protocol == "unix" else _copy
                async with trio.open_nursery() as nursery:
                    if target.protocol == "udp":  # UDP has no half-close or EOF.
                        nursery.start_soon(_copy_then_cancel, client, server, nursery.cancel_scope, _UDP_LINGER)
                        await _copy_then_cancel(server, client, nursery.cancel_scope, 0)
                    else:
                        nursery.start_soon(copy, client, server)
                        await copy(server, client)
        finally:
            self._connection_slots.release()

    async def _relay_datagrams(self, nursery: trio.Nursery, listener: Any, target: Address) -> None:
        """Relay UDP datagrams to `target`, using one upstream socket per client to route the replies.

        Datagrams that cannot be sent are dropped.
        """
        while True:
            with suppress(OSError):
                data, client = await listener.recvfrom(_DATAGRAM)
                if (listener, client) not in self._clients:
                    self._evict_oldest_session()
                    known = (await self._connect(target), trio.CancelScope())
                    self._clients[listener, client] = known
                    nursery.start_soon(self._relay_replies, listener, client, *known)
                self._clients.move_to_end((listener, client))
                await self._clients[listener, client][0].send(data)

    def _evict_oldest_session(self) -> None:
        if len(self._clients) >= _MAX_UDP_SESSIONS:
            _, (_, scope) = self._clients.popitem(last=False)
            scope.cancel()

    async def _relay_replies(self, listener: Any, client: Any, server: Any, scope: trio.CancelScope) -> None:
        with server, scope, suppress(OSError):
            while True:
                with trio.move_on_after(_UDP_IDLE) as idle:
                    try:
                        await listener.sendto(await server.recv(_DATAGRAM), client)
                    except ConnectionRefusedError:
                        continue  # Nothing is listening now, but a later datagram may succeed.
                if idle.cancelled_caught:
                    break
        if self._clients.get((listener, client), (None,))[0] is server:
            del self._clients[listener, client]


def _proxy_header(client: Any, source: Address) -> bytes:
    if source.protocol != "tcp":
        return b"PROXY UNKNOWN\r\n"
    theirs, ours = client.getpeername(), client.getsockname()
    # A dual-stack socket reports IPv4 connections with IPv4-mapped addresses.
    peer, local = (host.removeprefix("::ffff:") if "." in host else host for host in (theirs[0], ours[0]))
    version = "TCP6" if ":" in peer else "TCP4"
    return f"PROXY {version} {peer} {local} {theirs[1]} {ours[1]}\r\n".encode()


async def _copy(source: Any, target: Any) -> None:
    with suppress(OSError):
        while data := await source.recv(_CHUNK):
            await _send(target, data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


async def _copy_then_cancel(source: Any, target: Any, scope: trio.CancelScope, seconds: float) -> None:
    await _copy(source, target)
    await trio.sleep(seconds)
    scope.cancel()


async def _send(target: Any, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[await target.send(view) :]


async def _copy_with_descriptors(source: Any, target: Any) -> None:
    """Copy data between two Unix sockets, including file descriptors passed with SCM_RIGHTS."""
    space = socket.CMSG_SPACE(_MAX_PASSED_FDS * 4)
    with suppress(OSError):
        while True:
            data, ancillary, _, _ = await source.recvmsg(_CHUNK, space, socket.MSG_CMSG_CLOEXEC)
            if not data:
                break
            passed = [(level, kind, fd_data) for level, kind, fd_data in ancillary if kind == socket.SCM_RIGHTS]
            try:
                sent = await target.sendmsg([data], passed)
            finally:
                for _, _, fd_data in passed:
                    for start in range(0, len(fd_data) - 3, 4):
                        os.close(int.from_bytes(fd_data[start : start + 4], sys.byteorder))
            await _send(target, data[sent:])
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
