"""The actors of a Raft simulation: members, client writes and client reads."""

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from lxdnode.raft.consensus.proposals import Forgotten, Full, Refused, Result, Unreachable
from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.fsm.transaction import Outcome, Transaction
from lxdnode.raft.storage.framing import CorruptionError
from tests.harness.raft.fake_disk import MemoryDisk, SimulatedWorker, assume_durable
from tests.harness.raft.resync import Resync, resume

if TYPE_CHECKING:
    from tests.harness.raft.simulation import Simulation


@dataclass(eq=False)
class Member:
    """A simulated member. Its disk persists across restarts of its driver."""

    world: "Simulation"
    number: int
    disk: MemoryDisk
    life: int = 0
    driver: RawNode | None = None
    paused: bool = False
    applied: int = 0
    _woken_at: float = float("inf")
    _on: bool = False
    workers: list[SimulatedWorker] = field(default_factory=list)
    healing: Resync | None = None
    flipped: bool = False  # The next start must detect a corrupt store.

    @property
    def alive(self) -> bool:
        return self.driver is not None

    @property
    def on(self) -> bool:
        """Whether the member is powered on, even if it has no usable store."""
        return self._on

    @property
    def running(self) -> RawNode:
        assert self.driver is not None
        return self.driver

    def start(self) -> None:
        """Start from the disk, or resync from the other members if the store is missing or corrupt."""
        self.life += 1
        self._on = True
        if self.healing is None:
            try:
                self.run()
                self.world.require(not self.flipped, f"member {self.number} starts on a damaged store")
                self.connect()
                resume(self)
                return
            except (CorruptionError, FileNotFoundError) as error:
                self.world.require(self.flipped, f"member {self.number} does not start: {error}")
        self.flipped = False
        self.world.resyncs += 1
        self.healing = Resync(self)
        self.healing.begin()

    def run(self, copy_until: int = 0) -> None:
        world = self.world
        disk = self.disk
        writer, other = (SimulatedWorker(world.after, lambda: world.disk_delay(disk), self.wake) for _ in range(2))
        self.workers = [writer, other]
        deliver = self._deliver
        rng = random.Random(world.rng.random())
        self.driver = RawNode(self.disk, world.now, rng, writer, other, deliver, world.limits, world.off, copy_until)
        assume_durable(self.driver.journal, world.off)
        self.applied = self.driver.state.index
        world.watch_applies(self)
        self.wake()

    def connect(self) -> None:
        for other in self.world.members:
            self.world.link_up(self.number, other)

    def _deliver(self, to: int, message: Message) -> None:
        self.world.transmit(self.number, to, message)

    def stop(self) -> None:
        """Kill the process, interrupting any disk job."""
        self.life += 1
        self._on = False
        self.driver = None
        self.paused = False
        self._woken_at = float("inf")
        for worker in self.workers:
            worker.die(self.disk, self.world.rng)

    def wake(self, at: float | None = None) -> None:
        at = self.world.now if at is None else at
        if at < self._woken_at:
            self._woken_at = at
            life = self.life
            self.world.at(at, lambda: self._step(life, at))

    def _step(self, life: int, at: float) -> None:
        if life != self.life or self.paused or self.driver is None or at != self._woken_at:
            return
        self._woken_at = float("inf")
        try:
            due = self.driver.step(self.world.now)
        except OSError as error:
            self.world.require(self.disk.failing, f"member {self.number} ends: {error}")
            self.world.kill(self.number, power=False)  # The fault that broke the disk restarts the member when it ends.
            return
        self.world.check(self)
        if self.driver is not None:
            self.wake(due)

    def pause(self, seconds: float) -> None:
        """Simulate SIGSTOP: the member does nothing and messages queue up, but disk jobs complete."""
        self.paused = True

        def resume() -> None:
            if self.paused:
                self.paused = False
                self._woken_at = float("inf")
                self.wake()

        self.world.after(seconds, resume)


@dataclass(eq=False)
class Call:
    """A transaction that a client is waiting for."""

    world: "Simulation"
    member: int
    change: Transaction
    results: list[Result] = field(default_factory=list)

    def end(self, result: Result) -> None:
        self.results.append(result)
        if self.outcome is not None:
            self.world.acknowledge(self.change, self.outcome)

    @property
    def outcome(self) -> Outcome | None:
        result = self.results[0] if self.results else None
        return None if isinstance(result, Refused | Unreachable | Full | Forgotten) else result


class Read:
    """A read barrier. When it completes, the member must have applied everything acknowledged before it began."""

    def __init__(self, world: "Simulation", member: Member) -> None:
        self.done = False
        self._world = world
        self._member = member
        self._at_least = world.highest
        member.running.reads.begin(self._end)
        member.wake()

    def _end(self) -> None:
        self.done = True
        applied = self._member.running.state.index
        self._world.require(
            applied >= self._at_least, f"member {self._member.number} read {applied}, committed was {self._at_least}"
        )
