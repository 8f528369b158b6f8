"""Keep the files in a `btrfs send` stream from inheriting the default ACL of the subvolume's top directory.

A stream creates every file in the top directory, and then renames it. If that directory has a default ACL by then, all
files get an ACL that their originals lack. The stream is corrected by its sender, so that any receiver benefits.
Rejected: repairing the result, which is read-only and the parent of the next stream. The format is described in the
btrfs documentation, "Send stream format".
"""

import errno
import os
import struct
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

from lxdnode.drivers.chunk_reader import ChunkReader

_NAME = b"system.posix_acl_default"
_STREAM_HEADER_SIZE = 17
_COMMAND_HEADER = struct.Struct("<IHI")  # length of the body, command, checksum
_SNAPSHOT = 2
_SET_XATTR = 13
_REMOVE_XATTR = 14
_END = 21
_ATTRIBUTE_TYPES = {"name": 13, "data": 14, "path": 15}
_CRC32C_POLYNOMIAL = 0x82F63B78


def read(subvolume: Path | None) -> bytes:
    """Return the default ACL of a subvolume's top directory as an extended attribute, or b"" if there is none."""
    try:
        return os.getxattr(subvolume, _NAME, follow_symlinks=False) if subvolume else b""
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOENT):  # `btrfs send` reports a missing one.
            return b""
        raise


async def set_last(stream: AsyncIterator[bytes | bytearray], acl: bytes) -> AsyncGenerator[bytes, None]:
    """Yield a send stream in which the top directory has no default ACL until it gets `acl`, if any, at the end."""
    reader = ChunkReader(stream)
    target = _attribute("path", b"") + _attribute("name", _NAME)
    yield await reader.read(_STREAM_HEADER_SIZE)
    while len(header := await reader.read(_COMMAND_HEADER.size)) == _COMMAND_HEADER.size:
        length, command, _checksum = _COMMAND_HEADER.unpack(header)
        body = await reader.read(length)
        if command == _END and acl:
            yield _command(_SET_XATTR, target + _attribute("data", acl))
        if not (command in (_SET_XATTR, _REMOVE_XATTR) and body.startswith(target)):
            yield header + body
        if command == _SNAPSHOT:  # Removing an ACL succeeds even if the parent had none.
            yield _command(_REMOVE_XATTR, target)


def _attribute(kind: str, value: bytes) -> bytes:
    return struct.pack("<HH", _ATTRIBUTE_TYPES[kind], len(value)) + value


def _command(command: int, body: bytes) -> bytes:
    checksum = 0
    for byte in _COMMAND_HEADER.pack(len(body), command, 0) + body:
        checksum ^= byte
        for _bit in range(8):
            checksum = checksum >> 1 ^ (_CRC32C_POLYNOMIAL if checksum & 1 else 0)
    return _COMMAND_HEADER.pack(len(body), command, checksum) + body
