"""Finish or roll back an instance's move on either side, by its outcome in the database, also after a crash."""

from collections.abc import Callable
from typing import TypeVar

import structlog
import trio

from lxdnode.drivers.storage.base import Volume
from lxdnode.node.errors import NotFound, Unavailable
from lxdnode.node.instances import name_reservations
from lxdnode.node.instances.intents import MOVES, MoveIntent
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.volumes.backup_paths import remove as remove_backups
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.members.db import members
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves.decisions import Ending, what_ends_move
from lxdnode.node.moves.replicator import Replicator
from lxdnode.node.records.failover import has_diverged
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.storage import POOLS, VOLUMES
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_FINALIZE = JobKind("clean up after the move of", INSTANCES.name, first_retry=2.0)
_RETRY_INTERVAL = 2.0
"""Seconds between attempts to roll back a move while there is no quorum."""


def get_instance(node: Node, id: str) -> Instance:
    """Return an instance's record, whichever member has it, or raise NotFound."""
    if (instance := node.store.view().get(INSTANCES, id)) is None:
        raise NotFound
    return instance


async def transact(node: Node, requestor: str, func: Callable[[Tx], T]) -> T:
    """Commit a transaction that is a step of a move, and return its result."""
    return await node.store.transact(func, requestor=requestor, request="move instance")


