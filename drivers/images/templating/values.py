"""The values of templates: what they look like and which are true, the filters that make others of them, and the
rendering in which they are, with the limits on its output and its steps.

Refuses to know syntax, and filters that ask for time, chance or the network."""

import html
import re
import time
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote_plus

LARGEST = 1 << 20
"""Characters of the output, and of any value on the way."""
_STEPS = 100_000
"""Tags, variables, thousands of characters and tens of elements that are looked at: a loop in a loop in a loop ends
here."""
_INTEGERS = range(-(2**63), 2**63)

Evaluate = Callable[["Rendering"], Any]
"""An expression: its value in a rendering."""
Node = Callable[["Rendering"], None]
"""A piece of a template: writes what it renders to."""


class TemplateError(Exception):
    """What a template cannot be rendered for."""


def check_time(end: float) -> None:
    """TemplateError once `time.thread_time` is beyond `end`."""
    if time.thread_time() > end:
        raise TemplateError("the templates of the container compute for too long")


class Rendering:
    """`scope`: the variables, the innermost first. `end`: the `time.thread_time` at which it is given up."""

    def __init__(self, variables: Mapping[str, Any], end: float) -> None:
        self.scope: ChainMap[str, Any] = ChainMap({}, dict(variables))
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
    def inner(self, /, **variables: Any) -> Iterator[None]:
        """A scope of its own, which ends with the block."""
        outer = self.scope
        self.scope = outer.new_child(variables)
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
        return f"{value:f}"
    if isinstance(value, Mapping):
        return "map[" + " ".join(f"{key}:{shown(value[key])}" for key in sorted(value)) + "]"
    if isinstance(value, list):
        return "[" + " ".join(map(shown, value)) + "]"
    return "" if callable(value) else str(value)


