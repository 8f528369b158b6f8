"""Handle the volumes that a failover has left on the old member: fetch their files, then delete or keep them."""

import uuid
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError, NotFound, Unavailable, error_message
from lxdnode.node.failover import copies, db, replica_db
from lxdnode.node.failover.inventory import copies_of
from lxdnode.node.failover.replication import SENT, Replication, all_replicas, replicas_in
from lxdnode.node.failover.standby import RECEIVED, keep_as_replica
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.instances import failover_policy, intents, states
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes import backup_paths
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.migration_protocol.dial import open_member_websocket
from lxdnode.node.migration_protocol.fs_channel import FilesystemChannel
from lxdnode.node.moves import live_sync
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    REPLICAS,
    TAKEOVERS,
    Copy,
    Divergence,
    Replica,
    Takeover,
    VolumeRef,
    by_volume,
    has_diverged,
    takeover_of,
)
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, volume_snapshots, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import NoOriginal, original_of
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
IDLE_TIMEOUT = 300.0
"""Seconds without data after which the old member's disk counts as hung. rsync computes checksums in silence."""
_STARTUP_TIMEOUT = 30.0
_RETRY_INTERVAL = 0.5
_LEFTOVERS = Replica(state="spare")
"""The record that has a member delete whatever is left in a volume's set of received copies."""


