"""The volumes of this member's containers, in its pools (`pools.py`), and of the images that these are made of.

Owns what is made of which volume; refuses to decide what is allowed (`rules.py`), and to handle custom volumes
(`volumes.py`)."""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path

from lxdnode.drivers.images.unpack import unpack
from lxdnode.drivers.storage.base import POOLS as POOLS_FOLDER
from lxdnode.drivers.storage.base import ImageContent, Kind, Still, Volume, root_of
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers.records import Container
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.images.images import Images
from lxdnode.node.images.records import IMAGES
from lxdnode.node.members.rules import name_of
from lxdnode.node.migration.messages import Subvolume
from lxdnode.node.migration.session import Sink
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.fullness import Fullness
from lxdnode.node.storage.halfway import give_name
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import KIND, POOLS, VOLUMES, Pool, on_host
from lxdnode.node.storage.shared import Shared
from lxdnode.node.storage.snapshots import Snapshots, volumes_of
from lxdnode.node.storage.strangers import Fill, Look, admit
from lxdnode.node.storage.streams import Cargo, Streams
from lxdnode.node.storage.volume_copies import VolumeCopies
from lxdnode.node.storage.volume_migrations import VolumeMigrations
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.documents import Draft, View


class Unpacked:
    """Images that are unpacked once in a pool, and cloned from then on, where its driver can; they go with their image
    (spec/storage.md 6). Methods raise DriverError or NodeError."""

    def __init__(self, node: Node, pools: Pools, images: Images, volumes: Volumes) -> None:
        self._node = node
        self._pools = pools
        self._images = images
        self._volumes = volumes

    async def content(self, fingerprint: str) -> ImageContent:
        """How an image is unpacked: it is fetched from another member when this one lacks it."""
        files = await self._images.provide(fingerprint)
        return ImageContent(fingerprint, partial(unpack, files.image, rootfs=files.rootfs))

    async def provide(self, pool: str, fingerprint: str) -> Volume:
        """The volume of an image in a pool, made when there is none: once, however many wait."""
        pool_id, _record = self._node.store.view().named(POOLS, pool)
        async with self._node.locks.hold(f"image:{fingerprint}:{pool}", "unpack"):
            id = volume_rules.holders(self._node.store.view(), pool_id, fingerprint, "image").get(self._node.member)
            if id and not await self._volumes.exists(pool, fingerprint):  # Somebody has removed it by hand.
                await self._volumes.delete(pool, id, self._author)
                id = None
            if id is None:
                await self._volumes.unpack(pool, await self.content(fingerprint), self._author)
        return Volume(Kind.IMAGE, fingerprint)

    def reconciler(self) -> Reconciler:
        """Removes this member's volumes of images that were deleted."""
        return Reconciler(IMAGES.name, self._fingerprints, self.reconcile)

    def _fingerprints(self) -> Iterable[str]:
        view = self._node.store.view()
        found = (
            volume for pool_id, _pool in view.all(POOLS) for _id, volume in volume_rules.all_volumes(view, pool_id)
        )
        return {volume.name for volume in found if volume.kind == "image"}

    async def reconcile(self, fingerprint: str) -> None:
        """Removes the volumes of one image, if it was deleted."""
        view = self._node.store.view()
        image = view.get(IMAGES, fingerprint)
        if image is not None and image.phase == "created":
            return
        for pool_id, pool in view.all(POOLS):
            if id := volume_rules.holders(view, pool_id, fingerprint, "image").get(self._node.member):
                async with self._pools.held(pool.name):
                    await self._volumes.delete(pool.name, id, self._author)

    @property
    def _author(self) -> str:
        return f"member:{self._node.member}"


