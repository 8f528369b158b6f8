"""Bringing running containers to their documents for those who have more than one to see to.

Owns that each has a task of its own, since root inside can hold up the work on its container; refuses to know the
work."""

from collections.abc import Awaitable, Callable

import structlog
import trio

from lxdnode.node.errors import cause, is_fault, words_of

logger = structlog.get_logger(__name__)
_AT_ONCE, _TURN = 4, 0.5
"""How many containers are worked on together, and the seconds after which one does not count among them any more."""


class Update:
    """One run of the work on a container."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: Exception | None = None

    async def wait(self) -> None:
        """Returns when it is done. Raises what the work has raised."""
        await self.done.wait()
        if self.failure is not None:
            raise self.failure


class Updates:
    """Containers are given by id. `apply` is the work, and `spawn(function, id)` starts a task."""

    def __init__(self, apply: Callable[[str], Awaitable[None]], spawn: Callable[..., None]) -> None:
        self._apply = apply
        self._spawn = spawn
        self._next: dict[str, Update | None] = {}
        """The containers that have a task, with the update that it has not begun yet."""
        self._turns = trio.CapacityLimiter(_AT_ONCE)

    def ask(self, id: str) -> Update:
        """An update that begins after this call. It is done whether or not somebody waits, and a failure is logged."""
        if id not in self._next:
            self._spawn(self._follow, id)
        update = self._next[id] = self._next.get(id) or Update()
        return update

    async def _follow(self, id: str) -> None:
        while update := self._next[id]:
            async with trio.open_nursery() as nursery, self._turns:
                self._next[id] = None
                nursery.start_soon(self._run, id, update)
                with trio.move_on_after(_TURN):
                    await update.done.wait()
        del self._next[id]

    async def _run(self, id: str, update: Update) -> None:
        try:
            await self._apply(id)
        except Exception as error:  # Even a fault of ours must not end the work on the others.
            update.failure, found = error, cause(error)
            trace = error if is_fault(found) else None
            logger.warning("container not brought up to date", container=id, error=words_of(found), exc_info=trace)
        update.done.set()
