"""The target side of a container's move: fetch its data from the source member, and take it over."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal
from urllib.parse import quote

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil, tar_transfer
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_name_unused
from lxdnode.node.instances.lifecycle import Lifecycle
from lxdnode.node.instances.maas.registration import Registration
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.moves import live_sync
from lxdnode.node.instances.moves.recovery import MoveRecovery, get_instance, transact
from lxdnode.node.instances.records import Expanded, expand
from lxdnode.node.instances.root_volume import root_size
from lxdnode.node.locks import Action
from lxdnode.node.members.peers import Peers
from lxdnode.node.projects.records import qualify
from lxdnode.node.state import Node
from lxdnode.node.storage.import_checks import validate_trusted
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.optimized_transfer import TransferSpec
from lxdnode.node.storage.transfer import has_fixed_sizes, updates_in_place
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_CLEANUP_TIMEOUT = 30.0
"""Seconds to wait for the cleanup of an earlier move whose volume has the same name."""


class HandoverRequest(msgspec.Struct):
    """Request from the source member of a move, asking the target to fetch a container and take it over.

    Attributes:
        name: The container's new name within its project.
        live: This is a live move, and the data includes a CRIU checkpoint.
        ahead: This is a pre-copy pass. The container keeps running and more data follows.
        requestor: The client that asked for the move, for the lifecycle events.
        streams: The first pre-copy pass may use btrfs send streams, because another pre-copy pass follows.
        incremental: Fetch snapshots with rsync. Members of schema version 4 cannot send them that way.
    """

    member: int
    name: str
    operation: str
    live: bool = False
    ahead: bool = False
    requestor: dict[str, str] = {}
    streams: bool = False
    incremental: bool = False


class MoveTarget:
    """Receives the containers that move to this member.

    Methods take container IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(
        self, node: Node, storage: Storage, containers: Lifecycle, recovery: MoveRecovery, maas: Registration
    ) -> None:
        self._node = node
        self._maas = maas
        self._storage = storage
        self._containers = containers
        self._root_volumes = containers.root_volumes
        self._recovery = recovery

    async def take_from_offline_member(self, id: str, name: str, operation: str, requestor: str) -> None:
        """Take over a container on a shared pool from a member that is offline.

        Raises:
            DriverError: The other host still has the volumes in use.
        """
        await self._node.wait_until_ready()
        handover = HandoverRequest(get_instance(self._node, id).member, get_instance(self._node, id).name, operation)
        begin = partial(move_db.begin, id=id, name=name, operation=operation, is_abandoned=True)
        self._node.store.dry_run(begin)
        async with self._shared_move_intent(id, "take"):
            await transact(self._node, requestor, begin)
            await self._take_shared(id, handover)
        await self._rename(id, name, requestor)

    async def receive(self, id: str, request: HandoverRequest) -> None:
        """Fetch a container's data from the source member of a move, and take ownership of the container."""
        await self._node.wait_until_ready()
        await self._node.store.barrier()
        if self._storage.shared.is_shared(get_instance(self._node, id).pool):
            async with self._shared_move_intent(id, "receive"):
                await self._take_shared(id, msgspec.structs.replace(request, name=get_instance(self._node, id).name))
            await self._rename(id, request.name, f"member:{request.member}")
        else:
            await self._receive(id, request)

    @asynccontextmanager
    async def _shared_move_intent(self, id: str, side: Literal["receive", "take"]) -> AsyncIterator[None]:
        """Lock a container and keep a crash recovery record while the block takes it over on a shared pool."""
        async with self._node.locks.hold(id, Action.MOVE), Rollback() as undo:
            container = get_instance(self._node, id)
            await self._node.local_state.put(
                MOVES,
                id,
                MoveIntent(side, container.pool, container.qualified_name, self._root_volumes.snapshot_names(id)),
            )
            undo.add("finalize the move", self._recovery.finalize_in_background, id)
            yield
        await self._recovery.clear_intent(id)
        self._maas.schedule_sync(expand(self._node.store.view(), id))

    async def _take_shared(self, id: str, request: HandoverRequest) -> None:
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))
        await self._root_volumes.remove_stale_logs(get_instance(self._node, id).qualified_name)
        await self._root_volumes.acquire_shared(get_instance(self._node, id), self._root_volumes.snapshot_names(id))
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)

    async def _rename(self, id: str, name: str, requestor: str) -> None:
        if name != get_instance(self._node, id).name:
            await self._containers.rename(id, name, requestor)

    async def _receive(self, id: str, request: HandoverRequest) -> None:
        async with self._node.locks.hold(id, Action.MOVE), Rollback() as undo:
            instance = expand(self._node.store.view(), id)
            if instance.container.phase != "moving" or instance.container.operation != request.operation:
                raise NodeError(f"The move of container '{instance.name}' was aborted")
            undo.add("finalize the move", self._recovery.finalize_in_background, id)
            await self._fetch_pass(instance, request)
            # Also after a pre-copy pass, so that little is left to flush while the container is down.
            await self._root_volumes.sync_to_disk(
                instance.container.pool, self._new_volume_name(id, request), self._root_volumes.snapshot_names(id)
            )
            if request.ahead:
                self._recovery.finalize_in_background(id)  # Cleans up if the remaining passes never arrive.
                return
            await self._commit_and_resume(instance, request)
        await self._recovery.clear_intent(id)
        self._maas.schedule_sync(instance)

    async def _fetch_pass(self, instance: Expanded, request: HandoverRequest) -> None:
        """Fetch a container's data from the source: everything on the first pass, and the differences afterwards."""
        id = instance.id
        container = instance.container
        intent = self._node.local_state.get(MOVES, id)
        if intent is not None and intent.operation == request.operation:
            self._check_not_restarted(id, request)
            async with self._storage.mounted(container.pool, self._new_volume_name(id, request)) as volume:
                await live_sync.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)
            return
        if intent is not None:  # Left by an earlier move that failed.
            await self._recovery.remove_local_data(id, intent)
            await self._recovery.clear_intent(id)
        pool = container.pool
        snapshots = self._root_volumes.snapshot_names(id)
        await self._check_can_receive(id, request, pool, snapshots)
        check_name_unused(self._node.local_state, id, pool, self._new_volume_name(id, request))
        await self._node.local_state.put(
            MOVES,
            id,
            MoveIntent("receive", pool, self._new_volume_name(id, request), snapshots, operation=request.operation),
        )
        await self._root_volumes.remove_stale_logs(self._new_volume_name(id, request))
        await self._fetch(id, request, pool, snapshots)
        await self._root_volumes.set_quota(msgspec.structs.replace(container, name=request.name), root_size(instance))
        self._recovery.first_pass_received[id] = request.operation

    async def _commit_and_resume(self, instance: Expanded, request: HandoverRequest) -> None:
        """Commit the move of a container whose data is on disk, and resume its processes if the move is live."""
        id = instance.id
        runner = self._containers.runner
        if request.live:
            await runner.start(id, event="", stateful=True, held=True)
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)
            if request.live:
                await runner.resume_after_move(id)

    async def _check_can_receive(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        with trio.move_on_after(_CLEANUP_TIMEOUT):  # A move of a container with this name may just have been aborted.
            for other, left in list(self._node.local_state.all(MOVES)):
                if (left.pool, left.name) == (pool, self._new_volume_name(id, request)) and other != id:
                    await self._recovery.try_finalize(other)
        await self._root_volumes.check_no_orphans(pool, self._new_volume_name(id, request), snapshots)
        if request.live:
            checkpoints = self._containers.runner.checkpoints(expand(self._node.store.view(), id).type)
            checkpoints.require("Unable to perform container live migration.")
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))

    def _check_not_restarted(self, id: str, request: HandoverRequest) -> None:
        """Raise NodeError if the first pass of a move was received by a previous daemon process.

        A power loss may have discarded data of that pass that was not yet on disk.
        """
        if self._recovery.first_pass_received.get(id) != request.operation:
            raise NodeError(
                f"The target member restarted while container '{request.name}' was being moved. Retry the move"
            )

    def _new_volume_name(self, id: str, request: HandoverRequest) -> str:
        """Return the qualified name that a container has on this member after a move."""
        return qualify(get_instance(self._node, id).project, request.name)

    def _complete(self, tx: Tx, id: str, request: HandoverRequest) -> None:
        host = self._containers.host
        move_db.complete(tx, id, request.name, request.operation, host, live=request.live)

    async def _commit_move(self, id: str, request: HandoverRequest) -> None:
        try:
            await transact(self._node, f"member:{request.member}", lambda tx: self._complete(tx, id, request))
        except Unavailable:
            raise  # The transaction may have committed anyway. `MoveRecovery` finds out.
        except NodeError:
            await self._containers.runner.kill_by_name(
                self._new_volume_name(id, request)
            )  # The processes resume on the source.
            raise

    async def _fetch(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        storage = self._storage
        name = self._new_volume_name(id, request)
        size = root_size(expand(self._node.store.view(), id))
        has_streams = storage.streams.supports_move(pool)
        if request.ahead:  # Streams keep the data that snapshots share, but rsync passes must be able to follow.
            has_streams = request.streams and storage.driver(pool).capabilities.subvolumes
        if not has_streams:
            source = _MemberSource(self._node.peers, id, request, snapshots, storage.driver(pool))
            await storage.receive_container(pool, name, snapshots, size, source, validate_trusted)
            return
        await self._fetch_streams(id, request, pool, snapshots, size)
        if request.ahead:
            async with storage.mounted(pool, name) as volume:
                await fsutil.prepare_for_rsync(volume)

    async def _fetch_streams(
        self, id: str, request: HandoverRequest, pool: str, snapshots: list[str], size: str
    ) -> None:
        """Fetch a container as optimized send streams."""
        spec = TransferSpec(id, pool, self._new_volume_name(id, request), snapshots)
        if last := self._storage.streams.move_cache.last_move(pool, id):
            try:
                await self._fetch_since(last, request.member, spec, size)
                return
            # The failure discarded the cached parent, which may have filled the pool or been damaged.
            except DriverError as error:
                logger.warning(
                    "incremental transfer failed, fetching the whole container",
                    container=request.name,
                    error=str(error),
                )
        await self._fetch_since("", request.member, spec, size)

    async def _fetch_since(self, last: str, member: int, spec: TransferSpec, size: str) -> None:
        spec = replace(spec, move=uuid.uuid4().hex, last=last)
        url = f"/internal/containers/{spec.id}/volumes?move={spec.move}&last={last}&nested=1"
        async with _download(self._node.peers, member, url) as chunks:
            await self._storage.receive_from_member(spec, chunks, size)


@dataclass(frozen=True)
class _MemberSource:
    """The files of the container `id` on the source member of its move, for the pool `driver`."""

    peers: Peers
    id: str
    request: HandoverRequest
    snapshots: list[str]
    driver: Driver

    @property
    def is_incremental(self) -> bool:
        return self.request.incremental and not has_fixed_sizes(self.driver)

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        await stage.update(partial(self._fetch, snapshot))

    async def _fetch(self, snapshot: str, destination: Destination) -> None:
        is_running = self.request.ahead and not snapshot
        is_update = self.request.incremental and snapshot != next(iter(self.snapshots), "")
        if is_running or is_update:
            receive = partial(live_sync.receive, self.peers, self.request.member, self.id, destination.volume)
            in_place = is_update and self.is_incremental and updates_in_place(self.driver)
            await receive(is_last=not is_running, snapshot=snapshot, in_place=in_place, basis=destination.basis)
            return
        url = f"/internal/containers/{self.id}/volume?snapshot={quote(snapshot, safe='')}"
        async with _download(self.peers, self.request.member, url) as chunks:  # tar fills an empty volume faster.
            await tar_transfer.receive(chunks, destination.volume)


@asynccontextmanager
async def _download(peers: Peers, member: int, url: str) -> AsyncIterator[AsyncIterator[bytes]]:
    async with peers.exchange(member, "GET", url) as exchange:
        if exchange.status != 200:
            raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
        yield exchange.chunks()
