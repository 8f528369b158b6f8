"""The interface to the read-only copies of volumes from which a container's standby replica is made.

A copy has a random name, which it keeps on the receiving host. A copy that both hosts have is the parent of the next
incremental stream. Moves between members and copies between two pools (`native_copy.py`) are replications too.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.storage.base import Volume

REPLICA_PREFIX = ".replica-"
"""Name prefix of the image volumes that hold the copies."""


class Captured(NamedTuple):
    """A copy that has been sent, and the volume that it was captured from."""

    set_name: str
    name: str
    volume: Volume


class Replicas(ABC):
    """The read-only copies in one pool on this host. Methods raise `DriverError`.

    Copies are grouped into sets. The names of sets and copies contain only letters, digits and hyphens. Calls for one
    set must not run concurrently.
    """

    @abstractmethod
    async def sets(self) -> set[str]:
        """Return the names of the sets that have any data."""

    @abstractmethod
    async def names(self, set_name: str) -> set[str]:
        """Return the names of the copies in a set that were received completely, and still have their data."""

    @abstractmethod
    async def capture(self, set_name: str, name: str, volume: Volume) -> None:
        """Create a copy of a volume's current state. This is atomic, and takes no space."""

    async def unchanged(self, copies: Collection[Captured]) -> set[Captured]:
        """Return the copies that have every write to their volumes from before this call, whether synced or not.

        A missing copy or volume counts as changed. This creates nothing, and may run beside any other call. It may
        flush the pool, so ask about all copies at once. On ZFS, a write through mmap counts only once the program or
        the kernel has flushed it.
        """
        candidates = await self._without_recorded_changes(copies)
        if not candidates:
            return candidates
        await self.flush()  # Even a synced write may only be in the file system's log, or await its bookkeeping.
        return await self._without_recorded_changes(candidates)

    @abstractmethod
    async def _without_recorded_changes(self, copies: Collection[Captured]) -> set[Captured]:
        """Return the copies whose volumes have no later change that the file system has accounted for."""

    @abstractmethod
    async def flush(self) -> None:
        """Write the pool's pending changes to disk. A `capture` right afterwards has little to wait for."""

    async def reclaim(self) -> None:
        """Have the space of pruned copies freed now, and wait a few seconds for that."""
        await self.flush()

    async def can_be_parent(self, snapshot: Volume, volume: Volume) -> bool:
        """Return whether a copy of a snapshot is a useful parent for newer snapshots and for the volume."""
        return True

    async def common_copy(self, set_name: str, snapshot: str, volume: str) -> str:
        """Return a copy that is a useful parent for the captured copies of both a snapshot and its volume, or "".

        This is usually the snapshot's own copy. Any other is known only to this object, and can only be sent.
        """
        return snapshot

    @abstractmethod
    def send(self, set_name: str, name: str, parent: str) -> AsyncGenerator[bytes, None]:
        """Stream a captured copy, once.

        Args:
            parent: A copy that the receiver has, or "". The stream is complete if that copy is missing or unrelated.
        """

    @abstractmethod
    async def receive(self, set_name: str, name: str, parent: str, chunks: AsyncIterator[bytes]) -> None:
        """Create a copy from the output of `send` on a trusted host. It is on disk when this returns."""

    @abstractmethod
    async def size(self, set_name: str, name: str) -> int:
        """Return the bytes that the files of a copy take, including those that it shares with other copies."""

    async def uncharged_size(self, set_name: str, name: str) -> int:
        """Return the bytes of a copy's files that do not count towards the quota of its volume."""
        return 0

    async def make_way(self) -> None:  # noqa: B027  # btrfs keeps its own reserve for snapshots.
        """In a full pool, release some of the space that is held back for the `capture` or `promote` of a few volumes.

        That space lasts for only a few calls, so call this only if an instance has to leave the pool or start there.
        """

    @abstractmethod
    async def mark_received(self, set_name: str, name: str) -> None:
        """Make a captured copy, sent or not, equal to a received one. It then outlives its volume. Can be repeated."""

    @abstractmethod
    async def rename(self, set_name: str, new: str) -> None:
        """Rename a set if it exists. Copies that the set `new` has may then be deleted. Repeat this after a crash."""

    @abstractmethod
    async def promote(self, set_name: str, name: str, volume: Volume, *, accepts_any_size: bool = True) -> None:
        """Create a writable volume from a received copy. After a crash, delete the volume and repeat the call.

        Args:
            accepts_any_size: The next `set_quota` does not refuse a size that is too small for the files.
        """

    @abstractmethod
    def opened(self, set_name: str, name: str) -> AbstractAsyncContextManager[Path]:
        """Yield the path of the files of a copy that has been sent. The next `prune` deletes what this creates."""

    @abstractmethod
    async def prune(self, set_name: str, kept: Collection[str] = ()) -> None:
        """Delete all copies of a set, including incomplete ones, except those named in `kept`."""
