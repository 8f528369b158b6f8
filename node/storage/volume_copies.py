"""Copy, move and refresh custom volumes together with their snapshots.

New data becomes visible only once it is complete. A refresh first receives the new files as a hidden snapshot, and then
restores that snapshot.
"""

import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from lxdnode.drivers.config import parse_size, without_empty
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.errors import Invalid, Unavailable, not_found
from lxdnode.node.machinery.locks import Action
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible, point_of_no_return
from lxdnode.node.records.storage import (
    POOLS,
    VOLUMES,
    Volume,
    VolumeSnapshot,
    to_driver_snapshot,
    to_driver_volume,
)
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, locking, snapshots_db, transfer, volumes_db
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.volume_snapshots import CheckIdle, RestoreIntent
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.tables import Tx, View


@dataclass(frozen=True)
class CopySource:
    """The source of a custom volume copy on this member.

    Attributes:
        id: ID of the volume.
        snapshot: Name of a snapshot to copy instead of the volume itself.
        volume_only: Copy the volume without its snapshots.
        is_moving: Another member's copy will replace the volume, so nothing may write to it meanwhile.
    """

    id: str
    snapshot: str = ""
    volume_only: bool = False
    is_moving: bool = False

    def volume(self, view: View) -> HostVolume:
        """Return the storage driver's volume object for the custom volume or snapshot to copy from.

        Raises:
            NotFound: The volume or snapshot does not exist.
        """
        if not self.snapshot:
            return to_driver_volume(volumes_db.locate(view, self.id)[1])
        id, snapshot = snapshots_db.find(view, self.id, self.snapshot)
        return to_driver_snapshot(id, snapshot.config)

    def snapshots(self, view: View) -> dict[str, VolumeSnapshot]:
        """Return the snapshots to copy with the volume, by ID, oldest first."""
        return {} if self.snapshot or self.volume_only else snapshots_db.list_snapshots(view, self.id)


@dataclass(frozen=True)
class CopyTarget:
    """The target of a custom volume copy, in a pool on this member.

    Attributes:
        refresh: If set, an existing volume of that name is refreshed. The callable checks that it is not in use.
        volume_only: Refresh only the files, and do not synchronize the list of snapshots.
        exclude_older: See `transfer.compare_snapshots`.
        replaces: ID of another member's unused volume, which the transaction that completes the copy marks as moved.
        replaced_revision: Revision of that volume's record before the copy. The move fails if it changes.
        id: The ID that a new volume gets, or "" for any.
    """

    pool: str
    volume: Volume
    author: str
    refresh: CheckIdle | None = None
    volume_only: bool = False
    exclude_older: bool = False
    replaces: str = ""
    replaced_revision: int = 0
    id: str = ""


@dataclass(frozen=True)
class VolumeContent:
    """The data for a new or refreshed custom volume.

    Attributes:
        fill: Creates the data, given the driver, the required snapshots by name, and the volume. It leaves no volume
            behind on failure.
        has_dates: The source has supplied the creation times of the snapshots.
    """

    snapshots: Sequence[VolumeSnapshot]
    fill: Callable[[Driver, Mapping[str, HostVolume], HostVolume], Awaitable[None]]
    has_dates: bool = True


