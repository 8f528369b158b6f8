"""Whose word on the keys of members counts for one that was away."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.node.cluster.newcomers import Keys, Newcomers, believed


def test_one_that_was_away_too_contradicts_nobody() -> None:
    assert believed({1: Keys({"one": 1, "new": 4}, []), 2: Keys({"one": 1}, [])}) == {"one": 1, "new": 4}


def test_a_removed_member_brings_no_key_of_its_own_in() -> None:
    assert believed({1: Keys({"new": 4}, [2]), 2: Keys({"false": 5}, [])}) == {"new": 4}


def test_nobody_is_believed_when_two_say_that_the_other_was_removed() -> None:
    assert believed({1: Keys({"new": 4}, [2]), 2: Keys({"false": 5}, [1])}) == {}


def test_a_newcomer_that_was_removed_again_stays_out() -> None:
    assert believed({1: Keys({}, [4]), 2: Keys({"new": 4}, [])}) == {}


@pytest.mark.parametrize("in_documents", [0, 4])
async def test_a_key_counts_no_longer_than_somebody_says_so(
    autojump_clock: trio.testing.MockClock, in_documents: int
) -> None:
    node: Any = SimpleNamespace(trust=SimpleNamespace(member_of=lambda _key: in_documents))
    newcomers = Newcomers(node)
    newcomers._numbers, newcomers._until = {"new": 4}, trio.current_time() + 5
    with trio.move_on_after(60) as waited:
        await newcomers.until_disowned("new", 4)
    assert waited.cancelled_caught is bool(in_documents) and trio.current_time() >= 5
