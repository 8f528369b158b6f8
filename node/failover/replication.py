"""Replicate the volumes of this member's protected instances to their standby members.

The owner captures read-only copies and asks the standby to fetch them (`standby.py`). It keeps the last copy of each
volume as the parent of the next stream, and to tell whether the volume has changed (`freshness.py`).
"""

import math
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import trio

from lxdnode.drivers.storage import registry, rsync
from lxdnode.drivers.storage.base import BACKUP_YAML, Kind, Volume
from lxdnode.drivers.storage.replicas import Captured, Replicas
from lxdnode.node.errors import Invalid, NodeError, Unavailable
from lxdnode.node.failover import db, freshness, status
from lxdnode.node.failover.change_detection import ChangeDetector
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.instances import failover_policy, groups, intents
from lxdnode.node.instances.lifecycle.inflight import Sender
from lxdnode.node.instances.placement import placement, placement_groups
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members import db as member_db
from lxdnode.node.operations import turns
from lxdnode.node.records.failover import (
    REPLICAS,
    Copy,
    Replica,
    VolumeRef,
    has_diverged,
    pending_handover,
    replicas_of,
)
from lxdnode.node.records.instance_keys import FAILOVER_STANDBY, PLACEMENT_GROUP
from lxdnode.node.records.instances import INSTANCES, Expanded, check_created, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx, View

SENT = "sent-"
"""Prefix of the set of copies that an instance's own member keeps."""
_REPLACE_AFTER = 600.0
"""Seconds for which a standby may be offline, as for a reboot, before a complete transfer to another one begins."""
_VERIFY_AFTER = 300.0
"""Seconds after which the standby of an unchanged instance is asked whether it could still start the replica."""
_CONFLICTS = (Effect.REPLACES_FILES, Effect.SNAPSHOTS)
"""Actions with these effects abort the transfer, which ZFS would wait for."""


class Interrupted(NodeError):
    """A replication gave way to another operation, such as the instance's deletion."""


class ReplicaRequest(msgspec.Struct):
    """Request from an instance's member, asking the standby to update its replica.

    Attributes:
        replica: What the standby has afterwards.
        parents: The copies that it must fetch, in order, each with the name of its parent or "". Without any, it only
            checks that it has the replica.
        move: The operation of the move that this is a pass of, or "".
        companions: The requests for the other instances of its group, by ID.
    """

    member: int
    replica: Replica
    parents: dict[str, str]
    move: str = ""
    companions: dict[str, "ReplicaRequest"] = {}


@dataclass
class _Progress:
    """What this daemon process knows about a group's replication beyond the database.

    Attributes:
        confirmed: The key of the replica that was last found to be current, and the Unix time of that.
        outdated: The key of a replica that is known to lack a change.
        interval: The configured seconds between replications.
        started: When the running replication began, on trio's clock, or infinity.
        verified: When the standby last confirmed that it has the replica, on trio's clock.
        duration: As in `freshness.Report`, whatever its length.
    """

    confirmed: tuple[bytes, int] | None = None
    outdated: bytes = b""
    interval: float = math.inf
    started: float = math.inf
    verified: float = -math.inf
    duration: float = 0.0


def replicas_in(storage: Storage, pool: str) -> Replicas:
    """Return the replicas in a pool, or raise NodeError if it is not ready or cannot replicate."""
    if (replicas := registry.replicas_of(storage.driver(pool))) is None:
        raise NodeError(f'Storage pool "{pool}" does not support replication')
    return replicas


def all_replicas(storage: Storage) -> list[Replicas]:
    """Return the replicas in each mounted pool that can have any."""
    return [replicas for driver in storage.mounted_drivers() if (replicas := registry.replicas_of(driver))]


async def prune_all(storage: Storage, set_name: str, kept: Callable[[str], Collection[str]] = lambda pool: ()) -> None:
    """Delete the copies of a set in all pools, except those that `kept` names for a pool."""
    for driver in storage.mounted_drivers():
        if replicas := registry.replicas_of(driver):
            async with storage.mount_lock(driver.pool):  # The pool may be deleted right after its last instance.
                if driver.is_mounted:
                    await replicas.prune(set_name, kept(driver.pool))


