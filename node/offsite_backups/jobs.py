"""Coordinate the members' use of a repository through the database.

restic's own locks keep the repository consistent, but cannot say whether their holder is alive. Each lock therefore has
the ID of a job as its host name, and may be removed once that job's record is gone. The records also make pruning and
the other work wait for each other, where restic would fail.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from lxdnode.drivers.restic.access import Access
from lxdnode.drivers.restic.repository import Locked, Repository, RepositoryError
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.members.db import find_member
from lxdnode.node.operations import turns
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.offsite_backups import JOBS, TARGETS, Job, Purpose, Target, is_paused
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
PROGRESS = "backup_progress"
"""The key of an operation's metadata that has its progress."""
POSTPONED = "Waiting for other long backups. This backup will then start again"
"""The progress text of a long backup that was stopped to let shorter backups run, and that will start again."""
CACHE = "backup-cache"
"""Subdirectory of the state directory with restic's cache, by target ID."""
_MAX_QUEUEING = 600.0
"""Seconds for which pruning that waits for other jobs holds up new backups. One slow job must not stop all others."""
_LIVENESS_INTERVAL = 10.0
"""Seconds after which a waiting job looks again, because a missed heartbeat causes no event."""


@dataclass(frozen=True)
class Session:
    """A job's access to the repository of the target with the ID `target_id`."""

    id: str
    target_id: str
    target: Target
    repository: Repository
    progress: Callable[[str], None]


def check_not_paused(view: View) -> None:
    """Raise Invalid while a disaster recovery is unconfirmed, as the old cluster may still use the repositories."""
    if is_paused(view):
        raise Invalid(
            "This cluster was recovered from backups, and does not write to its backup targets while the old cluster "
            'may still use them. Once the old cluster is shut down for good, run "lxd-node backup recover '
            '--old-cluster-is-gone"'
        )


def running_jobs(view: View, target: str, online: Collection[int]) -> Iterator[tuple[str, Job]]:
    """Yield (ID, record) for a target's jobs whose daemons are running."""
    return ((id, job) for id, job in view.all(JOBS, target) if job.member in online and not _has_died(view, job))


def _has_died(view: View, job: Job) -> bool:
    """Return whether a job has certainly ended. That of an offline member may still be writing."""
    member = find_member(view, job.member)
    return member is None or member.phase == "removed" or member.incarnation != job.incarnation


@contextmanager
def naming(target: Target) -> Iterator[None]:
    """Add the name of a backup target to the restic errors that the block raises."""
    try:
        yield
    except RepositoryError as error:
        raise NodeError(f'Backup target "{target.name}": {error}') from None


