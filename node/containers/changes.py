"""Changed containers: what runs here follows their documents, whoever writes them, and what other members have taken
over while this one was away (`Moves.take`) ends.

Owns which of the two it is; the pool shuts this host out of volumes that were taken over already."""

import structlog

from lxdnode.node.containers import names
from lxdnode.node.containers.intents import MOVES
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.records import CONTAINERS, Container
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.storage.storage import Storage

logger = structlog.get_logger(__name__)


class ContainerChanges:
    """Brings them to this member, also when it is back and learns of many at once."""

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._containers = containers

    def reconciler(self) -> Reconciler:
        """Acts whenever a container has changed, on whichever member."""
        return Reconciler(CONTAINERS.name, self._ids, self.apply)

    def _ids(self) -> list[str]:
        """This member's, and "" for those that may be here and are others'."""
        return ["", *(id for id, one in self._node.store.view().all(CONTAINERS) if one.member == self._node.member)]

    async def apply(self, id: str) -> None:
        """Has a container run here as its document says, if it is this member's. DriverError."""
        await self._containers.runner.found.wait()
        container = self._node.store.view().get(CONTAINERS, id)
        if container and container.member == self._node.member:  # One that was taken over may still run here.
            await self._containers.runner.apply(id)
        else:
            await self._end_taken()

    async def _end_taken(self) -> None:
        """Ends all here that is another member's by now. It goes by what is in use: a container may have got another
        name where it is, or have been deleted. DriverError when a volume cannot be let go."""
        for pool, name in self._storage.shared.containers():
            id = names.bearer(self._node.store.view(), name)  # A volume has its new name before the document.
            if self._may_be_lost(id):
                async with self._node.locks.hold(id or name, "move"):
                    if self._may_be_lost(id) and await self._is_taken(id, pool, name):
                        await self._let_go(pool, name)

    async def _is_taken(self, id: str | None, pool: str, name: str) -> bool:
        """Whether the document of another member's container names this very volume, or the pool says that it is lost.
        One without a document may have lost that alone, and go on here (lxd-node adopt)."""
        container = self._node.store.view().get(CONTAINERS, id) if id else None
        is_named = container is not None and (container.pool, container.name) == (pool, name)
        return is_named or await self._storage.shared.has_lost(pool, name)

    def _may_be_lost(self, id: str | None) -> bool:
        """Whether a container is none of this member's, and did not just move away in the usual way."""
        container = self._node.store.view().get(CONTAINERS, id) if id else None
        if container is None:
            return True
        is_elsewhere = container.member != self._node.member and container.phase == "created"
        return is_elsewhere and id not in self._node.notes.names(MOVES)

    async def _let_go(self, pool: str, name: str) -> None:
        logger.warning("another member has taken over a container of this one", container=name)
        await self._containers.runner.end(name)
        left = Container(name=name, member=self._node.member, pool=pool)
        await self._containers.data.leave(left, self._storage.shared.snapshots(pool, name))
