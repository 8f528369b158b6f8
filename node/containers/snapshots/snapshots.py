"""Create, rename, delete and restore snapshots of this member's containers, with crash recovery."""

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
    """Manager for the container snapshots on this member.

    Methods take a container ID and a snapshot's short name. They raise NodeError with LXD's messages, or DriverError if
    a host operation fails.
    """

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
        """Create a snapshot as `create` does, for a caller that already holds the container's lock.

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
            undo.add("delete the snapshot record", self._forget, container, id)
            undo.add("delete the snapshot volume", self._volumes.delete, owner.pool, owner.name, name)
            async with self._with_state(container, stateful):
                still = None if stateful else pause(self._containers.runner.live(container))
                with interruptible():
                    await self._volumes.create(owner.pool, owner.name, name, still)
            point_of_no_return()
            await self._node.store.transact(confirm, author=author, request=request, undo=undo)
        await self._node.bookmark.move()  # Crash recovery from an older database state would delete the snapshot.
        return name

    async def _name_and_expiry(self, container: str, name: str, expires_at: float | None) -> tuple[str, float]:
        """Return a new snapshot's name and expiry time, defaulting to `snapshots.pattern` and `snapshots.expiry`."""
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
        """For a stateful snapshot, keep the container frozen with a checkpoint in its volume during the block."""
        if not stateful:
            yield
            return
        runner, live = self._containers.runner, self._check_state(container)
        async with runner.checkpoints.written(runner.runtime, container, live, stop=False):
            yield

    async def rename(self, container: str, name: str, new: str, author: str) -> None:
        """Rename a snapshot and its volume."""
        await self._node.until_ready()
        async with self._containers.queued(container, "rename a snapshot"), Undo() as undo:
            self._containers.check_not_pinned(container)
            await self._containers.renames.take_back(container)
            owner, id = self._owner(container), self._find(container, name)
            self._node.store.rehearse(lambda draft: snapshot_rules.rename(draft, container, id, new))
            await self._containers.data.finish_snapshot_rename(id)
            self._node.notes.put(SNAPSHOTS, id, SnapshotWork("rename", container, (name, new)))
            undo.add(f"rename the snapshot volume back to {name}", self._containers.data.finish_snapshot_rename, id)
            await self._volumes.rename(owner.pool, (owner.name, name), (owner.name, new))
            await self._node.store.transact(
                lambda draft: snapshot_rules.rename(draft, container, id, new),
                author=author,
                request=f"rename snapshot {owner.name}/{name}",
                undo=undo,
            )
        self._forget_intent(id)

    async def delete(self, container: str, name: str, author: str, expired_by: float | None = None) -> None:
        """Delete a snapshot. If `expired_by` is given, delete it only if it has expired by that Unix time."""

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
        """Restore a container's files and configuration from a snapshot.

        A running container is killed and started again. If restoring the files fails, it stays stopped and partly
        restored.

        Args:
            stateful: Start the container from the snapshot's checkpoint.
        """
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
            self._lost_by(container, owner, id)  # For validation only.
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
            except Exception:  # After any failure, the container may be used again.
                self._forget_intent(id)  # Not on cancellation: the next daemon process completes the restore.
                raise
            self._forget_intent(id)

    def _lost_by(self, container: str, owner: Container, id: str) -> dict[str, str]:
        """Return the names, by ID, of the newer snapshots that restoring a snapshot would destroy.

        Raises:
            NodeError: Snapshots would be destroyed and `zfs.remove_snapshots` is not enabled.
        """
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
            # That report describes the previous files and their ID map.
            if self._containers.runner.reports.waiting(container):
                raise Unavailable("an earlier start or stop of the container has not been recorded in the database yet")
            rules.restore_snapshot(draft, container, id, self._containers.host, stateful=stateful)

        request = f"restore snapshot {owner.name}/{snapshot.name}"
        # Their data is gone, so no record may list them as available. One transaction cannot hold many.
        for newer in lost:
            condemn = partial(snapshot_rules.condemn, container=container, id=newer)
            await self._node.store.insist(condemn, author=author, request=request)
        await self._node.store.insist(write, author=author, request=request)
        after = expand(self._node.store.view(), container)
        self._containers.runner.maas.follow(after, expand(view, container))
        await self._containers.data.limit(after)
        for newer, name in lost.items():
            await self._volumes.delete(owner.pool, owner.name, name)
            with suppress(Unavailable):  # The deletion is queued, and the restore is complete without it.
                await self._forget(container, newer)

    # Crash recovery

    async def finish(self) -> None:
        """Complete interrupted snapshot renames and restores, and delete partly created or deleted snapshots.

        A restore that fails here is not retried: the container may be used afterwards, and a retry would overwrite
        those changes.
        """
        for id, intent in list(self._node.notes.all(SNAPSHOTS, SnapshotWork)):
            with left_work(snapshot=id):
                try:
                    await self._finish_intent(id, intent)
                except Exception as error:  # A restore intent must not survive any kind of failure.
                    if intent.work == "rename":
                        raise
                    name = self._containers.runner.reports.name(intent.container)
                    logger.error(
                        "container may be partly restored: restore the snapshot again", container=name, exc_info=error
                    )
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
        if intent.runs and self._containers.runner.live(intent.container) is None:  # This makes it autostart.
            await self._node.store.transact(
                lambda draft: rules.transition(draft, intent.container, STOPPED, last_state__power="RUNNING"),
                author=author,
                request="schedule restart after snapshot restore",
            )

    def _forget_intent(self, id: str) -> None:
        self._node.notes.delete(SNAPSHOTS, id, durably=True)

    async def _forget(self, container: str, id: str) -> None:
        await self._node.forget(lambda draft: snapshot_rules.forget(draft, container, id), "delete record of snapshot")

    def _owner(self, container: str) -> Container:
        found = self._node.store.view().get(CONTAINERS, container)
        if found is None:
            raise NotFound
        return found

    def _find(self, container: str, name: str) -> str:
        return snapshot_rules.find(self._node.store.view(), container, name)[0]