def number(value: Any) -> int | float:
    """A value as a number; what is none is 0."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return 0
    try:
        return float(value) if isinstance(value, float) or "." in str(value) else int(value)
    except ValueError:
        return 0


def items(value: Any) -> Sequence[Any]:
    """What a loop goes through: the elements of a list, the keys of a map in order, the characters of a text."""
    return sorted(value) if isinstance(value, Mapping) else value if isinstance(value, list | str) else ()


def limited(value: Any) -> Any:
    """A value that is not too large. TemplateError."""
    if isinstance(value, int) and value not in _INTEGERS:
        raise TemplateError("a number is too large")
    if isinstance(value, str | list) and len(value) > LARGEST:
        raise TemplateError(f"a value has more than {LARGEST} characters")
    return value


# Filters: functions of a value and of the argument behind the colon (None without one).


_FORMAT = re.compile(r"([^%]*%[-+ 0#]*\d{0,4}(?:\.\d{1,4})?)([sdfxXov])([^%]*)")


def _add(value: Any, other: Any) -> Any:
    if isinstance(value, int | float) and isinstance(other, int | float):
        return value + other
    return shown(value) + shown(other)


def _join(value: Any, between: Any) -> str:
    parts, text = [shown(one) for one in items(value)], shown(between)
    if sum(map(len, parts)) + len(text) * len(parts) > LARGEST:
        raise TemplateError(f"a value has more than {LARGEST} characters")
    return text.join(parts)


def _slice(value: Any, bounds: Any) -> Any:
    first, colon, last = shown(bounds).partition(":")
    if not colon:
        raise TemplateError("slice needs FROM:TO")
    return items(value)[int(number(first)) : int(number(last)) if last else None]


def _truncated(value: Any, most: Any) -> str:
    text, limit = shown(value), int(number(most))
    if len(text) <= limit:
        return text
    return text[: limit - 3] + "..." if limit > 3 else text[:limit]


def _few_words(value: Any, most: Any) -> str:
    words, limit = shown(value).split(), int(number(most))
    return " ".join(words) if len(words) <= limit else " ".join([*words[:limit], "..."])


def _rounded(value: Any, digits: Any) -> str:
    places = int(number(digits)) if digits is not None else -1
    if abs(places) > 100:
        raise TemplateError("floatformat takes at most 100 digits")
    found = float(number(value))
    return f"{found:.0f}" if places < 0 and found == int(found) else f"{found:.{abs(places)}f}"


def _formatted(value: Any, form: Any) -> str:
    text = shown(form)
    match = _FORMAT.fullmatch(text)
    if match is None:
        raise TemplateError(f"stringformat does not know {text!r}")
    before, verb, after = match.groups()
    if not isinstance(value, int | float):
        value = shown(value)  # Python's own words for a function have its address.
    try:
        return str(f"{before}{verb.replace('v', 's')}{after}" % value)
    except (TypeError, ValueError):
        raise TemplateError(f"stringformat: {text!r} does not fit its value") from None


def _yes_or_no(value: Any, words: Any) -> str:
    found = (shown(words) or "yes,no,maybe").split(",")
    if len(found) not in (2, 3):
        raise TemplateError("yesno takes two or three words")
    return found[-1] if value is None else found[0] if value else found[1]


def _plural(value: Any, endings: Any) -> str:
    found = (shown(endings) if endings is not None else "s").split(",")
    return found[-1] if number(value) != 1 else found[0] if len(found) > 1 else ""


def _padded(pad: Callable[[str, int], str]) -> Callable[[Any, Any], str]:
    def work(value: Any, width: Any) -> str:
        if number(width) > LARGEST:
            raise TemplateError(f"a value has more than {LARGEST} characters")
        return pad(shown(value), int(number(width)))

    return work


def _divides(value: Any, by: Any) -> bool:
    return bool(number(by)) and number(value) % number(by) == 0


def _first(value: Any, _: Any) -> Any:
    return next(iter(items(value)), "")


def _last(value: Any, _: Any) -> Any:
    return next(reversed(items(value)), "")


def _on_text(work: Callable[[str], Any]) -> Callable[[Any, Any], Any]:
    return lambda value, _: work(shown(value))


def _numbered(text: str) -> str:
    return "\n".join(f"{number}. {line}" for number, line in enumerate(text.split("\n"), 1))


def _length(value: Any, _: Any) -> int:
    return len(value) if isinstance(value, Mapping | str | list) else 0


FILTERS: Mapping[str, Callable[[Any, Any], Any]] = {
    "add": _add,
    "addslashes": _on_text(lambda text: re.sub(r"([\\'\"])", r"\\\1", text)),
    "capfirst": _on_text(lambda text: text[:1].upper() + text[1:]),
    "center": _padded(str.center),
    "cut": lambda value, what: shown(value).replace(shown(what), ""),
    "default": lambda value, other: value if value else other,
    "default_if_none": lambda value, other: other if value is None else value,
    "divisibleby": _divides,
    "escape": _on_text(lambda text: html.escape(text).replace("&#x27;", "&#39;")),
    "first": _first,
    "float": lambda value, _: float(number(value)),
    "floatformat": _rounded,
    "integer": lambda value, _: int(number(value)),
    "join": _join,
    "last": _last,
    "length": _length,
    "length_is": lambda value, size: _length(value, None) == number(size),
    "linebreaksbr": _on_text(lambda text: text.replace("\n", "<br />")),
    "linenumbers": _on_text(_numbered),
    "ljust": _padded(str.ljust),
    "lower": _on_text(str.lower),
    "make_list": _on_text(list),
    "pluralize": _plural,
    "rjust": _padded(str.rjust),
    "safe": lambda value, _: value,
    "slice": _slice,
    "split": lambda value, by: shown(value).split(shown(by)) if by else list(shown(value)),
    "stringformat": _formatted,
    "striptags": _on_text(lambda text: re.sub(r"<[^<>]*>", "", text).strip()),
    "title": _on_text(lambda text: " ".join(word[:1].upper() + word[1:].lower() for word in text.split(" "))),
    "truncatechars": _truncated,
    "truncatewords": _few_words,
    "upper": _on_text(str.upper),
    "urlencode": _on_text(quote_plus),
    "wordcount": _on_text(lambda text: len(text.split())),
    "yesno": _yes_or_no,
}
