"""Tasks that wait until something holds of a log.

Owns who is woken after a step; refuses to know what is waited for. Rejected: waking them all to look for themselves,
which costs each write a turn of the loop for each of them and each step."""

from collections.abc import Callable

import trio

Condition = Callable[[], bool]


class Conditions:
    """Those for which somebody waits."""

    def __init__(self) -> None:
        self._awaited: dict[trio.Event, Condition] = {}

    async def until(self, condition: Condition) -> None:
        """Returns when a condition holds, without a checkpoint if it does already. Raises what it raises."""
        while not condition():
            self._awaited[woken := trio.Event()] = condition
            try:
                await woken.wait()
            finally:
                del self._awaited[woken]

    def look(self) -> None:
        """Wakes those whose condition holds by now."""
        for woken, condition in self._awaited.items():
            try:
                if condition():
                    woken.set()
            except Exception:  # It would end the log here. Its task asks again, and gets the error.
                woken.set()
