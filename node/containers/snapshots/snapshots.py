"""Snapshots of this member's containers: made, renamed, removed and restored (spec/containers.md 10).

Owns the order of document and volume, and what a daemon that died left half done; refuses to write the state of
processes (`checkpoints.py` does)."""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import rules
from lxdnode.node.containers.intents import SNAPSHOTS, SnapshotWork, readable
from lxdnode.node.containers.lifecycle import SCHEDULED, Lifecycle
from lxdnode.node.containers.records import CONTAINERS, STOPPED, Container, expand
from lxdnode.node.containers.records import SNAPSHOTS as SNAPSHOT_RECORDS
from lxdnode.node.containers.running.live import Live
from lxdnode.node.containers.snapshots import checkpoints
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.containers.snapshots.pauses import pause
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.profiles.snapshot_keys import DEFAULT_PATTERN, local_zone, snapshot_name
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

logger = structlog.get_logger(__name__)
_NO_STATE = "Stateful snapshot restore requested by snapshot is stateless"


class Snapshots:
    """Containers are given by id, snapshots by the second part of their name. Methods raise NodeError with LXD's
    words, or DriverError with the host's."""

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._volumes = storage.snapshots
        self._containers = containers

    async def create(
        self, container: str, name: str, stateful: bool, author: str, expires_at: float | None = None
    ) -> str:
        """Create a snapshot of a running or stopped container and return its name.

        Args:
            name: "" to follow `snapshots.pattern`.
            expires_at: A Unix time, 0 for never, or None to follow `snapshots.expiry`.
        """
        await self._node.until_ready()
        if stateful:
            self._check_state(container)
        async with self._node.locks.hold(container, "snapshot"):
            return await self.create_locked(container, name, stateful, author, expires_at)

    async def create_locked(
        self,
        container: str,
        name: str,
        stateful: bool,
        author: str,
        expires_at: float | None = None,
        on_confirm: Callable[[Draft], None] = lambda draft: None,
    ) -> str:
        """Like `create`, for a caller that holds the container's lock.

        Args:
            on_confirm: Runs in the transaction that confirms the snapshot. If it raises, the snapshot is deleted.
        """
        id = str(uuid.uuid4())
        name, expiry = await self._name_and_expiry(container, name, expires_at)

        def confirm(draft: Draft) -> None:
            snapshot_rules.confirm(draft, container, id)
            on_confirm(draft)

        async with Undo() as undo:
            owner = readable(self._node, container)
            self._node.store.rehearse(lambda draft: snapshot_rules.reserve(draft, container, id, name))
            await self._volumes.check_free(owner.pool, owner.name, name)
            request = f"snapshot {owner.name}/{name}"
            await self._node.store.transact(
                lambda draft: snapshot_rules.reserve(draft, container, id, name, stateful=stateful, expires_at=expiry),
                author=author,
                request=request,
                waits=True,
            )
            undo.add("forget the snapshot", self._forget, container, id)
            undo.add("remove its volume", self._volumes.delete, owner.pool, owner.name, name)
            async with self._with_state(container, stateful):
                still = None if stateful else pause(self._containers.runner.live(container))
                with interruptible():
                    await self._volumes.create(owner.pool, owner.name, name, still)
            point_of_no_return()
            await self._node.store.transact(confirm, author=author, request=request, undo=undo)
        await self._node.bookmark.move()  # Older documents would have it removed after a recovery.
        return name

    async def _name_and_expiry(self, container: str, name: str, expires_at: float | None) -> tuple[str, float]:
        """Fill in what a request for a snapshot has left to the container's configuration."""
        view, now = self._node.store.view(), datetime.now(local_zone())
        config = expand(view, container).config
        try:
            if not name:
                existing = {snapshot.name for _, snapshot in view.all(SNAPSHOT_RECORDS, container)}
                pattern = config.get("snapshots.pattern") or DEFAULT_PATTERN
                name = await trio.to_thread.run_sync(snapshot_name, pattern, now, existing)
            return name, expiry_time(config.get("snapshots.expiry", ""), now) if expires_at is None else expires_at
        except ValueError as error:
            raise NodeError(str(error)) from None

    def _check_state(self, container: str) -> Live:
        live = self._containers.runner.live(container)
        if live is None:
            raise NodeError("Unable to create a stateful snapshot. The container isn't running.")
        checkpoints.require("Unable to create a stateful snapshot.")
        return live

    @asynccontextmanager
    async def _with_state(self, container: str, stateful: bool) -> AsyncIterator[None]:
        """The state of the processes is among the files in the block, and they stand still meanwhile."""
        if not stateful:
            yield
            return
        runner, live = self._containers.runner, self._check_state(container)
        async with runner.checkpoints.written(runner.runtime, container, live, stop=False):
            yield

    async def rename(self, container: str, name: str, new: str, author: str) -> None:
        """Gives a snapshot another name."""
        await self._node.until_ready()
        async with self._containers.queued(container, "rename a snapshot"), Undo() as undo:
            self._containers.check_not_pinned(container)
            await self._containers.renames.take_back(container)
            owner, id = self._owner(container), self._find(container, name)
            self._node.store.rehearse(lambda draft: snapshot_rules.rename(draft, container, id, new))
            await self._containers.data.finish_snapshot_rename(id)
            self._node.notes.put(SNAPSHOTS, id, SnapshotWork("rename", container, (name, new)))
            undo.add(f"name it {name} again", self._containers.data.finish_snapshot_rename, id)
            await self._volumes.rename(owner.pool, (owner.name, name), (owner.name, new))
            await self._node.store.transact(
                lambda draft: snapshot_rules.rename(draft, container, id, new),
                author=author,
                request=f"rename snapshot {owner.name}/{name}",
                undo=undo,
            )
        self._forget_intent(id)

    async def delete(self, container: str, name: str, author: str, expired_by: float | None = None) -> None:
        """Delete a snapshot. With `expired_by`, a Unix time, only if it has expired by then."""

        def condemn(draft: Draft, id: str) -> None:
            # Checked in the transaction: another member may have postponed the expiry, or taken the container.
            if expired_by is not None:
                is_own = expand(draft, container).container.member == self._node.member
                if not is_own or not 0 < snapshot_rules.get(draft, container, id).expires_at <= expired_by:
                    raise NodeError(f'Snapshot "{name}" was not deleted: its expiry date or its member has changed')
            snapshot_rules.condemn(draft, container, id)

        async with self._containers.queued(container, "delete a snapshot" if expired_by is None else SCHEDULED):
            self._containers.check_not_pinned(container)
            owner, id = self._owner(container), self._find(container, name)
            await self._node.store.transact(
                partial(condemn, id=id),
                author=author,
                request=f"delete snapshot {owner.name}/{name}",
                waits=True,
            )
            await self._volumes.delete(owner.pool, owner.name, name)
            await self._forget(container, id)

    async def restore(self, container: str, name: str, stateful: bool, author: str) -> None:
        """Makes a container, files and configuration, what its snapshot is. One that runs is killed, and started
        again; when the files cannot be put back it stays stopped, with what came until then. `stateful`: its processes
        are those of the snapshot, and run."""
        await self._node.until_ready()
        async with self._containers.exclusive(container, "restore"):
            owner = self._owner(container)
            name = name.removeprefix(f"{owner.name}/")
            try:
                id = self._find(container, name)
            except NotFound:
                raise NodeError(f"snapshot {owner.name}/{name} does not exist") from None
            if stateful and not snapshot_rules.get(self._node.store.view(), container, id).stateful:
                raise NodeError(_NO_STATE)
            if stateful:
                checkpoints.require("Failed to restore container state.")
            self._node.store.rehearse(lambda draft: rules.restore_snapshot(draft, container, id, self._containers.host))
            self._lost_by(container, owner, id)  # For its refusal.
            self._node.store.check_quorum()
            await self._containers.data.finish_snapshot_rename(id)
            runs = self._containers.runner.live(container) is not None
            intent = SnapshotWork("start", container, runs=runs or stateful, stateful=stateful)
            try:
                if runs:
                    self._node.notes.put(SNAPSHOTS, id, intent)
                async with self._containers.stopped(container, stateful=stateful):
                    self._node.notes.put(SNAPSHOTS, id, msgspec.structs.replace(intent, work="restore"))
                    await self._put_back(container, id, author, stateful)
                    self._node.notes.put(SNAPSHOTS, id, intent)
            except Exception:  # Whatever it is, the container may be used from now on.
                self._forget_intent(id)  # Not when the daemon ends in between: its successor finishes it.
                raise
            self._forget_intent(id)

    def _lost_by(self, container: str, owner: Container, id: str) -> dict[str, str]:
        """The snapshots that go with a restore of this one: id -> name. NodeError when that is not allowed."""
        pool = self._storage.driver(owner.pool)
        snapshots = dict(snapshot_rules.all_of(self._node.store.view(), container))
        newer = {one: snapshots[one].name for one in [*snapshots][[*snapshots].index(id) + 1 :]}
        if not newer or not pool.capabilities.loses_newer:
            return {}
        if not is_true(owner.volume.get("zfs.remove_snapshots") or pool.config.get("volume.zfs.remove_snapshots")):
            raise NodeError(
                "ZFS can only restore from the latest snapshot. Delete newer snapshots or copy the snapshot into a new "
                f'container instead, or let a restore remove them: set "zfs.remove_snapshots" of volume {owner.name}'
            )
        return newer

    async def _put_back(self, container: str, id: str, author: str, stateful: bool) -> None:
        view = self._node.store.view()
        owner, snapshot = self._owner(container), snapshot_rules.get(view, container, id)
        lost = self._lost_by(container, owner, id)
        await self._volumes.restore(owner.pool, owner.name, snapshot.name, owner.volume)
        self._containers.runner.owners.forget(container)
        if not stateful:
            await self._containers.runner.checkpoints.forget(container)

        def write(draft: Draft) -> None:
            if self._containers.runner.reports.waiting(container):  # It tells of the files before, and their id map.
                raise Unavailable("an earlier start or stop of the container is not reported yet")
            rules.restore_snapshot(draft, container, id, self._containers.host, stateful=stateful)

        request = f"restore snapshot {owner.name}/{snapshot.name}"
        for newer in lost:  # Their data have gone: no document may say that they are there. One change holds few.
            condemn = partial(snapshot_rules.condemn, container=container, id=newer)
            await self._node.store.insist(condemn, author=author, request=request)
        await self._node.store.insist(write, author=author, request=request)
        after = expand(self._node.store.view(), container)
        self._containers.runner.maas.follow(after, expand(view, container))
        await self._containers.data.limit(after)
        for newer, name in lost.items():
            await self._volumes.delete(owner.pool, owner.name, name)
            with suppress(Unavailable):  # It follows, and the restore is complete without it.
                await self._forget(container, newer)

    # What a daemon that died has left.

    async def finish(self) -> None:
        """Ends renames and restores that were begun, removes snapshots that are half made or half gone. A restore that
        fails is given up: the container may be used from now on, and the next daemon would overwrite that."""
        for id, intent in list(self._node.notes.all(SNAPSHOTS, SnapshotWork)):
            with left_work(snapshot=id):
                try:
                    await self._finish_intent(id, intent)
                except Exception as error:  # Whatever it is, no note of a restore may stay.
                    if intent.work == "rename":
                        raise
                    name = self._containers.runner.reports.name(intent.container)
                    logger.error("a container may be half restored: restore it again", container=name, exc_info=error)
                self._forget_intent(id)
        half = snapshot_rules.unfinished(self._node.store.view(), self._node.member)
        for container, owner, id, snapshot in list(half):
            with left_work(snapshot=f"{owner.name}/{snapshot.name}"):
                await self._volumes.delete(owner.pool, owner.name, snapshot.name)
                await self._forget(container, id)

    async def _finish_intent(self, id: str, intent: SnapshotWork) -> None:
        if intent.work == "rename":
            await self._containers.data.finish_snapshot_rename(id)
            return
        try:
            self._owner(intent.container)
            snapshot_rules.get(self._node.store.view(), intent.container, id)
        except NotFound:
            return
        author = f"member:{self._node.member}"
        if intent.work == "restore":
            await self._put_back(intent.container, id, author, intent.stateful)
        if intent.runs and self._containers.runner.live(intent.container) is None:  # It starts with the daemon then.
            await self._node.store.transact(
                lambda draft: rules.transition(draft, intent.container, STOPPED, last_state__power="RUNNING"),
                author=author,
                request="start again after a restore",
            )

    def _forget_intent(self, id: str) -> None:
        self._node.notes.delete(SNAPSHOTS, id, durably=True)

    async def _forget(self, container: str, id: str) -> None:
        await self._node.forget(lambda draft: snapshot_rules.forget(draft, container, id), "forget snapshot")

    def _owner(self, container: str) -> Container:
        found = self._node.store.view().get(CONTAINERS, container)
        if found is None:
            raise NotFound
        return found

    def _find(self, container: str, name: str) -> str:
        return snapshot_rules.find(self._node.store.view(), container, name)[0]
