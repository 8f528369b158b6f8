"""Volume groups and the logical volumes in them, by LVM's tools.

Owns their words; refuses to know pools and volumes. Sizes are bytes."""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lxdnode.drivers.command import patiently, run_to_end
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import disks, tree

_BUSY = re.compile(r"in use|Can't remove open|is used by another device|Device or resource busy")
_MADE_ALREADY = re.compile(r'\((\d+):(\d+)\) failed: File exists\s+Failed to process message "create_snap')
"""With the numbers of the thin pool's device."""
_NOT_MADE = "No data available"
"""What the kernel says of a volume that its thin pool does not have."""
_SETTINGS = ("--config", "activation{monitoring=0 error_when_full=1}")
"""No service watches thin pools to enlarge them: ours have all the room of their group. What does not fit into a full
one fails at once, instead of after a minute in which everybody waits who writes."""
_OPTIONS = "lxd-node:options="
"""The tag of a logical volume that says how it is mounted. No comma may be in it."""
_METADATA_SHARE, _LEAST_METADATA, _MOST_METADATA = 100, 4 << 20, 1 << 30
_SPARE_METADATA = 4 << 20
"""What LVM wants to be free of a thin pool's metadata, or a quarter if that is less."""


@dataclass(frozen=True)
class Usage:
    """Bytes of a group, or of its thin pool. `metadata`: the share that a thin pool has used of those; from 1 on LVM
    makes no volume in it."""

    used: int
    total: int
    metadata: float = 0.0


async def lvm(*words: str | Path) -> bytes:
    """Runs one of LVM's tools to its end, come what may: one that is killed can leave a file system suspended, and who
    writes to it waits for ever. DriverError."""
    return await run_to_end(words[0], *_SETTINGS, *words[1:], name=str(words[0]))


def _sectors(size: int) -> str:
    """A size as LVM takes it: in whole sectors. It rounds up to what it can give."""
    return f"{size // 512}s"


