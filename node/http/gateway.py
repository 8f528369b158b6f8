"""Apply the daemon's proxy settings and destination filter to the HTTPS requests of a sandboxed program.

A program follows redirects and resolves names by itself, so checking its first URL is not enough. If there is a filter,
the program runs in an empty network namespace, whose only way out is a CONNECT proxy in the daemon.
"""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import h11
import trio

from lxdnode.drivers import command, sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import netlink
from lxdnode.node.errors import NodeError
from lxdnode.node.http.client import ConnectionOptions, connect_for_https
from lxdnode.node.machinery.trio_util import run_until, unwrap_exception_groups

_HOSTNAME = "lxd-node"
_PORT = 3128
_MAX_CONNECTIONS = 64
_CHUNK = 256 << 10


@asynccontextmanager
async def sandbox_network(options: ConnectionOptions) -> AsyncIterator[sandbox.Network]:
    """Yield the network setup for a sandboxed program that honours HTTPS_PROXY.

    Raises:
        NodeError: The block raised DriverError after one of the program's connections was refused or failed. The
            NodeError gives the real cause, which the program cannot know.
    """
    if options.destinations is None:
        proxies = options.proxies
        variables = {"HTTP_PROXY": proxies.http, "HTTPS_PROXY": proxies.https, "NO_PROXY": proxies.ignored}
        yield sandbox.Network(_HOSTNAME, variables)
        return
    with ExitStack() as opened, unwrap_exception_groups():
        namespace, listener = await trio.to_thread.run_sync(_listen_in_new_namespace, opened)
        await command.run("nsenter", f"--net={namespace}", "ip", "link", "set", "lo", "up")
        gateway = _Gateway(options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gateway.serve, trio.SocketListener(trio.socket.from_stdlib_socket(listener)), nursery)
            try:
                yield sandbox.Network(_HOSTNAME, {"HTTPS_PROXY": f"http://127.0.0.1:{_PORT}"}, namespace)
            except DriverError as error:
                raise gateway.failure or error from None
            nursery.cancel_scope.cancel()


def _listen_in_new_namespace(opened: ExitStack) -> tuple[Path, socket.socket]:
    """Return a new network namespace and a listener in it. Both last until `opened` is closed. Blocks."""
    with netlink.temporary_network_namespace() as temporary:
        namespace = os.dup(temporary)
        opened.callback(os.close, namespace)
        listener = opened.enter_context(socket.create_server(("", _PORT)))
    return Path(f"/proc/{os.getpid()}/fd/{namespace}"), listener


class _Gateway:
    """A proxy for CONNECT requests. `failure` is the latest error in connecting to a server."""

    def __init__(self, options: ConnectionOptions) -> None:
        self._options = options
        self._slots = trio.Semaphore(_MAX_CONNECTIONS)
        self.failure: NodeError | None = None

    async def serve(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        """Accept connections until cancelled."""
        async with listener:
            while True:
                await self._slots.acquire()
                nursery.start_soon(self._tunnel, await listener.accept())

    async def _tunnel(self, client: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, h11.ProtocolError, ValueError):
            async with client:
                try:
                    server = await connect_for_https(urlsplit(f"https://{await _target(client)}"), self._options)
                except NodeError as error:
                    self.failure = error
                    await client.send_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")
                else:
                    async with server:
                        await client.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
                        await run_until(lambda: _relay(server, client), lambda: _relay(client, server))
        self._slots.release()


async def _target(client: trio.SocketStream) -> str:
    """Read a CONNECT request and return its HOST:PORT, or raise ValueError."""
    connection = h11.Connection(h11.SERVER)
    while (request := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await client.receive_some())
    if not isinstance(request, h11.Request) or request.method != b"CONNECT":
        raise ValueError("not a CONNECT request")
    return request.target.decode()


async def _relay(source: trio.abc.Stream, target: trio.abc.Stream) -> None:
    while data := await source.receive_some(_CHUNK):
        await target.send_all(data)
