"""Custom volumes that are made of others, with their snapshots: copied, moved, or refreshed.

Owns that what comes is whole before it counts. A refresh first brings the new files as a snapshot that no client sees,
and then restores that. Refuses to know how data come from another server (`volume_migrations.py`)."""

import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import msgspec

from lxdnode.drivers.config import filled
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import Invalid, NotFound, NotImplementedHere
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible, point_of_no_return
from lxdnode.node.storage import snapshot_rules, volume_rules
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import POOLS, Volume, VolumeSnapshot, on_host, snapshot_on_host
from lxdnode.node.storage.volume_snapshots import CheckIdle, Restore
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.documents import Draft, View

MOVE = "move to another pool"
"""The work during which no container gets a volume: what it wrote would not be in the copy."""


@dataclass(frozen=True)
class Source:
    """What is copied of a volume of this member (its `id`): one `snapshot` by name, or the volume, with its snapshots
    or `alone`."""

    id: str
    snapshot: str = ""
    alone: bool = False

    def volume(self, view: View) -> HostVolume:
        """What becomes the new volume. NotFound."""
        if not self.snapshot:
            return on_host(volume_rules.locate(view, self.id)[1])
        id, snapshot = snapshot_rules.find(view, self.id, self.snapshot)
        return snapshot_on_host(id, snapshot.config)

    def snapshots(self, view: View) -> dict[str, VolumeSnapshot]:
        """Those that come along, by id, the oldest first."""
        return {} if self.snapshot or self.alone else snapshot_rules.all_of(view, self.id)


@dataclass(frozen=True)
class Target:
    """What is to be made in a `pool` of this member. With `refresh`, a volume that bears the name already gets the
    files instead. It gets the source's list of snapshots as well, unless it is to get the files `alone`."""

    pool: str
    volume: Volume
    author: str
    refresh: CheckIdle | None = None
    alone: bool = False


@dataclass(frozen=True)
class Content:
    """What comes. `fill(driver, snapshots, volume)` makes the data of those `snapshots` that it is given by name, and
    of the volume, which is not left when that fails. `has_dates`: the source has told when they were made."""

    snapshots: Sequence[VolumeSnapshot]
    fill: Callable[[Driver, Mapping[str, HostVolume], HostVolume], Awaitable[None]]
    has_dates: bool = True


