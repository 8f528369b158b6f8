"""Storage pools on ZFS, with one child dataset per volume."""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import ClassVar

import structlog
import trio

from lxdnode.drivers.command import retry_while_busy, run
from lxdnode.drivers.config import is_false, is_true, parse_size, without_empty
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.hardware import sysfs
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import block_volume_files, disk_attributes, fsutil
from lxdnode.drivers.storage.base import DIRECTORIES, Capabilities, Hook, Kind, Resources, Volume, no_hook
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, RecoverableDriver
from lxdnode.drivers.storage.usage import Category
from lxdnode.drivers.storage.zfs import ballast, lxd_layout, quotas, space, streams
from lxdnode.drivers.storage.zfs.cli import BUSY, NONE, exists, get, sync
from lxdnode.drivers.storage.zfs.datasets import KINDS, RETIRED, SET_ASIDE, UNFINISHED, Datasets, has_prefix
from lxdnode.drivers.storage.zfs.ownership import MARK, inventory
from lxdnode.drivers.storage.zfs.restore import Restore, finish_replacements
from lxdnode.drivers.storage.zfs.zpool import ZfsBacking
from lxdnode.drivers.suggestions import shell_command

logger = structlog.get_logger(__name__)
_NO_SNAPSHOT_AUTOMOUNT = "mntpoint=/dev/null"
"""Disables `.zfs/snapshot/NAME`, which makes the host automount a snapshot under this path. Container root could use it
to read files that were deleted from a volume or its origin. `mount -i` skips ZFS's mount helper, which would pass the
real path.
"""
_FLUSH_PATIENCE = 0.05
"""Seconds after which a flush that has not finished is assumed to be waiting for the next transaction."""


