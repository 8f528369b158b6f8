"""Refresh a stopped instance from its source (API extension `container_incremental_copy`).

New snapshots and the new files are first received into pending snapshots. The refresh is committed by marking its
intent record as complete. A crash before that point leaves the previous copy. After that point, the next daemon process
finishes the refresh. As in LXD, the instance's configuration is left to the client.

If both sides have a common snapshot on btrfs or ZFS, only the differences from it arrive, as native streams. Otherwise
rsync updates a clone of the instance's files.

A rebuild (API extension `instances_rebuild`) replaces the files in the same way, with those of an image.
"""

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError, is_lack_of_space
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil, native_copy
from lxdnode.drivers.storage.base import Freezer, Hook, Kind, Volume, no_hook
from lxdnode.drivers.storage.keys import format_keys
from lxdnode.drivers.storage.refresh import Stage, delete_replaced_files, stage_for
from lxdnode.drivers.storage.stream_format import Consumer, Fetch, Subvolume
from lxdnode.node.errors import Invalid, NodeError, Unavailable
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import intents, snapshot_db
from lxdnode.node.instances.config import vm_disks
from lxdnode.node.instances.intents import REFRESHES, RefreshIntent
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.instances.volumes.source import CopySource, ImageSource, InstanceSource, SnapshotSource
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_quota, root_size, root_volume
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, STATUS, STOPPED, Instance, Snapshot, expand
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.deletions import Requested
from lxdnode.node.storage.import_checks import trust_checkpoint, validate_volume
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.optimized_transfer import newest_common_snapshot
from lxdnode.node.storage.transfer import (
    LocalSource,
    Receiver,
    Source,
    compare_snapshots,
    keep_disk_attribute,
    while_frozen,
)
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_DISK_IDMAP = "volatile.last_state.idmap"


class FilesSource(Source, Protocol):
    """Where the new files of an instance come from."""

    @property
    def disk_idmap(self) -> str:
        """The UID/GID map that the owners of the source's files follow."""

    async def validate(self, path: Path, snapshot: str) -> None:
        """Validate and sync the received files of a snapshot, or of the instance if `snapshot` is ""."""


class RefreshSource(FilesSource, Protocol):
    """The source of a refresh: an instance on this member, or an incoming migration."""

    async def snapshot_ids(self, pool: str) -> Mapping[str, str]:
        """Return the storage IDs of the source's snapshots by name, oldest first, to find a common snapshot.

        The result is {} if the source cannot send btrfs or ZFS streams that the pool can receive.
        """

    async def request(self, snapshots: Collection[str], base: str) -> None:
        """Announce which snapshots will be transferred.

        `base` is the source's name for the common snapshot from which streams start, or "" for rsync.
        """

    def streams(
        self, snapshots: Collection[str], base: str
    ) -> AbstractAsyncContextManager[tuple[Sequence[Subvolume], Fetch]]:
        """Yield the list of btrfs or ZFS streams that `request` has announced, and a function that fetches each."""


class _StreamsRejected(NodeError):
    """The streams of a refresh could not be applied. The previous copy is unchanged.

    A stream can be valid only on its sender, such as a clone between two files of which one has `chattr +C` here.
    """


