"""Whose word on the keys of members counts for one that was away."""

from lxdnode.node.cluster.newcomers import Keys, believed


def test_one_that_was_away_too_contradicts_nobody() -> None:
    assert believed({1: Keys({"one": 1, "new": 4}, []), 2: Keys({"one": 1}, [])}) == {"one": 1, "new": 4}


def test_a_removed_member_brings_no_key_of_its_own_in() -> None:
    assert believed({1: Keys({"new": 4}, [2]), 2: Keys({"false": 5}, [])}) == {"new": 4}


def test_nobody_is_believed_when_two_say_that_the_other_was_removed() -> None:
    assert believed({1: Keys({"new": 4}, [2]), 2: Keys({"false": 5}, [1])}) == {}


def test_a_newcomer_that_was_removed_again_stays_out() -> None:
    assert believed({1: Keys({}, [4]), 2: Keys({"new": 4}, [])}) == {}
