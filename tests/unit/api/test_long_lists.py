"""Long lists are encoded while they are sent."""

import json
from collections.abc import Iterator
from pathlib import Path

import h11
import pytest
from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import mark_stale, sync, sync_list
from lxdnode.node.machinery.trio_util import SLICE_SIZE
from tests.harness.inprocess_api import route, routes_of, single_member


@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize("count", [0, 1, SLICE_SIZE, SLICE_SIZE + 1, SLICE_SIZE + 2, 3 * SLICE_SIZE])
async def test_body_equals_that_of_a_buffered_response(count: int, is_stale: bool) -> None:
    items = [{"number": [number]} for number in range(count)]
    streamed, buffered = (mark_stale(one, 7) if is_stale else one for one in (sync_list(items), sync(items)))
    assert await streamed.get_data() == await buffered.get_data()


async def test_connection_is_reused_after_a_list_and_closed_if_one_fails(tmp_path: Path) -> None:
    async def numbers(request: ApiRequest) -> Response:
        def items() -> Iterator[int]:
            yield from range(1000)
            if "fail" in request.query:
                raise RuntimeError

        return sync_list(items())

    async with single_member(tmp_path, list(routes_of(numbers=route("GET", "/numbers")(numbers)))) as member:
        client = await member.connect()
        for _ in range(2):
            assert json.loads((await client.request("GET", "/numbers")).body)["metadata"] == list(range(1000))
        with pytest.raises(h11.RemoteProtocolError, match="without sending complete message body"):
            await client.request("GET", "/numbers?fail=1")
