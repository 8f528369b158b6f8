"""In-process locks, and the actions for which instances and custom volumes are locked."""

import math
import traceback
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum, auto

import structlog
import trio

from lxdnode.node.errors import instance_busy
from lxdnode.node.machinery.lock_order import OUT_OF_ORDER, Rank, is_in_order, rank_of

logger = structlog.get_logger(__name__)
_FIRST_RESERVATION = 2.0
"""Seconds for which a task that wants several locks first keeps later requests away from them."""
while_waiting: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("while_waiting", default=nullcontext)
"""A hook for the time in which a task waits for a busy lock: a function that returns a context manager.

`operations/turns.py` uses the hook to let other queued work run in the meantime.
"""


class Effect(Enum):
    """What an action does to an instance or volume. The effect decides which other work may continue meanwhile."""

    READS_FILES = auto()
    REPLACES_FILES = auto()
    """The action creates, moves, replaces or deletes the files of the instance or volume."""
    SETTINGS = auto()
    SNAPSHOTS = auto()
    """The action renames or deletes snapshots."""
    POWER = auto()
    """The action starts or stops the instance."""
    FREEZER = auto()


_LONG = True
_SHORT = False


class Action(Enum):
    """A reason to lock an instance or a custom volume. Clients see its string form in "busy" errors.

    Attributes:
        is_long: The duration depends on the amount of data, on another server or on the guest.
    """

    START = "start", Effect.POWER, _SHORT
    STOP = "stop", Effect.POWER, _LONG
    RESTART = "restart", Effect.POWER, _LONG
    FREEZE = "freeze", Effect.FREEZER, _SHORT
    UNFREEZE = "unfreeze", Effect.FREEZER, _SHORT
    REATTACH = "take up", Effect.FREEZER, _SHORT
    UPDATE = "update", Effect.SETTINGS, _SHORT
    CHANGE = "change", Effect.SETTINGS, _SHORT
    RENAME_SNAPSHOT = "rename a snapshot", Effect.SNAPSHOTS, _SHORT
    DELETE_SNAPSHOT = "delete a snapshot", Effect.SNAPSHOTS, _SHORT
    SNAPSHOT = "snapshot", Effect.READS_FILES, _LONG
    SCHEDULED = "scheduled snapshot", Effect.READS_FILES, _LONG
    """A scheduled snapshot, or the deletion of an expired snapshot.

    Clients cannot predict this work, so their requests wait for the lock instead of failing as busy.
    """
    COPY = "copy", Effect.READS_FILES, _LONG
    BACKUP = "backup", Effect.READS_FILES, _LONG
    MIGRATE = "migrate", Effect.READS_FILES, _LONG
    PUBLISH = "publish", Effect.READS_FILES, _LONG
    REPLICATE = "replicate", Effect.READS_FILES, _LONG
    """Taking a consistent copy of the data, to send it to the standby.

    Clients cannot predict this work, so their requests wait for the lock instead of failing as busy.
    """
    CREATE = "create", Effect.REPLACES_FILES, _LONG
    MOVE = "move", Effect.REPLACES_FILES, _LONG
    MOVE_TO_POOL = "move to another pool", Effect.REPLACES_FILES, _LONG
    REFRESH = "refresh", Effect.REPLACES_FILES, _LONG
    REBUILD = "rebuild", Effect.REPLACES_FILES, _LONG
    UPDATE_IMAGE = "image update", Effect.REPLACES_FILES, _LONG
    RESTORE = "restore", Effect.REPLACES_FILES, _LONG
    SHIFT_OWNERS = "shift owners", Effect.REPLACES_FILES, _LONG
    RECOVER = "crash recovery", Effect.REPLACES_FILES, _LONG
    RENAME = "rename", Effect.REPLACES_FILES, _SHORT
    DELETE = "delete", Effect.REPLACES_FILES, _SHORT
    CLEAN_UP = "clean up", Effect.REPLACES_FILES, _SHORT

    def __init__(self, text: str, effect: Effect, is_long: bool) -> None:
        self.text = text
        self.effect = effect
        self.is_long = is_long

    def __str__(self) -> str:
        return self.text