class MoveRecovery:
    """Cleans up after the moves in which this member took part.

    Methods take instance IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, instances: Lifecycle, replicator: Replicator) -> None:
        self.replicator = replicator
        self._node = node
        self._storage = storage
        self._instances = instances
        self._root_volumes = instances.root_volumes
        self.first_pass_received: dict[str, str] = {}
        """Maps instance ID to the move operation whose first pass this daemon process received."""

    async def recover(self) -> None:
        """Finalize moves that a daemon crash interrupted. Undecided moves are retried in the background."""
        for id in list(self._node.local_state.names(MOVES)):
            if not await self.try_finalize(id):
                self.finalize_in_background(id)

    def finalize_in_background(self, id: str) -> None:
        """Clean up after a move as soon as its outcome is known."""
        self._node.jobs.request(_FINALIZE, id, self._lock_and_finalize)

    async def try_finalize(self, id: str) -> bool:
        """Try to finalize a move. Return False if there is no quorum or the other member has not finished yet."""
        try:
            await self._lock_and_finalize(id)
        except Unavailable:
            return False
        except Exception:  # A failed cleanup must not hold up the caller. The work queue reports the error.
            self.finalize_in_background(id)
        return True

    async def _lock_and_finalize(self, id: str) -> None:
        await self._node.store.barrier()
        if self._node.local_state.get(MOVES, id):  # Otherwise the lock would only make a client fail as busy.
            async with self._node.locks.hold(id, Action.MOVE):
                await self._finalize(id)

    async def finish_departure(self, id: str) -> None:
        """Wait until this member has made its replica of an instance that has just moved away, if there is one."""
        intent = self._node.local_state.get(MOVES, id)
        if intent and intent.side == "send" and not await self.try_finalize(id):
            raise Unavailable("the outcome of the instance's move is not known yet")

    async def _finalize(self, id: str) -> bool:
        """Clean up after a move: roll it back if it did not commit, and delete any unused local data.

        The target keeps the data it received until the move has ended, because its final transaction may still commit.

        Returns:
            True if the instance stays on this member, and in its original pool.
        """
        intent = self._node.local_state.get(MOVES, id)
        if intent is None:
            return True
        ending, reason = await self._decide(id, intent)
        if ending is Ending.WAIT:
            raise Unavailable(reason)
        logger.debug("ending a move", instance=intent.name, ending=ending.name, reason=reason)
        if ending is Ending.REMOVE:
            await self.remove_local_data(id, intent)
        elif ending in (Ending.KEEP_OLD_POOL, Ending.KEEP_NEW_POOL) and not self._is_name_reused(id, intent.name):
            unused = intent.target if ending is Ending.KEEP_OLD_POOL else intent.pool
            instance = get_instance(self._node, id)
            await self._root_volumes.delete_from_pool(unused, intent.name, intent.snapshots, instance)
        elif ending is Ending.KEEP:
            if intent.side == "send" and self._storage.shared.is_shared(get_instance(self._node, id).pool):
                await self._root_volumes.acquire_shared(get_instance(self._node, id), intent.snapshots)
            if intent.side == "receive" and intent.is_replicated:
                await self.replicator.arrived(id)
            await self._instances.runner.resume_after_move(id)
        await self.clear_intent(id)
        return ending not in (Ending.REMOVE, Ending.KEEP_NEW_POOL)

    async def _decide(self, id: str, intent: MoveIntent) -> tuple[Ending, str]:
        """Roll a move back if that is up to this member, and return the result of `what_ends_move`."""
        if intent.side in ("send", "pool"):
            has_stayed = await self._roll_back(id)
            return what_ends_move(intent, self._node.store.view().get(INSTANCES, id), is_here=has_stayed)
        instance = self._node.store.view().get(INSTANCES, id)
        if intent.side == "take" and instance is not None:  # Even if it is not moving: that may still commit.
            await self._roll_back(id, instance.member)
            instance = self._node.store.view().get(INSTANCES, id)
        return what_ends_move(intent, instance, is_here=instance is not None and instance.member == self._node.member)

    async def remove_local_data(self, id: str, intent: MoveIntent) -> None:
        """Stop a moved instance and delete its local data, unless another local instance has taken its name."""
        has_failed_over = has_diverged(self._node.store.view(), self._node.member, id)  # Its data is then kept.
        if not has_failed_over and intent.side == "send" and intent.is_replicated:
            await self.replicator.left(id)
        if not self._is_name_reused(id, intent.name) and not has_failed_over:
            await self._instances.runner.kill_by_name(intent.name)
            created = Instance(name=intent.name, member=self._node.member, pool=intent.pool)
            await self._root_volumes.release(created, intent.snapshots)
        if not (has_failed_over or self._is_only_copy(id, intent)):
            await self._remove_volumes(intent)
        remove_backups(self._node.directory, intent.backups)

    def _is_only_copy(self, id: str, intent: MoveIntent) -> bool:
        """Return whether an instance that has left was dropped together with its new member."""
        view = self._node.store.view()
        is_removed = intent.side == "send" and all(member.number != intent.receiver for member in members(view))
        return is_removed and view.get(INSTANCES, id) is None

    async def _remove_volumes(self, intent: MoveIntent) -> None:
        """Delete the local copies of a move's custom volumes, except what this member has a record for."""
        for part in intent.volumes:
            view = self._node.store.view()
            if pool_id := view.find(POOLS.kind, part.pool):
                own = (pair for pair in view.all(VOLUMES, pool_id) if pair[1].member == self._node.member)
                volume = Volume(part.kind, part.name)
                if not any(volume in volumes_db.with_snapshots(view, *pair) for pair in own):
                    await self._storage.driver(part.pool).delete_volume(volume)

    def _is_name_reused(self, id: str, name: str) -> bool:
        """Return whether a name belongs to a different instance on this member."""
        view = self._node.store.view()
        other = name_reservations.find_owner(view, name)
        owner = view.get(INSTANCES, other) if other else None
        return other != id and owner is not None and owner.member == self._node.member

    async def roll_back_until_committed(self, id: str) -> bool:
        """Roll back a failed move, waiting indefinitely for quorum, and return whether the instance stayed here.

        The local data is kept in either case.
        """
        while True:
            try:
                has_stayed = await self._roll_back(id)
            except Unavailable:
                await trio.sleep(_RETRY_INTERVAL)
                continue
            if has_stayed:
                await self.clear_intent(id)
            return has_stayed

    async def _roll_back(self, id: str, owner: int | None = None) -> bool:
        """Roll a move back to `owner`, by default this member, and return whether that member has the instance."""
        local_member = self._node.member
        return await transact(
            self._node, f"member:{local_member}", lambda tx: move_db.roll_back(tx, id, owner or local_member)
        )

    async def finalize_or_defer(self, id: str) -> bool:
        """Clean up after an instance move, or defer the cleanup if the move's outcome is not known yet.

        A deferred cleanup is retried in the background, and the instance stays busy meanwhile.

        Returns:
            False if the instance is known to have left this member or its original pool.
        """
        try:
            return await self._finalize(id)
        except Unavailable:
            self.finalize_in_background(id)
            return True

    async def clear_intent(self, id: str) -> None:
        """Forget a move that needs no further cleanup on this member."""
        self.first_pass_received.pop(id, None)
        await self._node.local_state.delete(MOVES, id)
