"""Create, claim and release the OSD pool behind a Ceph storage pool.

As in LXD, ownership is recorded in an empty marker image. Foreign data is never deleted.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import structlog

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.ceph.access import Access
from lxdnode.drivers.storage.ceph.images import Images
from lxdnode.drivers.undo import Undo

logger = structlog.get_logger(__name__)

PRISTINE = "volatile.pool.pristine"
"""Pool key that records whether the OSD pool was created for the storage pool and is deleted with it."""
_MADE, _FOUND = "lxd-node:made", "lxd-node:found"
"""Metadata keys of the marker image that name the owner that created or adopted the OSD pool."""
_KEPT = tuple(f"{kind}_" for kind in Kind if kind is not Kind.IMAGE)
"""Name prefixes of RBD images that hold irreplaceable data."""
_FOREIGN = (
    'CEPH OSD storage pool "{0.pool}" in cluster "{0.cluster}" seems to be in use by another LXD instance. '
    'Set "ceph.osd.force_reuse=true" to force LXD to reuse the pool'
)


@dataclass(frozen=True)
class Place:
    """The OSD pool of a Ceph storage pool. Methods raise `DriverError` on failure."""

    access: Access

    @property
    def _mark(self) -> str:
        return f"lxd_{self.access.pool}"

    async def take(self, groups: str, owner: str, *, reuses: bool) -> dict[str, str]:
        """Create or adopt the OSD pool, and return the configuration keys that describe it.

        A pool that `owner` has already marked is accepted, since an earlier attempt may have had an unknown outcome.

        Args:
            groups: Number of placement groups for a new pool.
            reuses: Also adopt a pool that another owner has marked.
        """
        images, is_new = Images(self.access), not await Images(self.access).has_pool()
        async with Undo() as undo:
            if is_new:
                undo.add(f"remove the OSD pool {self.access.pool}", self._delete)
                await self.access.ceph("osd", "pool", "create", self.access.pool, groups)
                await self.access.rbd("pool", "init", self.access.pool)
            else:
                groups = (await self.access.ceph("osd", "pool", "get", self.access.pool, "pg_num")).split()[-1]
            if self._mark not in await images.names():
                await images.make(self._mark, 0)
                await images.set(self._mark, _MADE if is_new else _FOUND, owner)
            elif owner in (noted := await images.settings(self._mark)).values():
                is_new = noted.get(_MADE) == owner
            elif not reuses:
                raise DriverError(_FOREIGN.format(self.access))
        return {"ceph.osd.pg_num": groups, PRISTINE: str(is_new).lower()}

    async def release(self, config: Mapping[str, str]) -> None:
        """Delete the OSD pool if it was created for this storage pool, or else only its marker image.

        The marker is kept if it may be another server's. Nothing is deleted while volumes remain, because another
        cluster may be using them.
        """
        if not await Images(self.access).has_pool():
            return
        if left := [name for name in await Images(self.access).names() if name.startswith(_KEPT)]:
            logger.warning("not deleting an OSD pool that still contains volumes", pool=self.access.pool, images=left)
            return
        if is_true(config.get(PRISTINE)):
            await self._delete()
        elif not is_true(config.get("ceph.osd.force_reuse")):
            await Images(self.access).delete(self._mark)

    async def _delete(self) -> None:
        name = self.access.pool
        await self.access.ceph("osd", "pool", "delete", name, name, "--yes-i-really-really-mean-it")
