"""Create, update, rename and delete this member's custom volumes and image volumes, with crash recovery."""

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
"""Kinds of intent records, keyed by volume ID."""


class _Rename(msgspec.Struct):
    """Intent record for a volume rename. On the host, the volume has one of the two names."""

    names: tuple[str, str]


class _Change(msgspec.Struct):
    """Intent record for a volume update. On the host, the volume has either the recorded or the new configuration."""


class Volumes:
    """Manager for the custom volumes and image volumes on this member."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self.snapshots = VolumeSnapshots(node, pools)

    async def create(self, pool: str, volume: Volume, author: str) -> None:
        """Create an empty custom volume.

        Raises:
            NodeError: The request is invalid. Messages match LXD's.
        """
        if expiry := self._pools.driver(pool).config.get("volume.snapshots.expiry"):
            volume = msgspec.structs.replace(volume, config={"snapshots.expiry": expiry} | volume.config)
        await self.make(pool, volume, author, lambda driver, _id: driver.create_volume(on_host(volume)))

    async def unpack(self, pool: str, image: ImageContent, author: str) -> None:
        """Create an image volume by unpacking an image.

        Existing data at its path is deleted first: it is for the same image, and without a record it may be incomplete.
        """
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
        """Create a volume's record and data, rolling both back on failure.

        Args:
            make: Creates the data, given the driver and the volume ID.
            also: Runs in the transaction that marks the volume as created, and also receives the volume ID.
        """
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
            undo.add(
                f"delete the record of volume {volume.name}", self._node.arrears.do, self._forget, pool_id, id, author
            )
            await make(driver, id)
            undo.add(f"delete volume {volume.name}", driver.delete_volume, on_host(fresh))
            await apply_size(driver, fresh)  # A copy inherits the quota of its source.
            await self._write(author, request, confirm, undo)
        await self._node.bookmark.move()  # Crash recovery from an older database state would delete the volume.

    async def _check_free(self, driver: Driver, fresh: Volume) -> None:
        """Raise NodeError if an orphaned volume exists at the path of a new custom volume.

        Otherwise the cleanup of a failed creation would delete it.
        """
        if fresh.kind == "custom" and await driver.has_volume(on_host(fresh)):
            self._node.store.rehearse(
                lambda draft: volume_rules.reserve(draft, *draft.named(POOLS, driver.pool), fresh)
            )
            place = driver.place(on_host(fresh))
            raise NodeError(
                f'Cannot create volume "{fresh.name}": {place} exists already but has no database record. See '
                "lxd-node adopt"
            )

    async def change(
        self, pool: str, id: str, content: Callable[[Volume], tuple[str, Mapping[str, str]]], author: str
    ) -> None:
        """Update a volume's description and configuration, and apply its size on the host.

        Args:
            content: Computes the new (description, configuration) from the current record.
        """
        driver, pool_id = self._pools.driver(pool), self._node.store.view().named(POOLS, pool)[0]

        def replace(draft: Draft) -> None:
            volume_rules.replace(draft, draft.named(POOLS, pool), id, *content(volume_rules.get(draft, pool_id, id)))

        async with self._node.locks.hold(id, "change"), Undo() as undo:
            volume = volume_rules.get(self._node.store.view(), pool_id, id)
            self._node.store.rehearse(replace)
            changed = msgspec.structs.replace(volume, config=dict(content(volume)[1]))
            self._node.notes.put(_CHANGES, id, _Change())
            undo.add("delete the intent record", self._node.notes.delete, _CHANGES, id)
            if changed.config.get("size", "") != volume.config.get("size", ""):
                undo.add(f"restore the previous size of volume {volume.name}", apply_size, driver, volume)
                await apply_size(driver, changed)
            undo.add(
                f"restore the previous configuration of volume {volume.name}", driver.configure_volume, on_host(volume)
            )
            await driver.configure_volume(on_host(changed))
            await self._write(author, f"change volume {volume.name}", replace, undo)
        self._node.notes.delete(_CHANGES, id)

    async def rename(self, pool: str, id: str, name: str, author: str) -> None:
        """Rename a custom volume on this member."""
        # Recovering an intent record from a previous daemon process requires an up-to-date database.
        await self._node.until_ready()
        try:
            async with self._node.locks.hold(id, "rename"):
                await self._rename(pool, id, name, author)
        # Not on cancellation: the data may keep the new name until the next daemon process recovers it.
        except Exception:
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
            undo.add("delete the intent record", self._node.notes.delete, _RENAMES, id)
            await self._write(author, request, promise, undo)
        async with Undo() as undo:
            undo.add(f"rename volume {old.name} back", self._name_back, id, driver, before, after)
            await driver.rename_volume(before, after.name)
            await self._write(author, request, rename, undo)
        self._node.notes.delete(_RENAMES, id)

    async def _name_back(self, id: str, driver: Driver, before: HostVolume, after: HostVolume) -> None:
        """Roll back a volume rename on the host.

        A driver can fail after renaming the data, so the intent record and reservation are kept until the old name is
        back.
        """
        await give_name(driver, before, after)
        self._node.notes.delete(_RENAMES, id)

    async def _release(self, id: str) -> None:
        """Release the name reserved for a volume on this member, unless it still has a rename intent record."""

        def release(draft: Draft) -> None:
            with suppress(NotFound):
                pool, volume = volume_rules.locate(draft, id)
                if volume.member == self._node.member and id not in self._node.notes.names(_RENAMES):
                    volume_names.release(draft, draft.named(POOLS, pool)[0], id)

        await self._write(f"member:{self._node.member}", "release name reservation", release)

    async def exists(self, pool: str, fingerprint: str) -> bool:
        """Return whether an image's volume exists in a pool on this host."""
        return await self._pools.driver(pool).has_volume(HostVolume(Kind.IMAGE, fingerprint))

    async def delete(self, pool: str, id: str, author: str) -> None:
        """Delete an unused volume on this member."""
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
        """Delete a volume's snapshots and record after its own data was removed."""
        await self.snapshots.remove_all(id)
        request = f"delete record of volume {self._name(pool_id, id)}"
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
        """Return the record and path of the custom volume that a disk device refers to.

        Raises:
            NotFound: This member has no such volume.
            Invalid: It is a block volume.
        """
        view, pool, name = self._node.store.view(), disk["pool"], disk["source"].removeprefix("custom/")
        pool_id, _record = view.named(POOLS, pool)
        holders = volume_rules.holders(view, pool_id, name)
        if self._node.member not in holders:
            found = ", ".join(member.name for number in holders if (member := find_member(view, number)))
            words = f"is on {found}: move the container there" if found else "does not exist"
            raise NotFound(f'Storage volume "{name}" of type "custom" {words}')
        volume = volume_rules.get(view, pool_id, holders[self._node.member])
        volume_rules.check_mountable(volume)
        return volume, self._pools.driver(pool).path(on_host(volume))

    # Crash recovery

    async def finish(self) -> None:
        """Recover interrupted volume renames, updates and restores, so that the host matches the database.

        The database must be up to date.
        """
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
        """Return a reconciler that removes volumes whose creation or deletion a previous daemon process left
        unfinished.
        """
        return Reconciler(VOLUMES.name, self._ids, self.reconcile)

    def _ids(self) -> Iterable[str]:
        view = self._node.store.view()
        return [id for pool_id, _pool in view.all(POOLS) for id, _volume in view.all(VOLUMES, pool_id)]

    async def reconcile(self, id: str) -> None:
        """Delete a volume if a previous daemon process left it pending, or if its deletion was interrupted."""
        if left := self._left(id):
            async with self._pools.held(left[1]), self._node.locks.hold(id, "clean up"):
                await self._confirm_left(id)
                if found := self._left(id):  # No other task was about to delete it.
                    pool_id, pool, volume = found
                    await self._pools.driver(pool).delete_volume(on_host(volume))
                    await self._forget(pool_id, id, f"member:{self._node.member}")

    async def _confirm_left(self, id: str) -> None:
        """Wait for a read barrier before deleting a leftover volume. The caller must hold the volume's lock.

        A stale database may show a deletion that has already completed, after which another volume took the name. The
        previous lock holder may also not have learned that its last transaction committed.
        """
        if self._left(id) and await self._node.store.barrier() is not None:
            raise Unavailable("cannot confirm with the cluster that the volume must still be deleted")

    def _left(self, id: str) -> tuple[str, str, Volume] | None:
        """Return (pool ID, pool name, record) if a volume on this member needs to be deleted, otherwise None."""
        view = self._node.store.view()
        for pool_id, pool in view.all(POOLS):
            volume = view.get(VOLUMES, id, pool_id)
            if volume is not None and volume.member == self._node.member:
                is_lost = volume.phase == "pending" and volume.incarnation < self._incarnation()
                return (pool_id, pool.name, volume) if is_lost or volume.phase == "deleting" else None
        return None
