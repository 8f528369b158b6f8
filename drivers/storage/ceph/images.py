"""Create, clone, rename and delete RBD images in an OSD pool.

A Ceph clone depends on its parent. A deleted image that still has clones is therefore renamed to a "zombie", which is
deleted with its last clone.

Other programs can use the same OSD pool, so only marked images are deleted. The mark is a metadata key with the image's
own ID, because clones and copies inherit the metadata but get another ID. `rbd` cannot mark an image as it creates it,
so a new image is a "draft" with a unique name until it is marked. RBD snapshots have no metadata, and are recognized by
their prefix.

With `ceph.osd.force_reuse`, several storage pools share an OSD pool, and each sees the volumes of the others as
orphans. The mark therefore also says which storage pool has made it.
"""

import json
import re
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import structlog
import trio

from lxdnode.drivers.command import retry_while_busy
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Volume
from lxdnode.drivers.storage.ceph.cli import CLIENT_TIMEOUT, COMMAND_TIMEOUT, NO_IMAGE, CephCli

logger = structlog.get_logger(__name__)
FILESYSTEM, MOUNT_OPTIONS, DESCRIPTION = "block.filesystem", "block.mount_options", "lxd-node:description"
"""Metadata keys of the RBD images of volumes."""
_MARK = "lxd-node:image-id"
ZOMBIE, DRAFT = "zombie_", "lxd-node-draft_"
"""Name prefixes of deleted images that are still needed, and of new images that are not marked yet."""
_OWN_SNAPSHOT = "lxd-node."
_RETIRED_SNAPSHOT = f"{_OWN_SNAPSHOT}retired."
"""Prefix of the snapshots that were taken over from LXD. Ceph does not delete them with their last clone."""
_BUSY = re.compile(r"still has watchers")
_HAS_CLONES, _HAS_SNAPSHOTS = "linked clones", "must be deleted with 'rbd snap purge'"
_HAS_PROTECTED_CLONES = "(16) Device or resource busy"
_NO_POOL = "error opening pool"
_EXISTS = "(17) File exists"
_MAX_CLONE_DEPTH = 8
"""Maximum length of a clone's parent chain. The kernel allows 16, and a restore adds two."""


def name_of(volume: Volume) -> str:
    """Return the name of a volume's RBD image. That of an image volume also gets its member's suffix."""
    return f"{volume.kind}_{quote(volume.name, safe='')}"


