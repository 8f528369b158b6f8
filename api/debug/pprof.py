"""Encode profiles in pprof format (gzipped protocol buffers), for `go tool pprof` and speedscope.

The few fields needed are encoded by hand, because the protobuf package would require generated code.
"""

import gzip
from collections.abc import Iterable, Mapping

Frame = tuple[str, str, int]
"""A stack frame as (function, file, line)."""
Stack = tuple[Frame, ...]
"""A call stack, innermost frame first."""


def encode(samples: Mapping[Stack, Iterable[int]], types: Iterable[tuple[str, str]], seconds: float = 0.0) -> bytes:
    """Encode samples as a pprof profile. Each sample has one value per (name, unit) pair in `types`."""
    strings: dict[str, int] = {"": 0}
    functions: dict[tuple[str, str], int] = {}
    locations: dict[Frame, int] = {}

    def number(text: str) -> int:
        return strings.setdefault(text, len(strings))

    def locate(frame: Frame) -> int:
        functions.setdefault(frame[:2], len(functions) + 1)
        return locations.setdefault(frame, len(locations) + 1)

    parts = [_message(1, _number(1, number(what)) + _number(2, number(unit))) for what, unit in types]
    for stack, values in samples.items():
        location_ids = b"".join(_varint(locate(frame)) for frame in stack)
        parts.append(_message(2, _message(1, location_ids) + _message(2, b"".join(map(_varint, values)))))
    for (function, file, line), id in locations.items():
        where = _number(1, functions[function, file]) + _number(2, line)
        parts.append(_message(4, _number(1, id) + _message(4, where)))
    for (function, file), id in functions.items():
        parts.append(_message(5, _number(1, id) + _number(2, number(function)) + _number(4, number(file))))
    parts += [_message(6, text.encode()) for text in strings]
    return gzip.compress(b"".join([*parts, _number(10, int(seconds * 1e9))]))


def _varint(value: int) -> bytes:
    parts = bytearray()
    while value > 0x7F:
        parts.append(value & 0x7F | 0x80)
        value >>= 7
    parts.append(value)
    return bytes(parts)


def _number(field: int, value: int) -> bytes:
    return _varint(field << 3) + _varint(value)


def _message(field: int, content: bytes) -> bytes:
    return _varint(field << 3 | 2) + _varint(len(content)) + content
