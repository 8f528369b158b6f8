"""How the move of a container to another member or pool has ended: its document tells.

Owns what a break in between leaves: data are removed only by who knows, from the document, that the container is not
its own, or not there."""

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
"""Seconds between two looks at how a move has ended, while there is no quorum."""


class Endings:
    """Containers are given by id. Methods raise NodeError, or DriverError with the host's words."""

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._containers = containers
        self._data = containers.data
        self._nursery: trio.Nursery
        self._begun: dict[str, str] = {}
        """The operations whose first data this daemon has fetched, by the ids of the containers."""

    async def finish(self, nursery: trio.Nursery) -> None:
        """Ends the moves that a daemon of before was part of; what cannot be told yet goes on in `nursery`."""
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
        """Ends a move as its document says; False when that takes others who are not there, or have not ended their
        part."""
        with left_work(move=id):
            try:
                await self._node.store.barrier()
                async with self._node.locks.hold(id, "move"):
                    await self._settle(id)
            except Unavailable:
                return False
        return True

    async def _settle(self, id: str) -> bool:
        """Takes a container back, or removes what is here of one that is another member's, or in another pool; whether
        it has stayed.

        What the new member fetched stays until the move has ended: its last transaction may still come."""
        intent = self._node.notes.get(MOVES, id, Move)
        if intent is None:
            return True
        member = self._node.member
        if intent.side in ("receive", "take"):
            container = self._node.store.view().get(CONTAINERS, id)
            if intent.side == "take" and container is not None:  # Also one that is not moving: that may still come.
                await self._take_back(id, container.member)
                container = self._node.store.view().get(CONTAINERS, id)
            if container is not None and container.phase == "moving":
                raise Unavailable("the move has not ended yet")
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
        """Removes the data of a container from the pool in which it is not; whether it is where it was.

        Those of one that has no document any more all stay: it could have been in either."""
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None:
            return True
        is_kept = container.pool == intent.pool
        if not self._is_of_another(id, intent.name):
            left = intent.target if is_kept else intent.pool
            await self._data.leave_pool(left, intent.name, intent.snapshots, container)
        return is_kept

    async def _remove(self, id: str, intent: Move) -> None:
        """Removes the data of a move, and ends what runs on them, unless the name is that of another container here
        meanwhile."""
        if not self._is_of_another(id, intent.name):
            await self._containers.runner.end(intent.name)
            made = Container(name=intent.name, member=self._node.member, pool=intent.pool)
            await self._data.leave(made, intent.snapshots)
        remove_backups(self._node.directory, intent.backups)

    def _is_of_another(self, id: str, name: str) -> bool:
        """Whether another container of this member bears a name."""
        view = self._node.store.view()
        other = names.bearer(view, name)
        bearer = view.get(CONTAINERS, other) if other else None
        return other != id and bearer is not None and bearer.member == self._node.member

    async def _take_back_patiently(self, id: str) -> bool:
        """Takes a container back whose move did not succeed, however long it takes to know that; its data stay here
        either way."""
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
        """Gives a container back to its `owner`, this member unless told; whether it is that one's."""
        me = self._node.member
        return await self._write(f"member:{me}", lambda draft: move_rules.take_back(draft, id, owner or me))

    async def _conclude(self, id: str) -> bool:
        """Ends a move as its document says: the container is taken back, or what is left of it here is removed (False).
        When nobody can tell now, that is done in the background, and the container is busy until then."""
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
        """Whether all members see the volumes of a container: nothing is copied then."""
        return self._storage.shared.has(self._get(id).pool)