@dataclass(frozen=True)
class RbdImages:
    """The RBD images of one OSD pool. Methods raise `DriverError` on failure.

    Attributes:
        member: ID of this member, which is in the names of its drafts and temporary snapshots.
        features: RBD features of new images besides `layering`, which every kernel can map. Ceph's exclusive lock is of
            no use here: it either passes to any writer or prevents snapshots.
        data_pool: The OSD pool for the data of new images, or "" for the same pool.
        reuse_id: The ID of a storage pool that reuses the OSD pool, or "" for the storage pool that has claimed it.
    """

    access: CephCli
    member: str = ""
    features: tuple[str, ...] = ()
    data_pool: str = ""
    reuse_id: str = ""

    @property
    def _creation_options(self) -> tuple[str, ...]:
        features = ",".join(dict.fromkeys(("layering", *self.features)))
        return ("--image-feature", features, *(("--data-pool", self.data_pool) if self.data_pool else ()))

    async def names(self) -> list[str]:
        """Return the names of all RBD images in the OSD pool, including foreign ones."""
        image_names: list[str] = await self.access.rbd_json("ls", self.access.pool)
        return image_names

    async def complete_names(self) -> list[str]:
        """Return the names of the RBD images, except those that a killed command has left incomplete."""
        return [entry["image"] for entry in await self.access.list_with_parents() if "snapshot" not in entry]

    async def has_pool(self) -> bool:
        """Return whether the OSD pool exists."""
        try:
            await self.names()
        except DriverError as error:
            if _NO_POOL in str(error):
                return False
            raise
        return True

    async def create(self, name: str, size: int) -> None:
        """Create an empty RBD image, which reads as zeros."""
        async with self._drafting(name) as draft:
            await self._rbd("create", draft, *self._creation_options, "--size", f"{size}B")

    @asynccontextmanager
    async def _drafting(self, name: str) -> AsyncIterator[str]:
        """Yield the name under which the `async with` block creates an image. It is then marked and renamed."""
        draft = f"{DRAFT}{self.member}_{uuid.uuid4().hex}"
        async with Rollback() as undo:
            undo.add(f"remove {self.access.image(draft)}", self.delete, draft)
            yield draft
            await self.mark(draft)
            await self.rename(draft, name)

    async def mark(self, name: str) -> None:
        """Mark an RBD image as created or adopted by this storage pool."""
        image_id = (await self.info(name))["id"]
        await self.set_metadata(name, _MARK, f"{image_id}:{self.reuse_id}")

    async def is_marked(self, name: str) -> bool:
        """Return whether any storage pool has created or adopted an RBD image."""
        return await self._marked_by(name, await self.info(name)) is not None

    async def _marked_by(self, name: str, info: Mapping[str, Any]) -> str | None:
        """Return the `reuse_id` of the storage pool that has marked an RBD image, or None if the image has no mark."""
        image_id, _, reuse_id = (await self.metadata(name)).get(_MARK, "").partition(":")
        return reuse_id if image_id == info.get("id") else None

    async def _is_own(self, name: str, info: Mapping[str, Any]) -> bool:
        if name.startswith(DRAFT):
            return True
        owner = await self._marked_by(name, info)
        # The owner of a zombie has already deleted it, and may be gone by the time that its last clone is.
        return owner == self.reuse_id or (owner is not None and name.startswith(ZOMBIE))

    async def info(self, name: str) -> dict[str, Any]:
        """Return what `rbd info` reports about an image or IMAGE@SNAPSHOT."""
        return dict(await self.access.rbd_json("info", self.access.image(name)))

    async def clone(self, source: str, target: str) -> None:
        """Clone an RBD image with its metadata. The underlying snapshot is deleted with its last clone."""
        snapshot = f"{source}@{_OWN_SNAPSHOT}{self.member}.{uuid.uuid4().hex}"
        await self._rbd("snap create", snapshot, "--no-progress")
        try:
            await self._clone_snapshot(snapshot, target)
        finally:
            with trio.CancelScope(shield=True):
                await self._rbd("snap rm", snapshot, "--no-progress")

    async def _clone_snapshot(self, snapshot: str, target: str) -> None:
        async with self._drafting(target) as draft:
            options = ("--rbd-default-clone-format=2", *self._creation_options)
            await self._rbd("clone", snapshot, *options, self.access.image(draft))

    async def snapshots(self, name: str) -> list[dict[str, Any]]:
        """Return the RBD snapshots of an image, oldest first, each with `name` and `timestamp`."""
        return list(await self.access.rbd_json("snap", "ls", self.access.image(name)))

    async def snapshot_to_clone(self, snapshot: str, target: str, metadata: Mapping[str, str]) -> None:
        """Replace the RBD snapshot IMAGE@NAME by a clone with additional metadata. This can be repeated."""
        image, _, name = snapshot.partition("@")
        parent = (await self.info(target)).get("parent", {}) if target in await self.names() else {}
        if (parent.get("image"), parent.get("snapshot")) != (image, name):
            await self._clone_snapshot(snapshot, target)
        for key, value in metadata.items():
            await self.set_metadata(target, key, value)
        if not await self._remove_snapshot(snapshot):
            await self.retire_snapshot(snapshot)

    async def retire_snapshot(self, snapshot: str) -> None:
        """Adopt the RBD snapshot IMAGE@NAME, so that it is deleted once it has no clones."""
        retired = f"{snapshot.partition('@')[0]}@{_RETIRED_SNAPSHOT}{uuid.uuid4().hex}"
        await self._rbd("snap rename", snapshot, self.access.image(retired))

    async def _remove_snapshot(self, snapshot: str) -> bool:
        """Delete an RBD snapshot, and return False if it must stay because it is protected and has clones."""
        if (await self.info(snapshot))["protected"] == "true":
            try:
                await self._rbd("snap unprotect", snapshot)
            except DriverError as error:
                if _HAS_PROTECTED_CLONES in str(error):
                    return False
                raise
        await self._rbd("snap rm", snapshot, "--no-progress")
        return True

    async def flatten_if_needed(self, name: str, *, always: bool) -> None:
        """Flatten an RBD image that is a clone, if `always` is set or its parent chain is too long."""
        if await self._depth(name) > (0 if always else _MAX_CLONE_DEPTH):
            await self._rbd("flatten", name, "--no-progress", limit=None)

    async def _depth(self, name: str) -> int:
        depth = 0
        while name := self.origin(await self.info(name)):
            depth += 1
        return depth

    def origin(self, info: Mapping[str, Any]) -> str:
        """Return the name of the parent in an RBD image's `info`, or "" if it has none in this OSD pool."""
        parent = info.get("parent", {})
        is_here = parent.get("pool") == self.access.pool and not (parent.get("pool_namespace") or parent.get("trash"))
        return str(parent["image"]) if is_here else ""

    async def delete(self, name: str) -> None:
        """Like `delete_if_own`, but raise `DriverError` for a foreign image."""
        if not await self.delete_if_own(name):
            raise DriverError(f"Cannot delete the volume: {self._describe_foreign(name)}")

    async def deletion_obstacle(self, name: str) -> str:
        """Return why an RBD image must not be deleted or replaced, with the remedy, or "" if it may be or is gone."""
        try:
            if not await self._is_own(name, await self.info(name)):
                return self._describe_foreign(name)
            foreign = await self._foreign_snapshots(name)
        except DriverError as error:
            if NO_IMAGE in str(error):
                return ""
            raise
        if not foreign:
            return ""
        return (
            f"the RBD image {self.access.image(name)} has snapshots that lxd-node did not create "
            f'({", ".join(foreign)}). Remove them with "rbd snap rm" first'
        )

    async def _foreign_snapshots(self, name: str) -> list[str]:
        """Return the names of an image's snapshots that others have made, except deleted ones that clones need."""
        return [
            snapshot["name"]
            for snapshot in await self.access.rbd_json("snap", "ls", "--all", self.access.image(name))
            if snapshot["namespace"]["type"] != "trash" and not snapshot["name"].startswith(_OWN_SNAPSHOT)
        ]

    def _describe_foreign(self, name: str) -> str:
        return (
            f"the RBD image {self.access.image(name)} was neither created nor adopted by this storage pool. "
            'If no other cluster or program needs it, remove it with "rbd rm"'
        )

    async def delete_if_own(self, name: str) -> bool:
        """Delete an RBD image if it exists. If it still has clones or foreign snapshots, it becomes a zombie.

        Only names that `rbd ls` lists are deleted, because an unlisted name may be a stale alias of another image.

        Returns:
            False if the image was left alone, because it is foreign.
        """
        names = await self.names()
        if name not in names:
            return True
        try:
            info = await self.info(name)
            if not await self._is_own(name, info):
                return False
            origins = [self.origin(info)]
        except DriverError as error:
            if NO_IMAGE not in str(error):
                raise
            origins = names  # `rbd` was killed while creating or deleting this image, so its parent is unknown.
        if await self._remove(name):
            for origin in origins:
                if origin.startswith(ZOMBIE) and origin != name:
                    await self.delete_if_own(origin)
        elif not name.startswith(ZOMBIE):
            await self.rename(name, f"{ZOMBIE}{uuid.uuid4()}")
        return True

    async def _remove(self, name: str) -> bool:
        """Run `rbd rm`, and return False if the image must stay because it has clones or foreign snapshots.

        Retries until Ceph drops the watch of a killed command that had the image open.
        """
        try:
            await retry_while_busy(lambda: self._rbd("rm", name, "--no-progress", limit=None), _BUSY, CLIENT_TIMEOUT)
        except DriverError as error:
            if _HAS_SNAPSHOTS in str(error):
                if foreign := await self._foreign_snapshots(name):
                    logger.warning("keeping a deleted RBD image for its snapshots", image=name, snapshots=foreign)
                    return False
                # A daemon died while cloning it, or LXD has cloned it.
                removed = [
                    await self._remove_snapshot(f"{name}@{snapshot['name']}") for snapshot in await self.snapshots(name)
                ]
                return all(removed) and await self._remove(name)
            if _HAS_CLONES in str(error):
                return False
            if name in await self.names():  # Otherwise deleting another clone has already removed this zombie.
                raise
        return True

    async def delete_stale(self) -> None:
        """Delete this member's leftover drafts and temporary RBD snapshots, and the zombies whose clones are all gone.

        No clone may be in progress.
        """
        listing = await self.access.list_with_parents()
        parents = {(entry["parent"]["image"], entry["parent"]["snapshot"]) for entry in listing if "parent" in entry}
        for image, snapshot in ((entry["image"], entry["snapshot"]) for entry in listing if "snapshot" in entry):
            is_unused = snapshot.startswith(_RETIRED_SNAPSHOT) and (image, snapshot) not in parents
            if is_unused or snapshot.startswith(f"{_OWN_SNAPSHOT}{self.member}."):
                await self._remove_snapshot(f"{image}@{snapshot}")
        origins = {image for image, _snapshot in parents}
        for name in await self.names():
            if name.startswith(f"{DRAFT}{self.member}_") or (name.startswith(ZOMBIE) and name not in origins):
                await self.delete_if_own(name)

    async def rename(self, name: str, new: str) -> None:
        """Rename an RBD image, removing a stale alias with the new name if necessary.

        After a killed `rbd rename`, both names refer to the image but only one is listed.
        """
        try:
            await self._rbd("rename", name, self.access.image(new))
        except DriverError as error:
            if _EXISTS not in str(error) or new in await self.names():
                raise
            await self.access.rados("rm", f"rbd_id.{new}")
            await self._rbd("rename", name, self.access.image(new))

    async def size(self, name: str) -> int:
        """Return the provisioned size of an RBD image in bytes."""
        return int((await self.info(name))["size"])

    async def usage(self, name: str) -> int:
        """Return the bytes that an RBD image has allocated, without its parent's. This reads all its objects' sizes."""
        images = (await self.access.rbd_json("du", self.access.image(name)))["images"]
        return sum(int(image["used_size"]) for image in images)

    async def resize(self, name: str, size: int) -> None:
        """Resize an RBD image without regard to its contents."""
        await self._rbd("resize", name, "--allow-shrink", "--no-progress", "--size", f"{size}B", limit=None)

    async def metadata(self, name: str) -> dict[str, str]:
        """Return the metadata keys and values of an RBD image."""
        values: dict[str, str] = json.loads(await self._rbd("image-meta list", name, "--format", "json") or "{}")
        return values

    async def set_metadata(self, name: str, key: str, value: str) -> None:
        """Set a metadata key of an RBD image, or remove it if the value is empty."""
        if value:
            await self._rbd("image-meta set", name, key, value)
        elif key in await self.metadata(name):
            await self._rbd("image-meta remove", name, key)

    async def _rbd(self, command: str, name: str, *args: str, limit: float | None = COMMAND_TIMEOUT) -> str:
        return await self.access.rbd(*command.split(), self.access.image(name), *args, limit=limit)
