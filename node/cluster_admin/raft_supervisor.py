"""Open and supervise this member's Raft node, and replace its database on a join, leave or recovery.

Background tasks that depend on the Raft node run exactly as long as it does.
"""

import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.node.cluster_admin import health
from lxdnode.node.cluster_admin.bootstrap import FIRST_MEMBER_ID, first_transaction, new_cluster_id
from lxdnode.node.machinery.local_state import exchange, log_recovery_errors, swap
from lxdnode.node.members.members import local_report
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.raft import recovery
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.framing import CorruptionError
from lxdnode.raft.storage.log import AppliedWatermark, Identity

RaftTask = Callable[[RaftNode], Awaitable[None]]
Dial = Callable[[int], Awaitable[trio.abc.Stream]]


class RaftSession:
    """One running Raft node, and the background tasks that run while it is this member's current Raft node."""

    def __init__(self, log: RaftNode, nursery: trio.Nursery) -> None:
        self.log = log
        self._nursery = nursery
        self._scope = trio.CancelScope()
        self._inner: trio.Nursery | None = None
        self._tasks_started = False
        self._ended = trio.Event()

    async def start(self) -> None:
        """Start the Raft node and wait until it is running."""
        await self._nursery.start(self._run)

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as self._inner:
                    await self._inner.start(self.log.run)
                    # Started here, so that it also runs during a resynchronization.
                    self._inner.start_soon(health.watch_disk_space, self.log)
                    task_status.started()
        finally:
            self._ended.set()

    def start_tasks(self, tasks: Sequence[RaftTask]) -> None:
        """Start the tasks that depend on this Raft node, at most once.

        This can be called twice, because a server may leave its cluster during startup.
        """
        assert self._inner is not None, "start() must be called first"
        if self._tasks_started:
            return
        self._tasks_started = True
        for follower in tasks:
            self._inner.start_soon(follower, self.log)

    async def stop(self) -> None:
        """Stop the Raft node and its dependent tasks, and wait until its files are closed."""
        self._scope.cancel()
        await self._ended.wait()


KEPT_PREFIX = "raft.before-epoch-"
"""Directory name prefix of a database that a recovery replaced. The suffix is at least the new epoch's number."""
STALE_MARKER = "older-than-host"
"""Name of an empty file that marks a replaced database as outdated.

Such a database lacked changes that the member had already applied to its instances and volumes.
"""


def kept_databases(directory: Path) -> dict[int, Path]:
    """Return the paths of the replaced databases in a state directory, by their numeric suffix."""
    directories = {
        path.name.removeprefix(KEPT_PREFIX): path for path in directory.glob(f"{KEPT_PREFIX}*") if path.is_dir()
    }
    return {int(number): path for number, path in directories.items() if number.isdigit()}


