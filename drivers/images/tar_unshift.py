"""Translate the host IDs in the ACLs and file capabilities of a tar stream into container IDs.

tar can map owners, but not these. Rejected: unshifting the volume and shifting it back, as LXD does, which is slow and
modifies snapshots. Python's `tarfile` cannot write sparse files.
"""

import re
from collections.abc import Iterator
from typing import IO

from lxdnode.drivers.linux.idmap import IdMap, Translate, translator
from lxdnode.drivers.linux.idmap_shift import translate_xattr

_BLOCK = 512
_READ_SIZE = 256 << 10
_SIZE = slice(124, 136)
_CHECKSUM = slice(148, 156)
_TYPE = slice(156, 157)
_XATTR = b"SCHILY.xattr."
_ACL_ENTRY = re.compile(rb"\b(user|group):(\d+):")


def unshift(reader: IO[bytes], shifted: IdMap) -> Iterator[bytes]:
    """Yield the output of `tar --format=posix` with its extended headers translated. A truncated stream stays so."""
    translate = translator(shifted, ())
    large_size = 0
    while len(header := reader.read(_BLOCK)) == _BLOCK:
        size = large_size or int(header[_SIZE].strip(b"\0 ") or b"0", 8)
        padded = size + -size % _BLOCK
        if header[_TYPE] == b"x":
            if len(body := reader.read(padded)) < padded:
                return
            records = list(_records(body[:size]))
            large_size = int(dict(records).get(b"size", 0))  # From 8 GiB, it replaces that of the next header.
            body = b"".join(_record(key, _translated(key, value, translate)) for key, value in records)
            yield _with_size(header, len(body)) + body + bytes(-len(body) % _BLOCK)
            continue
        large_size = 0
        yield header
        while data := reader.read(min(padded, _READ_SIZE)):
            padded -= len(data)
            yield data


def _records(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and value of each `LENGTH KEY=VALUE` line. The keys of sparse files repeat."""
    start = 0
    while start < len(body):
        space = body.index(b" ", start)
        start += int(body[start:space])
        key, _, value = body[space + 1 : start - 1].partition(b"=")
        yield key, value


def _record(key: bytes, value: bytes) -> bytes:
    rest = b" %b=%b\n" % (key, value)
    estimate = len(rest) + len(str(len(rest)))  # The length includes its own digits.
    return b"%d%b" % (len(rest) + len(str(estimate)), rest)


def _translated(key: bytes, value: bytes, translate: Translate) -> bytes:
    def entry(match: re.Match[bytes]) -> bytes:
        id = translate(int(match[2]), int(match[2]))[match[1] == b"group"]
        return match[0] if id == -1 else b"%b:%d:" % (match[1], id)

    if key.startswith(b"SCHILY.acl."):
        return _ACL_ENTRY.sub(entry, value)
    if key.startswith(_XATTR) and value:
        return translate_xattr(key.removeprefix(_XATTR).decode("latin-1"), value, translate)
    return value


def _with_size(header: bytes, size: int) -> bytes:
    changed = bytearray(header)
    changed[_SIZE] = b"%011o\0" % size
    changed[_CHECKSUM] = b" " * 8
    changed[_CHECKSUM] = b"%06o\0 " % sum(changed)
    return bytes(changed)
