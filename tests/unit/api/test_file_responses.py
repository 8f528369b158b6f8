"""Files as response bodies on the Unix socket."""

import os
import random
from collections.abc import AsyncIterator
from pathlib import Path

import h11
import pytest
import trio
from quart.wrappers import Response
from structlog.testing import capture_logs

from lxdnode.api import image_transfer, responses
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.errors import NodeError
from tests.harness.inprocess_api import route, routes_of, single_member

DATA = random.Random(0).randbytes(1 << 20) * 12


def exporting(file: Path) -> list[ApiBlueprint]:
    file.write_bytes(DATA)

    async def export(request: ApiRequest) -> Response:
        return await image_transfer.send_file(file, {}, request.headers.get("range", ""))

    return list(routes_of(export=route("GET", "/export")(export)))


async def test_file_is_sent_without_being_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sent, sendfile = [], os.sendfile

    def count(target: int, source: int, offset: int, length: int) -> int:
        sent.append(sendfile(target, source, offset, length))
        return sent[-1]

    monkeypatch.setattr(os, "sendfile", count)
    async with single_member(tmp_path, exporting(tmp_path / "file")) as member:
        client = await member.connect()
        for asked, expected in (("", DATA), ("bytes=10-19", DATA[10:20]), (f"bytes={len(DATA)}-", b""), ("", DATA)):
            assert (await client.request("GET", "/export", headers={"range": asked})).body == expected
    assert sum(sent) == 2 * len(DATA) + 10


async def test_truncated_file_ends_the_connection(tmp_path: Path) -> None:
    async with single_member(tmp_path, exporting(tmp_path / "file")) as member:
        client = await member.connect()
        await client.send(h11.Request(method="GET", target="/export", headers=[("host", "l")]), h11.EndOfMessage())
        assert isinstance(await client.next(), h11.Response)
        await trio.to_thread.run_sync(os.truncate, tmp_path / "file", len(DATA) - 1)
        with pytest.raises(h11.RemoteProtocolError, match="without sending complete message body"):
            while True:
                await client.next()


@pytest.mark.parametrize(("error", "level"), [(NodeError("Aborted"), "warning"), (KeyError("bug"), "error")])
async def test_failed_stream_ends_the_connection_and_only_a_bug_logs_a_traceback(
    tmp_path: Path, error: Exception, level: str
) -> None:
    async def blocks() -> AsyncIterator[bytes]:
        yield b"first"
        raise error

    async def export(_request: ApiRequest) -> Response:
        return responses.raw(blocks())

    async with single_member(tmp_path, list(routes_of(export=route("GET", "/export")(export)))) as member:
        client = await member.connect()
        with capture_logs() as logs, pytest.raises(h11.RemoteProtocolError):
            await client.request("GET", "/export")
    assert [(entry["log_level"], "exc_info" in entry) for entry in logs if "address" in entry] == [
        (level, level == "error")
    ]
