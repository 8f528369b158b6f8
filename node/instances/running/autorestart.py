"""Restart instances that have ended by themselves, with a backoff, and record why they have ended.

A start that was due and has failed is recorded and repeated here too. The timers are kept in memory: the next daemon
process autostarts what was waiting.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import structlog
import trio
from msgspec.structs import replace

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.instance_exit import Exit
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.failover_policy import should_run
from lxdnode.node.instances.failures import is_outage
from lxdnode.node.instances.fencing.lease import HandingOver, LeaseHolder, NoLease
from lxdnode.node.instances.running.exit_policy import (
    STABLE_TIME,
    ExitFacts,
    Next,
    after_exit,
    restart_delay,
    wants_restart,
)
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import FAILURES, INSTANCES, STATUS, STOPPED, Failure, Status, expand, expanded_value
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)
_RESTART = JobKind("restart", INSTANCES.name)
_FORGET = JobKind("record the recovery of", INSTANCES.name)
_MAX_REASON = 500
_START_ATTEMPTS = 3
"""How often a start that is due is attempted if the host fails it. LXD's autostart has the same number."""
_START_DELAY = 5.0
"""Seconds between those attempts."""


class AutoRestarts:
    """The pending automatic restarts of this member's instances.

    `delete_ephemeral` is called with the ID of an instance that stays stopped.
    """

    def __init__(
        self,
        node: Node,
        runner: Runner,
        reports: StatusWriter,
        lease: LeaseHolder,
        delete_ephemeral: Callable[[str], Awaitable[None]],
    ) -> None:
        self._node = node
        self._runner = runner
        self._reports = reports
        self._lease = lease
        self._delete_ephemeral = delete_ephemeral
        self._waiting: dict[str, float] = {}
        """When each restart is due."""

    def facts(self, live: InstanceHandle) -> ExitFacts:
        """Collect the facts that decide whether an instance is restarted after its exit, except for its pools' health.

        The exit counts as a crash until its kind is known.
        """
        id = live.id
        status = self._node.store.view().get(STATUS, id) or Status()
        return ExitFacts(
            exit=live.run_state.exit or Exit("crash"),
            phase=live.run_state.phase,
            autorestart=self._setting(id, "boot.autorestart"),
            restarts=(self._reports.failure(id) or Failure()).restarts,
            is_protected=self._is_protected(id),
            is_fenced=id in self._lease.fence.fenced(),
            is_leaving=bool(status.stopped_for) or self._lease.is_handing_over(id),
        )

    def failure(self, id: str, reason: str, ended: Exit | None = None) -> Failure:
        """Build the record of an instance's new failure.

        Without `ended`, the failure is a failed start, and the record keeps the previous exit status.
        """
        previous = self._reports.failure(id) or Failure()
        return Failure(
            reason=reason[:_MAX_REASON],
            exit_status=ended.status if ended else previous.exit_status,
            is_crash=ended is None or ended.kind != "shutdown",
            at=time.time(),
            restarts=previous.restarts,
            is_failed_start=ended is None,
        )

    async def schedule(self, id: str, failure: Failure, event: str = "") -> None:
        """Record an instance's failure, and schedule its restart with twice the previous delay.

        The caller must hold the instance's lock.
        """
        failure = replace(failure, restarts=failure.restarts + 1, restarted_by=self._node.member)
        due = trio.current_time() + restart_delay(failure.restarts)
        self._waiting[id] = due
        self._node.jobs.start(_RESTART, id, self._restart_at, id, due)
        await self._reports.report(id, STOPPED, event, power="RUNNING", failure=failure)

    @asynccontextmanager
    async def due_start(self, id: str, reason: str, attempts: int = _START_ATTEMPTS) -> AsyncIterator[None]:
        """Wrap the start of a locked instance that should run, so that a failure is not forgotten.

        The error is raised and recorded. If the error may be temporary, the start is repeated in the background.

        It is no error if a requested failover prevents the start, because that failover starts the instance. The
        failover waits for the instance's lock before its last replication, so it includes the caller's changes.

        Args:
            reason: Begins the record of the failure, such as "it did not start with its daemon".
            attempts: The number of attempts that remain, including the one in the block.
        """
        try:
            yield
        except HandingOver:
            instance = self._reports.expand_with_pending(id)
            if instance.status.stateful or not should_run(instance):  # A failover does not restore a checkpoint.
                raise
        except NoLease:
            raise  # The instance starts once there is a lease, here or on another member.
        except Exception as error:
            if self._is_stopped_here(id):
                failure = self.failure(id, f"{reason}: {error_message(error)}")
                await self._reports.report_failure(id, failure)
                may_pass = isinstance(error, DriverError | OSError) and not isinstance(error, InvalidSetting)
                if may_pass and attempts > 1:
                    self._node.jobs.start(_RESTART, id, self._repeat_start, id, failure, reason, attempts - 1)
            raise

    async def _repeat_start(self, id: str, failure: Failure, reason: str, attempts: int) -> None:
        await trio.sleep(_START_DELAY)
        async with self._node.locks.hold(id, Action.START):
            # Any start or stop in the meantime has deleted the failure.
            if self._reports.failure(id) != failure or not self._is_stopped_here(id):
                return
            if self._node.shutdown.is_set() or settings_of(self._node.store.view(), self._node.member).evacuated:
                return  # The next daemon process or the evacuation starts it.
            with suppress(NodeError, DriverError, OSError):
                async with self.due_start(id, reason, attempts):
                    await self._runner.start(id, stateful=self._reports.expand_with_pending(id).status.stateful)

    async def give_up(self, id: str, reason: str) -> None:
        """Record that a stopped instance must not start by itself. The caller must hold the instance's lock.

        If the instance was meant to run, this is recorded as a failure.
        """
        if self._is_stopped_here(id) and should_run(self._reports.expand_with_pending(id)):
            self.cancel(id)
            await self._reports.report(id, STOPPED, failure=self.failure(id, reason))

    def _is_stopped_here(self, id: str) -> bool:
        record = self._node.store.view().get(INSTANCES, id)
        is_own = record is not None and (record.member, record.phase) == (self._node.member, "created")
        return is_own and self._runner.live(id) is None

    def cancel(self, id: str) -> None:
        """Cancel an instance's pending restart, because a client has started or stopped the instance."""
        self._waiting.pop(id, None)

    def is_restarting(self, id: str, exited: InstanceHandle | None) -> bool:
        """Return whether an instance is about to be restarted. `exited` is its handle while its exit is handled."""
        if self._waiting.get(id):  # Another operation, such as an update, may have started it in the meantime.
            if self._runner.live(id) is None or self._node.locks.holder(id) is Action.START:
                return True
            self.cancel(id)
        last = self._runner.live(id) or exited
        if last is None or last.running.alive or last.run_state.is_claimed:
            return False
        return after_exit(self.facts(last))[0] is Next.RESTART

    def is_down(self, id: str) -> bool:
        """Return whether an instance is stopped after a failure that needs attention. A client's stop ends this."""
        failure = self._reports.failure(id)
        if failure is None or self._runner.live(id) or self._node.store.view().get(INSTANCES, id) is None:
            return False
        return is_outage(failure, expand(self._node.store.view(), id).config)

    async def leave_stopped(self, id: str) -> None:
        """Record that an instance is now stopped on purpose, if it was awaiting a restart or had failed.

        The caller must hold the instance's lock.
        """
        if self._waiting.get(id) or self.is_down(id):
            self.cancel(id)
            await self._reports.report_stays_stopped(id, "instance-stopped")
            await self._delete_ephemeral(id)

    async def resume(self) -> None:
        """Deal with the automatic restarts that were still pending when the previous daemon process ended.

        Call this after the autostart.
        """
        for id, _recorded in self._node.store.view().all(FAILURES):
            failure = self._reports.failure(id)
            if not failure or failure.restarted_by != self._node.member or id in self._waiting:
                continue
            if self._runner.live(id):
                self._node.jobs.request(_FORGET, id, self._forget_when_stable)
            elif self._node.locks.holder(id) not in (Action.START, Action.STOP):
                await self._reports.report_failure(id, replace(failure, restarted_by=0))

    async def _restart_at(self, id: str, due: float) -> None:
        """Start an instance at a time on trio's clock, unless it was started, stopped, moved or deleted by then."""
        await trio.sleep_until(due)
        while self._waiting.get(id) == due:
            await self._node.log.wait_until(lambda: not self._may_leave(id))
            async with self._node.locks.hold(id, Action.START):
                if self._waiting.get(id) != due or self._may_leave(id):
                    continue
                try:
                    await self._restart(id)
                finally:
                    if self._waiting.get(id) == due:
                        del self._waiting[id]

    def _may_leave(self, id: str) -> bool:
        """Return whether an instance is being moved or handed over. If that fails, it must still be restarted."""
        record = self._node.store.view().get(INSTANCES, id)
        return record is not None and (record.phase == "moving" or self._lease.is_handing_over(id))

    async def _restart(self, id: str) -> None:
        if not self._is_stopped_here(id) or self._node.shutdown.is_set():
            return
        if settings_of(
            self._node.store.view(), self._node.member
        ).evacuated:  # The evacuation or the restore starts it.
            await self._reports.report_failure(id, None)
            return
        failure = self._reports.failure(id) or Failure()
        autorestart = self._setting(id, "boot.autorestart")
        is_protected = self._is_protected(id)
        done = failure.restarts - 1  # It includes this one.
        if not wants_restart(autorestart, is_protected=is_protected, is_crash=failure.is_crash, restarts=done):
            down = replace(failure, restarted_by=0) if failure.is_crash else None
            await self._reports.report(id, STOPPED, "instance-stopped", failure=down)
            await self._delete_ephemeral(id)
            return
        try:
            await self._runner.start(id, "instance-restarted", is_reboot=True)
        except (NodeError, DriverError, OSError) as error:
            logger.warning("failed to restart instance", instance=self._reports.name(id), error=str(error))
            await self.schedule(id, self.failure(id, f"it did not start again: {error_message(error)}"))
        else:
            self._node.jobs.request(_FORGET, id, self._forget_when_stable, STABLE_TIME)

    async def _forget_when_stable(self, id: str) -> float | None:
        """Delete an instance's failure once it has run for `STABLE_TIME`, or return the seconds until it may have."""
        view = self._node.store.view()
        failure = self._reports.failure(id)
        if not failure or not view.get(INSTANCES, id) or expand(view, id).record.member != self._node.member:
            return None
        if self._runner.state(id) == STOPPED:  # It may only be rebooting.
            return STABLE_TIME if failure.restarted_by else None
        remaining = self._reports.expand_with_pending(id).status.last_used_at + STABLE_TIME - time.time()
        if 0 < remaining <= STABLE_TIME:
            return remaining
        await self._reports.report_failure(id, None, "instance-recovered")
        return None

    def _is_protected(self, id: str) -> bool:
        return is_true(self._setting(id, FAILOVER))

    def _setting(self, id: str, key: str) -> str:
        view = self._node.store.view()
        record = view.get(INSTANCES, id)
        return expanded_value(view, record, key) if record else ""
