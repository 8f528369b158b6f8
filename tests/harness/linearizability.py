"""A Wing and Gong linearizability checker for client histories.

Each key is an independent register that is either absent or has a version. The search skips visited states and
linearizes operations without side effects as early as possible.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

NEVER = float("inf")
ABSENT = ""
Kind = Literal["create", "update", "delete", "read"]


@dataclass(frozen=True)
class Operation:
    """One client call on a key, with its invocation and return times.

    Attributes:
        result: "ok", "exists", "missing", "changed", the version read, or "unknown" if `returned` is `NEVER`.
        value: The version written, unique in the history.
        expected: The version that an update replaces.
    """

    key: str
    kind: Kind
    result: str
    invoked: float
    returned: float
    value: str = ""
    expected: str = ""


def next_state(state: str, operation: Operation) -> str | None:
    """Return the version after an operation, or None if its result is impossible in `state`."""
    after, result = _do(state, operation)
    return after if operation.result in (result, "unknown") else None


def _do(state: str, operation: Operation) -> tuple[str, str]:
    match operation.kind:
        case "read":
            return state, state
        case "create":
            return (operation.value, "ok") if state == ABSENT else (state, "exists")
        case _ if state == ABSENT:
            return state, "missing"
        case "delete":
            return ABSENT, "ok"
        case "update":
            return (operation.value, "ok") if state == operation.expected else (state, "changed")


def violations(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Return the keys whose histories are not linearizable, with their operations in invocation order."""
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        keys[operation.key].append(operation)
    ordered = {key: sorted(result, key=lambda operation: operation.invoked) for key, result in keys.items()}
    return {key: result for key, result in ordered.items() if not is_linearizable(result)}


def is_linearizable(operations: Sequence[Operation]) -> bool:
    """Return whether one key's operations, sorted by invocation time, are linearizable."""
    known = sum(1 << number for number, operation in enumerate(operations) if operation.result != "unknown")
    seen: set[tuple[int, str]] = set()
    stack = [(0, ABSENT)]
    while stack:
        done, state = stack.pop()
        if done & known == known:
            return True
        if (done, state) in seen:
            continue
        seen.add((done, state))
        stack += _steps(operations, done, state)
    return False


def _steps(operations: Sequence[Operation], done: int, state: str) -> list[tuple[int, str]]:
    """Return the successor states. An operation can be next if it began before any remaining one returned."""
    steps = []
    limit = NEVER
    for number, operation in enumerate(operations):
        if operation.invoked > limit:
            break
        if done >> number & 1:
            continue
        limit = min(limit, operation.returned)
        after = next_state(state, operation)
        if after == state and operation.result != "unknown":
            return [(done | 1 << number, state)]
        if after is not None and after != state:
            steps.append((done | 1 << number, after, operation.result == "unknown"))
    steps.sort(key=lambda step: not step[2])  # Pop operations with known results first.
    return [(mask, after) for mask, after, _ in steps]
