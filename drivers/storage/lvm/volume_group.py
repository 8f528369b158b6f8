"""Manage LVM volume groups and logical volumes with the LVM commands. Sizes are in bytes.

A volume group can be shared with other programs, so each of our logical volumes has a tag that repeats its name. Only
such volumes are listed, activated, changed and deleted. Rejected: the same tag for all volumes, which a backup tool may
copy to its snapshots.

After a power loss, a snapshot that the kernel created but did not count is repaired by correcting the count. Rejected:
deleting it by device ID, which destroys data if the guess is wrong.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from lxdnode.drivers.command import retry_while_busy, run_uninterruptible
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import backing_device, fsutil

_BUSY = re.compile(r"in use|Can't remove open|is used by another device|Device or resource busy")
_SNAPSHOT_EXISTS = re.compile(r'\((\d+):(\d+)\) failed: File exists\s+Failed to process message "create_snap')
"""Matches the error for a snapshot that already exists, capturing the thin pool's major and minor numbers."""
_MISSING_FROM_POOL = "No data available"
"""The kernel's error for a logical volume that is missing from its thin pool."""
_SETTINGS = ("--config", "activation{monitoring=0 error_when_full=1}")
"""Disable monitoring, since our thin pools already fill their volume group. Make writes to a full pool fail immediately
instead of blocking for a minute.
"""
CREATED_TAG = "lxd-node:made"
"""Tag of a volume group or thin pool that was created for its pool and is deleted with it."""
_THIN_POOL_TAG = "lxd-node:thin-pool"
"""Tag of the thin pool that a pool uses."""
_VOLUME_TAG = "lxd-node:volume="
"""Prefix of the tag that marks a logical volume as ours. The name of the logical volume follows."""
_OPTIONS_TAG = "lxd-node:options="
"""Prefix of the tag that stores a logical volume's mount options. Tags cannot contain commas."""
_DESCRIPTION_TAG = "lxd-node:description="
"""Prefix of the tag that stores the encoded description of a custom volume or of its snapshot."""
_METADATA_SHARE, _MIN_METADATA, _MAX_METADATA = 100, 4 << 20, 1 << 30
_SPARE_METADATA = 4 << 20
"""Free metadata space that LVM requires in a thin pool, or a quarter of the metadata if that is less."""


@dataclass(frozen=True)
class Usage:
    """Used and total bytes of a volume group or thin pool.

    `metadata` is the used fraction of a thin pool's metadata. At 1, LVM refuses to create volumes.
    """

    used: int
    total: int
    metadata: float = 0.0


@dataclass(frozen=True)
class LogicalVolume:
    """The attributes of a logical volume.

    Attributes:
        thin_pool: The thin pool that holds its data, or "".
        origin: The logical volume of which it is a snapshot, or "".
        is_skipped: Activating the volume group does not activate it.
        tags: Its LVM tags.
    """

    name: str
    thin_pool: str
    origin: str
    created_at: float
    is_thin_pool: bool
    is_read_only: bool
    is_skipped: bool
    tags: tuple[str, ...]

    @property
    def is_own(self) -> bool:
        """Whether a pool has created or adopted this logical volume or thin pool."""
        return (_THIN_POOL_TAG if self.is_thin_pool else _VOLUME_TAG + self.name) in self.tags


async def lvm(*args: str | Path) -> bytes:
    """Run an LVM command, shielded from cancellation.

    A killed command can leave a file system suspended, which blocks all writers forever.
    """
    return await run_uninterruptible(args[0], *_SETTINGS, *args[1:], name=str(args[0]))


def _sectors(size: int) -> str:
    """Format a byte count as sectors for LVM, which rounds it up to full extents."""
    return f"{size // 512}s"


def striping_options(stripes: str, stripe_size: int) -> list[str]:
    """Return the `lvcreate` options for a number of stripes and their size in bytes. Both may be unset."""
    return [
        *(["--stripes", stripes] if stripes else []),
        *(["--stripesize", _sectors(stripe_size)] if stripe_size else []),
    ]


