"""Simulate the daemon's voter management, joins and removals. Interrupted steps are retried."""

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.membership import TransferLeadership, VoteChange, plan_voter_change
from lxdnode.raft.fsm.transaction import Committed, Expect, Members
from tests.harness.raft.actors import Member
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import member_put, transaction

POLL_INTERVAL = 0.5


def put_member(member: Member, number: int, phase: str, voter: bool) -> None:
    """Propose a member record that replaces the revision known to `member`."""
    state = member.running.state
    known = state.get(membership.TABLE, "", str(number))
    expects = (Expect(membership.TABLE, "", str(number), known.revision if known else 0),)
    put = member_put(number, voter=voter, phase=phase)
    member.world.propose(member.number, transaction(state, member.number, writes=(put,), expects=expects), 2.0)


def commit_member(world: Simulation, number: int, *, phase: str = "member", voter: bool = False) -> None:
    """Write a member record through the leader and wait for the commit."""
    leader = world.leader()
    assert leader is not None
    put = member_put(number, voter=voter, phase=phase)
    change = transaction(leader.running.state, leader.number, writes=(put,))
    assert isinstance(world.commit(leader.number, change), Committed)


class MembershipChurn:
    """Reconciles voters and pending joins and removals every half second of the simulation."""

    def __init__(self, world: Simulation, max_voters: int = 3) -> None:
        self._world = world
        self._max_voters = max_voters
        self.wanted: dict[int, str] = {}  # member -> "join" or "leave"
        self._reconcile()

    def join(self) -> None:
        """Request that a new server joins."""
        number = max(self._world.members) + 1
        self.wanted.setdefault(number, "join")

    def leave(self, number: int) -> None:
        """Request a member's removal. The request is dropped if too few members would remain."""
        self.wanted.setdefault(number, "leave")

    def _reconcile(self) -> None:
        self._world.after(POLL_INTERVAL, self._reconcile)
        leader = self._world.leader()
        if leader is None or not leader.running.core.has_committed_in_term or leader.paused:
            return
        self._vote(leader)
        for number in list(self.wanted):
            (self._join if self.wanted[number] == "join" else self._leave)(leader, number)

    def _vote(self, leader: Member) -> None:
        driver = leader.running
        others = driver.journal.members.all - {leader.number}
        near = {other for other in others if driver.core.is_caught_up(other)}
        reachable = {leader.number, *(other for other in driver.connected if not driver.core.is_stuck(other))}
        step = plan_voter_change(driver.state, self._max_voters, reachable, near | {leader.number}, leader.number)
        if isinstance(step, TransferLeadership):
            driver.election.transfer_leadership(self._world.now, driver.connected)
        elif isinstance(step, VoteChange):
            phase = membership.members_in(driver.state)[step.member].phase
            put_member(leader, step.member, phase, step.voter)

    def _join(self, leader: Member, number: int) -> None:
        known = membership.members_in(leader.running.state).get(number)
        joiner = self._world.members.get(number)
        if known is None:
            put_member(leader, number, "joining", False)
        elif joiner is None:
            self._world.add(number, Members())
        elif known.phase != "joining":
            del self.wanted[number]
        elif joiner.alive and leader.running.core.is_caught_up(number):
            put_member(leader, number, "member", False)

    def _leave(self, leader: Member, number: int) -> None:
        documents = membership.members_in(leader.running.state)
        known = documents[number]
        serving = [member for member in documents.values() if member.phase == "member"]
        if known.phase == "removed" or (known.phase != "leaving" and len(serving) < 4):
            del self.wanted[number]
        elif known.phase != "leaving":
            put_member(leader, number, "leaving", known.voter)
        elif not known.voter:
            put_member(leader, number, "removed", False)