_MAY_ADD_LOCKS = (Action.CREATE, Action.UPDATE_IMAGE, Action.RECOVER)
"""The actions that may take further locks of the rank that they hold, because no holder of such a lock waits for
theirs. A new object and the volumes of an image update have no other user, and other work waits for a recovery before
it locks anything.
"""


@dataclass(eq=False)
class _Session:
    id: str
    conflicts: Collection[Effect]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


@dataclass(eq=False)
class _Request:
    """A task's request for one or more locks, from its wait until the release.

    Attributes:
        ranks: The rank of each lock, by ID or name.
        nurseries: The number of nurseries that the task had open. Tasks in its later nurseries work under these locks.
        is_reserving: Later requests must leave the locks alone, even while some of them are free.
    """

    ranks: dict[str, Rank]
    purpose: Action | str
    task: trio.lowlevel.Task
    nurseries: int
    is_reserving: bool = False
    granted: trio.Event = field(default_factory=trio.Event)
    released: trio.Event = field(default_factory=trio.Event)


class Locks:
    """In-process locks that serialize changes to an object on this host.

    There is one lock per object ID. A released lock passes to the task that has waited longest, among the tasks whose
    other locks are free too. A task may take a lock again that it already holds, so that a step can run alone or as a
    part of larger work.

    Rejected: a `trio.Lock` per object. Three tasks that each want the same two locks would pass them around for ever.

    This class does not read the database. To work on an existing instance or volume, use `instances/locking.py` or
    `storage/locking.py`, which read the record after the wait. `lock_order.py` has the order of the locks.
    """

    def __init__(self) -> None:
        self._owners: dict[str, _Request] = {}
        self._waiters: dict[str, list[_Request]] = {}
        self._granted: dict[trio.lowlevel.Task, list[_Request]] = {}
        self._holders: dict[str, Action | str] = {}
        self._pins: list[tuple[str, Action]] = []
        self._sessions: list[_Session] = []

    def hold(self, id: str, action: Action) -> AbstractAsyncContextManager[None]:
        """Lock an instance for the duration of the block.

        Lock-free uses of the instance that conflict with `action` (see `session`) are ended first.
        """
        return self.hold_together([id], (), action)

    @asynccontextmanager
    async def hold_unless_busy(self, ids: Collection[str], action: Action, patience: float) -> AsyncIterator[None]:
        """Lock instances like `hold`, but give up if a long action keeps one of the locks.

        This also applies to a long action that gets a lock only during the wait.

        Raises:
            NodeError: A long action holds one of the locks after `patience` seconds, or after a multiple of that.
        """
        self._check_order(self._new_request(dict.fromkeys(ids, Rank.INSTANCE), action))
        async with AsyncExitStack() as stack:
            while True:
                with trio.move_on_after(patience):
                    await stack.enter_async_context(self.hold_together(ids, (), action))
                    break
                for holder in map(self.other_holder, ids):
                    if holder and holder.is_long:
                        raise instance_busy(holder.text)
            yield

    @asynccontextmanager
    async def hold_together(
        self, instances: Iterable[str], volumes: Iterable[str], action: Action
    ) -> AsyncIterator[None]:
        """Lock instances and custom volumes, given by ID, for the duration of the block.

        The locks are taken all at once: while one is busy, no other is held. So waiting for a long operation on a
        volume never makes its instance busy.
        """
        ranks = dict.fromkeys(sorted(instances), Rank.INSTANCE) | dict.fromkeys(sorted(volumes), Rank.VOLUME)
        async with self._acquired(ranks, action):
            with self._shown_as_held(list(ranks), action):
                for session in [
                    candidate
                    for candidate in self._sessions
                    if candidate.id in ranks and action.effect in candidate.conflicts
                ]:
                    session.scope.cancel()
                    await session.ended.wait()
                yield

    def hold_named(self, name: str, purpose: Action | str) -> AbstractAsyncContextManager[None]:
        """Hold a lock that is identified by a name, such as `cluster`, and belongs to no instance or volume.

        `purpose` says why the lock is taken, and is shown by `held`.
        """
        return self.hold_all_named([name], purpose)

    @asynccontextmanager
    async def hold_all_named(self, names: Iterable[str], purpose: Action | str) -> AsyncIterator[None]:
        """Hold several named locks (see `hold_named`).

        The locks are taken all at once, so none is held while another is busy.
        """
        ranks = {}
        for name in sorted(names):
            if (rank := rank_of(name)) is None:
                logger.error(OUT_OF_ORDER, wanted=name, reason="it has no rank")
            ranks[name] = rank or Rank.LEAF
        async with self._acquired(ranks, purpose):
            with self._shown_as_held(list(ranks), purpose):
                yield

    def hold_briefly(self, id: str, rank: Rank = Rank.INSTANCE) -> AbstractAsyncContextManager[None]:
        """Hold a lock without appearing as its holder, so that operations wait instead of failing as busy.

        Args:
            id: The ID of an object, or the name of a lock.
            rank: The object's rank.
        """
        return self._acquired({id: rank_of(id) or rank}, "")

    @contextmanager
    def _shown_as_held(self, ids: list[str], purpose: Action | str) -> Iterator[None]:
        outer = {id: self._holders[id] for id in ids if id in self._holders}
        self._holders.update(dict.fromkeys(ids, purpose))
        try:
            yield
        finally:
            for id in ids:
                self._holders.pop(id, None)
            self._holders.update(outer)

    def _new_request(self, ranks: Mapping[str, Rank], purpose: Action | str) -> _Request:
        """Return the current task's request for those of the locks that it does not hold yet."""
        task = trio.lowlevel.current_task()
        missing = {id: rank for id, rank in ranks.items() if not self._is_owner(task, id)}
        return _Request(missing, purpose, task, len(task.child_nurseries))

    def _is_owner(self, task: trio.lowlevel.Task, id: str) -> bool:
        return id in self._owners and self._owners[id].task is task

    @asynccontextmanager
    async def _acquired(self, ranks: Mapping[str, Rank], purpose: Action | str) -> AsyncIterator[None]:
        await trio.lowlevel.checkpoint_if_cancelled()
        request = self._new_request(ranks, purpose)
        if trio.current_effective_deadline() == math.inf:  # A wait with a time limit cannot last for ever.
            self._check_order(request)
        for id in request.ranks:
            self._waiters.setdefault(id, []).append(request)
        try:
            if self._grant(request):
                await trio.lowlevel.cancel_shielded_checkpoint()
            else:
                with while_waiting.get()():
                    await self._wait(request)
            yield
        finally:
            if request.granted.is_set():
                self._release(request)
            else:
                self._dequeue(request)
            self._pass_on(request.ranks)

    async def _wait(self, request: _Request) -> None:
        """Wait until a request is granted, without letting later requests take turns with its locks for ever.

        Later requests go first while the present holders work, however long that takes. After that, the request
        reserves its locks. The reservation has a time limit, because a new holder may take long too, or may depend on
        a task that is kept waiting. The limit doubles with each attempt, so that it outlasts every holder in the end.
        """
        seconds = _FIRST_RESERVATION
        while len(request.ranks) > 1 and not request.granted.is_set():
            for holder in [self._owners[id] for id in request.ranks if id in self._owners]:
                await holder.released.wait()
            request.is_reserving = True
            with trio.move_on_after(seconds):
                await request.granted.wait()
            request.is_reserving = False
            self._pass_on(request.ranks)
            seconds *= 2
        await request.granted.wait()

    def _grant(self, request: _Request) -> bool:
        """Give a request its locks if all are available, and return whether they were."""
        if any(id in self._owners or self._is_reserved(id, request) for id in request.ranks):
            return False
        self._owners.update(dict.fromkeys(request.ranks, request))
        self._granted.setdefault(request.task, []).append(request)
        self._dequeue(request)
        request.granted.set()
        return True

    def _is_reserved(self, id: str, request: _Request) -> bool:
        """Return whether an earlier request reserves a lock, other than one that is waiting for this request's task."""
        queue = self._waiters[id]
        return any(
            earlier.is_reserving and not any(self._is_owner(request.task, other) for other in earlier.ranks)
            for earlier in queue[: queue.index(request)]
        )

    def _dequeue(self, request: _Request) -> None:
        for id in request.ranks:
            self._waiters[id].remove(request)
            if not self._waiters[id]:
                del self._waiters[id]

    def _release(self, request: _Request) -> None:
        for id in request.ranks:
            del self._owners[id]
        self._granted[request.task].remove(request)
        if not self._granted[request.task]:
            del self._granted[request.task]
        request.released.set()

    def _pass_on(self, ids: Iterable[str]) -> None:
        for id in ids:
            for request in self._waiters.get(id, ()):
                if id in self._owners or self._grant(request):
                    break

    def _check_order(self, request: _Request) -> None:
        """Log an error if a request could lead to a deadlock, whether or not it has to wait this time."""
        if not request.ranks:
            return
        wanted = min(request.ranks.values())
        for held in self._enclosing(request.task):
            may_share_rank = request.purpose is Action.CREATE or held.purpose in _MAY_ADD_LOCKS
            if not all(is_in_order(rank, wanted, may_share_rank=may_share_rank) for rank in held.ranks.values()):
                stack = "".join(traceback.format_stack())
                logger.error(OUT_OF_ORDER, held=_describe(held), wanted=_describe(request), stack=stack)
                return

    def _enclosing(self, task: trio.lowlevel.Task) -> Iterator[_Request]:
        """Yield the granted requests whose blocks cannot end before a task: its own, and those around its nurseries."""
        yield from self._granted.get(task, ())
        while nursery := task.parent_nursery:
            task = nursery.parent_task
            for request in self._granted.get(task, ()):
                if nursery in task.child_nurseries[request.nurseries :]:
                    yield request

    def is_awaited(self, id: str) -> bool:
        """Return whether a task is waiting for a lock, alone or together with others."""
        return id in self._waiters

    @contextmanager
    def session(self, id: str, conflicts: Collection[Effect]) -> Iterator[None]:
        """Use an object during the block without its lock, until an action needs the object for itself.

        An action whose effect is in `conflicts` cancels the block and waits for its end.

        Raises:
            NodeError: Such an action is running.
        """
        if (holder := self.holder(id)) is not None and holder.effect in conflicts:
            raise instance_busy(holder.text)
        with self._registered(_Session(id, conflicts)) as session, session.scope:
            yield

    @contextmanager
    def beside_holder(self, id: str) -> Iterator[None]:
        """Let the block stop an instance although another task holds the instance's lock.

        An action that gets the lock meanwhile, and that could start the instance or replace its files, begins only
        after the block. That action would otherwise mistake the stopping instance for a running one, and restart it.
        """
        with self._registered(_Session(id, (Effect.POWER, Effect.REPLACES_FILES))):
            yield

    @contextmanager
    def _registered(self, session: _Session) -> Iterator[_Session]:
        self._sessions.append(session)
        try:
            yield session
        finally:
            self._sessions.remove(session)
            session.ended.set()

    def session_count(self, id: str) -> int:
        """Return how many tasks are using an instance or volume without its lock, through `session`."""
        return sum(session.id == id for session in self._sessions)

    @contextmanager
    def pin(self, id: str, action: Action) -> Iterator[None]:
        """Mark an object as being read by `action` while the block runs, without taking its lock.

        Several such marks (pins) can exist at once. `pinned_by` reports them.
        """
        self._pins.append((id, action))
        try:
            yield
        finally:
            self._pins.remove((id, action))

    def pinned_by(self, id: str) -> Action | None:
        """Return an action that is reading an object without holding its lock, or None."""
        return next((action for pinned, action in self._pins if pinned == id), None)

    @property
    def is_any_object_held(self) -> bool:
        """Whether any instance or volume is locked. Replications are ignored, because they change nothing."""
        return any(self.holder(id) not in (None, Action.REPLICATE) for id in self._holders)

    @property
    def held(self) -> dict[str, Action | str]:
        """The action or purpose for which each lock is held, by object ID or name."""
        return dict(self._holders)

    def holder(self, id: str) -> Action | None:
        """Return the action that holds an object's lock, or None."""
        holder = self._holders.get(id)
        return holder if isinstance(holder, Action) else None

    def other_holder(self, id: str) -> Action | None:
        """Return the action for which a task other than the current one holds an object's lock, or None."""
        return None if self._is_owner(trio.lowlevel.current_task(), id) else self.holder(id)


def _describe(request: _Request) -> str:
    names = ", ".join(f"{id} ({rank.name})" for id, rank in request.ranks.items())
    return f"{names} for {request.purpose or 'a moment'}"
