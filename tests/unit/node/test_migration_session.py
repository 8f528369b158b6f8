"""The source and the sink of a migration, when the other side is ahead of them or has gone."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import pytest
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.migration_protocol.messages import ZFS, Header, MigrationResult, encode_header, encode_result
from lxdnode.node.migration_protocol.session import Sink, StreamSource, send


def closed_sockets() -> AsyncMock:
    control = AsyncMock(send=AsyncMock(side_effect=trio.BrokenResourceError))
    control.receive.return_value = encode_header(Header())
    return AsyncMock(get=AsyncMock(return_value=control))


async def test_source_reports_a_sink_that_has_gone() -> None:
    with pytest.raises(NodeError, match="The other server aborted the migration"):
        await send(closed_sockets(), Header(), [], print)


async def test_sink_reports_a_source_that_has_gone() -> None:
    sink = Sink(closed_sockets(), print)
    await sink.receive_header()
    with pytest.raises(NodeError, match="The other server aborted the migration"):
        await sink.send_header({})


@pytest.mark.parametrize(("success", "expected"), [(True, ["delivered", "cleaned"]), (False, ["cleaned"])])
async def test_delivery_is_reported_before_the_streams_are_cleaned_up(
    success: bool, expected: list[str], autojump_clock: trio.abc.Clock
) -> None:
    """`lxc move` deletes the source at once, and that waits only for a transfer that is known to be delivered."""
    events: list[str] = []

    @asynccontextmanager
    async def open_streams(_fits: object, _request: Header) -> AsyncIterator[tuple[()]]:
        yield ()
        with trio.CancelScope(shield=True):
            await trio.sleep(5)
        events.append("cleaned")

    control = AsyncMock()
    control.receive.side_effect = [encode_header(Header(ZFS)), encode_result(MigrationResult(success, ""))]
    sockets = AsyncMock(get=AsyncMock(return_value=control))
    native = StreamSource("zfs", open_streams, "c1")
    with nullcontext() if success else pytest.raises(NodeError):
        await send(sockets, Header(), [], print, None, native, lambda: events.append("delivered"))
    assert events == expected
