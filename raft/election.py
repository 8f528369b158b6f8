"""When this member may stand for election: pre-vote, who may never, and the hand-over of the lead.

Owns the moment of a candidacy; the election itself is pysyncobj's, the judgement of votes the guard's."""

from collections.abc import Callable, Collection

from lxdnode.raft.core import ELECTION_MIN, Core, Message
from lxdnode.raft.guard import Guard
from lxdnode.raft.journal import Journal

HAND_OVER_LIMIT = 2.0  # seconds without proposals; then this member goes on leading
VOTE_LIMIT = 10.0  # seconds that an election is given at most, for disks that are slow to write votes


class Election:
    """`check` goes before each tick of the core: it takes the candidacy away that has no majority behind it."""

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
        self._asked_in = -1  # the term in which a pre-vote runs
        self._promises: set[int] = set()
        self._backed_in = -1  # the term in which a majority would vote for this member
        self._asked_by_leader = False
        self._heir: tuple[int, float] | None = None
        self._asked_heir = 0  # the last one
        self._writing_since: float | None = None  # term and vote
        self._patient_until = float("-inf")
        self.barred = False  # removed, or unable to apply what is committed

    @property
    def own(self) -> int:
        return self._journal.identity.member

    @property
    def may_stand(self) -> bool:
        is_fit = not self.barred and not self._guard.is_behind_its_loss
        return is_fit and (self.own in self._journal.members.voters or self._is_needed)

    @property
    def _is_needed(self) -> bool:
        """Whether this member has just lost its vote, as one of an even number. Those who lack the entry that says
        so may need that vote, and do not get it: nobody else could lead then (dissertation, 4.2.2).

        The library counts this member too. Only of an even number is such a majority also one of the others."""
        journal = self._journal
        return len(journal.members.voters) % 2 == 1 and self.own in journal.members_at(journal.commit).voters

    def check(self, now: float, linked: Collection[int]) -> None:
        self._time_disk(now)
        if self._core.is_leader:
            # Its disk hangs, and the log in its memory would grow without end; or it leads for want of another.
            if self._heir is None and (self._core.is_stuck(self.own) or self.own not in self._journal.members.voters):
                self.hand_over(now, linked)
            return
        self._asked_by_leader = self._asked_by_leader and self._core.term == self._backed_in
        if self._asked_by_leader:
            self._core.campaign()  # a heartbeat of the outgoing leader may have put it off
        if self._core.election_at() >= now:
            self._backed_in = -1  # promises count at once or never: a leader was heard behind them
            return
        self._core.forget_leader()
        if not self.may_stand:
            self._core.postpone_election(now)
        elif not self._is_backed():
            self._ask(now)

    def _time_disk(self, now: float) -> None:
        """The others may need as long for their votes as this member did. Who began another election before those
        have come would end this one, and so on for ever."""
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
        """Dissertation 9.6: ask whether an election could be won before raising the term."""
        self._core.postpone_election(now)
        if now < self._patient_until:
            return
        self._asked_in, self._promises = self._core.term, {self.own}
        question = {"last_log_index": self._journal.last, "last_log_term": self._journal.last_term}
        for member in self._journal.members.voters:
            if member != self.own:
                self._send(member, {"type": "prevote", "term": self._core.term, **question})

    def on_prevote(self, now: float, member: int, message: Message) -> None:
        """Promise a vote to a member whose log is no older, when no leader is alive here. Nothing is changed by it."""
        if message["term"] < self._core.term:
            self._send(member, {"type": "stale", "term": self._core.term})
        elif self._guard.is_behind_its_loss and "who_forgot_elects_nobody" not in self._off:
            return
        elif not self._journal.settled:
            return  # Promises would wait for the disk and leave together: all who asked would stand at the same moment.
        elif not self._leader_lives(now) and self._is_current(member, message):
            self._send(member, {"type": "prevote_ok", "term": self._core.term, "asked": message["term"]})

    def _leader_lives(self, now: float) -> bool:
        return self._core.is_leader or now - self._guard.heard_at < ELECTION_MIN

    def _is_current(self, member: int, message: Message) -> bool:
        """As `guard.strangers_must_be_ahead` has it for the vote."""
        theirs = (message["last_log_term"], message["last_log_index"])
        own = (self._journal.last_term, self._journal.last)
        return theirs > own or (theirs == own and member in self._journal.members)

    def on_promise(self, member: int, message: Message) -> None:
        if message["asked"] != self._asked_in or self._asked_in != self._core.term:
            return
        if member not in self._journal.members.voters or self._core.leader is not None:
            return  # This member had forgotten its leader when it asked: one was heard since.
        self._promises.add(member)
        if len(self._promises.intersection(self._journal.members.voters)) >= self._journal.members.quorum:
            self._backed_in = self._core.term
            self._core.campaign()

    def on_handed_over(self, member: int, message: Message) -> None:
        """The leader asks this member to lead: no pre-vote, and its vote requests are let through by the others."""
        if member == self._core.leader and message["term"] == self._core.term and self.may_stand:
            self._backed_in, self._asked_by_leader = self._core.term, True

    def stamp(self, message: Message) -> None:
        """Mark the vote requests of a hand-over: the others follow though they hear the old leader."""
        if self._asked_by_leader and message["term"] == self._backed_in + 1:
            message["transfer"] = True

    # Handing over the lead.

    def hand_over(self, now: float, linked: Collection[int]) -> None:
        """As leader: let the most advanced voter among `linked` lead. Of several each has its turn: one that cannot
        lead, since its disk is full as well, does not say so."""
        heirs = [member for member in self._journal.members.voters if member in linked]
        if self._core.is_leader and heirs:
            self._asked_heir = max(heirs, key=lambda heir: (self._core.match(heir), heir < self._asked_heir, heir))
            self._heir = (self._asked_heir, now + HAND_OVER_LIMIT)

    def is_handing_over(self, now: float) -> bool:
        """Whether nothing may be proposed, so that the heir catches up; it is asked to lead once it has everything."""
        if self._heir is None:
            return False
        heir, until = self._heir
        if not self._core.is_leader or now > until:
            self._heir = None
            return False
        if self._core.match(heir) == self._journal.last:
            self._send(heir, {"type": "timeout_now", "term": self._core.term})
        return True
