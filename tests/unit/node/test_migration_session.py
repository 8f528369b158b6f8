"""The source and the sink of a migration, when the other side has gone before their header."""

from unittest.mock import AsyncMock

import pytest
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.migration_protocol.messages import Header, encode_header
from lxdnode.node.migration_protocol.session import Sink, send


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
