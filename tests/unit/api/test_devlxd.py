"""The /dev/lxd/sock server, mainly its limits on the load that a container can cause."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import structlog
import trio
import trio.testing

from lxdnode.api import devlxd
from lxdnode.node.instances.driver.handle import DevlxdEvents
from lxdnode.node.instances.lxc.handle import ContainerHandle, listen
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.records.instances import INSTANCES, RUNNING, Instance, expand
from tests.harness.inprocess_api import ApiMember, single_member
from tests.harness.task_steps import EMPTY_FRAME_TAIL, UPGRADE_REQUEST, measure_steps


@asynccontextmanager
async def devlxd_connection(
    site: ApiMember, pid: int, listeners: DevlxdEvents | None = None
) -> AsyncIterator[trio.SocketStream]:
    """Connect to the /dev/lxd/sock of a container whose init is `pid`."""
    await site.node.store.transact(
        lambda draft: draft.put(INSTANCES, "id", Instance(name="c", member=1)), requestor="test", request="TEST"
    )
    directory = site.node.directory / "devlxd"
    running: Any = SimpleNamespace(name="c", init=SimpleNamespace(pid=pid, check=lambda: None))
    with listen(directory) as listening:
        live = ContainerHandle(Mock(), running, expand(site.node.store.view(), "id"), Mock(), {})
        if pid == os.getpid():  # The client must be the container's root, whoever runs the tests.
            live.host_ids = Mock(return_value=(os.geteuid(), os.getegid()))  # type: ignore[method-assign]
        live.devlxd_events = listeners or DevlxdEvents()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                devlxd.serve,
                site.node,
                site.parts.images,
                StatusWriter(site.node, lambda _id: RUNNING),
                live,
                listening,
            )
            async with await trio.open_unix_socket(str(directory / "sock")) as stream:
                yield stream
            nursery.cancel_scope.cancel()


NO_PROCESS = 2**30
"""A nonexistent init PID, for which no client is recognized as container root."""


@pytest.mark.parametrize(("pid", "status"), [(os.getpid(), b"400"), (NO_PROCESS, b"401")], ids=["known", "unknown"])
async def test_request_body_is_not_read(tmp_path: Path, pid: int, status: bytes) -> None:
    async with single_member(tmp_path) as site, devlxd_connection(site, pid) as stream:
        with measure_steps() as steps:
            head = b"POST /1.0 HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\n"
            await stream.send_all(head + b"1\r\n \r\n" * 10_000 + b"0\r\n\r\n")
            response = await stream.receive_some(4096)
        assert steps.longest < 0.05
        assert response.startswith(b"HTTP/1.1 " + status)


@pytest.mark.slow
async def test_empty_websocket_frames_do_not_block_event_loop(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, devlxd_connection(site, os.getpid()) as stream:
        await stream.send_all(UPGRADE_REQUEST)
        assert (await stream.receive_some(4096)).startswith(b"HTTP/1.1 101 ")
        with measure_steps() as steps:
            await stream.send_all(
                b"\x01" + EMPTY_FRAME_TAIL + (b"\x00" + EMPTY_FRAME_TAIL) * 30_000 + b"\x89" + EMPTY_FRAME_TAIL
            )
            assert await stream.receive_some(2) == b"\x8a\0"
        assert steps.longest < 0.05


async def test_ping_flood_without_reading_logs_no_errors(tmp_path: Path) -> None:
    listeners = DevlxdEvents()
    async with single_member(tmp_path) as site, devlxd_connection(site, os.getpid(), listeners) as stream:
        await stream.send_all(UPGRADE_REQUEST)
        assert (await stream.receive_some(4096)).startswith(b"HTTP/1.1 101 ")
        with structlog.testing.capture_logs() as logged:
            with trio.move_on_after(0.5):
                while True:
                    await stream.send_all((b"\x89" + EMPTY_FRAME_TAIL) * 1000)
            listeners.publish_device_event("added", "eth0", {})  # Sent while a pong is blocked on the full socket.
            await trio.testing.wait_all_tasks_blocked()
            data = b""
            with trio.fail_after(5):
                while b"eth0" not in data:
                    more = await stream.receive_some(65536)
                    assert more
                    data = data[-100:] + more
        assert not [entry for entry in logged if entry["log_level"] == "error"]


async def test_event_stream_ends_when_client_closes(tmp_path: Path) -> None:
    """Otherwise short-lived clients would exhaust the container's connection limit."""
    async with single_member(tmp_path) as site, devlxd_connection(site, os.getpid()) as stream:
        await stream.send_all(b"GET /1.0/events HTTP/1.1\r\nhost: l\r\n\r\n")
        assert (await stream.receive_some(4096)).startswith(b"HTTP/1.1 200 ")
        await stream.send_eof()
        assert await stream.receive_some(4096) == b""


async def test_standalone_server_reports_location_none(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, devlxd_connection(site, os.getpid()) as stream:
        await stream.send_all(b"GET /1.0 HTTP/1.0\r\n\r\n")
        assert b'"location":"none"' in b"".join([chunk async for chunk in stream])
