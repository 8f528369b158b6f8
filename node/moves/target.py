"""The target side of an instance's move: fetch its data from the source member, and take it over."""

import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal
from urllib.parse import quote

import msgspec
import trio

from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import block_volume_files, fsutil, tar_transfer
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.interface import LiveMigrationDriver, MachineDescription
from lxdnode.node.instances.driver.run_state import Event
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_name_unused
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_size
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members.peers import Peers
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves import live_sync
from lxdnode.node.moves.recovery import MoveRecovery, get_instance, transact
from lxdnode.node.moves.volumes import Carried, check_namesakes, check_whole_stack
from lxdnode.node.records.failover import VolumeRef, pending_handover
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.storage import to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import snapshots_db, volumes_db
from lxdnode.node.storage.import_checks import validate_trusted
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.pools import apply_size
from lxdnode.node.storage.transfer import Receiver, has_fixed_sizes, updates_in_place
from lxdnode.node.storage.volume_copies import driver_snapshots
from lxdnode.node.store.tables import Tx

_LOCK_PATIENCE = 10.0
"""Seconds for which a step of a move waits for its locks, before it looks again for a failover that holds them."""
_CLEANUP_TIMEOUT = 30.0
"""Seconds to wait for the cleanup of an earlier move whose volume has the same name."""


class HandoverRequest(msgspec.Struct):
    """Request from the source member of a move, asking the target to fetch an instance and take it over.

    Attributes:
        name: The instance's new name within its project.
        live: This is a live move, and the data includes a CRIU checkpoint unless there is a `machine`.
        ahead: This is a pre-copy pass. The instance keeps running and more data follows.
        requestor: The client that asked for the move, for the lifecycle events.
        restarts: The instance is running, and may be stopped before the final pass.
        incremental: Fetch snapshots with rsync. Otherwise each is sent in full with tar.
        volumes: The custom volumes that move along.
        replicated: IDs of the volumes that the target gets as replicas, which may include the root volume.
        namesakes: IDs of the target's own volumes that the instance may use afterwards (see `volumes.namesakes`).
        replica_taken_at: The Unix time at which the replica for this pass was taken.
        machine: The virtual machine of a live move. Its pre-copy pass is the only one with files.
        mirrored: The volumes whose disks that machine sends itself (see `live_machine.mirrored_volumes`).
        group: IDs of all instances of the move.
        waits: Do not commit after the final pass. The request for the last instance of the group does.
        companions: In the request for the group's last instance, the requests for the other instances, by ID.
    """

    member: int
    name: str
    operation: str
    live: bool = False
    ahead: bool = False
    requestor: dict[str, str] = {}
    restarts: bool = False
    incremental: bool = False
    volumes: Carried = []
    replicated: list[str] = []
    namesakes: list[str] = []
    replica_taken_at: float = 0.0
    machine: MachineDescription | None = None
    mirrored: dict[str, int] = {}
    group: list[str] = []
    waits: bool = False
    companions: dict[str, "HandoverRequest"] = {}

    @property
    def parts(self) -> list[VolumeRef]:
        """The custom volumes that move with the instance, and their snapshots."""
        return [part for group in self.volumes for part in group]


