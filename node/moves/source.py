"""The source side of an instance's move to another member, and moves between the pools of one member."""

import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, aclosing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files, fsutil, tar_transfer
from lxdnode.drivers.storage.base import Volume
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.instances import failover_policy
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.interface import LiveMigrationDriver
from lxdnode.node.instances.driver.run_state import Event
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_no_pending_shift
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves import live_machine, live_sync, volumes
from lxdnode.node.moves.decisions import Method, how_to_move
from lxdnode.node.moves.live_cutover import CheckpointFailed, check_not_frozen, live_cutover
from lxdnode.node.moves.recovery import MoveRecovery, get_instance, transact
from lxdnode.node.moves.target import HandoverRequest
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.instances import BACKUPS, INSTANCES, Instance, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
StopCallback = Callable[[Sequence[InstanceHandle]], Awaitable[None]]
_SHORT_PASS = 2.0
"""Seconds. After a pre-copy pass that took less, another would hardly shorten the downtime."""
_MIN_GAIN = 0.7
"""Passes also end with one that took more than this fraction of the previous one: the guest writes too fast."""


@dataclass(frozen=True)
class _Move:
    """A move to the member `target`, with the request for each instance by ID. Only a single instance moves live."""

    target: int
    requestor: str
    handovers: dict[str, HandoverRequest]

    @property
    def id(self) -> str:
        """The ID of the instance that the caller has named."""
        return next(iter(self.handovers))

    @property
    def handover(self) -> HandoverRequest:
        return self.handovers[self.id]

    def changed(self, **fields: object) -> "_Move":
        """Return the move with other values in all of its requests."""
        handovers = {id: msgspec.structs.replace(handover, **fields) for id, handover in self.handovers.items()}
        return _Move(self.target, self.requestor, handovers)

    def begin(self, tx: Tx) -> None:
        for id, handover in self.handovers.items():
            move_db.begin(tx, id, handover.name, handover.operation, live=handover.live, restarts=handover.restarts)