class Replication:
    """The sending side of replication. Methods take instance IDs, and raise NodeError or DriverError.

    An instance is always replicated with its group. Its `_Progress` is that of the group's first instance.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner, reports: StatusWriter) -> None:
        self._node = node
        self._reports = reports
        self._storage = storage
        self._runner = runner
        self._queue = turns.Queue(turns.SCHEDULED)
        self._offered: dict[str, tuple[ReplicaRequest, Sender, _Progress]] = {}
        self._running: dict[str, trio.CancelScope] = {}
        self._changes = ChangeDetector()
        self._progress = defaultdict[str, _Progress](_Progress)

    def begin_reports(self) -> None:
        """Have this member's heartbeats carry a `freshness.Report` from now on."""
        self._node.members.own_replication_report = partial(self._report, time.time())

    def _report(self, since: float) -> bytes:
        confirmed = dict(one.confirmed for one in self._progress.values() if one.confirmed)
        durations = {id: math.ceil(one.duration) for id, one in self._progress.items() if one.duration > one.interval}
        return msgspec.msgpack.encode(freshness.Report(since, confirmed, durations))

    def _group(self, id: str) -> list[Expanded]:
        group = db.replicated_together(self._node.store.view(), self._reports.expand_with_pending(id))
        return [self._reports.expand_with_pending(one.id) for one in group]

    async def refresh(self, id: str) -> None:
        """Like `replicate`, but only confirm the replicas if the group has not changed. That locks nothing."""
        view = self._node.store.view()
        group = self._group(id)
        progress = self._progress[group[0].id]
        progress.interval = status.interval(group)
        standby = _standby_of(view, group)
        replicas = {
            one.id: view.get(REPLICAS, str(standby), one.id) or Replica() for one in db.with_replica(view, group)
        }
        if not replicas:  # The status says why.
            return
        key = freshness.key_of(db.merge(list(replicas.values())))
        now = time.time()
        if progress.outdated == key or not self._has_all_volumes(view, group, replicas):
            await self.replicate(id)
            return
        if not await self._has_all_writes(replicas):
            progress.outdated = key  # The retries for an offline standby need not ask again.
            await self.replicate(id)
            return
        progress.confirmed = (key, int(now))
        progress.duration = 0.0
        is_due = trio.current_time() - progress.verified > _VERIFY_AFTER and standby in self._node.members.reachable()
        if is_due or self._choose_standby(view, group, standby) != standby:
            await self.replicate(id, replicas)

    def _has_all_volumes(self, view: View, group: Sequence[Expanded], replicas: Mapping[str, Replica]) -> bool:
        """Return whether the replicas of a group, by instance ID, have all of its volumes and snapshots."""
        for instance in (one for one in group if one.id in replicas):
            replica = replicas[instance.id]
            volumes = [volume for parts in db.replicated_volumes(view, instance) for volume in parts]
            wanted = {volume: db.file_state(view, instance, volume) for volume in volumes}
            present = {copy.volume: copy.state for copy in replica.copies}
            if replica.is_outdated or replica.state != "current" or wanted != present:
                return False
        return True

    async def _has_all_writes(self, replicas: Mapping[str, Replica]) -> bool:
        """Return whether replicas, by instance ID, have every write to their volumes until now."""
        by_pool = defaultdict[str, set[Captured]](set)
        for id, replica in replicas.items():
            for copy in (copy for copy in replica.copies if not copy.volume.kind.is_snapshot):
                by_pool[copy.volume.pool].add(Captured(SENT + id, copy.name, host_volume(copy.volume)))
        for pool, copies in by_pool.items():
            if not await self._changes.is_unchanged(pool, replicas_in(self._storage, pool), copies):
                return False
        return True

    async def replicate(self, id: str, current: Mapping[str, Replica] | None = None) -> float:
        """Bring the replicas of an instance's group up to date, choosing a standby if necessary.

        Args:
            current: Replicas that are known to be up to date, by instance ID. If the standby has those, nothing is
                transferred.

        Returns:
            Their `taken_at`.
        """
        node = self._node
        ids = [one.id for one in self._group(id)]
        async with node.locks.hold_all_named((SENT + one for one in ids), "replicate"):
            if not any(intents.has_replicated_move(node.local_state, one) for one in ids):
                progress = self._progress[ids[0]]
                progress.started = trio.current_time()
                try:
                    with trio.CancelScope() as scope:
                        self._running |= dict.fromkeys(ids, scope)
                        project = expand(node.store.view(), id).project
                        async with self._queue.turn(project, is_tenant=turns.is_tenant(node.store.view(), project)):
                            taken_at = await self._replicate(ids, current)
                        progress.verified = trio.current_time()
                        progress.duration = progress.verified - progress.started
                        return taken_at
                finally:
                    progress.started = math.inf
                    for one in ids:
                        del self._running[one]
        raise Interrupted("The instance is being moved")

    async def _replicate(self, ids: list[str], current: Mapping[str, Replica] | None) -> float:
        node = self._node
        await node.store.confirm()
        group = self._unchanged_group(ids)
        if not db.with_replica(node.store.view(), group):
            reason = failover_policy.group_obstacle(node.store.view(), group[0])
            raise Invalid(f'Instance "{group[0].name}" has nothing to replicate: {reason or "it is on shared storage"}')
        standby = await self._assign_standby(group)
        view = node.store.view()
        sent = db.with_replica(view, self._unchanged_group(ids))
        previous = {one.id: db.current_replica(view, one.id, node.member, standby) for one in sent}
        for id, replica in previous.items():
            await self._prune(id, replica)
        if previous == current:
            checks = {id: ReplicaRequest(node.member, replica, {}) for id, replica in previous.items()}
            await self._request(ids, standby, checks)
            return db.merge(list(previous.values())).taken_at
        async with self._locked(ids):
            requests = await self._capture(ids, previous)
        with ExitStack() as stack:
            for id in ids:
                stack.enter_context(node.locks.session(id, _CONFLICTS))
            try:
                await self._request(ids, standby, requests)
            except Unavailable as error:  # That would be retried without a backoff, each time with a new capture.
                raise NodeError(str(error)) if standby in node.members.reachable() else error from None
            for id, request in requests.items():
                await self._prune(id, request.replica)
            for id in set(ids) - requests.keys():  # See `db.discard_unneeded`.
                await prune_all(self._storage, SENT + id, partial(self._cached_parents, id))
            return _taken_at(requests)
        raise Interrupted("The transfer was aborted for another operation on the instance")

    def _unchanged_group(self, ids: list[str]) -> list[Expanded]:
        """Return the instances with these IDs, or raise Interrupted if they are no longer a group."""
        view = self._node.store.view()
        first = next((id for id in ids if view.get(INSTANCES, id)), ids[0])
        group = self._group(first)
        if [one.id for one in group] != ids:
            raise Interrupted("The instances that share its volumes have changed. Try again")
        return group

    @asynccontextmanager
    async def preempted(self, *ids: str) -> AsyncIterator[None]:
        """Lock the parent copies of instances that are leaving. A replication may have them, and wait for that."""
        for scope in filter(None, map(self._running.get, ids)):
            scope.cancel()
        async with self._node.locks.hold_all_named((SENT + id for id in ids), "move"):
            yield

    async def replicate_for_move(self, ids: Sequence[str], target: int, move: str, volumes: Collection[str]) -> float:
        """Like `replicate`, but to the target of the operation `move`, which has locked the volumes with these IDs."""
        node = self._node
        async with self.preempted(*ids):
            await node.store.catch_up()
            await self._set_standby(ids, target, move)
            previous = {id: db.current_replica(node.store.view(), id, node.member, target, move) for id in ids}
            for id in ids if any(map(self._runner.live, ids)) else ():  # Otherwise their users are waiting.
                await self._prune(id, previous[id])
            requests = await self._capture(ids, previous, volumes)
            passes = {id: msgspec.structs.replace(request, move=move) for id, request in requests.items()}
            await self._request(ids, target, passes)
            return _taken_at(requests)

    async def _request(self, ids: Sequence[str], standby: int, requests: Mapping[str, ReplicaRequest]) -> None:
        """Have the standby of the group `ids` carry out the requests for its instances, by ID."""
        peers = self._node.peers
        companions = dict(requests)
        first = next(iter(requests))
        request = msgspec.structs.replace(companions.pop(first), companions=companions)
        send = partial(peers.request, standby, "POST", f"/internal/containers/{first}/replica", request)
        role = "target member" if request.move else "the standby"
        lost = f"Lost contact with {role} {member_db.name_of(self._node.store.view(), standby)}"
        sender = Sender()
        self._offered |= {id: (own, sender, self._progress[ids[0]]) for id, own in requests.items()}
        try:
            response = await run_until(send, partial(peers.wait_offline, standby))
        except ConnectionBroken:
            response = None
        except NodeError as error:
            raise Unavailable(f"{lost}: {error}") from None
        finally:
            for id in requests:
                del self._offered[id]
        if response is None:
            raise Unavailable(lost)
        await sender.check(response)

    async def stream(self, id: str, name: str) -> AsyncGenerator[bytes, None]:
        """Yield the stream of a copy that the standby has been asked to fetch."""
        offer = self._offered.get(id)
        if offer is None or name not in offer[0].parents:
            raise NodeError("This replication was aborted")
        request, sender, progress = offer
        pool = next(copy.volume.pool for copy in request.replica.copies if copy.name == name)
        blocks = replicas_in(self._storage, pool).send(SENT + id, name, request.parents[name])
        with sender.sending():
            async with aclosing(blocks):
                async for block in blocks:
                    if self._offered.get(id) is not offer:
                        raise NodeError("This replication was aborted")
                    progress.duration = max(progress.duration, trio.current_time() - progress.started)
                    yield block

    async def cached(self) -> set[str]:
        """Return the IDs of the instances for which this member keeps parent copies."""
        sets = [name for replicas in all_replicas(self._storage) for name in await replicas.sets()]
        return {name.removeprefix(SENT) for name in sets if name.startswith(SENT)}

    async def forget(self, id: str) -> None:
        """Delete the parent copies of an instance that this member no longer replicates."""
        self._progress.pop(id, None)
        if has_diverged(self._node.store.view(), self._node.member, id):
            return  # `is_unchanged` needs them.
        async with self._node.locks.hold_named(SENT + id, "replicate"):
            if intents.has_replicated_move(self._node.local_state, id):
                return  # The end of the move calls for this again.
            await prune_all(self._storage, SENT + id, partial(self._cached_parents, id))

    def _cached_parents(self, id: str, pool: str) -> set[str]:
        """Return the names of the copies in a pool from which a transfer to an instance's former member can start."""
        view = self._node.store.view()
        instance = view.get(INSTANCES, id)
        if instance is None or instance.member != self._node.member:
            return set()
        origin = expand(view, id).status.evacuated_from  # Its replica is cached once another is complete.
        kept = [*db.cached_replicas(view, id), *(pair for pair in replicas_of(view, id) if pair[0] == origin)]
        copies = [*(copy for _member, replica in kept for copy in replica.copies), *db.common_copies(view, id)]
        return {copy.name for copy in copies if copy.volume.pool == pool and not copy.volume.kind.is_snapshot}

    async def is_unchanged(self, id: str, volume: VolumeRef, name: str) -> bool:
        """Return whether one of an instance's volumes has the same files as its parent copy `name`."""
        driver = self._storage.driver(volume.pool)
        ignored = (BACKUP_YAML,) if volume.kind is Kind.CONTAINER else ()
        async with (
            self._node.locks.hold_named(SENT + id, "replicate"),
            replicas_in(self._storage, volume.pool).opened(SENT + id, name) as copy,
            driver.mounted(host_volume(volume)) as path,
        ):
            return await rsync.is_identical(path, copy, ignored)

    async def _prune(self, id: str, replica: Replica) -> None:
        """Delete the local copies, except those that can be the parents of the streams that follow `replica`."""
        view = self._node.store.view()
        kept = {copy.name for copy in replica.copies if not copy.volume.kind.is_snapshot}
        pools = {group[-1].pool for group in db.replicated_volumes(view, expand(view, id))}
        for pool in pools | {
            copy.volume.pool for copy in replica.copies if failover_policy.pool_driver(view, copy.volume.pool)
        }:
            await replicas_in(self._storage, pool).prune(SENT + id, kept | self._cached_parents(id, pool))

    @asynccontextmanager
    async def _locked(self, ids: list[str]) -> AsyncIterator[None]:
        """Lock the instances of a group and their replicated volumes."""
        while True:
            volumes = self._custom_volumes(ids)
            async with self._node.locks.hold_together(ids, volumes, Action.REPLICATE):
                if volumes == self._custom_volumes(ids):  # Otherwise their disks have changed during the wait.
                    for id in ids:
                        check_created(intents.readable(self._node, id))
                    await self._storage.volumes.snapshots.prepare_locked(volumes, Action.REPLICATE)
                    yield
                    return

    def _custom_volumes(self, ids: list[str]) -> list[str]:
        view = self._node.store.view()
        volumes = (parts[-1] for one in self._unchanged_group(ids) for parts in db.replicated_volumes(view, one))
        return [volume.id for volume in volumes if volume.kind is Kind.CUSTOM]

    async def _capture(
        self, ids: Sequence[str], previous: Mapping[str, Replica], only: Collection[str] | None = None
    ) -> dict[str, ReplicaRequest]:
        """Capture the volumes of a locked group at one instant, and the snapshots that its replicas lack.

        Args:
            previous: The present replicas, by the ID of each instance that has volumes to replicate.
            only: IDs of the volumes to capture, if not all.
        """
        plans = {id: await self._plan_copies(id, replica, only) for id, replica in previous.items()}
        new = [(id, copy) for id, (copies, parents) in plans.items() for copy in copies if copy.name in parents]
        volumes = [(id, copy) for id, copy in new if not copy.volume.kind.is_snapshot]
        await self._capture_each((id, copy) for id, copy in new if copy.volume.kind.is_snapshot)
        # One volume needs no freeze: its copy is what a power cut would leave. Nor does a copy that is never started.
        needs_freeze = len(volumes) > 1 and failover_policy.is_eligible(self._node.store.view(), ids[0])
        freezers = [freezer for id in ids if needs_freeze and (freezer := freezer_for(self._runner.live(id)))]
        for pool in {copy.volume.pool for _id, copy in volumes} if freezers else ():  # This shortens the freeze.
            await replicas_in(self._storage, pool).flush()
        async with AsyncExitStack() as frozen:
            for freezer in freezers:
                await frozen.enter_async_context(freezer())
            taken_at = time.time()
            await self._capture_each(volumes)
        return {
            id: ReplicaRequest(self._node.member, Replica(tuple(copies), taken_at), parents)
            for id, (copies, parents) in plans.items()
        }

    async def _plan_copies(
        self, id: str, previous: Replica, only: Collection[str] | None
    ) -> tuple[list[Copy], dict[str, str]]:
        """Return the copies of an instance's next replica, and the `parents` of the request for it."""
        view = self._node.store.view()
        instance = self._reports.expand_with_pending(id)
        copies = list[Copy]()
        parents = dict[str, str]()
        for parts in (parts for parts in db.replicated_volumes(view, instance) if only is None or parts[-1].id in only):
            parent = db.copy_of(previous, parts[-1])
            for volume in parts:
                if volume.kind.is_snapshot and (known := db.copy_of(previous, volume)):
                    copies.append(Copy(volume, known.name))
                    continue
                copies.append(Copy(volume, uuid.uuid4().hex, db.file_state(view, instance, volume)))
                parents[copies[-1].name] = parent.name if parent else ""
                if volume.kind.is_snapshot and await replicas_in(self._storage, volume.pool).can_be_parent(
                    host_volume(volume), host_volume(parts[-1])
                ):
                    parent = copies[-1]
        return copies, parents

    async def _capture_each(self, copies: Iterable[tuple[str, Copy]]) -> None:
        for id, copy in copies:
            await replicas_in(self._storage, copy.volume.pool).capture(SENT + id, copy.name, host_volume(copy.volume))

    async def _assign_standby(self, group: list[Expanded]) -> int:
        node, view = self._node, self._node.store.view()
        standby = self._choose_standby(view, group, _standby_of(view, group))
        await self._set_standby([one.id for one in db.with_replica(view, group)], standby)
        if standby not in node.members.reachable():
            raise Unavailable(f"The standby {member_db.name_of(view, standby)} is offline")
        return standby

    async def _set_standby(self, ids: Sequence[str], standby: int, move: str = "") -> None:
        """Make a member the standby of those instances of which it is not yet."""
        node = self._node
        view = node.store.view()
        changed = [id for id in ids if _standby_of(view, [expand(view, id)]) != standby]
        if not changed:
            return

        def assign(tx: Tx) -> None:
            for id in changed:
                db.assign_standby(tx, id, node.member, standby, move)

        member = member_db.name_of(view, standby)
        name = ", ".join(map(self._reports.name, changed))
        await node.store.transact(
            assign,
            requestor=f"member:{node.member}",
            request=f"send instance {name} to {member}" if move else f"make {member} the standby of {name}",
        )

    def _choose_standby(self, view: View, group: list[Expanded], current: int | None) -> int:
        """Return a handover's target, or else the configured standby if usable, the current one or the best other."""
        instance = next(iter(db.with_replica(view, group)), group[0])
        if (handover := pending_handover(view, instance.id)) and not handover.copy:
            return handover.target  # It needs the last replication, even if it was being replaced as the standby.
        node, workload = self._node, failover_policy.workload(instance)
        obstacles = db.standby_obstacles(view, instance, node.members)
        tried = {member for one in group for member in db.unstarted_on(view, one)}
        if any(not obstacles[number] for number in (node.members.reachable() & obstacles.keys()).difference(tried)):
            obstacles |= dict.fromkeys(obstacles.keys() & tried, "has failed to start it")
        usable = {number: member_db.name_of(view, number) for number, reason in obstacles.items() if not reason}
        reachable = (node.members.reachable() - node.members.stopping()) & usable.keys()
        name = failover_policy.configured_standby(group)
        configured = next((number for number in reachable if usable[number] == name), 0)
        if configured:
            return configured
        if returned := _returned_standby(view, instance, reachable):
            return returned
        if current is not None and current in usable:
            replica = view.get(REPLICAS, str(current), instance.id)
            is_useful = replica and replica.copies and not replica.is_outdated
            is_awaited = is_useful and node.log.liveness().get(current, math.inf) < _REPLACE_AFTER
            is_preferred = current in _preferred_standbys(view, instance, reachable | {current}, has_standby=True)
            if is_preferred and (current in reachable or is_awaited):
                return current
        if not reachable:
            reasons = (f"{member_db.name_of(view, number)} {why or 'is offline'}" for number, why in obstacles.items())
            raise NodeError(f"No member can be the standby: {'; '.join(reasons)}")
        reachable = _preferred_standbys(view, instance, reachable, has_standby=current in reachable)
        standbys = [member for id in view.state.groups(REPLICAS.name) for member, _replica in replicas_of(view, id)]
        choose = partial(
            placement.choose_member,
            view,
            node,
            replace(workload, config=workload.config | {PLACEMENT_GROUP: ""}),
            planned=[(member, placement.Workload(instance.project)) for member in standbys],
            needs_memory=False,
        )
        domain = settings_of(view, node.member).failure_domain
        try:
            return choose(among={number for number in reachable if settings_of(view, number).failure_domain != domain})
        except placement.NoMemberFits:
            try:
                return choose(among=reachable)
            except placement.NoMemberFits as error:
                raise NodeError(f"{error}. Name the standby with {FAILOVER_STANDBY}") from None


