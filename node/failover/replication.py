"""Replicate the volumes of this member's protected instances to their standby members.

The owner captures read-only copies and asks the standby to fetch them (`standby.py`). It keeps the last copy of each
volume as the parent of the next stream, and to tell whether the volume has changed (`freshness.py`).
"""

import math
import sys
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import registry, rsync
from lxdnode.drivers.storage.base import BACKUP_YAML, Kind, Volume
from lxdnode.drivers.storage.replicas import Captured, Replicas
from lxdnode.node.errors import Invalid, NodeError, Unavailable
from lxdnode.node.failover import freshness, full_pools, replica_db, status
from lxdnode.node.failover.change_detection import ChangeDetector
from lxdnode.node.failover.intake import max_size
from lxdnode.node.failover.replica_db import Transfer
from lxdnode.node.failover.standby_choice import choose_standby
from lxdnode.node.failover.transfer_failures import Refused, TransferFailures, check_not_refused
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.instances import failover_policy, intents
from lxdnode.node.instances.lifecycle.inflight import Sender
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.operations import turns
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.records.failover import (
    REPLICAS,
    Copy,
    Replica,
    VolumeRef,
    has_diverged,
    pending_handover,
    replicas_of,
)
from lxdnode.node.records.instances import INSTANCES, Expanded, check_created, expand
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import original_of, volume_ref
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)
PATH = "/internal/replicas"
SENT = "sent-"
"""Prefix of the name under which a member stores the copies of a volume that it has sent to the standby.

The volume's ID follows the prefix. The lock of those copies has the same name.
"""
_REPLICATION = "replication-"
"""Prefix of the lock that lets one replication of a volume wait for another, before it locks any instance."""
_VERIFY_AFTER = 300.0
"""Seconds after which the standby of an unchanged instance is asked whether it could still start the replica."""
_MAX_REJECTIONS = 2
"""The number of a volume's increments that a standby may reject in a row, before it gets the whole volume."""
_SNAPSHOT_SHARE = 0.01
"""The share of a group's size that deleting some of its snapshots is assumed to free."""
_CONFLICTS = (Effect.REPLACES_FILES, Effect.SNAPSHOTS)
"""Actions with these effects abort the transfer, which ZFS would wait for."""


class Interrupted(NodeError):
    """A replication was aborted because another operation, such as a deletion, needed the instance."""


class _Rejected(NodeError):
    """The standby could not apply an incremental stream of the volume with the ID `volume`.

    `volume` is "" if the standby has asked for no stream, because it has lost a copy. It has then corrected its record.
    """

    def __init__(self, volume: str, message: str) -> None:
        super().__init__(message)
        self.volume = volume


class ReplicaRequest(msgspec.Struct):
    """Request from the member that runs a group of instances, asking their standby to update its replicas.

    Attributes:
        replicas: What the standby has afterwards, by volume ID.
        parents: The names of the copies that it must fetch, each with the name of its parent or "". Without any, it
            only checks that it could start the replicas.
        max_sizes: By volume ID, the bytes that each copy may take, or 0 for any number.
        reserve_allowance: The bytes that may go into the reserve of the standby's pools: any number if the group is
            about to run there, or else as many as the transfer will free.
    """

    transfer: Transfer
    replicas: dict[str, Replica]
    parents: dict[str, str]
    max_sizes: dict[str, int] = {}
    reserve_allowance: int = 0

    @property
    def taken_at(self) -> float:
        """The time at which the oldest replica was taken. Replicas that were captured together have the same time."""
        return min(replica.taken_at for replica in self.replicas.values())


