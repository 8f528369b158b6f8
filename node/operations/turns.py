"""Limit how much heavy work runs at once on this member, and share the capacity fairly between projects.

Work is heavy if its cost grows with the amount of data. Such work runs outside its project's resource limits
(doc/projects.md, "Heavy work"). A turn is the permission for one piece of heavy work to run. A tenant is a restricted
project or client. Each tenant's project gets a few turns, and the shared slots go to the projects in rotation.

An operation declares heavy work with `Operations.create(heavy=...)`, and waits for its turn before it locks anything.
Rejected: limiting each command that reads an archive. That missed all other work, and made an operation wait while it
held locks that other projects needed.

A tenant controls how long its commands take, and so how long its instances stay locked. A tenant's turn therefore gives
up the shared slot while it waits for such a command or lock. Afterwards the work continues without waiting for a slot
again, because it may hold locks by then.

Nothing tells in advance how long a replication or a backup takes. Such work therefore begins in a lane for short work,
and moves on to the next lane when it exceeds the lane's time. Each lane has the same limits. If the next lane is full,
the work is abandoned, and begins again when it gets a turn there (`restartable`). Rejected: pausing the work, which
would keep its locks and its connections.
"""

from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

import trio

from lxdnode.drivers.cpu_work import origin
from lxdnode.node.errors import OverBudget
from lxdnode.node.machinery import locks
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.operations import cancellation
from lxdnode.node.operations.cancellation import Cancellation, OperationCancelled, interruptible
from lxdnode.node.records.projects import find_project
from lxdnode.node.store.tables import View

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Limits:
    """How many pieces of one kind of heavy work a member runs at a time.

    Attributes:
        per_project: How many may run for one tenant's project.
        own: How many of a project's turns need no shared slot, so that no other project can delay them.
        shared: The number of slots for all other turns.
        reserved: How many of the shared slots tenants must leave free for the work of others.
        lanes: Seconds for which `restartable` work may run in each lane but the last.
    """

    per_project: int
    own: int = 0
    shared: int = 0
    reserved: int = 0
    lanes: tuple[float, ...] = ()


OPERATIONS = Limits(per_project=4, own=1, shared=8)
TRANSFERS = Limits(per_project=8, own=8)
"""The concurrency limits for sending and receiving migrations.

Migrations are limited only per project, and not for the whole member, because the other server sets their pace.
"""
RESTORE_TESTS = Limits(per_project=1, own=1)
SCHEDULED = Limits(per_project=4, shared=4)
"""The limits for scheduled snapshots, which apply separately to instances and to volumes."""
REPLICATION = Limits(per_project=4, shared=4, lanes=(5, 60))


def backup_limits(concurrency: int) -> Limits:
    """Return the limits of off-site backups for a value of `backups.concurrency`."""
    return Limits(per_project=1, shared=concurrency, reserved=min(concurrency - 1, 1), lanes=(30, 600))


@dataclass(eq=False)
class Turn:
    """One piece of expensive work, such as a copy or a backup, that is waiting or running in a `Queue`.

    Attributes:
        pauses: The number of the work's tasks that are waiting for something that a restricted client controls.
        waits: The number of the work's tasks that are waiting, either for such a client or for other work.
    """

    project: str
    is_tenant: bool
    pauses: int = 0
    waits: int = 0
    lane: int = 0
    granted: trio.Event = field(default_factory=trio.Event)


def may_start(limits: Limits, running: Collection[Turn], turn: Turn) -> bool:
    """Return whether the concurrency `limits` let the queued work `turn` start beside the `running` work."""
    running = [other for other in running if other.lane == turn.lane]
    tenants = [other for other in running if other.is_tenant]
    active = Counter(other.project for other in tenants if not other.pauses)
    held_by_tenants = sum(max(count - limits.own, 0) for count in active.values())
    is_slot_free = held_by_tenants + len(running) - len(tenants) < limits.shared
    if not turn.is_tenant:
        return is_slot_free
    if sum(other.project == turn.project for other in tenants) >= limits.per_project:
        return False
    return active[turn.project] < limits.own or (is_slot_free and held_by_tenants < limits.shared - limits.reserved)