class VolumeCopies:
    """Copies, moves and refreshes custom volumes. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, pools: Pools, volumes: Volumes) -> None:
        self._node = node
        self._pools = pools
        self._volumes = volumes
        self._snapshots = volumes.snapshots

    def source(self, pool: str, project: str, name: str, volume_only: bool) -> CopySource:
        """Resolve a volume name or `VOLUME/SNAPSHOT` on this member to a copy source."""
        view = self._node.store.view()
        name, _, snapshot = name.partition("/")
        holders = volumes_db.ids_by_member(view, view.get_by_name(POOLS, pool)[0], project, name)
        if self._node.member not in holders:
            raise not_found("Storage pool volume", name)
        return CopySource(holders[self._node.member], snapshot, volume_only)

    def needs_transfer_quota(self, target: CopyTarget) -> bool:
        """Return whether a volume must get a quota before it receives files from a backup or another server."""
        is_limited = self._pools.disk_limit(target.pool, target.volume.project).needs_transfer_quota
        # btrfs would later accept a quota below the usage.
        return not target.volume.is_block and (is_limited or self._pools.driver(target.pool).capabilities.subvolumes)

    def volume_to_refresh(self, target: CopyTarget) -> str | None:
        """Return the ID of the existing volume to refresh, or None if a new volume is to be created."""
        disk = {"pool": target.pool, "source": target.volume.name}
        view = self._node.store.view()
        return volumes_db.find(view, target.volume.project, disk, self._node.member) if target.refresh else None

    async def copy(self, source: CopySource, target: CopyTarget) -> None:
        """Copy a custom volume within this member.

        The copy gets the source's applicable keys plus the requested ones.
        """
        old = self.volume_to_refresh(target)
        if old == source.id:
            raise Invalid(
                f"Volume '{target.volume.name}' cannot be refreshed from itself. To return to an earlier state, "
                "restore a snapshot of the volume"
            )
        ids = [source.id, old] if old else [source.id]
        await self._node.wait_until_ready()
        async with AsyncExitStack() as stack:
            with interruptible():
                await stack.enter_async_context(locking.locked(self._node, source.id, Action.COPY, others=ids[1:]))
                await self._snapshots.prepare_locked(ids, Action.COPY)
            content = self._content(source, target, old)
            target = self.configured(target, source)
            await (self.refresh(old, target, content) if old else self.create(target, content))

    async def move(self, id: str, old_name: str, pool: str, project: str, name: str, requestor: str) -> None:
        """Move a custom volume to another pool or project.

        One transaction switches its users to the copy and marks the original for deletion, so a crash at any point
        leaves exactly one volume.

        Raises:
            Superseded: The volume no longer has `old_name`, by which it was requested.
        """
        view = self._node.store.view()
        # Also before the lock, which aborts a backup of the volume.
        volumes_db.check_movable(view, *volumes_db.locate(view, id), pool, project)
        async with self._snapshots.locked(id, Action.MOVE_TO_POOL, name=old_name) as (origin, old):
            volumes_db.check_movable(self._node.store.view(), origin.pool, old, pool, project)
            new = msgspec.structs.replace(old, name=name, project=project)

            def hand_over(tx: Tx, new_id: str) -> None:
                # The lock is not enough in a shared pool: a member that cannot reach this one takes the volume anyway.
                volumes_db.locate_on_member(tx, id, self._node.member)
                volumes_db.switch_to_copy(tx, tx.get_by_name(POOLS, origin.pool), id, pool, new_id, new)

            target = self.configured(CopyTarget(pool, new, requestor), CopySource(id))
            await self.create(target, self._content(CopySource(id), target), hand_over)
        with suppress(Unavailable):  # The move is complete, and the reconciler deletes the original later.
            await self._volumes.reconcile(id)

    def configured(self, target: CopyTarget, source: CopySource) -> CopyTarget:
        """Return a copy's target with the source volume's configuration merged into the requested keys.

        `lxc` requests all keys of the source, so those that the new pool does not support are dropped.
        """
        view = self._node.store.view()
        origin = msgspec.structs.replace(volumes_db.locate(view, source.id)[1], config=source.volume(view).config)
        config, driver = origin.config, origin.keys_of(self._pools.driver(target.pool).name)
        known = keys.known_volume_keys(driver, config)
        requested = target.volume.config
        wanted = {key: value for key, value in requested.items() if key in known or config.get(key) != value}
        full_config = without_empty(snapshots_db.with_idmap_keys(known | wanted, config))
        volumes_db.check_not_shrunk(origin, full_config)
        volume = msgspec.structs.replace(
            target.volume,
            config=full_config,
            content_type=origin.content_type,
            description=target.volume.description or origin.description,
        )
        return replace(target, volume=volume)

    def _content(self, source: CopySource, target: CopyTarget, old: str | None = None) -> VolumeContent:
        view = self._node.store.view()
        origin, source_volume = self._pools.driver(volumes_db.locate(view, source.id)[0]), source.snapshots(view)
        is_block = volumes_db.locate(view, source.id)[1].is_block

        async def fill(driver: Driver, snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            size = 0 if is_block else parse_size(volume.config.get("size", ""))
            limit = self._pools.disk_limit(target.pool, target.volume.project)
            await limit.check_source(origin, source.volume(view), size, target.volume.name)
            older = [to_driver_snapshot(id) for id, snapshot in source_volume.items() if snapshot.name in snapshots]
            base = to_driver_volume(volumes_db.locate(view, old)[1]) if old else None
            with interruptible():
                await transfer.copy(
                    driver, origin, [*older, source.volume(view)], [*snapshots.values(), volume], base=base
                )

        return VolumeContent(list(source_volume.values()), fill)

    async def create(
        self, target: CopyTarget, content: VolumeContent, on_confirm: Callable[[Tx, str], None] = lambda tx, id: None
    ) -> None:
        """Create a new custom volume and its snapshots from `content`.

        `on_confirm` runs in the transaction that marks the volume as created.
        """
        gained = self._for_target_pool(target, content.snapshots)

        async def make(driver: Driver, id: str) -> None:
            await self._snapshots.reserve(id, gained, target.author)
            try:
                await content.fill(driver, driver_snapshots(gained, target.volume), to_driver_volume(target.volume))
                point_of_no_return()
            except OperationCancelled:  # Unlike a failure, cancellation can arrive after the volume is complete.
                await deletions.delete_volume(driver, to_driver_volume(target.volume), Scratch())
                raise

        def confirm(tx: Tx, id: str) -> None:
            snapshots_db.update(tx, id, gained, phase="created")
            if target.replaces:
                _check_original_unchanged(tx, target, content)
                volumes_db.replace_by_copy(tx, target.replaces, id)
            on_confirm(tx, id)

        await self._volumes.create_with(target.pool, target.volume, target.author, make, confirm, target.id)

    async def refresh(self, id: str, target: CopyTarget, content: VolumeContent) -> None:
        """Replace the files of an existing volume, keeping its configuration. The caller must hold its lock."""
        assert target.refresh is not None
        target.refresh(id)
        view, stage = self._node.store.view(), str(uuid.uuid4())
        volume = volumes_db.locate(view, id)[1]
        volumes_db.check_not_iso(volume, "cannot be refreshed")
        if volume.content_type != (kind := target.volume.content_type):
            raise Invalid(
                f"Cannot refresh volume '{volume.name}': its content type differs from the source's ({kind}). "
                "Copy to a new name"
            )
        missing, extra = transfer.compare_snapshots(
            content.snapshots,
            snapshots_db.list_snapshots(view, id),
            exclude_older=target.exclude_older,
            by_name=target.volume_only or not content.has_dates,
        )
        gained = self._for_target_pool(target, missing)
        lost = [] if target.volume_only else extra
        async with Rollback() as undo:
            undo.add("delete the received snapshots", self._snapshots.delete_incomplete, id)
            staged = VolumeSnapshot(name="", config=target.volume.config)
            await self._snapshots.reserve(id, gained | {stage: staged}, target.author)
            driver = self._pools.driver(target.pool)
            await content.fill(
                driver, driver_snapshots(gained, volume), to_driver_snapshot(stage, volume.config, volume.content_type)
            )
            point_of_no_return()
            await self._snapshots.restore_locked(
                id, RestoreIntent(stage, list(gained), lost), target.refresh, target.author
            )
        await self._snapshots.delete_incomplete(id)

    def _for_target_pool(self, target: CopyTarget, snapshots: Iterable[VolumeSnapshot]) -> dict[str, VolumeSnapshot]:
        """Return the snapshots under new IDs, with only the keys that the target pool supports."""
        driver = target.volume.keys_of(self._pools.driver(target.pool).name)
        known = partial(keys.known_volume_keys, driver)
        kept = (msgspec.structs.replace(snapshot, config=known(snapshot.config)) for snapshot in snapshots)
        return {str(uuid.uuid4()): snapshot for snapshot in kept}


def _check_original_unchanged(tx: Tx, target: CopyTarget, content: VolumeContent) -> None:
    """Raise Invalid if the volume that a copy replaces has changed. Its lock ends early if the connection breaks."""
    pool_id = tx.get_by_name(POOLS, volumes_db.locate(tx, target.replaces)[0])[0]
    is_edited = tx.revision(VOLUMES, target.replaces, pool_id) != target.replaced_revision
    present = {snapshot.name for snapshot in snapshots_db.list_snapshots(tx, target.replaces).values()}
    if is_edited or present != {snapshot.name for snapshot in content.snapshots}:
        raise Invalid("The volume was changed, or used on another member, during its move. Repeat the move")


def driver_snapshots(snapshots: Mapping[str, VolumeSnapshot], volume: Volume) -> dict[str, HostVolume]:
    """Return the driver volumes for new snapshots, by name.

    They use their volume's configuration except for `size`. Their own keys, including mount options, may come from an
    untrusted server.
    """
    sizes = {id: without_empty({"size": snapshot.config.get("size", "")}) for id, snapshot in snapshots.items()}
    return {
        snapshot.name: to_driver_snapshot(id, volume.config | sizes[id], volume.content_type)
        for id, snapshot in snapshots.items()
    }
