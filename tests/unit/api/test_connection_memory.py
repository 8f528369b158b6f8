"""Closed connections are freed by reference counting, because the daemon's GC scans only young objects."""

import gc
from pathlib import Path

import trio

from lxdnode.api.server.http11 import Protocol
from lxdnode.api.server.listener import Connection
from tests.harness.inprocess_api import single_member


def alive() -> int:
    return sum(isinstance(one, Connection | Protocol) for one in gc.get_objects())


async def test_closed_connection_is_freed_without_gc(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        gc.collect()
        gc.disable()
        try:
            before = alive()
            for _ in range(10):
                assert (await site.request("GET", "/1.0/profiles")).status == 200
            site.clients.clear()
            with trio.fail_after(5):
                while alive() > before:  # noqa: ASYNC110 - the server ends its side a moment later
                    await trio.sleep(0.01)
        finally:
            gc.enable()
