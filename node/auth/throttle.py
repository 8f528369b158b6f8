"""Delay the guessing of passwords and codes, without letting an untrusted client lock anybody out.

An attempt that comes too early is refused, so nothing sleeps. Each member counts by itself and in memory. Rejected:
counting in the database, which would let untrusted clients write to the log.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from lxdnode.node.errors import OverBudget

_FORGET_AFTER = 2 * 3600.0
"""Seconds without a failure after which a counter starts again."""
_MAX_COUNTERS = 100_000


class Rule(NamedTuple):
    """After `free` failures, each further one doubles the wait, from a second up to `longest` seconds."""

    name: str
    free: int
    longest: float


_PAIR = Rule("account from source", 3, 900)
_SOURCE = Rule("source", 10, 60)
_ACCOUNT = Rule("account", 20, 60)
_CODE = Rule("code", 5, 3600)

Counter = tuple[Rule, str]


def counters_of(account: str, source: str, known_sources: Collection[str]) -> list[Counter]:
    """Return the counters of an attempt to log in to an account, which need not exist.

    Failures from elsewhere or with other names do not count at a source from which the account has logged in. Such a
    source can be a browser, because an attacker may share the person's address, as behind NAT or a proxy.
    """
    own = [(_PAIR, f"{source} {account}")]
    return own if source in known_sources else [*own, (_SOURCE, source), (_ACCOUNT, account)]


def code_counter(account: str) -> Counter:
    """Return the counter of wrong codes. Only someone with the password raises it, so it applies to every source."""
    return _CODE, account


class Throttle:
    """Counts failures. Times are in seconds of a monotonic clock."""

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
        """Count a failure. Do so before the attempt is verified, so that simultaneous ones count too."""
        for counter in counters:
            count, last = self._failures.pop(counter, (0, now))
            self._failures[counter] = (count + 1 if now - last < _FORGET_AFTER else 1, now)
        while len(self._failures) > _MAX_COUNTERS:
            del self._failures[next(iter(self._failures))]

    def forgive(self, counters: Collection[Counter]) -> None:
        """Take back the `add` of an attempt that has succeeded, and reset the counters that only its person raises."""
        for counter in counters:
            count, last = self._failures.pop(counter, (0, 0.0))
            if count > 1 and counter[0] in (_SOURCE, _ACCOUNT):  # A guesser may have an account of their own.
                self._failures[counter] = (count - 1, last)
