"""Deterministic simulation of a Raft cluster with a virtual clock, network and disks.

All randomness comes from one seed. The Raft and database invariants are checked at every step. Faults are scheduled by
a `Nemesis` or by the test.
"""

import heapq
import itertools
import random
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass

import msgspec

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.pysyncobj_adapter import Consensus, Message
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Committed, Members, Outcome, Transaction, encode
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.transport import IDLE_TIMEOUT, PING_INTERVAL
from tests.harness.raft import invariants
from tests.harness.raft.actors import Call, Member, Read
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.transactions import increment_counter, member_put, seed_ids, transaction

CLUSTER = "simulated"
SMALL = Limits(
    snapshot_entries=30,
    snapshot_bytes=1 << 20,
    trail_entries=8,
    trail_bytes=1 << 18,
    segment_bytes=4096,
    history_segment_bytes=16384,
)


@dataclass(frozen=True)
class Noise:
    """Probabilities that a link drops, duplicates or reorders a message."""

    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


QUIET = Noise()


class InvariantViolation(AssertionError):
    """A Raft or database invariant was violated. The message gives the seed, the time and the members' states."""


class Simulation:
    """The simulated clock, links and members.

    `off` names message checks and durability rules to disable, so that tests can show that they are needed.
    """

    def __init__(self, seed: int, limits: Limits = SMALL, off: Collection[str] = ()) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        seed_ids(seed)
        self.limits = limits
        self.off = off
        self.now = 1000.0
        self.members: dict[int, Member] = {}
        self.links: dict[tuple[int, int], int] = {}  # (lower, higher) -> generation of the link
        self.blocked: set[tuple[int, int]] = set()
        # (sender, receiver) -> deliveries held back by a one-way cut
        self._held: dict[tuple[int, int], list[Callable[[], None]]] = {}
        self.delay = (0.0005, 0.004)
        self.slow_disk = 0.02
        self.noise = QUIET
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._generations = itertools.count(1)
        self._busy_until: dict[tuple[int, int], float] = {}
        # State for the invariant checks
        self.committed: dict[int, bytes] = {}
        self.leaders: dict[int, int] = {}
        self.acknowledged: dict[str, Outcome] = {}
        self.marked: set[str] = set()  # Transactions that write their ID to the table "done".
        self.highest = 1
        self.snapshots = self.resyncs = self.failovers = 0
        self.installed: dict[int, set[int]] = defaultdict(set)  # Indexes of the snapshots that each member installed.
        self.cluster = CLUSTER

    # Time

    def at(self, when: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (max(when, self.now), next(self._numbers), event))

    def after(self, delay: float, event: Callable[[], None]) -> None:
        self.at(self.now + delay, event)

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance the clock by `seconds`, or until `until` is true. Return whether it became true."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            if until is not None and until():
                return True
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = max(self.now, end)
        return until is not None and until()

    def disk_delay(self, disk: MemoryDisk) -> float:
        if self.rng.random() < self.slow_disk:
            return self.rng.uniform(0.05, 0.6)
        return disk.slowness * self.rng.uniform(0.0002, 0.003)

    # Members and links

    def bootstrap(self, count: int, voters: int | None = None) -> None:
        """Create `count` members with the same initial configuration and member records."""
        numbers = range(1, count + 1)
        voting = numbers if voters is None else range(1, voters + 1)
        members = Members(tuple(voting), tuple(number for number in numbers if number not in voting))
        documents = tuple(member_put(number, voter=number in voting) for number in numbers)
        initial = encode(transaction(State(), 0, writes=documents))
        for number in numbers:
            self.add(number, members, initial)

    def bootstrap_with_leader(self, count: int) -> Member:
        """Create a cluster of `count` voters without disk stalls and return its leader."""
        self.slow_disk = 0.0
        self.bootstrap(count)
        assert self.run(5, lambda: self.leader() is not None)
        leader = self.leader()
        assert leader is not None
        return leader

    def add(self, number: int, members: Members, initial: bytes | None = None) -> Member:
        disk = MemoryDisk(self.rng, self.off)
        identity = Identity(CLUSTER, 1, number)
        wal.create(disk, identity, members, initial)
        member = self.members[number] = Member(self, number, disk)
        member.start()
        return member

    def _pair(self, a: int, b: int) -> tuple[int, int]:
        return (min(a, b), max(a, b))

    def link_up(self, a: int, b: int) -> None:
        pair = self._pair(a, b)
        up = pair not in self.links and pair not in self.blocked and a != b
        if up and self.members[a].alive and self.members[b].alive:
            self.links[pair] = next(self._generations)
            self._ping(pair, self.links[pair])
            for first, other in (pair, pair[::-1]):
                self.members[first].running.set_connected(other, up=True)
                self.members[first].wake()

    def _ping(self, pair: tuple[int, int], generation: int) -> None:
        """Send keepalive pings, as the transport does on idle connections."""
        if self.links.get(pair) == generation:
            self.transmit(*pair, {"type": "ping"})
            self.transmit(*pair[::-1], {"type": "ping"})
            self.after(PING_INTERVAL, lambda: self._ping(pair, generation))

    def break_link(self, a: int, b: int, mend_after: float | None = 0.2) -> None:
        """Drop a link and its in-flight messages. It reconnects after `mend_after` seconds or, if None, on `heal`."""
        pair = self._pair(a, b)
        if self.links.pop(pair, None) is not None:
            for first, other in (pair, pair[::-1]):
                if self.members[first].alive:
                    self.members[first].running.set_connected(other, up=False)
                    self.members[first].wake()
        if mend_after is not None:
            self.after(mend_after, lambda: self.link_up(a, b))

    def partition(self, side: Collection[int]) -> None:
        for a in side:
            for b in self.members.keys() - set(side):
                self.blocked.add(self._pair(a, b))
                self.break_link(a, b, None)

    def cut_one_way(self, sender: int, to: int) -> None:
        """Hold back messages from `sender` to `to`. The other direction works until `to` times the link out."""
        self._held.setdefault((sender, to), [])
        generation = self.links.get(self._pair(sender, to))

        def find_dead() -> None:
            if (sender, to) in self._held and self.links.get(self._pair(sender, to)) == generation:
                self.blocked.add(self._pair(sender, to))
                self.break_link(sender, to, None)

        self.after(IDLE_TIMEOUT, find_dead)

    def heal(self) -> None:
        held, self._held = self._held, {}
        for arrive in itertools.chain.from_iterable(held.values()):
            arrive()
        self.blocked.clear()
        for a, b in itertools.combinations(self.members, 2):
            self.link_up(a, b)

    def kill(self, number: int, *, power: bool = True) -> None:
        """Cut a member's power or, with `power=False`, kill only its process and keep the page cache."""
        if self.members[number].on:
            for other in self.members:
                self.break_link(number, other, None)
            self.members[number].stop()
        if power:
            self.members[number].disk.cut_power()

    def start(self, number: int) -> None:
        """Start a member, unless its disk is failing: it is then started when that fault ends."""
        if not self.members[number].on and not self.members[number].disk.failing:
            self.members[number].start()

    def transmit(self, sender: int, to: int, message: Message) -> None:
        """Deliver a message after a random delay, in order except for noise. It is lost if its link drops."""
        generation = self.links.get(self._pair(sender, to))
        data = msgspec.msgpack.encode(message)
        for arrival in self._arrivals(sender, to):
            self.at(arrival, lambda: self._come(sender, to, lambda: self._arrive(sender, to, generation, data)))

    def _come(self, sender: int, to: int, arrive: Callable[[], None]) -> None:
        held = self._held.get((sender, to))
        arrive() if held is None else held.append(arrive)

    def _arrivals(self, sender: int, to: int) -> list[float]:
        """Return the arrival times of a message: none if it is lost, two if it is duplicated."""
        noise, rng = self.noise, self.rng
        arrival = max(self.now + rng.uniform(*self.delay), self._busy_until.get((sender, to), 0.0))
        if noise is QUIET:
            self._busy_until[sender, to] = arrival
            return [arrival]
        if rng.random() < noise.loss:
            return []
        if rng.random() < noise.reorder:  # A delayed message does not block later ones.
            return [arrival + 20 * rng.uniform(*self.delay)]
        self._busy_until[sender, to] = arrival
        again = rng.random() < noise.duplicate
        return [arrival, arrival + 5 * rng.uniform(*self.delay)] if again else [arrival]

    def _arrive(self, sender: int, to: int, generation: int | None, data: bytes) -> None:
        receiver = self.members[to]
        if generation is not None and self.links.get(self._pair(sender, to)) == generation and receiver.alive:
            receiver.running.inbox.append((sender, msgspec.msgpack.decode(data)))
            receiver.wake()

    # Clients

    def leader(self) -> Member | None:
        """Return the running leader with the highest term."""
        leading = [member for member in self.members.values() if member.alive and member.running.core.is_leader]
        return max(leading, key=lambda member: member.running.core.term, default=None)

    def propose(self, number: int, change: Transaction, patience: float = 5.0) -> Call:
        """Propose a transaction through a member, with a timeout of `patience` seconds."""
        call = Call(self, number, change)
        driver = self.members[number].running
        waiter = driver.proposals.propose(change, encode(change), call.end)
        self.members[number].wake()
        self.after(patience, lambda: driver.proposals.cancel(waiter, call.end) if not call.results else None)
        return call

    def commit(self, number: int, change: Transaction, seconds: float = 20.0) -> Outcome:
        """Propose a transaction, retrying until it has an outcome."""
        end = self.now + seconds
        while self.now < end:
            call = self.propose(number, change, 1.0)
            if self.run(1.0, lambda call=call: bool(call.outcome)):
                assert call.outcome is not None
                return call.outcome
        raise InvariantViolation(f"seed {self.seed}: no outcome within {seconds} s: {self.describe()}")

    def acknowledge(self, change: Transaction, outcome: Outcome) -> None:
        known = self.acknowledged.setdefault(change.id, outcome)
        self.require(known == outcome, f"{change.id} was answered {known}, then {outcome}")
        if any((write.table, write.name) == ("done", change.id) for write in change.writes):
            self.marked.add(change.id)
        if isinstance(outcome, Committed):
            self.highest = max(self.highest, outcome.index)

    def read(self, number: int) -> Read:
        return Read(self, self.members[number])

    # Invariants

    def require(self, holds: bool, message: str) -> None:
        if not holds:
            raise InvariantViolation(f"seed {self.seed} at {self.now - 1000:.3f} s: {message}\n{self.describe()}")

    def describe(self) -> str:
        lines = []
        for member in self.members.values():
            if member.alive:
                core, journal = member.running.core, member.running.journal
                role = "leader" if core.is_leader else f"follows {core.leader}"
                where = f"applied {core.applied} commit {core.commit} last {journal.last} durable {journal.durable}"
                lines.append(
                    f"  {member.number}: term {core.term} {role} {where} base {journal.base} {journal.members}"
                )
            else:
                lines.append(f"  {member.number}: off")
        return "\n".join(lines)

    def watch_applies(self, member: Member) -> None:
        """Check State Machine Safety: every member always applies the same entry at a given index."""
        driver = member.running
        apply = driver.core._apply_entry

        def checked(index: int, command: bytes) -> bool:
            self.require(index == member.applied + 1, f"member {member.number} applies {index} after {member.applied}")
            known = self.committed.setdefault(index, command)
            self.require(known == command, f"member {member.number} applies another entry at {index}")
            member.applied = index
            return bool(apply(index, command))

        install = driver.core.install

        def installed(index: int) -> None:
            self.require(index >= member.applied, f"member {member.number} goes back to {index}")
            self.snapshots += 1
            self.installed[member.number].add(index)
            member.applied = index
            install(index)

        driver.core._apply_entry = checked
        driver.core.install = installed  # type: ignore[method-assign]

    def check(self, member: Member) -> None:
        """Check Election Safety and Leader Completeness after a step."""
        core: Consensus = member.running.core
        if not core.is_leader or self.leaders.get(core.term) == member.number:
            return
        self.require(core.term not in self.leaders, f"two leaders in term {core.term}")
        self.leaders[core.term] = member.number
        journal = member.running.journal
        for index, command in self.committed.items():
            if index > journal.base:
                held = journal.entries(index, index)
                complete = bool(held) and held[0][0] == command
                self.require(complete, f"leader {member.number} of term {core.term} lacks committed entry {index}")

    def check_logs(self) -> None:
        """Check Log Matching: logs with the same term at an index are identical up to that index."""
        journals = [member.running.journal for member in self.members.values() if member.alive]
        for first, other in itertools.combinations(journals, 2):
            start, end = max(first.base, other.base) + 1, min(first.last, other.last)
            pairs = list(zip(first.entries(start, end), other.entries(start, end), strict=True))
            agreed = False
            for ours, theirs in reversed(pairs):
                agreed = agreed or ours[2] == theirs[2]
                self.require(not agreed or ours == theirs, f"logs with the same term differ at {ours[1]}")

    def end_faults(self) -> None:
        """End all faults."""
        self.slow_disk, self.noise = 0.0, QUIET
        for member in self.members.values():
            if member.disk.failing:
                # It may learn of a failed sync later, and would then rightly exit.
                self.kill(member.number, power=False)
            member.disk.full = member.disk.failing = False
            member.disk.slowness = 1.0
        for number in self.members:
            self.start(number)
        self.heal()

    def settle(self, seconds: float = 30.0, at_rest: Callable[[], bool] = lambda: True) -> None:
        """End all faults and check that the members converge with every acknowledged transaction.

        Args:
            seconds: Timeout of each phase.
            at_rest: Returns whether all joins and removals have completed.
        """
        self.end_faults()

        def healed() -> bool:
            return all(m.alive and not m.healing for m in self.members.values() if self._is_not_removed(m))

        self.require(self.run(seconds, healed), "a member does not get its state from the others")
        self.require(self.run(seconds, at_rest), "a member that comes or goes does not get there")
        self.run(2.0)  # Let removed members learn of their removal.
        self.require(self.run(seconds, healed), "a member that fell last does not come back")
        numbers = [number for number, member in self.members.items() if self._is_not_removed(member)]
        wronged = [number for number in numbers if self.members[number].running.halt.removed]
        self.require(not wronged, f"members {wronged} were told that they are removed, and are not")
        last = increment_counter(self.members[numbers[0]].running.state, 1, "settled")
        outcome = self.commit(numbers[0], last, seconds)
        self.require(isinstance(outcome, Committed), f"the last commit ended as {outcome}")
        drivers_ = [self.members[number].running for number in numbers]
        together = self.run(seconds, lambda: len({driver.state.index for driver in drivers_}) == 1)
        self.require(together, "members do not come to the same index")
        self.require(len({driver.state.digest() for driver in drivers_}) == 1, "members differ in their state")
        state = drivers_[0].state
        for identity, outcome in self.acknowledged.items():
            if isinstance(outcome, Committed) and identity in self.marked:
                known = state.get("done", "", identity)
                self.require(known is not None, f"acknowledged transaction {identity} ({outcome}) is lost")
        invariants.check_counters(self, state)
        self.check_logs()
        for driver in drivers_:
            invariants.check_history(self, self.members[driver.identity.member])

    def _is_not_removed(self, member: Member) -> bool:
        """Return whether the member has not been removed, according to the newest state."""
        states = [other.running.state for other in self.members.values() if other.alive]
        newest = max(states, key=lambda state: state.index, default=State())
        known = membership.members_in(newest).get(member.number)
        return known is None or known.phase != "removed"
