"""Create, clone and delete the ZFS datasets of a pool's volumes with the `zfs` command.

A clone depends on a snapshot of its origin. So that copies outlive their source, deleting an origin first promotes one
of its clones, and the snapshot is deleted with the last clone. A promoted clone is charged for the data, so if all
clones have a quota, the origin is instead retired: hidden until they are gone. Rejected: raising the quota of a
promoted clone, which its instance can then fill with other data. Dependent datasets are never destroyed, since they may
be someone else's.
"""

import os
import re
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import structlog
import trio

from lxdnode.drivers.command import run, running
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import DIRECTORIES, Kind
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.cli import NONE, dataset_of, destroy, exists, get, roll_back, send_command, zfs

logger = structlog.get_logger(__name__)

DESCRIPTION = "lxd-node:description"
"""Property that holds the encoded description of a custom volume or of its snapshot."""
_SNAPSHOT = re.compile(r".*@[0-9a-f]{32}")
"""Matches this driver's snapshot names. Snapshots that administrators create have descriptive names."""
REPLICA_SNAPSHOT = re.compile(r".*@replica-([\w-]+)\.([\w-]+)")
RETIRED = "images/.retired-"
"""Prefix of the deleted datasets that clones still depend on."""
KINDS = {directory: kind for kind, (directory, _mode) in DIRECTORIES.items()}
"""The type of the volumes under each parent dataset."""
_OWN_SETTING = re.compile(rf"(?:{DESCRIPTION}|recordsize)=.*|mountpoint=legacy|canmount=noauto")
"""Matches the properties, other than limits, that this driver or LXD sets on a volume."""
_MAX_WRITTEN_BY_CLONING = 64 << 10
"""Upper bound in bytes for the one block that ZFS rewrites in a new clone. A small change can take less than that."""
_EMPTY_STREAM = 624
"""Bytes of a send stream that has only its first and last record."""
_delete_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
"""Deletion lock per base dataset. The clone being promoted must not be deleted at the same time."""


