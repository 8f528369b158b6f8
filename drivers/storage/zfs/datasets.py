"""Create, clone and delete the ZFS datasets of a pool's volumes with the `zfs` command.

A clone depends on a snapshot of its origin. So that copies outlive their source, deleting an origin first promotes one
of its clones, and the snapshot is deleted with the last clone. A promoted clone is charged for the data, so if all
clones have a quota or the pool is full, the origin is instead retired: hidden until they are gone. Rejected: raising
the quota of a promoted clone, which its instance can then fill with other data. Dependent datasets are never destroyed,
since they may be someone else's.

Others can keep a dataset from being destroyed: with a hold, with a clone, with a snapshot whose name prevents the
promotion, or by sending or mounting a snapshot. Such a dataset is set aside under a hidden name until it is free.
Rejected: failing, which would let a backup tool stop replications, moves and failovers halfway. If a hold or a clone is
in the way, a deletion that a user requests is refused beforehand instead.
"""

import os
import re
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

import structlog
import trio

from lxdnode.drivers.command import run, running
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import DIRECTORIES, Kind
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.cli import (
    NONE,
    dataset_of,
    destroy,
    destroy_with_snapshots,
    get,
    is_empty,
    release,
    roll_back,
    send_command,
    zfs,
)
from lxdnode.drivers.storage.zfs.ownership import MARK, MARKED, ZfsObject, inventory

logger = structlog.get_logger(__name__)

DESCRIPTION = "lxd-node:description"
"""Property that holds the encoded description of a custom volume or of its snapshot."""
_TEMPORARY_SNAPSHOT = re.compile(r".*@[0-9a-f]{32}")
"""Tells those of this driver's snapshots that only its clones need from those of replicas."""
_POSTPONED = "lxd-node:postponed"
"""Property of a snapshot that could not be released, because another program was sending it or had mounted it."""
RETIRED = ".retired-"
"""Name prefix of the deleted datasets that clones still depend on."""
SET_ASIDE = ".kept-"
"""Name prefix of the deleted datasets that others keep from being destroyed."""
UNFINISHED = re.compile(r".*/\.new-[0-9a-f]{32}")
"""Matches the name that a new dataset has until it is marked as ours."""
KINDS = {directory: kind for kind, (directory, _mode) in DIRECTORIES.items()}
"""The type of the volumes under each parent dataset."""
_OWN_SETTING = re.compile(rf"(?:{DESCRIPTION}|recordsize)=.*|{MARK}|mountpoint=legacy|canmount=noauto")
"""Matches the properties, other than limits, that this driver or LXD sets on a volume."""
_MAX_WRITTEN_BY_CLONING = 64 << 10
"""Upper bound in bytes for the one block that ZFS rewrites in a new clone. A small change can take less than that."""
_EMPTY_STREAM = 624
"""Bytes of a send stream that has only its first and last record."""
_EXACT_NAMES = ("-o", "casesensitivity=sensitive", "-o", "normalization=none", "-o", "utf8only=off")
"""Options of `zfs create` for a file system that accepts any file name and never takes two names for the same.

With the inherited values, a copy from another driver could silently merge two files.
"""
_WITH_SNAPSHOTS = "filesystem,volume,snapshot"
_NO_SPACE = "out of space"
_CANNOT_PROMOTE = re.compile(f"conflicting snapshot|is busy|{_NO_SPACE}")
"""Matches the errors of `zfs promote` if both datasets have a snapshot of one name, if a snapshot is being sent, or if
the pool is full, although a promotion needs no space.
"""
_delete_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
"""Deletion lock per base dataset. The clone being promoted must not be deleted at the same time."""
_has_postponed: set[str] = set()
"""The base datasets that may have `_POSTPONED` snapshots. Listing all snapshots is too slow to do every minute."""


class Origin(NamedTuple):
    """The ZFS snapshot from which a dataset was cloned.

    Attributes:
        snapshot: Its full name.
        guid: Its ID, which a stream passes on to the received snapshot.
        created: The number of the transaction that created it.
    """

    snapshot: str
    guid: int
    created: int


