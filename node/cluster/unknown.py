"""List, adopt and delete orphaned volumes: those in this member's pools that have no database record.

Orphans result from restoring a database backup or from copying data into a pool. They are adopted or deleted only on
request.
"""

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import DIRECTORIES, Kind, Volume
from lxdnode.node.cluster import former
from lxdnode.node.cluster.former import Former
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.containers import names as container_names
from lxdnode.node.containers import rules
from lxdnode.node.containers.backups import tarballs
from lxdnode.node.containers.backups.format import Saved
from lxdnode.node.containers.configuration import find_requested
from lxdnode.node.containers.records import CONTAINERS, KIND, overlay
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import NodeError
from lxdnode.node.members.rules import name_of
from lxdnode.node.node import Node
from lxdnode.node.profiles.records import KIND as PROFILE
from lxdnode.node.storage import volume_names, volume_rules
from lxdnode.node.storage.records import POOLS, VOLUME_SNAPSHOTS, VolumeSnapshot
from lxdnode.node.storage.records import Volume as Custom
from lxdnode.node.storage.snapshot_rules import check_free
from lxdnode.node.store.documents import Draft, View


class Item(msgspec.Struct):
    """The result for one orphaned volume.

    Attributes:
        name: Path of the volume, such as `POOL/containers/NAME`.
        source: Where its recovered metadata came from.
        problem: Why it cannot be adopted or deleted.
    """

    name: str
    source: str = ""
    problem: str = ""


@dataclass(frozen=True)
class _Found:
    pool: str
    volume: Volume

    @property
    def name(self) -> str:
        return f"{self.pool}/{self.volume.path}"


