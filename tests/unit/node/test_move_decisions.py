"""How an instance moves, and what ends a move."""

from typing import Any

import pytest

from lxdnode.node.instances.intents import MoveIntent
from lxdnode.node.moves.decisions import Ending, Method, how_to_move, what_ends_move
from lxdnode.node.records.instances import Instance


@pytest.mark.parametrize(
    ("facts", "method", "reason"),
    [
        ("", Method.STOPPED, "it is stopped"),
        ("is_shared wants_live may_stop", Method.STOPPED, "it is stopped"),
        ("is_running", Method.REFUSED, "must neither be stopped nor move live"),
        ("is_running can_stream", Method.REFUSED, "must neither be stopped nor move live"),
        ("is_running is_shared may_stop", Method.REFUSED, "keep the shared volume busy"),
        ("is_running is_shared wants_live can_stream", Method.REFUSED, "keep the shared volume busy"),
        ("is_running may_stop", Method.RESTART, "may be stopped"),
        ("is_running may_stop can_stream", Method.RESTART, "may be stopped"),
        ("is_running wants_live", Method.CHECKPOINT, "it must move live"),
        ("is_running wants_live may_stop", Method.CHECKPOINT_OR_RESTART, "should move live, but may be stopped"),
        ("is_running wants_live can_stream", Method.STREAM, "can migrate it live"),
        ("is_running wants_live may_stop can_stream", Method.STREAM, "can migrate it live"),
    ],
)
def test_how_an_instance_moves(facts: str, method: Method, reason: str) -> None:
    names = ("is_running", "is_shared", "wants_live", "may_stop", "can_stream")
    decided, why = how_to_move(**{name: name in facts.split() for name in names})
    assert decided is method and reason in why


MOVING = {"phase": "moving", "operation": "this"}
MOVING_AGAIN = {"phase": "moving", "operation": "later"}


@pytest.mark.parametrize(
    ("side", "record", "is_here", "ending", "reason"),
    [
        ("send", {}, True, Ending.KEEP, "belongs to this member"),
        ("send", {}, False, Ending.REMOVE, "belongs to another member"),
        ("send", MOVING_AGAIN, False, Ending.REMOVE, "belongs to another member"),
        ("send", {"phase": "moving", "operation": "failover"}, True, Ending.FORGET, "is failing over"),
        ("send", None, False, Ending.REMOVE, "no longer exists"),
        ("receive", {}, True, Ending.KEEP, "belongs to this member"),
        ("receive", {}, False, Ending.REMOVE, "belongs to another member"),
        ("receive", MOVING, False, Ending.WAIT, "still in progress"),
        ("receive", MOVING_AGAIN, False, Ending.REMOVE, "a later move"),
        ("receive", MOVING_AGAIN, True, Ending.WAIT, "still in progress"),
        ("receive", None, False, Ending.REMOVE, "no longer exists"),
        ("take", {}, True, Ending.KEEP, "belongs to this member"),
        ("take", {}, False, Ending.REMOVE, "belongs to another member"),
        ("pool", {"pool": "old"}, True, Ending.KEEP_OLD_POOL, "rolled back"),
        ("pool", {"pool": "new"}, True, Ending.KEEP_NEW_POOL, "has committed"),
        ("pool", None, False, Ending.KEEP_BOTH_POOLS, "either copy"),
    ],
)
def test_what_ends_a_move(side: Any, record: dict[str, Any] | None, is_here: bool, ending: Ending, reason: str) -> None:
    intent = MoveIntent(side, "old", "c", [], target="new", operation="this")
    instance = None if record is None else Instance(name="c", member=1, **record)
    decided, why = what_ends_move(intent, instance, is_here=is_here)
    assert decided is ending and reason in why


def test_intent_without_an_operation_waits_for_any_move() -> None:
    instance = Instance(name="c", member=1, phase="moving", operation="later")
    assert what_ends_move(MoveIntent("receive", "old", "c", []), instance, is_here=False)[0] is Ending.WAIT