@dataclass(frozen=True)
class Datasets:
    """The ZFS datasets under `base`, addressed by relative name. Methods raise `DriverError` on failure."""

    base: str

    def path(self, name: str) -> str:
        """Return the full name of a dataset, which is also its mount source."""
        return f"{self.base}/{name}"

    async def all(self) -> list[str]:
        """Return the relative names of all datasets, including the parent dataset of each volume type."""
        listing = await zfs("list", "-H", "-r", "-t", "filesystem", "-o", "name", self.base)
        return [name.removeprefix(f"{self.base}/") for [name] in listing if name != self.base]

    async def create(self, name: str) -> None:
        """Create an empty dataset."""
        await zfs("create", self.path(name))

    @asynccontextmanager
    async def temporary_snapshots(self, *names: str) -> AsyncIterator[list[str]]:
        """Atomically snapshot several datasets for the duration of the `async with` block.

        A snapshot that was cloned remains until its last clone is deleted.
        """
        moment = uuid.uuid4().hex
        snapshots = [f"{self.path(name)}@{moment}" for name in names]
        await zfs("snapshot", *snapshots)
        try:
            yield snapshots
        finally:
            with trio.CancelScope(shield=True):
                await self.release_snapshots(snapshots)

    async def release_snapshots(self, snapshots: Iterable[str]) -> None:
        """Destroy snapshots, deferring each until its last clone is deleted."""
        for snapshot in snapshots:
            await destroy("-d", snapshot)

    async def clone(self, source: str, target: str) -> None:
        """Clone the current state of a dataset. This is instant and uses no space."""
        async with self.temporary_snapshots(source) as [snapshot]:
            quota = (await quotas.read(snapshot)).for_copy()
            await zfs("clone", "-o", quota.assignment, snapshot, self.path(target))

    async def duplicate(self, source: str, target: str, *, rebase: bool = False) -> None:
        """Create a copy that is independent of a dataset, with `zfs send` and `zfs receive`.

        With `rebase`, the copy is a clone of the image that the dataset descends from, if there is one.
        """
        base = await self._image_snapshot(source) if rebase else ""
        async with self.temporary_snapshots(source) as [snapshot]:
            read, write = os.pipe()
            name = f"copy {self.path(source)}"
            async with running("zfs", "receive", "-u", self.path(target), name=name, stdin=read):
                os.close(read)
                try:
                    await run(*send_command(snapshot, base), stdout=write)
                finally:
                    os.close(write)
            await zfs("destroy", f"{self.path(target)}@{snapshot.partition('@')[2]}")
            await zfs("set", (await quotas.read(snapshot)).for_copy().assignment, self.path(target))

    async def is_unchanged(self, name: str, origin: str) -> bool:
        """Return whether a clone still has exactly the files of its origin snapshot."""
        async with self.temporary_snapshots(name) as [snapshot]:
            return await self.is_same(snapshot, origin)

    async def is_same(self, snapshot: str, origin: str) -> bool:
        """Return whether the snapshot of a clone has exactly the files of the clone's origin. The names are full."""
        [[written]] = await zfs("get", "-Hp", "-o", "value", f"written@{origin}", snapshot)
        if not written.isdigit() or int(written) > _MAX_WRITTEN_BY_CLONING:
            return False
        return len(await run(*send_command(snapshot, origin))) == _EMPTY_STREAM

    async def _image_snapshot(self, name: str) -> str:
        """Return the snapshot of an image volume from which a dataset was cloned, directly or not, or ""."""
        origin = self.path(name)
        while origin != NONE and not quotas.IMAGE.fullmatch(origin):
            [origin] = await get(origin.partition("@")[0], "origin")
        return "" if origin == NONE else origin

    async def release_stale_snapshots(self) -> None:
        """Release the temporary snapshots that a previous daemon process left behind. The pool must be idle."""
        listing = await zfs("list", "-H", "-r", "-t", "snapshot", "-o", "name,defer_destroy", self.base)
        left = [name for name, leaves in listing if leaves == "off" and _SNAPSHOT.fullmatch(name)]
        try:
            await self.release_snapshots(left)
        except DriverError as error:
            logger.warning(
                "failed to delete a snapshot left by a previous daemon process", dataset=self.base, error=str(error)
            )

    async def delete(self, name: str) -> None:
        """Delete a dataset if it exists. Its clones keep their data, and their usage and quota if they have one.

        Raises:
            DriverError: It has a held snapshot, or its only clones are datasets that are not volumes of this pool.
        """
        async with _delete_locks[self.base]:
            if name in await self.all():  # Check the list, because `zfs` fails on names that it considers invalid.
                await self._collect(await self._delete(self.path(name)))

    async def collect_retired(self) -> None:
        """Free what no clone needs of the retired datasets. A crash may have interrupted that."""
        async with _delete_locks[self.base]:
            for name in await self.all():
                if name.startswith(RETIRED) and await exists(self.path(name)):
                    await self._collect(self.path(name))

    async def _collect(self, path: str) -> None:
        """Free what no clone needs of a dataset and its origins, if they are retired. Failures are logged."""
        try:
            while path.startswith(self.path(RETIRED)):
                path = await self._delete(path)
        except DriverError as error:
            logger.warning("failed to free the space of a deleted volume", dataset=path, error=str(error))

    async def _delete(self, path: str) -> str:
        """Destroy or retire a dataset, and return the dataset to pass to `_collect`."""
        listing = await zfs("list", "-Hp", "-d", "1", "-t", "filesystem,snapshot", "-o", "name,origin,userrefs", path)
        if held := [name for name, _origin, holds in listing if holds not in ("0", NONE)]:
            raise DriverError(f'Cannot delete {path}: there is a hold on {", ".join(held)}. Run "zfs release" first')
        if len(listing) > 1 and (cloned := await self.cloned_snapshots(path)):
            newest, clones = cloned[0]  # Promoting one of these also moves all older snapshots.
            volumes = [clone for clone in clones if self.is_volume(clone)]
            if not volumes:
                raise DriverError(_has_clones_message(path, clones))
            heirs = [name for name, quota in await zfs("list", "-Hp", "-o", "name,quota", *volumes) if quota == "0"]
            if not heirs:
                return await self._retire(path, newest)
            await zfs("promote", heirs[0])
        await destroy("-r", path)
        return dataset_of(listing[0][1])

    async def _retire(self, path: str, newest: str) -> str:
        """Hide a dataset and return its new name. If it is hidden, free all that is newer than snapshot `newest`."""
        if path.startswith(self.path(RETIRED)):
            quota = quotas.Quota(image=(await quotas.read(path)).image)
            await zfs("set", quota.assignment, *(f"{name}=none" for name in quotas.SPACE_PROPERTIES), path)
            await roll_back("-r", newest)
            return NONE
        if quotas.IMAGE.fullmatch(path):  # Its new name will not show that it is an image.
            await zfs("set", (await quotas.read(newest)).assignment, path)
        retired = self.path(f"{RETIRED}{uuid.uuid4()}")
        await zfs("rename", path, retired)
        return retired

    async def cloned_snapshots(self, path: str) -> list[tuple[str, list[str]]]:
        """Return each ZFS snapshot of a dataset that has clones, with those, newest first. All names are full."""
        listing = await zfs("list", "-H", "-d", "1", "-t", "snapshot", "-S", "createtxg", "-o", "name,clones", path)
        return [(name, clones.split(",")) for name, clones in listing if clones not in ("", NONE)]

    async def promote(self, name: str, is_donor: Callable[[str], bool]) -> None:
        """Charge a clone for the data of its origins, as far back as `is_donor` accepts their full dataset names."""
        async with _delete_locks[self.base]:
            while is_donor(dataset_of((await get(self.path(name), "origin"))[0])):
                await zfs("promote", self.path(name))

    async def foreign_objects(self, *paths: str) -> list[str]:
        """Describe the snapshots, bookmarks, holds, clones and children that others have added to some datasets."""
        found = []
        for name, holds, clones in await zfs("list", "-Hpr", "-t", "all", "-o", "name,userrefs,clones", *paths):
            if not (name in paths or _SNAPSHOT.fullmatch(name) or REPLICA_SNAPSHOT.fullmatch(name)):
                found.append(name)
            elif holds not in ("0", NONE):
                found.append(f"the hold on {name}")
            found += [clone for clone in clones.split(",") if clone not in ("", NONE) and not self.is_volume(clone)]
        return found

    async def foreign_settings(self, path: str) -> list[str]:
        """Describe the properties and delegated permissions that others have set on a dataset."""
        settings = await _settings(path)
        quota = quotas.decode(settings.pop(quotas.PROPERTY, NONE)) or quotas.Quota()
        found = [
            f"the property {name} of {path}"
            for name, value in settings.items()
            if not (_OWN_SETTING.fullmatch(f"{name}={value}") or name in quota.owned)
            and not (name in quotas.SPACE_PROPERTIES and value == "0")
        ]
        if any(f" on {path} " in row[0] for row in await zfs("allow", path)):
            found.append(f"the permissions on {path}")
        return found

    async def own_settings(self, path: str) -> list[str]:
        """Return the properties, other than limits, that this driver has set on a dataset, as NAME=VALUE."""
        return list(filter(_OWN_SETTING.fullmatch, map("=".join, (await _settings(path)).items())))

    async def require_no_foreign(self, *, include_datasets: bool) -> None:
        """Raise `DriverError` if deleting the pool would affect ZFS datasets that are not its volumes.

        Args:
            include_datasets: Also reject unrelated datasets under the pool's root dataset. Unrelated clones of volumes
                are always rejected.
        """
        listing = await zfs("list", "-H", "-r", "-t", "snapshot", "-o", "name,clones", self.base)
        for snapshot, clones in listing:
            others = [clone for clone in clones.split(",") if clone not in ("", NONE) and not self.is_volume(clone)]
            if others:
                raise DriverError(_has_clones_message(snapshot.partition("@")[0], others))
        others = [self.path(name) for name in await self.all() if name.partition("/")[0] not in KINDS]
        if include_datasets and others:
            raise DriverError(
                f"Deleting {self.base} would also destroy {', '.join(others)}, which is not one of its volumes. "
                "Move it away first"
            )

    def is_volume(self, path: str) -> bool:
        """Return whether the dataset with the full name `path` is a volume of the pool."""
        return self.kind_of(path) is not None

    def kind_of(self, path: str) -> Kind | None:
        """Return the volume type of the dataset or snapshot with the full name `path`, or None if it has none."""
        directory, _, name = path.removeprefix(f"{self.base}/").partition("/")
        return KINDS.get(directory) if path.startswith(f"{self.base}/") and name else None

    async def rename(self, name: str, new: str) -> None:
        """Rename a dataset within the pool."""
        await zfs("rename", self.path(name), self.path(new))

    async def set_record_size(self, name: str, size: int) -> None:
        """Set the record size in bytes for the new files of a dataset, or inherit it if `size` is 0."""
        await zfs(*(("set", f"recordsize={size}") if size else ("inherit", "recordsize")), self.path(name))

    async def descriptions(self) -> dict[str, str]:
        """Return the encoded description of each dataset by relative name, or "" if it has none."""
        listing = await zfs("list", "-H", "-r", "-t", "filesystem", "-o", f"name,{DESCRIPTION}", self.base)
        return {name.removeprefix(f"{self.base}/"): "" if text == NONE else text for name, text in listing[1:]}

    async def set_description(self, name: str, encoded: str) -> None:
        """Store the encoded description of a dataset."""
        await zfs("set", f"{DESCRIPTION}={encoded}", self.path(name))

    async def usage(self, name: str, *, use_refquota: bool) -> int:
        """Return the bytes that count towards a dataset's quota. With `use_refquota`, snapshots do not count."""
        used, referenced, origin, text = await get(self.path(name), "used", "referenced", "origin", quotas.PROPERTY)
        quota = quotas.decode(text) or quotas.Quota()
        if use_refquota:
            return int(referenced)
        if not quota.owned:
            return int(used)
        exempt = quota.image + quota.received if origin == NONE else 0
        return max(int(used) - exempt, int(referenced) - quota.image, 0)


def _has_clones_message(path: str, clones: Iterable[str]) -> str:
    """Return the error message for a dataset that cannot be deleted because it has foreign clones."""
    names = ", ".join(clones)
    return (
        f'{path} is needed by clones that are not volumes of this pool ({names}). Destroy them or run "zfs '
        'promote" on them first'
    )


async def _settings(path: str) -> dict[str, str]:
    """Return the properties that are set on a dataset itself. Values with line breaks or tabs are incomplete."""
    listing = await zfs("get", "-Hp", "-s", "local,received", "-o", "name,property,value", "all", path)
    return {row[1]: row[-1] for row in listing if row[0] == path and len(row) > 1}