class RaftSupervisor:
    """Runs this member's Raft node, and replaces its database on a join, leave or recovery.

    The current database is in `raft/`, and an incoming or outgoing one is in `raft.new/`. They are exchanged in one
    atomic rename, so `raft/` is always a complete database after a crash.
    """

    def __init__(self, directory: Path, nursery: trio.Nursery, dial: Dial) -> None:
        self._store = directory / "raft"
        self._other = directory / "raft.new"
        self._nursery = nursery
        self._dial = dial
        self.tasks: tuple[RaftTask, ...] = ()
        self.current: RaftSession

    async def open(self, own: KeyPair, *, first: bool, bookmark: AppliedWatermark | None = None) -> RaftNode:
        """Open the database and start its Raft node. On the `first` start, create a single-member one if none exists.

        Raises:
            CorruptionError: The database is corrupt.
            FileNotFoundError: The database is missing.
        """
        create = first and not self._store.exists()
        log = (
            self._create(self._store, own, {}) if create else RaftNode.open(self._store, self._dial, bookmark=bookmark)
        )
        await trio.to_thread.run_sync(self._clean_up_inactive, log.identity)
        self.current = await self._started(log)
        return log

    def _clean_up_inactive(self, own: Identity) -> None:
        """Delete a leftover `raft.new/`, unless an interrupted recovery or leave was going to keep it.

        A database of an earlier epoch, or one marked as older than the host, is set aside. If that fails, it stays in
        place.
        """
        with suppress(FileNotFoundError, CorruptionError):
            other = recovery.read(self._other).identity
            if (other.cluster == own.cluster and other.epoch < own.epoch) or (self._other / STALE_MARKER).exists():
                with log_recovery_errors(path=str(self._other)):
                    self.keep_previous(own.epoch)
                return
        self.delete_inactive()

    async def start_resync(
        self, identity: Identity, others: Iterable[int], *, term: int, index: int, dial: Dial
    ) -> RaftSession:
        """Start a Raft node that fetches this member's lost Raft log from the other members."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started_with(
            dial, partial(RaftNode.rejoin, self._other, identity, others, term=term, index=index)
        )

    async def replace_lost(self, session: RaftSession, kept: str) -> None:
        """Replace a database that could not be opened with the resynchronized database of `session`.

        Args:
            kept: Name of the directory in which the old database is kept.
        """
        exchange(self._store, self._other)
        self.current = session
        self._put_aside(kept)

    async def start_join(self, cluster: str, epoch: int, member: int, dial: Dial) -> RaftSession:
        """Start a second Raft node that receives the Raft log of the cluster that this server is joining."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started_with(
            dial, partial(RaftNode.join, self._other, cluster=cluster, epoch=epoch, member=member)
        )

    async def start_standalone(self, own: KeyPair, addresses: Mapping[str, str]) -> RaftSession:
        """Start a second Raft node on a new single-member database with the given address settings."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started(self._create(self._other, own, addresses))

    async def start_from(self, make: Callable[[Path], None]) -> RaftSession:
        """Start a second Raft node on a new database that the callback `make` creates.

        Args:
            make: Writes the database into the directory passed to it. It runs in a worker thread.
        """
        shutil.rmtree(self._other, ignore_errors=True)
        try:
            await trio.to_thread.run_sync(make, self._other)
            return await self._started(RaftNode.open(self._other, self._dial))
        except Exception:
            self.delete_inactive()  # It may have filled the disk.
            raise

    def mark_stale(self) -> None:
        """Mark the current database as outdated before it is replaced: it lacks changes that this host has applied."""
        (self._store / STALE_MARKER).touch(0o600)
        sync_directory(self._store)

    async def adopt(self, session: RaftSession) -> None:
        """Switch this member to the Raft node and database of `session`, and stop the previous Raft node.

        The previous database stays in `raft.new/` until it is deleted or set aside.
        """
        exchange(self._store, self._other)
        before, self.current = self.current, session
        with trio.CancelScope(shield=True):  # The caller must learn that the databases were exchanged.
            await before.stop()

    async def revert(self) -> RaftNode:
        """Switch back to the previous Raft database, undoing `adopt`, and return its restarted Raft node."""
        # Keep the swap even if the sync fails: the next start must find the previous database.
        swap(self._store, self._other)
        sync_directory(self._store.parent)
        await self.current.stop()
        log = RaftNode.open(self._store, self._dial)
        self.current = await self._started(log)
        return log

    def start_tasks(self) -> None:
        """Start the tasks that depend on the current Raft node."""
        self.current.start_tasks(self.tasks)

    async def discard(self, session: RaftSession) -> None:
        """Stop a replacement Raft node that this member never switched to, and delete its database."""
        await session.stop()
        self.delete_inactive()

    def keep_previous(self, epoch: int) -> Path:
        """Keep the replaced Raft database as `raft.before-epoch-N` instead of deleting it. Return its path.

        N is at least `epoch`, and higher than the numbers of all kept databases, because epochs restart in a new
        cluster and after a database loss.
        """
        last = max(kept_databases(self._store.parent), default=0)
        return self._put_aside(f"{KEPT_PREFIX}{max(epoch, last + 1)}")

    def _put_aside(self, name: str) -> Path:
        kept = self._other.with_name(name)
        shutil.rmtree(kept, ignore_errors=True)
        self._other.rename(kept)
        sync_directory(kept.parent)
        return kept

    def delete_inactive(self) -> None:
        """Delete the database in `raft.new/`."""
        shutil.rmtree(self._other, ignore_errors=True)

    def _create(self, directory: Path, own: KeyPair, addresses: Mapping[str, str]) -> RaftNode:
        initial = first_transaction(own, addresses)
        return RaftNode.create(
            directory, cluster=new_cluster_id(), member=FIRST_MEMBER_ID, initial=initial, dial=self._dial
        )

    async def _started_with(self, first_dial: Dial, make: Callable[..., RaftNode]) -> RaftSession:
        """Start the Raft node that `make(dial=...)` returns. It uses `first_dial` until it becomes the current node.

        The node runs until the daemon stops, and only the daemon's own way to dial knows of overridden addresses.
        """

        async def dial(number: int) -> trio.abc.Stream:
            is_current = hasattr(self, "current") and self.current.log is log  # A resynchronization has none yet.
            return await (self._dial if is_current else first_dial)(number)

        log: RaftNode = make(dial=dial)
        return await self._started(log)

    async def _started(self, log: RaftNode) -> RaftSession:
        log.report(local_report())
        session = RaftSession(log, self._nursery)
        await session.start()
        return session
