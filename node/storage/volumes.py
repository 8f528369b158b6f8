"""The volumes of this member that have documents: made, copied, renamed and removed, and finished after a crash.

Owns the order of document and host; refuses to decide what is allowed (`volume_rules.py`)."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

import msgspec
import structlog

from lxdnode.drivers.config import filled, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import keys, tree
from lxdnode.drivers.storage.base import Driver, ImageContent, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import NodeError, NotFound, NotImplementedHere
from lxdnode.node.members.rules import find_member
from lxdnode.node.migration.messages import Header
from lxdnode.node.migration.session import Item, Named, Report, Sink, connected, send
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import POOLS, VOLUMES, Volume, names_of
from lxdnode.node.store.documents import Draft

T = TypeVar("T")
Confirm = Callable[[Draft, str, str], None]
"""What is written once the data of a volume are there, of which it gets pool and id."""
logger = structlog.get_logger(__name__)


_RENAMES, _CHANGES = "renames", "volume-changes"
"""The kinds of notes, by the volume's id."""


class _Rename(msgspec.Struct):
    """The note that a volume (its id) gets another name: on the host it bears one of the two."""

    names: tuple[str, str]


def on_host(volume: Volume) -> HostVolume:
    """A volume as drivers know it."""
    is_snapshot = volume.kind == "container" and "/" in volume.name
    return HostVolume(Kind.SNAPSHOT if is_snapshot else Kind(volume.kind), volume.name, volume.config)


class _Change(msgspec.Struct):
    """The note that a volume (its id) gets another configuration: on the host, its size and keys are those of the
    document or the new ones."""


async def _limit(driver: Driver, volume: Volume, old: str, new: str) -> None:
    if old != new:
        await driver.set_quota(on_host(volume), parse_size(new))


def _check_alone(header: Header) -> None:
    """NodeError for a volume that has snapshots, which there are none of here: a source may send them first, and what
    came would be the oldest of them, called by the volume's name."""
    if names := ", ".join(snapshot.name for snapshot in header.snapshots):
        raise NodeError(
            f"The volume has snapshots, which lxd-node does not keep for custom volumes: {names}. "
            "Copy it on its own server with --volume-only, and send the copy"
        )


