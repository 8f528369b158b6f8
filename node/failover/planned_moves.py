"""Replicate an instance to the target of its move, and then reverse the direction (see `moves/replicator.py`)."""

import time
from collections.abc import Collection, Sequence
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, Unavailable, error_message
from lxdnode.node.failover import db
from lxdnode.node.failover.replication import SENT, Replication, all_replicas, host_volume, replicas_in
from lxdnode.node.failover.standby import RECEIVED, keep_as_replica
from lxdnode.node.history.queries import REPLICATION
from lxdnode.node.instances import failover_policy
from lxdnode.node.records.failover import REPLICAS, Replica
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_HOUR = 3600.0
_MAX_POOL_USAGE = 0.5
"""Maximum fraction of a pool that may be in use while it keeps cached replicas."""
_POLL_INTERVAL = 30.0
"""Seconds between checks of a cached replica. There is no notification when a pool fills up."""


class PlannedMoves:
    """The `Replicator` of moves, and the expiry of the replicas that they leave behind."""

    def __init__(self, node: Node, storage: Storage, replication: Replication) -> None:
        self._node = node
        self._storage = storage
        self._replication = replication

    async def send(self, ids: Sequence[str], target: int, operation: str, volumes: Collection[str]) -> float:
        store = self._node.store
        send = partial(self._replication.replicate_for_move, ids, target, operation, volumes)
        before = {id: replica for id in ids if (replica := store.view().get(REPLICAS, str(target), id))}

        def reset(tx: Tx) -> None:
            for id in before:
                db.put_replica(tx, id, self._node.member, target, Replica(), operation)

        try:
            return await send()
        except NodeError as error:
            await store.barrier()
            is_cached = any(replica.state == "cached" for replica in before.values())
            emptied = (id for id in before if store.view().get(REPLICAS, str(target), id) == Replica())
            if is_cached and not isinstance(error, Unavailable):
                # The cached replica may be damaged, or may have filled the pool.
                logger.warning("incremental transfer failed, sending everything", id=ids[0], error=str(error))
                await store.transact(reset, requestor=REPLICATION, request="reset a replica")
            elif not any(before[id].copies for id in emptied):
                raise
            elif len(before) > 1:  # The target reports only the first replica that it lacks.
                await store.transact(reset, requestor=REPLICATION, request="reset a replica")
        return await send()  # The target's replica is unusable or missing, so it starts from nothing.

    async def promote(self, id: str, name: str, taken_at: float, *, snapshots: bool) -> None:
        async with self._node.locks.hold_named(RECEIVED + id, "move"):
            replica = self._own_replica(id)
            if replica is None or replica.taken_at != taken_at:
                raise NodeError("The replica on the target member has changed. Retry the move")
            for copy in (copy for copy in replica.copies if copy.volume.kind.is_snapshot == snapshots):
                volume = host_volume(copy.volume)
                if volume.kind in (Kind.CONTAINER, Kind.SNAPSHOT):
                    _former, slash, snapshot = volume.name.partition("/")
                    volume = Volume(volume.kind, name + slash + snapshot)
                await replicas_in(self._storage, copy.volume.pool).promote(RECEIVED + id, copy.name, volume)

    def exchange_roles(self, tx: Tx, id: str, source: int) -> None:
        db.exchange_roles(tx, id, source, self._node.member)

    async def arrived(self, id: str) -> None:
        async with self._replication.preempted(id), self._node.locks.hold_named(RECEIVED + id, "move"):
            if self._own_replica(id):  # The instance has arrived by a failover instead.
                return
            try:
                for replicas in all_replicas(self._storage):
                    await replicas.rename(RECEIVED + id, SENT + id)
            except (DriverError, OSError) as error:
                logger.warning("the next replication will be a full copy", id=id, error=error_message(error))

    async def left(self, id: str) -> None:
        node = self._node
        async with self._replication.preempted(id), node.locks.hold_named(RECEIVED + id, "move"):
            replica = self._own_replica(id)
            if replica is None or replica.state == "discarded":
                return
            try:
                await keep_as_replica(self._storage, id, replica)
            except (DriverError, OSError, NodeError) as error:
                logger.warning("the next replication will be a full copy", id=id, error=error_message(error))
                await self._discard(id, node.member, replica)

    async def expire(self, id: str) -> float | None:
        """Discard the cached replicas of an instance that this member has or is the source of, once they are due.

        Returns:
            Seconds until the next check, or None if there are none.
        """
        view = self._node.store.view()
        instance = view.get(INSTANCES, id)
        delay = None
        for member, replica in db.cached_replicas(view, id):
            if instance and self._node.member in (member, instance.member):
                delay = _POLL_INTERVAL
                is_used = _pools(replica) <= failover_policy.pools_of(expand(view, id))
                if not (is_used and await self._is_affordable(replica)):
                    await self._discard(id, member, replica)
        return delay

    async def _is_affordable(self, replica: Replica) -> bool:
        hours = abs(time.time() - replica.taken_at) / _HOUR
        if hours >= self._node.settings.number("cluster.move_cache_expiry"):
            return False
        gauges = [gauge for pool in _pools(replica) for gauge in await self._storage.driver(pool).gauges()]
        return all(gauge.fraction <= _MAX_POOL_USAGE for gauge in gauges)

    async def _discard(self, id: str, member: int, replica: Replica) -> None:
        def discard(tx: Tx) -> None:
            if tx.get(REPLICAS, str(member), id) == replica:
                tx.put(REPLICAS, str(member), msgspec.structs.replace(replica, state="discarded"), id)

        await self._node.store.transact(discard, requestor=REPLICATION, request="discard a replica")

    def _own_replica(self, id: str) -> Replica | None:
        return self._node.store.view().get(REPLICAS, str(self._node.member), id)


def _pools(replica: Replica) -> set[str]:
    return {copy.volume.pool for copy in replica.copies}
