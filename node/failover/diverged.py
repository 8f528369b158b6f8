"""Handle the volumes that a failover has left on the old member: fetch their files, then delete or keep them."""

import uuid
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, NotFound, Unavailable, error_message
from lxdnode.node.failover import copies, db
from lxdnode.node.failover.replication import SENT, Replication, all_replicas, host_volume, replicas_in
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
    FAILING_OVER,
    FAILOVERS,
    REPLICAS,
    Copy,
    Divergence,
    Replica,
    VolumeRef,
)
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage import volume_snapshots, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
IDLE_TIMEOUT = 300.0
"""Seconds without data after which the old member's disk counts as hung. rsync computes checksums in silence."""
_STARTUP_TIMEOUT = 30.0
_RETRY_INTERVAL = 0.5


class DivergedData:
    """Both members' work on the volumes that a failover has left behind. Methods raise NodeError or DriverError."""

    def __init__(self, node: Node, storage: Storage, runner: Runner, replication: Replication) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner
        self._replication = replication

    # On the new member

    async def find_newer(self, id: str) -> tuple[int, Divergence] | None:
        """Return an instance's old member and its volumes, or None if they have nothing newer or it is offline."""
        node = self._node
        view = node.store.view()
        past = view.get(FAILOVERS, id)
        if past is None or not past.lost_since or past.source not in node.members.reachable():
            return None
        left = next((left for _key, left in view.all(DIVERGENCES, str(past.source)) if left.container == id), None)
        if left is None or not left.states:
            return None
        await self._wait_until_serving(past.source)
        return past.source, left

    async def fetch(self, member: int, left: Divergence, done: Collection[str]) -> None:
        """Update the volumes that were created from a replica, except the IDs `done`, with the files on `member`.

        This uses rsync, which reads everything, because a read-only pool cannot take the snapshot that a send stream
        needs. After an error, the volumes are a mixture of both states.
        """
        for volume in (volume for volume in left.volumes if not volume.kind.is_snapshot and volume.id not in done):
            receive = partial(self._receive, left.container, member, volume)
            if not await run_until(receive, partial(self._node.peers.wait_offline, member)):
                raise Unavailable("The old member has gone offline")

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
        async with self._storage.driver(volume.pool).mounted(host_volume(volume)) as path:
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
        """Turn the replica from which an instance was taken over into parent copies, before it is disposed of."""
        node = self._node

        def is_needed() -> bool:
            view = node.store.view()
            replica = view.get(REPLICAS, str(node.member), id)
            instance = view.get(INSTANCES, id)
            if not (replica and replica.state == "discarded" and instance and instance.member == node.member):
                return False
            return not {copy.name for copy in replica.copies}.isdisjoint(one.name for one in db.common_copies(view, id))

        if is_needed():
            async with node.locks.hold_named(SENT + id, "failover"), node.locks.hold_named(RECEIVED + id, "failover"):
                for replicas in all_replicas(self._storage) if is_needed() else ():
                    await replicas.rename(RECEIVED + id, SENT + id)

    def _sources(self, instance: Expanded, key: str) -> list[tuple[VolumeRef, Volume]]:
        """Return each of an instance's volumes that the diverged data `key` has, with its counterpart there."""
        view = self._node.store.view()
        data = db.data_to_start(view, instance.id, self._node.member, key)
        divergence = view.get(DIVERGED, key, str(self._node.member))
        assert divergence is not None
        volumes = (volume for group in db.replicated_volumes(view, instance, incomplete=True) for volume in group)
        return [(one, copies.stored(copy.volume, divergence)) for one in volumes if (copy := db.copy_of(data, one))]

    async def check_startable(self, instance: Expanded, key: str) -> None:
        """Check that the diverged data `key` is present, and that the names of the instance's volumes are free here."""
        for volume, source in self._sources(instance, key):
            driver = self._storage.driver(volume.pool)
            if not await driver.has_volume(source):
                raise NodeError(f"The diverged data is missing from {driver.location(source)}")
            if await driver.has_volume(host_volume(volume)):
                location = driver.location(host_volume(volume))
                raise NodeError(f'An orphaned volume is in the way: adopt {location}, or delete it with "forget"')

    async def create_volumes(self, instance: Expanded, key: str) -> None:
        """Clone an instance's volumes from the diverged data `key`, replacing those of an interrupted attempt."""
        for volume, source in self._sources(instance, key):
            driver = self._storage.driver(volume.pool)
            await driver.delete_volume(host_volume(volume))
            await fsutil.sync(await driver.copy_volume(source, host_volume(volume)))

    # On the old member

    def check_settled(self, id: str, volume: VolumeRef) -> None:
        """Raise NodeError if one of an instance's volumes must not be sent, because it was being changed in a crash."""
        local_state = self._node.local_state
        if id in intents.instances_with_intents(local_state) or volume_snapshots.has_intents(local_state, volume.id):
            raise NodeError("An interrupted operation has left the instance's files in an unknown state")

    async def send(self, id: str, volume: VolumeRef, socket: Socket) -> None:
        """Send the files of one of an instance's volumes to its new member. This member's database may be stale."""
        self.check_settled(id, volume)
        driver = self._storage.driver(volume.pool)

        async def check_readable() -> None:  # An empty mount point would empty the receiver's volume.
            if not await driver.is_readable(host_volume(volume)):
                raise NotFound(f"This member cannot read the {host_volume(volume)}")

        await check_readable()
        channel = FilesystemChannel(socket)
        await rsync.send(driver.path(host_volume(volume)), channel, features=live_sync.features(is_last=True))
        await check_readable()
        await channel.send_eof()  # A second one, which tells the receiver that every file could be read.

    async def set_aside(self, key: str) -> None:
        """Rename the volumes of a divergence, or delete them if nothing has diverged.

        What they have in common with the instance becomes an outdated replica, from which this member can catch up.
        """
        node = self._node
        await node.store.confirm()
        if (divergence := node.store.view().get(DIVERGENCES, key, str(node.member))) is None:
            return
        is_taken_over = await self._wait_for_takeover(divergence.container)
        keys = divergence.group or (key,)
        ids = [one.container for one in self._pending(keys).values()]
        async with self._replication.preempted(*ids), node.locks.hold_together(ids, (), Action.MOVE):
            pending = self._pending(keys)
            if divergence.is_replica:
                await self._set_replica_aside(key, divergence)
            elif pending:
                await self._set_group_aside(pending, is_taken_over=is_taken_over, is_whole=len(pending) == len(keys))
        for id in ids:
            instance = node.store.view().get(INSTANCES, id)
            if instance is None or instance.member != node.member:
                await self._replication.forget(id)

    def _pending(self, keys: Collection[str]) -> dict[str, Divergence]:
        records = self._node.store.view().all(DIVERGENCES, str(self._node.member))
        return {key: record for key, record in records if key in keys}

    async def _set_group_aside(self, pending: dict[str, Divergence], *, is_taken_over: bool, is_whole: bool) -> None:
        """Keep the volumes of all instances of a group if any has diverged, so that they can be started together.

        Args:
            is_whole: None of them has been set aside yet.
        """
        node = self._node
        await intents.drop_taken_over_intents(node.local_state, node.store.view(), node.member)
        left = {key: list(filter(self._is_left, one.volumes)) for key, one in pending.items()}
        for volume in (volume for volumes in left.values() for volume in volumes if volume.kind is Kind.CONTAINER):
            await self._runner.kill_by_name(volume.name)
        undecided = {key: one for key, one in pending.items() if not one.is_discarded}
        is_spare = is_taken_over and is_whole and bool(undecided)
        for key, one in undecided.items():
            is_spare = is_spare and (one.transfer == "fetched" or await self._is_unchanged(left[key], one))
        if is_spare:
            # Committed first, because the next steps take away what an attempt after a crash would compare.
            verdict = partial(copies.discard_unchanged, member=node.member, compared=undecided)
            names = ", ".join(one.name for one in undecided.values())
            await self._transact(verdict, f"find that no data of instance {names} has diverged")
        for key, one in pending.items():
            await self._set_volumes_aside(key, one, left[key], is_compared=is_taken_over and key in undecided)

    async def _set_volumes_aside(
        self, key: str, divergence: Divergence, volumes: list[VolumeRef], *, is_compared: bool
    ) -> None:
        node = self._node
        id = divergence.container
        is_discarded = copies.pending(node.store.view(), node.member, key).is_discarded
        async with node.locks.hold_named(RECEIVED + id, "failover"):
            replica = await self._keep_common(key, divergence, volumes)
            for volume in volumes:
                await self._remove(volume, None if is_discarded else copies.stored(volume, divergence))
            if divergence.backups:
                name = db.diverged_name(Kind.CONTAINER, divergence.name, id, divergence.suffix)
                kept = backup_paths.set_aside(node.directory, divergence.backups, name)
                logger.warning("keeping the backups of an instance that has failed over", path=str(kept))
            await self._record_kept(key, divergence, replica, is_compared=is_compared)

    async def _keep_common(self, key: str, divergence: Divergence, volumes: list[VolumeRef]) -> Replica | None:
        """Make a replica from the last state that was replicated. Return None if this member has one already."""
        id = divergence.container
        if self._node.store.view().get(REPLICAS, str(self._node.member), id):
            return None
        # The names are new, because ZFS may still have the earlier copies, but the same in each attempt.
        snapshots = [
            Copy(volume, uuid.uuid5(uuid.UUID(key), volume.id).hex)
            for volume in volumes
            if volume.kind.is_snapshot and volume.id in divergence.copies
        ]
        replica = Replica((*snapshots, *divergence.common.copies), divergence.common.taken_at, "superseded", True)
        if divergence.common.copies and db.is_wanted_as_standby(self._node.store.view(), id, self._node.member):
            try:
                await keep_as_replica(self._storage, id, replica)
                return replica
            except (NodeError, DriverError, OSError) as error:
                logger.info("the next replication will be a full copy", id=id, error=error_message(error))
        return Replica(state="discarded")

    async def _set_replica_aside(self, key: str, divergence: Divergence) -> None:
        name = RECEIVED + divergence.container
        async with self._node.locks.hold_named(name, "failover"):
            for volume in filter(self._has_pool, divergence.volumes):
                replicas = replicas_in(self._storage, volume.pool)
                if divergence.copies[volume.id] in await replicas.names(name):
                    await self._storage.driver(volume.pool).delete_volume(copies.stored(volume, divergence))
                    await replicas.promote(name, divergence.copies[volume.id], copies.stored(volume, divergence))
            await self._record_kept(key, divergence, Replica(state="discarded"), is_compared=False)

    async def _record_kept(
        self, key: str, divergence: Divergence, replica: Replica | None, *, is_compared: bool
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
            replica=replica,
            is_compared=is_compared,
        )
        await self._transact(write, f"set aside the old data of instance {divergence.name}")

    async def delete(self, key: str) -> None:
        """Delete diverged data that has been discarded, and then its record."""
        node = self._node
        await node.store.confirm()
        divergence = node.store.view().get(DIVERGED, key, str(node.member))
        if divergence is None or not divergence.is_discarded:
            return
        await node.watermark.advance()
        for volume in filter(self._has_pool, divergence.volumes):
            if self._is_left(msgspec.structs.replace(volume, name=copies.stored(volume, divergence).name)):
                await self._storage.driver(volume.pool).delete_volume(copies.stored(volume, divergence))
        await self._transact(
            lambda tx: tx.delete(DIVERGED, key, str(node.member)), f"delete diverged data of instance {divergence.name}"
        )

    async def _transact(self, func: Callable[[Tx], None], request: str) -> None:
        await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request)

    def _has_pool(self, volume: VolumeRef) -> bool:
        return failover_policy.is_replicated(self._node.store.view(), volume.pool)

    async def _wait_for_takeover(self, id: str) -> bool:
        """Wait while the new member may still fetch files. Return whether it is online and has the instance."""
        node = self._node

        def is_finished() -> bool:
            instance = node.store.view().get(INSTANCES, id)
            return instance is None or instance.operation != FAILING_OVER

        if instance := node.store.view().get(INSTANCES, id):
            await run_until(
                partial(node.log.wait_until, is_finished), partial(node.peers.wait_offline, instance.member)
            )
        instance = node.store.view().get(INSTANCES, id)
        return (
            instance is not None and is_finished() and instance.member in {one.number for one in node.members.online()}
        )

    def _is_left(self, volume: VolumeRef) -> bool:
        """Return False if a volume's pool was deleted, or if the volume was deleted by hand and its name reused."""
        with suppress(NotFound):
            self._storage.driver(volume.pool)
            own = volumes_db.member_volumes(self._node.store.view(), volume.pool, self._node.member)
            return host_volume(volume) not in set(own)
        return False

    async def _is_unchanged(self, volumes: list[VolumeRef], divergence: Divergence) -> bool:
        """Return whether the replica had everything that is in the volumes. In doubt, it had not."""
        if not divergence.states.keys() <= {volume.id for volume in volumes}:
            return False
        try:
            for volume in volumes:
                driver = self._storage.driver(volume.pool)
                if volume.id not in divergence.copies or await driver.has_volume(copies.stored(volume, divergence)):
                    return False
                if volume.kind.is_snapshot:
                    continue
                if not await driver.has_volume(host_volume(volume)):
                    if divergence.states:  # It has been lost, with whatever was written to it.
                        return False
                elif not await self._replication.is_unchanged(
                    divergence.container, volume, divergence.copies[volume.id]
                ):
                    return False
        except (DriverError, OSError) as error:
            logger.info("cannot compare with the replica", instance=divergence.name, error=error_message(error))
            return False
        return True

    async def _remove(self, left: VolumeRef, renamed: Volume | None) -> None:
        """Free a volume's name by renaming the volume, or by deleting it if `renamed` is None."""
        volume = host_volume(left)
        driver = self._storage.driver(left.pool)
        if volume.kind is Kind.CUSTOM:
            await volume_snapshots.drop_intents(self._node.local_state, left.id)
        can_rename = renamed is not None and await driver.has_volume(volume) and not await driver.has_volume(renamed)
        # An earlier attempt may have freed the name, and a client may have reused it since this one began.
        if not self._is_left(left):
            return
        if renamed is None:
            await driver.delete_volume(volume)
        elif can_rename:
            await driver.rename_volume(volume, renamed.name)
        if volume.kind is Kind.CONTAINER:
            self._storage.unlink(volume.name)
            self._storage.snapshots.link(left.pool, volume.name)
            self._runner.remove_runtime_files(volume.name)