class Queue:
    """Limits how many pieces of one kind of expensive work, such as backups, run at once on this member.

    A change of `limits` applies when work next arrives or ends.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._running: set[Turn] = set()
        self._waiting: dict[tuple[int, str], deque[Turn]] = {}
        """By lane and project. The project that has waited longest for a turn comes first."""

    @asynccontextmanager
    async def turn(
        self, project: str, *, is_tenant: bool = True, on_wait: Callable[[], None] = lambda: None
    ) -> AsyncIterator[None]:
        """Wait until the concurrency limits let a piece of `project`'s work start, and count the block as that work.

        Do not nest two such blocks of the same queue.

        Args:
            on_wait: Called first if the work cannot start at once.

        Raises:
            OperationCancelled: A client has cancelled the current operation while it waited.
        """
        turn = self.join(project, is_tenant=is_tenant)
        token = locks.while_waiting.set(lambda: self._paused(turn))
        held = _held.set((self, turn))
        try:
            if not turn.granted.is_set():
                on_wait()
                with interruptible():
                    await turn.granted.wait()
            yield
        finally:
            _held.reset(held)
            locks.while_waiting.reset(token)
            self.leave(turn)

    def join(self, project: str, *, is_tenant: bool = True) -> Turn:
        """Add a piece of work to the queue, and let it start at once if the limits allow.

        The caller must always call `leave` afterwards.
        """
        turn = Turn(project, is_tenant)
        self._enqueue(turn)
        return turn

    def _enqueue(self, turn: Turn) -> None:
        self._waiting.setdefault((turn.lane, turn.project), deque()).append(turn)
        self._grant()

    def change_lane(self, turn: Turn) -> None:
        """Move running work to the lane for longer work: free its slot, and queue it for a slot in the next lane."""
        self._running.remove(turn)
        turn.lane += 1
        turn.granted = trio.Event()
        self._enqueue(turn)

    def leave(self, turn: Turn) -> None:
        """Remove a running or waiting piece of work from the queue, so that other work can start."""
        if turn.granted.is_set():
            self._running.remove(turn)
        else:
            self._waiting[turn.lane, turn.project].remove(turn)
            if not self._waiting[turn.lane, turn.project]:
                del self._waiting[turn.lane, turn.project]
        self._grant()

    @contextmanager
    def _paused(self, turn: Turn) -> Iterator[None]:
        turn.pauses += 1
        turn.waits += 1
        self._grant()
        try:
            yield
        finally:
            turn.pauses -= 1
            turn.waits -= 1

    def _grant(self) -> None:
        while turn := self._next():
            waiting = self._waiting.pop((turn.lane, turn.project))
            waiting.popleft()
            if waiting:
                self._waiting[turn.lane, turn.project] = waiting
            self._running.add(turn)
            turn.granted.set()

    def _next(self) -> Turn | None:
        firsts = (waiting[0] for waiting in self._waiting.values())
        return next((turn for turn in firsts if may_start(self.limits, self._running, turn)), None)


_held: ContextVar[tuple[Queue, Turn]] = ContextVar("turn")
"""The innermost turn of the current task, or of the task that has started its operation."""


async def restartable(work: Callable[[], Awaitable[T]], on_wait: Callable[[], None] = lambda: None) -> T:
    """Run queued work of unknown duration, such as a backup, without letting it hold up shorter work.

    Work that exceeds its time moves to the lane for longer work. If that lane is full, the work is stopped, and starts
    again when the lane has room. The work runs as a `cancellation.step`.

    Args:
        work: It may be stopped in its `interruptible` blocks, and is then called again.
        on_wait: Called after such a stop, before the work waits for its next slot.

    Raises:
        OperationCancelled: A client has cancelled the current operation.
    """
    queue, turn = _held.get()
    results = list[T]()

    async def attempt() -> None:
        results.append(await work())

    while not results:
        with interruptible():
            await turn.granted.wait()
        with cancellation.step() as step:
            try:
                await run_until(attempt, partial(_change_lanes, queue, turn, step))
            except OperationCancelled:
                if not step.is_postponed:
                    raise
                on_wait()
    return results[0]


async def _change_lanes(queue: Queue, turn: Turn, step: Cancellation) -> None:
    """Move a turn on whenever it outlasts its lane, and postpone its work if it has to wait. This never returns."""
    for seconds in queue.limits.lanes[turn.lane :]:
        worked = 0
        while worked < seconds:  # A short piece of work stays short, however long it waits for a lock.
            await trio.sleep(1)
            worked += not turn.waits
        if not step.allowed:  # The work is being committed.
            break
        queue.change_lane(turn)
        if not turn.granted.is_set():
            step.postpone()
            break
    await trio.sleep_forever()


@contextmanager
def waiting_for_others() -> Iterator[None]:
    """Do not count the block towards the running time of the current queued work, because it only waits for other work.

    The running time decides when `restartable` moves the work to the lane for longer work.
    """
    held = _held.get(None)
    turn = held[1] if held else Turn("", is_tenant=False)
    turn.waits += 1
    try:
        yield
    finally:
        turn.waits -= 1


class Turns:
    """This member's queues for expensive work that clients request, such as copies and migrations."""

    def __init__(self) -> None:
        self.operations = Queue(OPERATIONS)
        self.transfers = Queue(TRANSFERS)
        self.backups = Queue(backup_limits(1))
        self.restore_tests = Queue(RESTORE_TESTS)

    def begin_transfer(self, project: str) -> Turn:
        """Take a slot for sending or receiving a migration, or raise OverBudget if the project has no free slot.

        A transfer cannot wait in the queue. The other server would time out, or would hold the slot that a transfer in
        the opposite direction needs.
        """
        turn = self.transfers.join(project)
        if not turn.granted.is_set():
            self.transfers.leave(turn)
            raise OverBudget(
                f'Project "{project}" has {self.transfers.limits.per_project} transfers from or to this member '
                "already, which is the limit. Wait for a transfer to finish, and try again"
            )
        return turn


def is_client_restricted() -> bool:
    """Return whether the current task works for a restricted client."""
    return origin.get().account is not None


def is_tenant(view: View, project: str) -> bool:
    """Return whether the per-project concurrency limits apply to work in `project`.

    They apply if the project or the current client is restricted. Use this for work that may also run on a schedule.
    """
    record = find_project(view, project)
    return is_client_restricted() or (record is not None and record.has("restricted"))


def waiting_for_guest() -> AbstractContextManager[None]:
    """Return a context for waiting on a guest, in which a restricted project's work frees its slot for others."""
    return locks.while_waiting.get()()