def _returned_standby(view: View, instance: Expanded, candidates: Set[int]) -> int:
    """Return a candidate that needs only the changes since an instance's failover, or 0 if it has a standby."""
    outdated = [member for member, replica in replicas_of(view, instance.id) if replica.is_outdated]
    wanted = [one for one in outdated if one in candidates and db.is_wanted_as_standby(view, instance.id, one)]
    preferred = _preferred_standbys(view, instance, candidates, has_standby=False) if wanted else set()
    workload = failover_policy.workload(instance)
    return next((one for one in wanted if one in preferred and not placement.unscheduled_for(view, one, workload)), 0)


def _preferred_standbys(view: View, instance: Expanded, candidates: Set[int], *, has_standby: bool) -> set[int]:
    """Return the candidates that would encrypt an instance's data, and of those the best for its placement group."""
    candidates = _encrypting_standbys(view, instance, candidates) or candidates
    if (group := placement_groups.find(view, instance.project, instance.config)) is None:
        return set(candidates)
    peers = Counter[int]()
    for id, member in placement_groups.locations(view, group).items():
        if member != instance.record.member:
            peers[member] += 1
        # Of two instances whose standbys conflict, only one must change. Otherwise they could swap forever.
        elif id < instance.id or (id != instance.id and not has_standby):
            peers.update(standby for standby, replica in replicas_of(view, id) if replica.state == "current")
    workload = failover_policy.workload(instance)
    scheduled = [number for number in candidates if not placement.unscheduled_for(view, number, workload)]
    return set(placement_groups.best_members(group, peers, scheduled or candidates))


def _encrypting_standbys(view: View, instance: Expanded, candidates: Set[int]) -> set[int]:
    """Return the candidates that would encrypt an instance's replica if only some would, or else an empty set."""
    group = groups.of(view, instance)
    others = {number for number in candidates if failover_policy.unencrypted_pool(view, group, number)}
    if not others:
        return set()
    workload = failover_policy.workload(instance)
    return {number for number in candidates - others if not placement.unscheduled_for(view, number, workload)}


def _standby_of(view: View, group: Iterable[Expanded]) -> int | None:
    replicas = (pair for one in group for pair in replicas_of(view, one.id))
    return next((member for member, replica in replicas if replica.state == "current"), None)


def _taken_at(requests: Mapping[str, ReplicaRequest]) -> float:
    return next(iter(requests.values())).replica.taken_at


def host_volume(volume: VolumeRef) -> Volume:
    """Return the storage driver's object for a volume."""
    return Volume(volume.kind, volume.name)
