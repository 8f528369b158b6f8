"""What a container has on this host's disk: its volume, its link, its logs.

Owns the intents that a daemon which comes back after a crash finishes or undoes (node/DESIGN.md, "Notes and intents");
refuses to touch documents."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import msgspec
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.storage import archive, tree
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import intents, names, source
from lxdnode.node.containers.backups.files import remove as remove_backups
from lxdnode.node.containers.intents import VOLUMES, SnapshotWork, VolumeWork
from lxdnode.node.containers.records import BACKUPS, CONTAINERS, SNAPSHOTS, Container, Expanded, Snapshot, expand
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.containers.snapshots.pauses import pause
from lxdnode.node.containers.source import Origin
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.storage.storage import Storage


def root_size(found: Expanded) -> str:
    """What the root disk of a container is limited to, as its device says; "" for nothing."""
    return root_disk(found.devices)[1].get("size", "")


class Data:
    """The data of this member's containers. Methods raise DriverError or NodeError, and can be repeated."""

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner

    def forget_intent(self, id: str) -> None:
        """The work that was noted has ended, well or taken back."""
        self._node.notes.delete(VOLUMES, id)

    async def make(self, found: Expanded, origin: Origin) -> tuple[Snapshot, ...]:
        """Makes the root volume, from an image, from another container, or empty; returns the snapshots that came
        along. `forget_intent` follows.

        NodeError when there is one already: data that no document knows are nobody's to remove (node/DESIGN.md, "Notes
        and intents")."""
        container = found.container
        volume = Volume(Kind.CONTAINER, found.name)
        driver = self._storage.driver(container.pool)
        if await driver.has_volume(volume):
            raise NodeError(
                f"Data of an unknown container {found.name} are in the way: move {driver.place(volume)} away"
            )
        with interruptible():
            came = await _snapshots(origin, container.pool)
        snapshots = tuple(snapshot.name for snapshot in came)
        for snapshot in snapshots:
            await self._storage.snapshots.check_free(container.pool, found.name, snapshot)
        self._node.notes.put(VOLUMES, found.id, VolumeWork("create", container.pool, found.name, snapshots=snapshots))
        if (paths := self._runner.paths(found.name)).logs.exists():
            await trio.to_thread.run_sync(paths.forget_logs)
        async with Undo() as undo:
            undo.add("remove the intent", self.forget_intent, found.id)
            undo.add(f"remove {volume}", self.remove, container, snapshots)
            # An image may be unpacked into a cached volume first, which takes transactions and serves others too.
            with nullcontext() if isinstance(origin, source.Image) else interruptible():
                await self._fill(found, origin)
            if root_size(found):  # A new volume has no limit that would have to be lifted.
                await self.limit(found)
        return came

    async def _fill(self, found: Expanded, origin: Origin) -> None:
        storage, pool, name, size = self._storage, found.container.pool, found.name, root_size(found)
        match origin:
            case source.Copy():
                await self._copy(pool, name, size, origin)
            case source.SnapshotCopy(id=id, snapshot=snapshot):
                async with self._node.locks.hold(id, "copy"):
                    copied = intents.current(self._node, id)
                    snapshot_rules.find(self._node.store.view(), id, snapshot)  # It may have been deleted meanwhile.
                    await storage.snapshots.become_container(pool, name, copied.pool, copied.name, snapshot, size)
            case source.Migration():
                await origin.sink.fill(pool, name, size)
            case source.Archive():
                await self._unpack(pool, name, size, origin)
            case source.Image():
                await storage.create_container(pool, name, image=origin.fingerprint, size=size)
            case _:
                path = await storage.create_container(pool, name, size=size)
                await trio.Path(path / "rootfs").mkdir(mode=0o755)
                await tree.sync_names(path)

    async def _copy(self, pool: str, name: str, size: str, origin: source.Copy) -> None:
        """Copies a container with its snapshots, perhaps into another pool."""
        snapshots = [snapshot.name for snapshot in origin.snapshots]
        async with self._node.locks.hold(origin.id, "copy"):
            copied = intents.readable(self._node, origin.id)
            still = pause(self._runner.live(origin.id))
            await self._storage.copy_container(pool, name, copied, snapshots, size, still)

    async def _unpack(self, pool: str, name: str, size: str, origin: source.Archive) -> None:
        if origin.backend:
            saved = [snapshot.name for snapshot in origin.snapshots]
            await self._storage.unpack_container(pool, name, origin.path, origin.backend, saved, origin.inner, size)
            return
        unpack = partial(archive.unpack, origin.path)
        await self._storage.fill_container(pool, name, partial(unpack, archive.CONTAINER), size)
        for snapshot in origin.snapshots:
            fill = partial(unpack, f"{archive.SNAPSHOTS}/{snapshot.name}")
            await self._storage.snapshots.fill(pool, name, snapshot.name, fill, size)

    @contextmanager
    def resizing(self, found: Expanded, wanted: Mapping[str, Any]) -> Iterator[None]:
        """Notes during the block that a root disk may get another size, if the fields that are `wanted` can change it:
        the document says it before the disk has it."""
        if (wanted["devices"], wanted["profiles"]) == (found.container.devices, found.profiles):
            yield
            return
        if self.is_half_renamed(found.id):  # It has one note.
            raise NodeError("A rename of the container was broken off: start or rename it, which takes that back")
        self._node.notes.put(VOLUMES, found.id, VolumeWork("resize", found.container.pool, found.name))
        try:
            yield
        finally:
            self.forget_intent(found.id)

    async def limit(self, found: Expanded) -> None:
        """Limits a root disk to the size that its device says."""
        await self.set_quota(found.container, root_size(found))

    async def set_quota(self, container: Container, size: str) -> None:
        """Limits the root disk, where the driver can; elsewhere the size is a wish (spec/storage.md)."""
        driver = self._storage.driver(container.pool)
        if driver.capabilities.quotas:
            await driver.set_quota(Volume(Kind.CONTAINER, container.name, container.volume), parse_size(size))

    async def remove(self, container: Container, snapshots: Iterable[str] = ()) -> None:
        """Removes what a container has on this host, with the snapshots of these names, but its logs, which stay for a
        while."""
        await self._storage.delete_container(container.pool, container.name, snapshots)
        await trio.to_thread.run_sync(self._runner.forget, container.name)

    async def take(self, container: Container, snapshots: Iterable[str]) -> None:
        """Has here what a container has in a pool that all members see, and that another one had in use."""
        storage, pool, name = self._storage, container.pool, container.name
        await storage.shared.take(pool, name, snapshots)
        storage.link(name, storage.container_path(pool, name))
        storage.snapshots.link(pool, name)

    async def leave(self, container: Container, snapshots: Iterable[str]) -> None:
        """As `remove`, for a container that another member has by now: volumes that both see stay."""
        if self._storage.shared.has(container.pool):
            await self._storage.shared.release(container.pool, container.name, snapshots)
            self._storage.unlink(container.name)
            self._storage.snapshots.link(container.pool, container.name)
            await trio.to_thread.run_sync(self._runner.forget, container.name)
        else:
            await self.remove(container, snapshots)

    async def remove_all(self, id: str, container: Container) -> None:
        """Removes what a container has on this host, with all its snapshots and backups."""
        remove_backups(self._node.directory, [backup for backup, _ in self._node.store.view().all(BACKUPS, id)])
        await self.remove(container, self.snapshots(id))
        self._runner.owners.forget(id)

    async def copy_to_pool(self, found: Expanded, pool: str, snapshots: Iterable[str]) -> None:
        """Copies what a stopped container has in its pool into another one, with the snapshots of these names."""
        container, size = found.container, root_size(found)
        await self._storage.copy_container(pool, found.name, container, list(snapshots), size)
        await self.set_quota(msgspec.structs.replace(container, pool=pool), size or "0")

    async def secure(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Has on the disk what a container has in a pool, before it is removed where it was: a power cut would take
        both."""
        storage = self._storage
        async with storage.snapshots.mounted(pool, name, snapshots) as paths:
            await tree.sync(storage.container_path(pool, name), *paths.values())

    async def leave_pool(self, pool: str, name: str, snapshots: Iterable[str], container: Container) -> None:
        """Removes what a container has, or had under a former `name`, in a pool in which it is not."""
        await self._storage.delete_container(pool, name, snapshots)
        self._storage.link(container.name, self._storage.container_path(container.pool, container.name))
        self._storage.snapshots.link(container.pool, container.name)

    def snapshots(self, id: str) -> list[str]:
        """The names of a container's snapshots, whatever their phase, oldest first."""
        found = (snapshot for _, snapshot in self._node.store.view().all(SNAPSHOTS, id))
        return [snapshot.name for snapshot in sorted(found, key=lambda snapshot: snapshot.created_at)]

    async def rename(self, id: str, pool: str, old: str, new: str) -> None:
        """Renames volumes and logs; nothing when they bear the new name already. `forget_intent` follows."""
        self._node.notes.put(VOLUMES, id, VolumeWork("rename", pool, old, new))
        await self._storage.rename_container(pool, old, new)
        for snapshot in self.snapshots(id):
            await self._storage.snapshots.rename(pool, (old, snapshot), (new, snapshot))
        await trio.to_thread.run_sync(self._runner.rename, old, new)

    def is_half_renamed(self, id: str) -> bool:
        """Whether a rename has its note."""
        intent = self._node.notes.get(VOLUMES, id, VolumeWork)
        return intent is not None and intent.work == "rename"

    async def finish_rename(self, id: str) -> None:
        """Has volumes and logs bear the name that the document says. The note of a rename stays until they do."""
        if (intent := self._node.notes.get(VOLUMES, id, VolumeWork)) and intent.work == "rename":
            await self._finish_intent(id, intent, self._node.store.view().get(CONTAINERS, id))
            self.forget_intent(id)

    async def finish_snapshot_rename(self, id: str) -> None:
        """The same for the volume of a snapshot, by its id."""
        intent = self._node.notes.get(intents.SNAPSHOTS, id, SnapshotWork)
        if intent is None or intent.work != "rename":
            return
        view = self._node.store.view()
        owner, snapshot = view.get(CONTAINERS, intent.container), view.get(SNAPSHOTS, id, intent.container)
        if owner is not None and snapshot is not None:
            old, new = intent.names
            wrong = new if snapshot.name == old else old
            if wrong not in self.snapshots(intent.container):
                await self._storage.snapshots.name_back(owner.pool, (owner.name, wrong), (owner.name, snapshot.name))
        self._node.notes.delete(intents.SNAPSHOTS, id, durably=True)

    async def finish(self) -> list[str]:
        """Undoes creations and finishes renames, deletions and new sizes that a daemon of before did not end; returns
        the ids of the containers whose documents are to go."""
        view = self._node.store.view()
        for id, intent in list(self._node.notes.all(VOLUMES, VolumeWork)):
            with left_work(container=id):
                await self._finish_intent(id, intent, view.get(CONTAINERS, id))
                self.forget_intent(id)
        mine = [(id, one) for id, one in view.all(CONTAINERS) if one.member == self._node.member]
        gone = [id for id, container in mine if container.phase == "pending"]
        for id, container in mine:
            if container.phase == "deleting":
                with left_work(container=id):
                    async with self._node.locks.hold(id, "delete"):
                        if self._node.store.view().get(CONTAINERS, id):  # Else a client has, and the name is free.
                            await self.remove_all(id, container)
                            gone.append(id)
        return gone

    async def _finish_intent(self, id: str, intent: VolumeWork, container: Container | None) -> None:
        if intent.work == "rename" and container is not None and container.pool == intent.pool:
            wrong = intent.new if container.name == intent.name else intent.name
            if not self._is_claimed(id, intent.pool, wrong):
                await self._storage.name_back(intent.pool, wrong, container.name, self.snapshots(id))
                await trio.to_thread.run_sync(self._runner.rename, wrong, container.name)
        elif intent.work == "create" and (container is None or container.phase == "pending"):
            await self._remove_unless_named(id, intent)
        elif intent.work == "resize" and container is not None:
            await self.limit(expand(self._node.store.view(), id))

    def _is_claimed(self, id: str, pool: str, name: str) -> bool:
        """Whether the volume of a name may be another container's: the old one is free once a rename is committed."""
        view = self._node.store.view()
        other = names.bearer(view, name)
        bearer = view.get(CONTAINERS, other) if other and other != id else None
        if bearer is None or bearer.pool != pool:
            return False
        return bearer.member == self._node.member or self._storage.shared.has(pool)

    async def _remove_unless_named(self, id: str, intent: VolumeWork) -> None:
        """Removes what a creation began, unless the name has gone to another container meanwhile."""
        if names.bearer(self._node.store.view(), intent.name) in (None, id):
            made = Container(name=intent.name, member=self._node.member, pool=intent.pool)
            await self.remove(made, intent.snapshots)


async def _snapshots(origin: Origin, pool: str) -> tuple[Snapshot, ...]:
    """Those that come along."""
    match origin:
        case source.Migration():
            return await origin.sink.meet(pool)
        case source.Copy() | source.Archive():
            return origin.snapshots
    return ()
