"""Source side of container moves to another cluster member or another storage pool.

In a live move, the container stays frozen until the database records which member owns it.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tar_transfer
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_no_pending_shift
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.moves import live_sync
from lxdnode.node.instances.moves.live_cutover import check_not_frozen, checkpoint_failure, live_cutover
from lxdnode.node.instances.moves.receiving import HandoverRequest, MoveReceiver
from lxdnode.node.instances.records import BACKUPS, Container, expand
from lxdnode.node.instances.running.handle import ContainerHandle
from lxdnode.node.members.db import name_of
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.storage.optimized_transfer import TransferSpec
from lxdnode.node.trio_util import run_until


class Moves(MoveReceiver):
    """Moves containers from this member to another member or pool, and serves their data to the target.

    The target side is inherited from `MoveReceiver`, and finalization from `MoveFinalizer`.
    """

    async def send(
        self, id: str, target: int, name: str, operation: str, requestor: str, *, live_migration: bool = False
    ) -> None:
        """Move a container to another member, optionally renaming it. A running container requires `live_migration`."""
        await self._node.wait_until_ready()
        async with self._containers.exclusive(id, "move"):
            check_no_pending_shift(self._node.local_state, id)
            live = self._containers.runner.live(id)
            if live is not None and not live_migration:
                raise NodeError(move_db.RUNNING_ERROR)
            if live is not None and self.is_shared(id):
                # Its processes would keep the volume busy, and the target needs it.
                raise NodeError(move_db.RUNNING_ERROR)
            handover = HandoverRequest(self._node.member, name, operation, live=live is not None)
            self._node.store.dry_run(lambda tx: move_db.begin(tx, id, name, operation, live=handover.live))
            if live is not None:
                await self._send_running(id, live, target, handover, requestor)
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
                self._get(id).pool, self._get(id).name, self._root_volumes.snapshot_names(id)
            )
        with interruptible():  # The caller rolls the move back, unless the target has committed first.
            await self._request_receive(id, target, handover)
        point_of_no_return()

    async def _begin(self, id: str, handover: HandoverRequest, requestor: str) -> None:
        container, backups = self._get(id), [one for one, _ in self._node.store.view().all(BACKUPS, id)]
        intent = MoveIntent("send", container.pool, container.name, self._root_volumes.snapshot_names(id), backups)
        self._node.local_state.put(MOVES, id, intent)
        await self._transact(
            requestor, lambda tx: move_db.begin(tx, id, handover.name, handover.operation, live=handover.live)
        )

    async def _request_receive(self, id: str, target: int, handover: HandoverRequest) -> None:
        """Ask the target member to receive a container, and wait for its response.

        Raises:
            NodeError: The target failed or went offline. The wait ends then because the container may be frozen.
        """
        peers, path = self._node.peers, f"/internal/containers/{id}/receive"
        request = partial(peers.request, target, "POST", path, handover)
        with self._containers.transfers.sender(id) as sender:
            answer = await run_until(request, partial(peers.wait_offline, target))
            if answer is None:
                name = name_of(self._node.store.view(), target)
                raise Unavailable(
                    f"Lost contact with target member {name}. Start it or fix its network connection, then "
                    "retry the move"
                )
            try:
                answer.metadata()
            except NodeError as error:
                if cause := await sender.failure():
                    raise NodeError(f"On the source member: {cause}\nOn the target member: {error}") from None
                raise

    async def _send_running(
        self, id: str, live: ContainerHandle, target: int, handover: HandoverRequest, requestor: str
    ) -> None:
        """Live-migrate a container to another member.

        Most data is sent while the container runs. It is then frozen for the final pass, until the outcome of the move
        is known.
        """
        check_not_frozen(live)
        runner, found = self._containers.runner, expand(self._node.store.view(), id)
        ahead, predumps = msgspec.structs.replace(handover, ahead=True), list[int]()
        try:
            await self._begin(id, handover, requestor)
            await self._precopy(id, target, ahead)
            if await runner.checkpoints.can_predump(found.config):
                try:
                    with self._containers.transfers.checkpointing(id):
                        predumps = await runner.checkpoints.predump(id, live, found.config)
                except DriverError as error:
                    raise checkpoint_failure(found.name, error) from None
                await self._precopy(id, target, ahead)
            point_of_no_return()
            async with live_cutover(self._containers, found, live, predumps=predumps):
                try:
                    await self._request_receive(id, target, handover)
                except NodeError:
                    if await self._roll_back_until_committed(id):
                        raise
        except (DriverError, NodeError):
            await self._roll_back_until_committed(id)
            if predumps:
                await runner.checkpoints.delete(id)
                runner.checkpoints.clear_intent(id)
            raise
        await self._finalize_or_defer(id)

    async def _precopy(self, id: str, target: int, handover: HandoverRequest) -> None:
        """Run a pre-copy pass while the container runs. A forced stop aborts it, since container root can stall it."""
        with self._containers.transfers.outgoing(id) as scope, interruptible():
            await self._request_receive(id, target, handover)
        if scope.cancelled_caught:
            raise NodeError("The container was force-stopped while its files were being transferred")

    def stream_volume(self, id: str, snapshot: str) -> AsyncIterator[bytes]:
        """Return a tar stream of a moving container's root volume, or of a snapshot if `snapshot` is not empty."""
        return self._report_failure(id, self._stream(self._get_outgoing(id), snapshot))

    async def send_files(self, id: str, socket: Socket, is_last: bool) -> None:
        """Send one rsync pass of a container's root volume during a live move."""
        container = self._get_outgoing(id)
        with self._containers.transfers.sending(id):
            async with self._storage.mounted(container.pool, container.name) as volume:
                await live_sync.send(volume, socket, is_last=is_last)

    def stream_optimized(self, id: str, move: str, last: str, nested: bool) -> AsyncIterator[bytes]:
        """Return the btrfs or ZFS send streams of a moving container and its snapshots.

        See `TransferSpec` for `move`, `last` and `nested`.
        """
        container = self._get_outgoing(id)
        cargo = TransferSpec(
            id, container.pool, container.name, self._root_volumes.snapshot_names(id), move, last, nested
        )
        return self._report_failure(id, self._storage.streams.send(cargo))

    async def _report_failure(self, id: str, source: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
        """Yield the blocks of a stream, and report its failure to the move that it belongs to."""
        with self._containers.transfers.sending(id):
            async with aclosing(source):
                async for block in source:
                    yield block

    def _get_outgoing(self, id: str) -> Container:
        container = self._get(id)
        if container.phase != "moving" or container.member != self._node.member:
            raise NodeError(f"Container '{container.name}' is not being moved from this member")
        return container

    async def _stream(self, container: Container, snapshot: str) -> AsyncGenerator[bytes, None]:
        name = f"{container.name}/{snapshot}" if snapshot else container.name
        async with self._storage.mounted(container.pool, name) as volume, aclosing(tar_transfer.send(volume)) as blocks:
            async for block in blocks:
                yield block

    async def change_pool(
        self, id: str, pool: str, operation: str, requestor: str, *, container_only: bool = False
    ) -> None:
        """Move a stopped container to another pool on this member. With `container_only`, its snapshots are deleted."""
        await self._node.wait_until_ready()
        async with self._containers.exclusive(id, "move"):
            check_no_pending_shift(self._node.local_state, id)
            if self._containers.runner.live(id) is not None:  # Its start may not be recorded in the database yet.
                raise NodeError(move_db.RUNNING_ERROR)
            found, snapshots = expand(self._node.store.view(), id), self._root_volumes.snapshot_names(id)
            container, copied = found.container, [] if container_only else snapshots
            await self._check_no_orphans(pool, container.name, copied)
            self._node.local_state.put(
                MOVES, id, MoveIntent("pool", container.pool, container.name, snapshots, target=pool)
            )
            try:
                await self._transact(requestor, lambda tx: move_db.begin(tx, id, container.name, operation))
                with interruptible():
                    await self._root_volumes.copy_to_pool(found, pool, copied)
                point_of_no_return()
                await self._transact(requestor, lambda tx: move_db.change_pool(tx, id, pool, operation, container_only))
            except Exception:  # After any failure, one of the two copies must be deleted.
                if await self._finalize_or_defer(id):
                    raise
            else:
                await self._finalize_or_defer(id)
