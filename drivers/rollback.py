"""Roll back partly completed changes to the host when an operation fails."""

import inspect
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

import trio

_STEP_TIMEOUT = 1800.0
"""Timeout in seconds per rollback step, so that a hung host cannot keep an operation open forever. A step may have to
delete millions of files after a cancelled copy.
"""


class Rollback:
    """A stack of rollback steps that run in reverse order if the `async with` block fails.

    Register each step before the work that it reverts, so that partial work is rolled back too. A step must therefore
    tolerate work that never began.

    Steps may be sync or async, and are shielded from cancellation. A failing step is added to the original exception as
    a note and does not stop the others.
    """

    def __init__(self) -> None:
        self._steps: list[tuple[str, Callable[[], Any]]] = []

    def add(self, description: str, step: Callable[..., Any], *arguments: Any) -> None:
        """Register a rollback step for the work that follows. `description` describes it in error messages."""
        self._steps.append((description, lambda: step(*arguments)))

    def discard(self) -> None:
        """Discard all rollback steps, even if the block fails. Recovery code must then finish or revert the work."""
        self._steps.clear()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._steps.clear()
        while self._steps:
            what, step = self._steps.pop()
            try:
                await _run(step)
            except Exception as failure:
                assert error is not None
                error.add_note(f"could not undo: {what}: {failure}")


async def _run(step: Callable[[], Any]) -> None:
    with trio.fail_after(_STEP_TIMEOUT) as scope:
        scope.shield = True
        result = step()
        if inspect.isawaitable(result):
            await result
