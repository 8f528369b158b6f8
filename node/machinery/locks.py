"""In-process locks, and the actions for which instances and custom volumes are locked."""

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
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

import trio

from lxdnode.node.errors import instance_busy

while_waiting: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("while_waiting", default=nullcontext)
"""Returns the context in which the current task waits for a busy lock. See `operations/turns.py`."""


class Effect(Enum):
    """What an action does to an instance or volume. It decides what may continue beside the action."""

    READS_FILES = auto()
    REPLACES_FILES = auto()
    """Creates, moves, replaces or deletes the files."""
    SETTINGS = auto()
    SNAPSHOTS = auto()
    """Renames or deletes snapshots."""
    POWER = auto()
    """Starts or stops the instance."""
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
    """A scheduled snapshot or expiry. Clients cannot predict it, so they wait instead of failing."""
    COPY = "copy", Effect.READS_FILES, _LONG
    BACKUP = "backup", Effect.READS_FILES, _LONG
    MIGRATE = "migrate", Effect.READS_FILES, _LONG
    PUBLISH = "publish", Effect.READS_FILES, _LONG
    REPLICATE = "replicate", Effect.READS_FILES, _LONG
    """The capture for a replication. Clients wait for it, as for `SCHEDULED`."""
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


def lock_order(instances: Iterable[str], volumes: Iterable[str]) -> list[str]:
    """Return the IDs of instances and custom volumes in the order of their locks: instances first, each kind sorted."""
    return [*sorted(set(instances)), *sorted(set(volumes))]


@dataclass(eq=False)
class _Session:
    id: str
    conflicts: Collection[Effect]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


@dataclass(eq=False)
class _Waiter:
    """A task that waits until all of the locks `ids` are free."""

    ids: list[str]
    task: trio.lowlevel.Task
    granted: trio.Event = field(default_factory=trio.Event)


class Locks:
    """In-process locks that serialize changes to an object on this host.

    There is one lock per object ID. A released lock passes to the task that has waited longest, among those whose
    other locks are free too. A task may take a lock again that it holds, so that a step can run alone or as a part of
    larger work. Rejected: a `trio.Lock` per object. Three tasks that each want the same two pass them around for ever.
    """

    def __init__(self) -> None:
        self._owners: dict[str, trio.lowlevel.Task] = {}
        self._waiters: dict[str, list[_Waiter]] = {}
        self._holders: dict[str, Action | str] = {}
        self._pins: list[tuple[str, Action]] = []
        self._sessions: list[_Session] = []

    def hold(self, id: str, action: Action) -> AbstractAsyncContextManager[None]:
        """Lock an instance or volume for the duration of the block, after ending the sessions that conflict."""
        return self.hold_together([id], (), action)

    @asynccontextmanager
    async def hold_unless_busy(self, id: str, action: Action, patience: float) -> AsyncIterator[None]:
        """Like `hold`, but do not wait indefinitely for a long action, even if that only gets the lock meanwhile.

        Raises:
            NodeError: A long action holds the lock after `patience` seconds, or after a multiple of that.
        """
        async with AsyncExitStack() as stack:
            while True:
                with trio.move_on_after(patience):
                    await stack.enter_async_context(self.hold(id, action))
                    break
                if (holder := self.holder(id)) and holder.is_long:
                    raise instance_busy(holder.text)
            yield

    @asynccontextmanager
    async def hold_together(
        self, instances: Iterable[str], volumes: Iterable[str], action: Action
    ) -> AsyncIterator[None]:
        """Lock instances and custom volumes, given by ID, for the duration of the block.

        The locks are taken in the order of `lock_order`, and all at once: while one is busy, no other is held.
        So waiting for a long operation on a volume never blocks its instance, and no two callers can deadlock.
        """
        ids = lock_order(instances, volumes)
        async with self._acquired(ids):
            with self._shown_as_held(ids, action):
                for session in [one for one in self._sessions if one.id in ids and action.effect in one.conflicts]:
                    session.scope.cancel()
                    await session.ended.wait()
                yield

    def hold_named(self, name: str, purpose: Action | str) -> AbstractAsyncContextManager[None]:
        """Hold any other lock, such as `cluster`, for the duration of the block. `held` reports its purpose."""
        return self.hold_all_named([name], purpose)

    @asynccontextmanager
    async def hold_all_named(self, names: Iterable[str], purpose: Action | str) -> AsyncIterator[None]:
        """Hold several locks of `hold_named`. They are taken all at once, as by `hold_together`."""
        unique = sorted(set(names))
        async with self._acquired(unique):
            with self._shown_as_held(unique, purpose):
                yield

    def hold_briefly(self, id: str) -> AbstractAsyncContextManager[None]:
        """Hold an object's lock without appearing as its holder, so that operations wait instead of failing as busy."""
        return self._acquired([id])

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

    @asynccontextmanager
    async def _acquired(self, ids: list[str]) -> AsyncIterator[None]:
        await trio.lowlevel.checkpoint_if_cancelled()
        task = trio.lowlevel.current_task()
        waiter = _Waiter([id for id in dict.fromkeys(ids) if self._owners.get(id) is not task], task)
        for id in waiter.ids:
            self._waiters.setdefault(id, []).append(waiter)
        try:
            if self._grant(waiter):
                await trio.lowlevel.cancel_shielded_checkpoint()
            else:
                with while_waiting.get()():
                    await waiter.granted.wait()
            yield
        finally:
            if waiter.granted.is_set():
                self._release(waiter.ids)
            else:
                self._dequeue(waiter)

    def _grant(self, waiter: _Waiter) -> bool:
        """Give a waiter its locks if all are free, and return whether they were."""
        if any(id in self._owners for id in waiter.ids):
            return False
        self._owners.update(dict.fromkeys(waiter.ids, waiter.task))
        self._dequeue(waiter)
        waiter.granted.set()
        return True

    def _dequeue(self, waiter: _Waiter) -> None:
        for id in waiter.ids:
            self._waiters[id].remove(waiter)
            if not self._waiters[id]:
                del self._waiters[id]

    def _release(self, ids: list[str]) -> None:
        for id in ids:
            del self._owners[id]
        for id in ids:
            for waiter in self._waiters.get(id, ()):
                if id in self._owners or self._grant(waiter):
                    break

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
        session = _Session(id, conflicts)
        self._sessions.append(session)
        try:
            with session.scope:
                yield
        finally:
            self._sessions.remove(session)
            session.ended.set()

    def session_count(self, id: str) -> int:
        """Return the number of sessions that are using an object."""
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
        """Whether any instance or volume is locked, except for a replication, which is frequent and changes none."""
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
        return None if self._owners.get(id) is trio.lowlevel.current_task() else self.holder(id)
