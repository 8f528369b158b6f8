"""Capture an instance and its attached volumes at one moment, as temporary volumes that no longer change.

The locks are held only for that moment, so the instance can be used, replicated and even deleted during the upload. A
pool that cannot clone gets a copy while the instance runs, and only the files that changed meanwhile while it is
frozen.
"""

import re
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.node.errors import NodeError, Superseded
from lxdnode.node.exports.format import to_backup_instance
from lxdnode.node.instances import intents
from lxdnode.node.instances.config import volatile
from lxdnode.node.instances.records import Expanded, check_created, expand
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.volume_layout import root_volume
from lxdnode.node.locks import Action, Effect
from lxdnode.node.offsite_backups.coverage import Subject
from lxdnode.node.offsite_backups.manifest import INSTANCE_TREE, Manifest, SavedInstance, SavedVolume
from lxdnode.node.offsite_backups.records import SCHEDULE
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.records import to_driver_volume
from lxdnode.node.storage.transfer import scratch_volume, temporary_clone
from lxdnode.node.store.tables import View

_MAX_SECOND_PASS = 900
"""Seconds for which the copy of one volume may keep an instance frozen."""
_CLOCK_TICK = 1.0
"""Seconds by which the time of a file may lag behind the clock."""


@dataclass
class Captured:
    """The data of one backup.

    Attributes:
        trees: Paths on this host, by the name of the tree.
        at: Unix time of the capture.
    """

    manifest: Manifest
    trees: dict[str, Path] = field(default_factory=dict)
    at: float = field(default_factory=time.time)
    was_running: bool = False


@dataclass(frozen=True)
class _Part:
    """A volume to capture, and the ID by which it is locked."""

    id: str
    tree: str
    driver: Driver
    volume: Volume


class _Copy(NamedTuple):
    """The first copy of a volume, and the relative paths of the source's files that are nearly all holes."""

    path: Path
    hollow: list[str]


class Capturer:
    """Captures this member's instances and custom volumes. Methods raise NodeError or DriverError."""

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner

    async def capture(self, stack: AsyncExitStack, subject: Subject) -> Captured:
        """Capture an instance or a volume. The trees last as long as `stack`."""
        locks = self._node.locks
        with interruptible():
            for id in {subject.id, *(part.id for part in self._parts(self._describe(subject), subject))}:
                async with locks.hold_briefly(id):  # Lets a move or a restore finish.
                    pass
        parts = self._parts(self._describe(subject), subject)
        for pool in {part.driver.pool for part in parts}:
            stack.enter_context(self._storage.using(pool, f"The backup of {subject.label}"))
        with interruptible(), ExitStack() as sessions:
            for part in parts:
                sessions.enter_context(locks.session(part.id, (Effect.REPLACES_FILES,)))
            copies = {part.tree: await _prepare(stack, part) for part in parts}
            return await self._capture_locked(stack, subject, parts, copies)
        raise Superseded(f"The backup of {subject.label} was interrupted by a move, restore, rename or deletion")

    async def _capture_locked(
        self, stack: AsyncExitStack, subject: Subject, parts: Sequence[_Part], copies: dict[str, _Copy | None]
    ) -> Captured:
        instances = [part.id for part in parts if part.tree == INSTANCE_TREE]
        volumes = [part.id for part in parts if part.tree != INSTANCE_TREE]
        async with self._node.locks.hold_together(instances, volumes, Action.SCHEDULED):
            live = None
            if subject.kind == "instance":
                intents.readable(self._node, subject.id)
                volatile.check_restored(expand(self._node.store.view(), subject.id), "back up")
                live = self._runner.live(subject.id)
            await self._storage.volumes.snapshots.prepare_locked(volumes, Action.SCHEDULED)
            captured = Captured(self._describe(subject), was_running=live is not None)
            if [part.id for part in self._parts(captured.manifest, subject)] != [part.id for part in parts]:
                raise Superseded(f"The backup of {subject.label} was interrupted by a change of its disks")
            freezer = freezer_for(live)
            async with freezer() if freezer else nullcontext():
                captured.at = time.time()
                for part in parts:
                    captured.trees[part.tree] = await _finish(stack, part, copies[part.tree])
            return captured

    def _describe(self, subject: Subject) -> Manifest:
        view = self._node.store.view()
        if subject.kind == "volume":
            return Manifest(volumes=self._saved_volumes(view, [subject.id]))
        instance = expand(view, subject.id)
        check_created(instance.record)
        if instance.record.member != self._node.member:
            raise Superseded(f'Instance "{instance.name}" has moved to another member. Repeat the command')
        attached = disks.of_instance(view, instance)
        ids = dict.fromkeys(disk.volume for disk in attached if disk.member == self._node.member)
        included = [id for id in ids if id and not is_never(volumes_db.locate(view, id)[1].config.get(SCHEDULE, ""))]
        left_out = [SavedVolume(id, "", *volumes_db.locate(view, id)) for id in ids if id and id not in included]
        volumes = self._saved_volumes(view, included)
        return Manifest(instance=_saved_instance(view, instance), volumes=volumes, left_out=left_out)

    def _saved_volumes(self, view: View, ids: Sequence[str]) -> list[SavedVolume]:
        saved: list[SavedVolume] = []
        for id in ids:
            pool, volume = volumes_db.locate_on_member(view, id, self._node.member)
            tree = "volume-" + re.sub(r"[^\w.-]", "_", volume.name, flags=re.ASCII)[:200]
            while any(other.tree == tree for other in saved):
                tree = f"{tree[:207]}-{len(saved)}-{id[:8]}"
            saved.append(SavedVolume(id, tree, pool, volume))
        return saved

    def _parts(self, manifest: Manifest, subject: Subject) -> list[_Part]:
        driver = self._storage.driver
        parts = [_Part(one.id, one.tree, driver(one.pool), to_driver_volume(one.record)) for one in manifest.volumes]
        if manifest.instance:
            root = root_volume(expand(self._node.store.view(), subject.id).record)
            parts.insert(0, _Part(subject.id, INSTANCE_TREE, driver(manifest.instance.pool), root))
        return parts


def _saved_instance(view: View, instance: Expanded) -> SavedInstance:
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
    )


async def _prepare(stack: AsyncExitStack, part: _Part) -> _Copy | None:
    """Do what needs no freeze, and return the first copy of a volume if its pool cannot clone."""
    driver = part.driver
    if not await driver.is_readable(part.volume):
        raise NodeError(f'The files of the {part.volume} are not available. Check storage pool "{driver.pool}"')
    source = driver.path(part.volume)
    began = time.time() - _CLOCK_TICK
    await fsutil.sync(source)
    if driver.capabilities.optimized_images:
        return None
    config = {**part.volume.config, "size": ""}  # It may be that of a disk image in the volume.
    sized = await driver.sized_for_copy(Volume(Kind.IMAGE, "", config), part.volume, driver)
    scratch = await stack.enter_async_context(scratch_volume(driver, sized))
    copy = await stack.enter_async_context(driver.mounted(scratch))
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
    source = part.driver.path(part.volume)
    with trio.move_on_after(_MAX_SECOND_PASS):
        await fsutil.copy_changes(source, Destination(copy.path), is_repeated=True, hollow=copy.hollow)
        return copy.path
    raise NodeError(
        f"Copying the files that changed in the {part.volume} takes more than {_MAX_SECOND_PASS // 60} minutes. "
        "Move it to a pool that can clone volumes, such as btrfs or ZFS"
    )
