"""The dispatcher's record of what it has sent."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from lxdnode.node.notifications import dispatcher
from lxdnode.node.notifications.ledger import Ledger
from lxdnode.node.records.notifications import Delivery


async def test_failed_save_is_retried_with_one_warning(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    logger = Mock()
    monkeypatch.setattr(dispatcher, "logger", logger)
    save = AsyncMock(side_effect=[OSError("full"), OSError("full"), None])
    running = dispatcher.Dispatcher(Mock(), Mock(), Ledger(), save)
    running.ledger.deliveries["ops"] = Delivery(sent_at=1)
    with trio.move_on_after(60):
        await running._keep_saved()
    assert (save.await_count, logger.warning.call_count) == (3, 1)
