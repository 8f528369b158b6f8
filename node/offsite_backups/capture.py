"""Capture a group of instances and their volumes at one moment, as temporary volumes that no longer change.

The locks are held only for that moment, so the instance can be used, replicated and even deleted during the upload. A
pool that cannot clone gets a copy while the instance runs, and only the files that changed meanwhile while it is
frozen. A virtual machine's disk is instead copied afterwards, with an undo log, and only where it has changed.
"""

import re
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.restic import disk_segments
from lxdnode.drivers.storage import block_volume_files, fsutil
from lxdnode.drivers.storage.base import Driver, Kind, LiveDisk, UndoLog, Volume
from lxdnode.drivers.storage.block_volume_files import FILE
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.node.errors import NodeError, Superseded
from lxdnode.node.exports.format import to_backup_instance
from lxdnode.node.instances import intents
from lxdnode.node.instances.config import volatile
from lxdnode.node.instances.failover_policy import should_run
from lxdnode.node.instances.locking import check_lockable
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_volume
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.offsite_backups import stack_networks
from lxdnode.node.offsite_backups.coverage import Subject
from lxdnode.node.offsite_backups.manifest import INSTANCE_TREE, Manifest, SavedInstance, SavedVolume
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Expanded, check_created, expand
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.storage import to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import scratch_volume, temporary_clone
from lxdnode.node.store.tables import View

_MAX_SECOND_PASS = 900
"""Seconds for which the copy of one volume may keep an instance frozen."""
_CLOCK_TICK = 1.0
"""Seconds by which the time of a file may lag behind the clock."""


class CaptureLost(NodeError):
    """A virtual machine has stopped or changed its disks while they were being copied. Another attempt can succeed."""


@dataclass(frozen=True)
class Chain:
    """Links a backup to the previous backup on its target, so that a running virtual machine sends only changes.

    Attributes:
        target: ID of the target.
        previous: ID of the backup whose unchanged segments need not be read again, or "".
    """

    target: str
    backup: str
    previous: str


@dataclass(frozen=True)
class CapturedDisk:
    """A virtual machine's disk or a block volume as captured for a backup. It has `size` bytes, in the pool `driver`.

    Attributes:
        changed: The offsets of the segments that may differ from the previous backup, or None for all. The captured
            disk may lack the data of the other segments.
    """

    driver: Driver
    size: int
    changed: set[int] | None


@dataclass
class Captured:
    """The unchanging copies of the volumes that one backup uploads. Each volume's files are called a tree.

    Attributes:
        trees: The path of each tree on this host, by the tree's name. `disks` has the same keys.
        at: Unix time at which the copies were taken.
    """

    manifest: Manifest
    trees: dict[str, Path] = field(default_factory=dict)
    disks: dict[str, CapturedDisk] = field(default_factory=dict)
    at: float = field(default_factory=time.time)


@dataclass(frozen=True)
class _Part:
    """A volume to capture, and the ID by which it is locked."""

    id: str
    tree: str
    driver: Driver
    volume: Volume
    has_disk: bool
    is_root: bool = False

    @property
    def source(self) -> Path:
        return self.driver.path(self.volume)


class _Copy(NamedTuple):
    """The first copy of a volume, and the relative paths of the source's files that are nearly all holes."""

    path: Path
    hollow: list[str]


