"""Autostart instances when the daemon starts, and stop them when the host shuts down.

This module decides which instances start or stop, in what order, and which must wait for the cluster.
"""

from collections.abc import Callable

import structlog
import trio

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.node.errors import error_message, is_internal_error
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.run_state import Event
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records import stacks
from lxdnode.node.records.deletions import Requested
from lxdnode.node.records.instance_keys import START_PROTECTION
from lxdnode.node.records.instances import INSTANCES, STOPPED, Expanded, expand, int_config, local_instances
from lxdnode.node.records.members import settings_of
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)
_AUTOSTART = JobKind("start", INSTANCES.name)
_START_TIMEOUT = 30.0
"""Seconds to wait for one instance's start before moving on to the next. Container root, or the author of its image or
checkpoint, can make a start hang forever.
"""
_START_ACTIONS = (Action.START, Action.RESTART)
"""Lock actions after which an instance is running. A reboot from inside the instance counts as a start."""
_DEFAULT_SHUTDOWN_TIMEOUT = 30
"""Default number of seconds that an instance gets to shut down when the host shuts down."""


class Autostart:
    """Starts instances at daemon startup and stops them at host shutdown.

    Attributes:
        may_start: Set once the running instances are known, so instances can be started and stopped.
        done: Set once every autostart has succeeded, failed or timed out.
    """

    def __init__(self, node: Node, instances: Lifecycle, reports: StatusWriter, lease: LeaseHolder) -> None:
        self._lease = lease
        self._node = node
        self._reports = reports
        self._instances = instances
        self.may_start = trio.Event()
        self.done = trio.Event()
        self._queued: set[str] = set()

    async def start_instances(self, chosen: Callable[[str], bool]) -> None:
        """Start this member's autostart instances in `boot.autostart.priority` order.

        Failures are logged and do not stop the sequence. Instances already queued by an earlier call are skipped. An
        evacuated member starts nothing.

        Args:
            chosen: Called with an instance ID. Returns whether to consider that instance.
        """
        lifecycle, view = self._instances, self._node.store.view()
        if settings_of(view, self._node.member).evacuated:
            return
        local = [id for id, record in view.all(INSTANCES) if record.member == self._node.member and chosen(id)]
        due = [
            instance
            for instance in map(self._reports.expand_with_pending, local)
            if lifecycle.runner.live(instance.id) is None
            and should_autostart(instance)
            and instance.id not in self._queued
            and self._node.locks.holder(instance.id) is not Action.UPDATE_IMAGE  # Its recovery starts it.
        ]
        self._queued.update(instance.id for instance in due)
        for instance in groups.in_order(due, groups.START_PRIORITY):
            ended = trio.Event()
            self._node.jobs.start(_AUTOSTART, instance.id, self._start, instance, ended)
            with trio.move_on_after(_START_TIMEOUT):
                await ended.wait()
            await trio.sleep(max(int_config(instance, "boot.autostart.delay"), 0))

    async def _start(self, instance: Expanded, ended: trio.Event) -> None:
        id = instance.id
        try:
            async with self._node.locks.hold(id, Action.START):  # A client would fail as busy, but nobody repeats this.
                if self._still_autostarts(id):
                    async with self._instances.restarts.due_start(id, "it did not start with its daemon"):
                        await self._instances.start(id, stateful=self._reports.expand_with_pending(id).status.stateful)
        except Exception as error:  # No failure may prevent the other instances or the daemon from starting.
            trace = error if is_internal_error(error) else None
            name = instance.qualified_name
            logger.error("failed to autostart instance", instance=name, error=error_message(error), exc_info=trace)
        self._queued.discard(id)
        ended.set()

    def _still_autostarts(self, id: str) -> bool:
        """Return whether a queued instance is still to be started. It may have changed while others started."""
        view = self._node.store.view()
        record = view.get(INSTANCES, id)
        if record is None or record.member != self._node.member or self._instances.runner.live(id):
            return False
        if self._node.shutdown.is_set():  # `stop_all` would miss this instance.
            return False
        instance = self._reports.expand_with_pending(id)
        if is_paused(view) and not failover_policy.should_run(instance):
            return False  # Only what the administrator has started for a rehearsal.
        return should_autostart(instance)

    def runs_or_will_run(self, id: str) -> bool:
        """Return whether an instance of this member is running, or is going to start without a client's request.

        An operation that stops an instance and restarts it afterwards must call this, instead of looking for the
        instance's processes. An instance that should run has no processes before its autostart, between a crash and its
        restart, while it is fenced, and once the shutdown of its host has stopped it.
        """
        view = self._node.store.view()
        instance = self._reports.expand_with_pending(id)
        if self._instances.runner.live(id) or instance.status.state != STOPPED:
            return True
        if settings_of(view, instance.status.stopped_for or self._node.member).evacuated:
            return False
        if id in self._queued or not self._node.ready.is_set():
            return self._still_autostarts(id)
        if failure := self._reports.failure(id):
            return failure.restarted_by == self._node.member
        is_awaited = bool(instance.status.stopped_for) or failover_policy.is_protected(view, id)
        is_awaited = is_awaited or (self._node.shutdown.is_set() and should_autostart(instance))
        return is_awaited and failover_policy.should_run(instance)

    async def report_unstarted(self) -> None:
        """Record a failure for each instance that crashed while the daemon was down, and was not autostarted."""
        runner = self._instances.runner
        await self._instances.restarts.resume()
        for id in runner.reattacher.exited_unseen - self._lease.fence.fenced():
            if self._node.store.view().get(INSTANCES, id) is None:
                continue
            instance = self._reports.expand_with_pending(id)
            is_left = failover_policy.should_run(instance) and not should_autostart(instance)
            if is_left and not instance.status.stopped_for:
                ended = runner.driver(instance.type).last_exit(instance.qualified_name)
                if ended.kind == "crash":
                    await self._report_down(id, f"while its daemon was down, {ended.describe()}", ended)

    async def delete_ended_one_offs(self) -> None:
        """Delete the one-off containers (`compose run`) that ended while the daemon was down, as in a host failure."""
        for id, record in list(local_instances(self._node.log).items()):
            if stacks.is_one_off(record) and self._instances.runner.live(id) is None:
                with log_recovery_errors(instance=record.qualified_name):
                    if self._reports.expand_with_pending(id).status.last_used_at:
                        await self._instances.delete(
                            id, f"member:{self._node.member}", reason=Requested("ephemeral=true")
                        )

    async def _report_down(self, id: str, reason: str, ended: Exit) -> None:
        """Record a failure, unless something else starts or stops the instance."""
        holder = self._node.locks.holder(id)
        record = self._node.store.view().get(INSTANCES, id)
        is_own = record is not None and (record.member, record.phase) == (self._node.member, "created")
        if is_own and self._instances.runner.live(id) is None and not (holder and holder.effect is Effect.POWER):
            await self._reports.report_failure(id, self._instances.restarts.failure(id, reason, ended))

    async def stop_all(self, on_stopped: Callable[[str], None]) -> None:
        """Stop all instances on this member in priority order, for host shutdown.

        Instances start again with the daemon, unless they were frozen or a client stops them meanwhile. An instance
        without a database record keeps running, unless the whole database is older than the host's state.

        Args:
            on_stopped: Called with the ID of each instance as soon as its stop is recorded.
        """
        if self._node.watermark.is_ahead:
            await self._stop_all_without_database()
            return
        with trio.move_on_after(_START_TIMEOUT):
            await self.may_start.wait()  # The shutdown request may itself have started the daemon, by its socket.
        await self._instances.runner.end_one_offs(lambda _all: True)  # They must not write after the last replication.
        view = self._node.store.view()
        by_priority: dict[int, list[Expanded]] = {}
        starting = [id for id, work in self._node.locks.held.items() if work in _START_ACTIONS]
        for id in [id for id in {*self._instances.runner.all(), *starting} if view.get(INSTANCES, id) is not None]:
            instance = expand(view, id)
            by_priority.setdefault(int_config(instance, groups.STOP_PRIORITY), []).append(instance)
        for _, instances in sorted(by_priority.items(), reverse=True):
            async with trio.open_nursery() as nursery:
                for instance in instances:
                    nursery.start_soon(self._stop_and_log_errors, instance, on_stopped)

    async def _stop_all_without_database(self) -> None:
        """Stop all running instances in parallel, without recording their state in the database.

        Used when the database is older than the host's state and so cannot identify the instances.
        """
        async with trio.open_nursery() as nursery:
            for driver in self._instances.runner.drivers.values():
                for running in (await driver.find_all()).values():
                    nursery.start_soon(_shut_down, running)

    async def _stop_and_log_errors(self, instance: Expanded, on_stopped: Callable[[str], None]) -> None:
        try:
            await self._stop(instance)
            on_stopped(instance.id)
        except DriverError as error:  # Still stop the other instances.
            logger.error("failed to stop instance at host shutdown", instance=instance.qualified_name, error=str(error))

    async def _stop(self, instance: Expanded) -> None:
        lifecycle, locks = self._instances, self._node.locks
        if lifecycle.runner.live(instance.id) is None and locks.holder(instance.id) in _START_ACTIONS:
            with trio.move_on_after(_START_TIMEOUT):
                async with locks.hold(instance.id, Action.STOP):
                    pass  # The start has now succeeded or failed.
        live = lifecycle.runner.live(instance.id)
        if live is None:
            return
        if live.run_state.is_held and instance.record.member != self._node.member:
            await live.abort()  # It still runs on the source of its move.
            return
        lifecycle.runner.transition(live, Event.CLAIM)
        power = "FROZEN" if live.is_frozen else "RUNNING"
        event = await lifecycle.shut_down_or_kill(instance.id, live, shutdown_timeout(instance))
        if live.run_state.stops_for_good:  # This holds no lock, so a client's stop can run beside it.
            power = "STOPPED"
        await self._reports.report(instance.id, STOPPED, event, power=power)


async def _shut_down(running: RunningInstance) -> None:
    try:
        await running.freeze(False)
        with trio.move_on_after(_DEFAULT_SHUTDOWN_TIMEOUT):
            await running.shut_down()
        await running.kill()
        await running.wait_stopped()
    except DriverError as error:
        logger.error("failed to stop instance at host shutdown", instance=running.name, error=str(error))


def shutdown_timeout(instance: Expanded) -> int:
    """Return the seconds that an instance gets to shut down when its host shuts down or is evacuated."""
    return max(int_config(instance, "boot.host_shutdown_timeout", _DEFAULT_SHUTDOWN_TIMEOUT), 0)


def should_autostart(instance: Expanded) -> bool:
    """Return whether an instance starts with the daemon."""
    wanted = "false" if stacks.is_one_off(instance.record) else instance.config.get("boot.autostart", "")
    if instance.record.phase != "created" or is_false(wanted) or is_true(instance.config.get(START_PROTECTION)):
        return False
    return is_true(wanted) or failover_policy.should_run(instance)
