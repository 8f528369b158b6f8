"""Finalize or roll back a container move, according to the outcome recorded in the database.

A member deletes its copy of the data only when the container's record shows that the container is on another member or
pool. This makes an interrupted move safe.
"""

from collections.abc import Callable
from typing import TypeVar

import trio

from lxdnode.node.containers import names
from lxdnode.node.containers.backups.files import remove as remove_backups
from lxdnode.node.containers.intents import MOVES, Move
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.moves import rules as move_rules
from lxdnode.node.containers.records import CONTAINERS, Container
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NotFound, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

T = TypeVar("T")
_RETRY = 2.0
"""Seconds between attempts to determine the outcome of a move while there is no quorum."""


class Endings:
    """Base class that finalizes or rolls back container moves.

    Methods take container IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._containers = containers
        self._data = containers.data
        self._nursery: trio.Nursery
        self._begun: dict[str, str] = {}
        """Maps container ID to the move operation whose first pass this daemon process received."""

    async def finish(self, nursery: trio.Nursery) -> None:
        """Finalize moves that a daemon crash interrupted. Undecided moves are retried in `nursery`."""
        self._nursery = nursery
        for id, _ in list(self._node.notes.all(MOVES, Move)):
            if not await self._try_to_settle(id):
                nursery.start_soon(self._settle_later, id)

    def _settle_in_background(self, id: str) -> None:
        self._nursery.start_soon(self._settle_later, id)

    async def _settle_later(self, id: str) -> None:
        while True:
            if await self._try_to_settle(id):
                return
            await trio.sleep(_RETRY)

    async def _try_to_settle(self, id: str) -> bool:
        """Try to finalize a move. Return False if there is no quorum or the other member has not finished yet."""
        with left_work(move=id):
            try:
                await self._node.store.barrier()
                async with self._node.locks.hold(id, "move"):
                    await self._settle(id)
            except Unavailable:
                return False
        return True

    async def _settle(self, id: str) -> bool:
        """Roll back a move, or delete the local data if the container is now on another member or pool.

        The target keeps the data it received until the move has ended, because its final transaction may still commit.

        Returns:
            True if the container stays here, and in its original pool.
        """
        intent = self._node.notes.get(MOVES, id, Move)
        if intent is None:
            return True
        member = self._node.member
        if intent.side in ("receive", "take"):
            container = self._node.store.view().get(CONTAINERS, id)
            # Even if it is not moving: that transaction may still commit.
            if intent.side == "take" and container is not None:
                await self._take_back(id, container.member)
                container = self._node.store.view().get(CONTAINERS, id)
            if container is not None and container.phase == "moving":
                raise Unavailable("the move is still in progress")
            has_stayed = container is not None and container.member == member
        else:
            has_stayed = await self._take_back(id)
        if intent.side == "pool":
            has_stayed = await self._settle_pool(id, intent)
        elif not has_stayed:
            await self._remove(id, intent)
        else:
            if intent.side == "send" and self.is_shared(id):
                await self._data.take(self._get(id), intent.snapshots)
            await self._containers.runner.go_on(id)
        self._forget_intent(id)
        return has_stayed

    async def _settle_pool(self, id: str, intent: Move) -> bool:
        """Delete the unused copy after a move between pools, and return whether the container is in its original pool.

        If the container has no record any more, both copies are kept, because either could be the valid one.
        """
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None:
            return True
        is_kept = container.pool == intent.pool
        if not self._is_of_another(id, intent.name):
            left = intent.target if is_kept else intent.pool
            await self._data.leave_pool(left, intent.name, intent.snapshots, container)
        return is_kept

    async def _remove(self, id: str, intent: Move) -> None:
        """Stop a moved container and delete its local data, unless another local container has taken its name."""
        if not self._is_of_another(id, intent.name):
            await self._containers.runner.end(intent.name)
            made = Container(name=intent.name, member=self._node.member, pool=intent.pool)
            await self._data.leave(made, intent.snapshots)
        remove_backups(self._node.directory, intent.backups)

    def _is_of_another(self, id: str, name: str) -> bool:
        """Return whether a name belongs to a different container on this member."""
        view = self._node.store.view()
        other = names.bearer(view, name)
        bearer = view.get(CONTAINERS, other) if other else None
        return other != id and bearer is not None and bearer.member == self._node.member

    async def _take_back_patiently(self, id: str) -> bool:
        """Roll back a failed move, waiting indefinitely for quorum, and return whether the container stayed here.

        The local data is kept in either case.
        """
        while True:
            try:
                has_stayed = await self._take_back(id)
            except Unavailable:
                await trio.sleep(_RETRY)
                continue
            if has_stayed:
                self._forget_intent(id)
            return has_stayed

    async def _take_back(self, id: str, owner: int | None = None) -> bool:
        """Roll a move back to `owner`, by default this member, and return whether that member has the container."""
        me = self._node.member
        return await self._write(f"member:{me}", lambda draft: move_rules.take_back(draft, id, owner or me))

    async def _conclude(self, id: str) -> bool:
        """Finalize or roll back a move, and return False if the container has left.

        If the outcome cannot be determined now, this continues in the background and the container stays busy.
        """
        try:
            return await self._settle(id)
        except Unavailable:
            self._nursery.start_soon(self._settle_later, id)
            return True

    async def _write(self, author: str, rule: Callable[[Draft], T]) -> T:
        return await self._node.store.transact(rule, author=author, request="move container")

    def _forget_intent(self, id: str) -> None:
        self._begun.pop(id, None)
        self._node.notes.delete(MOVES, id)

    def _get(self, id: str) -> Container:
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None:
            raise NotFound
        return container

    def is_shared(self, id: str) -> bool:
        """Return whether a container is on a shared storage pool, in which case a move copies no data."""
        return self._storage.shared.has(self._get(id).pool)
