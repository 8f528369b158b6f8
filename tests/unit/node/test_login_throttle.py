"""How long failed logins delay whom."""

import pytest

from lxdnode.node.auth.throttle import Throttle, counters_of
from lxdnode.node.errors import OverBudget

HOME = ["home"]


def try_once(throttle: Throttle, account: str, source: str, now: float) -> bool:
    """Fail to log in, and return whether the password was looked at."""
    counters = counters_of(account, source, HOME if account == "ann" else [])
    try:
        throttle.check(counters, now)
    except OverBudget:
        return False
    throttle.add(counters, now)
    return True


@pytest.mark.parametrize(
    ("account", "source", "most"),
    [("ann", "evil", 17), ("ann", "home", 17), ("ann", "evil{}", 90), ("user{}", "evil", 80)],
)
def test_guesses_in_an_hour_are_few(account: str, source: str, most: int) -> None:
    throttle = Throttle()
    guesses = sum(try_once(throttle, account.format(now), source.format(now), now) for now in range(3600))
    assert 3 < guesses <= most


@pytest.mark.parametrize(
    ("account", "source", "own_source"), [("ann", "evil", "new"), ("ann", "evil{}", "home"), ("user{}", "home", "home")]
)
def test_stranger_does_not_lock_a_person_out(account: str, source: str, own_source: str) -> None:
    throttle = Throttle()
    for now in range(3600):
        try_once(throttle, account.format(now), source.format(now), now)
        throttle.check(counters_of("ann", own_source, HOME), now)


def test_guesser_cannot_reset_the_count_with_an_own_account() -> None:
    throttle = Throttle()
    guesses = 0
    for number in range(100):
        guesses += try_once(throttle, f"user{number}", "evil", 0)
        own = counters_of("mallory", "evil", [])
        throttle.add(own, 0)
        throttle.forgive(own)
    assert guesses == 10
