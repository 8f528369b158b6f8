"""Copy, move and refresh custom volumes together with their snapshots.

New data becomes visible only once it is complete. A refresh first receives the new files as a hidden snapshot, and then
restores that snapshot.
"""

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
"""Lock action during which a volume cannot be attached to a container, because its writes would be missed by the copy.
"""


@dataclass(frozen=True)
class Source:
    """The source of a custom volume copy on this member.

    Attributes:
        id: ID of the volume.
        snapshot: Name of a snapshot to copy instead of the volume itself.
        alone: Copy the volume without its snapshots.
    """

    id: str
    snapshot: str = ""
    alone: bool = False

    def volume(self, view: View) -> HostVolume:
        """Return the driver volume to copy from.

        Raises:
            NotFound: The volume or snapshot does not exist.
        """
        if not self.snapshot:
            return on_host(volume_rules.locate(view, self.id)[1])
        id, snapshot = snapshot_rules.find(view, self.id, self.snapshot)
        return snapshot_on_host(id, snapshot.config)

    def snapshots(self, view: View) -> dict[str, VolumeSnapshot]:
        """Return the snapshots to copy with the volume, by ID, oldest first."""
        return {} if self.snapshot or self.alone else snapshot_rules.all_of(view, self.id)


@dataclass(frozen=True)
class Target:
    """The target of a custom volume copy, in a pool on this member.

    Attributes:
        refresh: If set, an existing volume of that name is refreshed. The callable checks that it is not in use.
        alone: Refresh only the files, and do not synchronize the list of snapshots.
    """

    pool: str
    volume: Volume
    author: str
    refresh: CheckIdle | None = None
    alone: bool = False


@dataclass(frozen=True)
class Content:
    """The data for a new or refreshed custom volume.

    Attributes:
        fill: Creates the data, given the driver, the required snapshots by name, and the volume. It leaves no volume
            behind on failure.
        has_dates: The source has supplied the creation times of the snapshots.
    """

    snapshots: Sequence[VolumeSnapshot]
    fill: Callable[[Driver, Mapping[str, HostVolume], HostVolume], Awaitable[None]]
    has_dates: bool = True


