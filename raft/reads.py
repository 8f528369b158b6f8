"""Linearizable reads without log writes (Raft's ReadIndex).

For each read barrier, the leader notes its commit index and confirms with a round of heartbeats that a majority still
follows it. Concurrent barriers share a round.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from lxdnode.raft.core import Core, Message
from lxdnode.raft.journal import Journal

RETRY = 0.15


@dataclass(slots=True)
class _Question:
    """A read barrier request pending at the leader. `index` is set once the leader has committed in its term."""

    member: int
    token: int
    round: int
    index: int | None


class Reads:
    """Tracks read barriers. `begin` registers one, `step` advances all, and the `on_*` methods handle messages."""

    def __init__(
        self, core: Core, journal: Journal, send: Callable[[int, Message], None], off: Collection[str] = ()
    ) -> None:
        self._core = core
        self._journal = journal
        self._send = send
        self._off = off
        self._own = journal.identity.member
        self._new: list[Callable[[], None]] = []
        self._asked: list[tuple[int, Callable[[], None]]] = []  # Each with the token of its first request.
        self._asked_at = 0.0
        self._asked_leader: tuple[int | None, int] = (None, 0)
        self._token = 0
        self._confirmed: list[tuple[int, Callable[[], None]]] = []  # Waiting for this index to be applied locally.
        self._questions: list[_Question] = []
        self._echoes: dict[int, int] = {}
        self._term = -1

    def begin(self, done: Callable[[], None]) -> None:
        """Register a read barrier that calls `done` once everything committed before this call is applied locally."""
        if "reads_are_confirmed" in self._off:
            self._confirmed.append((self._core.applied, done))
        else:
            self._new.append(done)

    def give_up(self, done: Callable[[], None]) -> None:
        self._new = [waiter for waiter in self._new if waiter != done]
        self._asked = [(first, waiter) for first, waiter in self._asked if waiter != done]
        self._confirmed = [(index, waiter) for index, waiter in self._confirmed if waiter != done]

    def forget(self, member: int) -> None:
        """Drop a member's pending barrier requests when it disconnects, because a restarted member reuses tokens."""
        self._questions = [question for question in self._questions if question.member != member]

    @property
    def pending(self) -> bool:
        return bool(self._new or self._asked)

    @property
    def is_current(self) -> bool:
        """Whether a read barrier can be skipped: this member is the sole voter and has applied all committed entries."""
        core = self._core
        return self._journal.members.voters == (self._own,) and core.established and core.applied >= core.commit

    def step(self, now: float) -> None:
        if self._core.term != self._term:
            self._term, self._questions, self._echoes = self._core.term, [], {}
        self._ask(now)
        self._answer()
        ready = [done for index, done in self._confirmed if index <= self._core.applied]
        self._confirmed = [(index, done) for index, done in self._confirmed if index > self._core.applied]
        for done in ready:
            done()

    def _ask(self, now: float) -> None:
        leader = (self._core.leader, self._core.term)
        lost = leader != self._asked_leader or now - self._asked_at > RETRY
        if self._asked and not lost:
            return  # New barriers join the next request.
        if not self.pending or leader[0] is None:
            return
        self._token += 1
        self._asked += [(self._token, done) for done in self._new]
        self._new = []
        self._asked_at, self._asked_leader = now, leader
        if leader[0] == self._own:
            self.on_question(self._own, self._token)
        else:
            self._send(leader[0], {"type": "barrier", "token": self._token})

    def on_question(self, member: int, token: int) -> None:
        """Handle a member's read barrier request. A non-leader ignores it, and the member retries."""
        if not self._core.is_leader:
            return
        self._core.round += 1
        index = self._core.commit if self._core.established else None
        if index is None:  # Can last long on a full disk. A reply to the latest request covers earlier ones.
            self.forget(member)
        self._questions.append(_Question(member, token, self._core.round, index))

    def on_echo(self, member: int, round_: int) -> None:
        """Record that a follower acknowledged a read round, so it had not voted for a newer leader when that began."""
        self._echoes[member] = max(round_, self._echoes.get(member, 0))

    def on_answer(self, token: int, index: int) -> None:
        """Handle the leader's reply to a read barrier request.

        The reply is valid even if the request has since been resent, as always happens on a slow network.
        """
        self._confirmed += [(index, done) for first, done in self._asked if first <= token]
        self._asked = [(first, done) for first, done in self._asked if first > token]

    def _answer(self) -> None:
        if not self._core.is_leader or not self._core.established or not self._questions:
            return
        waiting = []
        for question in self._questions:
            if question.index is None:
                question.index = self._core.commit
            if not self._is_confirmed(question.round):
                waiting.append(question)
            elif question.member == self._own:
                self.on_answer(question.token, question.index)
            else:
                answer = {"type": "barrier_ok", "token": question.token, "index": question.index}
                self._send(question.member, answer)
        self._questions = waiting

    def _is_confirmed(self, round_: int) -> bool:
        members = self._journal.members
        echoed = sum(self._echoes.get(member, 0) >= round_ for member in members.voters if member != self._own)
        return echoed + (self._own in members.voters) >= members.quorum
