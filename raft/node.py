"""Public async API of the replicated database: commit, read barrier, state, watch and status.

Runs the synchronous Raft state machine under trio and manages its disk threads.
"""

import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import ClassVar, Self

import trio
import trio.lowlevel

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.proposals import Result
from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.consensus.raw_node import LAG_THRESHOLD, RawNode
from lxdnode.raft.errors import NotProposed, Stale
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import Members, Outcome, Transaction, encode
from lxdnode.raft.fsm.watch import Change, Watch
from lxdnode.raft.histogram import Histogram
from lxdnode.raft.history.service import HistoryService
from lxdnode.raft.recovery import Position, back_up
from lxdnode.raft.status import Status
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.io_worker import ThreadWorker
from lxdnode.raft.storage.log import AppliedWatermark, Identity
from lxdnode.raft.transport import Dial, Transport
from lxdnode.raft.waiters import Waiters

COMMIT_TIMEOUT = 5.0
BARRIER_TIMEOUT = 0.5


class RaftNode:
    """This member's Raft node. Construct it with `create`, `open` or `join`, then start `run` in a nursery.

    `disabled_checks` is for tests only: it names safety checks (or "sync") to disable in this process.
    """

    disabled_checks: ClassVar[frozenset[str]] = frozenset()

    def __init__(
        self,
        directory: Path,
        dial: Dial | None = None,
        limits: Limits | None = None,
        copy_until: int = 0,
        bookmark: AppliedWatermark | None = None,
    ) -> None:
        """Open the Raft log in `directory`.

        Args:
            dial: Opens a stream to a member, or raises OSError or trio.BrokenResourceError. If None, only connections
                passed to `serve` are used.
            bookmark: The first step applies the log up to this entry, if the log contains it.

        Raises:
            CorruptionError: The files are corrupt. The message describes how to recover.
        """
        self._disk = Directory(directory, sync="sync" not in self.disabled_checks)
        self._workers = ThreadWorker("raft journal"), ThreadWorker("raft snapshot")
        self._clean_shutdown = self._closed = False
        self._waiters, self._became_leader = Waiters(), trio.Event()
        self._dialled: frozenset[int] = frozenset()
        try:
            self._driver = RawNode(
                self._disk,
                trio.current_time(),
                random.Random(),
                *self._workers,
                deliver=lambda member, message: self._transport.deliver(member, message),
                limits=limits or Limits(),
                disabled_checks=self.disabled_checks,
                copy_until=copy_until,
                clock=time.time,
                bookmark=bookmark,
            )
        except BaseException:
            self._close()
            raise
        self.identity = self._driver.identity
        self.is_reported_removed = (
            self._driver.removals.is_reported_removed
        )  # Whether peers report a member as removed.
        self.reported_key_owner = (
            self._driver.removals.reported_key_owner
        )  # The member that peers report as the owner of a key.
        self._initial_members = self._driver.journal.members.all
        self.history = HistoryService(self._disk, self._driver.archive, self._workers[1], self._step_soon)
        self._transport = Transport(
            self.identity, dial, self._receive, self._link, self._on_newer_epoch, self._is_removed_member
        )
        self.loop_lag = Histogram()
        """How late Raft steps start, which shows whether other work in the process is delaying Raft."""
        self.sync_durations = self._disk.sync_durations
        self.elections = 0
        """Number of terms in which this Raft node has known a leader."""
        self._last_led_term = -1
        self._wake, self._due = trio.Event(), trio.current_time()
        self._watchers: set[Watch] = set()
        self._nursery: trio.Nursery | None = None

    @classmethod
    def create(
        cls, directory: Path, *, cluster: str, initial: Transaction, member: int = 1, dial: Dial | None = None
    ) -> Self:
        """Create a new cluster with a single voter.

        Args:
            initial: First transaction. It must write that member's record.

        Raises:
            FileExistsError: The directory already contains a Raft log.
        """
        first = apply(State(), 1, [initial]).state
        if membership.configuration(first) != Members((member,)):
            raise ValueError(f"the first transaction must make member {member}, and only it, a voter")
        wal.create_in(directory, Identity(cluster, 1, member), Members((member,)), encode(initial))
        return cls(directory, dial)

    @classmethod
    def open(
        cls,
        directory: Path,
        dial: Dial | None = None,
        limits: Limits | None = None,
        bookmark: AppliedWatermark | None = None,
    ) -> Self:
        """Open an existing Raft log.

        Raises:
            FileNotFoundError: The directory contains no Raft log.
        """
        return cls(directory, dial, limits, bookmark=bookmark)

    @classmethod
    def join(cls, directory: Path, *, cluster: str, member: int, epoch: int = 1, dial: Dial | None = None) -> Self:
        """Create an empty Raft log for a new learner, to be filled by the members that connect to it."""
        wal.create_in(directory, Identity(cluster, epoch, member), Members(), None)
        return cls(directory, dial)

    @classmethod
    def rejoin(
        cls,
        directory: Path,
        identity: Identity,
        others: Iterable[int],
        *,
        term: int,
        index: int,
        dial: Dial | None = None,
    ) -> Self:
        """Create an empty Raft log for a member that lost its database, and connect to the members in `others`.

        The cluster must already have committed this member's demotion, at or before `term` and `index`. Do not restart
        the member on this log until it reaches `index`, because earlier configurations still list it as a voter
        (raft/DESIGN.md).
        """
        wal.create_in(directory, identity, Members((), tuple(sorted(others))), None, lost_term=term)
        return cls(directory, dial, copy_until=index)

    # Public API.

    @property
    def state(self) -> State:
        """Immutable snapshot of the most recently applied database state."""
        return self._driver.state

    async def commit(self, transaction: Transaction, timeout: float = COMMIT_TIMEOUT) -> Outcome:
        """Commit a transaction, and return its outcome once it has been applied on this member.

        Raises:
            OutcomeUnknown: The transaction may have been committed. Retry it with the same ID.
            MembershipRefused: The transaction makes an invalid membership change.
            RaftError: For `TooLarge`, `NotProposed`, `DiskFull`, `Outdated` and `Superseded`, the transaction was
                certainly not committed.
        """
        if self._closed:  # Another instance is about to replace this one.
            raise NotProposed((), "the Raft node has stopped")
        driver = self._driver
        free = 0 if driver.disk_full else self.history.check_free_space()
        data = driver.proposals.admit(transaction, driver.state, driver.unreachable_voters, free)
        results: list[Result] = []
        arrived = trio.Event()

        def listener(result: Result) -> None:
            results.append(result)
            arrived.set()

        waiter = driver.proposals.propose(transaction, data, listener)
        self._step_soon()  # `RawNode.step` forwards the transaction to the leader and later applies it.
        try:
            with trio.move_on_after(timeout):
                await arrived.wait()
        finally:
            driver.proposals.cancel(waiter, listener)
        return driver.proposals.get_outcome(waiter, results)

    async def barrier(self, timeout: float = BARRIER_TIMEOUT) -> None:
        """Wait until this member has applied everything that was committed before the call (linearizable read).

        Raises:
            Stale: The timeout expired. With a finite timeout, this is raised immediately if there is no quorum or this
                member cannot apply entries.
        """
        if self._driver.barriers_unavailable:
            if timeout < float("inf"):
                raise Stale(self.state.index)
        elif self._driver.reads.is_current and not self._closed:
            await trio.lowlevel.checkpoint()
            return
        arrived = trio.Event()
        self._driver.reads.begin(arrived.set)
        self._step_soon()
        try:
            with trio.move_on_after(timeout):
                await arrived.wait()
        finally:
            self._driver.reads.cancel(arrived.set)
        if not arrived.is_set():
            raise Stale(self.state.index)

    async def wait_until_caught_up(self, *, known: bool = False) -> None:
        """Wait, without a timeout, until all entries committed before the call are on this member's disk.

        With `known`, also wait until the commit index is on disk, so that a restart will apply those entries.
        """
        await self.barrier(float("inf"))
        index, journal = self.state.index, self._driver.journal
        await self._waiters.wait_until(lambda: (journal.commit_durable if known else journal.durable) >= index)

    def watch(self, *tables: str) -> Watch:
        """Subscribe to database changes, optionally only to those that touch one of `tables`.

        Use as `async with log.watch() as changes: async for change in changes`. Each item is a `Change` or a `Reset`.
        """
        return Watch(self._watchers, frozenset(tables))

    async def wait_for_change(self, index: int) -> bool:
        """Wait until an entry after log index `index` is applied. Return False if the Raft node has stopped."""
        await self.wait_until(lambda: self.state.index > index)
        return not self._closed

    async def wait_until(self, condition: Callable[[], bool]) -> bool:
        """Wait until a predicate, checked after each Raft step, is true. Return False if the node stops first."""
        await self._waiters.wait_until(lambda: condition() or self._closed)
        return condition()

    @property
    def is_removed(self) -> bool:
        """Whether other members have reported that this member was removed from the cluster."""
        return self._driver.halt.removed

    @property
    def is_superseded(self) -> bool:
        """Whether a cluster recovery has excluded this member."""
        return self._driver.halt.superseded

    def changes_since(self, index: int) -> tuple[Change, ...] | None:
        """Return the changes after log index `index`, or None if some of them are no longer in memory."""
        return self._driver.recent.since(index)

    def status(self) -> Status:
        return Status.from_node(self._driver, is_low_on_space=self._is_low_on_space)

    @property
    def is_disk_full(self) -> bool:
        """The same as `status().disk_full`, but cheap enough for `wait_until`."""
        return self._driver.lacks_space or self._is_low_on_space

    @property
    def _is_low_on_space(self) -> bool:
        return not self._closed and self.history.is_low_on_space

    @property
    def is_leader(self) -> bool:
        return self._driver.core.is_leader

    @property
    def has_peers(self) -> bool:
        """Whether the cluster has another member, voting or not."""
        return self._driver.has_peers

    async def wait_for_peers(self) -> None:
        """Wait until the cluster has another member, so that a standalone server runs no timers for watching them."""
        await self.wait_until(lambda: self.has_peers)

    async def wait_until_leader(self) -> None:
        """Wait until this member is the leader and has committed an entry in its term.

        Leadership may be lost again at any time.
        """
        await self._became_leader.wait()

    def caught_up_members(self) -> frozenset[int]:
        """Return the members whose disks keep up with the Raft log, or an empty set if this is not the leader."""
        driver = self._driver
        if not driver.core.is_leader:
            return frozenset()
        others = driver.journal.members.all - {self.identity.member}
        return frozenset(member for member in others if driver.core.is_caught_up(member)) | {self.identity.member}

    def stuck_members(self) -> frozenset[int]:
        """Return the members that are ten seconds behind in persisting the log. Empty if this is not the leader."""
        driver = self._driver
        others = driver.journal.members.all - {self.identity.member} if driver.core.is_leader else ()
        return frozenset(member for member in others if driver.core.is_stuck(member))

    def liveness(self) -> dict[int, float]:
        """Return the seconds since the leader last heard from each cluster member.

        Without a leader, this member's own last contact is used where it is more recent.
        """
        driver = self._driver
        return driver.liveness.ages(driver.journal.members.all, trio.current_time(), driver.core.leader)

    def skews(self) -> dict[int, float]:
        """Return how many seconds each member's wall clock is ahead of the leader's.

        The error is at most half of `MAX_ROUND_TRIP`.
        """
        return dict(self._driver.liveness.skews)

    def report(self, payload: bytes) -> None:
        """Set this member's small, opaque status report, which is spread by heartbeats and not by the Raft log."""
        self._driver.liveness.report = payload

    def is_report_spread(self) -> bool:
        """Return whether the leader's heartbeats have carried this member's latest status report."""
        liveness = self._driver.liveness
        return liveness.reports.get(liveness.own) == liveness.report

    def reports(self) -> dict[int, bytes]:
        """Return the latest known status report of each member."""
        liveness = self._driver.liveness
        return {**liveness.reports, liveness.own: liveness.report}

    async def serve(self, stream: trio.abc.Stream, member: int) -> None:
        """Exchange Raft messages with `member` over an accepted stream until the connection closes.

        Raises one of the exceptions in `transport.BROKEN` when the stream fails.
        """
        await self._transport.serve(stream, member)

    async def notify_removed(self, stream: trio.abc.Stream, member: int) -> None:
        """Tell a removed member over an accepted stream that it was removed, then close the stream.

        Raises one of the exceptions in `transport.BROKEN` when the stream fails.
        """
        await self._transport.notify_removed(stream, member, {"type": "removed", "term": self._driver.core.term})

    def expect_reconnect(self) -> None:
        """Restart the grace period for peer connections, because all of them are about to be reopened.

        During the grace period, commits wait instead of failing for lack of quorum.
        """
        self._driver.links_awaited_since = trio.current_time()

    async def transfer_leadership(self, timeout: float = 3.0) -> bool:
        """Transfer leadership to another voter. Return False if this member is still the leader afterwards."""
        self._driver.election.transfer_leadership(trio.current_time(), self._driver.connected)
        self._step_soon()
        with trio.move_on_after(timeout):
            await self._waiters.wait_until(lambda: not self.is_leader or len(self._driver.journal.members.voters) < 2)
        return not self.is_leader

    def position(self) -> Position:
        """Return the term and index of this member's last log entry, committed or not."""
        return Position(self._driver.journal.last_term, self._driver.journal.last)

    def watermark(self) -> AppliedWatermark | None:
        """Return a marker of the last applied log entry, so that a restart can apply the log up to it.

        Pass it to `open` as `bookmark`. Returns None if no marker is needed or the disk is full.
        """
        return None if self._driver.disk_full else self._driver.journal.watermark(self.state.index)

    def back_up(self) -> Iterator[bytes]:
        """Yield a backup of the applied database state, frame by frame. `recovery.read_backup` reads it."""
        return back_up(self.identity, self._driver.journal, self.state)

    # Main loop.

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the Raft node until cancelled.

        Startup is reported once the entries known to be committed are applied; for a sole voter that is the whole log.
        A disk failure raises, because nothing may be acknowledged after it.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for worker in self._workers:
                    nursery.start_soon(self._collect, worker)
                await self._loop(task_status)
        finally:
            self._nursery = None
            self._transport.close()  # Accepted streams are served by other tasks.
            self._close()

    async def _loop(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            self._step()
            await self._step_until(self._is_ready)
            task_status.started()
            await self._step_until(lambda: False)
        except trio.Cancelled:
            self._clean_shutdown = True
            raise

    async def _step_until(self, is_done: Callable[[], bool]) -> None:
        """Run a step whenever there is input or one is due, until a condition holds."""
        while not is_done():
            # Moving the deadline of one scope costs a quarter as much as a scope for each step.
            with trio.move_on_at(self._due) as timer:
                await self._wake.wait()
                while not timer.cancel_called:
                    self._step()
                    if is_done():
                        return
                    timer.deadline = self._due
                    await self._wake.wait()
            # After a long stall, read the sockets before checking timeouts.
            if trio.current_time() - self._due > LAG_THRESHOLD:
                await trio.lowlevel.checkpoint()
            self._step()

    def _step_soon(self) -> None:
        """Wake the Raft loop to run a step now."""
        if not self._wake.is_set():
            self._due = min(self._due, trio.current_time())
            self._wake.set()

    def _is_ready(self) -> bool:
        core, journal = self._driver.core, self._driver.journal
        is_sole_voter = journal.members.voters == (self.identity.member,)
        knows_all = core.has_committed_in_term or self._driver.disk_full
        return not is_sole_voter or (knows_all and core.applied == core.commit) or self._driver.halt.is_halted

    def _is_removed_member(self, member: int) -> bool:
        return membership.is_removed(self.state, member)

    def _on_newer_epoch(self) -> None:
        self._driver.halt.mark_superseded()
        self._step_soon()

    def _step(self) -> None:
        driver, now = self._driver, trio.current_time()
        self._wake = trio.Event()
        self.loop_lag.record(now - self._due)
        self._due = driver.step(now)
        changes, driver.applied_changes = driver.applied_changes, []
        for change in changes:
            tables = {table for table, _group, _name in change.keys} if isinstance(change, Change) else set()
            for watch in self._watchers:
                watch.add(change, tables)
        if driver.halt.superseded:
            self._transport.close()  # Its votes and acknowledgements could keep the old epoch alive.
        initial_members = self._initial_members if driver.guard.is_resyncing else frozenset[int]()
        wanted = membership.peers_to_connect(
            driver.journal.members, self.identity.member, initial_members, driver.unreachable_voters
        )
        neighbours = frozenset() if driver.halt.removed or driver.halt.superseded else wanted
        if self._nursery is not None and neighbours != self._dialled:
            self._dialled = neighbours
            self._transport.dial_to(neighbours, self._nursery)
        if driver.core.leader is not None and driver.core.term != self._last_led_term:
            self._last_led_term = driver.core.term
            self.elections += 1
        self._waiters.wake_ready()
        if driver.core.has_committed_in_term:
            self._became_leader.set()
        elif self._became_leader.is_set():
            self._became_leader = trio.Event()

    async def _collect(self, worker: ThreadWorker) -> None:
        while True:
            await trio.lowlevel.wait_readable(worker.descriptor)
            worker.clear_wakeup()
            self._step_soon()

    def _receive(self, member: int, messages: list[Message]) -> None:
        self._driver.inbox.extend((member, message) for message in messages)
        self._step_soon()

    def _link(self, member: int, *, up: bool) -> None:
        self._driver.set_connected(member, up=up)
        self._step_soon()

    def _close(self) -> None:
        """Stop the disk threads. Pending data is written after a cancellation, but not after a failure."""
        try:
            with closing(self._workers[0]), closing(self._workers[1]):
                if self._clean_shutdown:
                    for worker in self._workers:
                        worker.collect_all()  # Before the threads stop: a completion callback may submit another job.
            if self._clean_shutdown:
                self._driver.finish()
        finally:
            self._disk.close()
            self._closed = True
            self._waiters.wake_ready()