@dataclass
class _Progress:
    """What this daemon process knows about a group's replication beyond the database.

    Attributes:
        confirmed: The keys of the replicas that were last found to be current, each with the Unix time of that.
        outdated: The keys of replicas of which one is known to lack a change.
        interval: The configured seconds between replications.
        started: When the running replication began, on trio's clock, or infinity.
        verified: When the standby last confirmed that it has the replicas, on trio's clock.
        duration: As in `freshness.Report`, whatever its length.
    """

    confirmed: dict[bytes, int] = field(default_factory=dict)
    outdated: set[bytes] = field(default_factory=set)
    interval: float = math.inf
    started: float = math.inf
    verified: float = -math.inf
    duration: float = 0.0
    failures: TransferFailures = field(default_factory=TransferFailures)


@dataclass
class _Offer:
    """A request that a standby is working on. `streamed` is the ID of the volume that it has asked for last."""

    request: ReplicaRequest
    progress: _Progress
    sender: Sender = field(default_factory=Sender)
    streamed: str = ""


def replicas_in(storage: Storage, pool: str) -> Replicas:
    """Return the storage driver's interface to the replicas in a pool.

    Raises NodeError if the pool is not ready, or does not support replication.
    """
    if (replicas := registry.replicas_of(storage.driver(pool))) is None:
        raise NodeError(f'Storage pool "{pool}" does not support replication')
    return replicas


def all_replicas(storage: Storage) -> list[Replicas]:
    """Return the storage driver's interface to the replicas of each mounted pool that supports replication."""
    return [replicas for driver in storage.mounted_drivers() if (replicas := registry.replicas_of(driver))]


async def prune_all(
    storage: Storage, set_name: str, reason: deletions.Reason, kept: Collection[str] = (), volume: Volume | None = None
) -> None:
    """Delete a volume's replication copies in all pools, except those whose names are in `kept`.

    The copies are selected by the name under which they are stored (see `SENT`). `volume` is only used in log messages.
    """
    for driver in storage.mounted_drivers():
        if replicas := registry.replicas_of(driver):
            async with storage.mount_lock(driver.pool):  # The pool may be deleted right after its last instance.
                if driver.is_mounted:
                    await deletions.prune_replicas(replicas, set_name, kept, reason, volume)


async def prune_set(
    storage: Storage, set_name: str, pools: Iterable[str], kept: Collection[Copy], reason: deletions.Reason
) -> None:
    """Delete a volume's replication copies in the given pools, except those whose names are in `kept`."""
    for pool in pools:
        names = {copy.name for copy in kept if copy.volume.pool == pool}
        await deletions.prune_replicas(replicas_in(storage, pool), set_name, names, reason)


def pools_of(view: View, *replicas: Replica) -> set[str]:
    """Return the names of the pools in which some replicas are stored. Pools that have been deleted are left out."""
    pools = {copy.volume.pool for replica in replicas for copy in replica.copies}
    return {pool for pool in pools if failover_policy.is_replicated(view, pool)}