class MoveSource:
    """Moves this member's instances away.

    Methods take instance IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, instances: Lifecycle, recovery: MoveRecovery) -> None:
        self._node = node
        self._storage = storage
        self._instances = instances
        self._root_volumes = instances.root_volumes
        self._recovery = recovery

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
        others: Sequence[str] = (),
        namesakes: Sequence[str] = (),
    ) -> None:
        """Move an instance and its local custom volumes to another member, optionally renaming it.

        Args:
            live_migration: Move the processes of a running instance with it.
            stop: Stops the running instances after most of their data has been copied. With `live_migration`, it is
                called only if the instance cannot be checkpointed. The caller starts them again, also after a failure.
            others: IDs of the other instances of its group. All move in one commit, and none of them live.
            namesakes: IDs of the target's own volumes that the instances may use there (see `volumes.namesakes`).
        """
        await self._node.wait_until_ready()
        ids = [id, *others]
        locked = _volume_ids(self._carried(ids, target, namesakes))
        async with self._instances.exclusive(id, Action.MOVE, locked, others):
            for instance_id in ids:
                check_no_pending_shift(self._node.local_state, instance_id)
            running = [live for live in map(self._instances.runner.live, ids) if live]
            live = next(iter(running), None)
            checkpoints = self._instances.runner.driver(live.type).checkpoints if live else None
            migration = checkpoints.live_migration if checkpoints else None
            method, reason = how_to_move(
                is_running=live is not None,
                is_shared=any(map(self.is_shared, ids)),
                wants_live=live_migration and not others,
                may_stop=stop is not None,
                can_stream=migration is not None,
            )
            logger.debug("decided how to move an instance", instance=name, method=method.name, reason=reason)
            if method is Method.REFUSED:
                raise NodeError(move_db.RUNNING_ERROR)
            if live and method.has_checkpoint:
                self._instances.runner.checkpoints(live.type)  # Raises if its driver has none.
            carried = await self._prepare_volumes(ids, target, locked, namesakes, is_live=method.has_checkpoint)
            handovers = {
                instance_id: HandoverRequest(
                    self._node.member,
                    name if instance_id == id else get_instance(self._node, instance_id).name,
                    operation,
                    live=method.has_checkpoint or method is Method.STREAM,
                    requestor=lifecycle_events.requestor_of(requestor),
                    restarts=live is not None and stop is not None,
                    volumes=carried[instance_id],
                    namesakes=list(namesakes),
                    group=ids,
                )
                for instance_id in ids
            }
            move = _Move(target, requestor, handovers)
            self._node.store.dry_run(move.begin)
            for instance_id, handover in handovers.items():
                handover.incremental = not await self._needs_tar(instance_id, is_running=live is not None)
                handover.replicated = self._replicated_volumes(instance_id, handover)
            if live and migration and method is Method.STREAM:
                await self._send_machine(live, migration, move)
            elif running:
                await self._send_running(move, running, method, stop)
            else:
                await self._send_stopped(move)

    def _carried(self, ids: list[str], target: int, namesakes: Sequence[str]) -> dict[str, volumes.Carried]:
        view = self._node.store.view()
        return {id: volumes.carried(view, expand(view, id), target, group=ids, planned=namesakes) for id in ids}

    async def _prepare_volumes(
        self, ids: list[str], target: int, locked: list[str], namesakes: Sequence[str], *, is_live: bool
    ) -> dict[str, volumes.Carried]:
        """List the custom volumes that move with each instance. Their snapshots cannot change, as they are locked."""
        if locked and is_live:
            raise NodeError(volumes.LIVE_ERROR)
        for volume in locked:
            await self._storage.volumes.snapshots.delete_incomplete(volume)
        carried = self._carried(ids, target, namesakes)
        if _volume_ids(carried) != locked:
            raise move_db.VolumesChanged(get_instance(self._node, ids[0]).name)
        return carried

    def _replicated_volumes(self, id: str, handover: HandoverRequest) -> list[str]:
        """Return the IDs of the volumes of an instance's move that are on btrfs or ZFS, and so are replicated."""
        view = self._node.store.view()
        pools = {id: get_instance(self._node, id).pool} | {parts[-1].id: parts[-1].pool for parts in handover.volumes}
        return [volume for volume, pool in pools.items() if failover_policy.is_replicated(view, pool)]

    async def _send_stopped(self, move: _Move) -> None:
        try:
            await self._hand_over(move)
        except (DriverError, NodeError, OSError):
            if await self._finalize(move):
                raise
        else:
            await self._finalize(move)

    async def _finalize(self, move: _Move) -> bool:
        """Clean up after a move as `MoveRecovery.finalize_or_defer` does. Return False if it is known to have left."""
        has_stayed = True
        try:
            for id in move.handovers:
                has_stayed = await self._recovery.finalize_or_defer(id) and has_stayed
        except (DriverError, NodeError, OSError):  # The other instances must not stay busy.
            for id in move.handovers:
                self._recovery.finalize_in_background(id)
            raise
        return has_stayed

    async def _roll_back(self, move: _Move) -> bool:
        """Roll a move back, and return whether that came before the commit. The first rollback prevents the commit."""
        results = [await self._recovery.roll_back_until_committed(id) for id in move.handovers]
        return all(results)

    async def _hand_over(self, move: _Move) -> None:
        await self._begin(move)
        for id in filter(self.is_shared, move.handovers):
            point_of_no_return()
            await self._storage.shared.release(
                get_instance(self._node, id).pool,
                get_instance(self._node, id).qualified_name,
                self._root_volumes.snapshot_names(id),
            )
        with interruptible():  # The caller rolls the move back, unless the target has committed first.
            await self._send_pass(move)
        point_of_no_return()

    async def _begin(self, move: _Move) -> None:
        for id, handover in move.handovers.items():
            instance = get_instance(self._node, id)
            backups = [backup_id for backup_id, _ in self._node.store.view().all(BACKUPS, id)]
            intent = MoveIntent(
                "send",
                instance.pool,
                instance.qualified_name,
                self._root_volumes.snapshot_names(id),
                backups,
                volumes=handover.parts,
                replicated=handover.replicated,
            )
            await self._node.local_state.put(MOVES, id, intent)
        await transact(self._node, move.requestor, move.begin)
        await self._instances.runner.end_one_offs()
        for id, handover in move.handovers.items():
            if handover.replicated:  # Otherwise the target would refuse only after it has received all data.
                await self._request(id, move.target, "check-move", handover)

    async def _send_pass(self, move: _Move) -> None:
        """Bring the target's copy of all volumes up to date. Unless the pass is `ahead`, the target then commits."""
        handover = move.handover
        replicated = [volume for request in move.handovers.values() for volume in request.replicated]
        if replicated and (handover.ahead or not handover.machine):
            send = self._recovery.replicator.send
            taken_at = await send(list(move.handovers), replicated, move.target, handover.operation)
            move = move.changed(replica_taken_at=taken_at)
        companions = {id: handover for id, handover in move.handovers.items() if id != move.id}
        for id, companion in companions.items():
            await self._request(id, move.target, "receive", msgspec.structs.replace(companion, waits=True))
        await self._request(move.id, move.target, "receive", move.changed(companions=companions).handover)

    async def _request(self, id: str, target: int, step: str, handover: HandoverRequest) -> None:
        """Ask the target member to check or receive a move, and wait for its response.

        Raises:
            NodeError: The target failed or went offline. The wait ends then because the instance may be frozen.
        """
        peers = self._node.peers
        path = f"/internal/containers/{id}/{step}"
        request = partial(peers.request, target, "POST", path, handover)
        with self._instances.transfers.sender(id) as sender:
            try:
                response = await run_until(request, partial(peers.wait_offline, target))
            except ConnectionBroken:
                response = None
            if response is None:
                raise self._lost_contact(target)
            await sender.check(response)

    def _lost_contact(self, target: int) -> Unavailable:
        name = name_of(self._node.store.view(), target)
        return Unavailable(
            f"Lost contact with target member {name}. Start it or fix its network connection, then retry the move"
        )

    async def _send_running(
        self, move: _Move, running: Sequence[InstanceHandle], method: Method, stop: StopCallback | None
    ) -> None:
        """Move instances of which some are `running` to another member.

        Most data is sent while they run. For the final pass they are stopped with `stop` or, in a live move, frozen
        until the outcome of the move is known.
        """
        is_live = move.handover.live
        if is_live:
            check_not_frozen(running[0])
        try:
            await self._begin(move)
            previous = math.inf
            duration = await self._precopy(move)
            while stop and (previous == math.inf or _SHORT_PASS < duration < _MIN_GAIN * previous):
                previous = duration
                duration = await self._precopy(move)  # Catches up with the writes during the last.
            may_fail = method is Method.CHECKPOINT_OR_RESTART
            has_left = is_live and await self._send_processes(move, running[0], may_fail=may_fail)
            if stop and not has_left:
                point_of_no_return()
                await stop(running)
                await self._final_pass(move.changed(live=False))
                for id in move.handovers:  # The instances stay down until this call returns.
                    self._recovery.finalize_in_background(id)
                return
        except (DriverError, NodeError, OSError):
            await self._roll_back(move)
            raise
        await self._finalize(move)

    async def _send_processes(self, move: _Move, live: InstanceHandle, *, may_fail: bool) -> bool:
        """Checkpoint a container and complete its live move. With `may_fail`, return False if CRIU cannot dump it."""
        id = live.id
        checkpoints = self._instances.runner.checkpoints(live.type)
        instance = expand(self._node.store.view(), id)
        predumps = list[int]()
        try:
            try:
                with self._instances.transfers.checkpointing(id):
                    predumps = await checkpoints.predump(id, live, instance.config)
            except DriverError as error:
                raise CheckpointFailed(instance.name, error) from None
            if predumps:
                await self._precopy(move)
            point_of_no_return()
            async with live_cutover(self._instances, instance, live, predumps=predumps):
                await self._final_pass(move)
        except (DriverError, NodeError) as error:
            if predumps:
                await self._instances.runner.checkpoint_store.delete(id)
                await self._instances.runner.checkpoint_store.clear_intent(id)
            if not (may_fail and isinstance(error, CheckpointFailed)):
                raise
            logger.info("container cannot be checkpointed, stopping it to move it", instance=instance.qualified_name)
            return False
        return True

    async def _send_machine(
        self, live: InstanceHandle, migration: LiveMigrationDriver[InstanceHandle], move: _Move
    ) -> None:
        """Move a running virtual machine to another member, as `live_machine` describes."""
        handover = move.handover
        id = live.id
        check_not_frozen(live)
        async with live.lock:  # Both machines must have the same devices.
            handover.machine = await migration.describe(live)
            view = self._node.store.view()
            instance = expand(view, id)
            handover.mirrored = live_machine.mirrored_volumes(view, instance, handover.machine, handover.volumes)
            # QEMU sends the disks itself, so a replication is only worthwhile to have a replica at all times.
            if not failover_policy.is_eligible(view, id):
                handover.replicated = []
            try:
                await self._begin(move)
                await self._node.watermark.advance()  # A daemon that did not know of the move would resume the guest.
                await self._precopy(move)
                await self._switch_over(live, migration, move)
            except (DriverError, NodeError, OSError):
                await self._recovery.roll_back_until_committed(id)
                raise
        await live.abort()
        await self._recovery.finalize_or_defer(id)

    async def _switch_over(
        self, live: InstanceHandle, migration: LiveMigrationDriver[InstanceHandle], move: _Move
    ) -> None:
        """Send a machine's disks and memory, and have the target commit. If that fails, the guest runs here."""
        target = move.target
        peers = self._node.peers

        async def fail_when_offline() -> None:
            await peers.wait_offline(target)
            raise self._lost_contact(target)

        may_have_left = False
        try:
            async with live_machine.channels(peers, target, live.id, move.handover.operation) as connect:
                send = partial(run_until, partial(migration.send, live, connect), fail_when_offline)
                await self._until_aborted(move, send)
                point_of_no_return()
                may_have_left = True
                try:
                    await self._final_pass(move)
                except NodeError:
                    may_have_left = False  # The rollback is committed.
                    raise
                self._instances.runner.transition(live, Event.CLAIM)
        finally:
            if not may_have_left:
                with trio.CancelScope(shield=True):
                    await migration.resume(live)

    async def _needs_tar(self, id: str, *, is_running: bool) -> bool:
        """Return whether rsync would spend more time on the holes of sparse files than it saves on snapshots."""
        instance = get_instance(self._node, id)
        snapshots = self._root_volumes.snapshot_names(id)
        if not snapshots or self.is_shared(id) or failover_policy.is_replicated(self._node.store.view(), instance.pool):
            return False
        to_check = snapshots if is_running else ["", *snapshots]
        for snapshot in to_check:
            async with self._mounted(instance, snapshot) as volume:
                if await fsutil.hollow_files(volume):
                    return True
        return False

    async def _final_pass(self, move: _Move) -> None:
        """Have the target fetch the remaining differences and commit. A lost response after its commit is ignored."""
        try:
            await self._send_pass(move)
        except NodeError:
            if await self._roll_back(move):
                raise
        # Whoever gets an instance's lock next must see that it has left.
        await self._node.log.wait_until(partial(self._has_ended, move))

    def _has_ended(self, move: _Move) -> bool:
        instances = (self._node.store.view().get(INSTANCES, id) for id in move.handovers)
        return any(instance is None or instance.operation != move.handover.operation for instance in instances)

    async def _precopy(self, move: _Move) -> float:
        """Copy the data of running instances to the target before the final pass, and return the seconds taken."""
        started = trio.current_time()
        await self._until_aborted(move, partial(self._send_pass, move.changed(ahead=True)))
        return trio.current_time() - started

    async def _until_aborted(self, move: _Move, send: Callable[[], Awaitable[None]]) -> None:
        """Run a copy of the data of running instances, or raise NodeError if it is aborted.

        A forced stop aborts the copy, because container root can stall it. So does a rollback by another member.
        """
        is_aborted = partial(self._has_ended, move)
        with ExitStack() as stack:
            scopes = [stack.enter_context(self._instances.transfers.outgoing(id)) for id in move.handovers]
            with interruptible():
                await run_until(send, partial(self._node.log.wait_until, is_aborted))
        if any(scope.cancel_called for scope in scopes):
            raise NodeError("The instance was force-stopped while its files were being transferred")
        if is_aborted():
            raise move_db.MoveAborted(move.handover.name)

    def stream_volume(self, id: str, snapshot: str, custom: str, *, disk: bool) -> AsyncIterator[bytes]:
        """Send a volume or snapshot of a moving instance as a tar stream, or with `disk` only its disk image.

        `live_sync.receive` describes the other arguments.
        """
        read = block_volume_files.read_sparse if disk else tar_transfer.send
        return self._report_failure(id, _stream(self._outgoing_files(id, snapshot, custom), read))

    async def send_files(
        self, id: str, socket: Socket, snapshot: str, custom: str, *, is_last: bool, in_place: bool, no_disk: bool
    ) -> None:
        """Send one rsync pass of a moving instance's volume or snapshot. See `live_sync` for the arguments."""
        files = self._outgoing_files(id, snapshot, custom)
        with self._instances.transfers.sending(id):
            async with files as volume:
                await live_sync.send(volume, socket, is_last=is_last, in_place=in_place, no_disk=no_disk)

    def _outgoing_files(self, id: str, snapshot: str, custom: str) -> AbstractAsyncContextManager[Path]:
        instance = self._get_outgoing(id)
        if not custom:
            return self._mounted(instance, snapshot)
        intent = self._node.local_state.get(MOVES, id)
        if intent:
            for part in intent.volumes:
                if part.id == (snapshot or custom):
                    return self._storage.driver(part.pool).mounted(Volume(part.kind, part.name))
        raise move_db.MoveAborted(instance.name)

    async def _report_failure(self, id: str, source: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
        """Yield the blocks of a stream, and report its failure to the move that it belongs to."""
        with self._instances.transfers.sending(id):
            async with aclosing(source):
                async for block in source:
                    yield block

    def _get_outgoing(self, id: str) -> Instance:
        instance = get_instance(self._node, id)
        if instance.phase != "moving" or instance.member != self._node.member:
            raise NodeError(
                f"Cannot send the data of instance '{instance.name}': it is not being moved from this member. Retry "
                "the move"
            )
        return instance

    def _mounted(self, instance: Instance, snapshot: str) -> AbstractAsyncContextManager[Path]:
        return self._storage.mounted(instance.pool, f"{instance.qualified_name}/{snapshot}".rstrip("/"))

    async def change_pool(
        self, id: str, pool: str, operation: str, requestor: str, *, container_only: bool = False
    ) -> None:
        """Move a stopped instance to another pool on this member. With `container_only`, its snapshots are deleted."""
        await self._node.wait_until_ready()
        async with self._instances.exclusive(id, Action.MOVE):
            check_no_pending_shift(self._node.local_state, id)
            if self._instances.runner.live(id) is not None:  # Its start may not be recorded in the database yet.
                raise NodeError(move_db.RUNNING_ERROR)
            instance = expand(self._node.store.view(), id)
            snapshots = self._root_volumes.snapshot_names(id)
            record = instance.record
            copied = [] if container_only else snapshots
            await self._root_volumes.check_no_orphans(pool, record.qualified_name, copied)
            await self._node.local_state.put(
                MOVES, id, MoveIntent("pool", record.pool, record.qualified_name, snapshots, target=pool)
            )
            try:
                await transact(self._node, requestor, lambda tx: move_db.begin(tx, id, record.name, operation))
                with interruptible():
                    await self._root_volumes.copy_to_pool(instance, pool, copied)
                point_of_no_return()
                await transact(
                    self._node, requestor, lambda tx: move_db.change_pool(tx, id, pool, operation, container_only)
                )
            except Exception:  # After any failure, one of the two copies must be deleted.
                if await self._recovery.finalize_or_defer(id):
                    raise
            else:
                await self._recovery.finalize_or_defer(id)

    def is_shared(self, id: str) -> bool:
        """Return whether an instance is on a shared storage pool, in which case a move copies no data."""
        return self._storage.shared.is_shared(get_instance(self._node, id).pool)


def _volume_ids(carried: Mapping[str, volumes.Carried]) -> list[str]:
    return [parts[-1].id for of_instance in carried.values() for parts in of_instance]


async def _stream(
    files: AbstractAsyncContextManager[Path], read: Callable[[Path], AsyncGenerator[bytes, None]]
) -> AsyncGenerator[bytes, None]:
    async with files as volume, aclosing(read(volume)) as blocks:
        async for block in blocks:
            yield block
