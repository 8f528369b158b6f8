"""Slow down the guessing of passwords and codes, without letting an untrusted client lock anybody out.

An attempt that comes too early is refused instead of delayed, so no task sleeps. Each member counts failures by itself
and in memory. Rejected: counting in the database, which would let untrusted clients write to the Raft log.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from lxdnode.node.errors import OverBudget

_FORGET_AFTER = 2 * 3600.0
"""Seconds without a failure after which a counter starts again."""
_MAX_COUNTERS = 100_000


class Rule(NamedTuple):
    """A rate limit for failed logins.

    The first `free` failures cause no wait. Each further failure doubles the wait, from 1 second up to `longest`
    seconds.
    """

    name: str
    free: int
    longest: float


_PAIR = Rule("account from source", 3, 900)
_SOURCE = Rule("source", 10, 60)
_ACCOUNT = Rule("account", 20, 60)
_CODE = Rule("code", 5, 3600)

Counter = tuple[Rule, str]


def counters_of(account: str, source: str, known_sources: Collection[str]) -> list[Counter]:
    """Return the failure counters that apply to an attempt to log in to an account. The account need not exist.

    A source from which the account has logged in before is exempt from failures at other sources or for other names.
    A source can be a single browser, because an attacker may share the user's address, as behind NAT or a proxy.
    """
    own = [(_PAIR, f"{source} {account}")]
    return own if source in known_sources else [*own, (_SOURCE, source), (_ACCOUNT, account)]


def code_counter(account: str) -> Counter:
    """Return the counter of an account's wrong second-factor codes.

    The counter applies to every source, because only someone who knows the password can increase it.
    """
    return _CODE, account


class Throttle:
    """Counts failed login attempts. Times are in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._failures: dict[Counter, tuple[int, float]] = {}
        """The number of failures and the time of the last, least recently changed first."""

    def check(self, counters: Collection[Counter], now: float) -> None:
        """Raise OverBudget if any of the counters demands a wait."""
        wait = max(self._wait(counter, now) for counter in counters)
        if wait > 0:
            raise OverBudget(f"Too many failed logins. Try again in {math.ceil(wait)} s")

    def _wait(self, counter: Counter, now: float) -> float:
        rule = counter[0]
        count, last = self._failures.get(counter, (0, 0.0))
        return last + min(2.0 ** min(count - rule.free, 20), rule.longest) - now if count >= rule.free else 0.0

    def add(self, counters: Collection[Counter], now: float) -> None:
        """Count a failure. Call this before verifying the attempt, so that simultaneous attempts count too."""
        for counter in counters:
            count, last = self._failures.pop(counter, (0, now))
            self._failures[counter] = (count + 1 if now - last < _FORGET_AFTER else 1, now)
        while len(self._failures) > _MAX_COUNTERS:
            del self._failures[next(iter(self._failures))]

    def forgive(self, counters: Collection[Counter]) -> None:
        """Undo `add` for a successful attempt, and reset the counters that only the account's owner can increase."""
        for counter in counters:
            count, last = self._failures.pop(counter, (0, 0.0))
            if count > 1 and counter[0] in (_SOURCE, _ACCOUNT):  # A guesser may have an account of their own.
                self._failures[counter] = (count - 1, last)
