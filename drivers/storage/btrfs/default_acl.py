"""Keep the files in a `btrfs send` stream from inheriting the default ACL of the subvolume's top directory.

A stream creates every file in the top directory, and then renames it. If that directory has a default ACL by then, all
files get an ACL that their originals lack. The stream is corrected by its sender, so that any receiver benefits.
Rejected: repairing the result, which is read-only and the parent of the next stream.
"""

import errno
import os
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

from lxdnode.drivers.chunk_reader import ChunkReader
from lxdnode.drivers.storage.btrfs.stream_commands import (
    END,
    HEADER,
    REMOVE_XATTR,
    SET_XATTR,
    SNAPSHOT,
    STREAM_HEADER_SIZE,
    attribute,
    encode,
)

_NAME = b"system.posix_acl_default"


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
    target = attribute("path", b"") + attribute("name", _NAME)
    yield await reader.read(STREAM_HEADER_SIZE)
    while len(header := await reader.read(HEADER.size)) == HEADER.size:
        length, command, _checksum = HEADER.unpack(header)
        body = await reader.read(length)
        if command == END and acl:
            yield encode(SET_XATTR, target + attribute("data", acl))
        if not (command in (SET_XATTR, REMOVE_XATTR) and body.startswith(target)):
            yield header + body
        if command == SNAPSHOT:  # Removing an ACL succeeds even if the parent had none.
            yield encode(REMOVE_XATTR, target)
