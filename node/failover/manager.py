"""Run this member's failover work in response to database changes, and retry what fails."""

import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import db, freshness, handover, replica_db, status
from lxdnode.node.failover.differences import Differences
from lxdnode.node.failover.diverged import DivergedData
from lxdnode.node.failover.handover import Releases
from lxdnode.node.failover.planned_moves import PlannedMoves
from lxdnode.node.failover.replication import Interrupted, ReplicaRequest, Replication
from lxdnode.node.failover.standby import Standby
from lxdnode.node.failover.takeover import Takeovers
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.intents import has_replicated_move
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue
from lxdnode.node.members.members import Members
from lxdnode.node.moves.recovery import MoveRecovery
from lxdnode.node.records.failover import DIVERGED, DIVERGENCES, HANDOVERS, LEASES, REPLICAS, TAKEOVERS, replicas_of
from lxdnode.node.records.instance_keys import FAILOVER, FAILOVER_STANDBY
from lxdnode.node.records.instances import (
    INSTANCES,
    SNAPSHOTS,
    STATUS,
    STOPPED,
    Expanded,
    expand,
    int_config,
    local_instances,
    profile_users,
)
from lxdnode.node.records.members import CLUSTERS, MEMBER_SETTINGS, MEMBERS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.records.storage import VOLUMES
from lxdnode.node.settings.keys import HEALING_RESTART_GRACE
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import original_of
from lxdnode.node.store.tables import View
from lxdnode.raft.fsm.watch import Change, Reset
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_FIRST_RETRY = 1.0
_REPLICATE = JobKind("replicate", INSTANCES.name)
_TAKE_OVER = JobKind("take over", INSTANCES.name)
_START = JobKind("start", INSTANCES.name)
_DELETE_REPLICA = JobKind("delete the replica of", INSTANCES.name)
_EXPIRE_REPLICA = JobKind("expire the cached replica of", INSTANCES.name)
_DELETE_PARENTS = JobKind("delete the parent copies of", INSTANCES.name)
_SET_ASIDE = JobKind("keep diverged data", DIVERGENCES.name)
_DELETE_DIVERGED = JobKind("delete diverged data", DIVERGED.name)
_SWEEP = JobKind("delete unused parent copies", "")
_SETTLE = JobKind("check the protection of", INSTANCES.name)
_SETTLE_TIME = 60.0
"""Seconds after a takeover, or a change of what is replicated, in which the lack of a replica is no finding."""
_AWAIT_REPLICA = JobKind("check the first replica of", INSTANCES.name)
_MAX_TAKEOVERS = 4
_SHUTDOWN_TIMEOUT = 60.0
"""Seconds for the last replication before the host shuts down."""
_KEYED_BY_INSTANCE = (INSTANCES.name, STATUS.name)
_MEMBERSHIP = (CLUSTERS.name, MEMBERS.name, MEMBER_SETTINGS.name)
_GLOBAL = (PROFILES.name, SETTINGS.name, *_MEMBERSHIP)
_OTHERS = (LEASES.name, HANDOVERS.name, TAKEOVERS.name, DIVERGENCES.name, DIVERGED.name)