class Unknown:
    """Lists, adopts and deletes orphaned volumes, identified by path. A failure for one does not affect the others."""

    def __init__(self, node: Node, nouns: Nouns) -> None:
        self._node = node
        self._storage = nouns.storage
        self._containers = nouns.containers

    async def look(self) -> list[Item]:
        """Return all orphaned volumes, each with the result that adopting it would have."""
        draft = Draft(self._node.log.state)  # One dry-run transaction for all, since a snapshot needs its container.

        async def write(found: _Found, was: Former) -> None:
            self._write(draft, found, was)

        return await self._treat(await self._found(), write)

    async def adopt(self, names: Collection[str], author: str) -> list[Item]:
        """Recreate the container, snapshot and custom volume records of orphans. A running container keeps running."""
        await self._node.until_ready()
        storage = self._storage

        async def take(found: _Found, was: Former) -> None:
            id = await self._node.store.transact(
                lambda draft: self._write(draft, found, was), author=author, request=f"adopt {found.name}"
            )
            if storage.shared.has(found.pool):  # It may not be active on any member.
                await storage.driver(found.pool).make_ready(found.volume)
            if found.volume.kind is Kind.CONTAINER:
                storage.link(found.volume.name, storage.container_path(found.pool, found.volume.name))
                await self._containers.runner.take_up(id)
            elif found.volume.kind is Kind.SNAPSHOT:
                storage.snapshots.link(found.pool, found.volume.name.partition("/")[0])

        async with self._chosen(names) as volumes:
            return await self._treat(volumes, take)

    async def forget(self, names: Collection[str]) -> list[Item]:
        """Delete the named orphaned volumes."""
        await self._node.until_ready()
        runtime, done = self._containers.runner.runtime, []
        async with self._chosen(names) as volumes:
            running = dict(await trio.to_thread.run_sync(lambda: list(runtime.scan())))
            for found in volumes:
                item = Item(found.name, "deleted")
                try:
                    if found.volume.kind is Kind.CONTAINER and found.volume.name in running:
                        raise NodeError("the container is running: adopt it, then stop and delete it")
                    await self._delete(found)
                except (NodeError, DriverError) as error:
                    item = Item(found.name, problem=str(error))
                done.append(item)
        return done

    @asynccontextmanager
    async def _chosen(self, names: Collection[str]) -> AsyncIterator[list[_Found]]:
        """Yield the named orphans, while blocking other adoptions and deletions on this member.

        Raises:
            NodeError: It cannot currently be confirmed that they are orphaned.
        """
        async with self._node.locks.hold("unknown", "adopt or forget"):
            if await self._node.store.barrier() is not None:
                raise NodeError(
                    "Cannot confirm which volumes are orphaned without quorum: try again when a majority of "
                    "the members is online"
                )
            if self._node.locks.is_any_object_held:
                # A volume that is being renamed has a name with no record yet.
                raise NodeError("Containers or volumes of this member are being changed: try again when that is done")
            chosen = [found for found in await self._found() if found.name in names]
            for found in chosen:
                _check_unpromised(self._node.store.view(), found)
            yield chosen

    async def _delete(self, found: _Found) -> None:
        """Delete an orphaned volume, and its symlink unless that points to a same-named container in another pool."""
        driver = self._storage.driver(found.pool)
        await driver.delete_volume(found.volume)
        container = found.volume.name.partition("/")[0]
        link = self._node.directory / DIRECTORIES[found.volume.kind][0] / container
        target = driver.path(Volume(found.volume.kind, container))
        if link.is_symlink() and link.readlink() == target and not target.exists():
            link.unlink()

    async def _found(self) -> list[_Found]:
        return [_Found(*one) for one in await self._storage.find_unknown(self._node.store.view())]

    async def _treat(self, volumes: list[_Found], work: Callable[[_Found, Former], Awaitable[None]]) -> list[Item]:
        """Recover the metadata of each orphaned volume, call `work` with it, and return the results."""
        stores = await trio.to_thread.run_sync(lambda: list(former.stores(self._node.directory))) if volumes else []
        done, host = [], self._containers.runner.range
        for found in volumes:
            try:
                async with self._storage.driver(found.pool).mounted(found.volume) as path:
                    was = await trio.to_thread.run_sync(former.recall, found.pool, found.volume, path, stores, host)
                await work(found, was)
                done.append(Item(found.name, was.source))
            except (NodeError, DriverError) as error:
                done.append(Item(found.name, problem=str(error)))
        return done

    def _write(self, draft: Draft, found: _Found, was: Former) -> str:
        """Write the records for an orphaned volume, and return the ID of its container or custom volume.

        Raises:
            NodeError: The volume cannot be adopted.
        """
        if isinstance(was.was, Custom):
            pool_id, pool = draft.named(POOLS, found.pool)
            fresh = msgspec.structs.replace(was.was, member=self._node.member)
            id = volume_rules.reserve(draft, pool_id, pool, fresh)
            volume_rules.confirm(draft, pool_id, id)
            return id
        if isinstance(was.was, VolumeSnapshot):
            return self._write_snapshot(draft, found, was.volume, was.was)
        saved = _fitting(draft, was.was, found.pool)
        if found.volume.kind is Kind.SNAPSHOT:
            id = self._owner(draft, found)
            snapshot_rules.add(draft, id, tarballs.snapshot(draft, saved))
            return id
        _check_name(draft, found)
        id = was.id if was.id and draft.get(CONTAINERS, was.id) is None else str(uuid.uuid4())
        rules.reserve(draft, id, tarballs.wanted(saved.name, saved, ""), self._containers.host, "")
        rules.confirm(draft, id)
        return id

    def _write_snapshot(self, draft: Draft, found: _Found, volume: str, snapshot: VolumeSnapshot) -> str:
        id = volume_rules.find(draft, {"pool": found.pool, "source": volume}, self._node.member)
        if id is None:
            raise NodeError(f"there is no volume {volume} on this pool")
        check_free(draft, id, snapshot.name)
        draft.put(VOLUME_SNAPSHOTS, found.volume.name, snapshot, id)
        return id

    def _owner(self, draft: Draft, found: _Found) -> str:
        """Return the ID of an orphaned snapshot's container, or raise NodeError if it is not on the same member and
        pool.
        """
        name = found.volume.name.partition("/")[0]
        id = draft.find(KIND, name)
        record = draft.get(CONTAINERS, id) if id else None
        if id is None or record is None or (record.member, record.pool) != (self._node.member, found.pool):
            raise NodeError(f"there is no container {name} on this pool")
        return id


def _check_unpromised(view: View, found: _Found) -> None:
    """Raise NodeError if a volume may belong to an unfinished rename or move, here or on another member of a shared
    pool.
    """
    name, is_custom = found.volume.name.partition("/")[0], found.volume.kind is Kind.CUSTOM
    if volume_names.is_promised(view, name) if is_custom else container_names.is_promised(view, name):
        raise NodeError(f"{found.name} may belong to an unfinished rename or move, which its member will complete")


def _check_name(draft: Draft, found: _Found) -> None:
    """Raise NodeError if an existing container has the same name as an orphaned one."""
    name = found.volume.name
    if draft.find(KIND, name) is not None:
        member = name_of(draft, rules.owner(draft, name))
        raise NodeError(
            f"a container {name} already exists on member {member}: rename it (lxc rename {name} NEW) and "
            f"adopt this volume, or delete this volume (lxd-node forget {found.name})"
        )


def _fitting(draft: Draft, saved: Saved, pool: str) -> Saved:
    """Return recovered metadata with only the profiles that exist, and with the root disk on the orphan's pool."""
    names = [name for name in saved.profiles if draft.find(PROFILE, name) is not None]
    there = [profile for _, profile in find_requested(draft, names)]
    devices = snapshot_rules.on_pool(saved.devices, overlay(there, {}, saved.devices)[1], pool)
    return msgspec.structs.replace(saved, profiles=names, devices=devices)
