"""The replicated log as the rest of the program sees it: commit, barrier, state, watch, status.

Owns the trio side of the driver: when it steps, who waits for it, and the threads of its disk."""

import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import ClassVar, Self

import trio
import trio.lowlevel

from lxdnode.raft import membership, segments
from lxdnode.raft.changes import Change, Watch
from lxdnode.raft.conditions import Conditions
from lxdnode.raft.core import Message
from lxdnode.raft.disk import Directory
from lxdnode.raft.driver import LATE, Driver
from lxdnode.raft.errors import NotProposed, Stale
from lxdnode.raft.journal import Bookmark, Identity
from lxdnode.raft.lateness import Lateness
from lxdnode.raft.past import Past
from lxdnode.raft.proposals import Result
from lxdnode.raft.recovery import Position, back_up
from lxdnode.raft.snapshots import Limits
from lxdnode.raft.state import State, apply
from lxdnode.raft.status import Status
from lxdnode.raft.transaction import Members, Outcome, Transaction, encode
from lxdnode.raft.transport import Dial, Transport
from lxdnode.raft.worker import ThreadWorker

COMMIT_TIMEOUT = 5.0
BARRIER_TIMEOUT = 0.5


class Log:
    """A member's log. Make one with `create`, `open` or `join`, then `await nursery.start(log.run)`.

    `off` names rules that are switched off in this process, and `sync`: for tests, which must find that.
    """

    off: ClassVar[frozenset[str]] = frozenset()

    def __init__(
        self,
        directory: Path,
        dial: Dial | None = None,
        limits: Limits | None = None,
        copy_until: int = 0,
        bookmark: Bookmark | None = None,
    ) -> None:
        """Opens what `directory` holds; raises framing.Damaged, with a message that says how to go on.

        `dial(member)` gives a stream to a member, or raises OSError or trio.BrokenResourceError; without it links come
        by `serve` alone. The first step applies all up to a `bookmark`, if the log holds its entry."""
        self._disk = Directory(directory, sync="sync" not in self.off)
        self._workers = ThreadWorker("raft journal"), ThreadWorker("raft snapshot")
        self._ends_well = self._closed = False
        self._conditions, self._leads = Conditions(), trio.Event()
        self._dialled: frozenset[int] = frozenset()
        try:
            self._driver = Driver(
                self._disk,
                trio.current_time(),
                random.Random(),
                *self._workers,
                deliver=lambda member, message: self._transport.deliver(member, message),
                limits=limits or Limits(),
                off=self.off,
                copy_until=copy_until,
                clock=time.time,
                bookmark=bookmark,
            )
        except BaseException:
            self._close()
            raise
        self.identity = self._driver.identity
        self.doubts = self._driver.removals.doubts  # whether others say that a member was removed
        self.vouched = self._driver.removals.vouched  # whose key it is, as others say
        self._told = self._driver.journal.members.all
        self.past = Past(self._disk, self._driver.archive, self._workers[1], self._step_soon)
        self._transport = Transport(self.identity, dial, self._receive, self._link, self._on_newer_epoch, self._is_gone)
        self.lateness = Lateness()
        self._wake, self._due = trio.Event(), trio.current_time()
        self._watchers: set[Watch] = set()
        self._nursery: trio.Nursery | None = None

    @classmethod
    def create(
        cls, directory: Path, *, cluster: str, initial: Transaction, member: int = 1, dial: Dial | None = None
    ) -> Self:
        """A new cluster of one voter, whose first entry is `initial`: it must contain the document of that member.
        FileExistsError if there is a log already."""
        first = apply(State(), 1, [initial]).state
        if membership.configuration(first) != Members((member,)):
            raise ValueError(f"the first transaction must make member {member}, and only it, a voter")
        segments.create_in(directory, Identity(cluster, 1, member), Members((member,)), encode(initial))
        return cls(directory, dial)

    @classmethod
    def open(
        cls, directory: Path, dial: Dial | None = None, limits: Limits | None = None, bookmark: Bookmark | None = None
    ) -> Self:
        """The log that `directory` holds; FileNotFoundError if there is none."""
        return cls(directory, dial, limits, bookmark=bookmark)

    @classmethod
    def join(cls, directory: Path, *, cluster: str, member: int, epoch: int = 1, dial: Dial | None = None) -> Self:
        """An empty log that will receive everything as a learner, from the members that link to it."""
        segments.create_in(directory, Identity(cluster, epoch, member), Members(), None)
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
        """Like `join`, for a member whose store was lost, after the others have committed that it has no vote; it dials
        the `others`.

        `term` and `index` are of that commit or later: until the log holds `index` this member must not be restarted
        on it, since the configurations before it say that it votes (raft/DESIGN.md, "A member that lost its log").
        """
        segments.create_in(directory, identity, Members((), tuple(sorted(others))), None, lost_term=term)
        return cls(directory, dial, copy_until=index)

    # What others call.

    @property
    def state(self) -> State:
        """The newest state that was applied here: a snapshot that stays as it is."""
        return self._driver.state

    async def commit(self, transaction: Transaction, timeout: float = COMMIT_TIMEOUT) -> Outcome:
        """The outcome, after it was applied here. TooLarge, NotProposed, DiskFull, Outdated, Superseded (surely not
        done), OutcomeUnknown (repeat it with the same id), MembershipRefused."""
        if self._closed:  # Another one is about to take its place.
            raise NotProposed((), "this log has ended")
        driver = self._driver
        free = 0 if driver.disk_full else self.past.room()
        data = driver.proposals.admit(transaction, driver.state, driver.missing, free)
        results: list[Result] = []
        arrived = trio.Event()

        def listener(result: Result) -> None:
            results.append(result)
            arrived.set()

        waiter = driver.proposals.propose(transaction, data, listener)
        self._step_soon()  # `Driver.step` takes it from there to the leader, and from the log into the state.
        try:
            with trio.move_on_after(timeout):
                await arrived.wait()
        finally:
            driver.proposals.give_up(waiter, listener)
        return driver.proposals.conclude(waiter, results)

    async def barrier(self, timeout: float = BARRIER_TIMEOUT) -> None:
        """Return when all that was committed anywhere before this call is applied here; else raise Stale.

        At once when no majority can be reached, or this program cannot apply it, unless the caller has all the time
        (`caught_up`)."""
        if self._driver.is_unconfirmable:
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
            self._driver.reads.give_up(arrived.set)
        if not arrived.is_set():
            raise Stale(self.state.index)

    async def caught_up(self, *, known: bool = False) -> None:
        """Return when all that was committed before is on this disk, however late; `known`: a start will apply it."""
        await self.barrier(float("inf"))
        index, journal = self.state.index, self._driver.journal
        await self._conditions.until(lambda: (journal.commit_durable if known else journal.durable) >= index)

    def watch(self, *tables: str) -> Watch:
        """`async with log.watch() as changes: async for change in changes`: each Change behind now, or a Reset.

        `tables`: only what touches a document of one of these; nobody is woken for the rest."""
        return Watch(self._watchers, frozenset(tables))

    async def news(self, index: int) -> bool:
        """Return when something behind `index` was applied here; False: this log has ended, nothing more comes."""
        await self.until(lambda: self.state.index > index)
        return not self._closed

    async def until(self, condition: Callable[[], bool]) -> bool:
        """Return when a condition holds, which is asked after each step; False: this log has ended before."""
        await self._conditions.until(lambda: condition() or self._closed)
        return condition()

    @property
    def is_removed(self) -> bool:
        """Whether the others have said that this is no member any more."""
        return self._driver.halt.removed

    @property
    def is_superseded(self) -> bool:
        """Whether the cluster was recovered without this member."""
        return self._driver.halt.superseded

    def changes_since(self, index: int) -> tuple[Change, ...] | None:
        """The changes behind `index` that are still in memory; None when some are not."""
        return self._driver.recent.since(index)

    def status(self) -> Status:
        return Status.of(self._driver, is_cramped=not self._closed and self.past.is_cramped)

    @property
    def is_leader(self) -> bool:
        return self._driver.core.is_leader

    async def leading(self) -> None:
        """Return when this member leads and knows what is committed: at once, or when that comes about. It may be over
        at any time."""
        await self._leads.wait()

    def caught_up_members(self) -> frozenset[int]:
        """As leader: the members whose disks keep up with the log; empty elsewhere."""
        driver = self._driver
        if not driver.core.is_leader:
            return frozenset()
        others = driver.journal.members.all - {self.identity.member}
        return frozenset(member for member in others if driver.core.keeps_up(member)) | {self.identity.member}

    def stuck_members(self) -> frozenset[int]:
        """As leader: the members whose disks have taken nothing for long; empty elsewhere."""
        driver = self._driver
        others = driver.journal.members.all - {self.identity.member} if driver.core.is_leader else ()
        return frozenset(member for member in others if driver.core.is_stuck(member))

    def liveness(self) -> dict[int, float]:
        """Seconds since each member was heard: by the leader, as its last heartbeat told, else by this member."""
        driver = self._driver
        return driver.liveness.ages(driver.journal.members.all, trio.current_time(), driver.core.leader)

    def skews(self) -> dict[int, float]:
        """Seconds by which the wall clock of each member is ahead of the leader's, as far as the leader has told;
        wrong by at most half of TRIP_LIMIT."""
        return dict(self._driver.liveness.skews)

    def report(self, payload: bytes) -> None:
        """What this member lets all others know of itself, by the leader's heartbeats; small, opaque, not logged."""
        self._driver.liveness.report = payload

    def reports(self) -> dict[int, bytes]:
        """The newest report known of each member."""
        liveness = self._driver.liveness
        return {**liveness.reports, liveness.own: liveness.report}

    async def serve(self, stream: trio.abc.Stream, member: int) -> None:
        """Use an accepted stream of `member` until it breaks. Raises transport.BROKEN."""
        await self._transport.serve(stream, member)

    async def dismiss(self, stream: trio.abc.Stream, member: int) -> None:
        """Tell one whose removal was applied here so, on an accepted stream, which is closed then. Raises
        transport.BROKEN."""
        await self._transport.dismiss(stream, member, {"type": "removed", "term": self._driver.core.term})

    def await_new_links(self) -> None:
        """All links are about to break and to be dialled again: for a moment commits wait, and are not refused."""
        self._driver.links_awaited_since = trio.current_time()

    async def hand_over(self, timeout: float = 3.0) -> bool:
        """As leader: let another voter lead. False when there is none or it did not come about."""
        self._driver.election.hand_over(trio.current_time(), self._driver.connected)
        self._step_soon()
        with trio.move_on_after(timeout):
            await self._conditions.until(lambda: not self.is_leader or len(self._driver.journal.members.voters) < 2)
        return not self.is_leader

    def position(self) -> Position:
        """How much of the log this member holds, committed or not."""
        return Position(self._driver.journal.last_term, self._driver.journal.last)

    def bookmark(self) -> Bookmark | None:
        """Of the applied state, for `open`; None when none is needed, or the full disk could not catch up with it."""
        return None if self._driver.disk_full else self._driver.journal.bookmark(self.state.index)

    def back_up(self) -> Iterator[bytes]:
        """The applied state as a file (`recovery.read_backup`), a frame at a time."""
        return back_up(self.identity, self._driver.journal, self.state)

    # The loop.

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take part until cancelled. Started when a cluster of one has applied all, else what it knew as committed.
        Ends by raising when the disk fails: nothing may be acknowledged after that."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for worker in self._workers:
                    nursery.start_soon(self._collect, worker)
                await self._loop(task_status)
        finally:
            self._nursery = None
            self._transport.close()  # accepted streams belong to tasks of others
            self._close()

    async def _loop(self, task_status: trio.TaskStatus[None]) -> None:
        started = False
        while True:
            self._wake = trio.Event()
            self.lateness.record(trio.current_time() - self._due)
            self._step()
            if not started and self._is_ready():
                started = True
                task_status.started()
            try:
                with trio.move_on_at(self._due):
                    await self._wake.wait()
                if trio.current_time() - self._due > LATE:  # After a long pause the sockets come before any deadline.
                    await trio.lowlevel.checkpoint()
            except trio.Cancelled:
                self._ends_well = True
                raise

    def _step_soon(self) -> None:
        """There is something to do: the step is due now."""
        if not self._wake.is_set():
            self._due = min(self._due, trio.current_time())
            self._wake.set()

    def _is_ready(self) -> bool:
        core, journal = self._driver.core, self._driver.journal
        alone = journal.members.voters == (self.identity.member,)
        knows_all = core.established or self._driver.disk_full
        return not alone or (knows_all and core.applied == core.commit) or self._driver.halt.is_on

    def _is_gone(self, member: int) -> bool:
        return membership.is_removed(self.state, member)

    def _on_newer_epoch(self) -> None:
        self._driver.halt.supersede()
        self._step_soon()

    def _step(self) -> None:
        driver = self._driver
        self._due = driver.step(trio.current_time())
        news, driver.news = driver.news, []
        for change in news:
            tables = {table for table, _group, _name in change.keys} if isinstance(change, Change) else set()
            for watch in self._watchers:
                watch.add(change, tables)
        if driver.halt.superseded:
            self._transport.close()  # with its votes and acknowledgements the others could go on in the old epoch
        told = self._told if driver.guard.is_behind_its_loss else frozenset[int]()
        wanted = membership.neighbours(driver.journal.members, self.identity.member, told, driver.missing)
        neighbours = frozenset() if driver.halt.removed or driver.halt.superseded else wanted
        if self._nursery is not None and neighbours != self._dialled:
            self._dialled = neighbours
            self._transport.dial_to(neighbours, self._nursery)
        self._conditions.look()
        if driver.core.established:
            self._leads.set()
        elif self._leads.is_set():
            self._leads = trio.Event()

    async def _collect(self, worker: ThreadWorker) -> None:
        while True:
            await trio.lowlevel.wait_readable(worker.descriptor)
            worker.heard()
            self._step_soon()

    def _receive(self, member: int, messages: list[Message]) -> None:
        self._driver.inbox.extend((member, message) for message in messages)
        self._step_soon()

    def _link(self, member: int, *, up: bool) -> None:
        self._driver.link(member, up=up)
        self._step_soon()

    def _close(self) -> None:
        """End the threads. After a cancellation, not a failure, what is left is written."""
        try:
            with closing(self._workers[0]), closing(self._workers[1]):
                for worker in self._workers if self._ends_well else ():
                    worker.collect_all()  # while they run: who hears that a job is done may submit the next
            if self._ends_well:
                self._driver.finish()
        finally:
            self._disk.close()
            self._closed = True
            self._conditions.look()
