"""The volumes of this member that have documents: made, changed, renamed and removed, and finished after a crash.

Owns the order of document and host; refuses to decide what is allowed (`volume_rules.py`)."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from lxdnode.drivers.storage.base import Driver, ImageContent, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.undo import Undo
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.members.rules import find_member
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.storage import volume_names, volume_rules
from lxdnode.node.storage.halfway import give_name
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import POOLS, VOLUMES, Volume, names_of, on_host
from lxdnode.node.storage.sizes import apply_size
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots
from lxdnode.node.store.documents import Draft

T = TypeVar("T")
_RENAMES, _CHANGES = "renames", "volume-changes"
"""The kinds of notes, by the volume's id."""


class _Rename(msgspec.Struct):
    """The note that a volume (its id) gets another name: on the host it bears one of the two."""

    names: tuple[str, str]


class _Change(msgspec.Struct):
    """The note that a volume (its id) gets another configuration: on the host, its size and keys are those of the
    document or the new ones."""


class Volumes:
    """Custom volumes on this member, and unpacked images. `author` of a write is who asked."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self.snapshots = VolumeSnapshots(node, pools)

    async def create(self, pool: str, volume: Volume, author: str) -> None:
        """Makes an empty volume. NodeError with LXD's words."""
        if expiry := self._pools.driver(pool).config.get("volume.snapshots.expiry"):
            volume = msgspec.structs.replace(volume, config={"snapshots.expiry": expiry} | volume.config)
        await self.make(pool, volume, author, lambda driver, _id: driver.create_volume(on_host(volume)))

    async def unpack(self, pool: str, image: ImageContent, author: str) -> None:
        """Makes the volume of an image. What has its place is removed: it was to be the same, and no document says
        that it is whole."""
        volume = Volume(name=image.fingerprint, member=self._node.member, kind="image")

        async def make(driver: Driver, _id: str) -> None:
            await driver.delete_volume(on_host(volume))
            await driver.create_volume(on_host(volume), image=image)

        view = self._node.store.view()
        if left := view.find(names_of(view.named(POOLS, pool)[0], volume), volume.name):
            await self.reconcile(left)
        await self.make(pool, volume, author, make)

    async def make(
        self,
        pool: str,
        volume: Volume,
        author: str,
        make: Callable[[Driver, str], Awaitable[object]],
        also: Callable[[Draft, str], None] = lambda draft, id: None,
    ) -> None:
        """Makes a volume. `make` makes its data, and `also` is written with its confirmation; both get its id."""
        driver = self._pools.driver(pool)
        fresh = msgspec.structs.replace(volume, member=self._node.member, incarnation=self._incarnation())
        request = f"create volume {volume.name}"

        def reserve(draft: Draft) -> tuple[str, str]:
            pool_id, record = draft.named(POOLS, pool)
            return pool_id, volume_rules.reserve(draft, pool_id, record, fresh)

        def confirm(draft: Draft) -> None:
            volume_rules.confirm(draft, pool_id, id)
            also(draft, id)

        await self._check_free(driver, fresh)
        pool_id, id = await self._node.store.transact(reserve, author=author, request=request, waits=True)
        async with self._node.locks.hold(id, "create"), Undo() as undo:
            undo.add(f"forget volume {volume.name}", self._node.arrears.do, self._forget, pool_id, id, author)
            await make(driver, id)
            undo.add(f"delete volume {volume.name}", driver.delete_volume, on_host(fresh))
            await apply_size(driver, fresh)  # A copy has the limit of its source.
            await self._write(author, request, confirm, undo)
        await self._node.bookmark.move()  # Older documents would have it removed after a recovery.

    async def _check_free(self, driver: Driver, fresh: Volume) -> None:
        """NodeError when data that no document knows lie where a custom volume is to be. They would be removed with a
        volume that stays pending."""
        if fresh.kind == "custom" and await driver.has_volume(on_host(fresh)):
            self._node.store.rehearse(
                lambda draft: volume_rules.reserve(draft, *draft.named(POOLS, driver.pool), fresh)
            )
            place = driver.place(on_host(fresh))
            raise NodeError(f'{place} exists already; it is not taken over as "{fresh.name}": see lxd-node adopt')

    async def change(
        self, pool: str, id: str, content: Callable[[Volume], tuple[str, Mapping[str, str]]], author: str
    ) -> None:
        """Gives a volume of this member the description and configuration that `content` makes of it as it is then, and
        the size that it says."""
        driver, pool_id = self._pools.driver(pool), self._node.store.view().named(POOLS, pool)[0]

        def replace(draft: Draft) -> None:
            volume_rules.replace(draft, draft.named(POOLS, pool), id, *content(volume_rules.get(draft, pool_id, id)))

        async with self._node.locks.hold(id, "change"), Undo() as undo:
            volume = volume_rules.get(self._node.store.view(), pool_id, id)
            self._node.store.rehearse(replace)
            changed = msgspec.structs.replace(volume, config=dict(content(volume)[1]))
            self._node.notes.put(_CHANGES, id, _Change())
            undo.add("remove the intent", self._node.notes.delete, _CHANGES, id)
            if changed.config.get("size", "") != volume.config.get("size", ""):
                undo.add(f"limit volume {volume.name} as before", apply_size, driver, volume)
                await apply_size(driver, changed)
            undo.add(f"configure volume {volume.name} as before", driver.configure_volume, on_host(volume))
            await driver.configure_volume(on_host(changed))
            await self._write(author, f"change volume {volume.name}", replace, undo)
        self._node.notes.delete(_CHANGES, id)

    async def rename(self, pool: str, id: str, name: str, author: str) -> None:
        """Gives a volume of this member another name."""
        await self._node.until_ready()  # A note that the daemon before has left is judged by all documents.
        try:
            async with self._node.locks.hold(id, "rename"):
                await self._rename(pool, id, name, author)
        except Exception:  # Not when the daemon ends: the data may have the new name until its successor comes.
            if id in volume_names.waiting(self._node.store.view()):
                with suppress(Unavailable):
                    await self._node.arrears.do(self._release, id)
            raise

    async def _rename(self, pool: str, id: str, name: str, author: str) -> None:
        await self._finish_rename(id)
        driver, old = (
            self._pools.driver(pool),
            volume_rules.locate_own(self._node.store.view(), id, self._node.member)[1],
        )
        new, request = msgspec.structs.replace(old, name=name), f"rename volume {old.name}"
        before, after = on_host(old), on_host(new)

        def promise(draft: Draft) -> None:
            volume_rules.locate_own(draft, id, self._node.member)
            volume_names.promise(draft, draft.named(POOLS, pool), id, new)

        def rename(draft: Draft) -> None:
            volume_rules.rename(draft, draft.named(POOLS, pool), id, name)

        self._node.store.rehearse(rename)
        async with Undo() as undo:
            self._node.notes.put(_RENAMES, id, _Rename((before.name, after.name)))
            undo.add("remove the intent", self._node.notes.delete, _RENAMES, id)
            await self._write(author, request, promise, undo)
        async with Undo() as undo:
            undo.add(f"rename volume {old.name} back", self._name_back, id, driver, before, after)
            await driver.rename_volume(before, after.name)
            await self._write(author, request, rename, undo)
        self._node.notes.delete(_RENAMES, id)

    async def _name_back(self, id: str, driver: Driver, before: HostVolume, after: HostVolume) -> None:
        """A driver may fail when the data have the new name. Note and promise stay unless they have the old one."""
        await give_name(driver, before, after)
        self._node.notes.delete(_RENAMES, id)

    async def _release(self, id: str) -> None:
        """Frees the name that was promised to a volume of this member, unless a rename has a note."""

        def release(draft: Draft) -> None:
            with suppress(NotFound):
                pool, volume = volume_rules.locate(draft, id)
                if volume.member == self._node.member and id not in self._node.notes.names(_RENAMES):
                    volume_names.release(draft, draft.named(POOLS, pool)[0], id)

        await self._write(f"member:{self._node.member}", "free a name", release)

    async def exists(self, pool: str, fingerprint: str) -> bool:
        """Whether the volume of an image is there."""
        return await self._pools.driver(pool).has_volume(HostVolume(Kind.IMAGE, fingerprint))

    async def delete(self, pool: str, id: str, author: str) -> None:
        """Removes a volume of this member that nobody uses."""
        driver = self._pools.driver(pool)
        request = f"delete volume {self._name(self._node.store.view().named(POOLS, pool)[0], id)}"
        async with self._node.locks.hold(id, "delete"):

            def condemn(draft: Draft) -> tuple[str, Volume]:
                found = draft.named(POOLS, pool)
                volume_rules.condemn(draft, found, id)
                return found[0], volume_rules.get(draft, found[0], id)

            pool_id, volume = await self._write(author, request, condemn)
            await driver.delete_volume(on_host(volume))
            await self._forget(pool_id, id, author)

    async def _forget(self, pool_id: str, id: str, author: str) -> None:
        """After the data of a volume have gone: its snapshots and its document follow."""
        await self.snapshots.remove_all(id)
        request = f"forget volume {self._name(pool_id, id)}"
        await self._write(author, request, lambda draft: volume_rules.forget(draft, pool_id, id))

    def _name(self, pool_id: str, id: str) -> str:
        found = self._node.store.view().get(VOLUMES, id, pool_id)
        return found.name if found else id

    async def _write(self, author: str, request: str, rule: Callable[[Draft], T], undo: Undo | None = None) -> T:
        return await self._node.store.transact(rule, author=author, request=request, undo=undo)

    def _incarnation(self) -> int:
        found = find_member(self._node.store.view(), self._node.member)
        return found.incarnation if found else 0

    def of_disk(self, disk: Mapping[str, str]) -> tuple[Volume, Path]:
        """The custom volume of this member that a device names, and where it is. NotFound; Invalid for a block one."""
        view, pool, name = self._node.store.view(), disk["pool"], disk["source"].removeprefix("custom/")
        pool_id, _record = view.named(POOLS, pool)
        holders = volume_rules.holders(view, pool_id, name)
        if self._node.member not in holders:
            found = ", ".join(member.name for number in holders if (member := find_member(view, number)))
            words = f"is on {found}: move the container there" if found else "is not there"
            raise NotFound(f'Storage volume "{name}" of type "custom" {words}')
        volume = volume_rules.get(view, pool_id, holders[self._node.member])
        volume_rules.check_mountable(volume)
        return volume, self._pools.driver(pool).path(on_host(volume))

    # What a daemon that died has left.

    async def finish(self) -> None:
        """Has volumes whose change was broken off bear the names, and have the sizes, that their documents say. Needs
        all documents."""
        for id in self._node.notes.names(_RENAMES):
            async with self._node.locks.hold(id, "rename"):
                with left_work(volume=id):
                    await self._finish_rename(id)
        for id in volume_names.waiting(self._node.store.view()):
            with left_work(volume=id):
                await self._node.arrears.do(self._release, id)
        for id in self._node.notes.names(_CHANGES):
            async with self._node.locks.hold(id, "change"):
                with left_work(volume=id):
                    with suppress(NotFound):
                        await self._configure_as_documented(id)
                    self._node.notes.delete(_CHANGES, id)
        await self.snapshots.finish()

    async def _configure_as_documented(self, id: str) -> None:
        pool, volume = volume_rules.locate_own(self._node.store.view(), id, self._node.member)
        driver = self._pools.driver(pool)
        await apply_size(driver, volume)
        await driver.configure_volume(on_host(volume))

    async def _finish_rename(self, id: str) -> None:
        if intent := self._node.notes.get(_RENAMES, id, _Rename):
            with suppress(NotFound):
                await self._name_as_documented(id, intent.names)
            self._node.notes.delete(_RENAMES, id)

    async def _name_as_documented(self, id: str, names: tuple[str, str]) -> None:
        pool, volume = volume_rules.locate_own(self._node.store.view(), id, self._node.member)
        driver, right = self._pools.driver(pool), on_host(volume)
        await give_name(driver, right, HostVolume(Kind.CUSTOM, names[right.name == names[0]]))

    def reconciler(self) -> Reconciler:
        """Finishes volumes that a former daemon of this member was making or removing."""
        return Reconciler(VOLUMES.name, self._ids, self.reconcile)

    def _ids(self) -> Iterable[str]:
        view = self._node.store.view()
        return [id for pool_id, _pool in view.all(POOLS) for id, _volume in view.all(VOLUMES, pool_id)]

    async def reconcile(self, id: str) -> None:
        """Removes a volume that is pending by a daemon of the past, or whose removal was interrupted."""
        if left := self._left(id):
            async with self._pools.held(left[1]), self._node.locks.hold(id, "clean up"):
                await self._confirm_left(id)
                if found := self._left(id):  # Nobody was about to remove it.
                    pool_id, pool, volume = found
                    await self._pools.driver(pool).delete_volume(on_host(volume))
                    await self._forget(pool_id, id, f"member:{self._node.member}")

    async def _confirm_left(self, id: str) -> None:
        """Old documents may show a removal that has ended, and another volume may have the name by now. It is
        for who holds the volume: the holder before may not have heard that its last change was committed."""
        if self._left(id) and await self._node.store.barrier() is not None:
            raise Unavailable("the cluster cannot say whether the volume is still to be removed")

    def _left(self, id: str) -> tuple[str, str, Volume] | None:
        """(pool's id, its name, record) of a volume of this member that is to be removed, or None."""
        view = self._node.store.view()
        for pool_id, pool in view.all(POOLS):
            volume = view.get(VOLUMES, id, pool_id)
            if volume is not None and volume.member == self._node.member:
                is_lost = volume.phase == "pending" and volume.incarnation < self._incarnation()
                return (pool_id, pool.name, volume) if is_lost or volume.phase == "deleting" else None
        return None
