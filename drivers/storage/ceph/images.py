"""Create, clone, rename and delete RBD images in an OSD pool.

A Ceph clone depends on its parent. A deleted image that still has clones is therefore renamed to a "zombie", which is
deleted with its last clone. A pool that was taken over from LXD also has protected snapshots, which Ceph does not
delete with their last clone. Their names start with "zombie_" too.
"""

import json
import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import trio

from lxdnode.drivers.command import retry_while_busy
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Volume
from lxdnode.drivers.storage.ceph.cli import CLIENT_TIMEOUT, COMMAND_TIMEOUT, NO_IMAGE, CephCli

FILESYSTEM, MOUNT_OPTIONS, DESCRIPTION = "block.filesystem", "block.mount_options", "lxd-node:description"
"""Metadata keys of the RBD images of volumes."""
_ZOMBIE = "zombie_"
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
        member: ID of this member, which prefixes the names of its temporary snapshots.
        features: RBD features of new images besides `layering`, which every kernel can map. Ceph's exclusive lock is of
            no use here: it either passes to any writer or prevents snapshots.
        data_pool: The OSD pool for the data of new images, or "" for the same pool.
    """

    access: CephCli
    member: str = ""
    features: tuple[str, ...] = ()
    data_pool: str = ""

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
        await self._claim_name(name, "create", name, *self._creation_options, "--size", f"{size}B")

    async def clone(self, source: str, target: str) -> None:
        """Clone an RBD image with its metadata. The underlying snapshot is deleted with its last clone."""
        snapshot = f"{source}@{self.member}.{uuid.uuid4().hex}"
        await self._rbd("snap create", snapshot, "--no-progress")
        try:
            await self._clone_snapshot(snapshot, target)
        finally:
            with trio.CancelScope(shield=True):
                await self._rbd("snap rm", snapshot, "--no-progress")

    async def _clone_snapshot(self, snapshot: str, target: str) -> None:
        args = ("--rbd-default-clone-format=2", *self._creation_options, self.access.image(target))
        await self._claim_name(target, "clone", snapshot, *args)

    async def snapshots(self, name: str) -> list[dict[str, Any]]:
        """Return the RBD snapshots of an image, oldest first, each with `name` and `timestamp`."""
        return list(await self.access.rbd_json("snap", "ls", self.access.image(name)))

    async def snapshot_to_clone(self, snapshot: str, target: str, metadata: Mapping[str, str]) -> None:
        """Replace the RBD snapshot IMAGE@NAME by a clone with additional metadata. This can be repeated."""
        image, _, name = snapshot.partition("@")
        try:
            parent = (await self.access.rbd_json("info", self.access.image(target))).get("parent", {})
        except DriverError as error:
            if NO_IMAGE not in str(error):
                raise
            await self.delete(target)  # A killed command may have left it incomplete.
            parent = {}
        if (parent.get("image"), parent.get("snapshot")) != (image, name):
            await self._clone_snapshot(snapshot, target)
        for key, value in metadata.items():
            await self.set_metadata(target, key, value)
        if not await self._remove_snapshot(snapshot):
            await self._rbd("snap rename", snapshot, self.access.image(f"{image}@{_ZOMBIE}{uuid.uuid4()}"))

    async def _remove_snapshot(self, snapshot: str) -> bool:
        """Delete an RBD snapshot, and return False if it must stay because it is protected and has clones."""
        if (await self.access.rbd_json("info", self.access.image(snapshot)))["protected"] == "true":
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
        while name := await self._origin(name):
            depth += 1
        return depth

    async def _origin(self, name: str) -> str:
        """Return the name of an RBD image's parent, or "" if it is not a clone."""
        info = await self.access.rbd_json("info", self.access.image(name))
        return str(info.get("parent", {}).get("image", ""))

    async def delete(self, name: str) -> None:
        """Delete an RBD image if it exists. If it still has clones, it is renamed and deleted with the last.

        Only names that `rbd ls` lists are deleted, because an unlisted name may be a stale alias of another image.
        """
        names = await self.names()
        if name not in names:
            return
        try:
            origins = [await self._origin(name)]
        except DriverError as error:
            if NO_IMAGE not in str(error):
                raise
            origins = names  # `rbd` was killed while creating or deleting this image, so its parent is unknown.
        if await self._remove(name):
            for origin in origins:
                if origin.startswith(_ZOMBIE) and origin != name:
                    await self.delete(origin)
        elif not name.startswith(_ZOMBIE):
            await self.rename(name, f"{_ZOMBIE}{uuid.uuid4()}")

    async def _remove(self, name: str) -> bool:
        """Run `rbd rm`, and return False if the image must stay because it has clones.

        Retries until Ceph drops the watch of a killed command that had the image open.
        """
        try:
            await retry_while_busy(lambda: self._rbd("rm", name, "--no-progress", limit=None), _BUSY, CLIENT_TIMEOUT)
        except DriverError as error:
            if _HAS_SNAPSHOTS in str(error):  # A daemon died while cloning it, or LXD has cloned it.
                removed = [await self._remove_snapshot(f"{name}@{one['name']}") for one in await self.snapshots(name)]
                return all(removed) and await self._remove(name)
            if _HAS_CLONES in str(error):
                return False
            if name in await self.names():  # Otherwise deleting another clone has already removed this zombie.
                raise
        return True

    async def delete_stale(self) -> None:
        """Delete this member's leftover temporary RBD snapshots, and the zombies whose clones are all gone.

        No clone may be in progress.
        """
        listing = await self.access.list_with_parents()
        parents = {(entry["parent"]["image"], entry["parent"]["snapshot"]) for entry in listing if "parent" in entry}
        for image, snapshot in ((entry["image"], entry["snapshot"]) for entry in listing if "snapshot" in entry):
            is_unused = snapshot.startswith(_ZOMBIE) and (image, snapshot) not in parents
            if is_unused or snapshot.startswith(f"{self.member}."):
                await self._remove_snapshot(f"{image}@{snapshot}")
        origins = {image for image, _snapshot in parents}
        for name in await self.names():
            if name.startswith(_ZOMBIE) and name not in origins:
                await self.delete(name)

    async def rename(self, name: str, new: str) -> None:
        """Rename an RBD image."""
        await self._claim_name(new, "rename", name, self.access.image(new))

    async def _claim_name(self, name: str, *args: str) -> None:
        """Run an `rbd` command that assigns an image name, removing a stale alias of that name if necessary.

        After a killed `rbd rename`, both names refer to the image but only one is listed.
        """
        try:
            await self._rbd(*args)
        except DriverError as error:
            if _EXISTS not in str(error) or name in await self.names():
                raise
            await self.access.remove_object(f"rbd_id.{name}")
            await self._rbd(*args)

    async def size(self, name: str) -> int:
        """Return the provisioned size of an RBD image in bytes."""
        return int((await self.access.rbd_json("info", self.access.image(name)))["size"])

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
