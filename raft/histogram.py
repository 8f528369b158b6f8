"""A histogram of durations that is cheap enough to update in every Raft step and every request."""

from bisect import bisect_left

BOUNDS = tuple(0.1 * 1.25**step for step in range(-31, 29))
"""Upper bucket bounds in seconds, from 0.1 ms to 50 s in steps of 25%. One bound is exactly 0.1."""


class Histogram:
    """Histogram of durations. `counts` has one extra bucket for values above all `BOUNDS`."""

    __slots__ = ("counts", "total")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.total = 0.0

    def record(self, seconds: float) -> None:
        """Count one duration. A negative one, such as the lag of an early step, counts as zero."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.total += max(seconds, 0.0)
