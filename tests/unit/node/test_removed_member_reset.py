"""The reset request to a removed member, whose response is untrusted."""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import trio
import trio.testing

from lxdnode.node.cluster_admin.remove_member import MemberRemovals


async def _tell_reset(stream: trio.abc.Stream) -> None:
    await MemberRemovals._request_reset(cast(Any, None), cast(Any, SimpleNamespace(name="m2")), stream)


async def test_endless_response_is_not_buffered(nursery: trio.Nursery) -> None:
    ours, theirs = trio.testing.lockstep_stream_pair()
    sent = 0

    async def answer() -> None:
        nonlocal sent
        await theirs.receive_some()
        with suppress(trio.BrokenResourceError):
            await theirs.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")
            while sent < 2**26:
                await theirs.send_all(bytes(2**16))
                sent += 2**16
        await theirs.aclose()

    nursery.start_soon(answer)
    await _tell_reset(ours)
    assert sent < 2**22


async def test_silent_member_does_not_block_later_removals(autojump_clock: trio.testing.MockClock) -> None:
    ours, _theirs = trio.testing.memory_stream_pair()
    with trio.fail_after(3600):
        await _tell_reset(ours)
