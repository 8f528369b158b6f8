"""Template filters. Each takes a value and the argument after the colon, which is None if omitted."""

import random
import re
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any
from urllib.parse import quote_plus

from lxdnode.drivers.images.templating.goformat import format_time, format_value
from lxdnode.drivers.images.templating.values import (
    TemplateError,
    check_length,
    is_number,
    length,
    to_bytes,
    to_float,
    to_int,
    to_string,
)

Filter = Callable[[Any, Any], Any]


def _on_text(work: Callable[[str], Any]) -> Filter:
    return lambda value, _: work(to_string(value))


def _with_count(work: Callable[[str, int], Any]) -> Filter:
    return lambda value, count: work(to_string(value), to_int(count))


def _add(value: Any, other: Any) -> Any:
    return value + other if is_number(value) and is_number(other) else to_string(value) + to_string(other)


def _element(index: int) -> Filter:
    return lambda value, _: value[index] if isinstance(value, list | str) and value else ""


def _random(value: Any, _: Any) -> Any:
    return random.choice(value) if isinstance(value, list | str) and value else value


def _join(value: Any, separator: Any) -> Any:
    if not isinstance(value, list | str):
        return value
    text = to_string(separator)
    check_length(len(text) * (len(value) - 1))
    return text.join(map(to_string, value))


def _split(value: Any, separator: Any) -> list[str]:
    return to_string(value).split(to_string(separator)) if to_string(separator) else list(to_string(value))


def _slice(value: Any, bounds: Any) -> Any:
    parts = [to_int(part) for part in to_string(bounds).split(":", 2)]
    if len(parts) != 2 or parts[0] < 0:
        raise TemplateError('filter slice takes "FROM:TO", and FROM cannot be negative')
    first, last = parts
    return value[first : last if last >= first else None] if isinstance(value, list | str) else value


def _truncate_characters(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    return text[: limit - 3] + "..." if limit >= 3 else text[: max(limit, 0)]


def _title(value: Any, _: Any) -> str:
    return re.sub(r"\b\w", lambda match: match[0].upper(), value.lower()) if isinstance(value, str) else ""


def _capitalize(value: Any, _: Any) -> str:
    return value[:1].upper() + value[1:] if isinstance(value, str) else ""


def _padding(value: Any, width: Any) -> int:
    return max(check_length(to_int(width)) - length(value), 0)


def _center(value: Any, width: Any) -> str:
    spaces = _padding(value, width)
    return " " * (spaces - spaces // 2) + to_string(value) + " " * (spaces // 2)


def _float_format(value: Any, argument: Any) -> Any:
    """Round a number. A whole number is shown without decimals, unless the argument is a positive number."""
    decimals = -1 if argument is None else to_int(argument)
    if abs(decimals) > 100:
        raise TemplateError("filter floatformat takes at most 100 digits")
    number = to_float(value)
    if number.is_integer() and (decimals <= 0 or not is_number(argument)):
        return to_int(value)
    return f"{number:.{abs(decimals)}f}"


def _date(value: Any, layout: Any) -> str:
    if not isinstance(value, datetime):
        raise TemplateError("filters date and time need a time value: use {% now %} for the current time")
    return format_time(to_string(layout), value)


def _yes_no(value: Any, argument: Any) -> str:
    choices = (to_string(argument) or "yes,no").split(",", 3)
    if len(choices) not in (2, 3):
        raise TemplateError("filter yesno takes two or three words, separated by commas")
    return [*choices, "maybe"][2 if value is None else 0 if value else 1]


FILTERS: Mapping[str, Filter] = {
    "add": _add,
    "addslashes": _on_text(lambda text: re.sub(r"([\\'\"])", r"\\\1", text)),
    "capfirst": _capitalize,
    "center": _center,
    "cut": lambda value, what: to_string(value).replace(to_string(what), ""),
    "date": _date,
    "default": lambda value, other: value if value else other,
    "default_if_none": lambda value, other: other if value is None else value,
    "divisibleby": lambda value, by: to_int(by) != 0 and to_int(value) % to_int(by) == 0,
    "first": _element(0),
    "float": lambda value, _: to_float(value),
    "floatformat": _float_format,
    "integer": lambda value, _: to_int(value),
    "join": _join,
    "last": _element(-1),
    "length": lambda value, _: length(value),
    "length_is": lambda value, size: length(value) == to_int(size),
    "ljust": lambda value, width: to_string(value) + " " * _padding(value, width),
    "lower": _on_text(str.lower),
    "make_list": _on_text(list),
    "random": _random,
    "rjust": _with_count(lambda text, width: format_value(f"%{width}s", text)),
    "safe": lambda value, _: value,
    "slice": _slice,
    "split": _split,
    "stringformat": lambda value, layout: format_value(to_string(layout), value),
    "time": _date,
    "title": _title,
    "truncatechars": _with_count(_truncate_characters),
    "upper": _on_text(str.upper),
    "urlencode": _on_text(lambda text: quote_plus(to_bytes(text))),
    "wordcount": _on_text(lambda text: len(text.split())),
    "yesno": _yes_no,
}
