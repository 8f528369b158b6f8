"""A ring file with a week of usage samples. All functions block.

Each minute of the week has a fixed slot, so the file needs no index and no compaction, and never exceeds 197 KiB. A
slot stores the minute that it is for, so that an unwritten slot or a slot from an earlier week can be recognized. The
file is never synced, so a power cut leaves a gap.
"""

import math
import os
import struct
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import msgspec

SLOT_SECONDS = 60
SLOTS = 7 * 24 * 60
_SLOT = struct.Struct("<I4f")


class UsageSample(msgspec.Struct, frozen=True):
    """Average usage during one step.

    Attributes:
        time: Unix time at which the step begins.
        cpu: Busy cores.
        memory: Bytes.
        received: Network traffic in bytes per second, as is `sent`.
    """

    time: int
    cpu: float
    memory: float
    received: float
    sent: float


def write(path: Path, minutes: range, values: Sequence[float]) -> None:
    """Store one usage sample for each of `minutes`, which are counted from 1970.

    `values` has the figures of a `UsageSample`: CPU, memory, and received and sent network traffic.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        for minute in minutes:
            os.pwrite(descriptor, _SLOT.pack(minute, *values), minute % SLOTS * _SLOT.size)
    finally:
        os.close(descriptor)


def read(path: Path, minutes: range) -> list[UsageSample]:
    """Return the averages over each `minutes.step` minutes, oldest first. Steps without data are left out."""
    try:
        data = path.read_bytes().ljust(SLOTS * _SLOT.size, b"\0")
    except FileNotFoundError:
        return []
    steps = defaultdict[int, list[list[float]]](list)
    for minute in range(minutes.start, minutes.stop):
        stored, *values = _SLOT.unpack_from(data, minute % SLOTS * _SLOT.size)
        if stored == minute and math.isfinite(sum(values)):
            steps[minute - minute % minutes.step].append(values)
    return [
        UsageSample(minute * SLOT_SECONDS, *(round(sum(column) / len(rows), 4) for column in zip(*rows, strict=True)))
        for minute, rows in steps.items()
    ]
