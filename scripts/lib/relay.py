"""Relay the connections of an inherited listening socket: `python -m scripts.lib.relay DESCRIPTOR HOST PORT`.

The demo runs this in a namespace of its cluster with a socket of the host, so that a browser reaches the member.
"""

import socket
import sys
from contextlib import suppress

import trio


async def _copy(source: trio.SocketStream, destination: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        async for data in source:
            await destination.send_all(data)
    with suppress(trio.BrokenResourceError):
        await destination.send_eof()


async def _serve(descriptor: int, host: str, port: int) -> None:
    async def relay(client: trio.SocketStream) -> None:
        with suppress(OSError):
            async with await trio.open_tcp_stream(host, port) as server, trio.open_nursery() as nursery:
                nursery.start_soon(_copy, client, server)
                await _copy(server, client)
                nursery.cancel_scope.cancel()

    listening = trio.socket.from_stdlib_socket(socket.socket(fileno=descriptor))
    await trio.serve_listeners(relay, [trio.SocketListener(listening)])


if __name__ == "__main__":
    trio.run(_serve, int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
