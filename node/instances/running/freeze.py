"""Freeze an instance while its files are copied, to get a consistent copy.

The instance is always unfrozen afterwards. If the daemon crashes, the next daemon process unfreezes it, because its
record says that it is running.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from lxdnode.drivers.storage.base import Freezer, LiveDisk
from lxdnode.node.instances.driver.handle import InstanceHandle


def freezer_for(live: InstanceHandle | None) -> Freezer | None:
    """Return a context manager factory that freezes an instance, or None if it is stopped or already frozen.

    The caller must hold the instance's lock, so that only one freeze is active at a time.
    """
    return None if live is None or live.is_frozen else _Freezer(live)


@dataclass(frozen=True)
class _Freezer:
    live: InstanceHandle

    @property
    def disk(self) -> LiveDisk | None:
        return self.live.root_disk if self.live.running.alive else None

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[None]:
        live = self.live
        if not live.running.alive:  # It has exited in the meantime.
            yield
            return
        live.set_paused(True)
        try:
            await live.running.freeze(True)
            yield
        finally:
            with trio.CancelScope(shield=True):
                if live.running.alive:
                    await live.running.freeze(False)
                live.set_paused(False)

    async def wait_stopped(self) -> None:
        await self.live.running.wait_exited()
