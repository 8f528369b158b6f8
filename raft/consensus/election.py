"""Pre-vote, candidate eligibility and leadership transfer.

This module decides when a member may stand for election. pysyncobj runs the election itself.
"""

from collections.abc import Callable, Collection

from lxdnode.raft.consensus.message_checks import MessageChecker
from lxdnode.raft.consensus.pysyncobj_adapter import ELECTION_MIN, Consensus, Message
from lxdnode.raft.storage.log import RaftLog

TRANSFER_TIMEOUT = 2.0  # Seconds that proposals are paused before a leadership transfer is abandoned.
VOTE_LIMIT = 10.0  # Maximum seconds to wait for votes from members with slow disks.


class Election:
    """Decides when this member starts an election, and transfers leadership.

    Call `check` before each Raft tick. It suppresses any candidacy that has not won a pre-vote.
    """

    def __init__(
        self,
        core: Consensus,
        journal: RaftLog,
        guard: MessageChecker,
        send: Callable[[int, Message], None],
        disabled_checks: Collection[str] = (),
    ) -> None:
        self._core = core
        self._journal = journal
        self._guard = guard
        self._send = send
        self._disabled_checks = disabled_checks
        self._prevote_term = -1  # Term of the pre-vote in progress.
        self._prevotes: set[int] = set()
        self._prevote_won_term = -1  # Term in which this member won the pre-vote.
        self._asked_by_leader = False
        self._transfer: tuple[int, float] | None = None
        self._last_transfer_target = 0  # Target of the last leadership transfer.
        self._writing_since: float | None = None  # When the pending write of term and vote began.
        self._wait_for_votes_until = float("-inf")
        self.is_ineligible = False  # Removed from the cluster, or unable to apply committed entries.

    @property
    def own(self) -> int:
        return self._journal.identity.member

    @property
    def can_campaign(self) -> bool:
        is_fit = not self.is_ineligible and not self._guard.is_resyncing
        return is_fit and (self.own in self._journal.members.voters or self._is_needed)

    @property
    def _is_needed(self) -> bool:
        """Whether this member must still be able to run for leader while its demotion is uncommitted.

        This applies when it was one of an even number of voters. Members that lack the demotion entry may need its vote
        but cannot get it, so no other member could be elected (Raft dissertation, 4.2.2). pysyncobj counts this
        member's own vote, and only with an even number does such a majority include a majority of the remaining voters.
        """
        journal = self._journal
        return len(journal.members.voters) % 2 == 1 and self.own in journal.members_at(journal.commit).voters

    def check(self, now: float, connected: Collection[int]) -> None:
        self._time_disk(now)
        if self._core.is_leader:
            # Transfer leadership if the disk hangs (the in-memory log would grow indefinitely) or if this leader is not
            # a voter.
            if self._transfer is None and (
                self._core.is_stuck(self.own) or self.own not in self._journal.members.voters
            ):
                self.transfer_leadership(now, connected)
            return
        self._asked_by_leader = self._asked_by_leader and self._core.term == self._prevote_won_term
        if self._asked_by_leader:
            self._core.campaign()  # A heartbeat from the outgoing leader may have postponed it.
        if self._core.election_at() >= now:
            self._prevote_won_term = -1  # A pre-vote result is void once a leader has been heard from.
            return
        self._core.forget_leader()
        if not self.can_campaign:
            self._core.postpone_election(now)
        elif not self._has_won_prevote():
            self._start_prevote(now)

    def _time_disk(self, now: float) -> None:
        """Delay the next election in proportion to the time taken to persist the term and vote.

        Other members may take as long. Starting a new election before their votes arrive would abort the current one,
        and this could repeat forever.
        """
        if self._writing_since is not None:
            self._wait_for_votes_until = now + min(2 * (now - self._writing_since), VOTE_LIMIT)
        if self._journal.vote_is_durable:
            self._writing_since = None
        elif self._writing_since is None:
            self._writing_since = now

    def _has_won_prevote(self) -> bool:
        is_sole_voter = self._journal.members.voters == (self.own,)
        return is_sole_voter or self._prevote_won_term == self._core.term or "pre_vote" in self._disabled_checks

    def _start_prevote(self, now: float) -> None:
        """Start a pre-vote, to check that an election can be won before raising the term (Raft dissertation, 9.6)."""
        self._core.postpone_election(now)
        if now < self._wait_for_votes_until:
            return
        self._prevote_term, self._prevotes = self._core.term, {self.own}
        request = {"last_log_index": self._journal.last, "last_log_term": self._journal.last_term}
        for member in self._journal.members.voters:
            if member != self.own:
                self._send(member, {"type": "prevote", "term": self._core.term, **request})

    def on_prevote(self, now: float, member: int, message: Message) -> None:
        """Grant a pre-vote if no leader is alive and the candidate's log is up to date. Changes no state."""
        if message["term"] < self._core.term:
            self._send(member, {"type": "stale", "term": self._core.term})
        elif self._guard.is_resyncing and "withhold_vote_during_resync" not in self._disabled_checks:
            return
        elif not self._journal.vote_is_durable:
            return  # Replies would queue behind the disk and be sent together, so all candidates would start at once.
        elif not self._leader_is_alive(now) and self._is_current(member, message):
            self._send(member, {"type": "prevote_ok", "term": self._core.term, "asked": message["term"]})

    def _leader_is_alive(self, now: float) -> bool:
        return self._core.is_leader or now - self._guard.heard_at < ELECTION_MIN

    def _is_current(self, member: int, message: Message) -> bool:
        """Return whether a candidate's log is recent enough for a pre-vote, by the same test as for a real vote."""
        theirs = (message["last_log_term"], message["last_log_index"])
        own = (self._journal.last_term, self._journal.last)
        return theirs > own or (theirs == own and member in self._journal.members)

    def on_prevote_granted(self, member: int, message: Message) -> None:
        if message["asked"] != self._prevote_term or self._prevote_term != self._core.term:
            return
        if member not in self._journal.members.voters or self._core.leader is not None:
            return  # A leader has been heard from since the pre-vote began.
        self._prevotes.add(member)
        if len(self._prevotes.intersection(self._journal.members.voters)) >= self._journal.members.quorum:
            self._prevote_won_term = self._core.term
            self._core.campaign()

    def on_timeout_now(self, member: int, message: Message) -> None:
        """Handle the leader's TimeoutNow message by starting an election without a pre-vote."""
        if member == self._core.leader and message["term"] == self._core.term and self.can_campaign:
            self._prevote_won_term, self._asked_by_leader = self._core.term, True

    def mark_transfer(self, message: Message) -> None:
        """Flag a vote request as a leadership transfer, so that voters accept it while the old leader is alive."""
        if self._asked_by_leader and message["term"] == self._prevote_won_term + 1:
            message["transfer"] = True

    # Leadership transfer.

    def transfer_leadership(self, now: float, connected: Collection[int]) -> None:
        """Start transferring leadership to the connected voter with the most complete log. Leader only.

        Ties are broken round-robin, because a voter that cannot lead (its disk may be full too) does not report that.
        """
        targets = [member for member in self._journal.members.voters if member in connected]
        if self._core.is_leader and targets:
            self._last_transfer_target = max(
                targets,
                key=lambda target: (self._core.match_index(target), target < self._last_transfer_target, target),
            )
            self._transfer = (self._last_transfer_target, now + TRANSFER_TIMEOUT)

    def poll_transfer(self, now: float) -> bool:
        """Advance a leadership transfer, and return whether one is in progress.

        Proposals must pause meanwhile, so that the target catches up. It is then told to start an election.
        """
        if self._transfer is None:
            return False
        target, until = self._transfer
        if not self._core.is_leader or now > until:
            self._transfer = None
            return False
        if self._core.match_index(target) == self._journal.last:
            self._send(target, {"type": "timeout_now", "term": self._core.term})
        return True