class Volumes:
    """Custom volumes on this member, and unpacked images. `author` of a write is who asked."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    async def create(self, pool: str, volume: Volume, author: str) -> None:
        """Makes an empty volume. NodeError with LXD's words."""
        await self._make(pool, volume, author, lambda driver: driver.create_volume(on_host(volume)))

    async def unpack(self, pool: str, image: ImageContent, author: str) -> None:
        """Makes the volume of an image. What has its place is removed: it was to be the same, and no document says
        that it is whole."""
        volume = Volume(name=image.fingerprint, member=self._node.member, kind="image")

        async def make(driver: Driver) -> None:
            await driver.delete_volume(on_host(volume))
            await driver.create_volume(on_host(volume), image=image)

        view = self._node.store.view()
        if left := view.find(names_of(view.named(POOLS, pool)[0], volume), volume.name):
            await self.reconcile(left)
        await self._make(pool, volume, author, make)

    async def copy(self, pool: str, volume: Volume, source_pool: str, source: str, author: str) -> None:
        """Makes a volume with the content of another one on this member, whose keys it keeps where they fit."""
        view = self._node.store.view()
        source_id, _record = view.named(POOLS, source_pool)
        holders = volume_rules.holders(view, source_id, source)
        if not holders:
            raise NotFound(f"Volume '{source}' not found")
        if self._node.member not in holders:
            raise NotImplementedHere(f"Volume {source} is on another member: copies between members are not served yet")
        async with self._node.locks.hold(holders[self._node.member], "copy"):
            await self._copy(pool, volume, source_pool, holders[self._node.member], author)

    async def _copy(
        self, pool: str, volume: Volume, source_pool: str, id: str, author: str, *, replaces: bool = False
    ) -> None:
        """Copies a volume of this member, whose lock the caller holds: its owners stay as they are recorded.

        `replaces`: the copy has its users from then on, and the volume is marked for deletion, by one change of the
        documents: who falls before or after leaves one of them, not two."""
        source = volume_rules.locate(self._node.store.view(), id)[1]
        maps = {key: source.config.get(key, "") for key in keys.MAPS}
        copied = msgspec.structs.replace(volume, config=filled(volume.config | maps))
        origin = self._pools.driver(source_pool)

        async def make(driver: Driver) -> None:
            await driver.copy_volumes([on_host(source)], [on_host(copied)], origin=origin)

        def confirm(draft: Draft, pool_id: str, copy: str) -> None:
            volume_rules.confirm(draft, pool_id, copy)
            if replaces:
                volume_rules.hand_over(draft, draft.named(POOLS, source_pool), id, pool, volume.name)

        await self._make(pool, copied, author, make, confirm)

    async def send(self, pool: str, id: str, sockets: Named, report: Report) -> None:
        """Sends a volume to who is at the other end of `sockets`, used or not (spec/migration.md 7)."""
        pool_id, _record = self._node.store.view().named(POOLS, pool)
        await connected(sockets)
        async with self._node.locks.hold(id, "migrate"):
            volume = volume_rules.get(self._node.store.view(), pool_id, id)
            item = Item(volume.name, self._pools.driver(pool).path(on_host(volume)))
            await send(sockets, Header(), [item], report)

    async def receive(self, pool: str, volume: Volume, sockets: Named, report: Report, author: str) -> None:
        """Makes a volume of what comes over `sockets`. NodeError when that breaks off; nothing is left then."""
        sink, volume = Sink(sockets, report), self._known(pool, volume)

        async def make(driver: Driver) -> None:
            async with Undo() as undo:
                path = await driver.create_volume(on_host(volume))
                undo.add(f"delete {volume.name}", driver.delete_volume, on_host(volume))
                await sink.meet(_check_alone)
                await sink.fill(path, volume.name)
                await tree.sync(path)

        try:
            await self._make(pool, volume, author, make)
        except (DriverError, NodeError) as error:
            raise NodeError(f"Error transferring storage volume: {error}") from error
        await sink.end()

    def _known(self, pool: str, volume: Volume) -> Volume:
        """A volume of another server without the keys that only other drivers or newer servers have, as LXD takes it:
        the client sends all that the source has."""
        driver = self._node.store.view().named(POOLS, pool)[1].driver
        known = keys.known_volume_keys(driver, volume.config)
        if left_out := sorted(volume.config.keys() - known.keys()):
            logger.warning("keys that volumes do not have here are left out", volume=volume.name, keys=left_out)
        return msgspec.structs.replace(volume, config=known)

    def copied_config(
        self, pool: str, source_pool: str, source: str, asked: Mapping[str, str] = MappingProxyType({})
    ) -> dict[str, str]:
        """The configuration of a copy: what it keeps of the source's, and what the client has asked for. `lxc` asks for
        all that the source has; of that, what this pool's driver does not take is left out."""
        view = self._node.store.view()
        source_id, _record = view.named(POOLS, source_pool)
        for id in volume_rules.holders(view, source_id, source).values():
            config = volume_rules.get(view, source_id, id).config
            driver = view.named(POOLS, pool)[1].driver
            known = keys.known_volume_keys(driver, config)
            wanted = {key: value for key, value in asked.items() if key in known or config.get(key) != value}
            return keys.fitting_volume_keys(driver, config) | wanted
        raise NotFound(f"Volume '{source}' not found")

    async def _make(
        self,
        pool: str,
        volume: Volume,
        author: str,
        make: Callable[[Driver], object],
        confirm: Confirm = volume_rules.confirm,
    ) -> None:
        driver = self._pools.driver(pool)
        fresh = msgspec.structs.replace(volume, member=self._node.member, incarnation=self._incarnation())
        request = f"create volume {volume.name}"

        def reserve(draft: Draft) -> tuple[str, str]:
            pool_id, record = draft.named(POOLS, pool)
            return pool_id, volume_rules.reserve(draft, pool_id, record, fresh)

        pool_id, id = await self._write(author, request, reserve)
        async with self._node.locks.hold(id, "create"), Undo() as undo:
            undo.add(f"forget volume {volume.name}", self._forget, pool_id, id, author)
            await make(driver)  # type: ignore[misc]  # a driver's coroutine
            undo.add(f"delete volume {volume.name}", driver.delete_volume, on_host(fresh))
            if driver.capabilities.quotas:  # A copy has the limit of its source.
                await driver.set_quota(on_host(fresh), parse_size(fresh.config.get("size", "")))
            await self._write(author, request, lambda draft: confirm(draft, pool_id, id), undo)

    async def change(self, pool: str, id: str, description: str, config: Mapping[str, str], author: str) -> None:
        """Gives a volume of this member another description and configuration, and the size that it says."""
        driver, pool_id = self._pools.driver(pool), self._node.store.view().named(POOLS, pool)[0]

        def replace(draft: Draft) -> None:
            volume_rules.replace(draft, draft.named(POOLS, pool), id, description, config)

        async with self._node.locks.hold(id, "change"), Undo() as undo:
            volume = volume_rules.get(self._node.store.view(), pool_id, id)
            self._dry_run(replace)
            old, new = volume.config.get("size", ""), config.get("size", "")
            self._node.notes.put(_CHANGES, id, _Change())
            undo.add("remove the intent", self._node.notes.delete, _CHANGES, id)
            undo.add(f"limit volume {volume.name} as before", _limit, driver, volume, new, old)
            await _limit(driver, volume, old, new)
            undo.add(f"configure volume {volume.name} as before", driver.configure_volume, on_host(volume))
            await driver.configure_volume(on_host(msgspec.structs.replace(volume, config=dict(config))))
            await self._write(author, f"change volume {volume.name}", replace, undo)
        self._node.notes.delete(_CHANGES, id)

    async def rename(self, pool: str, id: str, name: str, author: str) -> None:
        """Gives a volume of this member another name."""
        driver = self._pools.driver(pool)
        view = self._node.store.view()
        pool_id, _record = view.named(POOLS, pool)
        async with self._node.locks.hold(id, "rename"), Undo() as undo:
            old = volume_rules.get(self._node.store.view(), pool_id, id)
            self._dry_run(lambda draft: volume_rules.rename(draft, draft.named(POOLS, pool), id, name))
            self._node.notes.put(_RENAMES, id, _Rename((old.name, name)))
            undo.add("remove the intent", self._node.notes.delete, _RENAMES, id)
            await driver.rename_volume(on_host(old), name)
            undo.add(f"rename volume {old.name} back", driver.rename_volume, HostVolume(Kind.CUSTOM, name), old.name)
            await self._write(
                author,
                f"rename volume {old.name}",
                lambda draft: volume_rules.rename(draft, draft.named(POOLS, pool), id, name),
                undo,
            )
        self._node.notes.delete(_RENAMES, id)

    async def move(self, pool: str, id: str, new_pool: str, new: str, author: str) -> None:
        """Moves a volume of this member into another pool: copied, its users given to the copy, then removed."""
        driver = self._pools.driver(pool)
        pool_id, _record = self._node.store.view().named(POOLS, pool)
        async with self._node.locks.hold(id, "move"):
            old = volume_rules.get(self._node.store.view(), pool_id, id)
            volume_rules.check_renamable(self._node.store.view(), pool, old)
            config = self.copied_config(new_pool, pool, old.name)
            copied = Volume(name=new, member=self._node.member, description=old.description, config=config)
            await self._copy(new_pool, copied, pool, id, author, replaces=True)
            await driver.delete_volume(on_host(old))
            await self._forget(pool_id, id, author)

    def _dry_run(self, rule: Callable[[Draft], object]) -> None:
        """Runs a rule on the newest snapshot for its refusals alone, before the host is touched."""
        rule(Draft(self._node.log.state))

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

    def path(self, pool: str, name: str) -> Path:
        """Where a custom volume of this member is; `name` may be the `custom/NAME` of a device. NotFound."""
        view = self._node.store.view()
        name = name.removeprefix("custom/")
        pool_id, _record = view.named(POOLS, pool)
        holders = volume_rules.holders(view, pool_id, name)
        if self._node.member not in holders:
            found = ", ".join(member.name for number in holders if (member := find_member(view, number)))
            words = f"is on {found}: move the container there" if found else "is not there"
            raise NotFound(f'Storage volume "{name}" of type "custom" {words}')
        return self._pools.driver(pool).path(HostVolume(Kind.CUSTOM, name))

    # What a daemon that died has left.

    async def finish(self) -> None:
        """Has volumes whose change was broken off bear the names, and have the sizes, that their documents say. Needs
        all documents."""
        for id, intent in list(self._node.notes.all(_RENAMES, _Rename)):
            async with self._node.locks.hold(id, "rename"):
                with suppress(NotFound):
                    await self._name_as_documented(id, intent.names)
                self._node.notes.delete(_RENAMES, id)
        for id in self._node.notes.names(_CHANGES):
            async with self._node.locks.hold(id, "change"):
                with suppress(NotFound):
                    await self._configure_as_documented(id)
                self._node.notes.delete(_CHANGES, id)

    async def _configure_as_documented(self, id: str) -> None:
        pool, volume = volume_rules.locate(self._node.store.view(), id)
        driver = self._pools.driver(pool)
        if driver.capabilities.quotas:
            await driver.set_quota(on_host(volume), parse_size(volume.config.get("size", "")))
        await driver.configure_volume(on_host(volume))

    async def _name_as_documented(self, id: str, names: tuple[str, str]) -> None:
        pool, volume = volume_rules.locate(self._node.store.view(), id)
        driver, wrong = self._pools.driver(pool), names[volume.name == names[0]]
        is_there = await driver.has_volume(on_host(volume))
        if not is_there and await driver.has_volume(HostVolume(Kind.CUSTOM, wrong)):
            await driver.rename_volume(HostVolume(Kind.CUSTOM, wrong), volume.name)

    def reconciler(self) -> Reconciler:
        """Finishes volumes that a former daemon of this member was making or removing."""
        return Reconciler(VOLUMES.name, self._ids, self.reconcile)

    def _ids(self) -> Iterable[str]:
        view = self._node.store.view()
        return [id for pool_id, _pool in view.all(POOLS) for id, _volume in view.all(VOLUMES, pool_id)]

    async def reconcile(self, id: str) -> None:
        """Removes a volume that is pending by a daemon of the past, or whose removal was interrupted."""
        if self._left(id):
            async with self._node.locks.hold(id, "clean up"):
                if found := self._left(id):  # Nobody was about to remove it.
                    pool_id, pool, volume = found
                    await self._pools.driver(pool).delete_volume(on_host(volume))
                    await self._forget(pool_id, id, f"member:{self._node.member}")

    def _left(self, id: str) -> tuple[str, str, Volume] | None:
        """(pool's id, its name, record) of a volume of this member that is to be removed, or None."""
        view = self._node.store.view()
        for pool_id, pool in view.all(POOLS):
            volume = view.get(VOLUMES, id, pool_id)
            if volume is not None and volume.member == self._node.member:
                is_lost = volume.phase == "pending" and volume.incarnation < self._incarnation()
                return (pool_id, pool.name, volume) if is_lost or volume.phase == "deleting" else None
        return None
