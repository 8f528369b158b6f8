"""Evacuate this member, and restore it (doc/maintenance.md).

An evacuation stores no plan. What remains to be done follows from the records of the instances: where they
are, where they came from, and whether they are waiting to be started. Running it again therefore finishes it.

That an instance must be started again is committed before its shutdown. Rejected: `volatile.last_state.power` alone,
which a guest resets if it finishes its shutdown under the next daemon. Rejected: resuming at daemon start, which would
move instances with nobody watching.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.evacuation import db, plan, policy
from lxdnode.node.evacuation.steps import EvacuationSteps, Relocation, Resumption
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.instances import groups
from lxdnode.node.instances.failover_policy import is_protected
from lxdnode.node.instances.placement import placement
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.members.db import members, name_of
from lxdnode.node.members.members import REACHABLE_WITHIN
from lxdnode.node.moves import volumes
from lxdnode.node.networks.external import moves as address_moves
from lxdnode.node.operations import cancellation
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.instances import INSTANCES, STATUS, STOPPED, Expanded, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_FINISH_MOVE = JobKind("start the moved", INSTANCES.name)
_START_ARRIVAL = JobKind("start the received", INSTANCES.name)
_LOCK = "evacuation"
_STALL = 8.0
"""Seconds for which a member may be silent before a step that needs it fails."""
_RECHECK_INTERVAL = 0.1
"""Heartbeats cause no event."""
_SETTLE_TIMEOUT = 60.0
"""Seconds to wait for the creation, deletion or move of an instance that is in progress."""


@dataclass(frozen=True)
class Job:
    """One run of an evacuation or restore.

    Attributes:
        report: Receives progress messages.
        mode: Overrides `cluster.evacuate` unless it is "".
        on_stopped: Receives each instance that an evacuation leaves stopped, and the reason.
        moved: IDs of the instances whose move has been attempted. A group is not restarted for each of them.
    """

    requestor: str
    report: Callable[[str], None]
    mode: str = ""
    on_stopped: Callable[[Expanded, str], None] = lambda _instance, _reason: None
    moved: set[str] = field(default_factory=set)


class Evacuations:
    """Evacuates and restores this member."""

    def __init__(self, node: Node, steps: EvacuationSteps) -> None:
        self._node = node
        self.steps = steps
        self._unstarted: set[str] = set()
        """The instances that `finish_move` has yet to start."""

    async def evacuate(self, job: Job) -> None:
        """Mark this member as evacuated, and move or stop its instances in `boot.stop.priority` order.

        Raises:
            NodeError: Some instances failed, or were stopped although their mode did not ask for that. The others
                have been handled, and the member stays evacuated, as it does after a cancellation.
        """
        member = self._node.member

        def is_due(instance: Expanded) -> bool:
            return member in (instance.record.member, instance.status.stopped_for)

        await self._run(job, "evacuate", is_due, groups.STOP_PRIORITY, self._evacuate_instance)

    async def restore(self, job: Job) -> None:
        """Put this member back into service, and bring back its instances in `boot.autostart.priority` order.

        Raises:
            NodeError: Some instances failed. The others have been handled, and the member is in service.
        """
        member = self._node.member

        def is_due(instance: Expanded) -> bool:
            related = (instance.record.member, instance.status.stopped_for, db.origin_of(instance))
            return job.mode != policy.SKIP and member in related

        await self._run(job, "restore", is_due, groups.START_PRIORITY, self._restore_instance)

    async def move_with_restart(
        self,
        job: Job,
        id: str,
        target: int,
        name: str,
        *,
        stateful: bool = False,
        others: Sequence[str] = (),
        namesakes: Sequence[str] = (),
    ) -> None:
        """Stop an instance of this member, move it to the member `target`, and start it there under `name`.

        Args:
            stateful: Keep the running state of a virtual machine for which `policy.moves_saved_state` holds.
            others: IDs of the other instances of its group, which move with it.
            namesakes: IDs of the target's own volumes that the instances may use there (see `volumes.namesakes`).

        Raises:
            NodeError: The move or the start failed. The instance runs here again, unless the message says otherwise.
        """
        ids = [id, *others]
        former = self._get(id).name
        former_volumes = self._local_volumes(ids)
        await self._relocate(job, ids, target, policy.LIVE_MIGRATE if stateful else policy.MIGRATE, namesakes, name)
        await self._start_or_return(job, ids, self._node.member, former_volumes, former)

    def interrupted_moves(self, leaving: Collection[str]) -> list[str]:
        """Return the IDs of the instances that were stopped for a move, which a restart of the daemon interrupted.

        Args:
            leaving: IDs of the instances that the previous daemon process was sending.
        """
        stopped = (self._get(id) for id, status in self._node.store.view().all(STATUS) if status.stopped_for)
        self._unstarted = {
            instance.id for instance in stopped if self._awaits_restart(instance, was_leaving=instance.id in leaving)
        }
        return sorted(self._unstarted)

    def _awaits_restart(self, instance: Expanded, *, was_leaving: bool) -> bool:
        view = self._node.store.view()
        member = self._node.member
        is_local = instance.record.member == member
        is_own = instance.status.stopped_for == member
        if settings_of(view, member).evacuated:  # Its other instances are stopped on purpose.
            return was_leaving or (is_own and not is_local and bool(db.origin_of(instance)))
        is_left_to_failover = is_local and is_protected(view, instance.id)
        return (was_leaving or is_own) and not is_left_to_failover

    def finish_move(self, id: str) -> None:
        """Start an instance that was stopped for a move which a daemon restart has interrupted.

        The start happens in the background, on whichever member has the instance now.
        """
        self._node.jobs.request(_FINISH_MOVE, id, self._finish_move)

    async def _finish_move(self, id: str) -> None:
        job = Job(f"member:{self._node.member}", lambda _text: None)
        with suppress(NotFound):
            async with self._turn(id):
                group = groups.of(self._node.store.view(), self._get(id))
                due = [
                    instance.id for instance in group if instance.id in self._unstarted and instance.status.stopped_for
                ]
                await self._restart(job, due)
        self._unstarted.discard(id)

    def watch_arrival(self, id: str) -> None:
        """Start an instance that has moved here, should the member that has stopped it fail before it asks for that."""
        self._node.jobs.request(_START_ARRIVAL, id, self._start_arrival, _STALL)

    async def _start_arrival(self, id: str) -> float | None:
        """Return the seconds until the next check, because heartbeats cause no event, or None if nothing is due."""
        with suppress(NotFound):
            if not self._awaits_other_member(instance := self._get(id)):
                return None
            with suppress(Unavailable):
                await self._check_reachable(instance.status.stopped_for)
                return _STALL
            async with self._turn(id):
                group = groups.of(self._node.store.view(), self._get(id))
                due = [instance.id for instance in group if self._awaits_other_member(instance)]
                if not self._node.shutdown.is_set():
                    await self._start(Job(f"member:{self._node.member}", lambda _text: None), due)
        return None

    def _awaits_other_member(self, instance: Expanded) -> bool:
        """Return whether another member has stopped a local instance for a move, and has yet to start it."""
        view = self._node.store.view()
        member = self._node.member
        other = instance.status.stopped_for
        is_settled_here = (instance.record.member, instance.record.phase) == (member, "created")
        # An evacuation that leaves an instance stopped records no origin. An administrator may have moved it since.
        is_left_stopped = settings_of(view, other).evacuated and not db.origin_of(instance)
        is_due = other not in (0, member) and not is_left_stopped
        return is_due and is_settled_here and not settings_of(view, member).evacuated

    async def _restart(self, job: Job, ids: Sequence[str]) -> None:
        for id in ids:
            await self._wait_until_settled(id)
            if self._get(id).record.member == self._node.member:
                await self.steps.finish_stop(id, job.requestor)
        if not self._node.shutdown.is_set():  # Otherwise the next daemon process starts them.
            await self._start(job, ids)

    def _turn(self, id: str) -> AbstractAsyncContextManager[None]:
        """Keep `finish_move` and an evacuation or restore from working on one group at the same time."""
        oldest = groups.of(self._node.store.view(), self._get(id))[0]
        return self._node.locks.hold_briefly(f"{_LOCK}:{oldest.id}")

    async def _run(
        self,
        job: Job,
        action: str,
        is_due: Callable[[Expanded], bool],
        priority: str,
        handle: Callable[[Job, Expanded], Awaitable[None]],
    ) -> None:
        await self._node.wait_until_ready()
        member, name = self._node.member, self._name(self._node.member)
        if holder := self._node.locks.held.get(_LOCK):
            raise NodeError(f'Cannot {action} member {name}: its "{holder}" operation is still running')
        async with self._node.locks.hold_named(_LOCK, action):
            request = f"{action} member {name}"
            await self._transact(job, request, lambda tx: db.set_evacuated(tx, member, action == "evacuate"))
            seen, failures = set[str](), []
            # An instance that was already on its way to this member shows up in a later round.
            while due := [instance for instance in self._instances(seen) if is_due(instance)]:
                seen.update(instance.id for instance in due)
                for instance in (
                    candidate for candidate in groups.in_order(due, priority) if candidate.id not in job.moved
                ):
                    if failure := await self._attempt(job, instance, is_due, handle):
                        failures.append(f"\n - {_label(instance)}: {failure}")
            subject = "instances" if failures else "addresses"
            if action == "evacuate" and (failure := await self._wait_for_addresses()):
                failures.append(f"\n - {failure}")
            if failures:
                command = shell_command("lxd-node cluster " + action, name)
                raise NodeError(
                    f'Failed to {action} some {subject} of member {name}. Fix the causes, and run "{command}" '
                    f"again:{''.join(failures)}"
                )
            await self._transact(
                job, request, lambda tx: db.announce_completion(tx, member, f"cluster-member-{action}d")
            )

    async def _wait_for_addresses(self) -> str:
        """Wait until this member's external addresses have left, and return why some have not, or ""."""
        try:
            await address_moves.wait_until_left(self._node, self._node.member)
        except NodeError as error:
            return str(error)
        return ""

    def _instances(self, excluded: set[str]) -> list[Expanded]:
        view = self._node.store.view()
        return [expand(view, id) for id in view.raw_records(INSTANCES.name, "") if id not in excluded]

    async def _attempt(
        self,
        job: Job,
        instance: Expanded,
        is_due: Callable[[Expanded], bool],
        handle: Callable[[Job, Expanded], Awaitable[None]],
    ) -> str:
        """Handle one instance once it is idle, and return why that failed, or "" if it succeeded."""
        id = instance.id
        try:
            with cancellation.step():
                with cancellation.interruptible():
                    await self._wait_until_settled(id)
                async with self._turn(id):
                    if is_due(instance := self._get(id)):
                        await handle(job, instance)
        except cancellation.OperationCancelled:
            raise
        except (NodeError, DriverError, OSError) as error:
            if self._node.store.view().get(INSTANCES, id) is not None:  # Otherwise a client has deleted it.
                logger.warning("failed to evacuate or restore", instance=instance.qualified_name, error=str(error))
                return str(error)
        return ""

    async def _wait_until_settled(self, id: str) -> None:
        with trio.move_on_after(_SETTLE_TIMEOUT):
            async with self._node.log.watch(INSTANCES.name) as changes:
                while (instance := self._get(id).record).phase != "created":
                    await self._check_reachable(instance.member)
                    await anext(changes)
            return
        raise NodeError("The instance is still being created, moved or deleted")

    async def _evacuate_instance(self, job: Job, instance: Expanded) -> None:
        id = instance.id
        member = self._node.member
        view = self._node.store.view()
        if instance.record.member != member:
            group = [instance, *volumes.must_move_with(view, instance, member)]
            ids = [instance.id for instance in group]
            job.moved.update(ids)
            # The interrupted run did not record which volumes it left here, so a return follows the rules of any move.
            can_return = member not in volumes.obstacles(view, group)
            await self._start_or_return(
                job, ids, member, volumes.namesake_ids(view, group, member) if can_return else []
            )
            return
        decision = plan.decide(view, self._node, instance, job.mode)
        if decision.mode == plan.FAIL:
            if instance.status.stopped_for:
                await self.steps.start(id, job.requestor)
            raise NodeError(decision.reason)
        if not decision.target:
            await self._stop(job, instance, decision)
            return
        ids = [id, *decision.others]
        job.moved.update(ids)
        namesakes = volumes.namesake_ids(view, map(self._get, ids), decision.target)
        former_volumes = self._local_volumes(ids)
        for grouped in map(self._get, ids):
            job.report(f'Migrating {_label(grouped)} to "{self._name(decision.target)}"')
            # An instance that is here because another member was evacuated still returns to that member.
            if db.origin_of(grouped) not in (other.number for other in members(view)):
                await self._set_origin(job, grouped, member)
        try:
            await self._relocate(job, ids, decision.target, decision.mode, namesakes)
        except cancellation.OperationCancelled:
            raise
        except NodeError:
            if not settings_of(self._node.store.view(), decision.target).evacuated:
                raise
            await self._evacuate_instance(job, self._get(id))  # The target's own evacuation has begun meanwhile.
        else:
            await self._start_or_return(job, ids, member, former_volumes)

    async def _stop(self, job: Job, instance: Expanded, decision: plan.Decision) -> None:
        """Stop an instance. Raise NodeError unless that is what was asked for, because `lxc` shows only errors."""
        job.report(f"Stopping {_label(instance)}")
        self._unstarted.discard(instance.id)
        await self.steps.stop(instance.id, job.requestor, decision.mode)
        status = self._get(instance.id).status
        if not status.stopped_for:
            return
        job.on_stopped(instance, decision.reason)
        if policy.requested_mode(instance, job.mode) == policy.AUTO:
            raise NodeError(
                f"The instance was not moved, and is stopped until the member is restored. {decision.reason}. To "
                "accept the stop, set cluster.evacuate=stop"
            )
        if decision.mode == policy.STATEFUL_STOP and instance.status.state != STOPPED and not status.stateful:
            if instance.type == VIRTUAL_MACHINE:
                raise NodeError(
                    "The instance was shut down, because its running state could not be saved. See the daemon's log"
                )
            raise NodeError(
                "The instance was shut down, because CRIU is missing or cannot checkpoint it. See the daemon's log"
            )

    async def _restore_instance(self, job: Job, instance: Expanded) -> None:
        member = self._node.member
        view = self._node.store.view()
        needs_all = policy.requested_mode(instance, job.mode) == policy.AUTO
        group = [instance]
        if instance.record.member != member and db.origin_of(instance) == member:
            group += volumes.must_move_with(view, instance, member, needs_all=needs_all)
            job.moved.update(instance.id for instance in group)
            await self._bring_back(job, group, needs_all=needs_all)
        else:
            await self._start(job, [instance.id])
        for returning in (instance for instance in group if db.origin_of(instance) == member):
            await self._set_origin(job, returning, 0)

    async def _bring_back(self, job: Job, group: list[Expanded], *, needs_all: bool) -> None:
        member = self._node.member
        view = self._node.store.view()
        ids = [instance.id for instance in group]
        source = group[0].record.member
        mode = policy.move_mode(view, group[0], job.mode) if len(group) == 1 else policy.MIGRATE
        for grouped in group:
            job.report(f'Migrating {_label(grouped)} from "{self._name(source)}"')
            workload = volumes.workload(view, grouped, is_live=mode == policy.LIVE_MIGRATE)
            placement.resolve_target(view, self._node, workload, self._name(member))
        volumes.carried_by_all(view, group, member, needs_all=needs_all)
        former_volumes = self._local_volumes(ids)
        relocate = partial(self._relocate, job, ids, member, mode, volumes.namesake_ids(view, group, member))
        try:
            await run_until(relocate, partial(self._abort_if_cancelled, job, ids[0], source))
        except Unavailable:
            if self._get(ids[0]).record.member != member:  # Otherwise only the source's response is lost.
                raise
        await self._start_or_return(job, ids, source, former_volumes)

    async def _abort_if_cancelled(self, job: Job, id: str, source: int) -> None:
        """Once a client cancels, roll back a move that the member `source` carries out. This never returns."""
        with suppress(cancellation.OperationCancelled), cancellation.interruptible():
            await trio.sleep_forever()
        with suppress(NodeError):  # The move then runs to its end.
            await self._node.log.wait_until(lambda: db.is_copying(self._node.store.view(), id))
            await self._transact(job, "cancel the move of an instance", lambda tx: db.abort_copy(tx, id, source))
        await trio.sleep_forever()

    async def _start_or_return(
        self, job: Job, ids: list[str], source: int, former_volumes: Sequence[str], former_name: str = ""
    ) -> None:
        """Start instances that have been moved. If one cannot start there, move all back to `source` and start them.

        Args:
            former_volumes: IDs of the volumes that the instances used on `source`. Some may have stayed there.
        """
        ids = [id for id in ids if self._node.store.view().get(INSTANCES, id)] or ids
        target = self._get(ids[0]).record.member
        try:
            await self._start(job, ids)
        except Unavailable as error:
            self._unstarted.update(ids)
            for id in ids:
                self.finish_move(id)
            raise Unavailable(
                f"{error}. The instance has moved, but is not running. It starts when its new member is back, or when "
                "it fails over"
            ) from None
        except (NodeError, DriverError) as error:
            await self._node.store.confirm()
            if self._get(ids[0]).record.member != target:  # Another request has moved it on, and that must stand.
                await self._start(job, ids)
                return
            subject = "It" if len(ids) == 1 else f"The group of {groups.names(map(self._get, ids))}"
            failure = f"{subject} does not start on {self._name(target)}: {error}"
            # A disk may have been added meanwhile, for a volume on `source`. That can be why the start has failed.
            view = self._node.store.view()
            lacking = (disk for id in ids for disk in disks.of_instance(view, self._get(id)) if not disk.volume)
            planned = [*former_volumes, *(disk.namesakes[source] for disk in lacking if source in disk.namesakes)]
            try:
                with cancellation.shielded():
                    await self._relocate(job, ids, source, policy.MIGRATE, planned, former_name)
            except (NodeError, DriverError) as second:
                raise NodeError(f"{failure}. Moving back to {self._name(source)} failed too: {second}") from None
            try:
                await self._start(job, ids)
            except (NodeError, DriverError) as second:
                raise NodeError(
                    f"{failure}. It is back on {self._name(source)}, but does not start there either: {second}"
                ) from None
            raise NodeError(f"{failure}. It is running on {self._name(source)} again") from None

    async def _relocate(
        self, job: Job, ids: list[str], target: int, mode: str, namesakes: Sequence[str], name: str = ""
    ) -> None:
        id, *others = ids
        await self._check_reachable(target)
        new_name = "" if name == self._get(id).name else name
        requestor = lifecycle_events.requestor_of(job.requestor)
        request = Relocation(self._node.member, target, mode, requestor, new_name, others, list(namesakes))
        await self._on_owner(id, "relocate", request, partial(self.steps.relocate, id, request, job.requestor))

    async def _start(self, job: Job, ids: Sequence[str]) -> None:
        view = self._node.store.view()
        existing = (expand(view, id) for id in ids if view.get(INSTANCES, id))  # A client may have deleted one.
        await groups.start_in_order(existing, partial(self._start_one, job))

    async def _start_one(self, job: Job, id: str) -> bool:
        if self._node.store.view().get(INSTANCES, id) is None:
            return False
        instance = self._get(id)
        if not (instance.status.stopped_for or (instance.status.state == STOPPED and policy.should_run(instance))):
            return False
        job.report(f"Starting {_label(instance)}")
        request = Resumption(lifecycle_events.requestor_of(job.requestor))
        await self._on_owner(id, "resume", request, partial(self.steps.start, id, job.requestor))
        return True

    async def _on_owner(self, id: str, step: str, body: object, local: Callable[[], Awaitable[object]]) -> None:
        """Run a step on the member that has an instance: call `local`, or send `body` to that member.

        Raises:
            Unavailable: That member is or goes offline.
        """
        owner, peers = self._get(id).record.member, self._node.peers
        if owner == self._node.member:
            await local()
            return
        await self._check_reachable(owner)
        request = partial(peers.request, owner, "POST", f"/internal/containers/{id}/{step}", body)
        try:
            response = await run_until(request, partial(peers.wait_offline, owner))
        except ConnectionBroken:
            response = None
        except NodeError as error:
            raise Unavailable(f"Lost contact with member {self._name(owner)}: {error}") from None
        if response is None:
            raise Unavailable(f"Lost contact with member {self._name(owner)}")
        await self._node.store.catch_up()
        response.metadata()

    async def _check_reachable(self, member: int) -> None:
        """Raise Unavailable if a member is silent for longer than a stall, such as the writes of a move can cause."""
        while member != self._node.member and member not in self._node.members.reachable():
            if not REACHABLE_WITHIN <= self._node.log.liveness().get(member, _STALL) < _STALL:
                raise Unavailable(f"Member {self._name(member)} is unreachable")
            await trio.sleep(_RECHECK_INTERVAL)

    async def _set_origin(self, job: Job, instance: Expanded, member: int) -> None:
        request = f"{'evacuate' if member else 'restore'} instance {instance.qualified_name}"
        await self._transact(job, request, lambda tx: db.set_origin(tx, instance.id, member))

    async def _transact(self, job: Job, request: str, func: Callable[[Tx], None]) -> None:
        await self._node.store.transact(func, requestor=job.requestor, request=request)

    def _get(self, id: str) -> Expanded:
        return expand(self._node.store.view(), id)

    def _local_volumes(self, ids: Sequence[str]) -> list[str]:
        view = self._node.store.view()
        return [disk.volume for id in ids for disk in disks.local(view, expand(view, id))]

    def _name(self, member: int) -> str:
        return name_of(self._node.store.view(), member)


def _label(instance: Expanded) -> str:
    return f'"{instance.name}" in project "{instance.project}"'
