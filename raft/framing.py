"""Records on disk: magic, length, CRC32 and a msgpack payload, so that a torn end is told from damage in the middle.

Owns the framing of journal and snapshots; refuses to know what the payloads mean."""

import struct
import zlib
from collections.abc import Iterator
from itertools import pairwise

MAGIC = b"lxr1"
_HEAD = struct.Struct(">4sII")


SECTOR = 512
compares = True
"""Whether checksums count: switched off by tests alone, which must find that."""


class Damaged(Exception):
    """A file holds something that was once synced and cannot be read now. The message says how to go on."""


class NewerFormat(Damaged):
    """The file is whole: a newer version wrote it. To fetch the state from others would not help."""

    def __init__(self, message: str, level: int) -> None:
        """`level`: what it needs, or the lowest that it may need."""
        self.level = level
        super().__init__(message)


def frame(payload: bytes) -> bytes:
    return _HEAD.pack(MAGIC, len(payload), zlib.crc32(payload)) + payload


def payload_at(data: bytes, offset: int) -> bytes | None:
    """The payload of the frame that starts at `offset`; None when no whole and undamaged frame does. None is empty: a
    head whose second half was never written looks like that."""
    if offset + _HEAD.size > len(data):
        return None
    magic, length, checksum = _HEAD.unpack_from(data, offset)
    payload = data[offset + _HEAD.size : offset + _HEAD.size + length]
    whole = magic == MAGIC and len(payload) == length > 0 and (zlib.crc32(payload) == checksum or not compares)
    return payload if whole else None


def payloads(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Each undamaged frame from the start on, as (offset behind it, payload), up to the first that is not whole."""
    offset = 0
    while (payload := payload_at(data, offset)) is not None:
        offset += _HEAD.size + len(payload)
        yield offset, payload


def is_torn(data: bytes, offset: int) -> bool:
    """Whether what is at `offset` can be the part of a frame that a crash left: it is shorter than it says, or one of
    its sectors was never written. One with all its sectors and a wrong bit is damage, since it may have been synced.
    One with anything behind it was."""
    if offset + _HEAD.size > len(data):
        return True
    if _has_damaged_head(data, offset):
        return False
    magic, length, checksum = _HEAD.unpack_from(data, offset)
    end = offset + _HEAD.size
    head_is_whole = magic == MAGIC and not _lacks_sector(data[: end + -end % SECTOR], offset)
    if head_is_whole and offset + _HEAD.size + length < len(data):
        return False
    if _lacks_sector(data, offset):
        return True
    payload = data[offset + _HEAD.size :]
    return bool(magic == MAGIC and len(payload) < length and zlib.crc32(payload) != checksum)


def _has_damaged_head(data: bytes, offset: int) -> bool:
    """Whether there is a frame at `offset` that is whole but for one bit of its magic or length. It was synced then,
    and what is torn is the one behind it."""
    magic, length, checksum = _HEAD.unpack_from(data, offset)
    wrong = int.from_bytes(magic) ^ int.from_bytes(MAGIC)
    payload = memoryview(data)[offset + _HEAD.size :]
    lengths = [length ^ 1 << bit for bit in range(32)] if wrong == 0 else [length] if wrong.bit_count() == 1 else []
    return any(zlib.crc32(payload[:one]) == checksum for one in lengths if 0 < one <= len(payload))


def _lacks_sector(data: bytes, offset: int) -> bool:
    """Whether a sector is empty behind `offset`. Sectors reach the disk in any order, and what a file grew by reads as
    zeros until it is written."""
    starts = [offset, *range(offset + SECTOR - offset % SECTOR, len(data), SECTOR), len(data)]
    return any(data.count(0, start, end) == end - start for start, end in pairwise(starts))


def may_hold_frame(record: bytes) -> bool:
    """Whether the payload of a frame could pass for frames behind it, if it were torn. Anybody's text can be in it."""
    return record.find(MAGIC, 1) >= 0


def continues(data: bytes, offset: int) -> bool:
    """Whether a whole frame starts anywhere behind `offset`: then what is at `offset` was no torn end."""
    while (offset := data.find(MAGIC, offset + 1)) >= 0:
        if payload_at(data, offset) is not None:
            return True
    return False