class VolumeCopies:
    """Methods raise NodeError, or DriverError with the host's words."""

    def __init__(self, node: Node, pools: Pools, volumes: Volumes) -> None:
        self._node = node
        self._pools = pools
        self._volumes = volumes
        self._snapshots = volumes.snapshots

    def source(self, pool: str, name: str, alone: bool) -> Source:
        """The volume or snapshot (`VOLUME/SNAP`) of a name on this member."""
        view = self._node.store.view()
        name, _, snapshot = name.partition("/")
        holders = volume_rules.holders(view, view.named(POOLS, pool)[0], name)
        if not holders:
            raise NotFound(f"Volume '{name}' not found")
        if self._node.member not in holders:
            raise NotImplementedHere(f"Volume {name} is on another member: name that with --target, or migrate it")
        return Source(holders[self._node.member], snapshot, alone)

    def refreshed(self, target: Target) -> str | None:
        """The id of the volume that is to be refreshed, if there is one."""
        disk = {"pool": target.pool, "source": target.volume.name}
        return volume_rules.find(self._node.store.view(), disk, self._node.member) if target.refresh else None

    async def copy(self, source: Source, target: Target) -> None:
        """Copies within this member. The copy has the source's keys where they fit, and those that are asked for."""
        old = self.refreshed(target)
        if old == source.id:
            raise Invalid(f"Volume '{target.volume.name}' cannot be refreshed from itself: restore a snapshot of it")
        async with AsyncExitStack() as stack:
            for id in sorted(filter(None, (source.id, old))):  # In one order, or two refreshes wait for each other.
                with interruptible():
                    await stack.enter_async_context(self._snapshots.held(id, "copy"))
            target, content = self._configured(target, source), self._content(source)
            await (self.refresh(old, target, content) if old else self.make(target, content))

    async def move(self, id: str, pool: str, name: str, author: str) -> None:
        """Moves a volume into another pool. One change of the documents gives its users to the copy and marks it for
        deletion: a daemon that dies before or after leaves one volume, not two."""
        async with self._snapshots.held(id, MOVE) as (origin, old):
            volume_rules.check_renamable(self._node.store.view(), origin.pool, old)

            def hand_over(draft: Draft) -> None:
                volume_rules.hand_over(draft, draft.named(POOLS, origin.pool), id, pool, name)

            target = self._configured(Target(pool, msgspec.structs.replace(old, name=name), author), Source(id))
            await self.make(target, self._content(Source(id)), hand_over)
        await self._volumes.reconcile(id)

    def _configured(self, target: Target, source: Source) -> Target:
        """`lxc` asks for all keys that the source has. Of these, what the new pool does not take is left out."""
        view = self._node.store.view()
        origin = msgspec.structs.replace(volume_rules.locate(view, source.id)[1], config=source.volume(view).config)
        config, driver = origin.config, origin.keys_of(self._pools.driver(target.pool).name)
        known, asked = keys.known_volume_keys(driver, config), target.volume.config
        wanted = {key: value for key, value in asked.items() if key in known or config.get(key) != value}
        whole = filled(snapshot_rules.with_maps(keys.fitting_volume_keys(driver, config) | wanted, config))
        if origin.is_mapped and target.volume.prefix:  # One of an earlier version is so without the key.
            whole.setdefault(keys.SHIFTED, "true")
        volume_rules.check_not_shrunk(origin, whole)
        volume = msgspec.structs.replace(target.volume, config=whole, content_type=origin.content_type)
        return replace(target, volume=volume)

    def _content(self, source: Source) -> Content:
        view = self._node.store.view()
        origin, found = self._pools.driver(volume_rules.locate(view, source.id)[0]), source.snapshots(view)

        async def fill(driver: Driver, snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            older = [snapshot_on_host(id) for id, snapshot in found.items() if snapshot.name in snapshots]
            with interruptible():
                await driver.copy_volumes([*older, source.volume(view)], [*snapshots.values(), volume], origin=origin)

        return Content(list(found.values()), fill)

    async def make(self, target: Target, content: Content, also: Callable[[Draft], None] = lambda draft: None) -> None:
        """Makes a new volume. `also` is written with its confirmation."""
        gained = self._fitting(target, content.snapshots)

        async def make(driver: Driver, id: str) -> None:
            await self._snapshots.reserve(id, gained, target.author)
            try:
                await content.fill(driver, _on_host(gained, target.volume), on_host(target.volume))
                point_of_no_return()
            except OperationCancelled:  # Unlike a failure, it can come when the volume is complete.
                await driver.delete_volume(on_host(target.volume))
                raise

        def confirm(draft: Draft, id: str) -> None:
            snapshot_rules.change(draft, id, gained, phase="created")
            also(draft)

        await self._volumes.make(target.pool, target.volume, target.author, make, confirm)

    async def refresh(self, id: str, target: Target, content: Content) -> None:
        """Refreshes a volume that the caller holds. Its keys stay. Snapshots are compared by name and date: `snap0` is
        given again when all have expired."""

        def mark(snapshot: VolumeSnapshot) -> tuple[str, int]:
            return snapshot.name, int(snapshot.created_at) if content.has_dates and not target.alone else 0

        assert target.refresh is not None
        target.refresh(id)
        view, stage = self._node.store.view(), str(uuid.uuid4())
        volume = volume_rules.locate(view, id)[1]
        if volume.content_type != (kind := target.volume.content_type):
            raise Invalid(f"The source has the content type {kind}, and '{volume.name}' has not: copy to a new name")
        there = {mark(snapshot): one for one, snapshot in snapshot_rules.all_of(view, id).items()}
        gained = self._fitting(target, (snapshot for snapshot in content.snapshots if mark(snapshot) not in there))
        lost = [] if target.alone else [there[one] for one in there.keys() - map(mark, content.snapshots)]
        async with Undo() as undo:
            undo.add("remove what has come", self._snapshots.tidy, id)
            staged = VolumeSnapshot(name="", config=target.volume.config)
            await self._snapshots.reserve(id, gained | {stage: staged}, target.author)
            driver = self._pools.driver(target.pool)
            await content.fill(driver, _on_host(gained, volume), snapshot_on_host(stage, volume.config))
            point_of_no_return()
            await self._snapshots.put_back(id, Restore(stage, list(gained), lost), target.refresh, target.author)
        await self._snapshots.tidy(id)

    def _fitting(self, target: Target, snapshots: Iterable[VolumeSnapshot]) -> dict[str, VolumeSnapshot]:
        """Snapshots with the keys that their new pool takes, by new ids."""
        driver = target.volume.keys_of(self._pools.driver(target.pool).name)
        kept = (msgspec.structs.replace(one, config=keys.known_volume_keys(driver, one.config)) for one in snapshots)
        return {str(uuid.uuid4()): snapshot for snapshot in kept}


def _on_host(snapshots: Mapping[str, VolumeSnapshot], volume: Volume) -> dict[str, HostVolume]:
    """By name. They are made with the keys of their volume, but for the size: another server may have chosen their
    own, mount options among them."""
    sizes = {id: filled({"size": snapshot.config.get("size", "")}) for id, snapshot in snapshots.items()}
    return {snapshot.name: snapshot_on_host(id, volume.config | sizes[id]) for id, snapshot in snapshots.items()}
