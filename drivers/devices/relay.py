"""What a proxy's process does with connections and datagrams: each has its counterpart on the other side.

Owns how many there may be and that the failure of one is no other's; refuses to listen (`forwarder.py` does). Sockets
that are files are reached through a `Root`: a path that a container sets leads to its own files alone."""

import os
import socket
import stat
import sys
from collections import OrderedDict
from contextlib import suppress
from typing import Any, Literal

import msgspec
import trio

from lxdnode.drivers.runtime.files import Root

_CHUNK, _DATAGRAM = 65536, 65535
_UDP_IDLE = 30 * 60.0
"""Seconds after which a client of udp is forgotten."""
_LAST_ANSWERS = 5.0
"""Seconds for which a server of udp can still answer a connection whose client has said all."""
_MOST_CLIENTS = 4096
"""Of udp, which never say that they have gone: one more, and who was silent for longest is forgotten."""
_PAUSE = 0.1
"""Seconds before the next try to accept, when there are no descriptors left."""
_MOST_DESCRIPTORS = 32


class Address(msgspec.Struct, frozen=True):
    """One end: `host` is an address, or a path, or `@NAME` of an abstract socket."""

    protocol: Literal["tcp", "udp", "unix"]
    host: str
    port: int

    @property
    def family(self) -> int:
        """The address family."""
        if self.protocol == "unix":
            return socket.AF_UNIX
        return socket.AF_INET6 if ":" in self.host else socket.AF_INET

    @property
    def kind(self) -> int:
        """Stream or datagram."""
        return socket.SOCK_DGRAM if self.protocol == "udp" else socket.SOCK_STREAM

    @property
    def is_file(self) -> bool:
        """Whether it is a socket in a file system."""
        return self.protocol == "unix" and not self.host.startswith("@")

    @property
    def shown(self) -> str:
        """As it stands in a device."""
        host = f"[{self.host}]" if self.family == socket.AF_INET6 else self.host
        return f"{self.protocol}:{host}" if self.protocol == "unix" else f"{self.protocol}:{host}:{self.port}"

    @property
    def target(self) -> Any:
        """What `bind` and `connect` take, for all but files."""
        return "\0" + self.host[1:] if self.protocol == "unix" else (self.host, self.port)


class Relay:
    """Serves the sockets of a proxy. `files`: the tree of the side that is connected to; `connections`: most at a time;
    `says_who`: each connection begins with a line of the PROXY protocol."""

    def __init__(self, files: Root, connections: int, says_who: bool) -> None:
        self._files = files
        self._places = trio.Semaphore(connections)
        self._says_who = says_who
        self._clients: OrderedDict[tuple[Any, Any], tuple[Any, trio.CancelScope]] = OrderedDict()

    async def serve(self, listening: socket.socket, source: Address, target: Address) -> None:
        """Leads what comes to a socket to the target, until cancelled."""
        own = trio.socket.from_stdlib_socket(listening)
        async with trio.open_nursery() as nursery:
            if source.protocol == "udp":
                await self._relay_datagrams(nursery, own, target)
            else:
                await self._accept(nursery, own, source, target)

    async def _connect(self, target: Address) -> Any:
        """A socket to the target. OSError."""
        server = trio.socket.socket(target.family, target.kind)
        try:
            if target.is_file:
                with self._files.at(target.host) as found:
                    if not stat.S_ISSOCK(os.fstat(found).st_mode):
                        raise ConnectionRefusedError(f"{target.host} is no socket")
                    if self._files.is_hosts(found):  # We come as root of the host, to whom it may listen.
                        raise ConnectionRefusedError(f"{target.host} is a socket of the host")
                    await server.connect(f"/proc/self/fd/{found}")
            else:
                await server.connect(target.target)
        except BaseException:
            server.close()
            raise
        return server

    async def _accept(self, nursery: trio.Nursery, own: Any, source: Address, target: Address) -> None:
        while True:
            try:
                client, _ = await own.accept()
            except OSError:  # Out of descriptors, or a client that has gone already.
                await trio.sleep(_PAUSE)
                continue
            await self._places.acquire()
            nursery.start_soon(self._join, client, source, target)

    async def _join(self, client: Any, source: Address, target: Address) -> None:
        """Both directions of one connection; a half that ends is ended on the other side."""
        try:
            with client, suppress(OSError), await self._connect(target) as server:
                if self._says_who:
                    await _send(server, _introduction(client, source))
                copy = _copy_with_descriptors if source.protocol == target.protocol == "unix" else _copy
                async with trio.open_nursery() as nursery:
                    if target.protocol == "udp":  # It has no halves, and never says that it has ended.
                        nursery.start_soon(_copy_and_end, client, server, nursery.cancel_scope, _LAST_ANSWERS)
                        await _copy_and_end(server, client, nursery.cancel_scope, 0)
                    else:
                        nursery.start_soon(copy, client, server)
                        await copy(server, client)
        finally:
            self._places.release()

    async def _relay_datagrams(self, nursery: trio.Nursery, own: Any, target: Address) -> None:
        """Each client has a socket of its own on the other side, so that answers find back. What cannot be sent now is
        lost, as datagrams are."""
        while True:
            with suppress(OSError):
                data, client = await own.recvfrom(_DATAGRAM)
                if (own, client) not in self._clients:
                    self._forget_silent()
                    known = (await self._connect(target), trio.CancelScope())
                    self._clients[own, client] = known
                    nursery.start_soon(self._answer, own, client, *known)
                self._clients.move_to_end((own, client))
                await self._clients[own, client][0].send(data)

    def _forget_silent(self) -> None:
        if len(self._clients) >= _MOST_CLIENTS:
            _, (_, scope) = self._clients.popitem(last=False)
            scope.cancel()

    async def _answer(self, own: Any, client: Any, server: Any, scope: trio.CancelScope) -> None:
        with server, scope, suppress(OSError):
            while True:
                with trio.move_on_after(_UDP_IDLE) as idle:
                    try:
                        await own.sendto(await server.recv(_DATAGRAM), client)
                    except ConnectionRefusedError:
                        continue  # Nobody listens there now; the next datagram may find somebody.
                if idle.cancelled_caught:
                    break
        if self._clients.get((own, client), (None,))[0] is server:
            del self._clients[own, client]


def _introduction(client: Any, source: Address) -> bytes:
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


async def _copy_and_end(source: Any, target: Any, scope: trio.CancelScope, seconds: float) -> None:
    await _copy(source, target)
    await trio.sleep(seconds)
    scope.cancel()


async def _send(target: Any, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[await target.send(view) :]


async def _copy_with_descriptors(source: Any, target: Any) -> None:
    """Between two unix sockets: descriptors that are passed along arrive as well."""
    space = socket.CMSG_SPACE(_MOST_DESCRIPTORS * 4)
    with suppress(OSError):
        while True:
            data, ancillary, _, _ = await source.recvmsg(_CHUNK, space, socket.MSG_CMSG_CLOEXEC)
            if not data:
                break
            passed = [(level, kind, rights) for level, kind, rights in ancillary if kind == socket.SCM_RIGHTS]
            try:
                sent = await target.sendmsg([data], passed)
            finally:
                for _, _, rights in passed:
                    for start in range(0, len(rights) - 3, 4):
                        os.close(int.from_bytes(rights[start : start + 4], sys.byteorder))
            await _send(target, data[sent:])
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
