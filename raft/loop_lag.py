"""Histogram of event loop lag, which shows whether other work in the process is delaying Raft."""

from bisect import bisect_left

BOUNDS = tuple(0.1 * 1.25**step for step in range(-31, 29))
"""Upper bucket bounds in seconds, from 0.1 ms to 50 s in steps of 25%. One bound is exactly 0.1."""


class LagHistogram:
    """Histogram of how late Raft steps start. `counts` has one extra bucket for values above all `BOUNDS`."""

    __slots__ = ("counts",)

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)

    def record(self, seconds: float) -> None:
        """Count one Raft step that started `seconds` after its deadline (zero or negative if on time)."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