class Zfs(RecoverableDriver):
    """The `zfs` storage driver.

    `source` is a zpool, a dataset, a loop file (the default) or a block device. For a device, the name of the zpool
    created on it is stored instead. A restore deletes newer snapshots only because LXD users expect that.
    """

    name: ClassVar[str] = "zfs"
    version: ClassVar[str] = sysfs.text(Path("/sys/module/zfs/version"))
    capabilities = Capabilities(
        quotas=True, optimized_images=True, restore_deletes_newer=True, quota_excludes_image=True
    )
    stream_format = "zfs"
    _max_description: ClassVar[int] = 8000

    @property
    def _backing(self) -> ZfsBacking:
        return ZfsBacking(self._state, self.pool, self.config)

    @property
    def datasets(self) -> Datasets:
        """The datasets that hold the pool's volumes."""
        return Datasets(self._backing.dataset)

    # The pool.

    async def create(self) -> dict[str, str]:
        await self._backing.attach()
        is_new = not await self._backing.is_claimed()
        own = Zfs(self._state, self.pool, without_empty({**self.config, **await self._backing.claim()}))
        async with Rollback() as undo:
            undo.add(f"remove the storage pool {self.pool}", own.delete if is_new else own.unmount)
            await own.mount()
        return own.config

    async def recover(self, describe: DescribeLxdSnapshot) -> dict[str, str]:
        own = Zfs(self._state, self.pool, without_empty({**self.config, **await self._backing.find_existing()}))
        if not (self.is_mounted and await own._backing.is_claimed()):  # Otherwise an interrupted attempt mounted it.
            await own._backing.require_unused()
            if message := await own._backing.describe_lock():
                raise DriverError(message)
            await lxd_layout.check(own.datasets)
            if not await own._backing.has_marks():
                await lxd_layout.mark_volumes(own.datasets)
            await own._backing.take_over()
            await lxd_layout.convert(own.datasets, describe)
        async with Rollback() as undo:
            undo.add(f"unmount the storage pool {self.pool}", own.unmount)
            await own.mount()
        return own.config

    async def delete(self) -> None:
        """Delete the pool.

        A zpool that cannot be imported is deleted with its loop file, or left intact on its device.
        """
        try:
            await self._backing.attach()
        except DriverError as error:
            logger.warning("deleting a storage pool whose zpool cannot be imported", pool=self.pool, error=str(error))
        await self._unmount_all()
        await self._backing.release()

    async def shut_down(self) -> None:
        if self.is_mounted and "/" not in self._backing.dataset and not is_false(self.config.get("zfs.export")):
            await self.unmount()
            await retry_while_busy(lambda: run("zpool", "export", self._backing.dataset), BUSY)

    async def grow(self) -> None:
        await self._backing.grow()

    async def is_readable(self, volume: Volume) -> bool:
        return not await trio.to_thread.run_sync(self._zpool_failure) and await super().is_readable(volume)

    async def describe_failure(self) -> str:
        return await trio.to_thread.run_sync(self._zpool_failure) or await super().describe_failure()

    def _zpool_failure(self) -> str:
        """Describe why the zpool cannot be used, or return "". The zpool command can hang in that case."""
        statistics = Path("/proc/spl/kstat/zfs", self._backing.dataset.partition("/")[0])
        if statistics.parent.exists() and not statistics.exists():
            return f'The zpool of storage pool "{self.pool}" has been exported. Restart lxd-node to import it'
        if sysfs.text(statistics / "state") in ("SUSPENDED", "FAULTED", "UNAVAIL"):
            return f'Storage pool "{self.pool}" is suspended after I/O errors. Repair its disks, then run "zpool clear"'
        return ""

    async def is_encrypted(self) -> bool:
        return await get(self._backing.dataset, "encryption") != ["off"]

    async def resources(self) -> Resources:
        used, available = await get(self._backing.dataset, "used", "available")
        return Resources(int(used), int(used) + int(available))

    async def _attach(self) -> None:
        await self._backing.attach()
        if not await self._backing.is_claimed():
            raise DriverError(
                f'The ZFS dataset "{self._backing.dataset}" of storage pool "{self.pool}" does not exist, or another '
                "pool has taken it over"
            )
        if message := await self._backing.describe_lock():
            await self._unmount_all()  # A pool that is not mounted is not used, and its mount is retried.
            raise DriverError(message)
        await self._backing.create_type_datasets()
        await ballast.restore(self.datasets.base)

    async def _detach(self) -> None:
        """Do nothing: the zpool can stay imported."""

    async def _delete_stale(self) -> None:
        await self.datasets.delete_unfinished()
        await self.datasets.release_stale_snapshots()
        await self.datasets.collect(RETIRED, SET_ASIDE)
        await finish_replacements(self.datasets)

    async def delete_leftovers(self) -> None:
        for path in list(self.path(Volume(Kind.IMAGE, "")).glob(f"{streams.TEMPORARY}*")):
            await self.delete_volume(Volume(Kind.IMAGE, path.name))

    async def reenable_quotas(self) -> None:
        await quotas.tighten(self.datasets.base)

    async def free_deleted_space(self) -> None:
        await self.datasets.release_postponed_snapshots()
        await self.datasets.collect(SET_ASIDE)
        await ballast.restore(self.datasets.base)

    # Volumes.

    async def _list_volumes(self) -> list[Volume]:
        volumes = [_volume_of(name) for name in await self.datasets.all()]
        return [volume for volume in volumes if volume is not None]

    async def _encoded_descriptions(self, volumes: Collection[Volume]) -> dict[Volume, str]:
        descriptions = await self.datasets.descriptions()
        return {volume: descriptions[name] for volume in volumes if (name := dataset_name(volume)) in descriptions}

    async def _store_description(self, volume: Volume, encoded: str) -> None:
        await self.datasets.set_description(dataset_name(volume), encoded)

    async def _make(self, volume: Volume) -> None:
        await self.datasets.create(dataset_name(volume))
        await self._apply_record_size(volume)

    async def _apply_record_size(self, volume: Volume, *, is_new: bool = True) -> None:
        if (size := parse_size(self._volume_setting(volume.config, "zfs.blocksize"))) or not is_new:
            await self.datasets.set_record_size(dataset_name(volume), size)

    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        if volume.kind.is_snapshot:  # Only a snapshot volume that was never written to is restored with a rollback.
            options = f"{options or 'defaults'},noatime"
        args = ("-i", "-t", "zfs", "-o", f"{options or 'defaults'},{_NO_SNAPSHOT_AUTOMOUNT}")
        await run("mount", *args, self.datasets.path(dataset_name(volume)), path)
        if volume.kind in (Kind.CONTAINER, Kind.CUSTOM):
            await self._match_disk(volume)

    async def activate(self, volume: Volume) -> None:
        path = self.datasets.path(dataset_name(volume))
        needs_mount = volume.kind in (Kind.CONTAINER, Kind.CUSTOM) and not self.path(volume).is_mount()
        if needs_mount and not await self.has_volume(volume) and await exists(path):
            command = shell_command("zfs set", MARK, path)
            raise DriverError(
                f'The dataset {path} is not marked as a volume of storage pool "{self.pool}". If you have restored the '
                f'volume from a backup, run "{command}"'
            )
        await super().activate(volume)

    async def _match_disk(self, volume: Volume) -> None:
        """Give a mounted volume the record size of its disk, which clones and streams keep only for the file.

        ZFS 2.1 locks the whole file for each write if its records are smaller than those of its dataset.
        """
        path = self.path(volume)
        if await trio.to_thread.run_sync(_has_small_records, path):
            dataset = self.datasets.path(dataset_name(volume))
            await disk_attributes.limit_record_size(dataset, path, disk_attributes.RECORD_SIZE)

    async def flush_mapped_files(self, volume: Volume) -> None:
        """Hand ZFS what was written to a volume through mmap. Call this before taking a ZFS snapshot of the volume.

        Such writes stay in the page cache for half a minute, even after their process has exited. Neither `zfs
        snapshot` nor `zpool sync` looks there.
        """

        async def hurry() -> None:
            """Commit the transactions that `syncfs` waits for. ZFS would take five seconds, with the guest frozen."""
            while True:
                await trio.sleep(_FLUSH_PATIENCE)
                await sync(self.datasets.base)

        path = self.path(volume)
        if volume.kind not in (Kind.CONTAINER, Kind.CUSTOM) or not await trio.Path(path).is_mount():
            return
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(hurry)
                await fsutil.sync(path)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _clone(self, source: Volume, target: Volume) -> None:
        await self.flush_mapped_files(source)
        is_copy = source.kind is target.kind and not target.kind.is_snapshot
        mode = self.config.get("zfs.clone_copy")
        if is_copy and (mode == "rebase" or is_false(mode)):
            await self.datasets.duplicate(dataset_name(source), dataset_name(target), rebase=mode == "rebase")
        else:
            await self.datasets.clone(dataset_name(source), dataset_name(target))
        await self._apply_record_size(target)

    async def snapshot_ids(self, snapshots: Collection[Volume]) -> dict[Volume, str]:
        """Return the GUIDs of the snapshots' origins. The streams of a refresh start from the origin of their base."""
        volumes = {dataset_name(snapshot): snapshot for snapshot in snapshots}
        try:
            origins = await self.datasets.origins(volumes)
        except DriverError:
            return {}
        return {volumes[name]: str(origin.guid) for name, origin in origins.items()}

    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        await self.datasets.rename(dataset_name(volume), dataset_name(renamed))

    async def _revert_swap(self, volume: Volume, listed: Collection[Volume]) -> list[Volume]:
        """Finish an interrupted swap instead if it has deleted the volume, because the copy is then all there is."""
        if volume in listed:
            return await super()._revert_swap(volume, listed)
        await finish_replacements(self.datasets, only=dataset_name(volume))
        return []

    async def check_restore(
        self, snapshot: Volume, volume: Volume, size: int, deleted: Collection[Volume], *, keeps_old: bool = False
    ) -> None:
        datasets = self.datasets
        existing = set(await self._list_volumes()) if deleted else set()
        for path in (datasets.path(dataset_name(gone)) for gone in deleted if gone in existing):
            if foreign := await datasets.foreign_objects(path) + await datasets.foreign_settings(path):
                raise RestoreRefused(
                    f"Cannot replace the files of {volume}: that deletes one of its snapshots, and with it "
                    f'{", ".join(foreign)}, which lxd-node did not create. Remove that with the "zfs" command first'
                )
        if size and (needed := await self._needed_size(snapshot, volume.config)) > size + quotas.OVERSHOOT:
            raise RestoreRefused(
                f"Cannot replace the files of {volume}: the new files need {needed} bytes, but its size is {size}. "
                "Increase the size first"
            )
        if size and keeps_old and not self._uses_refquota(volume.config):
            path = datasets.path(dataset_name(volume))
            await sync(path)
            origin, used = await get(path, "origin", "used")
            quota = await quotas.read(path)
            needed += int(used) - (quota.image + quota.received if origin == NONE else 0)
            if needed > size:
                raise RestoreRefused(
                    f"with its snapshots and the new files, {volume} needs {needed} bytes, but its size is {size}. "
                    "Increase the size first"
                )

    async def _needed_size(self, files: Volume, config: Mapping[str, str]) -> int:
        """Return the bytes of `files` that count towards the size of a volume with the configuration `config`."""
        path = self.datasets.path(dataset_name(files))
        image = 0 if self._uses_refquota(config) else (await quotas.read(path)).image
        return int((await get(path, "referenced"))[0]) - image

    async def exceeds(self, volume: Volume, size: int) -> bool:
        await sync(self.datasets.path(dataset_name(volume)))
        return await self._needed_size(volume, volume.config) > size + min(quotas.OVERSHOOT, size)

    async def restore_volume(self, snapshot: Volume, volume: Volume, *, before_change: Hook = no_hook) -> None:
        async def copy_files() -> None:
            await self._expose(volume)
            async with self.mounted(snapshot) as files:
                await fsutil.restore(files, self.path(volume), ignored=(".zfs",))  # For `snapdir=visible`.

        await before_change()
        name = dataset_name(volume)
        await finish_replacements(self.datasets, only=name)
        if not await self.has_volume(volume):
            await self.copy_volume(snapshot, volume)
        await self.flush_mapped_files(volume)  # A restore that fails returns to a ZFS snapshot.
        await Restore(self.datasets, dataset_name(snapshot), name, partial(self._unmounted, volume), copy_files).run()

    async def check_delete(self, volumes: Sequence[Volume]) -> None:
        await self.datasets.check_delete([dataset_name(volume) for volume in volumes])

    async def delete_volume(self, volume: Volume) -> None:
        async with Rollback() as undo:
            undo.add(f"mount {volume} again", self._expose, volume)  # It stays if it has a child dataset.
            await super().delete_volume(volume)

    async def _destroy(self, volume: Volume) -> None:
        await self.datasets.delete(dataset_name(volume))

    async def configure_volume(self, volume: Volume) -> None:
        await self.set_quota(volume, 0 if volume.is_block else parse_size(volume.config.get("size", "")))
        await self._apply_record_size(volume, is_new=False)
        await self._match_disk(volume)

    async def set_quota(self, volume: Volume, size: int, *, force: bool = False) -> None:
        """Limit a volume to `size` bytes. With `force`, one that uses more is accepted, and cannot grow."""
        use_refquota = self._uses_refquota(volume.config)
        reserve = is_true(self._volume_setting(volume.config, "zfs.reserve_space"))
        path = self.datasets.path(dataset_name(volume))
        await quotas.limit(path, size, use_refquota=use_refquota, reserve=reserve, force=force)

    async def repair_quota(self, volume: Volume, size: int) -> None:
        await self.set_quota(volume, size, force=True)

    async def exempt_snapshots(self, volume: Volume) -> None:
        await quotas.exempt_snapshots(self.datasets.path(dataset_name(volume)))

    async def applied_sizes(self) -> dict[Volume, int]:
        base = self.datasets.base
        return {
            volume: quota.size
            for path, quota in (await quotas.read_all(base)).items()
            if quota.owned and not quota.accepts_any and (volume := _volume_of(path.removeprefix(f"{base}/")))
        }

    async def usage(self, volume: Volume) -> int | None:
        return await self.datasets.usage(dataset_name(volume), use_refquota=self._uses_refquota(volume.config))

    async def space_by_category(self, categorize: Callable[[Volume], Category]) -> Mapping[Category, int]:
        base = self.datasets.base
        datasets = [entry for entry in await inventory([base], "filesystem", *space.PROPERTIES) if entry.is_own]
        volumes = {entry.name: _volume_of(entry.name.removeprefix(f"{base}/")) for entry in datasets}
        return space.by_category(datasets, {name: categorize(volume) for name, volume in volumes.items() if volume})

    def _uses_refquota(self, config: Mapping[str, str]) -> bool:
        """Return whether a volume's quota excludes snapshots (`zfs.use_refquota`)."""
        return is_true(self._volume_setting(config, "zfs.use_refquota"))

    def _volume_setting(self, config: Mapping[str, str], key: str) -> str:
        return config.get(key) or self.config.get(f"volume.{key}", "")


def _has_small_records(volume: Path) -> bool:
    disk = volume / block_volume_files.FILE
    return block_volume_files.is_plain(volume) and disk.stat().st_blksize <= disk_attributes.RECORD_SIZE


def dataset_name(volume: Volume) -> str:
    """Return a volume's relative dataset name. Snapshots of all containers are siblings, named CONTAINER:SNAPSHOT."""
    return f"{DIRECTORIES[volume.kind][0]}/{volume.name.replace('/', ':', 1)}"


def _volume_of(name: str) -> Volume | None:
    """Return the volume that a dataset stands for, or None if the dataset is not a volume."""
    directory, slash, own = name.partition("/")
    if not slash or directory not in KINDS or has_prefix(name, RETIRED, SET_ASIDE) or UNFINISHED.fullmatch(name):
        return None
    kind = KINDS[directory]
    return Volume(kind, own.replace(":", "/", 1) if kind is Kind.SNAPSHOT else own)
