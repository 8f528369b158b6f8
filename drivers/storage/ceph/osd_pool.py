"""Create, claim and release the OSD pool behind a Ceph storage pool.

As in LXD, ownership is recorded in an empty marker image. Foreign data is never deleted.
"""

import json
import re
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

import structlog

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.ceph.images import DRAFT, ZOMBIE, RbdImages

logger = structlog.get_logger(__name__)

PRISTINE = "volatile.pool.pristine"
"""Pool key that records whether the OSD pool was created for the storage pool and is deleted with it."""
RECOVERY_ID = "volatile.pool.recovery_id"
"""Pool key, and metadata key of the marker image, that identifies the storage pool which last recovered an OSD pool."""
REUSE_ID = "volatile.pool.reuse_id"
"""Pool key that identifies a storage pool which uses an OSD pool that another storage pool has claimed."""
_CREATED_BY, _ADOPTED_BY = "lxd-node:made", "lxd-node:found"
"""Metadata keys of the marker image that name the owner that created or adopted the OSD pool."""
_DATA_PREFIXES = tuple(f"{kind}_" for kind in Kind if kind is not Kind.IMAGE)
"""Name prefixes of RBD images that hold irreplaceable data."""
_DISPOSABLE_PREFIXES = (f"{Kind.IMAGE}_", ZOMBIE, DRAFT)
_BOOKKEEPING = re.compile(r"rbd_(children|directory|info|namespace|trash|id\..+|data\.\w+\.\w+)")
"""Matches the RADOS objects that can outlast all RBD images. Ceph lists deleted data until it has trimmed the
snapshots. The data of an image in another OSD pool has one more part in its name, and a live image has a header.
"""
_FOREIGN = (
    'CEPH OSD storage pool "{0.pool}" in cluster "{0.cluster}" seems to be in use by another LXD instance. '
    'Set "ceph.osd.force_reuse=true" to force LXD to reuse the pool, or "source.recover=true" to take over its '
    "volumes"
)


@dataclass(frozen=True)
class OsdPool:
    """The OSD pool of a Ceph storage pool. Methods raise `DriverError` on failure.

    Attributes:
        data_pool: The OSD pool for the data of volumes, or "". As in LXD, a new marker image uses it too.
    """

    access: CephCli
    data_pool: str = ""

    @property
    def _images(self) -> RbdImages:
        return RbdImages(self.access, data_pool=self.data_pool)

    @property
    def _marker_image(self) -> str:
        return f"lxd_{self.access.pool}"

    async def claim(self, pg_num: str, owner: str, *, force_reuse: bool) -> dict[str, str]:
        """Create or adopt the OSD pool, and return the configuration keys that describe it.

        A pool that `owner` has already marked is accepted, since an earlier attempt may have had an unknown outcome.

        Args:
            pg_num: Number of placement groups for a new pool.
            force_reuse: Also adopt a pool that another owner has marked.
        """
        images = self._images
        is_new = not await images.has_pool()
        async with Rollback() as undo:
            if is_new:
                undo.add(f"remove the OSD pool {self.access.pool}", self._delete)
                await self.access.ceph("osd", "pool", "create", self.access.pool, pg_num)
                await self.access.rbd("pool", "init", self.access.pool)
            else:
                pg_num = await self._pg_num()
            if self._marker_image not in await images.names():
                await images.create(self._marker_image, 0)
                await images.set_metadata(self._marker_image, _CREATED_BY if is_new else _ADOPTED_BY, owner)
            elif owner in (marker := await images.metadata(self._marker_image)).values():
                is_new = marker.get(_CREATED_BY) == owner
            elif force_reuse:
                return {"ceph.osd.pg_num": pg_num, PRISTINE: "false", REUSE_ID: str(uuid.uuid4())}
            else:
                raise DriverError(_FOREIGN.format(self.access))
        return {"ceph.osd.pg_num": pg_num, PRISTINE: str(is_new).lower()}

    async def _pg_num(self) -> str:
        return (await self.access.ceph("osd", "pool", "get", self.access.pool, "pg_num")).split()[-1]

    async def take_over(self) -> dict[str, str]:
        """Claim an existing OSD pool, whoever has claimed it before, and return the keys that describe it."""
        images = self._images
        id = str(uuid.uuid4())
        if self._marker_image not in await images.names():
            await images.create(self._marker_image, 0)
        await images.mark(self._marker_image)
        await images.set_metadata(self._marker_image, RECOVERY_ID, id)
        for key in (_CREATED_BY, _ADOPTED_BY):
            await images.set_metadata(self._marker_image, key, "")
        return {"ceph.osd.pg_num": await self._pg_num(), PRISTINE: "false", RECOVERY_ID: id}

    async def is_taken_over(self, config: Mapping[str, str]) -> bool:
        """Return whether another storage pool has recovered the OSD pool since the one with `config` claimed it."""
        images = self._images
        if self._marker_image not in await images.names():
            return False
        marker = await images.metadata(self._marker_image)  # Even if it is not needed: this shows a full OSD pool.
        is_recovered = marker.get(RECOVERY_ID) not in (None, config.get(RECOVERY_ID))
        return is_recovered and not is_true(config.get("ceph.osd.force_reuse"))

    async def release(self, config: Mapping[str, str]) -> None:
        """Delete the marker image, and the OSD pool if it was created for this storage pool and has no other user.

        The marker is kept if it may be another server's. Nothing is deleted while volumes remain, because another
        cluster may be using them. A storage pool that reuses the OSD pool deletes only its image volumes.
        """
        images = self._images
        if not await images.has_pool() or await self.is_taken_over(config):
            return
        names = await images.names()
        if reuse_id := config.get(REUSE_ID):  # No other storage pool can delete the images that this one has unpacked.
            for name in names:
                if name.startswith(f"{Kind.IMAGE}_"):
                    await replace(images, reuse_id=reuse_id).delete_if_own(name)
            return
        if left := [name for name in names if name.startswith(_DATA_PREFIXES)]:
            logger.warning("not deleting an OSD pool that still contains volumes", pool=self.access.pool, images=left)
            return
        if not is_true(config.get(PRISTINE)):
            if not is_true(config.get("ceph.osd.force_reuse")):
                await images.delete_if_own(self._marker_image)
            return
        for name in names:
            if name.startswith(_DISPOSABLE_PREFIXES) or name == self._marker_image:
                await images.delete_if_own(name)
        if use := await self._other_use():
            logger.warning("not deleting an OSD pool that is still in use", pool=self.access.pool, use=use)
        else:
            await self._delete()

    async def _other_use(self) -> str:
        """Describe what else uses the OSD pool once this driver's images are gone, or return ""."""
        if names := await self._images.names():
            return f"the RBD image {names[0]}"
        for entry in json.loads(await self.access.rados("ls", "--all", "--format", "json")):
            if entry["namespace"]:
                return f"the namespace {entry['namespace']}"
            if not _BOOKKEEPING.fullmatch(entry["name"]):
                return f"the RADOS object {entry['name']}"
        # A data pool has no objects until a volume is written to.
        for pool in json.loads(await self.access.ceph("osd", "pool", "ls", "--format", "json")):
            other = OsdPool(replace(self.access, pool=pool))
            with suppress(DriverError):  # It has no marker image, or this Ceph user may not read it.
                if (await other._images.info(other._marker_image)).get("data_pool") == self.access.pool:
                    return f"the OSD pool {pool}, as its data pool"
        return ""

    async def _delete(self) -> None:
        name = self.access.pool
        await self.access.ceph("osd", "pool", "delete", name, name, "--yes-i-really-really-mean-it")
