"""Create, claim and release the OSD pool behind a Ceph storage pool.

As in LXD, ownership is recorded in an empty marker image. Foreign data is never deleted.
"""

import uuid
from collections.abc import Mapping
from dataclasses import dataclass

import structlog

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.ceph.images import RbdImages

logger = structlog.get_logger(__name__)

PRISTINE = "volatile.pool.pristine"
"""Pool key that records whether the OSD pool was created for the storage pool and is deleted with it."""
RECOVERY_ID = "volatile.pool.recovery_id"
"""Pool key, and metadata key of the marker image, that identifies the storage pool which last recovered an OSD pool."""
_CREATED_BY, _ADOPTED_BY = "lxd-node:made", "lxd-node:found"
"""Metadata keys of the marker image that name the owner that created or adopted the OSD pool."""
_DATA_PREFIXES = tuple(f"{kind}_" for kind in Kind if kind is not Kind.IMAGE)
"""Name prefixes of RBD images that hold irreplaceable data."""
_FOREIGN = (
    'CEPH OSD storage pool "{0.pool}" in cluster "{0.cluster}" seems to be in use by another LXD instance. '
    'Set "ceph.osd.force_reuse=true" to force LXD to reuse the pool, or "source.recover=true" to take over its '
    "volumes"
)


@dataclass(frozen=True)
class OsdPool:
    """The OSD pool of a Ceph storage pool. Methods raise `DriverError` on failure."""

    access: CephCli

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
        images, is_new = RbdImages(self.access), not await RbdImages(self.access).has_pool()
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
            elif not force_reuse:
                raise DriverError(_FOREIGN.format(self.access))
        return {"ceph.osd.pg_num": pg_num, PRISTINE: str(is_new).lower()}

    async def _pg_num(self) -> str:
        return (await self.access.ceph("osd", "pool", "get", self.access.pool, "pg_num")).split()[-1]

    async def take_over(self) -> dict[str, str]:
        """Claim an existing OSD pool, whoever has claimed it before, and return the keys that describe it."""
        images, id = RbdImages(self.access), str(uuid.uuid4())
        if self._marker_image not in await images.names():
            await images.create(self._marker_image, 0)
        await images.set_metadata(self._marker_image, RECOVERY_ID, id)
        for key in (_CREATED_BY, _ADOPTED_BY):
            await images.set_metadata(self._marker_image, key, "")
        return {"ceph.osd.pg_num": await self._pg_num(), PRISTINE: "false", RECOVERY_ID: id}

    async def is_taken_over(self, config: Mapping[str, str]) -> bool:
        """Return whether another storage pool has recovered the OSD pool since the one with `config` claimed it."""
        images = RbdImages(self.access)
        if self._marker_image not in await images.names() or is_true(config.get("ceph.osd.force_reuse")):
            return False
        return (await images.metadata(self._marker_image)).get(RECOVERY_ID) not in (None, config.get(RECOVERY_ID))

    async def release(self, config: Mapping[str, str]) -> None:
        """Delete the OSD pool if it was created for this storage pool, or else only its marker image.

        The marker is kept if it may be another server's. Nothing is deleted while volumes remain, because another
        cluster may be using them.
        """
        if not await RbdImages(self.access).has_pool() or await self.is_taken_over(config):
            return
        if left := [name for name in await RbdImages(self.access).names() if name.startswith(_DATA_PREFIXES)]:
            logger.warning("not deleting an OSD pool that still contains volumes", pool=self.access.pool, images=left)
            return
        if is_true(config.get(PRISTINE)):
            await self._delete()
        elif not is_true(config.get("ceph.osd.force_reuse")):
            await RbdImages(self.access).delete(self._marker_image)

    async def _delete(self) -> None:
        name = self.access.pool
        await self.access.ceph("osd", "pool", "delete", name, name, "--yes-i-really-really-mean-it")