class VolumeCopies:
    """Copies, moves and refreshes custom volumes. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, pools: Pools, volumes: Volumes) -> None:
        self._node = node
        self._pools = pools
        self._volumes = volumes
        self._snapshots = volumes.snapshots

    def source(self, pool: str, name: str, alone: bool) -> Source:
        """Resolve a volume name or `VOLUME/SNAPSHOT` on this member to a copy source."""
        view = self._node.store.view()
        name, _, snapshot = name.partition("/")
        holders = volume_rules.holders(view, view.named(POOLS, pool)[0], name)
        if not holders:
            raise NotFound(f"Volume '{name}' not found")
        if self._node.member not in holders:
            raise NotImplementedHere(
                f"Volume {name} is on another member: select that member with --target, or migrate the volume"
            )
        return Source(holders[self._node.member], snapshot, alone)

    def refreshed(self, target: Target) -> str | None:
        """Return the ID of the existing volume to refresh, or None if a new volume is to be created."""
        disk = {"pool": target.pool, "source": target.volume.name}
        return volume_rules.find(self._node.store.view(), disk, self._node.member) if target.refresh else None

    async def copy(self, source: Source, target: Target) -> None:
        """Copy a custom volume within this member. The copy gets the source's applicable keys plus the requested ones."""
        old = self.refreshed(target)
        if old == source.id:
            raise Invalid(f"Volume '{target.volume.name}' cannot be refreshed from itself: restore a snapshot of it")
        async with AsyncExitStack() as stack:
            for id in sorted(filter(None, (source.id, old))):  # Lock in a fixed order, or two refreshes could deadlock.
                with interruptible():
                    await stack.enter_async_context(self._snapshots.held(id, "copy"))
            target, content = self._configured(target, source), self._content(source)
            await (self.refresh(old, target, content) if old else self.make(target, content))

    async def move(self, id: str, pool: str, name: str, author: str) -> None:
        """Move a custom volume to another pool.

        One transaction switches its users to the copy and marks the original for deletion, so a crash at any point
        leaves exactly one volume.
        """
        async with self._snapshots.held(id, MOVE) as (origin, old):
            volume_rules.check_renamable(self._node.store.view(), origin.pool, old)

            def hand_over(draft: Draft) -> None:
                volume_rules.hand_over(draft, draft.named(POOLS, origin.pool), id, pool, name)

            target = self._configured(Target(pool, msgspec.structs.replace(old, name=name), author), Source(id))
            await self.make(target, self._content(Source(id)), hand_over)
        await self._volumes.reconcile(id)

    def _configured(self, target: Target, source: Source) -> Target:
        """Return the target with its configuration merged from the source.

        `lxc` requests all keys of the source, so those that the new pool does not support are dropped.
        """
        view = self._node.store.view()
        origin = msgspec.structs.replace(volume_rules.locate(view, source.id)[1], config=source.volume(view).config)
        config, driver = origin.config, origin.keys_of(self._pools.driver(target.pool).name)
        known, asked = keys.known_volume_keys(driver, config), target.volume.config
        wanted = {key: value for key, value in asked.items() if key in known or config.get(key) != value}
        whole = filled(snapshot_rules.with_maps(keys.fitting_volume_keys(driver, config) | wanted, config))
        if origin.is_mapped and target.volume.prefix:  # Volumes from earlier versions are ID-mapped without the key.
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
        """Create a new volume from `content`. `also` runs in the transaction that marks it as created."""
        gained = self._fitting(target, content.snapshots)

        async def make(driver: Driver, id: str) -> None:
            await self._snapshots.reserve(id, gained, target.author)
            try:
                await content.fill(driver, _on_host(gained, target.volume), on_host(target.volume))
                point_of_no_return()
            except OperationCancelled:  # Unlike a failure, cancellation can arrive after the volume is complete.
                await driver.delete_volume(on_host(target.volume))
                raise

        def confirm(draft: Draft, id: str) -> None:
            snapshot_rules.change(draft, id, gained, phase="created")
            also(draft)

        await self._volumes.make(target.pool, target.volume, target.author, make, confirm)

    async def refresh(self, id: str, target: Target, content: Content) -> None:
        """Replace the files of an existing volume, keeping its configuration. The caller must hold its lock.

        Snapshots are matched by name and creation time, because names like `snap0` are reused after all snapshots
        expire.
        """

        def mark(snapshot: VolumeSnapshot) -> tuple[str, int]:
            return snapshot.name, int(snapshot.created_at) if content.has_dates and not target.alone else 0

        assert target.refresh is not None
        target.refresh(id)
        view, stage = self._node.store.view(), str(uuid.uuid4())
        volume = volume_rules.locate(view, id)[1]
        if volume.content_type != (kind := target.volume.content_type):
            raise Invalid(
                f"Cannot refresh volume '{volume.name}': its content type differs from the source's ({kind}). "
                "Copy to a new name"
            )
        there = {mark(snapshot): one for one, snapshot in snapshot_rules.all_of(view, id).items()}
        gained = self._fitting(target, (snapshot for snapshot in content.snapshots if mark(snapshot) not in there))
        lost = [] if target.alone else [there[one] for one in there.keys() - map(mark, content.snapshots)]
        async with Undo() as undo:
            undo.add("delete the received snapshots", self._snapshots.tidy, id)
            staged = VolumeSnapshot(name="", config=target.volume.config)
            await self._snapshots.reserve(id, gained | {stage: staged}, target.author)
            driver = self._pools.driver(target.pool)
            await content.fill(driver, _on_host(gained, volume), snapshot_on_host(stage, volume.config))
            point_of_no_return()
            await self._snapshots.put_back(id, Restore(stage, list(gained), lost), target.refresh, target.author)
        await self._snapshots.tidy(id)

    def _fitting(self, target: Target, snapshots: Iterable[VolumeSnapshot]) -> dict[str, VolumeSnapshot]:
        """Return the snapshots under new IDs, with only the keys that the target pool supports."""
        driver = target.volume.keys_of(self._pools.driver(target.pool).name)
        kept = (msgspec.structs.replace(one, config=keys.known_volume_keys(driver, one.config)) for one in snapshots)
        return {str(uuid.uuid4()): snapshot for snapshot in kept}


def _on_host(snapshots: Mapping[str, VolumeSnapshot], volume: Volume) -> dict[str, HostVolume]:
    """Return the driver volumes for new snapshots, by name.

    They use their volume's configuration except for `size`. Their own keys, including mount options, may come from an
    untrusted server.
    """
    sizes = {id: filled({"size": snapshot.config.get("size", "")}) for id, snapshot in snapshots.items()}
    return {snapshot.name: snapshot_on_host(id, volume.config | sizes[id]) for id, snapshot in snapshots.items()}