class Replication:
    """The sending side of replication. Methods raise NodeError or DriverError.

    An instance is always replicated with its group. Its `_Progress` is that of the group's first instance.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner, reports: StatusWriter) -> None:
        self._node = node
        self._reports = reports
        self._storage = storage
        self._runner = runner
        self._queue = turns.Queue(turns.REPLICATION)
        self._offers: dict[str, _Offer] = {}
        """By volume ID. So is `_running`."""
        self._running: dict[str, trio.CancelScope] = {}
        self._changes = ChangeDetector()
        self._progress = defaultdict[str, _Progress](_Progress)

    def begin_reports(self) -> None:
        """Begin to report the state of replication to the other members, with each of this member's heartbeats."""
        self._node.members.own_replication_report = partial(self._report, time.time())

    def _report(self, since: float) -> bytes:
        confirmed = dict[bytes, int]()
        durations = dict[str, int]()
        for id, progress in self._progress.items():
            confirmed |= progress.confirmed
            if progress.duration > progress.interval:
                durations[id] = math.ceil(progress.duration)
        members = self._node.members
        problems = {
            id: problem for id, progress in self._progress.items() if (problem := progress.failures.problem(members))
        }
        return msgspec.msgpack.encode(freshness.Report(since, confirmed, durations, problems))

    def forget_progress(self, id: str) -> None:
        """Stop reporting the replication progress of an instance.

        Progress is reported only for the first instance of each group, so call this when the instance is no longer that
        one.
        """
        self._progress.pop(id, None)

    def _group(self, id: str) -> list[Expanded]:
        group = replica_db.replicated_together(self._node.store.view(), self._reports.expand_with_pending(id))
        return [self._reports.expand_with_pending(instance.id) for instance in group]

    def _volumes(self, group: Sequence[Expanded]) -> list[str]:
        """Return the IDs of the volumes that a group replicates.

        A volume that another project attaches too cannot fail over, and the two would compete for its standby.
        """
        view = self._node.store.view()
        ids = replica_db.replicated_ids(view, group)
        return [id for id in ids if all(user.project == group[0].project for user in replica_db.users_of(view, id))]

    async def refresh(self, id: str) -> None:
        """Bring the replicas of an instance's group up to date, but skip the transfer if no volume has changed.

        In that case the replicas are only confirmed as current, which needs no locks. Otherwise this calls `replicate`.
        """
        group = self._group(id)
        progress = self._progress[group[0].id]
        try:
            await self._refresh(id, group, progress)
        except (Unavailable, Interrupted):  # The status has its own words for an offline standby.
            raise
        except (NodeError, DriverError, OSError):
            progress.failures.note_failure()
            raise
        progress.failures.note_success()

    async def _refresh(self, id: str, group: list[Expanded], progress: _Progress) -> None:
        view = self._node.store.view()
        progress.interval = status.interval(group)
        volumes = self._volumes(group)
        if not volumes:  # The status says why.
            return
        leading = replica_db.leading_volume(view, volumes)
        standby = replica_db.standby_of(view, leading)
        replicas = {volume: view.get(REPLICAS, str(standby), volume) or Replica() for volume in volumes}
        keys = set(map(freshness.key_of, replicas.values()))
        now = time.time()
        is_incomplete = progress.outdated == keys or not self._have_all_parts(view, replicas)
        if not (is_incomplete or await self._have_all_writes(replicas)):
            progress.outdated = keys  # The retries for an offline standby need not ask again.
            is_incomplete = True
        if is_incomplete:
            self._check_worth_repeating(group, leading, progress.failures)
            await self.replicate(id)
            return
        progress.confirmed = dict.fromkeys(keys, int(now))
        progress.duration = 0.0
        has_obstacle = any(replica.obstacle for replica in replicas.values())
        is_due = has_obstacle or trio.current_time() - progress.verified > _VERIFY_AFTER
        is_reachable = standby in self._node.members.reachable()
        if (is_due and is_reachable) or self._choose_standby(group, leading) != standby:
            await self.replicate(id, replicas)

    def _choose_standby(self, group: Sequence[Expanded], leading: str) -> int:
        """Choose a standby that has not refused a group. If there is none, consider only the recent refusals."""
        node = self._node
        failures = self._progress[group[0].id].failures
        refusing = failures.refusing(node.members)
        standby = choose_standby(node, group, leading, refusing)
        if standby in refusing or full_pools.pool_without_room(group, node.members, standby):
            return choose_standby(node, group, leading, failures.excluded(node.members, trio.current_time()))
        return standby

    def _check_worth_repeating(self, group: Sequence[Expanded], leading: str, failures: TransferFailures) -> None:
        """Raise the refusal of a group's last transfer, if another one would probably load the network in vain."""
        if (refusal := failures.recent_refusal(trio.current_time())) is None:
            return
        is_too_large = refusal.problem.cause == "too large"
        if is_too_large or self._choose_standby(group, leading) in failures.refusing(self._node.members):
            raise NodeError(str(refusal))

    def _have_all_parts(self, view: View, replicas: Mapping[str, Replica]) -> bool:
        """Return whether replicas, by volume ID, are current, and have exactly the present snapshots and names."""
        for id, replica in replicas.items():
            wanted = {part: self._file_state(view, part) for part in replica_db.parts_of(view, id)}
            present = {copy.volume: copy.state for copy in replica.copies}
            if replica.is_outdated or replica.state != "current" or wanted != present:
                return False
        return True

    def _file_state(self, view: View, volume: VolumeRef) -> dict[str, str]:
        return replica_db.file_state(view, volume, self._reports.expand_with_pending)

    async def _have_all_writes(self, replicas: Mapping[str, Replica]) -> bool:
        """Return whether complete replicas, by volume ID, have every write to their volumes until now."""
        by_pool = defaultdict[str, set[Captured]](set)
        for id, replica in replicas.items():
            copy = replica.copies[-1]
            by_pool[copy.volume.pool].add(Captured(SENT + id, copy.name, copy.volume.on_host))
        for pool, copies in by_pool.items():
            if not await self._changes.is_unchanged(pool, replicas_in(self._storage, pool), copies):
                return False
        return True

    async def replicate(self, id: str, current: Mapping[str, Replica] | None = None) -> float:
        """Bring the replicas of an instance's group up to date, choosing a standby if necessary.

        Args:
            current: Replicas that are known to be up to date, by volume ID. If the standby has those, nothing is
                transferred.

        Returns:
            The Unix time at which the replicas were taken.
        """
        node = self._node
        group = self._group(id)
        instances = tuple(instance.id for instance in group)
        volumes = self._volumes(group)
        if not volumes:
            reason = failover_policy.group_obstacle(node.store.view(), group[0])
            raise Invalid(f'Instance "{group[0].name}" has nothing to replicate: {reason or "it is on shared storage"}')

        async def attempt() -> float:
            with interruptible():
                return await _with_fallback(partial(self._replicate, instances, volumes, current))

        async with node.locks.hold_all_named((_REPLICATION + volume for volume in volumes), "replicate"):
            if not any(intents.has_replicated_move(node.local_state, volume) for volume in volumes):
                progress = self._progress[instances[0]]
                progress.started = trio.current_time()
                try:
                    with trio.CancelScope() as scope:
                        self._running |= dict.fromkeys(volumes, scope)
                        project = expand(node.store.view(), id).project
                        async with self._queue.turn(project, is_tenant=turns.is_tenant(node.store.view(), project)):
                            taken_at = await turns.restartable(attempt)
                        progress.failures.note_success()
                        progress.verified = trio.current_time()
                        progress.duration = progress.verified - progress.started
                        return taken_at
                finally:
                    progress.started = math.inf
                    for volume in volumes:
                        del self._running[volume]
        raise Interrupted("The instance is being moved")

    async def _replicate(
        self,
        instances: tuple[str, ...],
        volumes: list[str],
        current: Mapping[str, Replica] | None,
        in_full: Collection[str],
    ) -> float:
        node = self._node
        await node.store.confirm()
        group = self._unchanged_group(instances, volumes)
        standby = self._choose_standby(group, replica_db.leading_volume(node.store.view(), volumes))
        transfer = Transfer(node.member, standby, instances)
        await self._assign_standby(transfer, volumes)
        if standby not in node.members.reachable():
            raise Unavailable(f"The standby {name_of(node.store.view(), standby)} is offline")
        async with self._parents_locked(volumes):
            previous = replica_db.current_replicas(node.store.view(), transfer, volumes)
            await self._prune(previous)
        if previous == current:
            check = ReplicaRequest(transfer, previous, {})
            await self._request(check)
            return check.taken_at
        async with AsyncExitStack() as sending:
            async with self._locked(instances, volumes):
                await sending.enter_async_context(self._parents_locked(volumes))
                self._unchanged_group(instances, volumes)  # Any later change has the new parents deleted again.
                request = await self._capture(transfer, previous, in_full)
            for id in instances:
                sending.enter_context(node.locks.session(id, _CONFLICTS))
            try:
                await self._request_noting_refusal(request)
            except Unavailable as error:  # That would be retried without a backoff, each time with a new capture.
                raise NodeError(str(error)) if standby in node.members.reachable() else error from None
            await self._prune(request.replicas)
            return request.taken_at
        raise Interrupted("The replication was aborted, because another operation needed the instance. Try again")

    async def _request_noting_refusal(self, request: ReplicaRequest) -> None:
        """Like `_request`, but remember a refusal for the status and for the next choice of a standby."""
        standby = request.transfer.standby
        failures = self._progress[request.transfer.instances[0]].failures
        spaces = self._node.members.pool_space(standby)
        started = trio.current_time()
        try:
            await self._request(request)
        except Refused as refusal:
            failures.note_refusal(refusal, spaces, started, trio.current_time())
            raise
        if request.parents:
            failures.note_acceptance(standby)

    def _unchanged_group(self, instances: Sequence[str], volumes: list[str]) -> list[Expanded]:
        """Return the instances with some IDs, or raise Interrupted unless they still replicate `volumes`."""
        view = self._node.store.view()
        group = self._group(next((id for id in instances if view.get(INSTANCES, id)), instances[0]))
        if [instance.id for instance in group] != list(instances) or self._volumes(group) != volumes:
            raise Interrupted(
                "The replication was aborted, because the instance's volumes, or the instances that share them, have "
                "changed. Try again"
            )
        if not all(failover_policy.is_eligible(view, id) for id in instances):
            raise Interrupted("The instance is no longer protected")
        return group

    @asynccontextmanager
    async def _locked(self, instances: Sequence[str], volumes: list[str]) -> AsyncIterator[None]:
        """Lock the instances of a group and their replicated volumes."""
        custom = [id for id in volumes if id not in instances]
        async with self._node.locks.hold_together(instances, custom, Action.REPLICATE):
            self._unchanged_group(instances, volumes)
            for id in instances:
                check_created(intents.readable(self._node, id))
            await self._storage.volumes.snapshots.prepare_locked(custom, Action.REPLICATE)
            yield

    def _parents_locked(self, volumes: Iterable[str]) -> AbstractAsyncContextManager[None]:
        return self._node.locks.hold_all_named((SENT + id for id in volumes), "replicate")

    @asynccontextmanager
    async def preempted(self, volumes: Collection[str]) -> AsyncIterator[None]:
        """Abort the replication of volumes that are leaving this member, and keep it paused during the block.

        This locks the copies on which the volumes' incremental transfers are based.
        """
        for scope in filter(None, map(self._running.get, volumes)):
            scope.cancel()
        async with self._parents_locked(volumes):
            yield

    async def replicate_for_move(self, transfer: Transfer, volumes: Collection[str]) -> float:
        """Replicate volumes to the target of a move, and return the Unix time at which their data was captured.

        The move must have locked the instances and the volumes.
        """
        node = self._node

        async def attempt(in_full: Collection[str]) -> float:
            await node.store.catch_up()
            await self._assign_standby(transfer, volumes)
            previous = replica_db.current_replicas(node.store.view(), transfer, volumes)
            if any(map(self._runner.live, transfer.instances)):  # Otherwise their users are waiting.
                await self._prune(previous)
            request = await self._capture(transfer, previous, in_full)
            await self._request(request)
            return request.taken_at

        async with self.preempted(volumes):
            return await _with_fallback(attempt)

    async def _assign_standby(self, transfer: Transfer, volumes: Collection[str]) -> None:
        """Make a transfer's standby that of the volumes of which it is not yet."""
        node = self._node
        changed = [id for id in volumes if replica_db.standby_of(node.store.view(), id) != transfer.standby]
        if not changed:
            return
        member = name_of(node.store.view(), transfer.standby)
        name = ", ".join(map(self._reports.name, transfer.instances))
        await node.store.transact(
            partial(replica_db.assign_standby, transfer=transfer, ids=changed),
            requestor=f"member:{node.member}",
            request=f"send instance {name} to {member}" if transfer.move else f"make {member} the standby of {name}",
        )

    async def _capture(
        self, transfer: Transfer, previous: Mapping[str, Replica], in_full: Collection[str]
    ) -> ReplicaRequest:
        """Capture locked volumes at one instant, and the snapshots that their replicas lack.

        Args:
            previous: The present replicas, by volume ID.
            in_full: IDs of the volumes whose new copies are to have no parents.
        """
        parents = dict[str, str]()
        copies = dict[str, list[Copy]]()
        await self._make_way(transfer, previous)
        for id, replica in previous.items():
            copies[id], own_parents = await self._plan_copies(id, replica)
            parents |= dict.fromkeys(own_parents, "") if id in in_full else own_parents
        for id, own in copies.items():
            for snapshot in (copy for copy in own[:-1] if copy.name in parents):
                await self._capture_copy(id, snapshot)
        # One volume needs no freeze: its copy is what a power cut would leave. Nor does a copy that is never started.
        needs_freeze = len(copies) > 1 and failover_policy.is_eligible(self._node.store.view(), transfer.instances[0])
        running = (self._runner.live(id) for id in transfer.instances if needs_freeze)
        freezers = list(filter(None, map(freezer_for, running)))
        if freezers:  # This shortens the freeze.
            for pool in {own[-1].volume.pool for own in copies.values()}:
                await replicas_in(self._storage, pool).flush()
        async with AsyncExitStack() as frozen:
            for freezer in freezers:
                await frozen.enter_async_context(freezer())
            taken_at = time.time()
            for id, own in copies.items():
                await self._capture_copy(id, own[-1])
        replicas = {id: Replica(tuple(own), taken_at) for id, own in copies.items()}
        max_sizes = {}
        for id, own in copies.items():
            stored = replicas_in(self._storage, own[-1].volume.pool)
            max_sizes[id] = await max_size(self._node.store.view(), id, stored, SENT + id, own[-1].name)
        allowance = await self._reserve_allowance(transfer, replicas, previous)
        return ReplicaRequest(transfer, replicas, parents, max_sizes, allowance)

    async def _reserve_allowance(
        self, transfer: Transfer, new: Mapping[str, Replica], old: Mapping[str, Replica]
    ) -> int:
        handover = pending_handover(self._node.store.view(), transfer.instances[0])
        # A group that leaves a full pool by itself may be the one that has filled it.
        if self._is_leaving(transfer) and not (handover and handover.full_pool):
            return sys.maxsize
        was_refused = self._progress[transfer.instances[0]].failures.has_lacked_room(transfer.standby)
        return await self._freed_by(new, old) if was_refused else 0

    def _is_leaving(self, transfer: Transfer) -> bool:
        """Return whether a transfer prepares a move, a handover, or the handover at this host's shutdown."""
        node = self._node
        handover = pending_handover(node.store.view(), transfer.instances[0])
        return bool(transfer.move or handover or node.shutdown.is_set())

    async def _freed_by(self, new: Mapping[str, Replica], old: Mapping[str, Replica]) -> int:
        """Estimate how many bytes less captured replicas would take than the recorded ones. Both are by volume ID.

        Without this, deleting files could not help if all pools are short of space: the old copies keep those files.
        """
        old_names = {copy.name for replica in old.values() for copy in replica.copies[:-1]}
        new_names = {copy.name for replica in new.values() for copy in replica.copies[:-1]}
        if not (new_names <= old_names and all(replica.copies for replica in old.values())):
            return 0
        try:
            new_size = await self._size(new)
            old_size = await self._size(old)
        except DriverError:  # A parent is missing, so the transfer is a complete one.
            return 0
        in_snapshots = int(old_size * _SNAPSHOT_SHARE) if new_names < old_names else 0
        return max(old_size + in_snapshots - new_size, 0)

    async def _size(self, replicas: Mapping[str, Replica]) -> int:
        """Return the bytes of the files in this member's copies of some volumes, without their snapshots."""
        total = 0
        for id, replica in replicas.items():
            copy = replica.copies[-1]
            total += await replicas_in(self._storage, copy.volume.pool).size(SENT + id, copy.name)
        return total

    async def _make_way(self, transfer: Transfer, previous: Mapping[str, Replica]) -> None:
        """Let a capture succeed in a full pool, if a group is leaving this member or needs a replica to do so."""
        view = self._node.store.view()
        has_replica = all(replica.copies and not replica.is_outdated for replica in previous.values())
        if self._is_leaving(transfer) or not has_replica:
            for pool in {volume_ref(view, id).pool for id in previous}:
                await replicas_in(self._storage, pool).make_way()

    async def _plan_copies(self, id: str, previous: Replica) -> tuple[list[Copy], dict[str, str]]:
        """Return the copies of a volume's next replica, and the `parents` of the request for it."""
        view = self._node.store.view()
        parts = replica_db.parts_of(view, id)
        replicas = replicas_in(self._storage, parts[-1].pool)
        parent = previous.copy_of(parts[-1])
        copies = list[Copy]()
        parents = dict[str, str]()
        for part in parts:
            if part.kind.is_snapshot and (known := previous.copy_of(part)):
                copies.append(Copy(part, known.name))
                continue
            copies.append(Copy(part, uuid.uuid4().hex, self._file_state(view, part)))
            parents[copies[-1].name] = parent.name if parent else ""
            if part.kind.is_snapshot and await replicas.can_be_parent(part.on_host, parts[-1].on_host):
                parent = copies[-1]
        return copies, parents

    async def _capture_copy(self, id: str, copy: Copy) -> None:
        await replicas_in(self._storage, copy.volume.pool).capture(SENT + id, copy.name, copy.volume.on_host)

    async def _request(self, request: ReplicaRequest) -> None:
        """Have the standby carry out a request, and offer it the streams meanwhile."""
        peers = self._node.peers
        transfer = request.transfer
        send = partial(peers.request, transfer.standby, "POST", PATH, request)
        role = "target member" if transfer.move else "the standby"
        lost = f"Lost contact with {role} {name_of(self._node.store.view(), transfer.standby)}"
        offer = _Offer(request, self._progress[transfer.instances[0]])
        self._offers |= dict.fromkeys(request.replicas, offer)
        try:
            response = await run_until(send, partial(peers.wait_offline, transfer.standby))
        except ConnectionBroken:
            response = None
        except NodeError as error:
            raise Unavailable(f"{lost}: {error}") from None
        finally:
            for id in [id for id, other in self._offers.items() if other is offer]:
                del self._offers[id]
        if response is None:
            raise Unavailable(lost)
        check_not_refused(response, transfer.standby, name_of(self._node.store.view(), transfer.standby))
        try:
            await offer.sender.check(response)
        except NodeError as error:
            if response.status == HTTPStatus.PRECONDITION_FAILED:
                raise _Rejected(offer.streamed, str(error)) from None
            raise

    async def stream(self, id: str, name: str) -> AsyncGenerator[bytes, None]:
        """Yield the btrfs or ZFS send stream for a copy of a volume that the standby has been asked to fetch."""
        offer = self._offers.get(id)
        if offer is None or name not in offer.request.parents:
            raise NodeError("This replication was aborted")
        offer.streamed = id
        progress = offer.progress
        pool = offer.request.replicas[id].copies[-1].volume.pool
        blocks = replicas_in(self._storage, pool).send(SENT + id, name, offer.request.parents[name])
        with offer.sender.sending():
            async with aclosing(blocks):
                async for block in blocks:
                    if self._offers.get(id) is not offer:
                        raise NodeError("This replication was aborted")
                    progress.duration = max(progress.duration, trio.current_time() - progress.started)
                    yield block

    async def volumes_with_parents(self) -> set[str]:
        """Return the IDs of the volumes for which this member keeps copies as the base of incremental transfers."""
        sets = [name for replicas in all_replicas(self._storage) for name in await replicas.sets()]
        return {name.removeprefix(SENT) for name in sets if name.startswith(SENT)}

    async def delete_parents(self, id: str) -> bool:
        """Delete the base copies for incremental transfers of a volume that this member no longer replicates.

        Copies that have another use are kept.

        Returns:
            False if that has to wait for the end of a move.
        """
        node = self._node
        async with self._parents_locked([id]):
            if intents.has_replicated_move(node.local_state, id):
                return False
            if not has_diverged(node.store.view(), node.member, id):  # `is_unchanged` needs them.
                kept = {copy.name for copy in self._cached_parents(id)}
                await prune_all(self._storage, SENT + id, deletions.Scratch(), kept)
        return True

    def _cached_parents(self, id: str) -> list[Copy]:
        """Return the copies from which a transfer to a volume's former member can start."""
        view = self._node.store.view()
        original = original_of(view, id)
        if original is None or original.member != self._node.member:
            return []
        origins = replica_db.evacuated_from(view, id)  # Such a member's replica is cached once another is complete.
        kept = replica_db.common_copies(view, id)
        for member, replica in replicas_of(view, id).items():
            if replica.state == "cached" or (member in origins and replica.serves_failover):
                kept += replica.copies
        return [copy for copy in kept if not copy.volume.kind.is_snapshot]

    async def is_unchanged(self, volume: VolumeRef, name: str, *, is_final: bool) -> bool:
        """Return whether a volume still has the same files as its copy `name`, which was taken for replication.

        Args:
            is_final: The copy was captured after its instance had stopped. The pool's own record of changes is then
                trusted, which spares reading all the data twice while the instance waits for its protection.
        """
        driver = self._storage.driver(volume.pool)
        captured = Captured(SENT + volume.id, name, volume.on_host)
        if is_final and await replicas_in(self._storage, volume.pool).unchanged([captured]):
            return True
        ignored = (BACKUP_YAML,) if volume.kind is Kind.CONTAINER else ()
        async with (
            self._parents_locked([volume.id]),
            replicas_in(self._storage, volume.pool).opened(SENT + volume.id, name) as copy,
            driver.mounted(volume.on_host) as path,
        ):
            return await rsync.is_identical(path, copy, ignored)

    async def _prune(self, replicas: Mapping[str, Replica]) -> None:
        """Delete the local copies, except the parents of the streams that follow `replicas`, given by volume ID."""
        for id, replica in replicas.items():
            view = self._node.store.view()
            if original := original_of(view, id):
                pools = pools_of(view, replica) | {original.volume.pool}
                # A former standby becomes the standby again if its successor turns out to have no room.
                former = (other for other in replicas_of(view, id).values() if other.state == "superseded")
                kept = [copy for other in (replica, *former) for copy in other.copies[-1:]] + self._cached_parents(id)
                await prune_set(self._storage, SENT + id, pools, kept, deletions.Scratch())


async def _with_fallback(attempt: Callable[[Collection[str]], Awaitable[float]]) -> float:
    """Repeat a replication while the standby rejects increments. `attempt` gets the volumes to send in full.

    An increment can be valid only on the sender, such as a clone between two files of which one has `chattr +C` on the
    standby. The old replica stays until the new one is recorded.
    """
    rejections = Counter[str]()
    while True:
        try:
            return await attempt({id for id, count in rejections.items() if count >= _MAX_REJECTIONS})
        except _Rejected as error:
            rejections[error.volume] += 1
            if rejections[error.volume] > _MAX_REJECTIONS:
                raise
            if rejections[error.volume] == _MAX_REJECTIONS:
                logger.warning("incremental transfer failed, sending everything", id=error.volume, error=str(error))
