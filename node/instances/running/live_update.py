"""Run live updates of containers in the background.

Each container gets its own task, because container root can block the update of its container.
"""

from collections.abc import Awaitable, Callable

import structlog
import trio

from lxdnode.node.errors import error_message, first_exception, is_internal_error

logger = structlog.get_logger(__name__)
_MAX_CONCURRENT_UPDATES, _SLOT_TIMEOUT = 4, 0.5
"""Maximum number of concurrent updates, and the seconds after which a slow update stops counting towards that limit."""


class LiveUpdate:
    """The outcome of one live update of a container."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: Exception | None = None

    async def wait(self) -> None:
        """Wait for the update to finish, and raise its exception if it failed."""
        await self.done.wait()
        if self.failure is not None:
            raise self.failure


class LiveUpdateQueue:
    """Schedules live updates, coalescing the requests for each container.

    Args:
        apply: Updates the container with the given ID.
        spawn: Starts a background task, given a function and its argument.
    """

    def __init__(self, apply: Callable[[str], Awaitable[None]], spawn: Callable[..., None]) -> None:
        self._apply = apply
        self._spawn = spawn
        self._next: dict[str, LiveUpdate | None] = {}
        """For each container that has a task, the next update that the task has not started yet."""
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_UPDATES)

    def schedule(self, id: str) -> LiveUpdate:
        """Return an update of a container that starts after this call.

        The update runs even if nobody waits for it, and a failure is logged.
        """
        if id not in self._next:
            self._spawn(self._process_updates, id)
        update = self._next[id] = self._next.get(id) or LiveUpdate()
        return update

    async def _process_updates(self, id: str) -> None:
        while update := self._next[id]:
            async with trio.open_nursery() as nursery, self._limiter:
                self._next[id] = None
                nursery.start_soon(self._run, id, update)
                with trio.move_on_after(_SLOT_TIMEOUT):
                    await update.done.wait()
        del self._next[id]

    async def _run(self, id: str, update: LiveUpdate) -> None:
        try:
            await self._apply(id)
        except Exception as error:  # Even an internal error must not stop the updates of other containers.
            update.failure, found = error, first_exception(error)
            trace = error if is_internal_error(found) else None
            logger.warning(
                "failed to update running container", container=id, error=error_message(found), exc_info=trace
            )
        update.done.set()
