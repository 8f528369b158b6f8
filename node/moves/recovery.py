"""Finish or roll back an instance's move on the source or the target, also after a crash.

The database decides which of the two applies.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TypeVar

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.instances import name_reservations
from lxdnode.node.instances.intents import MOVES, MoveIntent
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.volumes.backup_paths import remove as remove_backups
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves.decisions import Ending, what_ends_move
from lxdnode.node.moves.replicator import Replicator
from lxdnode.node.records.failover import FAILING_OVER, MOVE_COPIES, REPLICAS, VolumeRef, by_volume, has_diverged
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.storage import POOLS, VOLUMES, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import original_of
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
        self.on_arrival: Callable[[str], None] = lambda _id: None
        """Called with the ID of each instance whose move to this member has committed."""

    async def recover(self) -> None:
        """Finalize moves that a daemon crash interrupted. Undecided moves are retried in the background."""
        for id in list(self._node.local_state.names(MOVES)):
            if not await self.try_finalize(id):
                self.finalize_in_background(id)

    def finalize_in_background(self, id: str) -> None:
        """Clean up after a move as soon as its outcome is known."""
        self._node.jobs.request(_FINALIZE, id, self._lock_and_finalize)

    async def try_finalize(self, id: str) -> bool:
        """Try to clean up after an instance's move.

        Return False if there is no quorum, or the other member is not done.
        """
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

    async def finish_departures(self, volumes: Collection[str]) -> None:
        """Wait until this member has turned the volumes that have just moved away into replicas."""
        await self.finish_moves(volumes, sides=("send",))

    async def finish_moves(self, volumes: Collection[str], sides: Collection[str] = ("send", "receive")) -> None:
        """Wait until this member has cleaned up after its moves of some volumes, or has failed to.

        Raises:
            Unavailable: The outcome of a move is not known yet, or the other member has not answered.
        """
        for id, intent in list(self._node.local_state.all(MOVES)):
            is_concerned = id in volumes or any(part.id in volumes for part in intent.volumes)
            if is_concerned and intent.side in sides and not await self.try_finalize(id):
                raise Unavailable("the cleanup after the instance's move is not finished yet")

    async def _finalize(self, id: str) -> None:
        """Clean up after a move: roll it back if it did not commit, and delete any unused local data."""
        if intent := self._node.local_state.get(MOVES, id):
            await self._end(id, intent, await self._ending(id, intent))

    async def _ending(self, id: str, intent: MoveIntent) -> Ending:
        """Return how a move ends on this member, or raise Unavailable if it may still commit."""
        ending, reason = await self._decide(id, intent)
        if ending is Ending.WAIT:
            raise Unavailable(reason)
        logger.debug("ending a move", instance=intent.name, ending=ending.name, reason=reason)
        return ending

    async def _end(self, id: str, intent: MoveIntent, ending: Ending) -> None:
        if ending is Ending.REMOVE:
            await self.remove_local_data(id, intent)
        elif ending in (Ending.KEEP_OLD_POOL, Ending.KEEP_NEW_POOL) and not self._is_name_reused(id, intent.name):
            await self._remove_from_other_pool(id, intent, has_moved=ending is Ending.KEEP_NEW_POOL)
        elif ending is Ending.KEEP:
            if intent.side == "send" and self._storage.shared.is_shared(get_instance(self._node, id).pool):
                await self._root_volumes.acquire_shared(get_instance(self._node, id), intent.snapshots)
            if intent.side == "receive":
                for volume in intent.replicated:
                    await self.replicator.arrived(volume)
                self.on_arrival(id)
            await self._instances.runner.resume_after_move(id)
        await self.clear_intent(id)

    async def _decide(self, id: str, intent: MoveIntent) -> tuple[Ending, str]:
        """Roll a move back if that is up to this member, and return the result of `what_ends_move`."""
        instance = self._node.store.view().get(INSTANCES, id)
        if instance and (instance.member, instance.operation) == (self._node.member, FAILING_OVER):
            return what_ends_move(intent, instance, is_here=True)  # Only the takeover may end that phase.
        if intent.side in ("send", "pool"):
            has_stayed = await self._roll_back(id)
            return what_ends_move(intent, self._node.store.view().get(INSTANCES, id), is_here=has_stayed)
        if intent.side == "take" and instance is not None:  # Even if it is not moving: that may still commit.
            await self._roll_back(id, instance.member)
            instance = self._node.store.view().get(INSTANCES, id)
        return what_ends_move(intent, instance, is_here=instance is not None and instance.member == self._node.member)

    async def _remove_from_other_pool(self, id: str, intent: MoveIntent, *, has_moved: bool) -> None:
        reason: deletions.Reason = deletions.Scratch()
        if has_moved:
            reason = await self._storage.retirement.retire([id], lambda _tx: None, "move instance")
        unused = intent.pool if has_moved else intent.target
        instance = get_instance(self._node, id)
        await self._root_volumes.delete_from_pool(unused, intent.name, intent.snapshots, instance, reason)

    async def remove_local_data(self, id: str, intent: MoveIntent) -> None:
        """Stop an instance that is on another member, and delete what its move has left here.

        Files whose volume has lost its record stay, as orphaned volumes.

        Raises:
            Unavailable: The member that has the instance must confirm that, and has not answered.
        """
        node = self._node
        root = VolumeRef(id, intent.pool, Kind.CONTAINER, intent.name)
        snapshots = [VolumeRef("", intent.pool, Kind.SNAPSHOT, f"{intent.name}/{name}") for name in intent.snapshots]
        volumes = {id: [*snapshots, root]} | by_volume(intent.volumes)
        unused = {volume: parts for volume, parts in volumes.items() if self._is_unused(parts[-1])}
        created = Instance(name=intent.name, member=node.member, pool=intent.pool)
        if id in unused:
            await self._instances.runner.kill_by_name(intent.name)
            if self._storage.shared.is_shared(intent.pool):
                del unused[id]
                await self._root_volumes.release_shared(created, intent.snapshots)
        for volume, reason in (await self._reasons_to_delete(intent, unused)).items():
            if not self._is_unused(unused[volume][-1]):  # A client may have reused the name meanwhile.
                continue
            if volume == id:
                await self._root_volumes.release(created, intent.snapshots, reason)
            else:
                driver = self._storage.driver(unused[volume][-1].pool)
                await deletions.delete_volumes(driver, [part.on_host for part in unused[volume]], reason)
        forget = partial(move_db.forget_copies, volumes=volumes, member=node.member)
        await transact(node, f"member:{node.member}", forget)
        remove_backups(node.directory, intent.backups)

    def _is_unused(self, volume: VolumeRef) -> bool:
        """Return whether the local files under a volume's name are in a pool that exists, and are only a move's.

        They are not if the name belongs to one of this member's records, or if a failover has left them here.
        """
        view = self._node.store.view()
        if has_diverged(view, self._node.member, volume.id):
            return False
        if volume.kind is Kind.CONTAINER:
            return not self._is_name_reused(volume.id, volume.name)
        pool_id = view.find(POOLS.kind, volume.pool)
        own = (record for _id, record in view.all(VOLUMES, pool_id or "") if record.member == self._node.member)
        return pool_id is not None and volume.on_host not in map(to_driver_volume, own)

    async def _reasons_to_delete(
        self, intent: MoveIntent, volumes: Mapping[str, Sequence[VolumeRef]]
    ) -> dict[str, deletions.Reason]:
        """Return, by volume ID, why the local files of a move can be deleted. Those that must stay are left out."""
        node = self._node
        reasons = dict[str, deletions.Reason]()
        unconfirmed = []
        for id, parts in volumes.items():
            if id in intent.replicated and intent.side == "receive":
                reasons[id] = deletions.Scratch()  # They were made from the replica, which stays.
            elif id in intent.replicated and await self.replicator.left(id):
                reasons[id] = deletions.Replaced()
            elif self._is_discarded(id):
                reasons[id] = deletions.Requested()
            elif not await self._has_any(parts):
                reasons[id] = deletions.Scratch()
            elif original_of(node.store.view(), id):
                unconfirmed.append(id)
            else:
                logger.warning("keeping the files of a lost volume (see lxd-node adopt)", volume=parts[-1].name)
        if unconfirmed:
            forget = partial(move_db.forget_copies, volumes=unconfirmed, member=node.member)
            retired = await self._storage.retirement.retire(unconfirmed, forget, "move instance")
            reasons |= dict.fromkeys(unconfirmed, retired)
        return reasons

    def _is_discarded(self, id: str) -> bool:
        """Return whether a user has deleted a volume since a move has left its files here."""
        view = self._node.store.view()
        copy = view.get(MOVE_COPIES, str(self._node.member), id)
        replica = view.get(REPLICAS, str(self._node.member), id)
        return bool((copy and copy.is_discarded) or (replica and replica.state == "discarded"))

    async def _has_any(self, parts: Sequence[VolumeRef]) -> bool:
        for part in reversed(parts):
            if await self._storage.driver(part.pool).has_volume(part.on_host):
                return True
        return False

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
        """Clean up after an instance move, and leave to the background whatever cannot be done now.

        The instance stays busy while the move's outcome is not known.

        Returns:
            False if the instance is known to have left this member or its original pool.
        """
        intent = self._node.local_state.get(MOVES, id)
        if intent is None:
            return True
        ending = Ending.WAIT
        try:
            ending = await self._ending(id, intent)
            await self._end(id, intent, ending)
        except (NodeError, DriverError, OSError) as error:
            self.finalize_in_background(id)
            if ending in (Ending.WAIT, Ending.KEEP) and not isinstance(error, Unavailable):
                raise
        return ending not in (Ending.REMOVE, Ending.KEEP_NEW_POOL)

    async def clear_intent(self, id: str) -> None:
        """Delete the crash recovery record of a move that needs no further cleanup on this member."""
        self.first_pass_received.pop(id, None)
        await self._node.local_state.delete(MOVES, id)
