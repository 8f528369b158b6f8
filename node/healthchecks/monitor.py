"""Run the health checks of this member's instances, and record each change of their status.

An instance's `InstanceHandle` has the latest result, even without quorum. The database has only the status, for events,
warnings and the load balancers on other members. Every start and stop of the instance deletes the stored status.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.healthchecks.probes import Failure, probe
from lxdnode.node.instances.driver.handle import HealthState, InstanceHandle
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.healthcheck_keys import Check, check_of
from lxdnode.node.records.instances import HEALTH, HEALTHY, INSTANCES, STARTING, STOPPED, UNHEALTHY, Health, expand
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

_CHECK = JobKind("check the health of", INSTANCES.name)
_FIRST_DELAY = 0.25
_MAX_STARTING_DELAY = 5.0
"""In the start period, the seconds between probes double up to this, so that a quick start is noticed quickly."""


@dataclass
class _Watch:
    """The task that runs one version of an instance's check. `decided` is set once it is not `starting`, or ends."""

    check: Check
    replaced: trio.Event = field(default_factory=trio.Event)
    decided: trio.Event = field(default_factory=trio.Event)


class HealthMonitor:
    """Keeps one task for each running instance that has a health check."""

    def __init__(self, node: Node, runner: Runner) -> None:
        self._node = node
        self._runner = runner
        self._watches: dict[InstanceHandle, _Watch] = {}

    def follow(self, live: InstanceHandle) -> None:
        """Start, replace or stop an instance's health check to match its current configuration.

        The instance keeps its health status.
        """
        check = check_of(live.applied)
        old = self._watches.get(live)
        if check == (old and old.check):
            return
        if old:
            self._watches.pop(live).replaced.set()
        if check is None:
            live.health = None
            self._node.jobs.start(_CHECK, live.id, self._record, live)
            return
        live.health = live.health or HealthState(STARTING)
        self._watches[live] = _Watch(check)
        self._node.jobs.start(_CHECK, live.id, self._watch, live, self._watches[live])

    async def verdict(self, live: InstanceHandle) -> HealthState | None:
        """Wait until an instance is healthy or unhealthy. Return None if it has no check, or exits."""
        while (watch := self._watches.get(live)) and not watch.decided.is_set():
            await watch.decided.wait()
        return live.health if watch else None

    async def _watch(self, live: InstanceHandle, watch: _Watch) -> None:
        try:
            repeat = partial(self._node.tasks.keep_running, "instance-health", partial(self._repeat, live, watch))
            await run_until(repeat, live.ended.wait, watch.replaced.wait)
        finally:
            if self._watches.get(live) is watch:
                del self._watches[live]
            watch.decided.set()

    async def _repeat(self, live: InstanceHandle, watch: _Watch) -> None:
        check = watch.check
        start_period_end = trio.current_time() + check.start_period
        delay = _FIRST_DELAY
        with suppress(NotFound):  # The instance has lost its record.
            while live.health:
                is_excused = live.health.status == STARTING and trio.current_time() < start_period_end
                if _can_answer(live):
                    failure = await probe(self._runner, expand(self._node.store.view(), live.id), live, check)
                    if _can_answer(live) and not watch.replaced.is_set():
                        live.health = _next_state(live.health, check, failure, is_excused)
                        is_excused = is_excused and failure is not None
                        is_decided = live.health.status != STARTING
                        await self._record(live)
                        if is_decided:
                            watch.decided.set()
                await trio.sleep(min(delay, check.interval) if is_excused else check.interval)
                delay = min(2 * delay, _MAX_STARTING_DELAY)

    async def _record(self, live: InstanceHandle) -> None:
        """Write an instance's status if the database has another. Without quorum, the next probe tries again."""
        store = self._node.store
        member = self._node.member

        def write(tx: Tx) -> None:
            health = live.health or HealthState(STARTING)
            if (tx.get(HEALTH, live.id) or Health()).status == health.status:
                return
            instance = expand(tx, live.id)
            if instance.record.member != member or instance.status.state == STOPPED or live.ended.is_set():
                return
            if health.status == STARTING:
                tx.delete(HEALTH, live.id)
                return
            tx.put(HEALTH, live.id, Health(status=health.status, message=health.message, since=time.time()))
            source = url("instances", instance.name, project=instance.project)
            if health.status == HEALTHY:
                tx.event("instance-healthy", source)
            else:
                tx.event("instance-unhealthy", source, reason=health.message)

        with suppress(NodeError):
            write(preview := Tx(self._node.log.state))
            if not preview.is_empty:
                store.check_quorum()
                await store.transact(write, requestor=f"member:{member}", request=f"health of {live.running.name}")


def _can_answer(live: InstanceHandle) -> bool:
    """Return False while an instance is frozen, is being stopped, or is still arriving from another member."""
    return live.running.alive and not (live.running.frozen or live.run_state.is_claimed or live.run_state.is_held)


def _next_state(old: HealthState, check: Check, failure: Failure | None, is_excused: bool) -> HealthState:
    if failure is None:
        return HealthState(HEALTHY)
    failures = 0 if is_excused else old.failures + 1
    status = UNHEALTHY if failures >= check.failure_count else old.status
    return HealthState(status, failures, failure.message, failure.output)
