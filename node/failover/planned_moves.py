"""Replicate volumes to the target of their move, and then reverse the direction (see `moves/replicator.py`)."""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, Unavailable, error_message
from lxdnode.node.failover import replica_db
from lxdnode.node.failover.replication import SENT, Replication, all_replicas, prune_all, replicas_in
from lxdnode.node.failover.standby import RECEIVED, keep_as_replica
from lxdnode.node.history.queries import REPLICATION
from lxdnode.node.records.failover import REPLICAS, Replica, replicas_of, set_replica
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import original_of
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_HOUR = 3600.0
_MAX_POOL_USAGE = 0.5
"""Maximum fraction of a pool that may be in use while it keeps cached replicas."""
_POLL_INTERVAL = 30.0
"""Seconds between checks of a cached replica. There is no notification when a pool fills up."""


class PlannedMoves:
    """Transfers volumes for moves by replicating them, and later deletes the replicas that moves leave behind.

    Implements `Replicator`.
    """

    def __init__(self, node: Node, storage: Storage, replication: Replication) -> None:
        self._node = node
        self._storage = storage
        self._replication = replication

    async def send(self, instances: Sequence[str], volumes: Collection[str], target: int, operation: str) -> float:
        store = self._node.store
        transfer = replica_db.Transfer(self._node.member, target, tuple(instances), operation)
        send = partial(self._replication.replicate_for_move, transfer, volumes)

        def on_target() -> dict[str, Replica]:
            return {id: store.view().get(REPLICAS, str(target), id) or Replica() for id in volumes}

        before = on_target()
        try:
            return await send()
        except NodeError as error:
            await store.barrier()
            cached = {id: Replica() for id, replica in before.items() if replica.state == "cached"}
            if cached and not isinstance(error, Unavailable):  # They may have filled the pool.
                logger.warning("incremental transfer failed, sending everything", id=instances[0], error=str(error))
                reset = partial(replica_db.put_replicas, transfer=transfer, replicas=cached)
                await store.transact(reset, requestor=REPLICATION, request="reset a replica")
            elif all(len(replica.copies) >= len(before[id].copies) for id, replica in on_target().items()):
                raise
        return await send()  # The target has given up or lost copies, which are now sent again.

    async def promote(self, id: str, name: str, taken_at: float, *, snapshots: bool) -> None:
        async with self._node.locks.hold_named(RECEIVED + id, "move"):
            replica = self._own_replica(id)
            if replica is None or replica.taken_at != taken_at:
                raise NodeError("The replica on the target member has changed. Retry the move")
            for copy in (copy for copy in replica.copies if copy.volume.kind.is_snapshot == snapshots):
                volume = copy.volume.on_host
                if volume.kind in (Kind.CONTAINER, Kind.SNAPSHOT):
                    _former, slash, snapshot = volume.name.partition("/")
                    volume = Volume(volume.kind, name + slash + snapshot)
                await replicas_in(self._storage, copy.volume.pool).promote(RECEIVED + id, copy.name, volume)

    def exchange_roles(self, tx: Tx, id: str, source: int) -> bool:
        return replica_db.exchange_roles(tx, id, source, self._node.member)

    async def arrived(self, id: str) -> None:
        async with self._replication.preempted([id]), self._node.locks.hold_named(RECEIVED + id, "move"):
            if self._own_replica(id):  # The volume has arrived by a failover instead.
                return
            try:
                for replicas in all_replicas(self._storage):
                    await replicas.rename(RECEIVED + id, SENT + id)
            except (DriverError, OSError) as error:
                logger.warning("the next replication will be a full copy", id=id, error=error_message(error))
                with suppress(DriverError, OSError):  # No record names the set, so nothing else would delete it.
                    await prune_all(self._storage, RECEIVED + id, deletions.Scratch())

    async def left(self, id: str) -> bool:
        node = self._node
        async with self._replication.preempted([id]), node.locks.hold_named(RECEIVED + id, "move"):
            replica = self._own_replica(id)
            if replica is None or not replica.copies or not (replica.serves_failover or replica.state == "cached"):
                return False
            try:
                await keep_as_replica(self._storage, id, replica)
            except (DriverError, OSError, NodeError) as error:
                logger.warning("the next replication will be a full copy", id=id, error=error_message(error))
                await self._replace(id, node.member, replica, Replica(state="spare"))
                return False
            return True

    async def expire(self, id: str) -> float | None:
        """Delete the replicas that moves have left of a volume, once they have expired.

        This runs on the member that has the volume, and on the members that have such a replica.

        Returns:
            Seconds until the next check, or None if the volume has no such replicas.
        """
        view = self._node.store.view()
        original = original_of(view, id)
        delay = None
        for member, replica in replicas_of(view, id).items():
            if replica.state == "cached" and original and self._node.member in (member, original.member):
                delay = _POLL_INTERVAL
                if not (replica.copy_of(original.volume) and await self._is_affordable(replica, original.volume.pool)):
                    await self._replace(id, member, replica, Replica(replica.copies, replica.taken_at, "spare"))
        return delay

    async def _is_affordable(self, replica: Replica, pool: str) -> bool:
        hours = abs(time.time() - replica.taken_at) / _HOUR
        if hours >= self._node.settings.number("cluster.move_cache_expiry"):
            return False
        return all(gauge.fraction <= _MAX_POOL_USAGE for gauge in await self._storage.driver(pool).gauges())

    async def _replace(self, id: str, member: int, old: Replica, new: Replica) -> None:
        def replace(tx: Tx) -> None:
            if tx.get(REPLICAS, str(member), id) == old:
                set_replica(tx, id, member, new)

        await self._node.store.transact(replace, requestor=REPLICATION, request="give up a replica")

    def _own_replica(self, id: str) -> Replica | None:
        return self._node.store.view().get(REPLICAS, str(self._node.member), id)