class MoveTarget:
    """Receives the instances that move to this member.

    Methods take instance IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(
        self, node: Node, storage: Storage, instances: Lifecycle, recovery: MoveRecovery, maas: Registration
    ) -> None:
        self._node = node
        self._maas = maas
        self._storage = storage
        self._instances = instances
        self._root_volumes = instances.root_volumes
        self._recovery = recovery

    async def take_from_offline_member(
        self, id: str, name: str, operation: str, requestor: str, namesakes: list[str], others: Sequence[str] = ()
    ) -> None:
        """Take over an instance on a shared pool from a member that is offline.

        Args:
            namesakes: See `HandoverRequest`.
            others: IDs of the rest of the instance's stack. All instances are taken over in one commit.

        Raises:
            DriverError: The other host still has the volumes in use.
        """
        await self._node.wait_until_ready()
        instance = get_instance(self._node, id)
        request = partial(
            HandoverRequest, instance.member, operation=operation, namesakes=namesakes, group=[id, *others]
        )
        companions = {other: request(get_instance(self._node, other).name, waits=True) for other in others}
        handover = request(instance.name, companions=companions)

        def begin(tx: Tx) -> None:
            move_db.begin(tx, id, name, operation, is_abandoned=True)
            for other, companion in companions.items():
                move_db.begin(tx, other, companion.name, operation, is_abandoned=True)

        self._node.store.dry_run(begin)
        async with self._shared_move_intent({id: handover} | companions, "take"):
            await transact(self._node, requestor, begin)
            for other, companion in companions.items():
                await self._take_shared(other, companion)
            await self._take_shared(id, handover)
        await self._rename(id, name, requestor)

    async def check(self, id: str, request: HandoverRequest) -> None:
        """Check in advance that this member would accept a move, and raise the error that `receive` would raise if not.

        Only the errors that are known before any data has arrived are found.
        """
        await self._node.wait_until_ready()
        await self._node.store.catch_up()
        request = msgspec.structs.replace(request, replicated=[])  # The replicas do not exist yet.
        async with self._locked(id, ()):
            instance = self._moving(id, request)
            if not self._storage.shared.is_shared(instance.record.pool):
                await self._check_can_receive(instance, request)
                await self._check_names_free(id, self._new_volume_name(id, request), request)

    async def receive(self, id: str, request: HandoverRequest) -> None:
        """Fetch an instance's data from the source member of a move, and take ownership of the instance."""
        await self._node.wait_until_ready()
        await self._node.store.catch_up()
        if self._storage.shared.is_shared(get_instance(self._node, id).pool):
            async with self._shared_move_intent({id: request}, "receive"):
                await self._take_shared(id, msgspec.structs.replace(request, name=get_instance(self._node, id).name))
            await self._rename(id, request.name, f"member:{request.member}")
        else:
            await self._receive(id, request)

    @asynccontextmanager
    async def _shared_move_intent(
        self, requests: Mapping[str, HandoverRequest], side: Literal["receive", "take"]
    ) -> AsyncIterator[None]:
        """Lock instances and keep their crash recovery records while the block takes them over on a shared pool.

        Args:
            requests: The request for each instance, by ID. Any but the first are companions of the first.
        """
        id, request = next(iter(requests.items()))
        async with self._locked(id, request.companions), Rollback() as undo:
            for taken, own in requests.items():
                earlier = self._node.local_state.get(MOVES, taken)
                if earlier and earlier.volumes:
                    await self._recovery.remove_local_data(taken, earlier)
                undo.add("finalize the move", self._recovery.finalize_in_background, taken)
                await self._write_intent(taken, side, get_instance(self._node, taken).qualified_name, own)
            yield
        if request.waits:
            self._recovery.finalize_in_background(id)  # Cleans up if the commit never comes.
        else:
            await self._conclude(expand(self._node.store.view(), id), request)

    @asynccontextmanager
    async def _locked(self, id: str, companions: Collection[str]) -> AsyncIterator[None]:
        """Lock the instances of a move, or raise NodeError if they are failing over to this member.

        Such a failover holds these locks while it waits for the source, where the move holds the locks that it needs.
        The failover can be requested during the wait, so the wait is interrupted now and then to check again.
        """
        async with AsyncExitStack() as held:
            while True:
                handover = pending_handover(self._node.store.view(), id)
                if handover and handover.target == self._node.member:
                    raise NodeError(
                        f'The move of "{get_instance(self._node, id).name}" was aborted, because the instance is '
                        'failing over to the same member. Check with "lxd-node list" that it has arrived there'
                    )
                with trio.move_on_after(_LOCK_PATIENCE):
                    await held.enter_async_context(self._node.locks.hold_together([id, *companions], (), Action.MOVE))
                    break
            yield

    async def _conclude(self, moved: Expanded, request: HandoverRequest) -> None:
        """Finish a committed move. `moved` has the name from before it, which MAAS still knows the instance by."""
        for arrived in (moved, *(expand(self._node.store.view(), id) for id in request.companions)):
            self._recovery.on_arrival(arrived.id)
            await self._recovery.clear_intent(arrived.id)
            self._maas.schedule_sync(arrived)

    async def _write_intent(
        self, id: str, side: Literal["receive", "take"], name: str, request: HandoverRequest
    ) -> None:
        """Record what a failed move must delete, after checking that no other data has the names of its volumes."""
        await self._check_names_free(id, name, request)
        intent = MoveIntent(
            side,
            get_instance(self._node, id).pool,
            name,
            self._root_volumes.snapshot_names(id),
            operation=request.operation,
            volumes=request.parts,
            replicated=request.replicated,
        )
        await self._node.local_state.put(MOVES, id, intent)
        await self._record_received(id, request, 0.0)

    def _sent_as_files(self, id: str, request: HandoverRequest) -> list[str]:
        """Return the IDs of the volumes of an instance's move that are neither shared nor sent as replicas."""
        root = [] if self._storage.shared.is_shared(get_instance(self._node, id).pool) else [id]
        ids = (*root, *(parts[-1].id for parts in request.volumes))
        return [volume for volume in ids if volume not in request.replicated]

    async def _record_received(self, id: str, request: HandoverRequest, taken_at: float) -> None:
        """Record that this member has files of a move, which are complete as of the Unix time `taken_at` or not yet."""
        if ids := self._sent_as_files(id, request):
            member = self._node.member
            write = partial(move_db.record_received, id=id, operation=request.operation, member=member)
            await transact(self._node, f"member:{request.member}", partial(write, volumes=ids, taken_at=taken_at))

    async def _check_names_free(self, id: str, name: str, request: HandoverRequest) -> None:
        local_state = self._node.local_state
        pool = get_instance(self._node, id).pool
        for part in request.parts:
            driver = self._storage.driver(part.pool)
            if await driver.has_volume(volume := Volume(part.kind, part.name)):
                raise NodeError(
                    f"Cannot move instance {name}: {driver.location(volume)} exists already on the target. See "
                    '"lxd-node adopt" and "lxd-node forget"'
                )
        taken = {(part.pool, part.name) for key, other in local_state.all(MOVES) if key != id for part in other.volumes}
        if any((part.pool, part.name) in taken for part in request.parts):
            raise NodeError(f"Cannot move instance {name}: another move uses the name of its volume. Try again later")
        if not self._storage.shared.is_shared(pool):
            check_name_unused(local_state, id, pool, name)

    async def _take_shared(self, id: str, request: HandoverRequest) -> None:
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))
        await self._promote(id, request, is_first=True)
        await self._fetch_custom_volumes(id, request, is_first=True)
        await self._root_volumes.remove_stale_logs(get_instance(self._node, id).qualified_name)
        await self._root_volumes.acquire_shared(get_instance(self._node, id), self._root_volumes.snapshot_names(id))
        self._recovery.first_pass_received[id] = request.operation
        if request.waits:
            return
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)

    async def _rename(self, id: str, name: str, requestor: str) -> None:
        if name != get_instance(self._node, id).name:
            await self._instances.rename(id, name, requestor)

    def _moving(self, id: str, request: HandoverRequest) -> Expanded:
        instance = expand(self._node.store.view(), id)
        if instance.record.phase != "moving" or instance.record.operation != request.operation:
            raise move_db.MoveAborted(instance.name)
        return instance

    async def _receive(self, id: str, request: HandoverRequest) -> None:
        async with self._locked(id, request.companions), Rollback() as undo:
            instance = self._moving(id, request)
            undo.add("finalize the move", self._recovery.finalize_in_background, id)
            if request.machine is None:
                await self._fetch_pass(instance, request)
            elif request.ahead:
                await self._fetch_pass(instance, msgspec.structs.replace(request, ahead=False))
                await self._start_machine(id, request.machine)
            if request.ahead or request.waits:
                self._recovery.finalize_in_background(id)  # Cleans up if the remaining passes never arrive.
                return
            await self._commit_and_resume(instance, request)
        await self._conclude(instance, request)
        if request.machine and self._instances.runner.live(id) is None:  # QEMU has exited during the commit.
            await self._instances.runner.reattacher.report_stopped()

    async def _start_machine(self, id: str, machine: MachineDescription) -> None:
        """Start a virtual machine that waits for the disks and memory of a live move."""
        runner = self._instances.runner
        self._live_migration(id)  # Raises for a container.
        await runner.start(id, event="", stateful=True, held=True, incoming=machine)
        if live := runner.live(id):
            runner.transition(live, Event.CLAIM)  # If it exits, the instance has not stopped.

    async def open_channel(self, id: str, move: str, channel: str) -> trio.SocketStream:
        """Return a data channel to the virtual machine that waits here for a live move.

        `move` is the ID of the move's operation.
        """
        return await self._live_migration(id).accept(self._waiting_machine(id, move), channel)

    def _waiting_machine(self, id: str, move: str) -> InstanceHandle:
        live = self._instances.runner.live(id)
        if live is None or not live.run_state.is_held or self._recovery.first_pass_received.get(id) != move:
            raise NodeError("The daemon or QEMU on the target member exited during the move. Retry the move")
        return live

    def _live_migration(self, id: str) -> LiveMigrationDriver[InstanceHandle]:
        instance = get_instance(self._node, id)
        if (migration := self._instances.runner.checkpoints(instance.type).live_migration) is None:
            raise NodeError(f'Instance "{instance.name}" is not a virtual machine')
        return migration

    async def _fetch_pass(self, instance: Expanded, request: HandoverRequest) -> None:
        """Fetch an instance's data from the source: everything on the first pass, and the differences afterwards."""
        id = instance.id
        intent = self._node.local_state.get(MOVES, id)
        is_first = intent is None or intent.operation != request.operation
        started_at = time.time()
        if is_first:
            await self._prepare(instance, request)
        else:
            self._check_not_restarted(id, request)
            if request.ahead:  # A move that can no longer commit must not stop the instance.
                self._node.store.dry_run(lambda tx: self._complete(tx, id, request))
        await self._promote(id, request, is_first=is_first)
        await self._fetch_root_volume(instance, request, is_first=is_first)
        await self._fetch_custom_volumes(id, request, is_first=is_first)
        if request.ahead and not layout_of(instance.type).has_disk:  # A disk image is sent only in the last pass.
            await self._record_received(id, request, started_at)
        self._recovery.first_pass_received[id] = request.operation

    async def _prepare(self, instance: Expanded, request: HandoverRequest) -> None:
        id = instance.id
        await self._check_can_receive(instance, request)
        await self._write_intent(id, "receive", self._new_volume_name(id, request), request)
        await self._root_volumes.remove_stale_logs(self._new_volume_name(id, request))

    async def _promote(self, id: str, request: HandoverRequest, *, is_first: bool) -> None:
        """Create what is in the replicas: the snapshots in the first pass, and the volumes in the last."""
        name = self._new_volume_name(id, request)
        for volume in request.replicated:
            promote = partial(self._recovery.replicator.promote, volume, name, request.replica_taken_at)
            if is_first:
                await promote(snapshots=True)
            if not request.ahead:
                await promote(snapshots=False)

    async def _fetch_root_volume(self, instance: Expanded, request: HandoverRequest, *, is_first: bool) -> None:
        id = instance.id
        pool = instance.record.pool
        name = self._new_volume_name(id, request)
        snapshots = self._root_volumes.snapshot_names(id)
        renamed = msgspec.structs.replace(instance.record, name=request.name)
        if id in request.replicated:
            if not request.ahead:
                self._storage.link_all(pool, name)
                await self._root_volumes.set_quota(renamed, root_size(instance))
                await self._root_volumes.sync_to_disk(pool, name, ())
            return
        if is_first:
            await self._fetch(id, request, pool, snapshots)
            await self._root_volumes.set_quota(renamed, root_size(instance))
        elif layout_of(instance.type).has_disk:
            source = _MemberSource(self._node.peers, id, request, snapshots, self._storage.driver(pool))
            await source.fetch_with_disk("", Destination(self._storage.instance_path(pool, name)))
        else:
            async with self._storage.mounted(pool, name) as volume:
                await live_sync.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)
        # Also after a pre-copy pass, so that little is left to flush while the instance is down.
        await self._root_volumes.sync_to_disk(pool, name, snapshots)

    async def _fetch_custom_volumes(self, id: str, request: HandoverRequest, *, is_first: bool) -> None:
        for *_snapshots, volume in request.volumes:
            driver = self._storage.driver(volume.pool)
            record = volumes_db.locate(self._node.store.view(), volume.id)[1]
            if volume.id not in request.replicated:
                await self._fetch_files(id, request, volume.id, is_first=is_first)
            elif request.ahead:
                continue
            if not request.ahead:  # Until now, rsync may have needed room for two versions of a file.
                await apply_size(driver, record)
                await driver.configure_volume(to_driver_volume(record))
            await fsutil.sync(driver.path(to_driver_volume(record)))

    async def _fetch_files(self, id: str, request: HandoverRequest, custom: str, *, is_first: bool) -> None:
        """Fetch one pass of the custom volume with the ID `custom`. The first includes its snapshots."""
        view = self._node.store.view()
        pool, record = volumes_db.locate(view, custom)
        driver = self._storage.driver(pool)
        snapshots = snapshots_db.list_snapshots(view, custom)
        source = _MemberSource(self._node.peers, id, request, list(snapshots), driver, custom, record.is_block)
        if is_first:
            parts = dict(zip(snapshots, driver_snapshots(snapshots, record).values(), strict=True))
            await Receiver(driver, source).receive(parts | {"": to_driver_volume(record)})
            return
        async with driver.mounted(to_driver_volume(record)) as path:
            if record.is_block:
                await source.fetch_with_disk("", Destination(path))
                return
            receive = partial(live_sync.receive, self._node.peers, request.member, id, path, custom=custom)
            await receive(is_last=not request.ahead, in_place=updates_in_place(driver))

    async def _commit_and_resume(self, instance: Expanded, request: HandoverRequest) -> None:
        """Commit the move of an instance whose data is on disk, and resume its processes if the move is live."""
        id = instance.id
        runner = self._instances.runner
        if request.machine:
            await self._live_migration(id).finish(self._waiting_machine(id, request.operation))
        elif request.live:
            await runner.start(id, event="", stateful=True, held=True)
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)
            if request.live:
                await runner.resume_after_move(id)

    async def _check_can_receive(self, instance: Expanded, request: HandoverRequest) -> None:
        """Delete what failed moves have left in the way, and raise NodeError if this move could not be committed."""
        id = instance.id
        pool = instance.record.pool
        earlier = self._node.local_state.get(MOVES, id)
        if earlier is not None:
            await self._recovery.remove_local_data(id, earlier)
            await self._recovery.clear_intent(id)
        with trio.move_on_after(_CLEANUP_TIMEOUT):  # A move of an instance with this name may just have been aborted.
            for other, left in list(self._node.local_state.all(MOVES)):
                if (left.pool, left.name) == (pool, self._new_volume_name(id, request)) and other != id:
                    await self._recovery.try_finalize(other)
        snapshots = self._root_volumes.snapshot_names(id)
        await self._root_volumes.check_no_orphans(pool, self._new_volume_name(id, request), snapshots)
        if request.live:
            self._instances.runner.require_checkpoints(instance.type, "Unable to perform container live migration.")
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))

    def _check_not_restarted(self, id: str, request: HandoverRequest) -> None:
        """Raise NodeError if the first pass of a move was received by a previous daemon process.

        A power loss may have discarded data of that pass that was not yet on disk.
        """
        if self._recovery.first_pass_received.get(id) != request.operation:
            raise NodeError(
                f"The target member restarted while instance '{request.name}' was being moved. Retry the move"
            )

    def _new_volume_name(self, id: str, request: HandoverRequest) -> str:
        """Return the qualified name that an instance has on this member after a move."""
        return qualify(get_instance(self._node, id).project, request.name)

    def _complete(self, tx: Tx, id: str, request: HandoverRequest) -> None:
        host = self._instances.host
        move_db.check_target(tx, id, host.member)
        # `peek` lacks the volumes that this transaction has already moved here for other instances of the group.
        check_namesakes(tx.peek, expand(tx, id), host.member, request.namesakes)
        check_whole_stack(tx, expand(tx.peek, id), host.member, request.group)
        if request.volumes or len(request.group) > 1:
            move_db.carry_volumes(tx, id, host.member, request.volumes, request.group, request.namesakes)
        move_db.complete(tx, id, request.name, request.operation, host, live=request.live)
        exchange_roles = partial(self._recovery.replicator.exchange_roles, tx, source=request.member)
        without_replica = [volume for volume in request.replicated if not exchange_roles(volume)]
        move_db.record_left(tx, [*self._sent_as_files(id, request), *without_replica], request.member, host.member)

    async def _commit_move(self, id: str, request: HandoverRequest) -> None:
        """Commit the move of an instance and its companions in one transaction, so that they are never apart."""
        requests = {id: request} | request.companions

        def complete_all(tx: Tx) -> None:
            for instance_id, own in requests.items():
                self._complete(tx, instance_id, own)

        try:
            for companion_id, own in request.companions.items():
                self._check_not_restarted(companion_id, own)
            await transact(self._node, f"member:{request.member}", complete_all)
        except Unavailable:
            raise  # The transaction may have committed anyway. `MoveRecovery` finds out.
        except NodeError:
            await self._instances.runner.kill_by_name(
                self._new_volume_name(id, request)
            )  # The processes resume on the source.
            raise
        for volume in (volume for own in requests.values() for volume in own.replicated):
            await self._recovery.replicator.arrived(volume)

    async def _fetch(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        storage = self._storage
        name = self._new_volume_name(id, request)
        size = root_size(expand(self._node.store.view(), id))
        has_disk = layout_of(get_instance(self._node, id).type).has_disk
        source = _MemberSource(self._node.peers, id, request, snapshots, storage.driver(pool), has_disk=has_disk)
        await storage.receive_instance(pool, name, snapshots, size, source, validate_trusted)


@dataclass(frozen=True)
class _MemberSource:
    """The files of the instance `id`, or of its volume `custom`, on the source of its move, for the pool `driver`."""

    peers: Peers
    id: str
    request: HandoverRequest
    snapshots: list[str]
    driver: Driver
    custom: str = ""
    has_disk: bool = False

    @property
    def is_incremental(self) -> bool:
        return self.has_disk or (self.request.incremental and not has_fixed_sizes(self.driver))

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        is_mirrored = not snapshot and self.custom in self.request.mirrored
        await stage.update(self._fetch_with_empty_disk if is_mirrored else partial(self._fetch, snapshot))

    async def _fetch_with_empty_disk(self, destination: Destination) -> None:
        volume = destination.volume
        member = self.request.member
        await live_sync.receive(self.peers, member, self.id, volume, custom=self.custom, is_last=True, no_disk=True)
        await fsutil.remove(volume / block_volume_files.FILE)  # That of the latest snapshot.
        await block_volume_files.grow(volume, self.request.mirrored[self.custom])

    async def fetch_with_disk(self, snapshot: str, destination: Destination) -> None:
        """Update a volume that has a disk image. rsync would send its holes, and need room for two versions."""
        volume = destination.volume
        member = self.request.member
        await live_sync.receive(
            self.peers,
            member,
            self.id,
            volume,
            snapshot=snapshot,
            custom=self.custom,
            is_last=True,
            no_disk=True,
            in_place=True,
        )
        if self.request.ahead and not snapshot:  # Each pass would send all of the data, so only the last one does.
            await block_volume_files.grow(volume, 1)
            return
        async with _download(self.peers, member, f"{self._url(snapshot)}&disk=1") as chunks:
            await block_volume_files.write_sparse(volume, chunks)

    def _url(self, snapshot: str) -> str:
        return f"/internal/containers/{self.id}/volume?snapshot={quote(snapshot, safe='')}&custom={self.custom}"

    async def _fetch(self, snapshot: str, destination: Destination) -> None:
        if self.has_disk:
            await self.fetch_with_disk(snapshot, destination)
            return
        is_running = self.request.ahead and not snapshot
        is_update = self.request.incremental and snapshot != next(iter(self.snapshots), "")
        if is_running or is_update:
            receive = partial(
                live_sync.receive, self.peers, self.request.member, self.id, destination.volume, custom=self.custom
            )
            in_place = is_update and self.is_incremental and updates_in_place(self.driver)
            await receive(is_last=not is_running, snapshot=snapshot, in_place=in_place, basis=destination.basis)
            return
        url = self._url(snapshot)
        async with _download(self.peers, self.request.member, url) as chunks:  # tar fills an empty volume faster.
            await tar_transfer.receive(chunks, destination.volume)


@asynccontextmanager
async def _download(peers: Peers, member: int, url: str) -> AsyncIterator[AsyncIterator[bytes]]:
    async with peers.exchange(member, "GET", url) as exchange:
        if exchange.status != 200:
            raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
        yield exchange.chunks()
