"""The virtual clock, the queue of events that advances it, and the blocking test code that runs between them.

There is one `world` per operating system process. Each run gets a fork of its own, so nothing is ever reset.
"""

import heapq
import itertools
import math
import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from random import Random
from typing import NoReturn, Protocol

import greenlet
import trio

_STALL = (0.01, 0.25)
"""The range of seconds that a call takes when it is unusually slow."""


class MissingFake(Exception):
    """The product has done something that the simulation cannot imitate."""


class Scheduler(Protocol):
    """The event loop of a simulated daemon."""

    def wake_task(self, task: trio.lowlevel.Task) -> None:
        """Resume a task that waits for a `Signal`."""


class World:
    """Runs events in the order of their virtual times.

    Attributes:
        now: Seconds since the start of the run.
        scheduler: The daemon whose code is running, or None for the simulation's own code.
        rng: Decides the latencies and the speeds of the clocks.
        digest: A checksum of every byte that was sent, with its time. Equal digests mean equal runs.
        journal: What has happened, as (time, member, text).
        violations: The kind and the details of each fault that a fake has noticed.
        deleting: Returns the context in which a fake deletes a path for the product.
        confirming: Is called with the path of each original that a member confirms for another's deletion.
        received_copies: The directory of the sets, and the name, of each stream that a host has received.
        offered_copies: The names of the copies that any transaction has tried to record as parts of a replica.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.scheduler: Scheduler | None = None
        self.rng = Random(0)
        self.digest = 0
        self.journal: list[tuple[float, str, str]] = []
        self.violations: list[tuple[str, str]] = []
        self.deleting: Callable[[Path], AbstractContextManager[object]] = nullcontext
        self.confirming: Callable[[Path], None] = lambda _path: None
        self.received_copies: set[tuple[str, str]] = set()
        self.offered_copies: set[str] = set()
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._stall_share = 0.0
        self._slowness = 1.0
        self._main = greenlet.getcurrent()

    def seed(self, seed: int) -> None:
        """Choose the timing of a run. Some seeds have slower hosts, or more stalls."""
        self.rng.seed(f"timing {seed}")
        self._stall_share = self.rng.choice([0, 0, 0.002, 0.01])
        self._slowness = self.rng.choice([0.3, 1, 1, 2])

    def latency(self, low: float, high: float) -> float:
        """Return the seconds for a call that usually takes between `low` and `high`."""
        share = self.rng.random()
        if share < self._stall_share:
            return self.rng.uniform(*_STALL)
        return (low + (high - low) * share) * self._slowness

    def after(self, seconds: float, event: Callable[[], object]) -> None:
        """Schedule a call. Calls that are due at the same time keep their order."""
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), event))

    def add_to_digest(self, data: bytes) -> None:
        self.digest = zlib.crc32(data, zlib.crc32(self.now.hex().encode(), self.digest))

    def note(self, member: str, text: str) -> None:
        self.journal.append((self.now, member, text))

    def violate(self, kind: str, details: str) -> None:
        """Record a fault. An exception would not do, because the product might catch it."""
        self.note("", f"VIOLATION {kind}: {details}")
        self.violations.append((kind, details))

    def lack_fake(self, what: str) -> NoReturn:
        """Record and raise `MissingFake`."""
        self.violate("missing fake", what)
        raise MissingFake(what)

    def run(self, function: Callable[[], object]) -> None:
        """Run events until an actor with this function has ended. Its exceptions, and those of any actor, propagate."""
        actor = Actor(function)
        while not actor.has_ended:
            self.now, _number, event = heapq.heappop(self._events)
            event()

    def suspend(self) -> None:
        """Run other events until one of them switches back to the current actor."""
        self._main.switch()

    def spawn(self, function: Callable[[], object]) -> None:
        self.after(0, greenlet.greenlet(function, self._main).switch)


world = World()


class Signal:
    """A condition variable for actors and for the tasks of any daemon. trio's own work within one event loop only."""

    def __init__(self) -> None:
        self._tasks: dict[trio.lowlevel.Task, Scheduler] = {}
        self._actors: list[greenlet.greenlet] = []

    @property
    def is_awaited(self) -> bool:
        return bool(self._tasks or self._actors)

    def notify(self) -> None:
        """Wake all that are waiting."""
        while self._tasks:
            task, scheduler = self._tasks.popitem()
            scheduler.wake_task(task)
        while self._actors:
            world.after(0, self._actors.pop(0).switch)

    async def wait(self) -> None:
        """In a daemon, wait for the next notification."""
        assert world.scheduler is not None
        task = trio.lowlevel.current_task()
        self._tasks[task] = world.scheduler

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            del self._tasks[task]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def block_until(self, condition: Callable[[], object], timeout: float = math.inf) -> bool:
        """In an actor, wait until a condition holds or `timeout` seconds have passed. Return whether it holds."""
        deadline = world.now + timeout
        if timeout < math.inf:
            world.after(timeout, self.notify)
        while not condition() and world.now < deadline:
            self._actors.append(greenlet.getcurrent())
            world.suspend()
        return bool(condition())


class Actor:
    """Blocking test code that runs beside the daemons and the other actors, as a thread would.

    Args:
        ended: Is notified when the function has returned.
    """

    def __init__(self, function: Callable[[], object], ended: Signal | None = None) -> None:
        self.has_ended = False

        def run() -> None:
            function()
            self.has_ended = True
            if ended:
                ended.notify()

        world.spawn(run)


def sleep(seconds: float) -> None:
    """Let an actor wait. In a daemon's worker thread, which is atomic, this does nothing."""
    if world.scheduler is None:
        world.after(seconds, greenlet.getcurrent().switch)
        world.suspend()


async def pause(low: float, high: float) -> None:
    """Let a fake take about as long as the real call, which is between `low` and `high` seconds."""
    await trio.sleep(world.latency(low, high))
