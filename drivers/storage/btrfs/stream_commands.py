"""The commands of a `btrfs send` stream, as far as we correct them. See the btrfs manual, "Send stream format"."""

import struct

STREAM_HEADER_SIZE = 17
HEADER = struct.Struct("<IHI")
"""Begins each command: the length of its body, its number and its checksum."""
SNAPSHOT = 2
SYMLINK = 8
SET_XATTR = 13
REMOVE_XATTR = 14
CHMOD = 18
CHOWN = 19
END = 21
_ATTRIBUTE_TYPES = {"mode": 5, "name": 13, "data": 14, "path": 15}
_CRC32C_POLYNOMIAL = 0x82F63B78


def attribute(kind: str, value: bytes) -> bytes:
    """Encode an attribute for the body of a command. `kind` is `mode`, `name`, `data` or `path`."""
    return struct.pack("<HH", _ATTRIBUTE_TYPES[kind], len(value)) + value


def encode(command: int, body: bytes) -> bytes:
    """Encode a command with its header."""
    checksum = 0
    for byte in HEADER.pack(len(body), command, 0) + body:
        checksum ^= byte
        for _bit in range(8):
            checksum = checksum >> 1 ^ (_CRC32C_POLYNOMIAL if checksum & 1 else 0)
    return HEADER.pack(len(body), command, checksum) + body