class Storage(Pools):
    """The pools on this member, made and found by the methods of `Pools`, which this is, and what is in them.
    Methods raise DriverError with the host's words."""

    def __init__(self, node: Node, images: Images) -> None:
        super().__init__(node)
        self.volumes = Volumes(node, self)
        self.copies = VolumeCopies(node, self, self.volumes)
        self.migrations = VolumeMigrations(node, self.volumes.snapshots, self.copies)
        self.fullness = Fullness(self.usable)
        self.shared = Shared(node, self)
        self._unpacked = Unpacked(node, self, images, self.volumes)
        self.snapshots = Snapshots(node, self)
        self.streams = Streams(node, self)

    async def make(self, record: Pool) -> dict[str, str]:
        config = await super().make(record)
        await self.shared.bring(record)
        return config

    def reconcilers(self) -> list[Reconciler]:
        """What the daemon's loop runs for pools and volumes."""
        of_volumes = (self.volumes.reconciler(), self._unpacked.reconciler(), *self.streams.bases.reconcilers())
        return [*super().reconcilers(), *of_volumes]

    def custom_volumes(self, view: View, number: int) -> list[str]:
        """The names of a member's custom volumes, sorted."""
        volumes = (volume for pool_id, _pool in view.all(POOLS) for _id, volume in view.all(VOLUMES, pool_id))
        return sorted(volume.name for volume in volumes if volume.member == number and volume.kind == "custom")

    def check_removable(self, view: View, number: int) -> None:
        """NodeError when a member has custom volumes, which would be lost with it."""
        if names := self.custom_volumes(view, number):
            raise NodeError(f"node still has the following custom volumes: {', '.join(names)}")

    def remove_member(self, draft: Draft, number: int) -> None:
        """Drops a member's parts, and the documents of its volumes."""
        super().remove_member(draft, number)
        self.forget_volumes(draft, number)

    def forget_volumes(self, draft: Draft, number: int) -> None:
        """Drops the documents of a member's volumes; their data stay."""
        for pool_id, _pool in list(draft.all(POOLS)):
            for id, volume in list(draft.all(VOLUMES, pool_id)):
                if volume.member == number:
                    volume_rules.forget(draft, pool_id, id)

    async def unknown(self, view: View) -> list[tuple[str, Volume]]:
        """Volumes on this host, with their pools, that no document speaks of: absence of a document is never a reason
        to delete data."""
        found: list[tuple[str, Volume]] = []
        for pool_id, pool in _staying(view):
            if pool.part(self._node.member).state != "created":
                continue
            there = await self.driver_of(pool).found()
            # What was made meanwhile is known too.
            mine = self._known(view, pool_id, pool) | self._known(self._node.store.view(), pool_id, pool)
            found += [(pool.name, volume) for volume in there if volume not in mine]
        return found

    async def check_known(self, pool: str) -> None:
        """Invalid when a member has unknown volumes in a pool that is to be deleted. One that does not tell keeps its
        part on the disk. Nothing is asked about a shared pool, whose driver keeps them."""
        view, me = self._node.store.view(), self._node.member
        if view.find(KIND, pool) is None or self.shared.has(pool):
            return
        for number in sorted(self._node.members.reachable() | {me}):
            paths = await self.unknown_paths(view) if number == me else await self._unknown_of(number)
            if found := [path for path in paths if f"/{POOLS_FOLDER}/{pool}/" in path]:
                raise Invalid(
                    f'storage pool "{pool}" has data that no document knows on {name_of(view, number)}: '
                    f'{", ".join(found)}. Run "lxd-node adopt" or "lxd-node forget" there'
                )

    async def _unknown_of(self, number: int) -> list[str]:
        with suppress(NodeError):
            answer = await self._node.peers.query(number, "/internal/cluster/status")
            return list(answer.metadata()["unknown"])
        return []

    async def find_unknown(self, view: View) -> list[tuple[str, Volume]]:
        """As `unknown`, with those in shared pools that no member has in use."""
        found = await self.unknown(view)
        for pool_id, pool in _staying(view):
            known = self._known(view, pool_id, pool) | {volume for name, volume in found if name == pool.name}
            found += [(pool.name, volume) for volume in await self.shared.volumes(pool) if volume not in known]
        return found

    def _known(self, view: View, pool_id: str, pool: Pool) -> set[Volume]:
        """The volumes on this host of which documents speak. Those of all members are in a shared pool."""
        is_shared, me = self.shared.has(pool.name), self._node.member
        known = {on_host(one) for one in volume_rules.root_volumes(view, pool.name) if is_shared or one.member == me}
        for id, volume in view.all(VOLUMES, pool_id):
            if is_shared or volume.member == me:
                known.update(volume_rules.with_snapshots(view, id, volume))
        return known

    async def unknown_paths(self, view: View) -> list[str]:
        """Where they are."""
        return [str(self.driver(pool).path(volume)) for pool, volume in await self.unknown(view)]

    def unmounted(self, view: View) -> list[str]:
        """The pools of this member that nobody can look into now."""
        mine = (pool for _id, pool in view.all(POOLS) if pool.part(self._node.member).state == "created")
        return [f"storage pool {pool.name}, not mounted" for pool in mine if not self.driver_of(pool).is_mounted]

    # The root volumes of containers. `size`: what they will be limited to, for drivers that have to know before.

    async def create_container(self, pool: str, name: str, *, image: str | None = None, size: str = "") -> Path:
        """Makes the root volume of a container, empty or from an image (a full fingerprint); returns its path."""
        driver, volume = self.driver(pool), Volume(Kind.CONTAINER, name, {"size": size})
        async with Undo() as undo:
            if image is not None and driver.capabilities.optimized_images:
                path = await driver.copy_volume(await self._unpacked.provide(pool, image), volume)
            else:
                content = await self._unpacked.content(image) if image is not None else None
                path = await driver.create_volume(volume, image=content)
            undo.add(f"delete {volume}", driver.delete_volume, volume)
            self.link(name, path)
        return path

    async def copy_container(
        self, pool: str, name: str, source: Container, snapshots: Sequence[str], size: str, still: Still | None = None
    ) -> None:
        """Makes the root volumes of a container and its snapshots with the content of another one on this member, which
        may run (`still`, see `Driver.copy_volume`)."""
        sources, targets = volumes_of(source.name, snapshots), volumes_of(name, snapshots, size)
        await self.driver(pool).copy_volumes(sources, targets, origin=self.driver(source.pool), still=still)
        self._link_all(pool, name)

    async def fill_container(self, pool: str, name: str, fill: Fill, size: str = "", look: Look | None = None) -> None:
        """Makes the root volume of a container with what `fill(path)` puts there (see `admit`)."""
        driver, volume = self.driver(pool), Volume(Kind.CONTAINER, name, {"size": size})
        async with Undo() as undo:
            path = await driver.create_volume(volume)
            undo.add(f"delete {volume}", driver.delete_volume, volume)
            async with driver.mounted(volume):
                await admit(path, fill, look)
            self.link(name, path)

    async def unpack_container(
        self,
        pool: str,
        name: str,
        tarball: Path,
        backend: str,
        snapshots: Sequence[str],
        inner: Sequence[Subvolume],
        size: str = "",
    ) -> None:
        """Makes the root volumes of a container and its snapshots of the streams in a tarball."""
        await self.streams.unpack(pool, name, tarball, backend, snapshots, inner, size)
        self._link_all(pool, name)

    async def receive_from_member(self, cargo: Cargo, chunks: AsyncIterator[bytes], size: str = "") -> None:
        """Makes the root volumes of a container and its snapshots of what another member sends."""
        await self.streams.receive_from_member(cargo, chunks, size)
        self._link_all(cargo.pool, cargo.name)

    async def receive_from_server(
        self, pool: str, name: str, sink: Sink, looks: Mapping[str, Look], size: str = ""
    ) -> None:
        """Makes the root volumes of a container and its snapshots of what another server sends."""
        await self.streams.receive_from_server(pool, name, sink, looks, size)
        self._link_all(pool, name)

    def _link_all(self, pool: str, name: str) -> None:
        self.link(name, self.container_path(pool, name))
        self.snapshots.link(pool, name)

    async def finish(self) -> None:
        """Ends what a daemon that died has left of that, and of volumes."""
        await self.streams.finish()
        await self.volumes.finish()

    async def delete_container(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Removes the root volumes of a container and of some snapshots; nothing where there is none."""
        await self.driver(pool).delete_volumes(volumes_of(name, snapshots))
        self.snapshots.link(pool, name)
        self.unlink(name)

    async def rename_container(self, pool: str, name: str, new: str) -> None:
        """Gives the root volume of a container another name, which it may bear already: a link may be missing then."""
        driver = self.driver(pool)
        if await driver.has_volume(Volume(Kind.CONTAINER, name)):
            await driver.rename_volume(Volume(Kind.CONTAINER, name), new)
        self.unlink(name)
        self.link(new, driver.path(Volume(Kind.CONTAINER, new)))

    async def name_back(self, pool: str, wrong: str, right: str, snapshots: Iterable[str]) -> None:
        """Ends the rename of a container's volumes that was broken off, whichever way it went."""
        await give_name(self.driver(pool), Volume(Kind.CONTAINER, right), Volume(Kind.CONTAINER, wrong))
        self.unlink(wrong)
        self.link(right, self.container_path(pool, right))
        for snapshot in snapshots:
            await self.snapshots.name_back(pool, (wrong, snapshot), (right, snapshot))

    async def usage(self, container: Container) -> int | None:
        """Bytes that the root volume of a container takes, where the driver of its pool can tell."""
        return await self.driver(container.pool).usage(Volume(Kind.CONTAINER, container.name, container.volume))

    def container_path(self, pool: str, name: str) -> Path:
        """Where the root volume of a container is."""
        return self.driver(pool).path(Volume(Kind.CONTAINER, name))

    def mounted(self, pool: str, name: str) -> AbstractAsyncContextManager[Path]:
        """Has the files of a container, or of a snapshot (`CT/SNAP`), at a path during a block."""
        return self.driver(pool).mounted(Volume(Kind.SNAPSHOT if "/" in name else Kind.CONTAINER, name))

    def root(self, pool: str, name: str) -> Path:
        """Where the root file system of a container is. DriverError unless it is a directory itself."""
        return root_of(self.container_path(pool, name))

    async def make_ready(self, pool: str, name: str) -> None:
        """Has the volume of a container that is about to start ready, where that was not so."""
        await self.driver(pool).make_ready(Volume(Kind.CONTAINER, name))


def _staying(view: View) -> list[tuple[str, Pool]]:
    """The pools that are not being removed: the name of such a one is free, or another's."""
    return [(id, pool) for id, pool in view.all(POOLS) if pool.phase != "deleting"]
