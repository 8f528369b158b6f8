"""Recognize the `btrfs send` streams that would clear set-ID bits. All others must not cost a walk of the volume."""

import pytest

from lxdnode.drivers.storage.btrfs.set_id_bits import CommandWatcher
from lxdnode.drivers.storage.btrfs.stream_commands import CHMOD, CHOWN, END, STREAM_HEADER_SIZE, SYMLINK, encode

RENAME = 9
UTIMES = 20


@pytest.mark.parametrize("block_size", [1, 7, 1000])
@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([CHOWN, CHMOD, UTIMES], False),
        ([SYMLINK, RENAME, CHOWN, UTIMES], False),
        ([CHOWN, UTIMES], True),
        ([CHOWN, CHOWN, CHMOD], True),
        ([SYMLINK, RENAME, CHOWN, UTIMES, CHOWN], True),
    ],
)
def test_chown_without_chmod_is_found(commands: list[int], expected: bool, block_size: int) -> None:
    body = encode(CHOWN, b"") * 2  # The contents of a file are not commands.
    stream = bytes(STREAM_HEADER_SIZE) + b"".join(encode(command, body) for command in commands) + encode(END, b"")
    watcher = CommandWatcher()
    for start in range(0, len(stream), block_size):
        watcher.feed(stream[start : start + block_size])
    assert watcher.has_lone_chown == expected