class Refreshes:
    """Replaces the files of this member's instances with those of another instance (refresh) or an image (rebuild).

    Methods raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, instances: Lifecycle, reports: StatusWriter) -> None:
        self._node = node
        self._reports = reports
        self._storage = storage
        self._instances = instances
        self.cleanup = Task("refresh-cleanup", self._delete_replaced_files, after=node.ready)
        self._rejected_bases: dict[str, str] = {}
        """By instance ID, the ID of the snapshot from which streams have last failed. rsync is used instead."""

    def check_stopped(self, id: str, action: str = "refresh") -> None:
        """Raise Invalid if the instance to refresh or rebuild is running."""
        if self._instances.runner.live(id) is not None:
            name = self._reports.name(id)
            raise Invalid(f'Cannot {action} running instance "{name}": stop it first')

    async def from_local(
        self, id: str, origin: CopySource | SnapshotSource, requestor: str, exclude_older: bool = False
    ) -> None:
        """Refresh an instance from an instance or snapshot on this member."""
        if origin.id == id:
            raise Invalid("An instance cannot be refreshed from itself: restore a snapshot of it instead")
        self.check_stopped(id)
        async with self._instances.exclusive(id, Action.REFRESH):
            pass  # A busy target is an error, whereas the source is waited for.
        async with locked(self._node, origin.id, Action.COPY, others=[id]):
            view, record = self._node.store.view(), intents.readable(self._node, origin.id)
            instance, snapshots, freezer = expand(view, origin.id), None, None
            if isinstance(origin, SnapshotSource):
                instance = snapshot_db.as_instance(
                    view, origin.id, snapshot_db.find(view, origin.id, origin.snapshot)[1]
                )
            else:
                if origin.with_snapshots:
                    snapshots = [snapshot for _, snapshot in snapshot_db.list_snapshots(view, origin.id)]
                if not origin.allow_inconsistent:
                    freezer = freezer_for(self._instances.runner.live(origin.id))
            name = instance.qualified_name
            parts = {snapshot.name: Volume(Kind.SNAPSHOT, f"{name}/{snapshot.name}") for snapshot in snapshots or ()}
            parts[""] = Volume(Kind.SNAPSHOT if "/" in name else Kind.CONTAINER, name)
            driver = self._storage.driver(record.pool)
            source = _LocalSource(
                driver,
                parts,
                freezer,
                disk_idmap=instance.local.get(_DISK_IDMAP, "[]"),
                type=instance.type,
                storage=self._storage,
                project=expand(view, id).project,
            )
            refresh = partial(self.refresh, id, source, snapshots, requestor, exclude_older=exclude_older)
            try:
                await refresh()
            except _StreamsRejected:
                await refresh()

    async def refresh(
        self,
        id: str,
        source: RefreshSource,
        snapshots: Sequence[Snapshot] | None,
        requestor: str,
        exclude_older: bool = False,
    ) -> None:
        """Make an instance's files and snapshots identical to those of a source.

        Args:
            snapshots: The source's snapshots, oldest first, or None to leave the instance's snapshots as they are.
                They are matched by name and creation time, because names such as `snap0` are reused.
            exclude_older: See `compare_snapshots`.
        """
        async with self._instances.exclusive(id, Action.REFRESH):
            self.check_stopped(id)
            await self.finish(id, requestor)
            instance = intents.readable(self._node, id)
            existing = dict(snapshot_db.list_snapshots(self._node.store.view(), id))
            missing, extra = compare_snapshots(snapshots or (), existing, exclude_older=exclude_older)
            gained = {str(uuid.uuid4()): snapshot for snapshot in missing}
            lost = [] if snapshots is None else extra
            if len({snapshot.name for snapshot in snapshots or ()}) < len(snapshots or ()):
                raise NodeError("The source server sent two snapshots with the same name")
            intent = RefreshIntent(
                str(uuid.uuid4()), {key: snapshot.name for key, snapshot in gained.items()}, lost, source.disk_idmap
            )
            ids = await source.snapshot_ids(instance.pool)
            names = [snapshot.name for snapshot in existing.values()] if ids else []
            own_ids = await self._storage.streams.snapshot_ids(instance.pool, instance.qualified_name, names)
            base = newest_common_snapshot(ids, own_ids)
            if base and ids[base[0]] == self._rejected_bases.get(id):
                base = None
            if base:
                receive = partial(self._receive_streams, id, instance, intent, source, gained, requestor, ids, *base)
            else:
                receive = partial(self._receive, id, instance, intent, source, gained, requestor)
            await source.request(intent.gained.values(), base[0] if base else "")
            await self._replace_files(id, intent, receive, requestor)

    async def stage(self, id: str, stage: str, source: FilesSource, requestor: str, trigger: str) -> Volume:
        """Receive an instance's new files into a staging volume, without replacing the present files yet.

        This is one step of a longer operation that holds the instance's lock. The caller must call `finish` afterwards.

        Args:
            stage: A new ID. It is the instance's `Status.last_stage` once it has these files.
            trigger: The template trigger that the next start applies, or "" for none.

        Returns:
            The staging volume, which has the new files until `finish`.
        """
        async with self._instances.exclusive(id, Action.REFRESH):
            self.check_stopped(id)
            await self.finish(id, requestor)
            intent = RefreshIntent(stage, {}, [], source.disk_idmap, trigger=trigger)
            instance = intents.readable(self._node, id)
            await self._prepare(id, intent, partial(self._receive, id, instance, intent, source, {}, requestor))
        return _pending_volume(instance, stage)

    async def decide(self, id: str) -> None:
        """Record that the new files received by `stage` are to replace an instance's present files.

        `finish` carries out the replacement, even after a crash.
        """
        if intent := self._node.local_state.get(REFRESHES, id):
            await self._node.local_state.put(REFRESHES, id, msgspec.structs.replace(intent, is_complete=True))

    async def rebuild(self, id: str, origin: InstanceSource, requestor: str) -> None:
        """Replace an instance's files with those of a local image, or with none. Its snapshots are kept."""
        await self._node.wait_until_ready()
        async with self._instances.exclusive(id, Action.REBUILD):
            await self.rebuild_locked(id, origin, requestor)

    async def rebuild_locked(
        self, id: str, origin: InstanceSource, requestor: str, before_change: Hook = no_hook
    ) -> None:
        """Rebuild an instance whose lock the caller holds. Until `before_change` is called, its files are unchanged."""
        self.check_stopped(id, "rebuild")
        await self.finish(id, requestor)
        record, instance = intents.readable(self._node, id), expand(self._node.store.view(), id)
        if is_true(instance.config.get("security.protection.delete")):
            raise Invalid(f'Cannot rebuild "{instance.name}": it is protected by security.protection.delete')
        origin.check_type(instance.type)
        if origin.disk_size:
            vm_disks.check_source_fits(instance, origin.disk_size)
        if origin.architecture not in ("", *host_architectures()):
            raise Invalid("Requested architecture isn't supported by this host")
        image = await self._storage.image_content(origin.fingerprint) if isinstance(origin, ImageSource) else None
        intent = RefreshIntent(
            str(uuid.uuid4()), {}, [], "[]", image_keys=origin.config, architecture=origin.architecture
        )
        driver = self._storage.driver(record.pool)
        staged = _pending_volume(record, intent.stage)

        async def unpack() -> None:
            # The commit cannot be refused, so the stage reserves the project's budget for the image's properties.
            rebuilt = msgspec.structs.replace(record, config={**record.config, **origin.config})
            await self._reserve(id, intent.stage, _stage_record(rebuilt), requestor)
            # An unpacked image would count towards the quota.
            if (
                image
                and not format_keys(record.volume)
                and driver.capabilities.quota_excludes_image
                and self._storage.uses_image_volume(driver.pool, instance.project, image.fingerprint)
            ):
                await driver.copy_volume(await self._storage.image_volume(driver.pool, image.fingerprint), staged)
                return
            limit = self._storage.disk_limit(driver.pool, instance.project)
            content = image and limit.bounded(image, staged, root_quota(instance))
            config = format_keys(record.volume) | {"size": root_size(instance)}
            await driver.create_volume(Volume(staged.kind, staged.name, config), image=content)
            if image is None:
                async with driver.mounted(staged) as path:
                    await self._instances.root_volumes.initialize(instance, path)

        async def fill() -> None:
            await unpack()
            await layout_of(instance.type).adapt(instance, driver, staged)
            await before_change()

        await self._replace_files(id, intent, fill, requestor)

    async def _replace_files(
        self, id: str, intent: RefreshIntent, stage: Callable[[], Awaitable[None]], requestor: str
    ) -> None:
        """Run `stage` to fill the pending snapshots of an intent record, then make them the instance's."""
        await self._prepare(id, intent, stage)
        await self.decide(id)
        await self.finish(id, requestor)

    async def _prepare(self, id: str, intent: RefreshIntent, stage: Callable[[], Awaitable[None]]) -> None:
        async with Rollback() as undo:
            await self._node.local_state.put(REFRESHES, id, intent)
            undo.add("delete the received data", self._clean_up, id, intent)
            await stage()
            await self._check_commit(id, intent)
            point_of_no_return()
            self._node.store.check_quorum()

    async def _check_commit(self, id: str, intent: RefreshIntent) -> None:
        view = self._node.store.view()
        instance = expand(view, id)
        record = instance.record
        lost = [snapshot.name for key in intent.lost if (snapshot := view.get(SNAPSHOTS, key, id))]
        await self._storage.snapshots.check_restore(
            record.pool, root_volume(record), _pending_name(intent.stage), lost, root_quota(instance)
        )
        await self._instances.root_volumes.check_fits(instance, _pending_volume(record, intent.stage))

    async def _reserve(self, id: str, key: str, snapshot: Snapshot, requestor: str) -> None:
        pending = msgspec.structs.replace(snapshot, name=_pending_name(key), phase="pending")

        def reserve(tx: Tx) -> None:
            if snapshot.name:  # The stage has no name, and is not kept.
                restrictions.check_action(tx, expand(tx, id).project, restrictions.SNAPSHOTS)
            snapshot_db.add(tx, id, pending, key)

        await self._transact(id, requestor, reserve)

    async def _receive(
        self,
        id: str,
        instance: Instance,
        intent: RefreshIntent,
        source: FilesSource,
        gained: dict[str, Snapshot],
        requestor: str,
    ) -> None:
        driver = self._storage.driver(instance.pool)
        stage = self._stage(instance, intent)
        receiver = Receiver(driver, source, source.validate)
        await self._reserve(id, intent.stage, _stage_record(instance), requestor)
        await stage.create()
        for key, snapshot in gained.items():
            await self._reserve(id, key, snapshot, requestor)
            with interruptible():
                await receiver.run_pass(stage, snapshot.name)
                await driver.copy_volume(stage.volume, _pending_volume(instance, key))
        limit = self._storage.disk_limit(instance.pool, instance.project)
        size = root_quota(expand(self._node.store.view(), id))
        # On a `dir` pool, the files arrive within the instance's own quota.
        async with limit.filling(stage.volume, size) if driver.clones_volumes else nullcontext():
            with interruptible():
                await receiver.run_pass(stage, "")
                if layout_of(instance.type).has_disk:
                    await keep_disk_attribute(driver, root_volume(instance), stage.volume)

    async def _receive_streams(
        self,
        id: str,
        instance: Instance,
        intent: RefreshIntent,
        source: RefreshSource,
        gained: dict[str, Snapshot],
        requestor: str,
        ids: Mapping[str, str],
        source_base: str,
        own_base: str,
    ) -> None:
        """Like `_receive`, with the differences from a common snapshot, whose name can differ between the two sides."""
        driver = self._storage.driver(instance.pool)
        volumes = {snapshot.name: _pending_volume(instance, key) for key, snapshot in gained.items()}
        volumes[""] = _pending_volume(instance, intent.stage)
        base = Volume(Kind.SNAPSHOT, f"{instance.qualified_name}/{own_base}")

        async def validate(snapshot: str) -> None:
            async with driver.mounted(volumes[snapshot]) as path:
                await source.validate(path, snapshot)

        for key, snapshot in {intent.stage: _stage_record(instance), **gained}.items():
            await self._reserve(id, key, snapshot, requestor)
        with interruptible():
            async with source.streams(intent.gained.values(), source_base) as (listed, fetch):
                try:
                    await self._storage.streams.receive(instance.pool, volumes, listed, fetch, validate, ids, base)
                except DriverError as error:
                    if is_lack_of_space(error):
                        raise
                    self._rejected_bases[id] = ids[source_base]
                    raise _StreamsRejected(
                        f"{error}. Repeat the refresh, which will then compare the files instead of sending snapshots"
                    ) from error
            if layout_of(instance.type).has_disk:
                await keep_disk_attribute(driver, root_volume(instance), volumes[""])

    async def finish(self, id: str, requestor: str) -> None:
        """Finish or roll back an instance's unfinished refresh, if it has one. The caller must hold its lock."""
        if (intent := self._node.local_state.get(REFRESHES, id)) is None:
            return
        if self._node.store.view().get(INSTANCES, id) is None:
            await self._node.local_state.delete(REFRESHES, id)
            return
        try:
            if intent.is_complete:
                await self._commit(id, intent, requestor)
        except Exception:  # The instance may be used after a failure, and a retry would overwrite those changes.
            await self._clean_up(id, intent)  # Not on cancellation: the next daemon process finishes the refresh.
            raise
        await self._clean_up(id, intent)

    async def _commit(self, id: str, intent: RefreshIntent, requestor: str) -> None:
        """Replace an instance's files and snapshots with the received ones. Each step can be repeated after a crash."""
        instance = intents.current(self._node, id)
        pool, name = instance.pool, instance.qualified_name
        commit = partial(
            self._node.store.transact_until_committed, requestor=requestor, request=f"refresh instance {name}"
        )

        def record_files(tx: Tx) -> None:
            intents.current(self._node, id, tx)  # After a failover, the instance has the old files.
            if self._reports.pending_report(id):  # It describes the previous files and their ID map.
                raise Unavailable("an earlier start or stop of the instance has not been recorded in the database yet")
            instance_db.set_disk_idmap(tx, id, intent.disk_idmap)
            instance_db.transition(tx, id, STOPPED, stateful=False, apply_template=intent.trigger or None)
            tx.put(STATUS, id, msgspec.structs.replace(expand(tx, id).status, last_stage=intent.stage))
            if intent.image_keys is not None:
                instance_db.record_rebuild(tx, id, intent.image_keys, intent.architecture)

        reason = Requested(requestor)
        files = _pending_volume(instance, intent.stage)
        expanded = expand(self._node.store.view(), id)
        volume = await self._instances.root_volumes.sized_for_restore(instance, expanded, files)
        await deletions.commit_stage(self._storage.driver(pool), files, volume, reason)
        await commit(record_files)
        await self._instances.root_volumes.apply_quota(expand(self._node.store.view(), id))
        for key in intent.lost:
            if lost := self._node.store.view().get(SNAPSHOTS, key, id):
                await commit(partial(snapshot_db.mark_deleting, instance=id, id=key, reason=reason))
                await self._storage.snapshots.delete(pool, name, lost.name, reason)
                await commit(partial(snapshot_db.delete_record, instance=id, id=key))
        for key, final in intent.gained.items():
            if snapshot_db.get(self._node.store.view(), id, key).phase == "pending":
                await self._storage.snapshots.rename(pool, (name, _pending_name(key)), (name, final))
                await commit(partial(_confirm_snapshot, instance=id, id=key, name=final))
        await self._node.watermark.advance()  # Crash recovery from an older database state would delete the snapshots.

    async def _clean_up(self, id: str, intent: RefreshIntent) -> None:
        """Delete the stage, the intent record and the partly created or partly deleted snapshots of a refresh."""
        if intent.is_complete:  # The commit cannot be repeated without the stage.
            await self._node.local_state.put(REFRESHES, id, msgspec.structs.replace(intent, is_complete=False))
        await self._stage(intents.current(self._node, id), intent).clean_up()
        self.cleanup.wakeup.set()
        await self._node.local_state.delete(REFRESHES, id)  # From now on, its pending snapshots are like any others.
        for key in (*intent.gained, intent.stage, *intent.lost):
            if (snapshot := self._node.store.view().get(SNAPSHOTS, key, id)) and snapshot.phase != "created":
                await self._instances.removals.remove_snapshot(id, intents.current(self._node, id), key, snapshot)

    async def recover(self) -> None:
        """Finish or roll back the refreshes that a daemon crash interrupted."""
        for id in self._node.local_state.names(REFRESHES):
            with log_recovery_errors(instance=id):
                await self.finish(id, f"member:{self._node.member}")

    async def _delete_replaced_files(self) -> None:
        """Delete the files that refreshes have replaced, also those of an earlier daemon process."""
        for driver in self._storage.mounted_drivers():
            if not driver.clones_volumes:
                async with self._storage.mount_lock(driver.pool):
                    await delete_replaced_files(driver)

    def _stage(self, instance: Instance, intent: RefreshIntent) -> Stage:
        volume = root_volume(instance)
        return stage_for(self._storage.driver(instance.pool), volume, _pending_volume(instance, intent.stage))

    async def _transact(self, id: str, requestor: str, rule: Callable[[Tx], None]) -> None:
        request = f"refresh instance {self._reports.name(id)}"
        await self._node.store.transact(rule, requestor=requestor, request=request, waits=True)


