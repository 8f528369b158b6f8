"""Write the state of this member's instances to the database.

Without quorum, a status report is saved locally, merged with later reports and committed when quorum returns. Reports
for one instance are committed in order.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TypeVar

import msgspec
import structlog
import trio

from lxdnode.drivers.linux.idmap import IdMap, encode
from lxdnode.node.auth.identity import current_requestor
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.config import volatile
from lxdnode.node.instances.driver.handle import InstancePaths
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.instances import FAILURES, INSTANCES, READY_KEY, STOPPED, Expanded, Failure, expand
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_REPORT = JobKind("record the state of", INSTANCES.name, first_retry=2.0)
_REPORT_EXIT = JobKind("record the exit of", INSTANCES.name)
_MAX_EVENTS = 100
"""Maximum number of events in a pending report, which must fit in one transaction. The newest are kept."""
_POWER, _READY = "last_state__power", "last_state__ready"
_ACTION_BY_EVENT = {
    "instance-started": "start",
    "instance-stopped": "stop",
    "instance-shutdown": "shut down",
    "instance-restarted": "restart",
    "instance-paused": "freeze",
    "instance-resumed": "unfreeze",
}
"""Action name to record in the history for each lifecycle event."""


class StatusReport(msgspec.Struct, frozen=True):
    """An instance status update: the latest state, the lifecycle events that led to it, and changed volatile keys."""

    state: str
    events: list[str] = []
    used_at: float | None = None
    changed: dict[str, str | None] = {}
    stateful: bool | None = None
    host_names: dict[str, str] | None = None
    failure: Failure | msgspec.UnsetType | None = msgspec.UNSET
    needs: tuple[str, ...] | None = None

    def merged_with(
        self, state: str, event: str, used_at: float | None, changed: Mapping[str, str | None], stateful: bool | None
    ) -> "StatusReport":
        """Return this report merged with a later state change."""
        return StatusReport(
            state,
            [*self.events, event][-_MAX_EVENTS:] if event else self.events,
            self.used_at if used_at is None else used_at,
            {**self.changed, **changed},
            stateful,
            self.host_names,
            self.failure,
            self.needs,
        )

    def describe(self, name: str) -> str:
        """Describe this state change for the history.

        Returns:
            The action of the last lifecycle event, or "container NAME is STATE" if the change was not requested.
        """
        is_unrequested = self.events[-1:] == ["instance-shutdown"] and not current_requestor.get()
        if self.events and self.events[-1] in _ACTION_BY_EVENT and not is_unrequested:
            return f"{_ACTION_BY_EVENT[self.events[-1]]} instance {name}"
        return f"instance {name} is {self.state.lower()}"

    def write(self, tx: Tx, id: str) -> None:
        """Write this report in a transaction.

        Raises:
            NotFound: The instance no longer exists.
        """
        for event in self.events or [""]:
            instance_db.transition(
                tx,
                id,
                self.state,
                event,
                used_at=self.used_at,
                stateful=self.stateful,
                host_names=self.host_names,
                needs=self.needs,
                **self.changed,
            )
        if self.failure is not msgspec.UNSET:
            instance_db.set_failure(tx, id, self.failure)


UNREPORTED = StateKind("unreported", StatusReport)
"""Kind of the local state files that hold pending status reports, keyed by instance ID."""


class StatusWriter:
    """Commits instance status reports, and queues them while there is no quorum.

    Args:
        state: Returns an instance's actual state, given its ID.
    """

    def __init__(self, node: Node, state: Callable[[str], str]) -> None:
        self._node = node
        self._state = state
        self._pending = dict(node.local_state.all(UNREPORTED))
        self._is_resumed = False

    def resume(self, stopped: Iterable[str]) -> None:
        """Write to the database the status changes that a previous daemon process could not commit.

        Call this once the running instances are known.

        Args:
            stopped: IDs of the instances that stopped while the daemon was down.
        """
        self._is_resumed = True
        for id in self._pending:
            self._node.jobs.request(_REPORT, id, self.commit_pending, _REPORT.first_retry)
        # Check every instance: its start may be missing from the database too.
        for id, instance in self._node.store.view().all(INSTANCES):
            if (
                instance.member == self._node.member
                and self._state(id) == STOPPED
                and self._paths(id).is_autostart_blocked
            ):
                known = self._pending.get(id) or StatusReport(STOPPED)
                self._retry_later(id, known.merged_with(STOPPED, "", None, {_POWER: "STOPPED"}, known.stateful))
        for id in stopped:
            if id not in self._pending:
                self._node.jobs.request(_REPORT_EXIT, id, self.report_exited)

    async def report_exited(self, id: str) -> None:
        """Record an instance as stopped, unless it is running again.

        `volatile.last_state.power` is left unchanged, so the instance is still autostarted.
        """
        async with self._node.locks.hold_named(f"report:{id}", "report"):
            if self._state(id) != STOPPED:
                return
            try:
                await self._commit(id, StatusReport(STOPPED))
            except NodeError as error:
                logger.warning("failed to record instance state, will retry", instance=self.name(id), reason=str(error))
                await self.enqueue(id, StatusReport(STOPPED))

    def name(self, id: str) -> str:
        """Return an instance's qualified name, or its ID if it no longer exists."""
        record = self._node.store.view().get(INSTANCES, id)
        return record.qualified_name if record else id

    async def transact(self, request: str, rule: Callable[[Tx], T], *, pure: bool = False) -> T:
        """Commit a transaction on behalf of the current requestor, or of this member if there is none."""
        requestor = current_requestor.get() or f"member:{self._node.member}"
        return await self._node.store.transact(rule, requestor=requestor, request=request, pure=pure)

    async def report(
        self,
        id: str,
        state: str,
        event: str = "",
        *,
        started: bool = False,
        idmap: IdMap | None = None,
        power: str = "",
        stateful: bool = False,
        host_names: dict[str, str] | None = None,
        failure: Failure | msgspec.UnsetType | None = None,
        needs: tuple[str, ...] | None = None,
    ) -> None:
        """Record an instance's new state in the database. Without quorum, the report is queued.

        Args:
            idmap: The ID map with which the container was started.
            power: Value for `volatile.last_state.power`, which controls autostart. By default it follows `state`.
            stateful: The stopped instance has a checkpoint.
            host_names: The host interfaces of the started instance's NICs, by device name.
            failure: Why the instance has ended by itself. By default, an earlier failure is deleted. UNSET keeps that
                failure.
            needs: The started instance's `Status.needs`.
        """
        now = time.time() if started else None
        power = power or ("STOPPED" if state == STOPPED else "RUNNING")
        extra: dict[str, str | None] = {_POWER: power}
        if started:
            extra["apply_template"] = None
        if idmap is not None:
            extra["idmap__current"] = encode(idmap)
        # Otherwise an older report could be committed last.
        async with self._node.locks.hold_named(f"report:{id}", "report"):
            known = self._pending.get(id) or StatusReport(state)
            if host_names is not None:
                known = msgspec.structs.replace(known, host_names=host_names)
            if needs is not None:
                known = msgspec.structs.replace(known, needs=needs)
            if failure is not msgspec.UNSET:
                known = msgspec.structs.replace(known, failure=failure)
            await self._commit_or_enqueue(id, known.merged_with(state, event, now, extra, stateful))

    async def report_stays_stopped(self, id: str, event: str = "") -> None:
        """Record that a stopped instance is no longer meant to run. It keeps its checkpoint, if it has one."""
        await self.report(id, STOPPED, event, stateful=self.expand_with_pending(id).status.stateful)

    async def report_ready(self, id: str, is_ready: bool) -> None:
        """Record whether an instance's guest is ready, if that is a change. Without quorum, the report is queued."""
        if self.is_ready(id) == is_ready:
            return
        async with self._node.locks.hold_named(f"report:{id}", "report"):
            state = self._state(id)
            known, changed = self._pending.get(id) or StatusReport(state), {_READY: "true" if is_ready else None}
            event = "instance-ready" if is_ready else ""
            await self._commit_or_enqueue(id, known.merged_with(state, event, None, changed, known.stateful))

    async def report_failure(self, id: str, failure: Failure | None, event: str = "") -> None:
        """Record or delete an instance's failure, without changing whether it should run. Queued without quorum."""
        async with self._node.locks.hold_named(f"report:{id}", "report"):
            state = self._state(id)
            known = msgspec.structs.replace(self._pending.get(id) or StatusReport(state), failure=failure)
            await self._commit_or_enqueue(id, known.merged_with(state, event, None, {}, known.stateful))

    def failure(self, id: str) -> Failure | None:
        """Return an instance's failure, even if it is not in the database yet."""
        report = self._pending.get(id)
        if report is None or report.failure is msgspec.UNSET:
            return self._node.store.view().get(FAILURES, id)
        return report.failure

    def is_ready(self, id: str) -> bool:
        """Return whether an instance's guest has reported that it is ready."""
        return self.expand_with_pending(id).status.volatile.get(READY_KEY) == "true"

    async def _commit_or_enqueue(self, id: str, report: StatusReport) -> None:
        try:
            await self._commit(id, report)
        except NodeError as error:
            logger.warning(
                "failed to record instance state, will retry",
                instance=self.name(id),
                state=report.state,
                reason=str(error),
            )
            await self.enqueue(id, report)

    async def report_host_names(self, instance: Expanded, names: dict[str, str]) -> None:
        """Record the host interfaces of a running instance's NICs if they have changed. A failure is only logged."""
        if volatile.with_host_names(instance.status.volatile, names) == instance.status.volatile:
            return
        request = f"record the host interfaces of instance {instance.qualified_name}"
        try:
            await self.transact(request, lambda tx: instance_db.set_host_names(tx, instance.id, names))
        except NodeError as error:
            logger.warning("failed to record host interfaces", instance=instance.qualified_name, reason=str(error))

    async def enqueue(self, id: str, report: StatusReport) -> None:
        """Queue a report that could not be committed, and save it to disk for the next daemon process.

        If the disk is full, only the fact that the instance must not be autostarted is persisted.
        """
        self._retry_later(id, report)
        try:
            await self._node.local_state.put(UNREPORTED, id, report)
        except OSError as error:
            logger.warning(
                "failed to save pending instance state to disk", instance=self.name(id), error=error.strerror
            )
            if report.changed.get(_POWER, "RUNNING") != "RUNNING":
                with suppress(OSError), trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(self._paths(id).block_autostart)

    def _retry_later(self, id: str, report: StatusReport) -> None:
        self._pending[id] = report
        self._node.jobs.request(_REPORT, id, self.commit_pending, _REPORT.first_retry)

    def _paths(self, id: str) -> InstancePaths:
        return InstancePaths(self._node.directory, self.name(id))

    async def _commit(self, id: str, report: StatusReport) -> None:
        if report.state == STOPPED and (status := self._paths(id).exit_status()) is not None:
            report = msgspec.structs.replace(report, changed=report.changed | {"last_state__exit_status": str(status)})

        def write(tx: Tx) -> None:
            instance = tx.get(INSTANCES, id)
            if instance and instance.phase == "created" and instance.member != self._node.member:
                raise NotFound  # Another member took it over while this one was offline.
            report.write(tx, id)

        try:
            await self.transact(report.describe(self.name(id)), write)
        except NotFound:
            logger.info("instance was deleted before its state was recorded", instance=self.name(id))
        await self._node.watermark.advance()
        await self._node.local_state.delete(UNREPORTED, id)
        with suppress(OSError):
            self._paths(id).unblock_autostart()
        self._pending.pop(id, None)

    async def commit_pending(self, id: str) -> None:
        """Commit an instance's queued status report, if it still has one, with its actual state."""
        async with self._node.locks.hold_named(f"report:{id}", "report"):
            if report := self._pending.get(id):
                await self._commit(id, msgspec.structs.replace(report, state=self._state(id)))

    def pending_report(self, id: str) -> StatusReport | None:
        """Return an instance's status report that is still waiting to be written to the database, or None."""
        return self._pending.get(id)

    def expand_with_pending(self, id: str) -> Expanded:
        """Return an instance with its profiles applied, including any status change not yet in the database.

        Raises:
            NotFound: The instance does not exist.
        """
        tx = Tx(self._node.log.state)
        if report := self._pending.get(id):
            report.write(tx, id)
        return expand(tx, id)

    def pending_states(self) -> dict[str, str]:
        """Return the actual state, by ID, of each instance whose status is not yet in the database."""
        return {id: self._state(id) if self._is_resumed else report.state for id, report in self._pending.items()}

    def pending_stateful(self) -> dict[str, bool]:
        """Return, by instance ID, the `stateful` flags that are still waiting to be written to the database."""
        return {id: report.stateful for id, report in self._pending.items() if report.stateful is not None}
