"""The backoff of `boot.autorestart`. It is kept in memory: the next daemon process autostarts what was waiting."""

import trio

KEY = "boot.autorestart"
_FIRST_DELAY = 1.0
_MAX_DELAY = 60.0
_STABLE_TIME = 60.0
"""Seconds that an instance must run for its next delay to be the first again."""


class Backoff:
    """Tracks which instances wait for a restart, by ID."""

    def __init__(self) -> None:
        self._waiting: dict[str, float] = {}
        """When each restart is due."""
        self._last: dict[str, tuple[float, float]] = {}
        """The delay of each recent restart, and when it was due."""

    def schedule(self, id: str) -> float:
        """Mark an instance as waiting, for twice as long as last time. Return when it is due, on trio's clock."""
        now = trio.current_time()
        self._last = {other: last for other, last in self._last.items() if now < last[1] + _STABLE_TIME}
        delay = min(2 * self._last[id][0], _MAX_DELAY) if id in self._last else _FIRST_DELAY
        self._last[id] = (delay, now + delay)
        self._waiting[id] = now + delay
        return now + delay

    def due(self, id: str) -> float | None:
        """Return the result of `schedule` while an instance waits or is being restarted."""
        return self._waiting.get(id)

    def finish(self, id: str) -> None:
        """End an instance's wait, but remember its delay."""
        self._waiting.pop(id, None)

    def cancel(self, id: str) -> None:
        """End an instance's wait and forget its delay, because a client has started or stopped it."""
        self.finish(id)
        self._last.pop(id, None)
