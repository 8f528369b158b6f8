"""Keep the replicas of other members' volumes: receive them, turn them into volumes, and delete them."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError, is_lack_of_space
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.errors import NodeError, PreconditionFailed, Unavailable, error_message
from lxdnode.node.failover import db, replica_db
from lxdnode.node.failover.intake import Arrival, Delivery, Intake
from lxdnode.node.failover.replication import PATH, SENT, ReplicaRequest, pools_of, prune_all, prune_set, replicas_in
from lxdnode.node.history.queries import REPLICATION
from lxdnode.node.instances import intents
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.records.failover import (
    REPLICAS,
    Copy,
    Replica,
    VolumeRef,
    has_diverged,
    set_replica,
)
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.storage import POOLS, volume_prefix
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, recovery_files
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import NoOriginal, original_of
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
RECEIVED = "received-"
"""Prefix of the name under which a standby stores the copies that make up a volume's replica.

The volume's ID follows the prefix. The lock of those copies has the same name.
"""


class Standby:
    """The receiving side of replication. Methods take volume IDs, and raise NodeError or DriverError."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        self.intake = Intake()

    def locked(self, ids: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Lock this member's replicas of some volumes."""
        return self._node.locks.hold_all_named((RECEIVED + id for id in ids), "replicate")

    async def receive(self, request: ReplicaRequest) -> None:
        """Fetch the new copies of a group's volumes, and record them as their replicas.

        That is one commit, so the replicas of a group are from one moment. Until then, the previous ones stay complete.

        Raises:
            PreconditionFailed: A recorded copy is missing, or an incremental stream could not be applied to its parent.
            NoSpace: A pool has no room for the copies.
            TooLarge: A copy exceeds its maximum size.
        """
        node = self._node
        transfer = request.transfer

        async def fetch_all() -> bool:
            delivery = Delivery(request.reserve_allowance)
            for id, replica in request.replicas.items():
                for copy in (copy for copy in replica.copies if copy.name in request.parents):
                    await self._fetch(request, id, copy, delivery)
            return True

        def is_lost() -> bool:
            return not transfer.is_allowed(node.store.view(), request.replicas)

        async with self.locked(request.replicas):
            await (node.store.catch_up() if transfer.move else node.store.confirm())
            previous = await self._prepare(request)
            obstacle = "" if transfer.move else await self._find_obstacle(request, previous)
            replicas = {id: msgspec.structs.replace(new, obstacle=obstacle) for id, new in request.replicas.items()}
            if replicas == previous:
                return
            is_offline = partial(node.peers.wait_offline, transfer.owner)
            try:
                if not await run_until(fetch_all, is_offline, partial(node.log.wait_until, is_lost)):
                    raise Unavailable(
                        "The replication was aborted, because the instance's member is offline, or no longer has the "
                        "instance"
                    )
            except (Exception, trio.Cancelled):  # The owner aborts a transfer by closing its connection.
                with trio.CancelScope(shield=True):
                    await self._delete_unrecorded(request, previous)
                raise
            await self._transact(partial(_replace, request=request, old=previous, new=replicas))
            await node.watermark.advance()
            for id, replica in replicas.items():
                pools = pools_of(node.store.view(), previous[id], replica)
                await prune_set(self._storage, RECEIVED + id, pools, replica.copies, deletions.Replaced())

    async def _delete_unrecorded(self, request: ReplicaRequest, previous: Mapping[str, Replica]) -> None:
        """Free the space of a failed transfer. The next one may be far off, or go to another member."""
        try:
            if request.parents:
                for id, replica in previous.items():
                    pools = pools_of(self._node.store.view(), request.replicas[id])
                    await prune_set(self._storage, RECEIVED + id, pools, replica.copies, deletions.Scratch())
                    for pool in pools:
                        await replicas_in(self._storage, pool).reclaim()
        except (NodeError, DriverError, OSError) as error:  # The transfer's own error matters more.
            logger.warning("failed to delete the data of a failed transfer", error=error_message(error))

    async def _prepare(self, request: ReplicaRequest) -> dict[str, Replica]:
        """Check that the recorded copies are here, and delete any others. Return the records, by volume ID."""
        node = self._node
        view = node.store.view()
        if any(has_diverged(view, node.member, id) for id in request.replicas):  # That may need the same sets.
            raise Unavailable(
                f"{name_of(view, node.member)} cannot receive a replica yet, because it is still cleaning up after a "
                "failover. Try again shortly"
            )
        previous = replica_db.current_replicas(view, request.transfer, request.replicas)
        pools = {id: pools_of(view, replica, request.replicas[id]) for id, replica in previous.items()}
        present = {id: await self._names(id, pools[id]) for id in previous}
        write = partial(_replace, request=request, old=previous)
        reused = {copy.name for replica in request.replicas.values() for copy in replica.copies}
        needed = (reused | set(request.parents.values())) - {"", *request.parents}
        if not needed <= set[str]().union(*present.values()):
            remaining = {id: _with_only(replica, present[id]) for id, replica in previous.items()}
            await self._transact(partial(write, new=remaining))
            raise PreconditionFailed(
                f"The replica is missing on {name_of(view, node.member)}. The next replication will send the missing "
                "data again"
            )
        if not request.parents:
            return previous
        if any(present[id] - {copy.name for copy in replica.copies} for id, replica in previous.items()):
            # An earlier commit with an unknown outcome may name these copies. Now it can no longer succeed.
            await self._transact(partial(write, new=previous))
        for id, replica in previous.items():
            await prune_set(self._storage, RECEIVED + id, pools[id], replica.copies, deletions.Scratch())
        return previous

    async def _find_obstacle(self, request: ReplicaRequest, previous: Mapping[str, Replica]) -> str:
        """Return the `obstacle` of a request's replicas. A takeover would find it only when it is too late."""
        node = self._node
        for id in request.transfer.instances:
            if obstacle := missing_interface(expand(node.store.view(), id)):
                return obstacle
        volumes = list[VolumeRef]()
        for id, replica in request.replicas.items():
            # There may be hundreds of snapshots, so a routine transfer skips those that have been checked before.
            is_routine = request.parents and not previous[id].obstacle
            skips_old = is_routine and not intents.has_replicated_move(node.local_state, id)
            volumes += [copy.volume for copy in replica.copies if copy.name in request.parents or not skips_old]
        if taken := await self._find_taken(volumes):
            return f'already has other data at {taken.pool}/{taken.on_host.path} (run "lxd-node doctor" on that member)'
        return ""

    async def _find_taken(self, volumes: Iterable[VolumeRef]) -> VolumeRef | None:
        """Return any of some volumes whose name this member has given to other data."""
        for volume in volumes:
            if await self._storage.driver(volume.pool).has_volume(volume.on_host):
                return volume
        return None

    async def _fetch(self, request: ReplicaRequest, id: str, copy: Copy, delivery: Delivery) -> None:
        pool = copy.volume.pool
        parent = request.parents[copy.name]
        replicas = replicas_in(self._storage, pool)
        max_size = request.max_sizes.get(id, 0)
        arrival = Arrival(self._storage.driver(pool), replicas, RECEIVED + id, copy, parent, max_size, delivery)
        url = f"{PATH}/{id}?copy={copy.name}"
        async with self._node.peers.exchange(request.transfer.owner, "GET", url) as exchange:
            if exchange.status != 200:
                raise NodeError(
                    f"The replication has failed: the instance's member returned HTTP status {exchange.status} for "
                    f"{url}"
                )
            try:
                async with aclosing(self.intake.watch(arrival, exchange.chunks())) as chunks:
                    await replicas.receive(RECEIVED + id, copy.name, parent, chunks)
            except (DriverError, OSError) as error:
                if is_lack_of_space(error):  # A complete stream would fit even less.
                    raise arrival.refusal(await arrival.driver.space()) from error
                if parent and isinstance(error, DriverError):
                    raise PreconditionFailed(str(error)) from error
                raise
        await self.intake.check_size(arrival)

    async def _names(self, id: str, pools: Iterable[str]) -> set[str]:
        return {name for pool in pools for name in await replicas_in(self._storage, pool).names(RECEIVED + id)}

    def record(self, id: str) -> Replica | None:
        """Return the record of this member's replica of a volume, or None."""
        return self._node.store.view().get(REPLICAS, str(self._node.member), id)

    async def check_present(self, id: str) -> None:
        """Raise NodeError if the database lists a part of a volume's replica that is missing on this member."""
        replica = self.record(id) or Replica()
        present = await self._names(id, pools_of(self._node.store.view(), replica))
        if replica != (self.record(id) or Replica()):  # A replication has just replaced them.
            return await self.check_present(id)
        if missing := [copy.volume for copy in replica.copies if copy.name not in present]:
            raise NodeError(f"The replica of {missing[0].on_host} is missing")
        return None

    async def check_names_free(self, volumes: Iterable[VolumeRef]) -> None:
        """Raise NodeError if this member already has other data under the name of one of the given volumes."""
        if taken := await self._find_taken(volumes):
            location = self._storage.driver(taken.pool).location(taken.on_host)
            raise NodeError(
                f'An orphaned volume already exists at {location}. Recover it with "lxd-node adopt", or delete it '
                'with "lxd-node forget"'
            )

    async def promote(self, parts: Sequence[VolumeRef], newer: str = "") -> None:
        """Create a volume from its replica, replacing what an interrupted attempt has created.

        Args:
            parts: Its snapshots, followed by the volume.
            newer: The name of a received copy to use for the volume itself, instead of the replica's.
        """
        id = parts[-1].id
        async with self.locked([id]):
            replica = self.record(id) or Replica()
            for part in parts:
                if (copy := replica.copy_of(part)) is None:
                    raise NodeError(f"The replica of {part.on_host} is missing")
                await deletions.delete_volume(self._storage.driver(part.pool), part.on_host, deletions.Scratch())
                name = newer if newer and part.id == id else copy.name
                await replicas_in(self._storage, part.pool).promote(RECEIVED + id, name, part.on_host)

    async def dispose(self, id: str) -> None:
        """Delete a replica that is no longer needed, once the volume's member has confirmed that it has the original.

        If the volume's record was dropped with its member, the replica may be the only data left. It then becomes an
        orphaned volume, which `lxd-node adopt` recovers.
        """
        node = self._node

        def delete(tx: Tx) -> None:
            if (replica := tx.get(REPLICAS, str(node.member), id)) and replica.is_being_deleted:
                tx.delete(REPLICAS, str(node.member), id)

        original = original_of(node.store.view(), id)
        if original and original.member not in {node.member, *node.members.reachable()}:  # This spares the barriers.
            raise Unavailable(
                f"The replica is not deleted yet, because {name_of(node.store.view(), original.member)}, which has "
                "the original volume, is offline"
            )
        await node.store.confirm()
        if has_diverged(node.store.view(), node.member, id):  # That may need the same set of copies.
            raise Unavailable(
                "The replica is not deleted yet, because this member is still cleaning up after a failover"
            )
        if lost := self._lost_with(id):
            await self._keep_as_orphans(lost)
        async with self.locked([id]):
            replica = self.record(id)
            if replica and replica_db.is_obsolete(node.store.view(), id, node.member):
                reason = await self._reason_to_delete(id, replica)
                volume = replica.copies[-1].volume.on_host if replica.copies else None
                await prune_all(self._storage, RECEIVED + id, reason, volume=volume)
                self.intake.note_deletion(RECEIVED + id)
                await self._transact(delete)

    async def _reason_to_delete(self, id: str, replica: Replica) -> deletions.Reason:
        """Record that an obsolete replica is being deleted, and return why that loses nothing."""
        node = self._node

        def retire(tx: Tx) -> None:
            is_obsolete = replica_db.is_obsolete(tx.peek, id, node.member)
            if tx.get(REPLICAS, str(node.member), id) != replica or not is_obsolete:
                raise Unavailable("The replica was not deleted, because it has changed or is needed again")
            set_replica(tx, id, node.member, replica, state="retired")

        if replica.state == "discarded":
            return deletions.Requested()
        if not replica.copies and original_of(node.store.view(), replica.successor or id) is None:
            await self._transact(retire)
            return deletions.Scratch()
        try:
            return await self._storage.retirement.retire([replica.successor or id], retire, "retire a replica")
        except NoOriginal:  # The next attempt finds the replica discarded, or keeps it as an orphan.
            raise Unavailable(
                "The replica is not deleted yet, because the original volume was just removed from the database"
            ) from None

    def _is_lost(self, id: str, replica: Replica) -> bool:
        """Return whether a replica has data whose volume has lost its record, although no user has deleted it."""
        has_original = original_of(self._node.store.view(), replica.successor or id) is not None
        return bool(replica.copies) and replica.state != "discarded" and not has_original

    def _lost_with(self, id: str) -> dict[str, Replica]:
        """If a replica `_is_lost`, return it and the other lost ones of its last replication, by volume ID."""
        own = self.record(id)
        if own is None or not self._is_lost(id, own):
            return {}
        records = ((other, self.record(other)) for other in self._node.store.view().state.groups(REPLICAS.name))
        together = {other: replica for other, replica in records if replica and replica.taken_at == own.taken_at}
        return {other: replica for other, replica in together.items() if self._is_lost(other, replica)}

    async def _keep_as_orphans(self, lost: Mapping[str, Replica]) -> None:
        """Create volumes from the replicas of a group. All get other names if any name is taken."""
        node = self._node

        def empty(tx: Tx) -> None:
            for id in lost:
                set_replica(tx, id, node.member, Replica(state="retired"))

        async with self.locked(lost):
            if any(self.record(id) != replica for id, replica in lost.items()):
                return  # The job for another of the volumes was first.
            copies = list[tuple[str, Copy]]()
            for id, replica in lost.items():
                present = await self._names(id, pools_of(node.store.view(), replica))
                copies += [(id, copy) for copy in replica.copies if copy.name in present]
            is_taken = await self._find_taken(copy.volume for _id, copy in copies) is not None
            for id, copy in copies:
                suffix = db.diverged_suffix(lost[id].taken_at) if is_taken else ""
                name = db.diverged_name(copy.volume.kind, copy.volume.name, id, suffix) if suffix else copy.volume.name
                volume = Volume(copy.volume.kind, name)
                if not await self._storage.driver(copy.volume.pool).has_volume(volume):
                    await replicas_in(self._storage, copy.volume.pool).promote(RECEIVED + id, copy.name, volume)
                await self._describe(copy, volume, lost[id], suffix)
                if volume.kind in (Kind.CONTAINER, Kind.CUSTOM):
                    logger.warning("keeping the replica of a lost volume (see lxd-node adopt)", volume=volume.name)
            await self._transact(empty)

    async def _describe(self, copy: Copy, orphan: Volume, replica: Replica, suffix: str) -> None:
        """Store the description from which a custom volume or its snapshot is adopted. An instance has its own."""
        record = replica.lost_volume
        snapshot = replica.lost_snapshots.get(copy.volume.id)
        if record is None or (orphan.kind.is_snapshot and snapshot is None):
            return
        config = {key: value for key, value in record.config.items() if key not in IDMAP_KEYS} | copy.state
        name = replica.copies[-1].volume.name.removeprefix(volume_prefix(record.project))  # That before any rename.
        record = msgspec.structs.replace(record, name=name + suffix, config=config)
        pool = self._node.store.view().get_by_name(POOLS, copy.volume.pool)[1]
        driver = self._storage.driver(pool.name)
        if isinstance(driver, RecoverableDriver):
            text = recovery_files.encode_description(pool, record, snapshot, driver.can_store)
            if driver.can_store(text):
                await driver.describe(orphan, text)
            return
        text = recovery_files.encode_description(pool, record, snapshot)
        async with self._storage.mount_lock(pool.name):
            await trio.to_thread.run_sync(recovery_files.write_description, driver.mount_point, orphan.name, text)
        await fsutil.sync(driver.mount_point)

    async def _transact(self, func: Callable[[Tx], None]) -> None:
        await self._node.store.transact(func, requestor=REPLICATION, request="update a replica")


async def keep_as_replica(storage: Storage, id: str, replica: Replica) -> None:
    """Turn what is left of a volume that has moved away from this member into a replica.

    The replica consists of the volume's snapshots and its last replicated copy. The caller must hold the volume's
    `SENT` and `RECEIVED` locks. This can be repeated.

    Raises:
        NodeError, DriverError, OSError: A copy or snapshot is missing, or a pool has failed.
    """
    replicas = replicas_in(storage, replica.copies[-1].volume.pool)
    await replicas.rename(SENT + id, RECEIVED + id)
    await replicas.mark_received(RECEIVED + id, replica.copies[-1].name)
    present = await replicas.names(RECEIVED + id) & {copy.name for copy in replica.copies}
    await deletions.prune_replicas(replicas, RECEIVED + id, present, deletions.Scratch())
    for copy in (copy for copy in replica.copies if copy.name not in present):  # A sender keeps no copies of snapshots.
        await replicas.capture(RECEIVED + id, copy.name, copy.volume.on_host)
        await replicas.mark_received(RECEIVED + id, copy.name)


def _replace(tx: Tx, request: ReplicaRequest, old: Mapping[str, Replica], new: Mapping[str, Replica]) -> None:
    if replica_db.current_replicas(tx, request.transfer, old) != old:
        raise NodeError(
            "The replication was aborted, because another replication has changed the replica at the same time. Try "
            "again"
        )
    replica_db.put_replicas(tx, request.transfer, new)


def _with_only(replica: Replica, names: Collection[str]) -> Replica:
    """Return a replica without the copies that are not in `names`. Snapshots without their volume are useless."""
    if not replica.copies or replica.copies[-1].name not in names:
        return Replica()
    return msgspec.structs.replace(replica, copies=tuple(copy for copy in replica.copies if copy.name in names))


def missing_interface(instance: Expanded) -> str:
    """Return why an instance could not start here because the host lacks a NIC's parent interface, or ""."""
    for name, device in instance.devices.items():
        parent = device.get("parent") if device.get("type") == "nic" else None
        if parent and not Path("/sys/class/net", parent).exists():
            return f'lacks the interface {parent}, which the device "{name}" needs'
    return ""
