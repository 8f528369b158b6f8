"""Manage the image volumes in this member's storage pools."""

from collections.abc import Iterable
from functools import partial

from lxdnode.drivers.images import vm_images
from lxdnode.drivers.images.unpack import unpack
from lxdnode.drivers.storage.base import ImageContent, Kind, Volume
from lxdnode.drivers.storage.block_volume_files import capacity_for
from lxdnode.node.images import db as image_db
from lxdnode.node.images.images import Images
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.tables import DEFAULT_PROJECT


class ImageVolumes:
    """Image volumes: images that are unpacked once per pool and then cloned, if the driver supports it.

    An image volume is deleted with its image. Methods raise DriverError or NodeError.
    """

    def __init__(self, node: Node, pools: Pools, images: Images, volumes: Volumes) -> None:
        self._node = node
        self._pools = pools
        self._images = images
        self._volumes = volumes

    async def content(self, fingerprint: str) -> ImageContent:
        """Return an image's fingerprint together with a function that unpacks the image into a volume.

        The image is first fetched from another member if necessary.
        """
        files = await self._images.ensure_local(fingerprint)
        if size := image_db.find_in_any_project(self._node.store.view(), fingerprint).disk_size:
            return ImageContent(
                fingerprint, partial(vm_images.unpack, files.image, rootfs=files.rootfs), capacity_for(size)
            )
        return ImageContent(fingerprint, partial(unpack, files.image, rootfs=files.rootfs))

    async def ensure(self, pool: str, fingerprint: str) -> Volume:
        """Return an image's volume in a pool, creating it if necessary. Concurrent callers share one creation."""
        pool_id, _record = self._node.store.view().get_by_name(POOLS, pool)
        async with self._node.locks.hold_named(f"unpack:{fingerprint}:{pool}", "unpack"):
            id = self._find(pool_id, fingerprint)
            if id and not await self._volumes.exists(pool, fingerprint):  # It was deleted manually.
                await self._volumes.delete(pool, id, self._requestor, reason=Scratch())
                id = None
            if id is None:
                await self._volumes.unpack(pool, await self.content(fingerprint), self._requestor)
        return Volume(Kind.IMAGE, fingerprint)

    def _find(self, pool_id: str, fingerprint: str) -> str | None:
        """Return the ID of this member's volume of an image in a pool, or None."""
        ids = volumes_db.ids_by_member(self._node.store.view(), pool_id, DEFAULT_PROJECT, fingerprint, "image")
        return ids.get(self._node.member)

    def reconciler(self) -> Reconciler:
        """Return a reconciler that deletes this member's volumes of deleted images."""
        return Reconciler("update the volumes of", IMAGES.name, self._fingerprints, self.reconcile)

    def _fingerprints(self) -> Iterable[str]:
        view = self._node.store.view()
        volumes = (
            volume for pool_id, _pool in view.all(POOLS) for _id, volume in volumes_db.all_volumes(view, pool_id)
        )
        return {volume.name for volume in volumes if volume.kind == "image"}

    async def reconcile(self, fingerprint: str) -> None:
        """Delete this member's volumes of an image, if no project has the image any more."""
        view = self._node.store.view()
        if image_db.projects_with(view, fingerprint):
            return
        for pool_id, pool in view.all(POOLS):
            if id := self._find(pool_id, fingerprint):
                await self._volumes.delete(pool.name, id, self._requestor, reason=Scratch())

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"
