"""Begin the events of one step at their moments."""

from collections.abc import Callable
from functools import partial

from tests.harness.chaos.random_workload.model import MEMBERS
from tests.harness.chaos.simulation import host_faults
from tests.harness.chaos.simulation.breakpoints import Breakpoint
from tests.harness.chaos.simulation.host import Host, hosts
from tests.harness.chaos.simulation.scenario import END, HERE, HostFault, Request, Step
from tests.harness.chaos.simulation.world import Actor, Signal, sleep, world

_LONGEST_HOLD = 2.0
"""Seconds after which a held task goes on, because the request may be waiting for that task's lock."""
_AFTERMATH = 1.0
"""Seconds after the end of the earlier events in which a point still counts, such as one in a daemon's recovery."""
_INSTANT = 1e-6
_CHECK_TIME = 2.0
"""Seconds that the check of a full pool may take."""


class Director:
    """Performs one step.

    Args:
        send: Sends the step's request with an index through a member, and waits for the answer.
        check_full_pool: Called shortly before a pool gets its space back, with its host and the seconds for which it
            has been full, if that is the only fault of the step.

    Attributes:
        struck: The faults that have happened, each with its host. A host has only one at a time.
        missed_points: The number of events whose point no task has reached. They have begun after all others.
    """

    def __init__(self, send: Callable[[int, str], None], check_full_pool: Callable[[Host, float], None]) -> None:
        self.struck: list[tuple[HostFault, Host]] = []
        self.missed_points = 0
        self._send = send
        self._check_full_pool = check_full_pool
        self._requests = 0
        self._actors: list[Actor] = []
        self._changed = Signal()
        self._here = hosts[MEMBERS[0]]
        self._faulty: dict[Host, Actor] = {}

    def perform(self, step: Step) -> None:
        """Run all events to their ends, and write the whole names of the points that were hit into them."""
        has_power_cut = any(event.kind == "power_cut" for event in step)
        for host in hosts.values():
            host.disk.expect_power_cut(has_power_cut)
        for event in step:
            breakpoint = self._wait_for_moment(event)
            actor = self._begin(event)
            self._actors.append(actor)
            if breakpoint:
                Actor(partial(self._hold, breakpoint, actor if isinstance(event, Request) else None))
        self._changed.block_until(self._have_all_ended)
        for host in hosts.values():
            host.disk.expect_power_cut(False)

    def _have_all_ended(self) -> bool:
        return all(actor.has_ended for actor in self._actors)

    def _wait_for_moment(self, event: Request | HostFault) -> Breakpoint | None:
        """Wait until an event is due, and return the breakpoint that holds a task for it."""
        if not isinstance(event.at, str):
            sleep(event.at)
            return None
        if event.at == END:
            self._changed.block_until(lambda: all(actor.has_ended for actor in self._actors[-1:]))
            return None
        breakpoint = Breakpoint(event.at, event.count, event.skips_repeats, self._changed)
        self._changed.block_until(lambda: breakpoint.host or self._have_all_ended())
        self._changed.block_until(lambda: breakpoint.host, _AFTERMATH)
        if breakpoint.host is None:
            self.missed_points += 1
            breakpoint.release()
            return None
        world.note(breakpoint.host.name, f"a task is held at: {breakpoint.name}")
        self._here = breakpoint.host
        event.at = breakpoint.name
        event.count = breakpoint.count_of_name
        event.skips_repeats = False
        return breakpoint

    def _hold(self, breakpoint: Breakpoint, request: Actor | None) -> None:
        if request:
            self._changed.block_until(lambda: request.has_ended, _LONGEST_HOLD)
        sleep(_INSTANT)  # A fault that is due now strikes first.
        breakpoint.release()

    def _begin(self, event: Request | HostFault) -> Actor:
        if isinstance(event, Request):
            member = next((name for name in (event.through, *MEMBERS) if hosts[name].daemon), event.through)
            self._requests += 1
            return Actor(partial(self._send, self._requests - 1, member), self._changed)
        host = self._here if event.member == HERE else hosts[event.member]
        if host in self._faulty and not self._faulty[host].has_ended:
            return self._faulty[host]
        if event.kind == host_faults.FULL_POOL and event.seconds > _CHECK_TIME:
            self._actors.append(Actor(partial(self._watch_full_pool, host, event.seconds - _CHECK_TIME), self._changed))
        world.note(host.name, f"{event.kind} for {event.seconds} s")
        self.struck.append((event, host))
        self._faulty[host] = Actor(partial(host_faults.KINDS[event.kind].strike, host, event.seconds), self._changed)
        return self._faulty[host]

    def _watch_full_pool(self, host: Host, seconds: float) -> None:
        sleep(seconds)
        if len(self.struck) == 1:
            self._check_full_pool(host, seconds)
