"""Keep the replicas of other members' instances: receive them, turn them into volumes, and delete them."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

import structlog

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.failover import db
from lxdnode.node.failover.replication import SENT, ReplicaRequest, host_volume, prune_all, replicas_in
from lxdnode.node.history.queries import REPLICATION
from lxdnode.node.instances import failover_policy
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.records.failover import FAILING_OVER, REPLICAS, Copy, Replica, VolumeRef, has_diverged
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)
RECEIVED = "received-"
"""Prefix of the set of copies that makes up an instance's replica."""


class Standby:
    """The receiving side of replication. Methods take instance IDs, and raise NodeError or DriverError."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    async def receive(self, id: str, request: ReplicaRequest) -> None:
        """Fetch the new copies of the volumes of an instance and its companions, and record them as their replicas.

        That is one commit, so the replicas of a group are from one moment. Until then, the previous ones stay complete.
        """
        node = self._node
        requests = {id: request} | request.companions

        async def fetch_all() -> bool:
            for one, own in requests.items():
                await self._fetch(one, own)
            return True

        def is_lost() -> bool:
            return not all(db.may_replicate(node.store.view(), one, request.member, request.move) for one in requests)

        def put_all(tx: Tx) -> None:
            for one, own in requests.items():
                db.put_replica(tx, one, request.member, node.member, own.replica, request.move)
            db.discard_unneeded(tx, id)

        async with node.locks.hold_all_named((RECEIVED + one for one in requests), "replicate"):
            await (node.store.catch_up() if request.move else node.store.confirm())
            pools = {one: await self._prepare(one, own) for one, own in requests.items()}
            if not request.parents:
                return
            is_offline = partial(node.peers.wait_offline, request.member)
            if not await run_until(fetch_all, is_offline, partial(node.log.wait_until, is_lost)):
                raise Unavailable("The instance's member is offline, or no longer has the instance")
            await self._transact(put_all)
            await node.watermark.advance()
            for one, own in requests.items():
                await self._prune(one, pools[one], own.replica)

    async def _prepare(self, id: str, request: ReplicaRequest) -> set[str]:
        """Check that the copies which a request builds on are here, and delete others. Return the pools concerned."""
        node = self._node
        if has_diverged(node.store.view(), node.member, id):  # That may need the same set of copies.
            raise Unavailable(f"{name_of(node.store.view(), node.member)} has yet to set its old data aside")
        previous = db.current_replica(node.store.view(), id, request.member, node.member, request.move)
        if not request.move:
            _check_interfaces(node, expand(node.store.view(), id))
        pools = {copy.volume.pool for copy in (*previous.copies, *request.replica.copies)}
        pools = {pool for pool in pools if failover_policy.is_replicated(node.store.view(), pool)}
        present = await self._names(id, pools)
        put = partial(db.put_replica, id=id, owner=request.member, standby=node.member, move=request.move)
        reused = {copy.name for copy in request.replica.copies} - request.parents.keys()
        if not (reused | set(request.parents.values())) - {"", *request.parents} <= present:
            await self._transact(partial(put, replica=Replica()))
            raise NodeError(f"The replica is missing on {name_of(node.store.view(), node.member)}: starting again")
        if not request.parents:
            return pools
        if present - {copy.name for copy in previous.copies}:
            # An earlier commit with an unknown outcome may name these copies. Now it can no longer succeed.
            await self._transact(partial(_put_unchanged, id=id, put=put, member=node.member, replica=previous))
        await self._prune(id, pools, previous)
        return pools

    def _owner(self, id: str) -> int | None:
        instance = self._node.store.view().get(INSTANCES, id)
        return instance.member if instance else None

    async def _fetch(self, id: str, request: ReplicaRequest) -> None:
        for copy in (copy for copy in request.replica.copies if copy.name in request.parents):
            url = f"/internal/containers/{id}/replica?copy={copy.name}"
            async with self._node.peers.exchange(request.member, "GET", url) as exchange:
                if exchange.status != 200:
                    raise NodeError(f"The instance's member returned HTTP status {exchange.status} for {url}")
                replicas = replicas_in(self._storage, copy.volume.pool)
                await replicas.receive(RECEIVED + id, copy.name, request.parents[copy.name], exchange.chunks())

    async def _names(self, id: str, pools: Iterable[str]) -> set[str]:
        return {name for pool in pools for name in await replicas_in(self._storage, pool).names(RECEIVED + id)}

    async def _prune(self, id: str, pools: Iterable[str], replica: Replica) -> None:
        for pool in pools:
            kept = {copy.name for copy in replica.copies if copy.volume.pool == pool}
            await replicas_in(self._storage, pool).prune(RECEIVED + id, kept)

    def _copies(self, instance: Expanded) -> list[tuple[VolumeRef, Copy]]:
        """Return each of an instance's volumes that this member's replica has, with its copy."""
        view = self._node.store.view()
        replica = view.get(REPLICAS, str(self._node.member), instance.id) or Replica()
        volumes = (volume for group in db.replicated_volumes(view, instance, incomplete=True) for volume in group)
        return [(volume, copy) for volume in volumes if (copy := db.copy_of(replica, volume))]

    async def check_promotable(self, instance: Expanded) -> None:
        """Check that the replica's data is present, and that the names of the instance's volumes are free here."""
        copies = self._copies(instance)
        present = await self._names(instance.id, {volume.pool for volume, _copy in copies})
        if copies != self._copies(instance):  # A replication has just replaced them.
            return await self.check_promotable(instance)
        for volume, copy in copies:
            driver = self._storage.driver(volume.pool)
            if copy.name not in present:
                raise NodeError(f"The replica of {host_volume(volume)} is missing")
            if await driver.has_volume(host_volume(volume)):
                location = driver.location(host_volume(volume))
                raise NodeError(f'An orphaned volume is in the way: adopt {location}, or delete it with "forget"')
        return None

    async def promote(self, instance: Expanded, newer: Mapping[str, str] | None = None) -> None:
        """Create an instance's volumes from its replica, replacing those of an interrupted attempt.

        Args:
            newer: The names of received copies to use instead of the replica's, by volume ID.
        """
        async with self._node.locks.hold_named(RECEIVED + instance.id, "failover"):
            for volume, copy in self._copies(instance):
                await self._storage.driver(volume.pool).delete_volume(host_volume(volume))
                replicas = replicas_in(self._storage, volume.pool)
                name = newer.get(volume.id, copy.name) if newer else copy.name
                await replicas.promote(RECEIVED + instance.id, name, host_volume(volume))

    def is_obsolete(self, view: View, id: str) -> bool:
        """Return whether this member has a replica that `dispose` would remove."""
        replica, instance = view.get(REPLICAS, str(self._node.member), id), view.get(INSTANCES, id)
        if replica is None or (instance and instance.operation == FAILING_OVER):
            return False
        if replica.state == "discarded" or instance is None:
            return True
        if replica.state == "cached" or instance.phase == "moving":
            return False
        return not (
            failover_policy.is_requested(view, instance) and failover_policy.needs_replica(view, expand(view, id))
        )

    async def dispose(self, id: str) -> None:
        """Delete a replica that is no longer needed.

        If the instance's record was dropped with its member, the replica may be the only data left. It then becomes
        orphaned volumes, which `lxd-node adopt` recovers.
        """
        node, key = self._node, str(self._node.member)

        def discard(tx: Tx) -> bool:
            if is_obsolete := self.is_obsolete(tx, id):
                tx.put(REPLICAS, key, Replica(state="discarded"), id)
            return is_obsolete

        def delete(tx: Tx) -> None:
            if (replica := tx.get(REPLICAS, key, id)) and replica.state == "discarded":
                tx.delete(REPLICAS, key, id)

        async with node.locks.hold_named(RECEIVED + id, "clean up"):
            await node.store.confirm()
            replica = node.store.view().get(REPLICAS, key, id)
            if replica and replica.state in ("current", "superseded") and self._owner(id) is None:
                await self._keep_as_orphans(id, replica)
            if await self._transact(discard):
                await prune_all(self._storage, RECEIVED + id)
                await self._transact(delete)

    async def _keep_as_orphans(self, id: str, replica: Replica) -> None:
        """Create volumes from a replica. They get other names if anything, such as an interrupted move, has theirs."""
        copies = [
            copy for copy in replica.copies if failover_policy.is_replicated(self._node.store.view(), copy.volume.pool)
        ]
        taken = [await self._storage.driver(copy.volume.pool).has_volume(host_volume(copy.volume)) for copy in copies]
        suffix = db.diverged_suffix(replica.taken_at)
        for copy in copies:
            pool, volume = copy.volume.pool, host_volume(copy.volume)
            if any(taken):
                volume = Volume(volume.kind, db.diverged_name(volume.kind, volume.name, id, suffix))
            if not await self._storage.driver(pool).has_volume(volume):
                await replicas_in(self._storage, pool).promote(RECEIVED + id, copy.name, volume)
            if volume.kind is Kind.CONTAINER:
                logger.warning("keeping the replica of a lost instance (see lxd-node adopt)", instance=volume.name)

    async def _transact(self, func: Callable[[Tx], bool | None]) -> bool | None:
        return await self._node.store.transact(func, requestor=REPLICATION, request="update a replica")


async def keep_as_replica(storage: Storage, id: str, replica: Replica) -> None:
    """Turn the parent copies and snapshots of an instance that has left this member into a replica. Can be repeated.

    The caller holds the locks of both sets.

    Raises:
        NodeError, DriverError, OSError: A copy or snapshot is missing, or a pool has failed.
    """
    for pool in {copy.volume.pool for copy in replica.copies}:
        replicas = replicas_in(storage, pool)
        copies = [copy for copy in replica.copies if copy.volume.pool == pool]
        sent = {copy.name for copy in copies if not copy.volume.kind.is_snapshot}
        await replicas.rename(SENT + id, RECEIVED + id)
        for name in sent:
            await replicas.mark_received(RECEIVED + id, name)
        present = await replicas.names(RECEIVED + id) & {copy.name for copy in copies}
        await replicas.prune(RECEIVED + id, present)
        for copy in (copy for copy in copies if copy.name not in present):  # A sender keeps no copies of snapshots.
            await replicas.capture(RECEIVED + id, copy.name, host_volume(copy.volume))
            await replicas.mark_received(RECEIVED + id, copy.name)


def _put_unchanged(tx: Tx, id: str, put: Callable[..., None], member: int, replica: Replica) -> None:
    if tx.get(REPLICAS, str(member), id) != replica:
        raise NodeError("The replica was changed by an earlier transfer")
    put(tx, replica=replica)


def _check_interfaces(node: Node, instance: Expanded) -> None:
    """Raise NodeError if this host lacks the parent of a NIC, so that this shows before a failover."""
    for name, device in instance.devices.items():
        parent = device.get("parent") if device.get("type") == "nic" else None
        if parent and not Path("/sys/class/net", parent).exists():
            member = name_of(node.store.view(), node.member)
            raise NodeError(f'The standby {member} lacks the interface {parent}, which the device "{name}" needs')
