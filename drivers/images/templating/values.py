"""Template values and their conversions, and the rendering state with its limits on output, steps and time."""

import math
import re
import time
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

MAX_LENGTH = 1 << 20
"""Maximum characters in the output and in any intermediate value."""
MAX_STEPS = 100_000
"""Step budget, which bounds nested loops. A step is one tag, one variable, 1000 characters or 10 elements."""
_INTEGERS = range(-(2**63), 2**63)
_DECIMAL = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")

Evaluate = Callable[["Rendering"], Any]
"""A compiled expression: returns its value for a rendering."""
Node = Callable[["Rendering"], None]
"""A compiled part of a template: writes its output to a rendering."""


class TemplateError(Exception):
    """A template cannot be parsed or rendered.

    Attributes:
        line: The line of the template, from 1; 0 if it is not known.
    """

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line

    def __str__(self) -> str:
        return f"line {self.line}: {self.args[0]}" if self.line else str(self.args[0])


@contextmanager
def at_line(line: int) -> Iterator[None]:
    """Attribute errors raised in the block to a template line, unless an inner block already did."""
    try:
        yield
    except TemplateError as error:
        error.line = error.line or line
        raise
    except RecursionError:
        raise TemplateError("tags, expressions or macro calls are nested too deeply", line) from None
    except (ArithmeticError, ValueError) as error:
        raise TemplateError(str(error), line) from None


def check_time(deadline: float) -> None:
    """Raise `TemplateError` if this thread's CPU time (`time.thread_time`) has passed `deadline`."""
    if time.thread_time() > deadline:
        raise TemplateError("the instance's templates exceeded the CPU time limit")


class Rendering:
    """State of one template rendering: its variable scopes, output and resource limits.

    Args:
        deadline: CPU time (`time.thread_time`) after which rendering fails.
    """

    def __init__(self, variables: Mapping[str, Any], deadline: float, max_steps: int) -> None:
        self.scope: ChainMap[str, Any] = ChainMap({}, dict(variables))
        self._parts: list[str] = []
        self._size = 0
        self._steps = 0
        self._max_steps = max_steps
        self._deadline = deadline

    @property
    def text(self) -> str:
        """The output written so far."""
        return "".join(self._parts)

    def write(self, text: str) -> None:
        """Append text to the output, enforcing the size limit."""
        self._size += len(text)
        if self._size > MAX_LENGTH:
            raise TemplateError(f"the output has more than {MAX_LENGTH} characters")
        self._parts.append(text)

    def step(self, value: Any = None) -> None:
        """Count one unit of rendering work, plus more for a large `value`.

        Raises:
            TemplateError: The template has exceeded its work limit or its CPU time limit.
        """
        self._steps += 1 + _size(value) // 1000
        if self._steps > self._max_steps:
            raise TemplateError(f"rendering takes more than {self._max_steps} steps")
        check_time(self._deadline)

    @contextmanager
    def inner(self, variables: dict[str, Any], parent: ChainMap[str, Any] | None = None) -> Iterator[None]:
        """Run the `with` block in a new variable scope nested in `parent`, by default in the current scope."""
        outer = self.scope
        self.scope = (outer if parent is None else parent).new_child(variables)
        try:
            yield
        finally:
            self.scope = outer

    def capture(self, body: Node) -> str:
        """Render a node and return its output instead of writing it."""
        outer, self._parts = self._parts, []
        try:
            body(self)
            return self.text
        finally:
            self._parts = outer


def _size(value: Any) -> int:
    """Estimate a value's memory use in characters. Each list or map element adds 100 for its object overhead."""
    if isinstance(value, str):
        return len(value) if value.isascii() else 4 * len(value)  # Python may store four bytes per character.
    if isinstance(value, list):
        return 100 * len(value) + sum(map(_size, value))
    if isinstance(value, Mapping):
        return 100 * len(value) + sum(map(len, value)) + sum(map(_size, value.values()))
    return 0


def to_string(value: Any) -> str:
    """Convert a template value to a string as Go prints it."""
    if value is None:
        return ""
    if isinstance(value, float):
        return f"{value:f}" if math.isfinite(value) else f"{value:+f}".replace("inf", "Inf").replace("+nan", "NaN")
    if isinstance(value, Mapping):
        return "map[" + " ".join(f"{key}:{to_string(value[key])}" for key in sorted(value)) + "]"
    if isinstance(value, list):
        return "[" + " ".join(map(to_string, value)) + "]"
    return "" if callable(value) else str(value)


def is_number(value: Any) -> bool:
    """Return whether a value is an integer or a float. Booleans are neither."""
    return type(value) in (int, float)


def to_float(value: Any) -> float:
    """Convert a number or a numeric string to a float. Any other value is 0."""
    return float(value) if is_number(value) or (isinstance(value, str) and _DECIMAL.fullmatch(value)) else 0.0


def to_int(value: Any) -> int:
    """Convert a number or a numeric string to an integer, rounding towards zero. Any other value is 0."""
    return value if type(value) is int else int(to_float(value))


def numbers(a: Any, b: Any) -> tuple[float, float]:
    """Convert two operands to floats if either is a float, and to integers otherwise."""
    return (to_float(a), to_float(b)) if float in (type(a), type(b)) else (to_int(a), to_int(b))


def equal(a: Any, b: Any) -> bool:
    """Compare values as Go does: 1, 1.0 and true are all different."""
    return bool(a == b) and type(a) is type(b)


def length(value: Any) -> int:
    """Return the length of a string, list or map, and 0 for any other value."""
    return len(value) if isinstance(value, Mapping | str | list) else 0


def to_bytes(text: str) -> bytes:
    """Encode a string as UTF-8, restoring any bytes of the template that were not valid UTF-8."""
    return text.encode(errors="surrogateescape")


def check_length(size: int) -> int:
    """Return `size`, or raise TemplateError if a value of that many characters would be too large."""
    if size > MAX_LENGTH:
        raise TemplateError(f"a value has more than {MAX_LENGTH} characters")
    return size


def items(value: Any) -> Sequence[Any]:
    """Return what a `for` tag iterates over: a list's elements, a map's sorted keys or a string's characters."""
    return sorted(value) if isinstance(value, Mapping) else value if isinstance(value, list | str) else ()


def limited(value: Any) -> Any:
    """Return `value`, or raise `TemplateError` if it exceeds the integer or length limit."""
    if isinstance(value, int) and value not in _INTEGERS:
        raise TemplateError("a number in the template is too large")
    check_length(length(value))
    return value
