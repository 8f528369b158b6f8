"""Simulate the loss of a member's Raft store and its resync from the other members.

As in the daemon, the member is demoted, creates an empty store, catches up and announces itself.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from lxdnode.raft.consensus import membership
from lxdnode.raft.fsm.transaction import Committed, Expect, Members, Outcome
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.framing import payloads
from lxdnode.raft.storage.log import Identity
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.transactions import member_put, transaction

if TYPE_CHECKING:
    from tests.harness.raft.actors import Member
    from tests.harness.raft.simulation import Simulation

RETRY_INTERVAL = 0.5


def corrupt_store(world: "Simulation", number: int) -> None:
    """Flip one bit in a stopped member's write-ahead log or newest snapshot."""
    disk = world.members[number].disk
    names = sorted(name for name in disk.names() if name.startswith("journal-") and not name.endswith(".new"))
    newest = max((name for name in disk.names() if name.startswith("snapshot-")), default=None)
    name = world.rng.choice([*names, newest] if newest else names)
    whole = max(end for end, _ in payloads(disk.read(name)))  # Damage in a torn tail need not be detected.
    disk.flip(name, whole)


def lose_store(world: "Simulation", number: int) -> None:
    """Replace a stopped member's disk with an empty one."""
    world.members[number].disk = MemoryDisk(world.rng, world.off)


class Resync:
    """The resync of one member, which lasts until it has a store that it can start from."""

    def __init__(self, member: "Member") -> None:
        self._member = member
        self._world = member.world
        self._identity = Identity(self._world.cluster, 1, member.number)
        self.index = 0  # Index of the demotion; 0 until it is committed.

    def begin(self) -> None:
        """Request the demotion, retrying while the member is powered on."""
        life = self._member.life
        self._repeat(life, self._demote)

    def _repeat(self, life: int, step: Callable[[], bool]) -> None:
        """Repeat a step until it returns True or the member stops."""
        if life == self._member.life and not step():
            self._world.after(RETRY_INTERVAL, lambda: self._repeat(life, step))

    def _demote(self) -> bool:
        if "lost_votes_are_demoted" in self._world.off:
            self._recreate_store(0, 0, Members(tuple(self._world.members)))
            return True
        helper = self._helper()
        if helper is None:
            return False
        state = helper.running.state
        known = state.get(membership.TABLE, "", str(self._member.number))
        result = membership.members_in(state).get(self._member.number)
        if result is None:
            return False  # The helper's own store is still empty.
        if result.phase == "removed":
            return True  # A removed member does not resync.
        phase = result.phase
        put = member_put(self._member.number, voter=False, phase="learner" if phase == "member" else phase)
        expects = (Expect(membership.TABLE, "", str(self._member.number), known.revision if known else 0),)
        change = transaction(state, helper.number, writes=(put,), expects=expects)
        call = self._world.propose(helper.number, change)
        life, helper_life = self._member.life, helper.life

        def done() -> bool:
            outcome: Outcome | None = call.outcome
            if outcome is None and helper_life == helper.life and not call.results:
                return False
            if not isinstance(outcome, Committed) or helper_life != helper.life:
                return True
            if self.index == 0:
                others = tuple(number for number in self._world.members if number != self._member.number)
                self._recreate_store(helper.running.core.term, outcome.index, Members((), others))
            return True

        self._repeat(life, done)
        return self.index > 0

    def _helper(self) -> "Member | None":
        whole = [
            other
            for other in self._world.members.values()
            if other is not self._member and other.alive and other.healing is None and not other.running.halt.removed
        ]
        return self._world.rng.choice(whole) if whole else None

    def _recreate_store(self, term: int, index: int, members: Members) -> None:
        member = self._member
        member.disk = MemoryDisk(self._world.rng, self._world.off)
        self.index = max(index, 1)
        wal.create(member.disk, self._identity, members, lost_term=term)
        member.run(copy_until=index)
        member.connect()
        read = self._world.read(member.number)

        def caught_up() -> bool:
            journal = member.running.journal
            if not read.done or journal.durable < max(index, member.running.state.index):
                return False
            member.healing = None  # From now on a restart uses this store.
            self._repeat(member.life, self._join)
            return True

        self._repeat(member.life, caught_up)

    def _join(self) -> bool:
        """Set the member's phase back to "member". The leader then promotes it to voter."""
        driver = self._member.running
        known = membership.members_in(driver.state).get(self._member.number)
        if known is None or known.phase != "learner":
            return True
        put = member_put(self._member.number, voter=False)
        self._world.propose(self._member.number, transaction(driver.state, self._member.number, writes=(put,)), 1.0)
        return False


def resume(member: "Member") -> None:
    """Finish a resync that was interrupted after catching up but before the announcement."""
    healing = Resync(member)
    healing._repeat(member.life, healing._join)
