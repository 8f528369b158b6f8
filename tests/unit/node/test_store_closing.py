"""A rollback that waits for a quorum does not keep the daemon from exiting."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from lxdnode.node.errors import Unavailable
from lxdnode.node.store.store import Store


async def test_mandatory_transaction_gives_up_when_the_daemon_exits(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Store, "transact", AsyncMock(side_effect=Unavailable("No quorum")))
    monkeypatch.setattr(Store, "exclusion_reason", "")
    store = Store(Mock(), 1, Mock())

    async def close_later() -> None:
        await trio.sleep(60)
        store.is_closed = True

    with trio.fail_after(62):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(close_later)
            with pytest.raises(Unavailable, match="No quorum"):
                await store.transact_until_committed(Mock(), requestor="test", request="roll back")
            assert trio.current_time() >= 60
