"""Go format strings for values (the `stringformat` filter) and for times (`now`, `date`)."""

import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from lxdnode.drivers.images.templating.values import check_length, to_bytes, to_string

_DIRECTIVE = re.compile(r"%([-+ 0#]*)([0-9]*)(?:\.([0-9]*))?(.?)", re.DOTALL)
_TYPE_NAMES = {bool: "bool", int: "int", float: "float64", list: "[]string", type(None): "<nil>"}


def format_value(layout: str, value: Any) -> str:
    """Format one value like Go's `fmt.Sprintf`, including its `%!verb(...)` output for mismatched formats."""
    unused = [value]

    def replace(match: re.Match[str]) -> str:
        flags, width, precision, verb = match.groups()
        if verb == "%":
            return "%"
        if not verb:
            return "%!(NOVERB)"
        if not unused:
            return f"%!{verb}(MISSING)"
        digits = None if precision is None else check_length(int(precision or 0))
        return _pad(_convert(unused.pop(), verb, flags, digits), flags, check_length(int(width or 0)))

    text = _DIRECTIVE.sub(replace, layout)
    return f"{text}%!(EXTRA {_describe(value)})" if unused else text


def _pad(text: str, flags: str, width: int) -> str:
    if "-" in flags:
        return text.ljust(width)
    return text.zfill(width) if "0" in flags else text.rjust(width)


def _convert(value: Any, verb: str, flags: str, precision: int | None) -> str:
    sign = "+" if "+" in flags else " " if " " in flags else ""
    if verb == "T":
        return _type_name(value)
    if type(value) is int and verb in "vdboxX":
        prefix = {"b": "0b", "o": "0", "x": "0x", "X": "0X"}.get(verb, "") if "#" in flags else ""
        return ("-" if value < 0 else sign) + prefix + format(abs(value), verb.replace("v", "d")).zfill(precision or 0)
    if type(value) is int and verb in "cqU":
        character = chr(value) if 0 <= value < 0xD800 or 0xE000 <= value <= 0x10FFFF else "\ufffd"
        return {"c": character, "q": f"'{character}'", "U": f"U+{value:04X}"}[verb]
    if type(value) is float and verb in "vgG" and precision is None:
        return (sign if value >= 0 else "") + _shortest(value)
    if type(value) is float and verb in "veEfFgG":
        return format(value, f"{sign}.{6 if precision is None else precision}{verb.replace('v', 'g')}")
    if isinstance(value, str | list | Mapping) and verb in "vs":
        return to_string(value)[:precision]
    if isinstance(value, str) and verb == "q":
        return json.dumps(value[:precision], ensure_ascii=False)
    if isinstance(value, str) and verb in "xX":
        digits = to_bytes(value)[:precision].hex()
        return digits.upper() if verb == "X" else digits
    if verb == "v" or (verb == "t" and type(value) is bool):
        return _plain(value)
    return f"%!{verb}({_describe(value)})"


def _shortest(value: float) -> str:
    """Return the shortest string that parses back to the float `value`, with an exponent if it is large or small."""
    digits = Decimal(repr(value)).normalize()
    if not digits.is_finite():
        return to_string(value)
    if -4 <= digits.adjusted() < 6:
        return f"{digits:f}"
    return f"{digits.scaleb(-digits.adjusted()):f}e{digits.adjusted():+03d}"


def _plain(value: Any) -> str:
    if value is None:
        return "<nil>"
    if type(value) is float:
        return _shortest(value)
    return to_string(value).lower() if type(value) is bool else to_string(value)


def _type_name(value: Any) -> str:
    return "map[string]string" if isinstance(value, Mapping) else _TYPE_NAMES.get(type(value), "string")


def _describe(value: Any) -> str:
    return "<nil>" if value is None else f"{_type_name(value)}={_plain(value)}"


# A time layout shows how the reference time, Mon Jan 2 15:04:05 MST 2006, would be written. Longer elements come first.
_ELEMENTS = {
    "January": "%B",
    "Jan": "%b",
    "Monday": "%A",
    "Mon": "%a",
    "MST": "%Z",
    "_2006": "_%Y",
    "2006": "%Y",
    "002": "%j",
    "__2": "%_j",
    "_2": "%e",
    "01": "%m",
    "02": "%d",
    "03": "%I",
    "04": "%M",
    "05": "%S",
    "06": "%y",
    "15": "%H",
    "1": "%-m",
    "2": "%-d",
    "3": "%-I",
    "4": "%-M",
    "5": "%-S",
    "PM": "%p",
    "pm": "%P",
}
_LAYOUT = re.compile(
    r"(?P<word>(?:Jan(?!uary)|Mon(?!day))[a-z])"
    r"|(?P<zone>[-Z]07(?::00:00|0000|:00|00)?)"
    r"|(?P<fraction>[.,](?:0{1,9}|9{1,9})(?![0-9]))"
    rf"|(?P<element>{'|'.join(_ELEMENTS)})"
)


def format_time(layout: str, time: datetime) -> str:
    """Format a time like Go's `time.Format`. A time without a zone is taken as local time."""
    aware = time if time.tzinfo else time.astimezone()
    return _LAYOUT.sub(lambda match: _TIME_PARTS[match.lastgroup or ""](match[0], aware), layout)


TIME_METHODS: dict[str, Callable[..., Any]] = {
    "Format": lambda time, layout: format_time(to_string(layout), time),
    "UTC": lambda time: time.astimezone(UTC),
    "Unix": lambda time: int(time.timestamp()),
    "Year": lambda time: time.year,
    "YearDay": lambda time: time.timetuple().tm_yday,
    "Month": lambda time: format_time("January", time),
    "Weekday": lambda time: format_time("Monday", time),
    "Day": lambda time: time.day,
    "Hour": lambda time: time.hour,
    "Minute": lambda time: time.minute,
    "Second": lambda time: time.second,
}
"""The methods of Go's `time.Time` that a template can call."""


def _zone(element: str, time: datetime) -> str:
    if element[0] == "Z" and not time.utcoffset():
        return "Z"
    offset = time.strftime("%z").ljust(7, "0")
    full = f"{offset[:3]}:{offset[3:5]}:{offset[5:7]}" if ":" in element else offset
    return full[: len(element)]


def _fraction(element: str, time: datetime) -> str:
    text = f"{element[0]}{time.microsecond:06d}000"[: len(element)]
    return text.rstrip("0").rstrip(".,") if element[1] == "9" else text


_TIME_PARTS: Mapping[str, Callable[[str, datetime], str]] = {
    "word": lambda element, _: element,
    "zone": _zone,
    "fraction": _fraction,
    "element": lambda element, time: time.strftime(_ELEMENTS[element]),
}