@dataclass(frozen=True)
class Datasets:
    """The ZFS datasets under `base`, addressed by relative name. Methods raise `DriverError` on failure."""

    base: str

    def path(self, name: str) -> str:
        """Return the full name of a dataset, which is also its mount source."""
        return f"{self.base}/{name}"

    async def all(self) -> list[str]:
        """Return the relative names of this driver's datasets. The parent dataset of a volume type is not included."""
        return [path.removeprefix(f"{self.base}/") for path in await self._own()]

    async def _own(self, *properties: str) -> dict[str, ZfsObject]:
        """Return this driver's datasets by full name, with some of their properties."""
        return {entry.name: entry for entry in await inventory([self.base], "filesystem", *properties) if entry.is_own}

    async def children(self) -> list[str]:
        """Return the relative names of the datasets directly below the pool's root dataset, whoever owns them."""
        listing = await zfs("list", "-H", "-d", "1", "-t", "filesystem", "-o", "name", self.base)
        return [name.removeprefix(f"{self.base}/") for [name] in listing if name != self.base]

    async def snapshots(self) -> list[str]:
        """Return the full names of this driver's ZFS snapshots, except those that it has released."""
        return [entry.name for entry in await self._undeferred_snapshots() if _POSTPONED not in entry.values]

    async def _undeferred_snapshots(self) -> list[ZfsObject]:
        """Return this driver's ZFS snapshots, except those that ZFS destroys with their last clone or hold."""
        entries = await inventory([self.base], "snapshot", "defer_destroy", _POSTPONED)
        return [entry for entry in entries if entry.is_own and entry.values["defer_destroy"] == "off"]

    async def create(self, name: str) -> None:
        """Create an empty dataset."""
        await self._add(name, "create", *_EXACT_NAMES)

    async def clone_snapshot(self, snapshot: str, name: str, *assignments: str) -> None:
        """Create the dataset `name` as a clone of a snapshot, with properties in the form NAME=VALUE."""
        options = [word for assignment in assignments for word in ("-o", assignment)]
        await self._add(name, "clone", *options, snapshot)

    async def _add(self, name: str, verb: str, *arguments: str) -> None:
        """Create a marked dataset with `zfs create` or `zfs clone`.

        Both commands set properties in a second transaction, so a power cut can leave a dataset without the mark. Under
        its final name, that dataset would pass for someone else's, and block the name.
        """
        unfinished = f"{name.rpartition('/')[0]}/.new-{uuid.uuid4().hex}"
        async with Rollback() as undo:
            undo.add(f"delete {self.path(unfinished)}", self.delete, unfinished)
            await zfs(verb, *MARKED, *arguments, self.path(unfinished))
            await zfs("rename", self.path(unfinished), self.path(name))

    async def delete_unfinished(self) -> None:
        """Delete the datasets whose creation a crash has interrupted. The pool must be idle. Failures are logged."""
        for entry in await inventory([self.base], "filesystem", depth=2):
            if UNFINISHED.fullmatch(entry.name):
                try:
                    await zfs("set", MARK, entry.name)
                    await self.delete(entry.name.removeprefix(f"{self.base}/"))
                except DriverError as error:
                    logger.warning("failed to delete an unfinished dataset", dataset=entry.name, error=str(error))

    @asynccontextmanager
    async def temporary_snapshots(self, *names: str) -> AsyncIterator[list[str]]:
        """Atomically snapshot several datasets for the duration of the `async with` block.

        A snapshot that was cloned remains until its last clone is deleted.
        """
        moment = uuid.uuid4().hex
        snapshots = [f"{self.path(name)}@{moment}" for name in names]
        await zfs("snapshot", *MARKED, *snapshots)
        try:
            yield snapshots
        finally:
            with trio.CancelScope(shield=True):
                await self.release_snapshots(snapshots)

    async def release_snapshots(self, snapshots: Iterable[str]) -> None:
        """Destroy snapshots, deferring each until its last clone is deleted, and until no other program reads it."""
        for snapshot in snapshots:
            if not await release(snapshot):
                await zfs("set", f"{_POSTPONED}=true", snapshot)
                _has_postponed.add(self.base)

    async def release_postponed_snapshots(self) -> None:
        """Release the snapshots that another program was reading when `release_snapshots` was called."""
        if self.base in _has_postponed:
            _has_postponed.remove(self.base)
            async with Rollback() as undo, _delete_locks[self.base]:  # A deletion moves snapshots to a clone.
                undo.add("try again later", _has_postponed.add, self.base)
                entries = await self._undeferred_snapshots()
                await self.release_snapshots(entry.name for entry in entries if _POSTPONED in entry.values)

    async def clone(self, source: str, target: str) -> None:
        """Clone the current state of a dataset. This is instant and uses no space."""
        async with self.temporary_snapshots(source) as [snapshot]:
            quota = (await quotas.read(snapshot)).for_copy()
            await self.clone_snapshot(snapshot, target, quota.assignment)

    async def duplicate(self, source: str, target: str, *, rebase: bool = False) -> None:
        """Create a copy that is independent of a dataset, with `zfs send` and `zfs receive`.

        With `rebase`, the copy is a clone of the image that the dataset descends from, if there is one.
        """
        base = await self._image_snapshot(source) if rebase else ""
        async with self.temporary_snapshots(source) as [snapshot]:
            read, write = os.pipe()
            name = f"copy {self.path(source)}"
            async with running("zfs", "receive", "-u", *MARKED, self.path(target), name=name, stdin=read):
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

    async def origins(self, names: Collection[str]) -> dict[str, Origin]:
        """Return the origin of each of some datasets by relative name, leaving out those that are not clones."""
        if not names:
            return {}
        listing = await zfs("list", "-H", "-o", "name,origin", *map(self.path, names))
        clones = {path.removeprefix(f"{self.base}/"): origin for path, origin in listing if origin != NONE}
        if not clones:
            return {}
        listing = await zfs("list", "-Hp", "-t", "snapshot", "-o", "name,guid,createtxg", *set(clones.values()))
        found = {snapshot: Origin(snapshot, int(guid), int(created)) for snapshot, guid, created in listing}
        return {name: found[origin] for name, origin in clones.items()}

    async def _image_snapshot(self, name: str) -> str:
        """Return the snapshot of an image volume from which a dataset was cloned, directly or not, or ""."""
        origin = self.path(name)
        while origin != NONE and not quotas.IMAGE.fullmatch(origin):
            [origin] = await get(origin.partition("@")[0], "origin")
        return "" if origin == NONE else origin

    async def release_stale_snapshots(self) -> None:
        """Release the temporary and postponed snapshots of a previous daemon process. The pool must be idle."""
        entries = await self._undeferred_snapshots()
        left = [
            entry.name for entry in entries if _TEMPORARY_SNAPSHOT.fullmatch(entry.name) or _POSTPONED in entry.values
        ]
        try:
            await self.release_snapshots(left)
        except DriverError as error:
            logger.warning(
                "failed to delete a snapshot left by a previous daemon process", dataset=self.base, error=str(error)
            )

    async def check_delete(self, names: Collection[str]) -> None:
        """Raise `DriverError` if others still need one of some datasets. Missing datasets are ignored."""
        own = await self._own()
        if paths := [path for path in map(self.path, names) if path in own]:
            entries = await inventory(paths, _WITH_SNAPSHOTS, "userrefs", "clones", depth=1)
            _refuse(paths[-1], _children(entries, paths) + _claims(entries, own))

    async def delete(self, name: str) -> None:
        """Delete a dataset if it exists and is ours. Its clones keep their data, and their usage and quota.

        Raises:
            DriverError: It has child datasets.
        """
        async with _delete_locks[self.base]:
            await self._collect(await self._delete(self.path(name)))

    async def collect(self, *prefixes: str) -> None:
        """Free what nobody needs any more of the `RETIRED` or `SET_ASIDE` datasets."""
        async with _delete_locks[self.base]:
            for name in await self.all():
                if has_prefix(name, *prefixes):
                    await self._collect(self.path(name))

    async def _collect(self, path: str) -> None:
        """Free what nobody needs of a dataset and its origins, if they are deleted already. Failures are logged."""
        try:
            while has_prefix(path, RETIRED, SET_ASIDE):
                path = await self._delete(path)
        except DriverError as error:
            logger.warning("failed to free the space of a deleted volume", dataset=path, error=str(error))

    async def _delete(self, path: str) -> str:
        """Destroy, retire or set aside a dataset, and return the dataset to pass to `_collect`."""
        own = await self._own("origin", "quota")
        if path not in own:
            return NONE
        entries = await inventory([path], _WITH_SNAPSHOTS, "userrefs", "clones", "createtxg", depth=1)
        _refuse(path, _children(entries, [path]))
        if claims := _claims(entries, own):
            return await self._set_aside(path, ", ".join(claims))
        if cloned := [entry for entry in entries if entry.clones]:
            # Promoting a clone of the newest snapshot also moves all older snapshots.
            newest = max(cloned, key=lambda entry: int(entry.values["createtxg"]))
            heirs = [clone for clone in newest.clones if own[clone].values["quota"] == "0"]
            obstacle = await _promote(heirs[0]) if heirs else _NO_SPACE
            if obstacle == _NO_SPACE:
                return await self._retire(path, newest.name)
            if obstacle:
                return await self._set_aside(path, f"snapshots that {heirs[0]} cannot take over")
        if not await destroy_with_snapshots(path):
            return await self._set_aside(path, "a snapshot that is being sent, or is mounted")
        return dataset_of(own[path].values.get("origin", NONE))

    async def _retire(self, path: str, newest: str) -> str:
        """Hide a dataset and return its new name. If it is hidden, free all that is newer than snapshot `newest`."""
        if has_prefix(path, RETIRED):
            await _remove_limits(path)
            await roll_back("-r", newest)
            return NONE
        return await self._hide(path, RETIRED, newest)

    async def _set_aside(self, path: str, reason: str) -> str:
        """Hide a dataset with all its snapshots, unless that has been done. Nothing is left for `_collect`."""
        if not has_prefix(path, SET_ASIDE):
            hidden = await self._hide(path, SET_ASIDE, path)
            logger.warning("keeping the data of a deleted volume", dataset=path, kept_as=hidden, because_of=reason)
            await _remove_limits(hidden)
        return NONE

    async def _hide(self, path: str, prefix: str, files: str) -> str:
        """Rename a dataset to a new name with a prefix, and return that. `files` is the dataset or its snapshot."""
        if quotas.IMAGE.fullmatch(path):  # Its new name will not show that it is an image.
            await zfs("set", (await quotas.read(files)).assignment, path)
        # A full pool refuses to move a dataset to another parent. Only LXD's own parents are left, to be destroyed.
        parent = path.rpartition("/")[0] if self.kind_of(path) else self.path("images")
        hidden = f"{parent}/{prefix}{uuid.uuid4()}"
        await zfs("rename", path, hidden)
        return hidden

    async def cloned_snapshots(self, path: str) -> list[tuple[str, list[str]]]:
        """Return each ZFS snapshot of a dataset that has clones, with those, newest first. All names are full."""
        listing = await zfs("list", "-H", "-d", "1", "-t", "snapshot", "-S", "createtxg", "-o", "name,clones", path)
        return [(name, clones.split(",")) for name, clones in listing if clones not in ("", NONE)]

    async def promote(self, name: str, is_donor: Callable[[str], bool]) -> None:
        """Charge a clone for the data of its origins, as far back as `is_donor` accepts their full dataset names."""
        async with _delete_locks[self.base]:
            while is_donor(dataset_of((await get(self.path(name), "origin"))[0])):
                if await _promote(self.path(name)):  # An obstacle, which affects only who is charged.
                    break

    async def foreign_objects(self, *paths: str) -> list[str]:
        """Describe the snapshots, bookmarks, holds, clones and children that others have added to some datasets."""
        entries = await inventory(paths, "all", "userrefs", "clones")
        return [entry.name for entry in entries if not entry.is_own] + _claims(entries, await self._own())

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

    async def require_no_foreign(self) -> None:
        """Raise `DriverError` if destroying `base` as a whole would affect the datasets, holds or clones of others."""
        entries = await inventory([self.base], _WITH_SNAPSHOTS, "userrefs", "clones")
        own = {self.base, *map(self.path, KINDS), *(entry.name for entry in entries if entry.is_own)}
        _refuse(self.base, _claims(entries, own))
        if others := [entry.name for entry in entries if "@" not in entry.name and entry.name not in own]:
            raise DriverError(
                f"Deleting {self.base} would also destroy {', '.join(others)}, which is not one of its volumes. "
                "Move it away first"
            )

    async def delete_all(self) -> None:
        """Delete this driver's datasets, and the parent dataset of each volume type unless others have added to it.

        Raises:
            DriverError: Others still need one of the datasets. Nothing has been deleted, unless they are only
                reading a snapshot, which does not show in advance.
        """
        names = await self.all()
        await self.check_delete(names)
        for name in names:
            await self.delete(name)
        if kept := await self.all():
            raise DriverError(
                f"Cannot delete {self.path(kept[0])}: another program is sending one of its snapshots, or has mounted "
                "it. Try again when that program has finished"
            )
        for name in await self.children():
            if name in KINDS and await is_empty(self.path(name)):
                await destroy(self.path(name))

    def kind_of(self, path: str) -> Kind | None:
        """Return the volume type of the dataset or snapshot with the full name `path`, or None if it has none.

        A hidden dataset counts as an image, because it is only an origin now.
        """
        directory, _, name = path.removeprefix(f"{self.base}/").partition("/")
        kind = KINDS.get(directory) if path.startswith(f"{self.base}/") and name else None
        return Kind.IMAGE if kind and has_prefix(path, RETIRED, SET_ASIDE) else kind

    async def rename(self, name: str, new: str) -> None:
        """Rename a dataset within the pool."""
        await zfs("rename", self.path(name), self.path(new))

    async def set_record_size(self, name: str, size: int) -> None:
        """Set the record size in bytes for the new files of a dataset, or inherit it if `size` is 0."""
        await zfs(*(("set", f"recordsize={size}") if size else ("inherit", "recordsize")), self.path(name))

    async def descriptions(self) -> dict[str, str]:
        """Return the encoded description of each dataset by relative name, or "" if it has none."""
        own = await self._own(DESCRIPTION)
        return {path.removeprefix(f"{self.base}/"): entry.values.get(DESCRIPTION, "") for path, entry in own.items()}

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


