"""Adapter for pysyncobj, which provides terms, elections, check-quorum and log matching.

This is the only module that uses pysyncobj's private names, and it requires exactly version 0.3.17. It replaces the
commit rule, applying entries and sending entries. The library's threads, clock, poller, pickling, snapshots, callbacks
and request forwarding are never used.
"""

import _socket
import random
import socket
from collections import deque
from collections.abc import Callable, Collection, Container
from functools import cache
from typing import Any, NoReturn

from pysyncobj import syncobj
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from lxdnode.raft.fsm.transaction import Members
from lxdnode.raft.storage.log import LogEntry, RaftLog

# Importing pysyncobj replaces socket.inet_ntop with a Windows fallback on every platform, which breaks address parsing
# (netlink) in this process.
socket.inet_ntop = _socket.inet_ntop

HEARTBEAT = 0.1
LEARNER_HEARTBEATS = 3  # Learners get every third heartbeat. Two of these periods must fit into ELECTION_MIN.
ELECTION_MIN, ELECTION_MAX = 0.7, 1.2

MESSAGE_BYTES = 256 * 1024  # Entry bytes per AppendEntries message. A single entry may be larger.
EARLY_BYTES = 16 * 1024  # Larger batches are sent to learners only once their first entry is committed.
APPLY_BYTES = 64 * 1024  # Entry bytes applied per step (about 2 ms).
MAX_INFLIGHT_BYTES = 2 * 1024 * 1024  # Maximum unacknowledged entry bytes per follower.
LAG, STUCK = 10, 100  # Heartbeats after which a member without a committed entry is lagging, or stuck.

_FOLLOWER, _LEADER = 0, 2  # States in pysyncobj.

Message = dict[str, Any]

node_of = cache(Node)  # One object per member, so the library's dict lookups match by identity.


