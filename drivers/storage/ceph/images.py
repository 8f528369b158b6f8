"""RBD images, the disks in an OSD pool, by the words of `rbd`.

Owns that a clone outlives what it was made of. Ceph keeps a clone bound to its origin: an image that was removed and
has clones is a zombie, which goes with the last of them."""

import json
import re
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from lxdnode.drivers.command import patiently
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.ceph.access import LIMIT, NO_IMAGE, SILENT, Access

_ZOMBIE = "zombie_"
_PLAIN = ("--image-feature", "layering")
"""Images that every kernel can map. The exclusive lock of Ceph's own is of no use here: it passes to whoever writes, or
keeps everybody from taking a snapshot."""
_BUSY = re.compile(r"still has watchers")
_HAS_CLONES, _HAS_SNAPSHOTS = "linked clones", "must be deleted with 'rbd snap purge'"
_NO_POOL = "error opening pool"
_EXISTS = "(17) File exists"
_DEEPEST = 8
"""How many images may lie below one: the kernel takes 16, and a restore adds two."""


@dataclass(frozen=True)
class Images:
    """Those of an OSD pool, by name. Methods raise DriverError. `member`: who makes clones, among all."""

    access: Access
    member: str = ""

    async def names(self) -> list[str]:
        """All that there are, those of others included. DriverError without an OSD pool."""
        found: list[str] = await self.access.rbd_json("ls", self.access.pool)
        return found

    async def has_pool(self) -> bool:
        """Whether the OSD pool is there."""
        try:
            await self.names()
        except DriverError as error:
            if _NO_POOL in str(error):
                return False
            raise
        return True

    async def make(self, name: str, size: int) -> None:
        """Makes an empty one, which reads as zeros."""
        await self._give_name(name, "create", name, *_PLAIN, "--size", f"{size}B")

    async def clone(self, source: str, target: str) -> None:
        """Makes one with what another one has at this moment, and its settings. The snapshot below it goes with the
        last that needs it."""
        async with self.frozen(source) as snapshot:
            words = ("--rbd-default-clone-format=2", *_PLAIN, self.access.image(target))
            await self._give_name(target, "clone", snapshot, *words)

    @asynccontextmanager
    async def frozen(self, name: str) -> AsyncIterator[str]:
        """Has a snapshot of one during the block."""
        snapshot = f"{name}@{self.member}.{uuid.uuid4().hex}"
        await self._rbd("snap create", snapshot, "--no-progress")
        try:
            yield snapshot
        finally:
            with trio.CancelScope(shield=True):
                await self._rbd("snap rm", snapshot, "--no-progress")

    async def part(self, name: str, *, always: bool) -> None:
        """Gives one all that it shares with its origin, `always` or where too many images lie below it."""
        if always or await self._depth(name) > _DEEPEST:
            await self._rbd("flatten", name, "--no-progress", limit=None)

    async def _depth(self, name: str) -> int:
        depth = 0
        while name := await self._origin(name):
            depth += 1
        return depth

    async def _origin(self, name: str) -> str:
        """The image of which one was cloned, "" for none."""
        found = await self.access.rbd_json("info", self.access.image(name))
        return str(found.get("parent", {}).get("image", ""))

    async def delete(self, name: str) -> None:
        """Removes one; nothing when there is none. A name that is not listed may lead to another (`_give_name`)."""
        names = await self.names()
        if name not in names:
            return
        try:
            origins = [await self._origin(name)]
        except DriverError as error:
            if NO_IMAGE not in str(error):
                raise
            origins = names  # A tool was killed while it made or removed this one, which tells nothing any more.
        if await self._remove(name):
            for origin in origins:
                if origin.startswith(_ZOMBIE) and origin != name:
                    await self.delete(origin)
        elif not name.startswith(_ZOMBIE):
            await self.rename(name, f"{_ZOMBIE}{uuid.uuid4()}")

    async def _remove(self, name: str) -> bool:
        """False for one that stays, since it has clones. Waits for Ceph to miss a killed tool that had it open."""
        try:
            await patiently(lambda: self._rbd("rm", name, "--no-progress", limit=None), _BUSY, SILENT)
        except DriverError as error:
            if _HAS_SNAPSHOTS in str(error):  # A daemon has died while it made a clone.
                await self._rbd("snap purge", name, "--no-progress")
                return await self._remove(name)
            if _HAS_CLONES in str(error):
                return False
            if name in await self.names():  # Else another clone's removal has taken this zombie along.
                raise
        return True

    async def tidy(self) -> None:
        """Removes what a daemon that died has left: snapshots of this member, which makes no clone now, and zombies
        without clones."""
        found = await self.access.survey()
        for one in found:
            if one.get("snapshot", "").startswith(f"{self.member}."):
                await self._rbd("snap rm", f"{one['image']}@{one['snapshot']}", "--no-progress")
        origins = {one["parent"]["image"] for one in found if "parent" in one}
        for name in await self.names():
            if name.startswith(_ZOMBIE) and name not in origins:
                await self.delete(name)

    async def rename(self, name: str, new: str) -> None:
        """Gives one another name."""
        await self._give_name(new, "rename", name, self.access.image(new))

    async def _give_name(self, name: str, *words: str) -> None:
        """As `_rbd`, for what gives an image a name. After an `rbd rename` that was killed both of its names lead to
        the image, and one is listed. The other one is taken from it here."""
        try:
            await self._rbd(*words)
        except DriverError as error:
            if _EXISTS not in str(error) or name in await self.names():
                raise
            await self.access.remove_object(f"rbd_id.{name}")
            await self._rbd(*words)

    async def size(self, name: str) -> int:
        """Bytes of one, used or not."""
        return int((await self.access.rbd_json("info", self.access.image(name)))["size"])

    async def resize(self, name: str, size: int) -> None:
        """Gives one another size, whatever is in it."""
        await self._rbd("resize", name, "--allow-shrink", "--no-progress", "--size", f"{size}B", limit=None)

    async def settings(self, name: str) -> dict[str, str]:
        """What `set` has noted."""
        found: dict[str, str] = json.loads(await self._rbd("image-meta list", name, "--format", "json") or "{}")
        return found

    async def set(self, name: str, key: str, value: str) -> None:
        """Notes a setting of one; "" removes it."""
        if value:
            await self._rbd("image-meta set", name, key, value)
        elif key in await self.settings(name):
            await self._rbd("image-meta remove", name, key)

    async def _rbd(self, command: str, name: str, *words: str, limit: float | None = LIMIT) -> str:
        return await self.access.rbd(*command.split(), self.access.image(name), *words, limit=limit)