def _tag_options(old: Iterable[str], new: Iterable[str]) -> list[str]:
    return [part for option, tags in (("--deltag", old), ("--addtag", new)) for tag in tags for part in (option, tag)]


def _tag_value(tags: str, prefix: str) -> str:
    """Return the rest of the tag that starts with `prefix` in a comma-separated list, or ""."""
    return next((tag.removeprefix(prefix) for tag in tags.split(",") if tag.startswith(prefix)), "")


def _is_own(row: Mapping[str, str]) -> bool:
    """Return whether a report's row with `lv_name` and `lv_tags` is that of one of our volumes."""
    return _VOLUME_TAG + row["lv_name"] in row["lv_tags"].split(",")


def dependent_snapshots(volume: LogicalVolume, listing: Iterable[LogicalVolume]) -> list[str]:
    """Return the snapshots that `lvremove` would delete with a logical volume. We never create such snapshots."""
    snapshots = (entry for entry in listing if entry.origin == volume.name)
    return [entry.name for entry in snapshots if not entry.thin_pool or entry.thin_pool != volume.thin_pool]


def _metadata_for(size: int) -> int:
    return min(max(size // _METADATA_SHARE, _MIN_METADATA), _MAX_METADATA)


async def _lvm_retrying(*args: str | Path) -> None:
    """Run an LVM command, retrying while a device is busy."""
    await retry_while_busy(lambda: lvm(*args), _BUSY)


async def _report(tool: str, kind: str, fields: str, *args: str) -> list[dict[str, Any]]:
    shape = ("--reportformat", "json", "--units", "b", "--nosuffix", "--options", fields)
    rows: list[dict[str, Any]] = json.loads(await lvm(tool, *shape, *args))["report"][0][kind]
    return rows


async def find_by_tag(tag: str) -> list[str]:
    """Return the names of the volume groups that have a tag."""
    groups = await _report("vgs", "vg", "vg_name,vg_tags")
    return [group["vg_name"] for group in groups if tag in group["vg_tags"].split(",")]


async def find_by_device(device: str) -> str:
    """Return the name of the volume group on a device, or "" if there is none."""
    return next((str(row["vg_name"]) for row in await _report("pvs", "pv", "vg_name", device)), "")


class VolumeGroup:
    """An LVM volume group. Methods raise `DriverError` if a command fails."""

    def __init__(self, name: str) -> None:
        self.name = name

    def device(self, volume: str) -> Path:
        """Return the device path of a logical volume, which exists while the volume is active."""
        return Path("/dev", self.name, volume)

    async def tags(self) -> list[str] | None:
        """Return the volume group's tags, or None if the group does not exist."""
        groups = await _report("vgs", "vg", "vg_name,vg_tags")
        tags = [group["vg_tags"] for group in groups if group["vg_name"] == self.name]
        return [tag for tag in tags[0].split(",") if tag] if tags else None

    async def create(self, device: Path, tags: Iterable[str]) -> None:
        """Create the volume group on a device, with automatic activation at boot disabled."""
        args = [arg for tag in tags for arg in ("--addtag", tag)]
        await self._change("vgcreate", "--yes", "--setautoactivation", "n", *args, self.name, device)
        await self.resize_physical_volume(device)

    async def resize_physical_volume(self, device: Path) -> None:
        """Resize a physical volume to fill its device, except for the reserved space at the end."""
        await self._change(
            "pvresize", "--yes", "--setphysicalvolumesize", _sectors(backing_device.usable_size(device)), device
        )

    async def tag(self, tag: str, *, remove: bool = False) -> None:
        """Add a tag to the volume group, or remove it."""
        await self._change("vgchange", "--deltag" if remove else "--addtag", tag, self.name)

    async def replace_tags(self, old: Iterable[str], new: Iterable[str]) -> None:
        """Remove and add tags of the volume group in one step."""
        await self._change("vgchange", *_tag_options(old, new), self.name)

    async def remove(self) -> None:
        """Delete the volume group with all its logical volumes, and wipe the LVM labels from its devices."""
        devices = await self._devices()
        await _lvm_retrying("vgremove", "--force", "--force", "--yes", self.name)
        await lvm("pvremove", "--yes", *devices)

    async def _devices(self) -> list[str]:
        rows = await _report("pvs", "pv", "pv_name,vg_name")
        return [stat_result["pv_name"] for stat_result in rows if stat_result["vg_name"] == self.name]

    async def _change(self, *args: str | Path) -> None:
        """Run an LVM command that changes the volume group, and flush the group's devices.

        LVM leaves its metadata in the disk cache, while a thin pool flushes its own. If a power loss made them
        disagree, no more volumes could be created.
        """
        try:
            await _lvm_retrying(*args)
        except DriverError as error:
            if not (match := _SNAPSHOT_EXISTS.search(str(error))):
                raise
            await self._repair_transaction_id(*match.groups())
            await _lvm_retrying(*args)
        for device in await self._devices():
            await fsutil.sync_device(Path(device))

    async def _repair_transaction_id(self, major: str, minor: str) -> None:
        """Advance the thin pool's transaction ID if it is exactly one behind LVM's.

        LVM creates a thin snapshot and then increments that ID. After a power loss in between, it retries the snapshot
        before every change and fails.
        """
        [pool] = await _report("lvs", "lv", "transaction_id", f"{self.name}/{await self.thin_pool()}")
        number = int(pool["transaction_id"])
        message = f"set_transaction_id {number - 1} {number}"
        with suppress(DriverError):  # Another change got there first, or the retry will report the error.
            await run_uninterruptible("dmsetup", "message", "--major", major, "--minor", minor, "0", message)

    async def activate(self, on: bool) -> None:
        """Activate or deactivate our logical volumes and our thin pool.

        A volume whose creation was interrupted by a power loss gets no device, but can still be deleted.
        """
        own = [f"{self.name}/{entry.name}" for entry in await self.details() if entry.is_own]
        try:
            if own:
                await _lvm_retrying("lvchange", "--activate", "y" if on else "n", *own)
        except DriverError as error:
            if _MISSING_FROM_POOL not in str(error):
                raise

    async def volumes(self) -> list[str]:
        """Return the names of our logical volumes, without the thin pool."""
        return [row["lv_name"] for row in await _report("lvs", "lv", "lv_name,lv_tags", self.name) if _is_own(row)]

    async def _attributes(self, volume: str, *fields: str) -> dict[str, str]:
        """Return the tags and other fields of a logical volume, or raise `DriverError` if it is not ours."""
        rows = await _report("lvs", "lv", ",".join(("lv_name", "lv_tags", *fields)), f"{self.name}/{volume}")
        if not _is_own(rows[-1]):  # A field of a segment gives one row for each segment.
            raise DriverError(
                f"The logical volume {self.name}/{volume} does not belong to the storage pool. Rename it with lvrename"
            )
        return rows[-1]

    async def adopt(self, entry: LogicalVolume) -> None:
        """Mark an existing logical volume or thin pool as ours."""
        if not entry.is_own:
            await self.change(
                [entry.name], "--addtag", _THIN_POOL_TAG if entry.is_thin_pool else _VOLUME_TAG + entry.name
            )

    async def disown(self, entry: LogicalVolume) -> None:
        """Remove the marks of ownership from a logical volume or thin pool."""
        await self.change([entry.name], *_tag_options([_THIN_POOL_TAG, CREATED_TAG, _VOLUME_TAG + entry.name], []))

    async def details(self) -> list[LogicalVolume]:
        """Return the attributes of all logical volumes, including foreign ones."""
        return [
            LogicalVolume(
                name=row["lv_name"],
                thin_pool=row["pool_lv"],
                origin=row["origin"],
                created_at=datetime.fromisoformat(row["lv_time"]).timestamp() if row["lv_time"] else 0,
                is_thin_pool=row["lv_attr"][0] == "t",
                is_read_only=row["lv_attr"][1] == "r",
                is_skipped=row["lv_attr"][9] == "k",
                tags=tuple(row["lv_tags"].split(",")),
            )
            for row in await _report("lvs", "lv", "lv_name,pool_lv,origin,lv_time,lv_attr,lv_tags", self.name)
        ]

    async def activate_volume(self, volume: str) -> None:
        """Activate one logical volume, even if it is marked to be skipped."""
        await _lvm_retrying("lvchange", "--activate", "y", "--ignoreactivationskip", f"{self.name}/{volume}")

    async def change(self, volumes: Sequence[str], *options: str) -> None:
        """Apply `lvchange` options to any number of logical volumes."""
        if volumes:
            await self._change("lvchange", *options, *(f"{self.name}/{volume}" for volume in volumes))

    async def descriptions(self) -> dict[str, str]:
        """Return the encoded description of each of our logical volumes, or "" for a volume without a description."""
        rows = await _report("lvs", "lv", "lv_name,lv_tags", self.name)
        return {row["lv_name"]: _tag_value(row["lv_tags"], _DESCRIPTION_TAG) for row in rows if _is_own(row)}

    async def set_description(self, volume: str, encoded: str) -> None:
        """Store the encoded description of a logical volume in a tag."""
        if (old := _tag_value((await self._attributes(volume))["lv_tags"], _DESCRIPTION_TAG)) != encoded:
            await self.change(
                [volume], *_tag_options([_DESCRIPTION_TAG + old] if old else [], [_DESCRIPTION_TAG + encoded])
            )

    async def size(self, volume: str) -> int:
        """Return the size of a logical volume in bytes."""
        return int((await self._attributes(volume, "lv_size"))["lv_size"])

    async def stripes(self, volume: str) -> int:
        """Return the number of stripes of a logical volume that is not thin."""
        return int((await self._attributes(volume, "stripes"))["stripes"])

    async def check_stripes(self, stripes: int) -> None:
        """Raise `DriverError` if the volume group has too few physical volumes for a number of stripes."""
        if stripes > 1 and stripes > (count := len(await self._devices())):
            raise DriverError(
                f'Cannot use {stripes} stripes: each needs its own physical volume, and volume group "{self.name}" has '
                f"{count}. Lower volume.lvm.stripes, or add devices with vgextend"
            )

    async def rounded(self, size: int, stripes: int = 1) -> int:
        """Round a size up as LVM does, to the same number of whole extents in each stripe."""
        [group] = await _report("vgs", "vg", "vg_extent_size", self.name)
        unit = int(group["vg_extent_size"]) * stripes
        return -(-size // unit) * unit

    async def usage(self, thin_pool: str = "") -> Usage:
        """Return the usage of the volume group, or of `thin_pool` if given."""
        if thin_pool:
            fields = "lv_size,data_percent,lv_metadata_size,metadata_percent"
            [pool] = await _report("lvs", "lv", fields, f"{self.name}/{thin_pool}")
            data, metadata = (float(pool[key] or 0) / 100 for key in ("data_percent", "metadata_percent"))
            total, spare = int(pool["lv_size"]), min(_SPARE_METADATA / int(pool["lv_metadata_size"]), 0.25)
            return Usage(round(total * data), total, metadata / (1 - spare))
        [group] = await _report("vgs", "vg", "vg_size,vg_free", self.name)
        return Usage(int(group["vg_size"]) - int(group["vg_free"]), int(group["vg_size"]))

    async def thin_pool(self) -> str:
        """Return the name of our thin pool, or "" if no thin pool in the volume group is ours."""
        return next((entry.name for entry in await self.details() if entry.is_thin_pool and entry.is_own), "")

    async def options(self, volume: str) -> str:
        """Return the mount options stored for a logical volume, or "" if there are none."""
        return _tag_value((await self._attributes(volume))["lv_tags"], _OPTIONS_TAG).replace("&", ",")

    async def set_options(self, volume: str, options: str) -> None:
        """Store the mount options of a logical volume in a tag."""
        if (old := await self.options(volume)) != options:
            args = [("--deltag", old)] if old else []
            args += [("--addtag", options)] if options else []
            tags = [part for arg, value in args for part in (arg, _OPTIONS_TAG + value.replace(",", "&"))]
            await self._change("lvchange", *tags, f"{self.name}/{volume}")

    async def create_thin_pool(self, name: str, metadata: int = 0, striping: Sequence[str] = ()) -> None:
        """Create a thin pool from all free space in the volume group.

        Args:
            metadata: Size of its metadata in bytes, or 0 for the default.
            striping: Options from `striping_options`.
        """
        metadata = metadata or _metadata_for((await self.usage()).total)
        await self._change(
            *("lvcreate", "--yes", "--type", "thin-pool", "--extents", "100%FREE", *striping),
            *_tag_options([], [_THIN_POOL_TAG, CREATED_TAG]),
            *("--poolmetadatasize", _sectors(metadata), "--name", name, self.name),
        )

    async def grow_thin_pool(self, name: str) -> None:
        """Extend the thin pool by all free space in the volume group, growing its metadata in proportion."""
        thin_pool, usage = f"{self.name}/{name}", await self.usage()
        [pool] = await _report("lvs", "lv", "lv_metadata_size", thin_pool)
        metadata = await self.rounded(_metadata_for(usage.total))
        # LVM keeps a spare copy of the metadata volume.
        if 0 < 2 * (metadata - int(pool["lv_metadata_size"])) <= usage.total - usage.used:
            await self._change("lvextend", "--poolmetadatasize", _sectors(metadata), thin_pool)
            usage = await self.usage()
        if usage.used < usage.total:
            await self._change("lvextend", "--extents", "+100%FREE", thin_pool)

    async def create_volume(self, volume: str, size: int, thin_pool: str = "", striping: Sequence[str] = ()) -> None:
        """Create a logical volume, thinly provisioned if `thin_pool` is given, and otherwise with `striping`."""
        size_args = (
            ("--virtualsize", _sectors(size), "--thinpool", thin_pool)
            if thin_pool
            else ("--size", _sectors(size), *striping)
        )
        await self._create(volume, "--wipesignatures", "y", *size_args, self.name)

    async def snapshot(self, source: str, target: str) -> None:
        """Create a thin snapshot of a logical volume."""
        await self._attributes(source)
        await self._create(target, "--snapshot", "--setactivationskip", "n", f"{self.name}/{source}")

    async def _create(self, volume: str, *args: str) -> None:
        await self._change("lvcreate", "--yes", "--name", volume, "--addtag", _VOLUME_TAG + volume, *args)

    async def resize(self, volume: str, size: int) -> None:
        """Resize a logical volume without regard to its contents."""
        await self._change("lvresize", "--force", "--yes", "--size", _sectors(size), f"{self.name}/{volume}")

    async def rename(self, volume: str, name: str) -> None:
        """Rename a logical volume.

        `lvrename` cannot change tags, so the volume first gets the tags of both names. The next rename removes the tag
        of the former name.
        """
        marks = {_VOLUME_TAG + volume, _VOLUME_TAG + name}
        tags = (await self._attributes(volume))["lv_tags"].split(",")
        stale = [tag for tag in tags if tag.startswith(_VOLUME_TAG) and tag not in marks]
        await self.change([volume], *_tag_options(stale, [_VOLUME_TAG + name]))
        await self._change("lvrename", self.name, volume, name)

    async def rename_thin_pool(self, name: str) -> None:
        """Rename our thin pool, if the volume group has one."""
        if (existing := await self.thin_pool()) not in ("", name):
            await self._change("lvrename", self.name, existing, name)

    async def check_delete(self, volumes: Collection[str]) -> list[str]:
        """Return those of `volumes` that exist and are ours.

        Raises:
            DriverError: Deleting one of them would also delete a foreign snapshot.
        """
        listing = await self.details()
        own = [entry for entry in listing if entry.name in volumes and entry.is_own]
        for entry in own:
            if snapshots := dependent_snapshots(entry, listing):
                raise DriverError(
                    f"The snapshot {self.name}/{snapshots[0]} was not created by lxd-node, and would be lost with "
                    f"{self.name}/{entry.name}. Remove the snapshot with lvremove first"
                )
        return [entry.name for entry in own]

    async def delete(self, volume: str) -> None:
        """Delete a logical volume or thin pool if it exists and is ours."""
        if await self.check_delete([volume]):
            await self._change("lvremove", "--force", "--yes", f"{self.name}/{volume}")
