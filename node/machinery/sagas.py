"""Sagas: work of several commits that completes or rolls back by itself, even after the daemon was killed.

Before its first step, a saga writes an intent record, which is a local file that describes the work. Each saga has one
function, its conclusion, that completes the work or rolls it back from any state. The same function runs after a
success, after a failure and in crash recovery. Crash recovery therefore uses code that runs every day.
"""

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Generic

import structlog
import trio

from lxdnode.node.errors import NodeError, error_message, first_exception
from lxdnode.node.machinery.local_state import LocalState, N, StateKind, log_recovery_errors
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.machinery.tasks import Task

logger = structlog.get_logger(__name__)
Objects = tuple[Collection[str], Collection[str]]
"""The IDs of the instances and of the custom volumes that a crash-safe operation of several steps (a saga) changes."""


class Abandoned(NodeError):
    """Raised by `Saga.conclude` if it has failed and must not be retried, because a retry could undo newer work."""


class NotUndone(NodeError):
    """A step of a multi-step operation (a saga) has failed, and undoing the earlier steps has failed too.

    `failure` and `obstacle` are the two error messages.
    """

    def __init__(self, failure: str, obstacle: str) -> None:
        super().__init__(f"{failure}. Undoing the earlier steps has failed too: {obstacle}")
        self.failure = failure
        self.obstacle = obstacle


class Progress(Generic[N]):
    """The state of one run of a saga, which is an operation of several steps that survives a crash.

    Attributes:
        intent: The description of the work as it was last saved to disk, for crash recovery.
        has_failed: A step has raised an error in this process, and a client is waiting for that error.
    """

    def __init__(self, local_state: LocalState, kind: StateKind[N], key: str, intent: N) -> None:
        self._local_state = local_state
        self._kind = kind
        self.key = key
        self.intent = intent
        self.has_failed = False
        self.is_ended = False

    async def save(self, intent: N) -> None:
        """Save a new description of the work to disk, from which crash recovery will complete or undo the work."""
        await self._local_state.put(self._kind, self.key, intent)
        self.intent = intent

    async def end(self) -> None:
        """Declare the work finished: delete its description from disk, so that `Saga.conclude` is not called for it."""
        await self._local_state.delete(self._kind, self.key)
        self.is_ended = True


@dataclass(frozen=True)
class Saga(Generic[N]):
    """One kind of operation in several steps, which is completed or rolled back even after a crash.

    Attributes:
        conclude: Completes the work or rolls it back. It is repeated until it returns or raises `Abandoned`.
        objects: Returns the instances and volumes to lock while `conclude` runs.
        prepare: Runs at startup, before the crash recovery of single instances and volumes. It may only change the
            local files that describe unfinished work (intent records).
    """

    kind: StateKind[N]
    conclude: Callable[[Progress[N]], Awaitable[None]]
    objects: Callable[[N], Objects] = lambda _intent: ((), ())
    prepare: Callable[[Progress[N]], Awaitable[None]] | None = None


class Sagas:
    """Runs this member's crash-safe operations of several steps (sagas).

    If completing or rolling back such an operation fails, the background task `task` tries again.
    """

    def __init__(self, local_state: LocalState, locks: Locks, ready: trio.Event) -> None:
        self._local_state = local_state
        self._locks = locks
        self._ready = ready
        self._registered: list[Saga[Any]] = []
        self._active: set[str] = set()
        self.task = Task("unfinished-work", self._retry, after=ready)

    def register(self, saga: Saga[N]) -> Saga[N]:
        """Make a kind of saga known to crash recovery, and return it."""
        self._registered.append(saga)
        return saga

    @asynccontextmanager
    async def run(self, saga: Saga[N], intent: N) -> AsyncIterator[Progress[N]]:
        """Run the block as a crash-safe operation of several steps.

        `intent` describes the work, and is saved to disk first. After the block, `Saga.conclude` completes the work or
        rolls it back, unless the block has called `Progress.end`.

        Raises:
            NotUndone: Both the block and `Saga.conclude` have failed. If only one has, its own error is raised.
        """
        progress = Progress(self._local_state, saga.kind, str(uuid.uuid4()), intent)
        self._active.add(progress.key)
        try:
            await progress.save(intent)
            try:
                yield progress
            except Exception as error:
                progress.has_failed = True
                try:
                    await self._conclude(saga, progress)
                except Exception as second:
                    raise NotUndone(_message(error), _message(second)) from second
                raise
            await self._conclude(saga, progress)
        finally:
            self._active.discard(progress.key)
            if not progress.is_ended:
                self.task.wakeup.set()

    async def _conclude(self, saga: Saga[N], progress: Progress[N]) -> None:
        if progress.is_ended:
            return
        try:
            async with self._locks.hold_together(*saga.objects(progress.intent), Action.RECOVER):
                await saga.conclude(progress)
        except Abandoned:
            await progress.end()
            raise
        await progress.end()

    def _unfinished(self) -> list[tuple[Saga[Any], Progress[Any]]]:
        return [
            (saga, Progress(self._local_state, saga.kind, key, intent))
            for saga in self._registered
            for key, intent in self._local_state.all(saga.kind)
            if key not in self._active
        ]

    def unfinished_objects(self) -> Objects:
        """Return the IDs of the instances and custom volumes that interrupted sagas were working on."""
        instances: list[str] = []
        volumes: list[str] = []
        with log_recovery_errors():  # The records may be unreadable.
            for saga, progress in self._unfinished():
                objects = saga.objects(progress.intent)
                instances += objects[0]
                volumes += objects[1]
        return instances, volumes

    async def prepare(self) -> None:
        """Run `Saga.prepare` for the interrupted sagas, before the crash recovery of single instances and volumes."""
        for saga, progress in self._unfinished():
            if saga.prepare:
                await saga.prepare(progress)

    async def recover(self, nursery: trio.Nursery) -> None:
        """Complete or roll back the multi-step operations that a crash has interrupted.

        Their instances and volumes are locked at once. The work itself runs in `nursery` when the daemon is ready.
        """
        unfinished = [saga for saga in self._unfinished() if any(saga[0].objects(saga[1].intent))]
        if unfinished:
            await nursery.start(self._resume, unfinished)

    async def _resume(
        self, unfinished: list[tuple[Saga[Any], Progress[Any]]], task_status: trio.TaskStatus[None]
    ) -> None:
        # Another recovery may hold a lock until the daemon is ready, which waits for this.
        instances, volumes = ([id for id in ids if not self._locks.holder(id)] for ids in self.unfinished_objects())
        keys = {progress.key for _saga, progress in unfinished}
        self._active |= keys
        async with self._locks.hold_together(instances, volumes, Action.RECOVER):
            task_status.started()
            await self._ready.wait()
            for saga, progress in unfinished:
                with log_recovery_errors(work=saga.kind.directory):
                    await self._conclude(saga, progress)
        self._active -= keys
        self.task.wakeup.set()

    async def _retry(self) -> None:
        errors = []
        for saga, progress in self._unfinished():
            try:
                await self._conclude(saga, progress)
            except Abandoned as error:
                logger.error("failed to finish interrupted work", work=saga.kind.directory, error=str(error))
            except Exception as error:  # One saga must not keep the others from ending.
                errors.append(error)
        if errors:
            raise errors[0]


def _message(error: Exception) -> str:
    return error_message(first_exception(error))
