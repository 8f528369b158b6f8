"""Open and supervise this member's Raft node, and replace its database on a join, leave or recovery.

Background tasks that depend on the Raft node run exactly as long as it does.
"""

import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers.host.syncing import sync_folder
from lxdnode.node.cluster import health
from lxdnode.node.cluster.first import FIRST, first_transaction, new_cluster
from lxdnode.node.durable import exchange, left_work, swap
from lxdnode.node.members.members import OWN_PROGRAM
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft import recovery
from lxdnode.raft.framing import Damaged
from lxdnode.raft.journal import Bookmark, Identity
from lxdnode.raft.log import Log

Follower = Callable[[Log], Awaitable[None]]
Dial = Callable[[int], Awaitable[trio.abc.Stream]]


class Session:
    """One running Raft node, and the background tasks that depend on it once it is the current one."""

    def __init__(self, log: Log, nursery: trio.Nursery) -> None:
        self.log = log
        self._nursery = nursery
        self._scope = trio.CancelScope()
        self._inner: trio.Nursery | None = None
        self._followed = False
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
                    self._inner.start_soon(health.watch_room, self.log)
                    task_status.started()
        finally:
            self._ended.set()

    def follow(self, followers: Sequence[Follower]) -> None:
        """Start the tasks that depend on this Raft node, at most once.

        This can be called twice, because a server may leave its cluster during startup.
        """
        assert self._inner is not None, "start() must be called first"
        if self._followed:
            return
        self._followed = True
        for follower in followers:
            self._inner.start_soon(follower, self.log)

    async def end(self) -> None:
        """Stop the Raft node and its dependent tasks, and wait until its files are closed."""
        self._scope.cancel()
        await self._ended.wait()


KEPT = "raft.before-epoch-"
"""Directory name prefix of a database that a recovery replaced. The suffix is at least the new epoch's number."""
OLD = "older-than-host"
"""Name of an empty marker file in a database that was older than the host's state when it was replaced."""


def kept_stores(directory: Path) -> dict[int, Path]:
    """Return the paths of the replaced databases in a state directory, by their numeric suffix."""
    found = {path.name.removeprefix(KEPT): path for path in directory.glob(f"{KEPT}*") if path.is_dir()}
    return {int(number): path for number, path in found.items() if number.isdigit()}


class Sessions:
    """Manages this member's current Raft session and its replacement.

    The current database is in `raft/`, and an incoming or outgoing one is in `raft.new/`. They are exchanged in one
    atomic rename, so `raft/` is always a complete database after a crash.
    """

    def __init__(self, directory: Path, nursery: trio.Nursery, dial: Dial) -> None:
        self._store = directory / "raft"
        self._other = directory / "raft.new"
        self._nursery = nursery
        self._dial = dial
        self.followers: tuple[Follower, ...] = ()
        self.current: Session

    async def open(self, own: KeyPair, *, first: bool, bookmark: Bookmark | None = None) -> Log:
        """Open the database and start its Raft node. On the `first` start, create a single-member one if none exists.

        Raises:
            Damaged: The database is corrupt.
            FileNotFoundError: The database is missing.
        """
        create = first and not self._store.exists()
        log = self._create(self._store, own, {}) if create else Log.open(self._store, self._dial, bookmark=bookmark)
        await trio.to_thread.run_sync(self._clear, log.identity)
        self.current = await self._started(log)
        return log

    def _clear(self, own: Identity) -> None:
        """Delete a leftover `raft.new/`, unless an interrupted recovery or leave was going to keep it.

        A database of an earlier epoch, or one marked as older than the host, is set aside. If that fails, it stays in
        place.
        """
        with suppress(FileNotFoundError, Damaged):
            other = recovery.read(self._other).identity
            if (other.cluster == own.cluster and other.epoch < own.epoch) or (self._other / OLD).exists():
                with left_work(path=str(self._other)):
                    self.keep(own.epoch)
                return
        self.forget()

    async def relearn(self, identity: Identity, others: Iterable[int], *, term: int, index: int, dial: Dial) -> Session:
        """Start a session that receives this member's Raft log again from the other members."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started(Log.rejoin(self._other, identity, others, term=term, index=index, dial=dial))

    async def replace_lost(self, session: Session, kept: str) -> None:
        """Make a session current in place of a database that could not be opened, which is kept under the name `kept`."""
        exchange(self._store, self._other)
        self.current = session
        self._put_aside(kept)

    async def learn(self, cluster: str, epoch: int, member: int, dial: Dial) -> Session:
        """Start a session, next to the current one, that receives the Raft log of the cluster being joined."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started(Log.join(self._other, cluster=cluster, epoch=epoch, member=member, dial=dial))

    async def fresh(self, own: KeyPair, addresses: Mapping[str, str]) -> Session:
        """Start a session, next to the current one, on a new single-member database with the given address settings."""
        shutil.rmtree(self._other, ignore_errors=True)
        return await self._started(self._create(self._other, own, addresses))

    async def begin(self, make: Callable[[Path], None]) -> Session:
        """Start a session on a database that `make`, run in a worker thread, writes into the directory passed to it."""
        shutil.rmtree(self._other, ignore_errors=True)
        try:
            await trio.to_thread.run_sync(make, self._other)
            return await self._started(Log.open(self._other, self._dial))
        except Exception:
            self.forget()  # It may have filled the disk.
            raise

    def mark_old(self) -> None:
        """Mark the current database as older than this host's state, before it is replaced and set aside."""
        (self._store / OLD).touch(0o600)
        sync_folder(self._store)

    async def adopt(self, session: Session) -> None:
        """Make a session current. The previous database stays in `raft.new/` until it is deleted or set aside."""
        exchange(self._store, self._other)
        before, self.current = self.current, session
        with trio.CancelScope(shield=True):  # The caller must learn that the databases were exchanged.
            await before.end()

    async def revert(self) -> Log:
        """Roll back `adopt` by reopening the previous database."""
        # Keep the swap even if the sync fails: the next start must find the previous database.
        swap(self._store, self._other)
        sync_folder(self._store.parent)
        await self.current.end()
        log = Log.open(self._store, self._dial)
        self.current = await self._started(log)
        return log

    def follow(self) -> None:
        """Start the tasks that depend on the current Raft node."""
        self.current.follow(self.followers)

    async def discard(self, session: Session) -> None:
        """Stop a session that never became current, and delete its database."""
        await session.end()
        self.forget()

    def keep(self, epoch: int) -> Path:
        """Set aside the database that preceded an epoch instead of deleting it, and return its new path.

        Its number is higher than those of all kept databases, because epochs restart in a new cluster and after a
        database loss.
        """
        last = max(kept_stores(self._store.parent), default=0)
        return self._put_aside(f"{KEPT}{max(epoch, last + 1)}")

    def _put_aside(self, name: str) -> Path:
        kept = self._other.with_name(name)
        shutil.rmtree(kept, ignore_errors=True)
        self._other.rename(kept)
        sync_folder(kept.parent)
        return kept

    def forget(self) -> None:
        """Delete the database in `raft.new/`."""
        shutil.rmtree(self._other, ignore_errors=True)

    def _create(self, directory: Path, own: KeyPair, addresses: Mapping[str, str]) -> Log:
        initial = first_transaction(own, addresses)
        return Log.create(directory, cluster=new_cluster(), member=FIRST, initial=initial, dial=self._dial)

    async def _started(self, log: Log) -> Session:
        log.report(OWN_PROGRAM)
        session = Session(log, self._nursery)
        await session.start()
        return session
