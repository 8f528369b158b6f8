"""The `?filter=` parameter of list endpoints (API extension `api_filtering`).

The syntax is `FIELD eq VALUE and not FIELD ne "VALUE" or ...`, evaluated left to right without precedence, as in LXD. A
field is a dotted path into the rendered object. A value matches literally or as a regular expression, ignoring case.
"""

import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
import re2

from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.trio_util import take_turn

MAX_CHARACTERS, MAX_CLAUSES = 4096, 32
"""Limits on the size of a filter. They keep filters cheap, since untrusted clients can filter public images."""
MAX_DOTS = 32
"""Maximum number of dots in a field name. Each costs a lookup in every object."""
_SLICE = 0.002
"""Seconds to filter before yielding to the event loop."""
_MAX_STEPS = 1_000_000
"""Maximum work of regular expressions per object, as instructions times characters. That takes about 10 ms."""
_PATTERN_MEMORY = 64 * 2**10
"""Maximum size in bytes of a compiled regular expression, which limits the time to compile and match it."""
_SPECIAL = frozenset(r"\.+*?()|[]{}^$")
T = TypeVar("T")


class _Budget:
    """The work that a filter's regular expressions may still do on the current object."""

    steps = _MAX_STEPS

    def spend(self, steps: int) -> None:
        self.steps -= steps
        if self.steps < 0:
            raise Invalid("Invalid filter: it is too expensive. Use shorter regular expressions, or shorter fields")


@dataclass(frozen=True)
class _Clause:
    joined_by_or: bool
    negated: bool
    field: str
    equals: Callable[[str], bool]

    def matches(self, data: Any) -> bool:
        return _matches(_find(data, self.field), self.equals) != self.negated


async def apply_filter(text: str, objects: Iterable[tuple[T, Any]]) -> list[T]:
    """Return the items that match a filter expression, given (item, rendered object) pairs.

    Raises:
        Invalid: The filter is malformed or too expensive.
    """
    matches, matching, started = parse(text), [], time.perf_counter()
    for obj, data in objects:
        if matches(data):
            matching.append(obj)
        if time.perf_counter() - started > _SLICE:
            await take_turn()
            started = time.perf_counter()
    return matching


def parse(text: str) -> Callable[[Any], bool]:
    """Compile a filter expression into a predicate on rendered objects. An empty filter matches everything.

    Raises:
        Invalid: The filter is malformed. The predicate raises it too, for an object on which it is too expensive.
    """
    budget = _Budget()
    clauses = _clauses(_tokenize(text), budget)

    def matches(rendered: Any) -> bool:
        data = msgspec.to_builtins(rendered)
        result, budget.steps = True, _MAX_STEPS
        for clause in clauses:
            holds = clause.matches(data)
            result = result or holds if clause.joined_by_or else result and holds
        return result

    return matches


def _tokenize(text: str) -> list[str]:
    if len(text) > MAX_CHARACTERS:
        raise Invalid(f"Invalid filter: it has {len(text)} characters, but at most {MAX_CHARACTERS} are allowed")
    try:
        return shlex.split(text.replace("\\", "\\\\"))  # Backslashes belong to the regular expression.
    except ValueError as error:
        raise Invalid(f"Invalid filter '{text}': {error}") from None


def _clauses(tokens: list[str], budget: _Budget) -> list[_Clause]:
    clauses: list[_Clause] = []
    rest = list(tokens)
    while rest:
        if len(clauses) == MAX_CLAUSES:
            raise Invalid(f"Invalid filter: it has more than {MAX_CLAUSES} clauses")
        joined_by_or = False
        if clauses:
            joined_by_or = _take(rest, "and", "or") == "or"
        negated = rest[:1] == ["not"]
        if negated:
            rest.pop(0)
        field = _take(rest)
        if field.count(".") > MAX_DOTS:
            raise Invalid(f"Invalid filter: a field name has more than {MAX_DOTS} dots")
        negated ^= _take(rest, "eq", "ne") == "ne"
        clauses.append(_Clause(joined_by_or, negated, field, _comparison(_take(rest), budget)))
    return clauses


def _take(rest: list[str], *allowed: str) -> str:
    """Pop the next filter token, which must be one of `allowed` if any are given."""
    token = rest.pop(0) if rest else ""
    if not token or (allowed and token not in allowed):
        wanted = " or ".join(allowed) or "a field or a value"
        raise Invalid(f"Invalid filter: expected {wanted}, found '{token}'")
    return token


def _find(data: Any, path: str) -> Any:
    """Return the value at a dotted path, or None. Keys may contain dots, so the longest matching key is used."""
    while path:
        names = data if isinstance(data, Mapping) else ()
        name = path
        while name not in names:
            name, dot, _rest = name.rpartition(".")
            if not dot:
                return None
        data, path = data[name], path[len(name) + 1 :]
    return data


def _comparison(value: str, budget: _Budget) -> Callable[[str], bool]:
    """Return a function that compares a text with a filter value.

    As in LXD, the value is a regular expression that must match the whole text unless it contains `^` or `$`. RE2 has
    Go's syntax and needs linear time, whereas a client could make `re` block the event loop indefinitely.
    """
    options = re2.Options()
    options.case_sensitive, options.log_errors, options.max_mem = False, False, _PATTERN_MEMORY
    literal = value.lower()
    try:
        pattern = re2.compile(value, options) if _SPECIAL.intersection(value) else None
    except (re2.error, UnicodeError):
        pattern = None
    if pattern is None:
        return lambda text: len(text) <= len(literal) and text.lower() == literal
    search = pattern.search if "^" in value or "$" in value else pattern.fullmatch
    instructions = pattern.programsize

    def equals(text: str) -> bool:
        if text.lower() == literal:
            return True
        budget.spend(instructions * len(text))
        return search(text) is not None

    return equals


def _matches(actual: Any, equals: Callable[[str], bool]) -> bool:
    """Compare a field with a filter value. A list matches if any of its items does, and a map never."""
    if isinstance(actual, list):
        return any(_matches(item, equals) for item in actual)
    return actual is not None and not isinstance(actual, Mapping) and equals(str(actual))
