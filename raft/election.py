"""Pre-vote, candidate eligibility and leadership transfer.

This module decides when a member may stand for election. pysyncobj runs the election itself.
"""

from collections.abc import Callable, Collection

from lxdnode.raft.core import ELECTION_MIN, Core, Message
from lxdnode.raft.guard import Guard
from lxdnode.raft.journal import Journal

HAND_OVER_LIMIT = 2.0  # Seconds that proposals are paused before a leadership transfer is abandoned.
VOTE_LIMIT = 10.0  # Maximum seconds to wait for votes from members with slow disks.


class Election:
    """Decides when this member starts an election, and transfers leadership.

    Call `check` before each Raft tick. It suppresses any candidacy that has not won a pre-vote.
    """

    def __init__(
        self,
        core: Core,
        journal: Journal,
        guard: Guard,
        send: Callable[[int, Message], None],
        off: Collection[str] = (),
    ) -> None:
        self._core = core
        self._journal = journal
        self._guard = guard
        self._send = send
        self._off = off
        self._asked_in = -1  # Term of the pre-vote in progress.
        self._promises: set[int] = set()
        self._backed_in = -1  # Term in which this member won the pre-vote.
        self._asked_by_leader = False
        self._heir: tuple[int, float] | None = None
        self._asked_heir = 0  # Target of the last leadership transfer.
        self._writing_since: float | None = None  # When the pending write of term and vote began.
        self._patient_until = float("-inf")
        self.barred = False  # Removed from the cluster, or unable to apply committed entries.

    @property
    def own(self) -> int:
        return self._journal.identity.member

    @property
    def may_stand(self) -> bool:
        is_fit = not self.barred and not self._guard.is_behind_its_loss
        return is_fit and (self.own in self._journal.members.voters or self._is_needed)

    @property
    def _is_needed(self) -> bool:
        """Whether this member must remain eligible although an uncommitted entry removes its vote.

        This applies when it was one of an even number of voters. Members that lack the entry may need its vote but
        cannot get it, so no other member could be elected (Raft dissertation, 4.2.2). pysyncobj counts this member's
        own vote, and only with an even number does such a majority include a majority of the remaining voters.
        """
        journal = self._journal
        return len(journal.members.voters) % 2 == 1 and self.own in journal.members_at(journal.commit).voters

    def check(self, now: float, linked: Collection[int]) -> None:
        self._time_disk(now)
        if self._core.is_leader:
            # Transfer leadership if the disk hangs (the in-memory log would grow indefinitely) or if this leader is not
            # a voter.
            if self._heir is None and (self._core.is_stuck(self.own) or self.own not in self._journal.members.voters):
                self.hand_over(now, linked)
            return
        self._asked_by_leader = self._asked_by_leader and self._core.term == self._backed_in
        if self._asked_by_leader:
            self._core.campaign()  # A heartbeat from the outgoing leader may have postponed it.
        if self._core.election_at() >= now:
            self._backed_in = -1  # A pre-vote result is void once a leader has been heard from.
            return
        self._core.forget_leader()
        if not self.may_stand:
            self._core.postpone_election(now)
        elif not self._is_backed():
            self._ask(now)

    def _time_disk(self, now: float) -> None:
        """Delay the next election in proportion to the time taken to persist the term and vote.

        Other members may take as long. Starting a new election before their votes arrive would abort the current one,
        and this could repeat forever.
        """
        if self._writing_since is not None:
            self._patient_until = now + min(2 * (now - self._writing_since), VOTE_LIMIT)
        if self._journal.settled:
            self._writing_since = None
        elif self._writing_since is None:
            self._writing_since = now

    def _is_backed(self) -> bool:
        alone = self._journal.members.voters == (self.own,)
        return alone or self._backed_in == self._core.term or "pre_vote" in self._off

    def _ask(self, now: float) -> None:
        """Start a pre-vote, to check that an election can be won before raising the term (Raft dissertation, 9.6)."""
        self._core.postpone_election(now)
        if now < self._patient_until:
            return
        self._asked_in, self._promises = self._core.term, {self.own}
        question = {"last_log_index": self._journal.last, "last_log_term": self._journal.last_term}
        for member in self._journal.members.voters:
            if member != self.own:
                self._send(member, {"type": "prevote", "term": self._core.term, **question})

    def on_prevote(self, now: float, member: int, message: Message) -> None:
        """Grant a pre-vote if no leader is alive and the candidate's log is up to date. Changes no state."""
        if message["term"] < self._core.term:
            self._send(member, {"type": "stale", "term": self._core.term})
        elif self._guard.is_behind_its_loss and "who_forgot_elects_nobody" not in self._off:
            return
        elif not self._journal.settled:
            return  # Replies would queue behind the disk and be sent together, so all candidates would start at once.
        elif not self._leader_lives(now) and self._is_current(member, message):
            self._send(member, {"type": "prevote_ok", "term": self._core.term, "asked": message["term"]})

    def _leader_lives(self, now: float) -> bool:
        return self._core.is_leader or now - self._guard.heard_at < ELECTION_MIN

    def _is_current(self, member: int, message: Message) -> bool:
        """Return whether a candidate's log is recent enough for a pre-vote, by the same test as for a real vote."""
        theirs = (message["last_log_term"], message["last_log_index"])
        own = (self._journal.last_term, self._journal.last)
        return theirs > own or (theirs == own and member in self._journal.members)

    def on_promise(self, member: int, message: Message) -> None:
        if message["asked"] != self._asked_in or self._asked_in != self._core.term:
            return
        if member not in self._journal.members.voters or self._core.leader is not None:
            return  # A leader has been heard from since the pre-vote began.
        self._promises.add(member)
        if len(self._promises.intersection(self._journal.members.voters)) >= self._journal.members.quorum:
            self._backed_in = self._core.term
            self._core.campaign()

    def on_handed_over(self, member: int, message: Message) -> None:
        """Handle the leader's TimeoutNow message by starting an election without a pre-vote."""
        if member == self._core.leader and message["term"] == self._core.term and self.may_stand:
            self._backed_in, self._asked_by_leader = self._core.term, True

    def stamp(self, message: Message) -> None:
        """Flag a vote request as a leadership transfer, so that voters accept it while the old leader is alive."""
        if self._asked_by_leader and message["term"] == self._backed_in + 1:
            message["transfer"] = True

    # Leadership transfer.

    def hand_over(self, now: float, linked: Collection[int]) -> None:
        """Start transferring leadership to the connected voter with the most complete log. Leader only.

        Ties are broken round-robin, because a voter that cannot lead (its disk may be full too) does not report that.
        """
        heirs = [member for member in self._journal.members.voters if member in linked]
        if self._core.is_leader and heirs:
            self._asked_heir = max(heirs, key=lambda heir: (self._core.match(heir), heir < self._asked_heir, heir))
            self._heir = (self._asked_heir, now + HAND_OVER_LIMIT)

    def is_handing_over(self, now: float) -> bool:
        """Advance a leadership transfer, and return whether one is in progress.

        Proposals must pause meanwhile, so that the target catches up. It is then told to start an election.
        """
        if self._heir is None:
            return False
        heir, until = self._heir
        if not self._core.is_leader or now > until:
            self._heir = None
            return False
        if self._core.match(heir) == self._journal.last:
            self._send(heir, {"type": "timeout_now", "term": self._core.term})
        return True