class Capturer:
    """Takes consistent temporary copies of this member's instances and custom volumes, for a backup to upload.

    Methods raise NodeError or DriverError.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner

    async def capture(self, stack: AsyncExitStack, subject: Subject, chain: Chain) -> Captured:
        """Take a consistent temporary copy of a volume, or of an instance and those that are backed up with it.

        The copies are deleted when the exit stack `stack` closes.

        Raises:
            CaptureLost: A virtual machine has stopped or changed its disks meanwhile, so the caller must try again.
        """
        locks = self._node.locks
        with interruptible():
            await self._fetch_shared_volumes(subject)
            for id in {subject.id, *(part.id for part in self._parts(self._describe(subject)))}:
                async with locks.hold_briefly(id):  # Lets a move or a restore finish.
                    pass
        parts = self._parts(self._describe(subject))
        for pool in {part.driver.pool for part in parts}:
            stack.enter_context(self._storage.using(pool, f"The backup of {subject.label}"))
        with interruptible(), ExitStack() as sessions:
            for part in parts:
                sessions.enter_context(locks.session(part.id, (Effect.REPLACES_FILES,)))
            copies = {part.tree: await _prepare(stack, part, self._live_disk(part) is not None) for part in parts}
            async with AsyncExitStack() as opened:
                captured, logs = await self._capture_locked(stack, opened, subject, parts, copies, chain)
                for part in parts:
                    if part.tree in logs:
                        await _copy_live_disk(subject, part, captured, logs[part.tree])
            return captured
        raise Superseded(
            f"The backup of {subject.label} was interrupted by a move, restore, rename or deletion. Run the backup "
            "again"
        )

    async def _fetch_shared_volumes(self, subject: Subject) -> None:
        """Take over the volumes of a stack that another member holds in a shared pool, as a start would.

        That concerns stopped services, whose volumes would otherwise be backed up by their holder, at another time.
        """
        for id in subject.group or [subject.id]:
            view = self._node.store.view()
            record = view.get(INSTANCES, id)
            if record and stacks.name_of(record) and (record.member, record.phase) == (self._node.member, "created"):
                instance = expand(view, id)
                away = (disk for disk in disks.of_instance(view, instance) if disk.member != self._node.member)
                devices = {disk.device: instance.devices[disk.device] for disk in away if _is_saved(view, disk.volume)}
                await self._storage.shared.acquire_custom_volumes(instance.project, devices)

    async def _capture_locked(
        self,
        stack: AsyncExitStack,
        opened: AsyncExitStack,
        subject: Subject,
        parts: Sequence[_Part],
        copies: dict[str, _Copy | None],
        chain: Chain,
    ) -> tuple[Captured, dict[str, UndoLog]]:
        """Fix the moment. Also return, by tree, the logs in `opened` of the disks that are still to be copied."""
        instances = [part.id for part in parts if part.is_root]
        volumes = [part.id for part in parts if not part.is_root]
        async with self._node.locks.hold_together(instances, volumes, Action.SCHEDULED):
            for id in instances:
                check_lockable(self._node, id, Action.SCHEDULED)
                intents.check_no_pending_shift(self._node.local_state, id)
                volatile.check_restored(expand(self._node.store.view(), id), "back up")
            lives = {id: self._runner.live(id) for id in instances}
            await self._storage.volumes.snapshots.prepare_locked(volumes, Action.SCHEDULED)
            captured = Captured(self._describe(subject))
            if [part.id for part in self._parts(captured.manifest)] != [part.id for part in parts]:
                raise Superseded(
                    f"The backup of {subject.label} was interrupted by a change of its disks. Run the backup again"
                )
            live_disks = {part.tree: self._live_disk(part) for part in parts}
            logs = {}
            for part in parts:
                disk = live_disks[part.tree]
                copy = copies[part.tree]
                if disk:
                    await _track(disk, part, chain)
                if disk and copy:
                    logs[part.tree] = await opened.enter_async_context(fsutil.undo_log_of(part.source, disk))
                elif copy and (part.volume.is_block or part.has_disk):
                    await _update_idle_disk(part, copy)
            async with AsyncExitStack() as frozen:
                for freezer in filter(None, map(freezer_for, lives.values())):
                    await frozen.enter_async_context(freezer())
                captured.at = time.time()
                for log in logs.values():
                    await log.start()
                for part in parts:
                    captured.trees[part.tree] = await _finish(stack, part, copies[part.tree])
            for part in (part for part in parts if part.has_disk):
                volume = part.source if part.tree in logs else captured.trees[part.tree]
                captured.disks[part.tree] = await _describe_disk(part, volume, live_disks[part.tree], chain)
            return captured, logs

    def _live_disk(self, part: _Part) -> LiveDisk | None:
        """Return the disk of a part, if a running virtual machine can write to it."""
        if not part.has_disk:
            return None
        if part.is_root:
            live = self._runner.live(part.id)
            return live.root_disk if live else None
        view = self._node.store.view()
        for user in disks.users(view, part.id):
            live = self._runner.live(user.id)
            attached = {name: device.entry for name, device in live.attached_devices.items()} if live else {}
            for disk in disks.resolve(view, user.project, self._node.member, attached):
                if live and disk.volume == part.id and disk.device in live.live_disks():
                    return live.live_disks()[disk.device]
        return None

    def _describe(self, subject: Subject) -> Manifest:
        view = self._node.store.view()
        if subject.kind == "volume":
            return Manifest(volumes=self._saved_volumes(view, [subject.id]))
        if any(view.get(INSTANCES, id) is None for id in subject.group):
            raise Superseded(
                f"The backup of {subject.label} was interrupted by a deletion of an instance that is backed up with "
                "it. Run the backup again"
            )
        instances = [expand(view, included.id) for included in subject.together]
        for instance in instances:
            check_created(instance.record)
            if instance.record.member != self._node.member:
                raise Superseded(f'Instance "{instance.name}" has moved to another member. Repeat the command')
        _check_whole_stacks(view, instances)
        ids = dict.fromkeys(
            disk.volume
            for instance in instances
            for disk in disks.of_instance(view, instance)
            if disk.member == self._node.member or stacks.name_of(instance.record)
        )
        included = [id for id in ids if _is_saved(view, id)]
        left_out = [SavedVolume(id, "", *volumes_db.locate(view, id)) for id in ids if id and id not in included]
        volumes = self._saved_volumes(view, included)
        saved = Manifest(
            instance=_saved_instance(view, instances[0], INSTANCE_TREE), volumes=volumes, left_out=left_out
        )
        if subject.group:
            saved.others = [_saved_instance(view, other, f"{INSTANCE_TREE}-{other.name}") for other in instances[1:]]
        for instance, entry in zip(instances, saved.instances, strict=True):
            # A service that is between a crash and its restart must not be missing from its restored stack.
            is_awaited = bool(entry.stack) and should_run(instance)
            entry.was_running = is_awaited or self._runner.live(instance.id) is not None
        stack_networks.add_to(saved, view, instances)
        return saved

    def _saved_volumes(self, view: View, ids: Sequence[str]) -> list[SavedVolume]:
        saved: list[SavedVolume] = []
        for id in ids:
            pool, volume = volumes_db.locate_on_member(view, id, self._node.member)
            tree = "volume-" + re.sub(r"[^\w.-]", "_", volume.name, flags=re.ASCII)[:200]
            while any(other.tree == tree for other in saved):
                tree = f"{tree[:207]}-{len(saved)}-{id[:8]}"
            saved.append(SavedVolume(id, tree, pool, volume))
        return saved

    def _parts(self, manifest: Manifest) -> list[_Part]:
        driver = self._storage.driver
        parts = [
            _Part(
                volume.id,
                volume.tree,
                driver(volume.pool),
                to_driver_volume(volume.record),
                volume.record.content_type == "block",
            )
            for volume in manifest.volumes
        ]
        roots = []
        for saved_instance in manifest.instances:
            root = root_volume(expand(self._node.store.view(), saved_instance.id).record)
            roots.append(
                _Part(
                    saved_instance.id,
                    saved_instance.tree,
                    driver(saved_instance.pool),
                    root,
                    layout_of(saved_instance.type).has_disk,
                    is_root=True,
                )
            )
        return roots + parts


def _is_saved(view: View, volume: str) -> bool:
    """Return whether the volume with an ID exists, and has not opted out of backups."""
    return bool(volume) and not is_never(volumes_db.locate(view, volume)[1].config.get(SCHEDULE, ""))


def _check_whole_stacks(view: View, instances: Sequence[Expanded]) -> None:
    """Raise NodeError if a backup of these instances would have only a part of a stack."""
    ids = {instance.id for instance in instances}
    first = instances[0].record
    for stack in {stacks.name_of(instance.record) for instance in instances} - {""}:
        for id, other in stacks.instances(view, first.project, stack).items():
            if id in ids or other.phase in ("pending", "deleting"):
                continue
            if other.member == first.member or other.phase == "moving":
                raise Superseded(
                    f'The backup of stack "{stack}" was interrupted by a change of the stack. Run the backup again'
                )
            raise NodeError(
                f'Cannot back up stack "{stack}" consistently: "{first.name}" and "{other.name}" are on different '
                'members. Move the stack\'s instances to one member with "lxd-node move"'
            )


def _saved_instance(view: View, instance: Expanded, tree: str) -> SavedInstance:
    record = instance.record
    return SavedInstance(
        own=to_backup_instance(view, instance),
        type=record.type,
        pool=record.pool,
        volume=record.volume,
        volume_description=record.volume_description,
        expanded_config=instance.config,
        expanded_devices=instance.devices,
        profiles=[profile for id in record.profiles if (profile := view.get(PROFILES, id))],
        id=instance.id,
        tree=tree,
    )


async def _prepare(stack: AsyncExitStack, part: _Part, has_live_disk: bool) -> _Copy | None:
    """Do what needs no freeze, and return the first copy of a volume if its pool cannot clone."""
    driver = part.driver
    if not await driver.is_readable(part.volume):
        raise NodeError(f'The files of the {part.volume} are not available. Check storage pool "{driver.pool}"')
    source = part.source
    began = time.time() - _CLOCK_TICK
    await fsutil.sync(source)
    if driver.capabilities.optimized_images:
        return None
    config = {**part.volume.config, "size": ""}  # It may be that of a disk image in the volume.
    sized = await driver.sized_for_copy(Volume(Kind.IMAGE, "", config), part.volume, driver)
    scratch = await stack.enter_async_context(scratch_volume(driver, sized))
    copy = await stack.enter_async_context(driver.mounted(scratch))
    if has_live_disk:
        return _Copy(copy, [])
    with suppress(DriverError):  # The second pass finishes the copy or reports the error.
        await fsutil.copy_into_empty(source, copy)
    await fsutil.prepare_for_rsync(copy)
    # Further writes through mmap to a page that is dirty already change no time, so have these files compared again.
    recent = ("-type", "f", "-newermt", f"@{began:f}", "-exec", "touch", "--no-dereference", "--date=@0", "{}", "+")
    await sandbox.run("find", "/tree", *recent, writes={"/tree": copy})
    return _Copy(copy, await fsutil.hollow_files(source))


async def _finish(stack: AsyncExitStack, part: _Part, copy: _Copy | None) -> Path:
    if copy is None:
        return await stack.enter_async_context(temporary_clone(part.driver, part.volume, None))
    if part.volume.is_block or part.has_disk:
        await fsutil.copy_without_disk(part.source, copy.path)
        return copy.path
    with trio.move_on_after(_MAX_SECOND_PASS):
        await fsutil.copy_changes(part.source, Destination(copy.path), is_repeated=True, hollow=copy.hollow)
        return copy.path
    raise NodeError(
        f"Copying the files that changed in the {part.volume} takes more than {_MAX_SECOND_PASS // 60} minutes, so "
        "the backup was stopped. Move the volume to a pool that can clone volumes, such as btrfs or ZFS"
    )


async def _update_idle_disk(part: _Part, copy: _Copy) -> None:
    """Complete the copy of a disk to which no guest can write now. An unfinished copy has another modification time."""
    original = await trio.Path(part.source, FILE).stat()
    with suppress(FileNotFoundError):
        copied = await trio.Path(copy.path, FILE).stat()
        if (copied.st_size, copied.st_mtime_ns) == (original.st_size, original.st_mtime_ns):
            return
    await block_volume_files.copy(copy.path, part.source / FILE)


async def _track(disk: LiveDisk, part: _Part, chain: Chain) -> None:
    """Have the changes recorded for the next backup. Beginning before the moment merely adds a few."""
    granularity = disk_segments.segment_size(await block_volume_files.current_size(part.source))
    await disk.track(chain.target, _mark(chain.backup, part), granularity, keep=_mark(chain.previous, part))


def _mark(backup: str, part: _Part) -> str:
    return f"{backup}/{part.tree}"  # The next backup may have another volume under this tree's name.


async def _describe_disk(part: _Part, volume: Path, disk: LiveDisk | None, chain: Chain) -> CapturedDisk:
    """Find what has changed since the previous backup. Asking after the moment merely adds a few segments."""
    size = await block_volume_files.current_size(volume)
    changes = await disk.changes(chain.target, _mark(chain.previous, part)) if disk else None
    return CapturedDisk(part.driver, size, None if changes is None else disk_segments.touched(size, changes))


async def _copy_live_disk(subject: Subject, part: _Part, captured: Captured, log: UndoLog) -> None:
    disk = captured.disks[part.tree]
    copy = captured.trees[part.tree]
    extents = [range(disk.size)]
    if disk.changed is not None:
        extents = [disk_segments.extent(disk.size, offset) for offset in sorted(disk.changed)]
    await block_volume_files.copy_extents(part.source, copy, disk.size, extents)
    if not await fsutil.apply_undo_log(log, copy):
        raise CaptureLost(
            f"The backup of {subject.label} was interrupted by a stop or a change of disks. Run the backup again"
        )
