"""Synchronous Raft state machine of one member, without network I/O or a clock of its own.

Its inputs are messages, completed disk jobs and the current time; its output is messages. The daemon calls `step` from
trio, and the simulation calls it with a virtual clock. This module only connects the Raft components and orders their
calls.
"""

import random
from collections import deque
from collections.abc import Callable, Collection

from lxdnode.raft.consensus.election import Election
from lxdnode.raft.consensus.install_snapshot import SnapshotReceiver
from lxdnode.raft.consensus.liveness import Liveness
from lxdnode.raft.consensus.message_checks import MessageChecker
from lxdnode.raft.consensus.proposals import Full, HaltReasons, Proposals, Unreachable
from lxdnode.raft.consensus.pysyncobj_adapter import Consensus, Message
from lxdnode.raft.consensus.reads import ReadBarriers
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, required_schema_version, unpack
from lxdnode.raft.fsm.watch import Change, RecentChanges, Reset
from lxdnode.raft.history.files import HistoryWriter
from lxdnode.raft.membership_gossip import MembershipGossip
from lxdnode.raft.storage import snapshot_file, wal
from lxdnode.raft.storage.compaction import Limits, SnapshotManager
from lxdnode.raft.storage.disk import Disk, is_full
from lxdnode.raft.storage.io_worker import Worker
from lxdnode.raft.storage.log import SEGMENT_LIMIT, STARTUP_SYNC, AppliedWatermark, Batch
from lxdnode.raft.storage.snapshot_file import SnapshotHeader

LAG_THRESHOLD = 0.2  # If a step runs this many seconds late, peer timeouts are extended by the delay.
GRACE = 1.0  # Seconds to wait for peer connections (e.g. at startup) before reporting loss of quorum.
COMMIT_DELAY = 0.001  # Seconds for which a commit index that no client waits for may wait for the next entry.
IDLE_COMMIT = 1.0  # Seconds before a new commit index is written to disk on its own.
DISK_RETRY = 1.0
STANDALONE_STEP = 1.0  # Seconds between the steps of an idle leader that has nobody to send heartbeats to.
MAX_UNCOMMITTED = 256, SEGMENT_LIMIT // 2  # Maximum uncommitted entries, and bytes, in a leader's log.

RAFT_MESSAGES = ("append_entries", "next_node_idx", "request_vote", "response_vote", "stale")
_NEED_NO_DURABLE_VOTE = ("next_node_idx", "barrier")