class DivergedData:
    """Handles the volumes that a failover has left on the old member, both there and on the new member.

    Methods raise NodeError or DriverError.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner, replication: Replication) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner
        self._replication = replication
        self._interrupted = set[str]()
        """IDs of the instances whose intent records have been dropped, until their volumes are set aside."""

    # On the new member

    async def find_newer(self, takeover: Takeover) -> dict[str, Divergence]:
        """Return the records of the volumes on a failover's old member from which newer data can be fetched, by key.

        The result is empty if the old member is offline, or has no newer data than the replica.
        """
        view = self._node.store.view()
        found = {key: view.get(DIVERGENCES, key, str(takeover.source)) for key in takeover.divergences}
        records = {key: left for key, left in found.items() if left and (left.states or not left.volumes)}
        if not found or len(records) < len(found) or takeover.source not in self._node.members.reachable():
            return {}
        await self._wait_until_serving(takeover.source)
        return records

    async def fetch(self, member: int, left: Divergence, done: Collection[str]) -> None:
        """Bring the volumes that a failover has created from a replica up to date with the files on the old `member`.

        The volumes whose IDs are in `done` are skipped.

        This uses rsync, which reads everything, because a read-only pool cannot take the snapshot that a send stream
        needs. After an error, the volumes are a mixture of both states.
        """
        for volume in (volume for volume in left.volumes if not volume.kind.is_snapshot and volume.id not in done):
            receive = partial(self._receive, left.container, member, volume)
            if not await run_until(receive, partial(self._node.peers.wait_offline, member)):
                raise Unavailable("Cannot fetch the newest data: the instance's previous member has gone offline")

    async def _wait_until_serving(self, member: int) -> None:
        """Wait for a member that has just returned. It sends heartbeats before it listens and mounts its pools."""
        with trio.move_on_after(_STARTUP_TIMEOUT):
            while member in self._node.members.reachable():
                with suppress(NodeError):
                    await self._node.peers.query(member, states.PATH)
                    return
                await trio.sleep(_RETRY_INTERVAL)

    async def _receive(self, id: str, member: int, volume: VolumeRef) -> bool:
        query = urlencode({"id": volume.id, "pool": volume.pool, "kind": volume.kind.value, "name": volume.name})
        async with self._storage.driver(volume.pool).mounted(volume.on_host) as path:
            await fsutil.prepare_for_rsync(path)
            async with (
                self._node.peers.connected(member) as stream,
                open_member_websocket(stream, f"/internal/containers/{id}/diverged?{query}") as socket,
            ):
                channel = FilesystemChannel(socket, idle_timeout=IDLE_TIMEOUT)
                await rsync.receive(path, channel, features=live_sync.features(is_last=True))
                await channel.receive()
            await fsutil.sync(path)
        return True

    async def keep_parents(self, id: str) -> None:
        """Keep the replica from which a volume has failed over, as the base for later incremental transfers.

        Call this before the replica is deleted.
        """
        node = self._node

        def is_needed() -> bool:
            view = node.store.view()
            replica = view.get(REPLICAS, str(node.member), id)
            if not (replica and replica.state == "spare"):
                return False
            original = original_of(view, id)
            common = {copy.name for copy in replica_db.common_copies(view, id)}
            is_own = original is not None and original.member == node.member
            return is_own and any(copy.name in common for copy in replica.copies)

        if is_needed():
            async with node.locks.hold_named(SENT + id, "failover"), node.locks.hold_named(RECEIVED + id, "failover"):
                if is_needed():
                    for replicas in all_replicas(self._storage):
                        await replicas.rename(RECEIVED + id, SENT + id)

    async def check_startable(self, chosen: Iterable[Divergence]) -> None:
        """Raise NodeError if this member lacks a volume of the diverged data from which an instance is to start."""
        for left in chosen:
            for volume in filter(self._has_pool, left.volumes):
                driver = self._storage.driver(volume.pool)
                if not await driver.has_volume(source := copies.stored(volume, left)):
                    raise NodeError(f"The diverged data is missing from {driver.location(source)}")

    async def create_volumes(self, volumes: Iterable[VolumeRef], chosen: Iterable[Divergence]) -> None:
        """Clone volumes and snapshots from diverged data, replacing those of an interrupted attempt."""
        sources = {volume.id: copies.stored(volume, left) for left in chosen for volume in left.volumes}
        for volume in volumes:
            driver = self._storage.driver(volume.pool)
            await deletions.delete_volume(driver, volume.on_host, deletions.Scratch())
            await fsutil.sync(await driver.copy_volume(sources[volume.id], volume.on_host))

    # On the old member

    async def drop_intents(self) -> None:
        """Drop the crash recovery records of the instances that have failed over to another member.

        Their files on this member may be half changed.
        """
        node = self._node
        interrupted = intents.instances_with_intents(node.local_state)
        self._interrupted |= {id for id in interrupted if has_diverged(node.store.view(), node.member, id)}
        await intents.drop_taken_over_intents(node.local_state, node.store.view(), node.member)

    def check_settled(self, id: str, volume: VolumeRef) -> None:
        """Raise NodeError if a crash interrupted a change of an instance's volume, which must then not be sent."""
        local_state = self._node.local_state
        interrupted = self._interrupted | intents.instances_with_intents(local_state)
        if id in interrupted or volume_snapshots.has_intents(local_state, volume.id):
            raise NodeError(
                "Cannot copy the instance's files, because an operation on them was interrupted and has not been "
                "cleaned up yet"
            )

    async def send(self, id: str, volume: VolumeRef, socket: Socket) -> None:
        """Send the files of one of an instance's volumes to its new member. This member's database may be stale."""
        self.check_settled(id, volume)
        driver = self._storage.driver(volume.pool)

        async def check_readable() -> None:  # An empty mount point would empty the receiver's volume.
            if not await driver.is_readable(volume.on_host):
                raise NotFound(f"This member cannot read the {volume.on_host}. Check its storage pool")

        await check_readable()
        channel = FilesystemChannel(socket)
        await rsync.send(driver.path(volume.on_host), channel, features=live_sync.features(is_last=True))
        await check_readable()
        await channel.send_eof()  # A second one, which tells the receiver that every file could be read.

    async def set_aside(self, key: str) -> None:
        """On the old member of a failover, keep a group's volumes as diverged data by renaming them.

        The volumes are deleted instead if they have no writes that the instances lack. The data that both members have
        in common becomes an outdated replica, from which this member can catch up.
        """
        node = self._node
        await node.store.confirm()
        if (divergence := node.store.view().get(DIVERGENCES, key, str(node.member))) is None:
            return
        keys = divergence.group or (key,)
        instances = [left.container for left in self._pending(keys).values()]
        volumes = [id for left in self._pending(keys).values() for id in left.volume_ids]
        is_taken_over = await self._wait_for_takeover(volumes)
        async with node.locks.hold_together(instances, (), Action.MOVE), self._replication.preempted(volumes):
            pending = self._pending(keys)
            if divergence.is_replica:
                for pending_key, left in pending.items():
                    await self._set_replica_aside(pending_key, left)
            elif pending:
                await self._set_group_aside(pending, is_taken_over=is_taken_over, is_whole=len(pending) == len(keys))
        self._interrupted.difference_update(instances)
        for id in volumes:
            original = original_of(node.store.view(), id)
            if original is None or original.member != node.member:
                await self._replication.delete_parents(id)

    def _pending(self, keys: Collection[str]) -> dict[str, Divergence]:
        records = self._node.store.view().all(DIVERGENCES, str(self._node.member))
        return {key: record for key, record in records if key in keys}

    async def _set_group_aside(self, pending: dict[str, Divergence], *, is_taken_over: bool, is_whole: bool) -> None:
        """Keep the volumes of all instances of a group if any has diverged, so that they can be started together.

        Args:
            is_whole: None of them has been set aside yet.
        """
        node = self._node
        await self.drop_intents()
        await self._runner.end_one_offs()
        left = {key: list(filter(self._is_left, record.volumes)) for key, record in pending.items()}
        for volume in (volume for volumes in left.values() for volume in volumes if volume.kind is Kind.CONTAINER):
            await self._runner.kill_by_name(volume.name)
        undecided = {key: record for key, record in pending.items() if not record.is_discarded}
        has_changed = False
        if is_taken_over:
            for key, record in undecided.items():
                if not (has_changed or record.is_retired):
                    is_equal = record.transfer == "fetched" or await self._is_unchanged(left[key], record)
                    has_changed = not (is_whole and is_equal)
        retired = await self._retire(undecided) if undecided and is_taken_over and not has_changed else None
        for key, record in pending.items():
            is_discarded = copies.pending(node.store.view(), node.member, key).is_discarded
            reason = deletions.Requested() if is_discarded else retired
            await self._set_volumes_aside(key, record, left[key], reason, has_changed=has_changed)

    async def _retire(self, unchanged: dict[str, Divergence]) -> deletions.Retired | None:
        """Return the proof that old volumes in which nothing has diverged can be deleted, or None if there is none.

        The verdict is committed first, because the next steps take away what an attempt after a crash would compare.
        """
        ids = [id for record in unchanged.values() for id in record.volume_ids]
        verdict = partial(copies.retire_unchanged, member=self._node.member, compared=unchanged)
        names = ", ".join(record.name for record in unchanged.values())
        try:
            return await self._storage.retirement.retire(
                ids, verdict, f"find that no data of instance {names} has diverged"
            )
        except Unavailable:
            raise
        except (NodeError, DriverError) as error:
            logger.warning(
                "keeping an instance's data from before its failover as diverged data",
                instance=names,
                reason=error_message(error),
            )
            return None

    async def _set_volumes_aside(
        self,
        key: str,
        divergence: Divergence,
        volumes: list[VolumeRef],
        reason: deletions.Reason | None,
        *,
        has_changed: bool,
    ) -> None:
        """Delete one instance's old volumes for a reason, or rename them if there is none."""
        node = self._node
        ids = divergence.volume_ids
        async with node.locks.hold_all_named((RECEIVED + id for id in ids), "failover"):
            replicas = {id: await self._keep_common(key, divergence, id, volumes) for id in ids}
            for volume in volumes:
                await self._remove(volume, divergence, reason)
            if divergence.backups:
                name = db.diverged_name(Kind.CONTAINER, divergence.name, divergence.container, divergence.suffix)
                kept = backup_paths.set_aside(node.directory, divergence.backups, name)
                logger.warning("keeping the backups of an instance that has failed over", path=str(kept))
            await self._record_kept(key, divergence, replicas, has_changed=has_changed)

    async def _keep_common(self, key: str, divergence: Divergence, id: str, present: list[VolumeRef]) -> Replica | None:
        """Make a replica from a volume's last state that was replicated. Return None if this member has one already."""
        view = self._node.store.view()
        if view.get(REPLICAS, str(self._node.member), id):
            return None
        common = divergence.common.get(id)
        if common and replica_db.is_wanted_as_standby(view, id, self._node.member):
            # The names are new, because ZFS may still have the earlier copies, but the same in each attempt.
            snapshots = [
                Copy(snapshot, uuid.uuid5(uuid.UUID(key), snapshot.id).hex)
                for snapshot in by_volume(divergence.volumes)[id][:-1]
                if snapshot in present and snapshot.id in divergence.copies
            ]
            replica = Replica((*snapshots, *common.copies), common.taken_at, "superseded", is_outdated=True)
            try:
                await keep_as_replica(self._storage, id, replica)
                return replica
            except (NodeError, DriverError, OSError) as error:
                logger.info("the next replication will be a full copy", id=id, error=error_message(error))
        return _LEFTOVERS

    async def _set_replica_aside(self, key: str, divergence: Divergence) -> None:
        ids = divergence.volume_ids
        async with self._node.locks.hold_all_named((RECEIVED + id for id in ids), "failover"):
            for id, parts in by_volume(divergence.volumes).items():
                for volume in filter(self._has_pool, parts):
                    replicas = replicas_in(self._storage, volume.pool)
                    stored = copies.stored(volume, divergence)
                    if divergence.copies[volume.id] in await replicas.names(RECEIVED + id):
                        await deletions.delete_volume(self._storage.driver(volume.pool), stored, deletions.Scratch())
                        await replicas.promote(RECEIVED + id, divergence.copies[volume.id], stored)
            await self._record_kept(key, divergence, dict.fromkeys(ids, _LEFTOVERS), has_changed=False)

    async def _record_kept(
        self, key: str, divergence: Divergence, replicas: Mapping[str, Replica | None], *, has_changed: bool
    ) -> None:
        kept = [
            volume
            for volume in filter(self._has_pool, divergence.volumes)
            if await self._storage.driver(volume.pool).has_volume(copies.stored(volume, divergence))
        ]
        for pool in {volume.pool for volume in kept}:  # A power cut must not undo a rename that is on record.
            await fsutil.sync(self._storage.driver(pool).mount_point)
        write = partial(
            copies.record_kept,
            member=self._node.member,
            key=key,
            volumes=kept,
            replicas={id: replica for id, replica in replicas.items() if replica},
            has_changed=has_changed,
        )
        await self._transact(write, f"keep the diverged data of instance {divergence.name}")

    async def delete(self, key: str) -> None:
        """Delete diverged data that a user has discarded or that an instance has started from, and then its record."""
        node = self._node
        group = str(node.member)
        await node.store.confirm()
        divergence = node.store.view().get(DIVERGED, key, group)
        if divergence is None or not (divergence.is_discarded or divergence.is_retired):
            return
        request = f"delete diverged data of instance {divergence.name}"

        def set_retired(tx: Tx, is_retired: bool = True) -> None:
            if tx.get(DIVERGED, key, group) != divergence:
                raise Unavailable(
                    "The diverged data was not deleted, because another operation has changed it in the meantime"
                )
            tx.put(DIVERGED, key, msgspec.structs.replace(divergence, is_retired=is_retired), group)

        reason: deletions.Reason = deletions.Requested()
        if not divergence.is_discarded:
            try:
                reason = await self._storage.retirement.retire(divergence.volume_ids, set_retired, request)
            except NoOriginal:
                keep = partial(set_retired, is_retired=False)
                await self._transact(keep, f"keep diverged data of instance {divergence.name}")
                return
        await node.watermark.advance()
        for volume in filter(self._has_pool, divergence.volumes):
            stored = copies.stored(volume, divergence)
            if self._is_left(msgspec.structs.replace(volume, name=stored.name)):
                await deletions.delete_volume(self._storage.driver(volume.pool), stored, reason)
        await self._transact(lambda tx: tx.delete(DIVERGED, key, group), request)

    async def _transact(self, func: Callable[[Tx], None], request: str) -> None:
        await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request)

    def _has_pool(self, volume: VolumeRef) -> bool:
        return failover_policy.is_replicated(self._node.store.view(), volume.pool)

    async def _wait_for_takeover(self, ids: Collection[str]) -> bool:
        """Wait while the new member may still fetch files. Return whether online members have all of some volumes."""
        node = self._node

        def is_finished(key: str) -> bool:
            return node.store.view().get(TAKEOVERS, key) is None

        for key in sorted({takeover_of(node.store.view(), id) for id in ids}):
            # This member's own takeover does not fetch, and may be waiting for these volumes.
            if (takeover := node.store.view().get(TAKEOVERS, key)) and takeover.member != node.member:
                finished = partial(node.log.wait_until, partial(is_finished, key))
                await run_until(finished, partial(node.peers.wait_offline, takeover.member))
        view = node.store.view()
        reachable = node.members.reachable()
        return all(
            any(copy.kind == "original" and copy.member in reachable for copy in copies_of(view, id)) for id in ids
        )

    def _is_left(self, volume: VolumeRef) -> bool:
        """Return False if a volume's pool was deleted, or if the volume was deleted by hand and its name reused."""
        with suppress(NotFound):
            self._storage.driver(volume.pool)
            own = volumes_db.member_volumes(self._node.store.view(), volume.pool, self._node.member)
            return volume.on_host not in set(own)
        return False

    async def _is_unchanged(self, volumes: list[VolumeRef], divergence: Divergence) -> bool:
        """Return whether the replica had everything that is in the volumes. In doubt, it had not."""
        if not divergence.states.keys() <= {volume.id for volume in volumes}:
            return False
        is_final = divergence.transfer == "replicated"
        try:
            for volume in volumes:
                driver = self._storage.driver(volume.pool)
                if volume.id not in divergence.copies or await driver.has_volume(copies.stored(volume, divergence)):
                    return False
                if volume.kind.is_snapshot:
                    continue
                if not await driver.has_volume(volume.on_host):
                    if divergence.states:  # It has been lost, with whatever was written to it.
                        return False
                elif not await self._replication.is_unchanged(volume, divergence.copies[volume.id], is_final=is_final):
                    return False
        except (DriverError, OSError) as error:
            logger.info("cannot compare with the replica", instance=divergence.name, error=error_message(error))
            return False
        return True

    async def _remove(self, left: VolumeRef, divergence: Divergence, reason: deletions.Reason | None) -> None:
        """Free a volume's name by deleting the volume for a reason, or by renaming it if there is none."""
        volume = left.on_host
        renamed = copies.stored(left, divergence)
        driver = self._storage.driver(left.pool)
        if volume.kind is Kind.CUSTOM:
            await volume_snapshots.drop_intents(self._node.local_state, left.id)
        can_rename = reason is None and await driver.has_volume(volume) and not await driver.has_volume(renamed)
        # An earlier attempt may have freed the name, and a client may have reused it since this one began.
        if not self._is_left(left):
            return
        if reason:
            await deletions.delete_volume(driver, volume, reason)
        elif can_rename:
            await driver.rename_volume(volume, renamed.name)
        if volume.kind is Kind.CONTAINER:
            self._storage.unlink(volume.name)
            self._storage.snapshots.link(left.pool, volume.name)
            self._runner.remove_runtime_files(volume.name)