class _NoPickle:
    """Replacement for pysyncobj's pickle module that raises on any use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(f"pysyncobj tried to use pickle.{name}")


class _Clock:
    """Clock seen by pysyncobj. It is set at the start of each Raft step and does not advance during it."""

    now = 0.0


# Patch the library's module-level names (raft/DESIGN.md).
syncobj.pickle = _NoPickle()
syncobj.monotonicTime = lambda: _Clock.now
syncobj.createJournal = lambda journal: journal
syncobj.createPoller = lambda kind: _NullPoller()
syncobj.PIPE_NOTIFIER_ENABLED = False


class _NullPoller:
    def poll(self, timeout: float) -> None:
        """Do nothing: the transport polls its own sockets."""


class _CallbackTransport(Transport):  # type: ignore[misc]
    """pysyncobj transport that passes outgoing messages to a callback instead of the network."""

    def __init__(self, send: Callable[[int, Message], None]) -> None:
        super().__init__(None, None, None)
        self._send = send

    def send(self, node: Node, message: Message) -> bool:
        self._send(node.id, message)
        return True


def _configuration(journal: RaftLog) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        journalFile=journal,
        raftMinTimeout=ELECTION_MIN,
        raftMaxTimeout=ELECTION_MAX,
        appendEntriesPeriod=HEARTBEAT,
        leaderFallbackTimeout=ELECTION_MAX,
        appendEntriesUseBatch=True,
        commandsWaitLeader=False,
    )


class Consensus(syncobj.SyncObj):  # type: ignore[misc]
    """Raft consensus state of one member, built on pysyncobj.

    Args:
        send: Called with each outgoing message.
        apply: Called with the index and command of each committed entry, in order. Returns False if this member cannot
            apply the entry, which is then retried on every tick.
    """

    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftLeader: Node | None

    def __init__(
        self,
        journal: RaftLog,
        applied: int,
        now: float,
        randomness: random.Random,
        send: Callable[[int, Message], None],
        apply: Callable[[int, bytes], bool],
        disabled_checks: Collection[str] = (),
    ) -> None:
        self._journal = journal
        self._initial_commit = journal.commit  # The first tick applies up to here, so no caller sees older state.
        self._randomness = randomness
        self._apply_entry = apply
        self._disabled_checks = disabled_checks
        self._send_message = send
        self._inflight: dict[int, deque[tuple[int, int]]] = {}
        self._last_sent: dict[int, tuple[int, int]] = {}
        self._commits = deque([(-1, 0)] * STUCK, maxlen=STUCK)  # (term, commit index) at recent heartbeats.
        self.needs_snapshot: set[int] = set()
        self.round = 0
        self._heartbeats = 0
        _Clock.now = now
        super().__init__(
            node_of(journal.identity.member), [], _configuration(journal), transport=_CallbackTransport(send)
        )
        self._SyncObj__serializer = None
        self._SyncObj__raftLastApplied = applied
        self.configure(journal.members)

    # Queries.

    @property
    def is_leader(self) -> bool:
        return self._SyncObj__raftState == _LEADER

    @property
    def leader(self) -> int | None:
        """ID of the current term's leader, or None if no leader was heard from recently."""
        node = self._SyncObj__raftLeader
        return node.id if node is not None else None

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def applied(self) -> int:
        return self._SyncObj__raftLastApplied

    @property
    def commit(self) -> int:
        """Highest log index known to be committed."""
        return self._journal.commit

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this member is the leader and has committed an entry in its own term.

        Only then is its commit index known to be up to date.
        """
        return self.is_leader and self._journal.term_at(self.commit) == self.term

    @property
    def is_sole_voter(self) -> bool:
        """Whether the cluster has no voters other than this member."""
        return not self._SyncObj__otherNodes

    def match_index(self, member: int) -> int:
        """Return the highest log index known to be on a member's disk (Raft's matchIndex). Leader only."""
        if member == self._journal.identity.member:
            return self._journal.durable
        return int(self._SyncObj__raftMatchIndex.get(node_of(member), 0))

    def is_caught_up(self, member: int) -> bool:
        """Return whether a member has persisted all entries that were committed a second ago. Leader only.

        If this leader was elected less than a second ago, the commit index at its election is used. A member with a
        full disk fails this check however small its lag, since as a voter it would stall commits.
        """
        recent = list(self._commits)[-LAG:]
        known = next((index for term, index in recent if term == self.term), self.commit)
        return self.match_index(member) >= known

    def is_stuck(self, member: int) -> bool:
        """Return whether a member has not persisted entries committed ten seconds ago. Leader only.

        Such a member does not help to form a quorum.
        """
        term, index = self._commits[0]
        return term == self.term and self.match_index(member) < index

    def next_index(self, member: int) -> int:
        return int(self._SyncObj__raftNextIndex.get(node_of(member), 0))

    def heartbeat_at(self) -> float:
        return float(self._SyncObj__newAppendEntriesTime)

    def election_at(self) -> float:
        return float(self._SyncObj__raftElectionDeadline)

    # Commands.

    def tick(self, now: float) -> None:
        """Advance the Raft clock to `now` and run what is due: election, commit, apply, step-down or heartbeat."""
        _Clock.now = now
        led = self.is_leader
        if not led:
            self._inflight.clear()  # Those entries may be truncated and never acknowledged.
            self.needs_snapshot.clear()
            if now <= self.election_at():
                self._SyncObj__applyLogEntries()  # The rest of pysyncobj's tick would do nothing.
                return
        self.doTick(0)
        if led and not self.is_leader:
            self.postpone_election(now)  # Otherwise the stale deadline triggers an election at once.

    def receive(self, now: float, member: int, message: Message) -> None:
        """Pass a validated Raft message from another member to pysyncobj."""
        _Clock.now = now
        self._SyncObj__onMessageReceived(node_of(member), message)

    def propose(self, command: bytes) -> None:
        """Append an entry to the in-memory Raft log; the next sync persists it. Leader only."""
        assert self.is_leader
        self._journal.add(command, self._journal.last + 1, self.term)

    def adopt_term(self, term: int) -> None:
        """Become a follower in a newer term without voting in it.

        Implemented by feeding pysyncobj a fake vote request from a candidate whose log is too old to win.
        """
        request = {"type": "request_vote", "term": term, "last_log_term": -1, "last_log_index": 0}
        self._SyncObj__onMessageReceived(node_of(0), request)

    def step_down(self) -> None:
        """Step down as leader, for example because this member is no longer a voter."""
        self._SyncObj__setState(_FOLLOWER)
        self._SyncObj__raftLeader = None

    def forget_leader(self) -> None:
        """Clear the known leader after it has stopped sending heartbeats. Follower only."""
        self._SyncObj__raftLeader = None

    def campaign(self) -> None:
        """Start an election on the next tick."""
        self._SyncObj__raftElectionDeadline = -1.0

    def postpone_election(self, now: float) -> None:
        self._SyncObj__raftElectionDeadline = now + self._SyncObj__generateRaftTimeout()

    def extend_timeouts(self, delay: float) -> None:
        """Extend the election and peer timeouts by `delay` seconds after a local event loop stall.

        Messages from the peers may still be waiting unread in the sockets.
        """
        self._SyncObj__raftElectionDeadline += delay
        for node in self._SyncObj__lastResponseTime:
            self._SyncObj__lastResponseTime[node] += delay

    def connect(self, member: int, *, up: bool) -> None:
        """Record that a Raft peer connected (`up` is true) or disconnected.

        Entries in flight on the old connection are resent.
        """
        node = node_of(member)
        nodes: set[Node] = self._SyncObj__connectedNodes
        (nodes.add if up else nodes.discard)(node)
        self._inflight.pop(member, None)
        self._last_sent.pop(member, None)
        if self.match_index(member):
            self._SyncObj__raftNextIndex[node] = self.match_index(member) + 1

    def configure(self, members: Members) -> None:
        """Set the cluster membership. Voters count toward quorum; learners only receive the log."""
        own = self._journal.identity.member
        voters = {node_of(member) for member in members.voters if member != own}
        learners = {node_of(member) for member in members.learners if member != own}
        known: set[Node] = self.otherNodes | self.readonlyNodes
        for node in (voters | learners) - known:
            self._SyncObj__raftNextIndex[node] = self._journal.last + 1
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__lastResponseTime[node] = _Clock.now
        for node in known - (voters | learners):
            for table in ("NextIndex", "MatchIndex"):
                getattr(self, f"_SyncObj__raft{table}").pop(node, None)
            self._SyncObj__lastResponseTime.pop(node, None)
            self._inflight.pop(node.id, None)
            self.needs_snapshot.discard(node.id)
        self._SyncObj__otherNodes = voters
        self._SyncObj__readonlyNodes = learners

    def install(self, index: int) -> None:
        """Mark the Raft log as applied up to `index`, after a snapshot at that index was installed.

        The log must already have been aligned with the snapshot.
        """
        self._SyncObj__raftLastApplied = index

    def follow_commit(self, index: int) -> None:
        """Advance the commit index to an entry that the leader has committed and both logs share. Follower only."""
        self._journal.commit = max(self.commit, index)

    def lower_match_index(self, member: int, index: int) -> None:
        """Lower a learner's match index to at most `index`. Leader only."""
        node = node_of(member)
        self._SyncObj__raftMatchIndex[node] = min(self.match_index(member), index)

    def set_next(self, member: int, index: int) -> None:
        """Set the next log index to send to a member, and clear its in-flight entries. Leader only."""
        self._SyncObj__raftNextIndex[node_of(member)] = index
        self._inflight.pop(member, None)

    def set_next_ahead(self, member: int, index: int) -> None:
        """Set the next log index to send to a member, keeping its in-flight entries. Leader only."""
        self._SyncObj__raftNextIndex[node_of(member)] = index

    def release_acknowledged(self, member: int) -> None:
        """Stop counting the entries that a member has acknowledged as in flight. Leader only."""
        flight = self._inflight.get(member)
        while flight and flight[0][0] <= self.match_index(member):
            flight.popleft()

    # Overrides of pysyncobj internals.

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._randomness.uniform(ELECTION_MIN, ELECTION_MAX)

    @property
    def _SyncObj__raftCommitIndex(self) -> int:
        """Report the whole log as committed, so that pysyncobj never runs its own commit rule."""
        return self._journal.last

    @_SyncObj__raftCommitIndex.setter
    def _SyncObj__raftCommitIndex(self, index: int) -> None:
        """Ignore pysyncobj's updates to the commit index."""

    def _checkCommandsToApply(self) -> None:
        """Do nothing: `propose` does not use pysyncobj's command queue."""

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: `SnapshotManager` compacts the log."""

    def _SyncObj__applyLogEntries(self) -> bool:
        if self.applied == self._journal.last:
            return False
        if self.is_leader:
            self._advance_commit()
        size, end = 0, min(self.commit, max(self.applied + 256, self._initial_commit))
        for command, index, _ in self._journal.entries(self.applied + 1, end):
            size += len(command)
            if not self._apply_entry(index, command):
                break
            self._SyncObj__raftLastApplied = index
            if size >= APPLY_BYTES and index >= self._initial_commit:
                break  # Apply the rest in later steps, to stay responsive while catching up.
        return False

    def _advance_commit(self) -> None:
        """Advance the commit index to the highest entry that a majority of voters has persisted.

        The entry must be from the leader's own term (Raft paper, 5.3 and 5.4.2). An older entry can be on a majority
        and still be overwritten by a leader that never received it.
        """
        journal, match = self._journal, self._SyncObj__raftMatchIndex
        own = journal.durable if "fsync_before_commit" not in self._disabled_checks else journal.last
        held = sorted([own, *(match[node] for node in self._SyncObj__otherNodes)], reverse=True)
        index = held[len(held) // 2]
        if index > journal.commit and (
            journal.term_at(index) == self.term or "commit_current_term_only" in self._disabled_checks
        ):
            journal.commit = index

    def _SyncObj__sendAppendEntries(self) -> None:
        """Send a heartbeat to the connected voters, and less often to the learners, which start no elections."""
        self._SyncObj__newAppendEntriesTime = _Clock.now + HEARTBEAT
        self._commits.append((self.term, self.commit))
        self._heartbeats += 1
        self._send_appends(heartbeat=True)

    def send_appends(self, *, commit_to: Container[int] | None = None) -> bool:
        """Send new Raft log entries and the commit index to the members that lack them. Leader only.

        Voters also receive the latest round number, which they echo to confirm linearizable reads.

        Args:
            commit_to: If given, only these members get a message just to update the commit index.

        Returns:
            Whether such a message to another member was left out.
        """
        return self._send_appends(heartbeat=False, commit_to=commit_to)

    def _send_appends(self, *, heartbeat: bool, commit_to: Container[int] | None = None) -> bool:
        voters, is_deferred = self._SyncObj__otherNodes, False
        for node in voters | self._SyncObj__readonlyNodes:
            if node not in self._SyncObj__connectedNodes:
                continue
            progress = (self.commit, self.round if node in voters else 0)  # Only voters confirm reads.
            last_sent = self._last_sent.get(node.id)
            is_due = heartbeat and (node in voters or self._heartbeats % LEARNER_HEARTBEATS == 0)
            wants_reply = is_due or last_sent is None or last_sent[1] != progress[1]
            sent = self._send_entries(node.id, wants_reply)
            if not sent and not wants_reply and commit_to is not None and node.id not in commit_to:
                is_deferred |= last_sent != progress
                continue
            if not sent and (is_due or last_sent != progress):
                self._send_append(node.id, [], wants_reply)
            self._last_sent[node.id] = progress
        return is_deferred

    def _send_entries(self, member: int, wants_reply: bool) -> bool:
        sent = False
        while self._journal.base < (start := self.next_index(member)) <= self._journal.last:
            flight = self._inflight.setdefault(member, deque())
            if sum(size for _, size in flight) >= MAX_INFLIGHT_BYTES:
                break
            entries, size = self._batch(start)
            if size > EARLY_BYTES and entries[0][1] > self.commit and member not in self._journal.members.voters:
                break
            self._send_append(member, entries, wants_reply)
            flight.append((entries[-1][1], size))
            self._SyncObj__raftNextIndex[node_of(member)] = entries[-1][1] + 1
            sent = True
        return sent

    def _batch(self, start: int) -> tuple[list[LogEntry], int]:
        entries: list[LogEntry] = []
        size = 0
        for entry in self._journal.entries(start, start + 255):
            if entries and size + len(entry[0]) > MESSAGE_BYTES:
                break
            entries.append(entry)
            size += len(entry[0])
        return entries, size

    def _send_append(self, member: int, entries: list[LogEntry], wants_reply: bool) -> None:
        """Send one AppendEntries message to a member.

        Unless `wants_reply` is set, the member only needs to reply if it has persisted more entries since its last
        reply.
        """
        message: Message = {
            "type": "append_entries",
            "term": self.term,
            "commit_index": self.commit,
            "asks": wants_reply,
        }
        previous = self.next_index(member) - 1
        if previous >= self._journal.base:
            term = self._journal.term_at(previous)
            message |= {"entries": entries, "prevLogIdx": previous, "prevLogTerm": term}
            self.needs_snapshot.discard(member)
        else:  # The member needs a snapshot. The empty heartbeat stops it from starting an election.
            self.needs_snapshot.add(member)
        self._send_message(member, message)