class Jobs:
    """Opens repositories for this member's work."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own: set[str] = set()

    @property
    def cluster(self) -> str:
        """The ID of this cluster. A recovered cluster has the same ID as the cluster that it replaces."""
        return self._node.log.identity.cluster

    @property
    def online(self) -> set[int]:
        """The IDs of the members that count as online."""
        return {member.number for member in self._node.members.online()}

    def cache(self, target: str) -> Path:
        """Return the directory of restic's cache for the target with an ID."""
        return self._node.directory / CACHE / target

    def repository(self, id: str, target: Target, job: str = "check") -> Repository:
        """Return the restic repository of a backup target.

        Without the ID of a registered `job`, the repository may only be read, created and checked.
        """
        proxies = Proxies.from_settings(self._node.settings.get)
        variables = {"HTTP_PROXY": proxies.http, "HTTPS_PROXY": proxies.https, "NO_PROXY": proxies.ignored}
        access = Access(target.location, target.secret.key, target.secret.credentials, target.config, variables)
        return Repository(access, self.cache(id), self._holder_prefix + job)

    @property
    def _holder_prefix(self) -> str:
        return f"lxd-node-{self.cluster[:12]}-"

    def turn(self, project: str) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for one of this member's `backups.concurrency` slots, and holds it.

        The slots are shared fairly between projects.
        """
        queue = self._node.operations.turns.backups
        queue.limits = turns.backup_limits(self._node.settings.number("backups.concurrency"))
        return queue.turn(project, is_tenant=turns.is_tenant(self._node.store.view(), project))

    @asynccontextmanager
    async def session(
        self, target_id: str, purpose: Purpose, operation: Operation, series: str = ""
    ) -> AsyncIterator[Session]:
        """Register a job for the duration of the block, after waiting for the jobs that conflict with it.

        Raises:
            NodeError: restic has failed in the block, or the target has been removed.
        """
        node = self._node
        await node.wait_until_ready()
        id = secrets.token_hex(6)
        member = find_member(node.store.view(), node.member)
        job = Job(
            purpose=purpose,
            member=node.member,
            incarnation=member.incarnation if member else 0,
            series=series,
            operation=operation.url,
        )
        progress = operation.progress(PROGRESS)
        self._own.add(id)
        try:
            target = await self._start(target_id, id, job, progress)
            with naming(target):
                yield Session(id, target_id, target, self.repository(target_id, target, id), progress)
        finally:
            self._own.discard(id)
            with suppress(Unavailable):  # It is retried. After a shutdown, the next incarnation ends the job.
                await node.delete_records(partial(_end, target=target_id, id=id), "end backup job")

    async def _start(self, target_id: str, id: str, job: Job, progress: Callable[[str], None]) -> Target:
        node = self._node
        queues_until = trio.current_time() + _MAX_QUEUEING
        while True:
            may_queue = trio.current_time() < queues_until
            async with node.log.watch(JOBS.name, MEMBERS.name) as changes:
                target = await node.store.transact(
                    partial(self._try_start, target_id=target_id, id=id, job=job, may_queue=may_queue),
                    requestor=f"member:{node.member}",
                    request="begin backup job",
                    waits=True,
                )
                if target is not None:
                    return target
                progress("Waiting for other work on the target")
                with interruptible(), turns.waiting_for_others(), trio.move_on_after(_LIVENESS_INTERVAL):
                    async for _ in changes:
                        break

    def _try_start(self, tx: Tx, target_id: str, id: str, job: Job, may_queue: bool) -> Target | None:
        """Record a job and return its target, or return None if it must wait.

        Args:
            may_queue: Pruning that must wait is recorded too, and then comes before new backups.
        """
        if (target := tx.get(TARGETS, target_id)) is None:
            raise NotFound("The backup target has been removed")
        if job.purpose != "read":
            check_not_paused(tx)
        for other_id, other in list(tx.all(JOBS, target_id)):
            if _has_died(tx.peek, other) or (other.member == job.member and other_id not in self._own):
                tx.delete(JOBS, other_id, target_id)
        others = [other for other_id, other in running_jobs(tx, target_id, self.online) if other_id != id]
        if job.purpose != "read" and any(
            (other.purpose, other.series) == (job.purpose, job.series) for other in others
        ):
            return None
        if job.purpose == "prune" and others and not may_queue:
            _end(tx, target_id, id)
            return None
        if job.purpose == "prune":
            job = msgspec.structs.replace(job, is_waiting=bool(others))
        elif any(other.purpose == "prune" and (job.purpose == "backup" or not other.is_waiting) for other in others):
            return None
        if tx.get(JOBS, id, target_id) != job:
            tx.put(JOBS, id, job, target_id)
        return None if job.is_waiting else target

    async def unlocking(self, session: Session, work: Callable[[], Awaitable[T]]) -> T:
        """Run a restic command that takes a lock. If ended jobs have left locks, remove those locks and try again."""
        with suppress(Locked):
            return await work()
        await self._node.store.confirm()
        prefix = self._holder_prefix

        def is_dead(holder: str) -> bool:
            job = holder.removeprefix(prefix)
            is_running = job != session.id and self._node.store.view().get(JOBS, job, session.target_id) is not None
            return holder.startswith(prefix) and not is_running

        await session.repository.remove_locks(is_dead)
        return await work()


def _end(tx: Tx, target: str, id: str) -> None:
    if tx.get(JOBS, id, target):
        tx.delete(JOBS, id, target)
