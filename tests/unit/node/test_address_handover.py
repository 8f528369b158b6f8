"""How long a host that shuts down waits for other members to take its external addresses."""

from unittest.mock import MagicMock

import pytest
import trio

from lxdnode.node.networks.external import moves
from lxdnode.node.networks.external.holder import ExternalAddresses


@pytest.mark.parametrize(
    ("target", "has_lost_quorum", "keeps_waiting"),
    [("m2", False, True), ("m2", True, False), ("", False, False)],
    ids=["successor is slow", "quorum is lost", "successors shut down too"],
)
async def test_shutdown_waits_for_an_address_only_while_it_can_move(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.abc.Clock,
    target: str,
    has_lost_quorum: bool,
    keeps_waiting: bool,
) -> None:
    def preview(_node: object, _member: int) -> list[moves.PlannedMove]:
        return [moves.PlannedMove("192.0.2.1", "apps", "default", target if trio.current_time() > 1 else "m2", "")]

    node = MagicMock(member=1)
    node.members.online.return_value = []
    node.members.stopping.return_value = set()
    node.members.reachable.return_value = {1, 2, 3}
    node.members.has_lost_quorum = lambda: has_lost_quorum and trio.current_time() > 1
    node.log.watch.return_value.__aenter__.return_value = trio.open_memory_channel[None](0)[1]
    monkeypatch.setattr(moves, "preview", preview)
    monkeypatch.setattr(moves, "services", lambda _view: [MagicMock()])
    monkeypatch.setattr(moves, "holding_of", lambda _view, _address: MagicMock(member=1))
    monkeypatch.setattr("lxdnode.node.networks.external.db.why_not_automatic", lambda _view: "")
    await ExternalAddresses.shut_down(MagicMock(_node=node, **{"_holder.stop": trio.lowlevel.checkpoint}))
    assert (trio.current_time() > 2) == keeps_waiting
