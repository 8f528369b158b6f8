"""Fill a member's disk or corrupt its Raft files."""

import random
from contextlib import suppress
from pathlib import Path

from tests.harness.daemons import Daemon


def damage(member: Daemon, kind: str) -> None:
    """Flip one bit in a stopped member's newest Raft file of the given kind."""
    path = max((member.directory / "raft").glob(f"{kind}-*"))
    data = bytearray(path.read_bytes())
    data[random.Random(7).randrange(len(data))] ^= 4
    path.write_bytes(data)


def fill(member: Daemon) -> Path:
    """Fill a member's disk and return the filler file."""
    path = member.directory / "ballast"
    with open(path, "wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 16))
    with open(path, "ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(64))
    return path