class Failover:
    """Entry point to failover on this member. The leader's part is in `monitor`."""

    def __init__(
        self,
        node: Node,
        storage: Storage,
        instances: Lifecycle,
        reports: StatusWriter,
        lease: LeaseHolder,
        maas: Registration,
    ) -> None:
        self._node = node
        self._reports = reports
        self._instances = instances
        self._runner = instances.runner
        self.lease = lease
        self.replication = Replication(node, storage, instances.runner, reports)
        self.standby = Standby(node, storage)
        self.planned_moves = PlannedMoves(node, storage, self.replication)
        self.move_recovery = MoveRecovery(node, storage, instances, self.planned_moves)
        self.releases = Releases(node, storage, instances, self.replication, reports, lease)
        self.diverged = DivergedData(node, storage, instances.runner, self.replication)
        self.differences = Differences(node, storage, self.replication, self.standby.intake)
        self._takeovers = Takeovers(
            node,
            storage,
            instances,
            self.standby,
            self.diverged,
            self.differences,
            reports,
            lease,
            maas,
            self.move_recovery,
        )
        self._limiter = trio.CapacityLimiter(_MAX_TAKEOVERS)
        self._jobs: WorkQueue | None = None
        self._eligible: dict[str, object] = {}
        """This member's instances that can fail over, each with the facts whose change calls for a replication."""
        self._groups: dict[str, list[str]] = {}
        """The IDs of the instances with which each of those was last replicated, including its own."""
        self._requested: set[str] = set()
        """This member's instances that ask for failover. Membership concerns no others."""
        self._with_parents: set[str] = set()
        """The volumes of which this member may have parent copies."""
        self._volumes_of: dict[str, set[str]] = {}
        """By instance ID, its volumes of which this member may have a replica or parent copies."""

    async def run(self, raft: RaftNode) -> None:
        """Watch the database and start this member's failover and replication work, until cancelled."""
        tables = (SNAPSHOTS.name, VOLUMES.name, REPLICAS.name, *_KEYED_BY_INSTANCE, *_GLOBAL, *_OTHERS)
        async with trio.open_nursery() as nursery, raft.watch(*tables) as changes:
            jobs = WorkQueue(self._node.tasks, "failover")
            nursery.start_soon(jobs.run)
            self._jobs = jobs
            self._eligible = {}
            self.lease.on_fenced = self._on_fenced
            self.replication.begin_reports()
            try:
                jobs.request(_SWEEP, "", self._sweep)
                self._follow(jobs, None)
                view = self._node.store.view()
                for id in self._eligible:
                    instance = expand(view, id)
                    if db.unstarted_on(view, instance) or instance.status.stopped_for:
                        self._on_fenced(id)
                async for change in changes:
                    self._follow(jobs, None if isinstance(change, Reset) else change)
            finally:
                self._jobs = None

    def _follow(self, jobs: WorkQueue, change: Change | None) -> None:
        """Request the work that a change calls for. Without one, check everything."""
        view, member = self._node.store.view(), self._node.member
        tables = {table for table, _group, _name in change.keys} if change else {*_GLOBAL, *_OTHERS}
        before = set(self._eligible)
        instances, volumes = self._affected(view, change)
        for id in instances:
            with _logged_failure(id):
                volumes |= self._follow_instance(jobs, view, id)
        for id in volumes:
            with _logged_failure(id):
                self._follow_volume(jobs, view, id)
        if change is None or before != self._eligible.keys() or tables & {SETTINGS.name, CLUSTERS.name}:
            self.lease.update(frozenset(self._eligible))
        if tables & {LEASES.name, HANDOVERS.name}:
            assigned = [
                id for _key, lease in view.all(LEASES) for id in lease.targets if db.is_assigned(view, id, member)
            ]
            handed = (id for id, handover in view.all(HANDOVERS) if handover.target == member and not handover.error)
            assigned += [id for id in handed if view.get(INSTANCES, id)]
            for id in sorted(assigned, key=lambda id: -int_config(expand(view, id), groups.START_PRIORITY)):
                jobs.request(_TAKE_OVER, id, self._take_over)
        if TAKEOVERS.name in tables:
            for takeover in (takeover for _key, takeover in view.all(TAKEOVERS) if takeover.member == member):
                for id in (id for id in takeover.instances or takeover.volume_ids if not jobs.has(_TAKE_OVER, id)):
                    jobs.request(_TAKE_OVER, id, self._take_over)
        if DIVERGENCES.name in tables:
            for key, _divergence in view.all(DIVERGENCES, str(member)):
                jobs.request(_SET_ASIDE, key, self.diverged.set_aside)
        if DIVERGED.name in tables:
            for key in (key for key, left in view.all(DIVERGED, str(member)) if left.is_discarded or left.is_retired):
                jobs.request(_DELETE_DIVERGED, key, self.diverged.delete)
        if change and tables & {DIVERGENCES.name, DIVERGED.name}:
            self._node.diagnostics_due.set()
        elif change and LEASES.name in tables and any(lease.problems for _key, lease in view.all(LEASES)):
            self._node.diagnostics_due.set()  # An instance is down, and cannot fail over.

    def _affected(self, view: View, change: Change | None) -> tuple[set[str], set[str]]:
        """Return the IDs of the instances and of the volumes that a change may concern."""
        tables = {table for table, _group, _name in change.keys} if change else set(_GLOBAL)
        instances = set[str]()
        volumes = set[str]()
        if not tables.isdisjoint((*_MEMBERSHIP, DIVERGENCES.name)):
            instances |= {*self._eligible, *self._requested}
        if not tables.isdisjoint((*_MEMBERSHIP, DIVERGENCES.name, SETTINGS.name)):
            volumes |= {*self._with_parents, *view.state.groups(REPLICAS.name)}
        if change is None:
            return instances | local_instances(self._node.log).keys(), volumes
        for table, group, name in change.keys:
            if table in _KEYED_BY_INSTANCE:
                instances.add(name)
            elif table == SNAPSHOTS.name:
                instances.add(group)
            elif table in (REPLICAS.name, VOLUMES.name):
                volumes.add(group if table == REPLICAS.name else name)
            elif table == PROFILES.name and (users := set(profile_users(view, name))):
                instances |= users & {*local_instances(self._node.log), *self._volumes_of}
        return instances, volumes

    def _follow_instance(self, jobs: WorkQueue, view: View, id: str) -> set[str]:
        """Request the work on an instance, and return the IDs of the volumes that its change may concern."""
        instance = view.get(INSTANCES, id)
        volumes = self._volumes_of.pop(id, set())
        is_requested = (
            instance is not None
            and instance.member == self._node.member
            and failover_policy.is_requested(view, instance)
        )
        (self._requested.add if is_requested else self._requested.discard)(id)
        if is_requested and failover_policy.is_eligible(view, id):
            if self._eligible.get(id) != (facts := _facts(view, id, self._node.members)):
                self._eligible[id] = facts
                group = replica_db.replicated_together(view, expand(view, id))
                self._regroup(jobs, id, [other.id for other in group])
                volumes.update(replica_db.replicated_ids(view, [expand(view, id)]))
        elif self._eligible.pop(id, None) is not None:
            self._regroup(jobs, id, [])
        return volumes

    def _regroup(self, jobs: WorkQueue, id: str, group: list[str]) -> None:
        """Have an instance replicated with its new `group`, and the rest of its old one without it."""
        for other in dict.fromkeys([id, *self._groups.pop(id, ()), *group]):
            jobs.request(_REPLICATE, other, self._replicate)
            jobs.request(_AWAIT_REPLICA, other, self._end_settling, _SETTLE_TIME)
        self._groups |= dict.fromkeys(group, group)

    def _follow_volume(self, jobs: WorkQueue, view: View, id: str) -> None:
        """Have this member's replica and parent copies of a volume deleted when they are no longer useful."""
        member = self._node.member
        replicas = replicas_of(view, id)
        original = original_of(view, id)
        is_own = original is not None and original.member == member
        if not (is_own or member in replicas or id in self._with_parents):
            return
        users = replica_db.users_of(view, id)
        is_replicated = self._is_volume_replicated(id)
        is_arriving = member in replicas and any(user.record.phase == "moving" for user in users)
        has_parents = is_replicated or is_arriving or (is_own and bool(replicas))
        if not is_replicated and (has_parents or id in self._with_parents):
            jobs.request(_DELETE_PARENTS, id, self._delete_parents)
        (self._with_parents.add if has_parents else self._with_parents.discard)(id)
        if has_parents or member in replicas:
            for user in users:
                self._volumes_of.setdefault(user.id, set()).add(id)
        if replica_db.is_obsolete(view, id, member):
            jobs.request(_DELETE_REPLICA, id, self._dispose)
        if any(replica.state == "cached" for replica in replicas.values()):
            jobs.request(_EXPIRE_REPLICA, id, self.planned_moves.expire)

    def _on_fenced(self, id: str) -> None:
        """Start an instance unless a job already tries to. The lease repeats this call, which would end any backoff."""
        if self._jobs and not self._jobs.has(_START, id):
            self._request_start(id)

    def _request_start(self, id: str) -> None:
        if self._jobs:
            is_due = partial(self._jobs.has, _START)
            self._jobs.request(_START, id, partial(self._takeovers.start, is_due=is_due))

    async def receive(self, request: ReplicaRequest) -> None:
        """As the standby, update this member's replicas of a group of instances. Raises NodeError or DriverError."""
        await self._node.wait_until_ready()
        if request.transfer.move:
            await self.move_recovery.finish_departures(request.replicas)
        else:  # What an aborted move has brought here would count as an obstacle.
            await self.move_recovery.finish_moves(request.replicas)
        await self.standby.receive(request)

    async def _dispose(self, id: str) -> None:
        await self.move_recovery.finish_moves([id])  # A move's files may be in the way of the replica's orphans.
        await self.diverged.keep_parents(id)
        await self.standby.dispose(id)

    async def _delete_parents(self, id: str) -> float | None:
        is_done = self._is_volume_replicated(id) or await self.replication.delete_parents(id)
        return None if is_done else _FIRST_RETRY

    async def _take_over(self, id: str) -> None:
        """Take over an instance, or finish the takeover that has the instance or volume with this ID."""
        if self._jobs:
            self._jobs.request(_SETTLE, id, self._end_settling, _SETTLE_TIME)
        view = self._node.store.view()
        group = groups.of(view, expand(view, id)) if view.get(INSTANCES, id) else []
        await self.move_recovery.finish_departures(replica_db.volume_ids(view, group))
        async with self._limiter:
            await self._takeovers.commit(id)
            taken = await self._takeovers.finish(id)
        for instance in taken:  # A job that is still running may have found the instance not yet taken over.
            self._request_start(instance)

    def _is_volume_replicated(self, id: str) -> bool:
        view = self._node.store.view()
        users = (user for user in replica_db.users_of(view, id) if self._is_replicated(user.id))
        return any(id in replica_db.replicated_ids(view, [user]) for user in users)

    def _is_replicated(self, id: str) -> bool:
        view = self._node.store.view()
        return (
            id in self._eligible
            and failover_policy.is_eligible(view, id)
            and failover_policy.needs_replica(view, expand(view, id))
        )

    async def _replicate(self, id: str) -> float | None:
        view = self._node.store.view()
        group = replica_db.replicated_together(view, expand(view, id)) if self._is_replicated(id) else []
        if not group or group[0].id != id:  # The job of the group's first instance replicates all of them.
            self.replication.forget_progress(id)
            return None
        started = trio.current_time()
        if has_replicated_move(self._node.local_state, id) or not await self._refresh(group):
            return _FIRST_RETRY
        return max(freshness.next_due(started, status.interval(group)) - trio.current_time(), _FIRST_RETRY)

    async def _refresh(self, group: list[Expanded]) -> bool:
        """Bring the replicas of a group up to date. Return False if that has to wait for a moment."""
        id = group[0].id
        if db.awaits_other_starts(self._node.store.view(), id, time.time()):
            return False
        for instance in group:
            if pool := failover_policy.failed_pool(instance, self._node.members, self._node.member):  # It may hang.
                raise NodeError(f'Cannot replicate the instance, because storage pool "{pool}" has failed')
        if self.lease.is_handing_over(id):  # The release replicates, and the target must get exactly that replica.
            return False
        if all(
            instance.record.phase == "created" for instance in group
        ):  # Otherwise the end of a move calls for the next one.
            for volume in replica_db.replicated_ids(self._node.store.view(), group):
                await self.diverged.keep_parents(volume)  # On btrfs, doing so later would replace newer parents.
            try:
                await self.replication.refresh(id)
            except Interrupted:
                return False
        return True

    async def _sweep(self, _id: str) -> None:
        for id in await self.replication.volumes_with_parents():
            if self._jobs:
                self._jobs.request(_DELETE_PARENTS, id, self._delete_parents)

    def check_replicated(self, id: str) -> None:
        """Raise Invalid unless an instance is replicated to a standby."""
        view = self._node.store.view()
        if not (failover_policy.is_eligible(view, id) and failover_policy.needs_replica(view, expand(view, id))):
            raise Invalid(
                f"The instance has no replica. Only instances with {FAILOVER}=true on a btrfs or ZFS pool are "
                "replicated"
            )

    async def replicate(self, id: str) -> None:
        """Update the replica of one of this member's instances now. Raises NodeError or DriverError."""
        await self._node.wait_until_ready()
        await self.replication.replicate(id)

    def errors(self, id: str) -> list[str]:
        """Describe the failover and replication jobs of an instance that keep failing on this member."""
        errors = self._jobs.errors if self._jobs else {}
        return [f"failed to {job.action} the instance: {error}" for job, error in errors.items() if job.id == id]

    def failing(self) -> set[str]:
        """Return the IDs of the instances whose failover or replication jobs keep failing on this member.

        Waiting for another member does not count as a failure.
        """
        lasting = self._node.tasks.statuses["failover"].errors
        return {job.id for job in self._jobs.errors if job in lasting} if self._jobs else set()

    def is_settling(self, id: str) -> bool:
        """Return whether an instance has failed over so recently that it is not expected to have a new replica yet."""
        return self._jobs is not None and self._jobs.has(_SETTLE, id)

    def awaits_replica(self, id: str) -> bool:
        """Return whether it is normal that an instance has no complete replica yet.

        That is so if the instance or its group has only just been protected or changed, and nothing has failed.
        """
        return self._jobs is not None and self._jobs.has(_AWAIT_REPLICA, id) and not self.errors(id)

    async def _end_settling(self, _id: str) -> None:
        self._node.diagnostics_due.set()

    @property
    def has_protected_instances(self) -> bool:
        """Whether this member has protected instances, which other members will need to fetch during `shut_down`."""
        return bool(self._eligible)

    def _with_newer_data(self) -> set[str]:
        """Return the IDs of the protected instances that have a replica, and whose pools are worth waiting for."""
        node = self._node
        view = node.store.view()
        own = (expand(view, id) for id in self.lease.listed() if not db.handover_obstacle(view, id, node.member))
        replicated = (instance for instance in own if failover_policy.needs_replica(view, instance))
        return {
            instance.id
            for instance in replicated
            if not failover_policy.failed_pool(instance, node.members, node.member)
        }

    async def prepare_restart(self) -> None:
        """Prepare the protected instances for a restart of the daemon.

        They keep running until the next daemon process starts, and do not fail over to older data in the meantime.
        """
        await self.lease.announce_stop(self._with_newer_data(), self._node.settings.number(HEALING_RESTART_GRACE))

    async def disown(self) -> list[str]:
        """After the cluster has excluded this member, keep its protected instances from starting.

        They may have failed over, and be running elsewhere.

        Returns:
            The IDs of these instances, for `db.keep_stopped`.
        """
        view = self._node.store.view()
        local = local_instances(self._node.log)
        ids = [id for id in local if id in self.lease.listed() or failover_policy.is_protected(view, id)]
        ids = [id for id in ids if self._runner.state(id) == STOPPED]
        for id in ids:
            self.lease.forget(id)
            logger.warning("instance may have failed over, and will not start by itself", instance=local[id].name)
            if self._runner.discovered.is_set():  # A queued report may say that it should run.
                await self._reports.report(id, STOPPED)
        return ids

    async def shut_down(self, stop_all: Callable[[Callable[[str], None]], Awaitable[None]]) -> None:
        """Stop this member's instances for a host shutdown, and fail over the protected ones.

        Each protected instance is replicated and fails over as soon as it has stopped. The fence process is stopped
        last.

        Args:
            stop_all: Stops this member's instances, and calls its argument with the ID of each.
        """
        if self._with_newer_data():  # In case the quorum or the power is gone before their last replication.
            await self.lease.announce_stop(self._with_newer_data())
        final_replicas: dict[str, float] = {}
        remaining = set(self._eligible)
        running = set(filter(self._runner.live, remaining))
        async with trio.open_nursery() as nursery:

            def on_stopped(id: str) -> None:
                running.discard(id)
                view = self._node.store.view()
                if id not in remaining or view.get(INSTANCES, id) is None:
                    return
                group = [instance.id for instance in replica_db.replicated_together(view, expand(view, id))]
                if running.isdisjoint(group):
                    remaining.difference_update(group)
                    nursery.start_soon(self._leave, id, group, final_replicas)

            await stop_all(on_stopped)
            running.clear()
            for id in list(remaining):
                on_stopped(id)
        if self.lease.listed():
            final_replicas = {id: at for id, at in final_replicas.items() if not self._runner.live(id)}
            await self.lease.announce_stop(self._with_newer_data() - final_replicas.keys(), 0, final_replicas)
        if self._runner.discovered.is_set() and not any(self._runner.live(id) for id in self.lease.fence.registered()):
            self.lease.stop()

    async def _leave(self, id: str, group: list[str], final_replicas: dict[str, float]) -> None:
        """Replicate an instance's stopped group, add the result to `final_replicas`, and hand it over if possible."""
        try:
            if self._is_replicated(id):
                with trio.fail_after(_SHUTDOWN_TIMEOUT):
                    for instance_id in group:
                        if failure := await self._instances.pool_failure(instance_id):
                            raise NodeError(failure)
                    final_replicas.update(dict.fromkeys(group, await self.replication.replicate(id)))
            await handover.leave(self._node, id)
        except (NodeError, DriverError, OSError, trio.TooSlowError) as error:
            reason = "Its last replication took too long" if isinstance(error, trio.TooSlowError) else str(error)
            logger.warning(
                "failed to move a protected instance to another member at shutdown",
                instance=self._reports.name(id),
                reason=reason,
            )


@contextmanager
def _logged_failure(id: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The records of one instance or volume must not crash the daemon at every start.
        logger.error("failed to check the failover of an instance or volume", id=id, exc_info=error)


def _facts(view: View, id: str, members: Members) -> object:
    """Return what makes an instance's replica incomplete or misplaced when it changes, and whether it is stopped."""
    instance = expand(view, id)
    volumes = [replica_db.parts_of(view, volume) for volume in replica_db.replicated_ids(view, [instance])]
    settings = (instance.config.get(FAILOVER_STANDBY), status.interval([instance]))
    standbys = replica_db.standby_obstacles(view, instance, members)
    group = [grouped.id for grouped in replica_db.replicated_together(view, instance)]
    return volumes, group, settings, standbys, instance.record.phase, instance.status.state == STOPPED
