"""On-disk frame format of the Raft log and snapshots: magic, length, CRC32 and payload.

The format lets a reader distinguish a torn final write from corruption of synced data.
"""

import struct
import zlib
from collections.abc import Iterator
from itertools import pairwise

MAGIC = b"lxr1"
_HEADER = struct.Struct(">4sII")


SECTOR = 512
verify_checksums = True
"""Whether checksums are verified. Disabled only by tests that must detect the missing check."""


class CorruptionError(Exception):
    """Data that was synced to disk is corrupt or unreadable. The message describes how to recover."""


class NewerFormat(CorruptionError):
    """A file is intact but was written by a newer lxd-node. Resynchronizing from other members would not help."""

    def __init__(self, message: str, level: int) -> None:
        """Record the schema version that the file requires, or a lower bound for it, in `level`."""
        self.level = level
        super().__init__(message)


def frame(payload: bytes) -> bytes:
    return _HEADER.pack(MAGIC, len(payload), zlib.crc32(payload)) + payload


def payload_at(data: bytes, offset: int) -> bytes | None:
    """Return the payload of the frame at `offset`, or None if the frame is incomplete or corrupt.

    An empty payload is invalid, because a half-written header looks like one.
    """
    if offset + _HEADER.size > len(data):
        return None
    magic, length, checksum = _HEADER.unpack_from(data, offset)
    payload = data[offset + _HEADER.size : offset + _HEADER.size + length]
    is_complete = (
        magic == MAGIC and len(payload) == length > 0 and (zlib.crc32(payload) == checksum or not verify_checksums)
    )
    return payload if is_complete else None


def payloads(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (end offset, payload) for each frame, stopping at the first incomplete or corrupt one."""
    offset = 0
    while (payload := payload_at(data, offset)) is not None:
        offset += _HEADER.size + len(payload)
        yield offset, payload


def is_torn(data: bytes, offset: int) -> bool:
    """Return whether the invalid frame at `offset` could be a partial write left by a crash.

    A torn frame is shorter than its header says or has an unwritten sector. A complete frame with a bad checksum counts
    as corruption, because it may have been synced. A frame followed by more data was certainly synced.
    """
    if offset + _HEADER.size > len(data):
        return True
    if _has_corrupt_header(data, offset):
        return False
    magic, length, checksum = _HEADER.unpack_from(data, offset)
    end = offset + _HEADER.size
    head_is_whole = magic == MAGIC and not _lacks_sector(data[: end + -end % SECTOR], offset)
    if head_is_whole and offset + _HEADER.size + length < len(data):
        return False
    if _lacks_sector(data, offset):
        return True
    payload = data[offset + _HEADER.size :]
    return bool(magic == MAGIC and len(payload) < length and zlib.crc32(payload) != checksum)


def _has_corrupt_header(data: bytes, offset: int) -> bool:
    """Return whether the frame at `offset` is intact except for one flipped bit in its magic or length.

    Such a frame was synced, so it is corrupt rather than torn.
    """
    magic, length, checksum = _HEADER.unpack_from(data, offset)
    flipped_bits = int.from_bytes(magic) ^ int.from_bytes(MAGIC)
    payload = memoryview(data)[offset + _HEADER.size :]
    lengths = (
        [length ^ 1 << bit for bit in range(32)]
        if flipped_bits == 0
        else [length]
        if flipped_bits.bit_count() == 1
        else []
    )
    return any(zlib.crc32(payload[:length]) == checksum for length in lengths if 0 < length <= len(payload))


def _lacks_sector(data: bytes, offset: int) -> bool:
    """Return whether any sector after `offset` contains only zeros.

    Sectors reach the disk in any order, and unwritten parts of an extended file read as zeros.
    """
    starts = [offset, *range(offset + SECTOR - offset % SECTOR, len(data), SECTOR), len(data)]
    return any(data.count(0, start, end) == end - start for start, end in pairwise(starts))


def may_hold_frame(record: bytes) -> bool:
    """Return whether an encoded frame's payload contains the magic bytes that mark the start of a frame.

    User-supplied data can contain them. If such a frame were partly written, its payload could be mistaken for further
    frames.
    """
    return record.find(MAGIC, 1) >= 0


def has_later_frame(data: bytes, offset: int) -> bool:
    """Return whether a valid frame starts after `offset`, which rules out a torn write at `offset`."""
    while (offset := data.find(MAGIC, offset + 1)) >= 0:
        if payload_at(data, offset) is not None:
            return True
    return False
