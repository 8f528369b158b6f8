"""Budgets: how many bytes a restricted client or a project can make the daemon keep (doc/projects.md, "Budgets").

This module declares all budgets, and counts the use of the budgets for memory and for the history. The use of the other
budgets is measured instead, so that no counter has to survive a crash. `projects/record_budget.py` measures records,
and `instances/logs.py` measures logs.
"""

from collections import Counter
from collections.abc import Hashable
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import accumulate, islice, takewhile
from typing import Any, NamedTuple, Self

import trio

from lxdnode.node.errors import OverBudget


@dataclass(frozen=True)
class Budget:
    """A limit on how many bytes of one kind of data a restricted client or a project can make the daemon keep.

    Attributes:
        subject: What is counted, for error messages.
        limit: The limit in bytes. With `key`, it is the default of a restricted project.
        overhead: Bytes that each item counts besides its content, so that the number of items is limited too.
        remedy: How a client frees some of the budget.
        key: The project key that sets the limit, if there is one.
    """

    subject: str
    limit: int
    overhead: int
    remedy: str = ""
    key: str = ""


CONNECTIONS = Budget("connections", 128 << 20, 64 << 10, "close some")
REQUESTS = Budget("unfinished requests", 64 << 20, 64 << 10, "wait for their responses, and read them")
OPERATIONS = Budget(
    "operations and tokens", 16 << 20, 8 << 10, 'wait for them, or cancel some with "lxd-node operation delete"'
)
RESULTS = Budget("results of finished operations", 8 << 20, 2 << 10)
EVENTS = Budget("queued events", 32 << 20, 64)
RECORDS = Budget(
    "database records",
    32 << 20,
    1 << 10,
    "delete snapshots, profiles or other objects, or shorten their configuration",
    "limits.database",
)
LOGS = Budget(
    "logs and recorded output",
    512 << 20,
    4 << 10,
    "delete recorded output with DELETE /1.0/instances/NAME/logs/FILE",
    "limits.logs",
)
HISTORY = Budget("changes in the history", 64 << 20, 0, "make fewer changes to large profiles and instances")
HISTORY_REFILL = (16 << 20) / 3600
"""Bytes per second by which a client's budget for the change history (`HISTORY`) refills."""
LOGGED_SIZE = 16 << 10
"""Maximum bytes of an error message in the daemon's log. The limit exists because a message may quote client input."""


class Account(NamedTuple):
    """A set of restricted clients that share their budgets, because they have the same projects and groups.

    Attributes:
        projects: The projects that the clients may access. Rejected: a budget per certificate, because a client can
            renew its certificate at will.
        is_essential: This is the separate account for reading, deleting, starting and stopping. Those requests must
            still work when the clients' ordinary account is full.
        groups: The IDs of the clients' groups, so that a viewer cannot use up the budgets of a project's operators.
    """

    projects: frozenset[str]
    is_essential: bool = False
    groups: frozenset[str] = frozenset()


class Ledger:
    """Counts how many bytes of one size limit (a `Budget`) each group of restricted clients uses on this member.

    Such a group is called an account. The account None stands for unrestricted clients, and has no limit.
    """

    def __init__(self, budget: Budget) -> None:
        self.budget = budget
        self.used = Counter[Hashable]()

    def is_full(self, account: Hashable) -> bool:
        """Return whether a group of restricted clients (an account) has reached the size limit.

        The account's last item may exceed the limit, so that no item is refused just for its size.
        """
        return account is not None and self.used[account] >= self.budget.limit

    def check(self, account: Hashable) -> None:
        """Raise OverBudget if a group of restricted clients (an account) has reached the size limit."""
        if self.is_full(account):
            raise _used_up(self.budget, "try again")

    def admit(self, account: Hashable) -> "Charge":
        """Start counting a new item against an account's size limit, or raise OverBudget if that is reached."""
        self.check(account)
        return Charge(self, account)


class Charge:
    """The bytes that one item, such as a request, counts against a restricted client's size limit.

    They count until `release` is called or a `with` block ends. `size` excludes the fixed overhead per item.
    """

    def __init__(self, ledger: Ledger, account: Hashable, size: int = 0) -> None:
        self.account = account
        self.size = size
        self._ledger = ledger
        self._is_released = False
        ledger.used[account] += ledger.budget.overhead + size

    def add(self, size: int) -> None:
        """Count `size` more bytes against the client's limit, or fewer if `size` is negative. This never raises."""
        if not self._is_released:
            self.size += size
            self._ledger.used[self.account] += size

    def grow(self, size: int) -> None:
        """Count `size` more bytes against the client's limit. Raises OverBudget if the limit has been reached."""
        if not self._is_released:
            self._ledger.check(self.account)
        self.add(size)

    def release(self) -> None:
        """Stop counting the item. Later calls of any method have no effect."""
        self.add(-self.size - self._ledger.budget.overhead)
        self.size = 0
        self._is_released = True
        if not self._ledger.used[self.account]:
            del self._ledger.used[self.account]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Allowance:
    """A rate limit on the bytes that restricted clients use on this member. It refills by `rate` bytes a second."""

    def __init__(self, budget: Budget, rate: float) -> None:
        self.budget = budget
        self._rate = rate
        self._refilled_at: dict[Hashable, float] = {}

    def spend(self, account: Hashable, size: int) -> None:
        """Count `size` bytes against an account's rate limit, even if that exceeds the limit."""
        now = trio.current_time()
        self._refilled_at[account] = max(self._refilled_at.get(account, now), now) + size / self._rate

    def check(self, account: Hashable) -> None:
        """Raise OverBudget if a group of restricted clients (an account) has exceeded the rate limit."""
        now = trio.current_time()
        seconds = self._refilled_at.get(account, now) - now - self.budget.limit / self._rate
        if seconds > 0:
            raise _used_up(self.budget, f"try again in {int(seconds) + 1} s")


def _used_up(budget: Budget, retry: str) -> OverBudget:
    return OverBudget(
        f"The clients of your projects have used their {budget.limit >> 20} MiB for "
        f"{budget.subject} on this member: {budget.remedy}, and {retry}"
    )


request_charge: ContextVar[Charge | None] = ContextVar("request_charge", default=None)
"""The memory that the current request counts against its client's limit, or None if the client is not restricted."""


def current_account() -> Hashable:
    """Return the `Account` whose limits apply to the current request, or None if its client is not restricted."""
    charge = request_charge.get()
    return charge.account if charge else None


def count_body(size: int) -> None:
    """Count `size` bytes of the current request's body that are kept in memory, or raise OverBudget."""
    if charge := request_charge.get():
        charge.grow(size)


def size_of(value: object) -> int:
    """Estimate the bytes of a value in JSON. Unlike an encoder, this accepts any value."""
    return len(ascii(value))


_MIN_PART_SIZE = 1024
_MAX_FIELDS = 32


def abbreviate(value: Any, limit: int) -> Any:
    """Cut the long strings, lists and maps of a JSON value, so that it has about `limit` bytes at most.

    A value that fits is returned as it is. Short fields, such as the ID and the status of an operation, are kept.
    """
    limit = max(limit, _MIN_PART_SIZE)
    if size_of(value) <= limit:
        return value
    if isinstance(value, str):
        return value[: limit // (2 if value.isascii() and value.isprintable() else 10)] + "..."
    if isinstance(value, list | tuple):
        return value[: len(list(takewhile(limit.__ge__, accumulate(map(size_of, value)))))]
    if isinstance(value, dict):
        fields = islice(value.items(), _MAX_FIELDS)
        return {abbreviate(key, 0): abbreviate(item, limit // len(value)) for key, item in fields}
    return value