def _metadata_for(size: int) -> int:
    return min(max(size // _METADATA_SHARE, _LEAST_METADATA), _MOST_METADATA)


async def _patiently(*words: str | Path) -> None:
    """As `lvm`, for what fails while a device is in use."""
    await patiently(lambda: lvm(*words), _BUSY)


async def _report(tool: str, kind: str, fields: str, *words: str) -> list[dict[str, Any]]:
    shape = ("--reportformat", "json", "--units", "b", "--nosuffix", "--options", fields)
    found: list[dict[str, Any]] = json.loads(await lvm(tool, *shape, *words))["report"][0][kind]
    return found


async def find(tag: str) -> str:
    """The name of the group that has a tag, "" for none. DriverError."""
    groups = await _report("vgs", "vg", "vg_name,vg_tags")
    return next((str(group["vg_name"]) for group in groups if tag in group["vg_tags"].split(",")), "")


class Group:
    """A volume group by its name. Methods raise DriverError with LVM's words."""

    def __init__(self, name: str) -> None:
        self.name = name

    def device(self, volume: str) -> Path:
        """Where the block device of a logical volume is while it is active."""
        return Path("/dev", self.name, volume)

    async def tags(self) -> list[str] | None:
        """None when there is no such group."""
        groups = await _report("vgs", "vg", "vg_name,vg_tags")
        found = [group["vg_tags"] for group in groups if group["vg_name"] == self.name]
        return [tag for tag in found[0].split(",") if tag] if found else None

    async def create(self, device: Path, tags: Iterable[str]) -> None:
        """Makes the group on a device. The host does not activate it on its own at a boot."""
        words = [word for tag in tags for word in ("--addtag", tag)]
        await self._change("vgcreate", "--yes", "--setautoactivation", "n", *words, self.name, device)
        await self.spread(device)

    async def spread(self, device: Path) -> None:
        """Has the group take all of one of its devices, but the end."""
        await self._change("pvresize", "--yes", "--setphysicalvolumesize", _sectors(disks.usable(device)), device)

    async def tag(self, tag: str, *, remove: bool = False) -> None:
        """Gives the group a tag, or takes it."""
        await self._change("vgchange", "--deltag" if remove else "--addtag", tag, self.name)

    async def remove(self) -> None:
        """Removes the group with all that is in it, and leaves its devices blank."""
        devices = await self._devices()
        await _patiently("vgremove", "--force", "--force", "--yes", self.name)
        await lvm("pvremove", "--yes", *devices)

    async def _devices(self) -> list[str]:
        found = await _report("pvs", "pv", "pv_name,vg_name")
        return [one["pv_name"] for one in found if one["vg_name"] == self.name]

    async def _change(self, *words: str | Path) -> None:
        """As `lvm`, for what changes the group, which is on its disks then. LVM leaves that in their caches, but a thin
        pool has its own part written: when a power cut made the two disagree, no volume could be made any more."""
        try:
            await _patiently(*words)
        except DriverError as error:
            if not (found := _MADE_ALREADY.search(str(error))):
                raise
            await self._end_transaction(*found.groups())
            await _patiently(*words)
        for device in await self._devices():
            await tree.sync_device(Path(device))

    async def _end_transaction(self, major: str, minor: str) -> None:
        """LVM has a thin pool make a snapshot, and then count that. After a power cut between the two it asks for the
        snapshot again before each change, and fails. Here the pool counts it, but only if it is one behind."""
        [pool] = await _report("lvs", "lv", "transaction_id", f"{self.name}/{await self.thin_pool()}")
        number = int(pool["transaction_id"])
        message = f"set_transaction_id {number - 1} {number}"
        with suppress(DriverError):  # Another change was first, or LVM says once more what is wrong.
            await run_to_end("dmsetup", "message", "--major", major, "--minor", minor, "0", message)

    async def activate(self, on: bool) -> None:
        """Has the devices of all logical volumes there, or gone. One that LVM had only noted when the power was cut
        gets none, and can be removed."""
        try:
            await _patiently("vgchange", "--activate", "y" if on else "n", self.name)
        except DriverError as error:
            if _NOT_MADE not in str(error):
                raise

    async def volumes(self, thin_pool: str = "") -> list[str]:
        """The names of the logical volumes, or of those in a thin pool."""
        found = await _report("lvs", "lv", "lv_name,pool_lv", self.name)
        return [one["lv_name"] for one in found if not thin_pool or one["pool_lv"] == thin_pool]

    async def size(self, volume: str) -> int:
        """That of a logical volume."""
        [found] = await _report("lvs", "lv", "lv_size", f"{self.name}/{volume}")
        return int(found["lv_size"])

    async def rounded(self, size: int) -> int:
        """The size that a logical volume gets which is to have `size`."""
        [group] = await _report("vgs", "vg", "vg_extent_size", self.name)
        extent = int(group["vg_extent_size"])
        return -(-size // extent) * extent

    async def usage(self, thin_pool: str = "") -> Usage:
        """How full the group is, or its thin pool."""
        if thin_pool:
            fields = "lv_size,data_percent,lv_metadata_size,metadata_percent"
            [pool] = await _report("lvs", "lv", fields, f"{self.name}/{thin_pool}")
            data, metadata = (float(pool[key] or 0) / 100 for key in ("data_percent", "metadata_percent"))
            total, spare = int(pool["lv_size"]), min(_SPARE_METADATA / int(pool["lv_metadata_size"]), 0.25)
            return Usage(round(total * data), total, metadata / (1 - spare))
        [group] = await _report("vgs", "vg", "vg_size,vg_free", self.name)
        return Usage(int(group["vg_size"]) - int(group["vg_free"]), int(group["vg_size"]))

    async def thin_pool(self) -> str:
        """The name of the thin pool, "" for none."""
        found = await _report("lvs", "lv", "lv_name,segtype", self.name)
        return next((str(one["lv_name"]) for one in found if one["segtype"] == "thin-pool"), "")

    async def options(self, volume: str) -> str:
        """With which options a logical volume is to be mounted, "" when nobody has said so."""
        [found] = await _report("lvs", "lv", "lv_tags", f"{self.name}/{volume}")
        tags = (tag for tag in found["lv_tags"].split(",") if tag.startswith(_OPTIONS))
        return next(tags, "").removeprefix(_OPTIONS).replace("&", ",")

    async def set_options(self, volume: str, options: str) -> None:
        """Notes with which options a logical volume is to be mounted from now on."""
        if (old := await self.options(volume)) != options:
            words = [("--deltag", old)] if old else []
            words += [("--addtag", options)] if options else []
            tags = [part for word, value in words for part in (word, _OPTIONS + value.replace(",", "&"))]
            await self._change("lvchange", *tags, f"{self.name}/{volume}")

    async def make_thin_pool(self, name: str) -> None:
        """Gives all that is free to a thin pool."""
        metadata = _metadata_for((await self.usage()).total)
        await self._change(
            *("lvcreate", "--yes", "--type", "thin-pool", "--extents", "100%FREE"),
            *("--poolmetadatasize", _sectors(metadata), "--name", name, self.name),
        )

    async def grow_thin_pool(self, name: str) -> None:
        """Gives all that is free to the thin pool, and its share of that to the metadata."""
        whole, usage = f"{self.name}/{name}", await self.usage()
        [pool] = await _report("lvs", "lv", "lv_metadata_size", whole)
        metadata = await self.rounded(_metadata_for(usage.total))
        if 0 < 2 * (metadata - int(pool["lv_metadata_size"])) <= usage.total - usage.used:  # LVM keeps a spare.
            await self._change("lvextend", "--poolmetadatasize", _sectors(metadata), whole)
            usage = await self.usage()
        if usage.used < usage.total:
            await self._change("lvextend", "--extents", "+100%FREE", whole)

    async def make(self, volume: str, size: int, thin_pool: str = "") -> None:
        """Makes a logical volume, of which a thin pool keeps what is written."""
        place = ("--virtualsize", _sectors(size), "--thinpool", thin_pool) if thin_pool else ("--size", _sectors(size))
        await self._change("lvcreate", "--yes", "--wipesignatures", "y", *place, "--name", volume, self.name)

    async def snapshot(self, source: str, target: str) -> None:
        """Makes a thin logical volume with what another one has at this moment."""
        words = ("--snapshot", "--setactivationskip", "n", "--name", target, f"{self.name}/{source}")
        await self._change("lvcreate", "--yes", *words)

    async def resize(self, volume: str, size: int) -> None:
        """Gives a logical volume another size, whatever is in it."""
        await self._change("lvresize", "--force", "--yes", "--size", _sectors(size), f"{self.name}/{volume}")

    async def rename(self, volume: str, name: str) -> None:
        """Gives a logical volume another name."""
        await self._change("lvrename", self.name, volume, name)

    async def delete(self, volume: str) -> None:
        """Removes a logical volume; nothing when there is none."""
        if volume in await self.volumes():
            await self._change("lvremove", "--force", "--yes", f"{self.name}/{volume}")
