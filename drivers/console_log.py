"""The console log of an instance: a file, and the one before its last rotation."""

import codecs
import os
import stat
from contextlib import ExitStack, suppress
from pathlib import Path

from lxdnode.drivers.errors import DriverError

LOG_SIZE = 128 * 2**10
"""Bytes of console log to keep, the same as LXD's ring buffer."""
APPLICATION_LOG_SIZE = 2**20
"""Bytes after which the log of an application container is rotated. `lxc/interposer.c` has the same value."""


def append(file: Path, output: bytes | bytearray) -> None:
    """Add to the log and rotate it, as liblxc does for containers. Raises OSError."""
    with open(file, "ab") as log:
        log.write(output)
        is_full = log.tell() >= LOG_SIZE
    if is_full:
        file.rename(_rotated_log(file))
        file.touch()


def read(file: Path) -> bytes:
    """Return the last `LOG_SIZE` bytes of the console log, including the rotated file.

    Raises:
        FileNotFoundError: The container has never run.
    """
    current = file.read_bytes()
    former = _rotated_log(file)
    before = former.read_bytes() if former.exists() else b""
    return (before + current)[-LOG_SIZE:]


def read_after(file: Path, cursor: str) -> tuple[str, str]:
    """Return up to `LOG_SIZE` bytes of the log as text, and the cursor at which to continue. Blocks.

    Args:
        cursor: From an earlier call. If it is "", or its position is gone, reading starts at the oldest output.
    """
    identity, _, position = cursor.partition(":")
    with ExitStack() as stack:
        opened: dict[str, int] = {}
        for path in (file, _rotated_log(file)):  # In this order, a concurrent rotation skips no newer file.
            with suppress(FileNotFoundError):
                descriptor = stack.enter_context(open(path, "rb")).fileno()
                opened[str(os.fstat(descriptor).st_ino)] = descriptor
        names = list(reversed(opened))
        offset = int(position) if identity in opened and position.isdecimal() and len(position) < 20 else 0
        for name in names[names.index(identity) if identity in opened else 0 :]:
            if name != identity or offset > os.fstat(opened[name]).st_size:
                offset = 0
            text, length = codecs.utf_8_decode(os.pread(opened[name], LOG_SIZE, offset), "replace", False)
            if length:
                return text, f"{name}:{offset + length}"
            cursor = f"{name}:{offset}"
    return "", cursor


def clear(file: Path) -> None:
    """Truncate the console log and delete the rotated file. The writer continues at the new end.

    Raises:
        DriverError: The log is not a regular file.
    """
    if not stat.S_ISREG(file.lstat().st_mode):
        raise DriverError("The console log is not a regular file")
    _rotated_log(file).unlink(missing_ok=True)
    os.truncate(file, 0)


def _rotated_log(file: Path) -> Path:
    return file.with_name(file.name + ".1")
