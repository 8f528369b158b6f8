"""What whoever reaches the debug server can have the daemon keep."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, cast

import psutil
import trio

from lxdnode.api.debug import server
from tests.harness.api import Client, free_port


@asynccontextmanager
async def _serving() -> AsyncIterator[int]:
    port = free_port()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server._listen, cast(Any, None), f"127.0.0.1:{port}")
        with trio.fail_after(20):
            while True:
                with suppress(OSError):
                    await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()
                    break
            yield port
        nursery.cancel_scope.cancel()


async def test_http_2_is_not_spoken() -> None:
    """Each of its streams kept a body of 16 MB, for as long as the client gave no room for the answer."""
    async with _serving() as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 4")


async def test_connections_do_not_take_all_descriptors() -> None:
    async with _serving() as port:
        async with AsyncExitStack() as opened:
            before = psutil.Process().num_fds()
            for _ in range(100):
                await opened.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            await trio.sleep(0.3)
            assert psutil.Process().num_fds() - before < 150
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            assert b"goroutine" in (await Client(stream).ask("GET", "/debug/pprof/")).body