class RawNode:
    """Raft state machine of one member, loaded from disk and advanced by calling `step`.

    Incoming (member, message) pairs are appended to `inbox`, outgoing messages are passed to `deliver`, and applied
    changes appear in `applied_changes`.

    Raises:
        CorruptionError: The files on disk are corrupt.
        OSError: A disk job failed fatally.
    """

    def __init__(
        self,
        disk: Disk,
        now: float,
        randomness: random.Random,
        journal_worker: Worker,
        snapshot_worker: Worker,
        deliver: Callable[[int, Message], None],
        limits: Limits = Limits(),  # noqa: B008 - frozen
        disabled_checks: Collection[str] = (),
        copy_until: int = 0,
        clock: Callable[[], float] = lambda: 0.0,
        bookmark: AppliedWatermark | None = None,
    ) -> None:
        """Load the Raft log and the latest snapshot from disk.

        Args:
            copy_until: When a lost log is being resynchronized, the index it must reach before this member may vote or
                stand for election.
            clock: Wall clock, used only to measure clock skew between members.
        """
        self._disk = disk
        self._disabled_checks = disabled_checks
        self._deliver = deliver
        self._journal_worker, self._snapshot_worker = journal_worker, snapshot_worker
        self.journal, self._segments = wal.load(disk, limits.segment_bytes)
        self.state, loaded = self._load_snapshot()
        self.journal.restore_watermark(bookmark)
        self.recent = RecentChanges(self.state.index)
        sizes = limits.history_segment_bytes, limits.history_bytes
        self.archive = HistoryWriter(disk, snapshot_worker, self.state.index, *sizes)
        self.identity = self.journal.identity
        own = self.identity.member
        self.guard = MessageChecker(self.journal, self._post, disabled_checks)
        self.core = Consensus(self.journal, self.state.index, now, randomness, self._emit, self._apply, disabled_checks)
        self.guard.core = self.core
        self.election = Election(self.core, self.journal, self.guard, self._post, disabled_checks)
        self.guard.not_before = copy_until
        self.halt = HaltReasons(self.election)
        self.reads = ReadBarriers(self.core, self.journal, self._post, disabled_checks)
        self.connected: set[int] = set()
        self.proposals = Proposals(self.core, self.journal, self._post, self.connected, self.halt)
        self.liveness = Liveness(own, now, clock)
        workers, log = (journal_worker, snapshot_worker), (self.core, self.journal, self.archive)
        self.snapshots = SnapshotManager(
            disk, self._segments, workers, *log, lambda: self.state, self._post, limits, loaded, disabled_checks
        )
        self.receiver = SnapshotReceiver(
            self.identity,
            disk,
            snapshot_worker,
            self._post,
            self._install,
            self.halt.mark_outdated,
            self.archive.free_space,
            disabled_checks,
        )
        self.inbox: deque[tuple[int, Message]] = deque()
        self.applied_changes: list[Change | Reset] = []
        self.disk_full = False
        self.unreachable_voters: tuple[int, ...] = ()
        self._outbox: list[tuple[int, Message]] = []
        self.removals = MembershipGossip(self.journal, self.state, disabled_checks)
        self._members, self._unopposed = self.journal.members, self.journal.safe_index
        self.links_awaited_since = self._now = self._due = self._synced_at = now
        self._syncing: Batch | None = STARTUP_SYNC
        self._retry_sync_at = float("inf")
        self._send_commit_at: float | None = None  # When the members that lack the commit index must get it.
        self._handlers = self._build_handlers()
        self._write(STARTUP_SYNC)
        if self.journal.members.voters == (own,):
            self.core.campaign()  # The only voter need not wait for an election timeout.

    def _load_snapshot(self) -> tuple[State, int]:
        loaded = snapshot_file.load(self._disk, self.journal)
        if loaded is None:
            return State(index=wal.FIRST_INDEX), 0
        name, head, state = loaded
        if "aligned" not in self._disabled_checks:
            self.journal.align(head.index, head.term, head.members)
        snapshot_file.remove_others(self._disk, name)
        return state, head.index

    # Main loop step.

    def step(self, now: float) -> float:
        """Process all pending Raft work, and return the time at which `step` must next be called.

        Call it earlier if input arrives.
        """
        self._compensate_for_lag(now)
        self.removals.advance(now - self._now)
        self._now = now
        self.proposals.answered.clear()
        self._journal_worker.collect()
        self._snapshot_worker.collect()
        while self.inbox:
            self._handle(*self.inbox.popleft())
        self.election.check(now, self.connected)
        self.core.tick(now)
        if self.halt.is_halted and self.core.is_leader:
            self.core.step_down()  # The leader must apply entries: membership changes and snapshots depend on it.
        self._configure()
        if self.removals.update_greeting(self.state):
            for member in self.connected:
                self._greet(member)
        self._propose(now)
        self.reads.step(now)
        self._replicate(now)
        self.guard.acknowledge()
        self.archive.step(now)
        self.snapshots.step(now, self.connected)
        self._flush()
        self._sync(now)
        self._due = self._next_step(now)
        return self._due

    def _replicate(self, now: float) -> None:
        """Send new entries to all members, and a new commit index first only to those whose clients wait for it.

        Such a client may write again at once. The other members then get the commit index with that write.
        """
        if self.proposals.answered and self._send_commit_at is None:
            self._send_commit_at = now + COMMIT_DELAY
        may_defer = self._send_commit_at is not None and now < self._send_commit_at
        if not (
            self.core.is_leader and self.core.send_appends(commit_to=self.proposals.answered if may_defer else None)
        ):
            self._send_commit_at = None

    def _compensate_for_lag(self, now: float) -> None:
        lag = now - self._due
        if lag > LAG_THRESHOLD:
            self.core.extend_timeouts(lag)
            self.guard.heard_at += lag

    @property
    def has_peers(self) -> bool:
        """Whether the cluster has another member, voting or not."""
        members = self.journal.members
        return len(members.voters) + len(members.learners) > 1

    def _next_step(self, now: float) -> float:
        due = self.core.heartbeat_at() if self.core.is_leader else self.core.election_at()
        if self.core.is_leader and not self.has_peers:
            due = min(now + STANDALONE_STEP, self._retry_sync_at)
        if self._send_commit_at is not None:
            due = min(due, self._send_commit_at)
        if (
            self.proposals.waiting
            or self.reads.pending
            or self.proposals.paused
            or self.core.needs_snapshot & self.connected
        ):
            due = min(due, now + 0.05)
        if self.journal.commit_pending and self._syncing is None:
            due = min(due, self._synced_at + IDLE_COMMIT)
        due = min(due, self.archive.due, now + self.removals.max_step_interval)
        if self.core.applied < self.core.commit and self.halt.needs_level is None:
            due = now
        return max(due, now) + 0.001

    def _handle(self, member: int, message: Message) -> None:
        if self.removals.notify_if_removed(self.state, member) or not self.removals.accepts_message(
            member, message["type"]
        ):
            return  # The connection may predate the removal, and any accepted peer can write to the whole database.
        self.liveness.record_contact(member, self._now)
        handler = self._handlers.get(message["type"])
        if handler is not None:  # Unknown types come from newer versions, which expect no reply.
            handler(member, message)

    def _build_handlers(self) -> dict[str, Callable[[int, Message], None]]:
        raft = dict.fromkeys(RAFT_MESSAGES, self._handle_raft)
        return {
            **raft,
            "prevote": lambda member, message: self.election.on_prevote(self._now, member, message),
            "prevote_ok": self.election.on_prevote_granted,
            "timeout_now": self.election.on_timeout_now,
            "propose": self._handle_forwarded,
            "refused": lambda member, message: self.proposals.on_refused(member, message["id"], message["reason"]),
            "barrier": lambda member, message: self.reads.on_request(member, message["token"]),
            "barrier_ok": lambda member, message: self.reads.on_response(message["token"], message["index"]),
            "snapshot": self._handle_snapshot,
            "snapshot_ok": lambda member, message: self.snapshots.sender.on_response(self._now, member, message),
            "snapshot_damaged": lambda member, message: self.snapshots.on_damaged(member, message["index"]),
            "removed": lambda member, message: self._on_removed(member),
            "gone": self.removals.on_greeting,
        }

    def _handle_forwarded(self, member: int, message: Message) -> None:
        """Accept transactions forwarded by a follower, unless the disk or the uncommitted log is full.

        They would otherwise pile up in memory. The follower resends dropped transactions.
        """
        if not self.disk_full and self._can_append:
            self.proposals.on_forwarded(member, message["transactions"], self.state)

    def _handle_snapshot(self, member: int, message: Message) -> None:
        """Accept a snapshot chunk if it was sent in the current Raft term, and therefore by the leader."""
        if message["term"] == self.core.term:
            self.receiver.on_chunk(member, message)

    def _handle_raft(self, member: int, message: Message) -> None:
        self.guard.receive(self._now, member, message)
        self._configure()
        if message["term"] != self.core.term:
            return
        if message["type"] == "next_node_idx":
            self.reads.on_round_ack(member, message.get("round", 0))
            self.liveness.on_response(member, message, self._now)
        elif message["type"] == "append_entries":
            self.liveness.on_heartbeat(message, self._now)

    def _propose(self, now: float) -> None:
        self.unreachable_voters = self._find_unreachable_voters()
        if self.unreachable_voters:
            self.proposals.fail_unproposed(Unreachable(self.unreachable_voters))
        self.proposals.step(now, self.state)
        self.proposals.paused = self.election.poll_transfer(now)
        if not self.proposals.has_queued or not self.core.is_leader:
            return
        if self._can_append and (self._syncing is None or not self.core.is_sole_voter):
            command = self.proposals.take_entry(self.state)
            if command is not None:
                self.core.propose(command)
                self._configure()

    @property
    def _can_append(self) -> bool:
        """Whether the leader's uncommitted entries are below the limit, so that it may append more.

        Without the limit, the log would grow indefinitely while the followers' disks are full.
        """
        waiting = self.journal.entries(self.core.commit + 1, self.journal.last)
        count, size = MAX_UNCOMMITTED
        return len(waiting) < count and sum(len(command) for command, _, _ in waiting) < size

    # Outgoing messages.

    def _emit(self, member: int, message: Message) -> None:
        """Handle an outgoing message from pysyncobj."""
        if message["type"] == "request_vote":
            self.election.mark_transfer(message)
        self.guard.emit(member, message)

    def _post(self, member: int, message: Message) -> None:
        if message["type"] == "append_entries":
            self.liveness.fill_heartbeat(member, message, self.journal.members.all, self._now)
        elif message["type"] == "next_node_idx":
            self.liveness.fill_response(member, message)
        self._outbox.append((member, message))

    def _flush(self) -> None:
        """Send queued Raft messages, but only once the current term and vote are on disk.

        Log entries may be sent before they are synced, because only durable entries count toward a commit.

        Read requests do not wait, nor do responses to AppendEntries, which then acknowledge no entries. A member with
        a full or hung disk thus keeps following a new leader, renewing its lease and reporting its state.
        """
        outbox = self._outbox
        self._outbox = []
        if self.journal.vote_is_durable or "fsync_before_vote" in self._disabled_checks:
            for member in self.removals.take_removal_notices():
                outbox.append((member, {"type": "removed", "term": self.core.term}))
        else:
            early = () if self._syncing is STARTUP_SYNC and not self.disk_full else _NEED_NO_DURABLE_VOTE
            if not self.disk_full and len(outbox) <= 1000:  # Otherwise this may take long, and all are resent anyway.
                self._outbox = [(to, message) for to, message in outbox if message["type"] not in early]
            outbox = [(to, message | {"success": False}) for to, message in outbox if message["type"] in early]
        for member, message in outbox:
            if member in self.connected:
                self._deliver(member, message)

    def set_connected(self, member: int, *, up: bool) -> None:
        """Handle a peer connecting or disconnecting. A replaced connection is reported as down, then up."""
        (self.connected.add if up else self.connected.discard)(member)
        self.core.connect(member, up=up)
        self.liveness.forget_link(member)
        self.proposals.forget_link(member)
        self.snapshots.sender.interrupt(member)
        self.reads.forget(member)
        # Also drop the peer's unread barrier requests. After a restart, it could mistake the reply for that of a later
        # request and read stale data.
        unread = [
            (number, message) for number, message in self.inbox if (number, message.get("type")) != (member, "barrier")
        ]
        self.inbox = deque(unread)
        self.unreachable_voters = self._find_unreachable_voters()
        if up:
            self._greet(member)
        else:
            self._outbox = [(to, message) for to, message in self._outbox if to != member]

    def _greet(self, member: int) -> None:
        if not self.removals.notify_if_removed(self.state, member):
            self._deliver(member, self.removals.greeting)  # Bypass the outbox, which is cleared when the disk is full.

    # Applying entries.

    def _apply(self, index: int, command: bytes) -> bool:
        if required_schema_version(command) > SCHEMA_VERSION:
            self.halt.mark_outdated(required_schema_version(command))
            return False
        unpacked = unpack(command)
        applied = apply(self.state, index, unpacked.transactions)
        self.state = applied.state
        for transaction, outcome in zip(unpacked.transactions, applied.outcomes, strict=True):
            self.proposals.applied(transaction.id, outcome)
        self.archive.add(index, command, applied.replaced, applied.at)
        self._publish_change(Change(index, applied.keys, applied.events, applied.at))
        self.snapshots.count(len(command))
        return True

    def _publish_change(self, change: Change) -> None:
        self.recent.add(change)
        self.applied_changes.append(change)

    def _configure(self) -> None:
        """Activate the newest membership configuration in the log, even if it is not yet committed."""
        members = self.journal.members
        if members is self._members:
            return
        before, self._members = self._members, members
        for member in members.all - before.all:
            self.liveness.add_member(member, self._now)
        self.core.configure(members)
        if "commit_removal_first" in self._disabled_checks:
            for member in before.all - members.all:
                self._post(member, {"type": "removed", "term": self.core.term})
        if self.core.is_leader and self.identity.member not in members.voters:
            self.core.step_down()

    # Removed and unreachable members.

    def _on_removed(self, member: int) -> None:
        if member in self.journal.members:
            self.halt.mark_removed()

    def _find_unreachable_voters(self) -> tuple[int, ...]:
        """Return the unreachable voters if quorum is lost, otherwise an empty tuple.

        For a removed member, all other voters are unreachable. A learner that is connected to the leader reports none,
        because its other connections may still be opening.
        """
        voters = self.journal.members.voters
        if self.identity.member not in voters and self.core.leader in self.connected and not self.halt.removed:
            return ()
        if not self.halt.removed and len(self.connected.intersection(voters)) >= self.journal.members.quorum:
            return ()
        reached = {self.identity.member} if self.halt.removed else {self.identity.member, *self.connected}
        unreachable = tuple(member for member in voters if member not in reached)
        lacking = len(voters) - len(unreachable) < self.journal.members.quorum
        return unreachable if lacking and (self.halt.removed or self._now - self.links_awaited_since > GRACE) else ()

    @property
    def barriers_unavailable(self) -> bool:
        """Whether linearizable read barriers currently cannot succeed.

        This includes a sole voter with a full disk, which must first persist an entry in its own term.
        """
        is_stuck = self.disk_full and self.core.is_sole_voter and not self.core.has_committed_in_term
        return bool(self.unreachable_voters) or self.halt.is_halted or is_stuck

    # Disk writes.

    @property
    def lacks_space(self) -> bool:
        """Whether the disk has no space for the log, or for a snapshot that this member still needs."""
        return self.disk_full or self.receiver.no_space_index > self.core.applied

    def _sync(self, now: float) -> None:
        if self._syncing is not None:
            if now >= self._retry_sync_at:
                self._retry_sync_at = float("inf")
                self._write(self._syncing)
            return
        idle = self.journal.commit_pending and now - self._synced_at >= IDLE_COMMIT
        if self.journal.pending or idle:
            self._syncing = self.journal.take_batch()
            self._write(self._syncing)

    def finish(self) -> None:
        """Write the pending log entries and commit index after the worker threads have stopped cleanly."""
        if self._syncing is None and (self.journal.pending or self.journal.commit_pending):
            self._segments.write(self.journal.take_batch())
        self.archive.finish()

    def _write(self, batch: Batch) -> None:
        self._journal_worker.submit(lambda: self._segments.write(batch), self._written)

    def _written(self, failure: BaseException | None) -> None:
        full = is_full(failure)
        if full and "reject_on_full_disk" not in self._disabled_checks:
            self._on_full_disk()
            return
        if failure is not None and not full and "halt_on_fsync_failure" not in self._disabled_checks:
            raise failure  # The file's state after a failed sync is unknown, so acknowledge nothing more.
        self.disk_full, self._syncing, self._synced_at = False, None, self._now
        self.journal.mark_durable()

    def _on_full_disk(self) -> None:
        """Handle a full disk: reject transactions, transfer leadership, delete old history and schedule a retry."""
        self.disk_full, self._retry_sync_at = True, self._now + DISK_RETRY
        self.archive.free_space()
        self.election.transfer_leadership(self._now, self.connected)
        if self.core.is_sole_voter:
            self.proposals.fail_all(Full())
            self.journal.commit = max(self.journal.commit, self._unopposed)  # No entry can be written in the new term.
        else:
            self.proposals.fail_unproposed(Full())

    # Snapshots.

    def _install(self, member: int, head: SnapshotHeader, state: State) -> None:
        """Install a snapshot received from the leader, unless the local state is already at least as new."""
        if head.index > self.core.applied:
            self.snapshots.abort()
            self.journal.align(head.index, head.term, head.members)
            self.core.install(head.index)
            self.state = state
            self.snapshots.install(head)
            self.recent.reset(head.index)
            self.archive.skip(head.index)
            self.applied_changes.append(Reset(head.index))
            self._configure()
            self.snapshots.compact_log(head.index)
            self.snapshots.remove_old()
            self.proposals.resolve_from_snapshot(state)
        index = min(self.journal.commit, self.journal.durable)  # Every future leader has these entries.
        response = {"next_node_idx": index + 1, "success": True, "reset": False, "term": self.core.term, "round": 0}
        self._post(member, {"type": "next_node_idx", **response})
