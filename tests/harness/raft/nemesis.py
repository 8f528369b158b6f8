"""Random client workloads and fault schedules for the Raft simulation."""

from collections.abc import Collection
from dataclasses import dataclass, field

from lxdnode.raft.consensus import membership
from lxdnode.raft.fsm.transaction import Transaction
from tests.harness.raft.actors import Call, Member
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.membership_churn import MembershipChurn
from tests.harness.raft.resync import corrupt_store, lose_store
from tests.harness.raft.simulation import QUIET, Noise, Simulation
from tests.harness.raft.transactions import increment_counter

FAULTS = (
    *("kill", "kill", "kill_all", "break_link", "break_link", "partition", "cut_one_way"),
    *("unseat", "pause", "disturb", "fill", "slow_disk"),
)
"""The faults to choose from. Repeated entries are more likely."""

CLIENT_INTERVAL, FAULT_INTERVAL = 0.05, 0.3  # Mean seconds between one client's calls, and between faults.


@dataclass
class Nemesis:
    """Runs clients and injects faults into a simulation, driven entirely by its seed."""

    world: Simulation
    damage: bool = False  # Corrupt or lose stores.
    failing: bool = False  # Make syncs fail.
    turnover: MembershipChurn | None = None  # Join and remove members.
    only: Collection[str] = ()  # A subset of FAULTS; empty means all.
    retried: list[Transaction] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    over: bool = False
    unseating: bool = False

    def run(self, seconds: float, *, faults: bool = True) -> None:
        for client in range(4):
            self._client(client)
        if faults:
            self._fault()
        self.world.run(seconds)
        self.over = True

    def _client(self, client: int) -> None:
        world = self.world
        if self.over:
            return
        world.after(world.rng.expovariate(1 / CLIENT_INTERVAL), lambda: self._client(client))
        alive = [number for number, member in world.members.items() if member.alive and not member.running.halt.removed]
        if not alive:
            return
        number = world.rng.choice(alive)
        if world.rng.random() < 0.2:
            world.read(number)
        elif self.retried and world.rng.random() < 0.3:
            self.calls.append(world.propose(number, self.retried.pop()))
        else:
            counter = f"c{world.rng.randint(0, 20)}"
            change = increment_counter(world.members[number].running.state, number, counter)
            self.calls.append(world.propose(number, change))
            if world.rng.random() < 0.3:
                self.retried.append(change)

    def _fault(self) -> None:
        world = self.world
        if self.over:
            return
        world.after(world.rng.expovariate(1 / FAULT_INTERVAL), self._fault)
        faults = [fault for fault in FAULTS if not self.only or fault in self.only]
        more = ["fail_syncs"] if self.failing else []
        more += ["damage"] if self.damage else []
        more += ["turn_over"] if self.turnover else []
        getattr(self, f"_{world.rng.choice([*faults, *more])}")()

    def _number(self) -> int:
        leader = self.world.leader()
        if leader is not None and self.world.rng.random() < 0.4:
            return leader.number
        return self.world.rng.choice(list(self.world.members))

    def _kill(self) -> None:
        number = self._number()
        self.world.kill(number, power=self.world.rng.random() < 0.5)
        self.world.after(self.world.rng.uniform(0.05, 2.5), lambda: self.world.start(number))

    def _kill_all(self) -> None:
        """Kill all members and restart them at random times, often one of them late."""
        world, rng = self.world, self.world.rng
        power, late = rng.random() < 0.7, rng.choice([0, *world.members])
        for number in list(world.members):
            world.kill(number, power=power)
            away = rng.uniform(0.05, 1.0) + 2.5 * (number == late)
            world.after(away, lambda number=number: world.start(number))

    def _break_link(self) -> None:
        others = list(self.world.members)
        a, b = self.world.rng.sample(others, 2) if len(others) > 1 else (others[0], others[0])
        self.world.break_link(a, b, self.world.rng.uniform(0.01, 1.0))

    def _partition(self) -> None:
        self.world.partition([self._number()])
        self.world.after(self.world.rng.uniform(0.2, 3.0), self.world.heal)

    def _unseat(self) -> None:
        """Partition each new leader as soon as it is elected, so that their logs diverge.

        The first leader has a slow disk and may be re-elected. Finally, all members are killed or the partition heals.
        """
        leader = self.world.leader()
        if leader is not None and not self.unseating:
            self.unseating, leader.disk.slowness = True, 100.0
            self._unseat_next(0, self.world.rng.choice((1, 2, 2, 3)), leader.disk)

    def _unseat_next(self, before: int, turns: int, disk: MemoryDisk) -> None:
        world, leader = self.world, self.world.leader()
        if self.over:
            return
        if leader is None or leader.number == before:
            world.after(world.rng.uniform(0.0, 0.004), lambda: self._unseat_next(before, turns, disk))
        elif turns:
            world.heal()
            world.partition([leader.number])
            self._unseat_next(leader.number, turns - 1, disk)
        else:
            world.after(world.rng.uniform(0.0, 0.2), world.rng.choice((self._kill_all, world.heal)))
            world.after(0.5, lambda: self._end_unseating(disk))

    def _end_unseating(self, disk: MemoryDisk) -> None:
        self.unseating, disk.slowness = False, 1.0
        self.world.heal()

    def _cut_one_way(self) -> None:
        a, b = self._number(), self._number()
        if a != b:
            self.world.cut_one_way(a, b)
            self.world.after(self.world.rng.uniform(0.2, 6.0), self.world.heal)

    def _slow_disk(self) -> None:
        """Slow a disk down 30 to 300 times, so that writes and snapshots usually outlast an election."""
        disk = self.world.members[self._number()].disk
        disk.slowness = self.world.rng.choice((30.0, 100.0, 300.0))
        self.world.after(self.world.rng.uniform(0.5, 6.0), lambda: setattr(disk, "slowness", 1.0))

    def _fill(self) -> None:
        """Fill a disk temporarily."""
        disk = self.world.members[self._number()].disk
        disk.full, disk.copy_on_write = True, self.world.rng.random() < 0.5
        self.world.after(self.world.rng.uniform(0.2, 3.0), lambda: setattr(disk, "full", False))

    def _fail_syncs(self) -> None:
        """Make syncs fail on some members for a while, then restart them, usually with a power loss."""
        world = self.world
        for number in world.rng.sample(list(world.members), world.rng.randint(1, len(world.members))):
            if world.members[number].alive and world.members[number].healing is None:
                world.members[number].disk.failing = True
                world.after(world.rng.uniform(0.2, 2.0), lambda number=number: self._mend_syncs(number))

    def _mend_syncs(self, number: int) -> None:
        self.world.members[number].disk.failing = False
        self.world.kill(number, power=self.world.rng.random() < 0.7)
        self.world.start(number)

    def _damage(self) -> None:
        """Corrupt or lose one member's store, only while all are healthy: a majority's loss is unrecoverable."""
        world = self.world
        number = self._number()
        if not world.members[number].on or not all(self._is_healthy(member) for member in world.members.values()):
            return
        world.kill(number)
        world.members[number].flipped = True
        (corrupt_store if world.rng.random() < 0.8 else lose_store)(world, number)
        world.after(world.rng.uniform(0.05, 1.5), lambda: world.start(number))

    def _is_healthy(self, member: Member) -> bool:
        """Return whether neither this member nor, as far as it knows, any other is resyncing."""
        if member.flipped or member.healing:
            return False
        if not member.alive or member.running.halt.removed:
            return True
        documents = membership.members_in(member.running.state).values()
        returning = any(document.phase == "learner" for document in documents)
        return not returning and len(member.running.journal.members.voters) >= 3

    def _turn_over(self) -> None:
        assert self.turnover is not None
        if self.turnover.wanted:
            return
        if len(self.world.members) < 9 and self.world.rng.random() < 0.6:
            self.turnover.join()
        else:
            self.turnover.leave(self._number())

    def _disturb(self) -> None:
        """Make links drop, duplicate and reorder messages for a while."""
        rng = self.world.rng
        noise = Noise(rng.uniform(0, 0.2), rng.uniform(0, 0.2), rng.uniform(0, 0.2))
        self.world.noise = noise

        def calm() -> None:
            if self.world.noise is noise:
                self.world.noise = QUIET

        self.world.after(rng.uniform(0.3, 3.0), calm)

    def _pause(self) -> None:
        member = self.world.members[self._number()]
        if member.alive:
            member.pause(self.world.rng.uniform(0.1, 3.0))