@dataclass(frozen=True, kw_only=True)
class _LocalSource(LocalSource):
    """An instance or snapshot on this member as the source of a refresh. `project` is that of the target."""

    disk_idmap: str
    type: str
    storage: Storage
    project: str

    async def snapshot_ids(self, pool: str) -> Mapping[str, str]:
        target = self.storage.driver(pool)
        has_streams = native_copy.is_possible(target, self.driver) and not target.shares_storage_with(self.driver)
        if not has_streams or self.storage.disk_limit(pool, self.project).key:  # No quota could bound a stream.
            return {}
        snapshots = [name for name in self.parts if name]
        return await self.storage.streams.snapshot_ids(self.driver.pool, self.parts[""].name, snapshots)

    async def request(self, snapshots: Collection[str], base: str) -> None:
        pass

    @asynccontextmanager
    async def streams(self, snapshots: Collection[str], base: str) -> AsyncIterator[tuple[Sequence[Subvolume], Fetch]]:
        volumes = {name: self.parts[name] for name in (*snapshots, "")}
        sending = self.storage.streams.format_of(self.driver.pool).sending
        async with sending(
            volumes, lambda _listed: True, self.freezer, base=self.parts[base], keeps_ids=True
        ) as streams:
            remaining = iter(streams)

            async def fetch(_subvolume: Subvolume, consume: Consumer) -> None:
                async with aclosing(next(remaining).read()) as blocks:
                    await consume(blocks)

            yield [stream.subvolume for stream in streams], fetch

    async def validate(self, path: Path, snapshot: str) -> None:
        await validate_volume(path, trust_checkpoint if snapshot else None, self.type)

    async def _copy_running(
        self, stage: Stage, path: Path, copy: Callable[..., Awaitable[None]], freezer: Freezer
    ) -> None:
        """Keep the freeze short, because refreshes recur: the second pass compares only sizes and times."""
        await fsutil.sync(path)  # A write through mmap updates the modification time only if the page was clean.
        await stage.update(copy)
        await fsutil.sync(path)
        await stage.update(partial(while_frozen, freezer, partial(copy, is_repeated=True)), is_repeated=True)


def _stage_record(instance: Instance) -> Snapshot:
    """Return the record of a stage. With the instance's own settings, it satisfies the project's restrictions."""
    return Snapshot(name="", config=instance.config, devices=instance.devices, profiles=instance.profiles)


def _pending_name(key: str) -> str:
    """Return the temporary name of a received snapshot, whose real name may belong to one that it replaces."""
    return f"refresh-{key[:8]}"


def _pending_volume(instance: Instance, key: str) -> Volume:
    return Volume(Kind.SNAPSHOT, f"{instance.qualified_name}/{_pending_name(key)}")


def _confirm_snapshot(tx: Tx, instance: str, id: str, name: str) -> None:
    snapshot_db.rename(tx, instance, id, name)
    snapshot_db.mark_created(tx, instance, id)