def has_prefix(path: str, *prefixes: str) -> bool:
    """Return whether the last part of a dataset's name starts with one of some prefixes."""
    return path.rpartition("/")[2].startswith(prefixes)


def _children(entries: Iterable[ZfsObject], parents: Collection[str]) -> list[str]:
    """Describe the child datasets in the inventory of some datasets."""
    return [f"the child dataset {entry.name}" for entry in entries if dataset_of(entry.name) not in parents]


def _claims(entries: Iterable[ZfsObject], own: Collection[str]) -> list[str]:
    """Describe the holds on the snapshots in an inventory, and their clones other than the datasets `own`."""
    found = []
    for entry in entries:
        if entry.is_held:
            found.append(f"the hold on {entry.name}")
        found += [f"the clone {clone}" for clone in entry.clones if clone not in own]
    return found


def _refuse(path: str, obstacles: Collection[str]) -> None:
    """Raise `DriverError` if anything prevents the deletion of a dataset."""
    if obstacles:
        raise DriverError(
            f'Cannot delete {path} because of {", ".join(obstacles)}. First run "zfs release" for a hold, '
            '"zfs promote" for a clone, or "zfs rename" for a child dataset'
        )


async def _promote(path: str) -> str:
    """Let a clone take over the snapshots of its origin. Return "", or the obstacle that `_CANNOT_PROMOTE` finds."""
    try:
        await zfs("promote", path)
    except DriverError as error:
        if obstacle := _CANNOT_PROMOTE.search(str(error)):
            return obstacle[0]
        raise
    return ""


async def _remove_limits(path: str) -> None:
    """Remove the quotas and reservations of a deleted dataset."""
    quota = quotas.Quota(image=(await quotas.read(path)).image)
    await zfs("set", quota.assignment, *(f"{name}=none" for name in quotas.SPACE_PROPERTIES), path)


async def _settings(path: str) -> dict[str, str]:
    """Return the properties that are set on a dataset itself. Values with line breaks or tabs are incomplete."""
    listing = await zfs("get", "-Hp", "-s", "local,received", "-o", "name,property,value", "all", path)
    return {row[1]: row[-1] for row in listing if row[0] == path and len(row) > 1}
