"""The debug server must not let its clients exhaust resources or crash the daemon."""

import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, cast

import psutil
import pytest
import trio

from lxdnode.api.debug import server
from tests.harness.daemons import scaled_timeout
from tests.harness.inprocess_api import Client, free_port
from tests.harness.programs import isolated, python_call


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


async def test_http_2_is_rejected() -> None:
    """Regression: each HTTP/2 stream held a 16 MB body for as long as the client withheld flow-control credit."""
    async with _serving() as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 4")


async def test_connection_count_is_limited() -> None:
    async with _serving() as port:
        async with AsyncExitStack() as opened:
            before = psutil.Process().num_fds()
            for _ in range(100):
                await opened.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            await trio.sleep(0.3)
            assert psutil.Process().num_fds() - before < 150
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            assert b"goroutine" in (await Client(stream).request("GET", "/debug/pprof/")).body


@pytest.mark.slow
def test_stopping_memory_profile_during_decompression_does_not_crash() -> None:
    assert subprocess.run(python_call(isolated.profile_while_decompressing), timeout=scaled_timeout(60)).returncode == 0
