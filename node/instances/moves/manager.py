"""Move containers to another cluster member or another storage pool.

The target fetches the data unless it is on a shared pool, restores the processes of a live move, and then commits the
transaction that makes it the owner. In a live move, the container stays frozen until that outcome is known.

A member deletes its copy of the data only when the container's record shows that the container is on another member or
pool. This makes an interrupted move safe.
"""

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import quote

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil, tar_transfer
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.instances import name_reservations
from lxdnode.node.instances.availability.records import has_diverged
from lxdnode.node.instances.backup_paths import remove as remove_backups
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_name_unused, check_no_pending_shift
from lxdnode.node.instances.lifecycle import Lifecycle
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.moves import live_sync
from lxdnode.node.instances.moves.live_cutover import CheckpointFailed, check_not_frozen, live_cutover
from lxdnode.node.instances.records import BACKUPS, CONTAINERS, Expanded, Instance, expand
from lxdnode.node.instances.root_volume import root_size
from lxdnode.node.local_state import log_recovery_errors
from lxdnode.node.locks import Action
from lxdnode.node.members.db import name_of
from lxdnode.node.members.peers import Peers
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.projects.records import qualify
from lxdnode.node.state import Node
from lxdnode.node.storage.import_checks import validate_trusted
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.optimized_transfer import TransferSpec
from lxdnode.node.storage.transfer import updates_in_place
from lxdnode.node.store import lifecycle_events
from lxdnode.node.store.tables import Tx
from lxdnode.node.trio_util import run_until

logger = structlog.get_logger(__name__)
_CLEANUP_TIMEOUT = 30.0
"""Seconds to wait for the cleanup of an earlier move whose volume has the same name."""
T = TypeVar("T")
_RETRY_INTERVAL = 2.0
"""Seconds between attempts to determine the outcome of a move while there is no quorum."""
StopCallback = Callable[[InstanceHandle], Awaitable[None]]


class HandoverRequest(msgspec.Struct):
    """Request from the source member of a move, asking the target to fetch a container and take it over.

    Attributes:
        name: The container's new name within its project.
        live: This is a live move, and the data includes a CRIU checkpoint.
        ahead: This is a pre-copy pass. The container keeps running and more data follows.
        requestor: The client that asked for the move, for the lifecycle events.
        streams: The first pre-copy pass may use btrfs send streams, because another pre-copy pass follows.
        incremental: The source can send snapshots with rsync. Members of schema version 4 cannot.
    """

    member: int
    name: str
    operation: str
    live: bool = False
    ahead: bool = False
    requestor: dict[str, str] = {}
    streams: bool = False
    incremental: bool = False


