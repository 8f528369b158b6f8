"""Handle the volumes that a failover has left on the old member: fetch their files, then delete or keep them."""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, NotFound, Unavailable, error_message
from lxdnode.node.failover import db
from lxdnode.node.failover.records import DIVERGENCES, FAILING_OVER, FAILOVERS, Divergence, VolumeRef
from lxdnode.node.failover.replication import Replication, host_volume
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.instances import intents, states
from lxdnode.node.instances.records import INSTANCES
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes import backup_paths
from lxdnode.node.locks import Action
from lxdnode.node.migration_protocol.dial import open_member_websocket
from lxdnode.node.migration_protocol.fs_channel import FilesystemChannel
from lxdnode.node.moves import live_sync
from lxdnode.node.state import Node
from lxdnode.node.storage import volume_snapshots, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.trio_util import run_until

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
        """Delete the volumes of a divergence if nothing has diverged, or else rename them to orphaned volumes."""
        node = self._node
        group = str(node.member)
        await node.store.confirm()
        if (divergence := node.store.view().get(DIVERGENCES, key, group)) is None:
            return
        id = divergence.container
        is_taken_over = await self._wait_for_takeover(id)
        async with node.locks.hold(id, Action.MOVE):
            await intents.drop_taken_over_intents(node.local_state, node.store.view(), node.member)
            volumes = [volume for volume in divergence.volumes if self._is_left(volume)]
            for volume in volumes:
                if volume.kind is Kind.CONTAINER:
                    await self._runner.kill_by_name(volume.name)
            is_redundant = is_taken_over and await self._is_unchanged(volumes, divergence)
            for volume in volumes:
                await self._remove(volume, None if is_redundant else _renamed(volume, divergence))
            if divergence.backups:
                name = db.diverged_name(Kind.CONTAINER, divergence.name, id, divergence.suffix)
                kept = backup_paths.set_aside(node.directory, divergence.backups, name)
                logger.warning("keeping the backups of an instance that has failed over", path=str(kept))
            action = "delete the old" if is_redundant else "keep the diverged"
            await node.store.transact(
                lambda tx: tx.delete(DIVERGENCES, key, group),
                requestor=f"member:{node.member}",
                request=f"{action} data of instance {divergence.name}",
            )
        if not is_redundant:
            logger.warning("keeping diverged data (see lxd-node adopt and forget)", instance=divergence.name)
        await self._replication.forget(id)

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
        try:
            for volume in volumes:
                driver = self._storage.driver(volume.pool)
                if volume.id not in divergence.copies or await driver.has_volume(_renamed(volume, divergence)):
                    return False
                if volume.kind.is_snapshot or not await driver.has_volume(host_volume(volume)):
                    continue
                if not await self._replication.is_unchanged(divergence.container, volume, divergence.copies[volume.id]):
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


def _renamed(volume: VolumeRef, divergence: Divergence) -> Volume:
    return Volume(volume.kind, db.diverged_name(volume.kind, volume.name, divergence.container, divergence.suffix))
