"""Linearizable reads without log writes (Raft's ReadIndex).

For each read barrier, the leader notes its commit index and confirms with a round of heartbeats that a majority still
follows it. Concurrent barriers share a round.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from lxdnode.raft.consensus.pysyncobj_adapter import Consensus, Message
from lxdnode.raft.storage.log import RaftLog

RETRY = 0.15


@dataclass(slots=True)
class _BarrierRequest:
    """A member's request for a linearizable read, waiting at the leader for a majority to confirm it.

    `index` is the commit index that the reader must apply first. It is set once the leader has committed in its term.
    """

    member: int
    token: int
    round: int
    index: int | None


class ReadBarriers:
    """Tracks read barriers: waits that end once this member has applied all earlier commits.

    `begin` registers a barrier, `step` advances all barriers, and the `on_*` methods handle messages.
    """

    def __init__(
        self,
        core: Consensus,
        journal: RaftLog,
        send: Callable[[int, Message], None],
        disabled_checks: Collection[str] = (),
    ) -> None:
        self._core = core
        self._journal = journal
        self._send = send
        self._disabled_checks = disabled_checks
        self._own = journal.identity.member
        self._new: list[Callable[[], None]] = []
        self._pending: list[tuple[int, Callable[[], None]]] = []  # Each with the token of its first request.
        self._asked_at = 0.0
        self._asked_leader: tuple[int | None, int] = (None, 0)
        self._token = 0
        self._confirmed: list[tuple[int, Callable[[], None]]] = []  # Waiting for this index to be applied locally.
        self._requests: list[_BarrierRequest] = []
        self._acked_rounds: dict[int, int] = {}
        self._term = -1

    def begin(self, done: Callable[[], None]) -> None:
        """Register a read barrier that calls `done` once everything committed before this call is applied locally."""
        if "read_index_quorum" in self._disabled_checks:
            self._confirmed.append((self._core.applied, done))
        else:
            self._new.append(done)

    def cancel(self, done: Callable[[], None]) -> None:
        self._new = [waiter for waiter in self._new if waiter != done]
        self._pending = [(first, waiter) for first, waiter in self._pending if waiter != done]
        self._confirmed = [(index, waiter) for index, waiter in self._confirmed if waiter != done]

    def forget(self, member: int) -> None:
        """Drop a member's pending barrier requests when it disconnects, because a restarted member reuses tokens."""
        self._requests = [request for request in self._requests if request.member != member]

    @property
    def pending(self) -> bool:
        return bool(self._new or self._pending)

    @property
    def is_current(self) -> bool:
        """Whether a local read is already linearizable, so that no read barrier is needed.

        This holds when this member is the sole voter and has applied all committed entries.
        """
        core = self._core
        return (
            self._journal.members.voters == (self._own,) and core.has_committed_in_term and core.applied >= core.commit
        )

    def step(self, now: float) -> None:
        if self._core.term != self._term:
            self._term, self._requests, self._acked_rounds = self._core.term, [], {}
        if not (self._new or self._pending or self._requests or self._confirmed):
            return
        self._send_request(now)
        self._send_responses()
        ready = [done for index, done in self._confirmed if index <= self._core.applied]
        self._confirmed = [(index, done) for index, done in self._confirmed if index > self._core.applied]
        for done in ready:
            done()

    def _send_request(self, now: float) -> None:
        leader = (self._core.leader, self._core.term)
        lost = leader != self._asked_leader or now - self._asked_at > RETRY
        if self._pending and not lost:
            return  # New barriers join the next request.
        if not self.pending or leader[0] is None:
            return
        self._token += 1
        self._pending += [(self._token, done) for done in self._new]
        self._new = []
        self._asked_at, self._asked_leader = now, leader
        if leader[0] == self._own:
            self.on_request(self._own, self._token)
        else:
            self._send(leader[0], {"type": "barrier", "token": self._token})

    def on_request(self, member: int, token: int) -> None:
        """Handle a member's read barrier request. A non-leader ignores it, and the member retries."""
        if not self._core.is_leader:
            return
        self._core.round += 1
        index = self._core.commit if self._core.has_committed_in_term else None
        if index is None:  # Can last long on a full disk. A reply to the latest request covers earlier ones.
            self.forget(member)
        self._requests.append(_BarrierRequest(member, token, self._core.round, index))

    def on_round_ack(self, member: int, round_: int) -> None:
        """Record that a follower acknowledged a numbered heartbeat round, used to confirm linearizable reads.

        This proves that the follower had not voted for a newer leader when the round began.
        """
        self._acked_rounds[member] = max(round_, self._acked_rounds.get(member, 0))

    def on_response(self, token: int, index: int) -> None:
        """Handle the leader's reply to a read barrier request.

        The reply is valid even if the request has since been resent, as always happens on a slow network.
        """
        self._confirmed += [(index, done) for first, done in self._pending if first <= token]
        self._pending = [(first, done) for first, done in self._pending if first > token]

    def _send_responses(self) -> None:
        if not self._core.is_leader or not self._core.has_committed_in_term or not self._requests:
            return
        waiting = []
        for request in self._requests:
            if request.index is None:
                request.index = self._core.commit
            if not self._is_confirmed(request.round):
                waiting.append(request)
            elif request.member == self._own:
                self.on_response(request.token, request.index)
            else:
                response = {"type": "barrier_ok", "token": request.token, "index": request.index}
                self._send(request.member, response)
        self._requests = waiting

    def _is_confirmed(self, round_: int) -> bool:
        members = self._journal.members
        echoed = sum(self._acked_rounds.get(member, 0) >= round_ for member in members.voters if member != self._own)
        return echoed + (self._own in members.voters) >= members.quorum
