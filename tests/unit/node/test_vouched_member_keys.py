"""How long a new member is trusted when only other members vouch for its key."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.node.auth.trust import Authenticator
from tests.harness.raft.cluster import within


@pytest.mark.parametrize("in_documents", [0, 4])
async def test_vouched_key_expires_unless_recorded(autojump_clock: trio.testing.MockClock, in_documents: int) -> None:
    """The key is vouched for during five seconds. Once it is in the database, no vouching is needed."""
    log = SimpleNamespace(
        reported_key_owner=lambda _key: 4 if trio.current_time() < 5 else 0,
        wait_until=lambda condition: within(60, condition),
    )
    trust: Any = SimpleNamespace(_store=SimpleNamespace(log=log), member_of=lambda _key: in_documents)
    with trio.move_on_after(30) as waited:
        await Authenticator.wait_until_unconfirmed(trust, "new", 4)
    assert waited.cancelled_caught is bool(in_documents) and trio.current_time() >= 5
