"""Template values and their conversions, and the rendering state with its limits on output, steps and time."""

import math
import re
import time
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

LARGEST = 1 << 20
"""Characters of the output, and of any value on the way."""
_STEPS = 100_000
"""Tags, variables, thousands of characters and tens of elements that are looked at: a loop in a loop in a loop ends
here."""
_INTEGERS = range(-(2**63), 2**63)
_DECIMAL = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")

Evaluate = Callable[["Rendering"], Any]
"""An expression: its value in a rendering."""
Node = Callable[["Rendering"], None]
"""A piece of a template: writes what it renders to."""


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


class Safe(str):
    """A string that `{% autoescape on %}` does not escape."""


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


def check_time(end: float) -> None:
    """TemplateError once `time.thread_time` is beyond `end`."""
    if time.thread_time() > end:
        raise TemplateError("the templates of the container compute for too long")


class Rendering:
    """`scope`: the variables, the innermost first. `end`: the `time.thread_time` at which it is given up."""

    def __init__(self, variables: Mapping[str, Any], end: float) -> None:
        self.scope: ChainMap[str, Any] = ChainMap({}, dict(variables))
        self.autoescape = False
        self._parts: list[str] = []
        self._size = 0
        self._steps = 0
        self._end = end

    @property
    def text(self) -> str:
        """What was written so far."""
        return "".join(self._parts)

    def write(self, text: str) -> None:
        """Adds to the output."""
        self._size += len(text)
        if self._size > LARGEST:
            raise TemplateError(f"it renders to more than {LARGEST} characters")
        self._parts.append(text)

    def step(self, value: Any = None) -> None:
        """Counts one more tag or variable, and the size of a value that is worked on."""
        self._steps += 1 + _size(value) // 1000
        if self._steps > _STEPS:
            raise TemplateError(f"it takes more than {_STEPS} steps")
        check_time(self._end)

    @contextmanager
    def inner(self, variables: dict[str, Any], parent: ChainMap[str, Any] | None = None) -> Iterator[None]:
        """Run the block in a new scope below `parent`, by default below the current scope."""
        outer = self.scope
        self.scope = (outer if parent is None else parent).new_child(variables)
        try:
            yield
        finally:
            self.scope = outer

    def capture(self, body: Node) -> str:
        """What a piece renders to, which is not written."""
        outer, self._parts = self._parts, []
        try:
            body(self)
            return self.text
        finally:
            self._parts = outer


def _size(value: Any) -> int:
    """The characters of a value, with all that is in it. Each element of a list or a map is an object, which takes as
    much memory as a hundred characters."""
    if isinstance(value, str):
        return len(value) if value.isascii() else 4 * len(value)  # Python may keep each in four bytes.
    if isinstance(value, list):
        return 100 * len(value) + sum(map(_size, value))
    if isinstance(value, Mapping):
        return 100 * len(value) + sum(map(len, value)) + sum(map(_size, value.values()))
    return 0


def shown(value: Any) -> str:
    """A value in the output, as Go prints it."""
    if value is None:
        return ""
    if isinstance(value, float):
        return f"{value:f}" if math.isfinite(value) else f"{value:+f}".replace("inf", "Inf").replace("+nan", "NaN")
    if isinstance(value, Mapping):
        return "map[" + " ".join(f"{key}:{shown(value[key])}" for key in sorted(value)) + "]"
    if isinstance(value, list):
        return "[" + " ".join(map(shown, value)) + "]"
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
    return bool(a == b) and (isinstance(a, str) or type(a) is type(b))


def length(value: Any) -> int:
    """Return the length of a string, list or map, and 0 for any other value."""
    return len(value) if isinstance(value, Mapping | str | list) else 0


def to_bytes(text: str) -> bytes:
    """Encode a string as UTF-8, restoring any bytes of the template that were not valid UTF-8."""
    return text.encode(errors="surrogateescape")


def check_length(size: int) -> int:
    """Return `size`, or raise TemplateError if a value of that many characters would be too large."""
    if size > LARGEST:
        raise TemplateError(f"a value has more than {LARGEST} characters")
    return size


def items(value: Any) -> Sequence[Any]:
    """What a loop goes through: the elements of a list, the keys of a map in order, the characters of a text."""
    return sorted(value) if isinstance(value, Mapping) else value if isinstance(value, list | str) else ()


def limited(value: Any) -> Any:
    """A value that is not too large. TemplateError."""
    if isinstance(value, int) and value not in _INTEGERS:
        raise TemplateError("a number is too large")
    check_length(length(value))
    return value
