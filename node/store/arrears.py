"""Documents that are still to go: their data have gone, or never came, and then there was no quorum.

Owns trying again while this daemon lives; refuses to write notes, since the next daemon finds such documents by their
phase."""

from collections.abc import Awaitable, Callable
from functools import partial

import structlog
import trio

from lxdnode.node.errors import Unavailable
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
_AGAIN = 0.5
"""Seconds between two tries: without a quorum a change is refused at once."""


class Arrears:
    """Those of one member."""

    def __init__(self) -> None:
        self._due: list[Callable[[], Awaitable[object]]] = []
        self._added = trio.Event()

    async def do(self, work: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Does work that can be repeated at any time. When it raises Unavailable, it is repeated in the background."""
        try:
            await work(*arguments)
        except Unavailable:
            self._due.append(partial(work, *arguments))
            self._added.set()
            raise

    async def run(self, own: Log) -> None:
        """Repeats what is due, until cancelled."""
        while True:
            while self._due:
                await trio.sleep(_AGAIN)
                for work in list(self._due):
                    if await _has_ended(work):
                        self._due.remove(work)
            self._added = trio.Event()
            await self._added.wait()


async def _has_ended(work: Callable[[], Awaitable[object]]) -> bool:
    try:
        await work()
    except Unavailable:
        return False
    except Exception as error:  # Whatever it is, the daemon goes on. The next one tries again.
        logger.error("documents of what has gone stay", exc_info=error)
    return True