class Moves:
    """The source and target sides of this member's container moves.

    Methods take container IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._containers = containers
        self._root_volumes = containers.root_volumes
        self._nursery: trio.Nursery
        self._first_pass_received: dict[str, str] = {}
        """Maps container ID to the move operation whose first pass this daemon process received."""

    # Source side

    async def send(
        self,
        id: str,
        target: int,
        name: str,
        operation: str,
        requestor: str,
        *,
        live_migration: bool = False,
        stop: StopCallback | None = None,
    ) -> None:
        """Move a container to another member, optionally renaming it.

        Args:
            live_migration: Move the processes of a running container with it.
            stop: Stops a running container after most of its data has been copied. With `live_migration`, it is called
                only if the container cannot be checkpointed. The caller starts the container again, also after a
                failure.
        """
        await self._node.wait_until_ready()
        async with self._containers.exclusive(id, Action.MOVE):
            check_no_pending_shift(self._node.local_state, id)
            live = self._containers.runner.live(id)
            if live is not None and not (live_migration or stop):
                raise NodeError(move_db.RUNNING_ERROR)
            if live is not None and self.is_shared(id):
                # Its processes would keep the volume busy, and the target needs it.
                raise NodeError(move_db.RUNNING_ERROR)
            client = lifecycle_events.requestor_of(requestor)
            handover = HandoverRequest(self._node.member, name, operation, requestor=client, incremental=True)
            self._node.store.dry_run(lambda tx: move_db.begin(tx, id, name, operation, live=live is not None))
            if live is not None:
                handover = msgspec.structs.replace(handover, live=live_migration, streams=stop is not None)
                await self._send_running(id, live, target, handover, requestor, stop)
                return
            try:
                await self._hand_over(id, target, handover, requestor)
            except (DriverError, NodeError):
                if await self._finalize_or_defer(id):
                    raise
            else:
                await self._finalize_or_defer(id)

    async def _hand_over(self, id: str, target: int, handover: HandoverRequest, requestor: str) -> None:
        await self._begin(id, handover, requestor)
        if self.is_shared(id):
            point_of_no_return()
            await self._storage.shared.release(
                self._get(id).pool, self._get(id).qualified_name, self._root_volumes.snapshot_names(id)
            )
        with interruptible():  # The caller rolls the move back, unless the target has committed first.
            await self._request_receive(id, target, handover)
        point_of_no_return()

    async def _begin(self, id: str, handover: HandoverRequest, requestor: str, *, is_running: bool = False) -> None:
        container, backups = self._get(id), [backup_id for backup_id, _ in self._node.store.view().all(BACKUPS, id)]
        intent = MoveIntent(
            "send", container.pool, container.qualified_name, self._root_volumes.snapshot_names(id), backups
        )
        await self._node.local_state.put(MOVES, id, intent)
        await self._transact(
            requestor, lambda tx: move_db.begin(tx, id, handover.name, handover.operation, live=is_running)
        )

    async def _request_receive(self, id: str, target: int, handover: HandoverRequest) -> None:
        """Ask the target member to receive a container, and wait for its response.

        Raises:
            NodeError: The target failed or went offline. The wait ends then because the container may be frozen.
        """
        peers, path = self._node.peers, f"/internal/containers/{id}/receive"
        request = partial(peers.request, target, "POST", path, handover)
        with self._containers.transfers.sender(id) as sender:
            response = await run_until(request, partial(peers.wait_offline, target))
            if response is None:
                name = name_of(self._node.store.view(), target)
                raise Unavailable(
                    f"Lost contact with target member {name}. Start it or fix its network connection, then "
                    "retry the move"
                )
            try:
                response.metadata()
            except NodeError as error:
                if cause := await sender.failure():
                    raise NodeError(f"On the source member: {cause}\nOn the target member: {error}") from None
                raise

    async def _send_running(
        self,
        id: str,
        live: InstanceHandle,
        target: int,
        handover: HandoverRequest,
        requestor: str,
        stop: StopCallback | None,
    ) -> None:
        """Move a running container to another member.

        Most data is sent while the container runs. For the final pass it is stopped with `stop` or, in a live move,
        frozen until the outcome of the move is known.
        """
        if handover.live:
            check_not_frozen(live)
        try:
            await self._begin(id, handover, requestor, is_running=True)
            await self._precopy(id, target, handover)
            if stop:
                await self._precopy(id, target, handover)  # Catches up with the writes during the long first pass.
            has_left = handover.live and await self._send_processes(id, live, target, handover, may_fail=bool(stop))
            if stop and not has_left:
                point_of_no_return()
                await stop(live)
                await self._final_pass(id, target, msgspec.structs.replace(handover, live=False))
                self._finalize_in_background(id)  # The container stays down until this call returns.
                return
        except (DriverError, NodeError):
            await self._roll_back_until_committed(id)
            raise
        await self._finalize_or_defer(id)

    async def _send_processes(
        self, id: str, live: InstanceHandle, target: int, handover: HandoverRequest, *, may_fail: bool
    ) -> bool:
        """Checkpoint a container and complete its live move. With `may_fail`, return False if CRIU cannot dump it."""
        checkpoints = self._containers.runner.checkpoints(live.type)
        instance = expand(self._node.store.view(), id)
        predumps = list[int]()
        try:
            if await checkpoints.can_predump(instance.config):
                try:
                    with self._containers.transfers.checkpointing(id):
                        predumps = await checkpoints.predump(id, live, instance.config)
                except DriverError as error:
                    raise CheckpointFailed(instance.name, error) from None
                await self._precopy(id, target, handover)
            point_of_no_return()
            async with live_cutover(self._containers, instance, live, predumps=predumps):
                await self._final_pass(id, target, handover)
        except (DriverError, NodeError) as error:
            if predumps:
                await checkpoints.delete(id)
                await checkpoints.clear_intent(id)
            if not (may_fail and isinstance(error, CheckpointFailed)):
                raise
            logger.info("container cannot be checkpointed, stopping it to move it", container=instance.qualified_name)
            return False
        return True

    async def _final_pass(self, id: str, target: int, handover: HandoverRequest) -> None:
        """Have the target fetch the remaining differences and commit. A lost response after its commit is ignored."""
        try:
            await self._request_receive(id, target, handover)
        except NodeError:
            if await self._roll_back_until_committed(id):
                raise

    async def _precopy(self, id: str, target: int, handover: HandoverRequest) -> None:
        """Copy a running container's data to the target member before the final pass of its move.

        A forced stop aborts the copy, because container root can stall it.
        """
        with self._containers.transfers.outgoing(id) as scope, interruptible():
            await self._request_receive(id, target, msgspec.structs.replace(handover, ahead=True))
        if scope.cancelled_caught:
            raise NodeError("The container was force-stopped while its files were being transferred")

    def stream_volume(self, id: str, snapshot: str) -> AsyncIterator[bytes]:
        """Return a tar stream of a moving container's root volume, or of a snapshot if `snapshot` is not empty."""
        return self._report_failure(id, self._stream(self._get_outgoing(id), snapshot))

    async def send_files(self, id: str, socket: Socket, snapshot: str, *, is_last: bool, in_place: bool) -> None:
        """Send one rsync pass of a moving container's root volume, or of a snapshot. See `live_sync.send`."""
        container = self._get_outgoing(id)
        with self._containers.transfers.sending(id):
            async with self._mounted(container, snapshot) as volume:
                await live_sync.send(volume, socket, is_last=is_last, in_place=in_place)

    def stream_optimized(self, id: str, move: str, last: str) -> AsyncIterator[bytes]:
        """Return the btrfs or ZFS send streams of a moving container and its snapshots.

        See `TransferSpec` for `move` and `last`.
        """
        container = self._get_outgoing(id)
        spec = TransferSpec(
            id, container.pool, container.qualified_name, self._root_volumes.snapshot_names(id), move, last
        )
        return self._report_failure(id, self._storage.streams.send(spec))

    async def _report_failure(self, id: str, source: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
        """Yield the blocks of a stream, and report its failure to the move that it belongs to."""
        with self._containers.transfers.sending(id):
            async with aclosing(source):
                async for block in source:
                    yield block

    def _get_outgoing(self, id: str) -> Instance:
        container = self._get(id)
        if container.phase != "moving" or container.member != self._node.member:
            raise NodeError(f"Container '{container.name}' is not being moved from this member")
        return container

    def _mounted(self, container: Instance, snapshot: str) -> AbstractAsyncContextManager[Path]:
        return self._storage.mounted(container.pool, f"{container.qualified_name}/{snapshot}".rstrip("/"))

    async def _stream(self, container: Instance, snapshot: str) -> AsyncGenerator[bytes, None]:
        async with self._mounted(container, snapshot) as volume, aclosing(tar_transfer.send(volume)) as blocks:
            async for block in blocks:
                yield block

    async def change_pool(
        self, id: str, pool: str, operation: str, requestor: str, *, container_only: bool = False
    ) -> None:
        """Move a stopped container to another pool on this member. With `container_only`, its snapshots are deleted."""
        await self._node.wait_until_ready()
        async with self._containers.exclusive(id, Action.MOVE):
            check_no_pending_shift(self._node.local_state, id)
            if self._containers.runner.live(id) is not None:  # Its start may not be recorded in the database yet.
                raise NodeError(move_db.RUNNING_ERROR)
            instance, snapshots = expand(self._node.store.view(), id), self._root_volumes.snapshot_names(id)
            container, copied = instance.container, [] if container_only else snapshots
            await self._check_no_orphans(pool, container.qualified_name, copied)
            await self._node.local_state.put(
                MOVES, id, MoveIntent("pool", container.pool, container.qualified_name, snapshots, target=pool)
            )
            try:
                await self._transact(requestor, lambda tx: move_db.begin(tx, id, container.name, operation))
                with interruptible():
                    await self._root_volumes.copy_to_pool(instance, pool, copied)
                point_of_no_return()
                await self._transact(requestor, lambda tx: move_db.change_pool(tx, id, pool, operation, container_only))
            except Exception:  # After any failure, one of the two copies must be deleted.
                if await self._finalize_or_defer(id):
                    raise
            else:
                await self._finalize_or_defer(id)

    # Target side

    async def take_from_offline_member(self, id: str, name: str, operation: str, requestor: str) -> None:
        """Take over a container on a shared pool from a member that is offline.

        Raises:
            DriverError: The other host still has the volumes in use.
        """
        await self._node.wait_until_ready()
        handover = HandoverRequest(self._get(id).member, self._get(id).name, operation)
        begin = partial(move_db.begin, id=id, name=name, operation=operation, is_abandoned=True)
        self._node.store.dry_run(begin)
        async with self._shared_move_intent(id, "take"):
            await self._transact(requestor, begin)
            await self._take_shared(id, handover)
        await self._rename(id, name, requestor)

    async def receive(self, id: str, request: HandoverRequest) -> None:
        """Fetch a container's data from the source member of a move, and take ownership of the container."""
        await self._node.wait_until_ready()
        await self._node.store.barrier()
        if self.is_shared(id):
            async with self._shared_move_intent(id, "receive"):
                await self._take_shared(id, msgspec.structs.replace(request, name=self._get(id).name))
            await self._rename(id, request.name, f"member:{request.member}")
        else:
            await self._receive(id, request)

    @asynccontextmanager
    async def _shared_move_intent(self, id: str, side: Literal["receive", "take"]) -> AsyncIterator[None]:
        """Lock a container and keep a crash recovery record while the block takes it over on a shared pool."""
        async with self._node.locks.hold(id, Action.MOVE), Rollback() as undo:
            container = self._get(id)
            await self._node.local_state.put(
                MOVES,
                id,
                MoveIntent(side, container.pool, container.qualified_name, self._root_volumes.snapshot_names(id)),
            )
            undo.add("finalize the move", self._finalize_in_background, id)
            yield
        await self._clear_intent(id)
        self._containers.runner.maas.schedule_sync(expand(self._node.store.view(), id))

    async def _take_shared(self, id: str, request: HandoverRequest) -> None:
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))
        await self._root_volumes.remove_stale_logs(self._get(id).qualified_name)
        await self._root_volumes.acquire_shared(self._get(id), self._root_volumes.snapshot_names(id))
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)

    async def _rename(self, id: str, name: str, requestor: str) -> None:
        if name != self._get(id).name:
            await self._containers.rename(id, name, requestor)

    async def _receive(self, id: str, request: HandoverRequest) -> None:
        async with self._node.locks.hold(id, Action.MOVE), Rollback() as undo:
            instance = expand(self._node.store.view(), id)
            if instance.container.phase != "moving" or instance.container.operation != request.operation:
                raise NodeError(f"The move of container '{instance.name}' was aborted")
            undo.add("finalize the move", self._finalize_in_background, id)
            await self._fetch_pass(instance, request)
            # Also after a pre-copy pass, so that little is left to flush while the container is down.
            await self._root_volumes.sync_to_disk(
                instance.container.pool, self._new_volume_name(id, request), self._root_volumes.snapshot_names(id)
            )
            if request.ahead:
                self._finalize_in_background(id)  # Cleans up if the remaining passes never arrive.
                return
            await self._commit_and_resume(instance, request)
        await self._clear_intent(id)
        self._containers.runner.maas.schedule_sync(instance)

    async def _fetch_pass(self, instance: Expanded, request: HandoverRequest) -> None:
        """Fetch a container's data from the source: everything on the first pass, and the differences afterwards."""
        id, container, intent = (
            instance.id,
            instance.container,
            self._node.local_state.get(MOVES, instance.id),
        )
        if intent is not None and intent.operation == request.operation:
            self._check_not_restarted(id, request)
            async with self._storage.mounted(container.pool, self._new_volume_name(id, request)) as volume:
                await live_sync.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)
            return
        if intent is not None:  # Left by an earlier move that failed.
            await self._remove(id, intent)
            await self._clear_intent(id)
        pool, snapshots = container.pool, self._root_volumes.snapshot_names(id)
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
        self._first_pass_received[id] = request.operation

    async def _commit_and_resume(self, instance: Expanded, request: HandoverRequest) -> None:
        """Commit the move of a container whose data is on disk, and resume its processes if the move is live."""
        id, runner = instance.id, self._containers.runner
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
                    await self._try_finalize(other)
        await self._check_no_orphans(pool, self._new_volume_name(id, request), snapshots)
        if request.live:
            checkpoints = self._containers.runner.checkpoints(expand(self._node.store.view(), id).type)
            checkpoints.require("Unable to perform container live migration.")
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))

    def _check_not_restarted(self, id: str, request: HandoverRequest) -> None:
        """Raise NodeError if the first pass of a move was received by a previous daemon process.

        A power loss may have discarded data of that pass that was not yet on disk.
        """
        if self._first_pass_received.get(id) != request.operation:
            raise NodeError(
                f"The target member restarted while container '{request.name}' was being moved. Retry the move"
            )

    def _new_volume_name(self, id: str, request: HandoverRequest) -> str:
        """Return the qualified name that a container has on this member after a move."""
        return qualify(self._get(id).project, request.name)

    def _complete(self, tx: Tx, id: str, request: HandoverRequest) -> None:
        host = self._containers.host
        move_db.complete(tx, id, request.name, request.operation, host, live=request.live)

    async def _commit_move(self, id: str, request: HandoverRequest) -> None:
        try:
            await self._transact(f"member:{request.member}", lambda tx: self._complete(tx, id, request))
        except Unavailable:
            raise  # The transaction may have committed anyway. `_finalize` finds out.
        except NodeError:
            await self._containers.runner.kill_by_name(
                self._new_volume_name(id, request)
            )  # The processes resume on the source.
            raise

    async def _check_no_orphans(self, pool: str, name: str, snapshots: list[str]) -> None:
        driver, volume = self._storage.driver(pool), Volume(Kind.CONTAINER, name)
        if await driver.has_volume(volume):
            raise NodeError(
                f"Cannot move container {name}: an orphaned volume with that name exists. Move "
                f"{driver.location(volume)} away"
            )
        for snapshot in snapshots:
            await self._storage.snapshots.check_no_orphan(pool, name, snapshot)

    async def _fetch(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        storage = self._storage
        name = self._new_volume_name(id, request)
        size = root_size(expand(self._node.store.view(), id))
        has_streams = storage.streams.supports_move(pool)
        if request.ahead:  # Streams keep the data that snapshots share, but rsync passes must be able to follow.
            has_streams = request.streams and storage.driver(pool).capabilities.subvolumes
        if not has_streams:
            source = _MemberSource(self._node.peers, id, request, snapshots, updates_in_place(storage.driver(pool)))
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

    # Finalization and rollback, by the outcome in the database

    async def recover(self, nursery: trio.Nursery) -> None:
        """Finalize moves that a daemon crash interrupted. Undecided moves are retried in `nursery`."""
        self._nursery = nursery
        for id, _ in list(self._node.local_state.all(MOVES)):
            if not await self._try_finalize(id):
                nursery.start_soon(self._finalize_with_retries, id)

    def _finalize_in_background(self, id: str) -> None:
        self._nursery.start_soon(self._finalize_with_retries, id)

    async def _finalize_with_retries(self, id: str) -> None:
        while True:
            if await self._try_finalize(id):
                return
            await trio.sleep(_RETRY_INTERVAL)

    async def _try_finalize(self, id: str) -> bool:
        """Try to finalize a move. Return False if there is no quorum or the other member has not finished yet."""
        with log_recovery_errors(move=id):
            try:
                await self._node.store.barrier()
                async with self._node.locks.hold(id, Action.MOVE):
                    await self._finalize(id)
            except Unavailable:
                return False
        return True

    async def _finalize(self, id: str) -> bool:
        """Clean up after a move: roll it back if it did not commit, and delete any unused local data.

        The target keeps the data it received until the move has ended, because its final transaction may still commit.

        Returns:
            True if the container stays on this member, and in its original pool.
        """
        intent = self._node.local_state.get(MOVES, id)
        if intent is None:
            return True
        member = self._node.member
        if intent.side in ("receive", "take"):
            container = self._node.store.view().get(CONTAINERS, id)
            # Even if it is not moving: that transaction may still commit.
            if intent.side == "take" and container is not None:
                await self._roll_back(id, container.member)
                container = self._node.store.view().get(CONTAINERS, id)
            if container is not None and container.phase == "moving":
                raise Unavailable("the container's move to another member is still in progress")
            has_stayed = container is not None and container.member == member
        else:
            has_stayed = await self._roll_back(id)
        if intent.side == "pool":
            has_stayed = await self._finalize_pool_move(id, intent)
        elif not has_stayed:
            await self._remove(id, intent)
        else:
            if intent.side == "send" and self.is_shared(id):
                await self._root_volumes.acquire_shared(self._get(id), intent.snapshots)
            await self._containers.runner.resume_after_move(id)
        await self._clear_intent(id)
        return has_stayed

    async def _finalize_pool_move(self, id: str, intent: MoveIntent) -> bool:
        """Delete the unused copy after a move between pools, and return whether the container is in its original pool.

        If the container has no record any more, both copies are kept, because either could be the valid one.
        """
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None:
            return True
        is_kept = container.pool == intent.pool
        if not self._is_name_reused(id, intent.name):
            left = intent.target if is_kept else intent.pool
            await self._root_volumes.delete_from_pool(left, intent.name, intent.snapshots, container)
        return is_kept

    async def _remove(self, id: str, intent: MoveIntent) -> None:
        """Stop a moved container and delete its local data, unless another local container has taken its name."""
        has_failed_over = has_diverged(self._node.store.view(), self._node.member, id)  # Its data is then kept.
        if not self._is_name_reused(id, intent.name) and not has_failed_over:
            await self._containers.runner.kill_by_name(intent.name)
            created = Instance(name=intent.name, member=self._node.member, pool=intent.pool)
            await self._root_volumes.release(created, intent.snapshots)
        remove_backups(self._node.directory, intent.backups)

    def _is_name_reused(self, id: str, name: str) -> bool:
        """Return whether a name belongs to a different container on this member."""
        view = self._node.store.view()
        other = name_reservations.find_owner(view, name)
        owner = view.get(CONTAINERS, other) if other else None
        return other != id and owner is not None and owner.member == self._node.member

    async def _roll_back_until_committed(self, id: str) -> bool:
        """Roll back a failed move, waiting indefinitely for quorum, and return whether the container stayed here.

        The local data is kept in either case.
        """
        while True:
            try:
                has_stayed = await self._roll_back(id)
            except Unavailable:
                await trio.sleep(_RETRY_INTERVAL)
                continue
            if has_stayed:
                await self._clear_intent(id)
            return has_stayed

    async def _roll_back(self, id: str, owner: int | None = None) -> bool:
        """Roll a move back to `owner`, by default this member, and return whether that member has the container."""
        local_member = self._node.member
        return await self._transact(
            f"member:{local_member}", lambda tx: move_db.roll_back(tx, id, owner or local_member)
        )

    async def _finalize_or_defer(self, id: str) -> bool:
        """Clean up after a container move, or defer the cleanup if the move's outcome is not known yet.

        A deferred cleanup is retried in the background, and the container stays busy meanwhile.

        Returns:
            False if the container is known to have left this member or its original pool.
        """
        try:
            return await self._finalize(id)
        except Unavailable:
            self._nursery.start_soon(self._finalize_with_retries, id)
            return True

    async def _transact(self, requestor: str, rule: Callable[[Tx], T]) -> T:
        return await self._node.store.transact(rule, requestor=requestor, request="move container")

    async def _clear_intent(self, id: str) -> None:
        self._first_pass_received.pop(id, None)
        await self._node.local_state.delete(MOVES, id)

    def _get(self, id: str) -> Instance:
        container = self._node.store.view().get(CONTAINERS, id)
        if container is None:
            raise NotFound
        return container

    def is_shared(self, id: str) -> bool:
        """Return whether a container is on a shared storage pool, in which case a move copies no data."""
        return self._storage.shared.is_shared(self._get(id).pool)


@dataclass(frozen=True)
class _MemberSource:
    """The files of the container `id` on the source member of its move."""

    peers: Peers
    id: str
    request: HandoverRequest
    snapshots: list[str]
    in_place: bool

    @property
    def is_incremental(self) -> bool:
        return self.request.incremental

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        await stage.update(partial(self._fetch, snapshot))

    async def _fetch(self, snapshot: str, destination: Destination) -> None:
        is_running = self.request.ahead and not snapshot
        is_update = self.is_incremental and snapshot != next(iter(self.snapshots), "")
        if is_running or is_update:
            receive = partial(live_sync.receive, self.peers, self.request.member, self.id, destination.volume)
            await receive(is_last=not is_running, snapshot=snapshot, in_place=is_update and self.in_place)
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
