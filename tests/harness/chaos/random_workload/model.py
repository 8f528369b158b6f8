"""What the cluster must contain, and its comparison with what it does contain. Nothing here does I/O.

The data of an instance or volume is a set of markers: files whose names determine their content.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Literal, NamedTuple, TypeVar

MEMBERS = ("m1", "m2", "m3")
FAST = "fast"
SLOW = "slow"
POOLS = {FAST: "btrfs", SLOW: "dir"}
LIMITED = "p2"
"""The project that has limits."""
PROJECTS = ("default", LIMITED)
SCHEDULED = "auto-"
BEFORE_RESTORE = "before-restore-"
BEFORE_UPDATE = "update-"
DIVERGED = "-diverged-"
"""Part of the names of the volumes that a failover has left behind."""
PROFILE = "extra"
"""The profile that the workload edits. Each project has one."""
PROFILE_DISK = "dp"
UNNAMED = "?"
"""Follows the prefix of a snapshot that the daemon names, until that name has been seen."""
_UNMODELLED = (SCHEDULED, BEFORE_RESTORE)
"""Prefixes of the snapshots that may exist beside the model's. A restore that was rolled back may leave its own."""
_UUID = "volatile.uuid"
_MARKER = re.compile(r"(\w+/)?m\d+")
"""Matches a marker that is not damaged."""

Kind = Literal["instance", "volume"]
Markers = frozenset[str]
T = TypeVar("T")


class Impossible(Exception):
    """An operation cannot have taken effect in this state of the model."""


def need(value: T | None) -> T:
    """Return a true value, or raise `Impossible`."""
    if not value:
        raise Impossible
    return value


class Disk(NamedTuple):
    """A device that attaches a custom volume, or the directory `subpath` in it."""

    pool: str
    volume: str
    subpath: str = ""


class Snapshot(NamedTuple):
    """The markers of a snapshot, or None where they cannot be observed, and the disks of an instance's snapshot."""

    data: Markers | None = None
    disks: Mapping[str, Disk] = {}


class Tree(NamedTuple):
    """The files of an instance, volume or snapshot in a pool."""

    member: str
    pool: str
    kind: str
    data: tuple[str, ...]


class Diverged(NamedTuple):
    """An entry in the list of diverged data, with the markers of its instances, their snapshots and their volumes.

    Attributes:
        items: The names of the instances and volumes that it becomes when it is opened.
    """

    project: str
    name: str
    member: str
    items: tuple[str, ...]
    data: Markers


class Limits(NamedTuple):
    """The limits of the project `LIMITED`. `objects` counts those in the pool `FAST`, which all have the same size."""

    instances: int = 3
    objects: int = 5


@dataclass
class Item:
    """An instance or a custom volume, possibly in the trash.

    Attributes:
        member: "" if any member is right.
        data: None where it cannot be observed, and for a volume that a backup leaves out.
        is_down: It should run, but did not start, as without one of its volumes. A boot, an evacuation or a failover
            tries again, and so does the daemon within ten seconds of a failed start.
        entry: Its ID in the trash, once that has been seen.
        flavor: "app" for an application container, "block" for a block volume.
        id: Stays through renames, moves and the trash. The API does not show the daemon's own.
        stack: The name of an instance's stack, or "".
        aliases: The DNS aliases that an instance may have: those that were ever given to it, or to the instance that
            it has replaced. In an observation, those that its NICs have.
        moves: How often a volume was moved without an instance. For backups, it is a new volume after each.
        unmodelled: The names of its snapshots with an `_UNMODELLED` prefix that the model has not asked for.
        read_only: The names of the read-only `disks`, which a copy of a stack's instance has. They are adopted too.
        disks: Like `config`, `has_profile` and `unmodelled`, these are not compared but adopted from the cluster after
            each step. The disks and the configuration include those of the profiles.
        has_profile: It uses the profile `PROFILE`.
        former: The markers that it has had after earlier steps, which a failover can bring back.
    """

    kind: Kind
    project: str
    name: str
    pool: str
    member: str
    data: Markers | None = frozenset()
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    is_running: bool = False
    is_down: bool = False
    is_trashed: bool = False
    entry: str = ""
    flavor: str = ""
    id: int = 0
    stack: str = ""
    aliases: frozenset[str] = frozenset()
    moves: int = 0
    unmodelled: frozenset[str] = frozenset()
    disks: dict[str, Disk] = field(default_factory=dict)
    read_only: frozenset[str] = frozenset()
    config: Mapping[str, str] = field(default_factory=dict)
    has_profile: bool = False
    former: Markers = field(default=frozenset(), compare=False)

    def __str__(self) -> str:
        def show(data: Markers | None) -> str:
            return "[?]" if data is None else f"[{','.join(sorted(data))}]"

        state = "trashed" if self.is_trashed else "running" if self.is_running else ""
        snapshots = (f"@{name}{show(snapshot.data)}" for name, snapshot in sorted(self.snapshots.items()))
        disks = (f"{name}={'/'.join(filter(None, disk))}" for name, disk in sorted(self.disks.items()))
        words = (self.kind, f"{self.project}/{self.name}", self.pool, "on", self.member, state, show(self.data))
        identity = (self.stack and f"stack={self.stack}", *(f"alias={alias}" for alias in sorted(self.aliases)))
        return " ".join(filter(None, (*words, *snapshots, *disks, *identity)))

    @property
    def label(self) -> str:
        """Names the item in the trace."""
        return f"{self.project}/{self.pool + '/' if self.kind == 'volume' else ''}{self.name}@{self.member}"

    @property
    def markers(self) -> Markers:
        """The data, which is always known in the model."""
        assert self.data is not None
        return self.data

    @property
    def all_markers(self) -> Markers:
        """The markers of the item and of its snapshots."""
        return self.markers.union(*(snapshot.data or () for snapshot in self.snapshots.values()))

    @property
    def is_protected(self) -> bool:
        return self.config.get("cluster.failover") == "true"

    def copy(self) -> "Item":
        """Return a copy that shares nothing mutable."""
        return replace(self, snapshots=dict(self.snapshots), disks=dict(self.disks))

    def as_copy(self) -> "Item":
        """Return this item without what a second instance does not inherit."""
        return replace(self, stack="", aliases=frozenset())

    def take_snapshot(self, name: str) -> None:
        self.snapshots[name] = Snapshot(self.data, dict(self.disks))

    def completed(self, seen: "Item", *, checks_power: bool = True) -> "Item | None":
        """Return this item with what only the cluster knows about it, or None if `seen` contradicts it."""
        if any(getattr(self, key) != getattr(seen, key) for key in ("kind", "project", "name", "pool", "is_trashed")):
            return None
        if self.member not in ("", seen.member) or self.entry not in ("", seen.entry):
            return None
        if seen.data not in (None, self.data) or (checks_power and self.is_running != seen.is_running):
            return None
        result = replace(self.copy(), member=seen.member, entry=seen.entry, is_running=seen.is_running)
        result.is_down = seen.is_down
        result.former = self.former | self.all_markers
        if self.is_trashed:  # The trash shows only the number of snapshots.
            result.unmodelled = frozenset(list(seen.snapshots)[len(self.snapshots) :])
            return result if len(seen.snapshots) >= len(self.snapshots) else None
        if self.stack != seen.stack or not seen.aliases <= self.aliases:
            return None
        named = self.named_snapshots(seen)
        result.unmodelled = frozenset(seen.snapshots.keys() - named.keys())
        if not all(name.startswith(_UNMODELLED) for name in result.unmodelled):
            return None
        if not all(name in seen.snapshots and seen.snapshots[name].data in (None, named[name].data) for name in named):
            return None
        result.snapshots = {
            name: Snapshot(snapshot.data, seen.snapshots[name].disks) for name, snapshot in named.items()
        }
        result.read_only = seen.read_only
        return replace(result, disks=dict(seen.disks), config=seen.config, has_profile=seen.has_profile)

    def rolled_back(self, seen: "Item") -> "Item":
        """Return this item as a failover has left it: with the data that was seen, and without the lost snapshots."""
        if self.is_trashed or seen.is_trashed:
            return self
        snapshots = {
            name: snapshot if seen.snapshots[name].data is None else seen.snapshots[name]
            for name, snapshot in self.named_snapshots(seen).items()
            if name in seen.snapshots
        }
        return replace(self, data=seen.data, snapshots=snapshots)

    def named_snapshots(self, seen: "Item") -> dict[str, Snapshot]:
        """Return the snapshots under the names that were seen for those that the daemon has named."""
        new = sorted(seen.snapshots.keys() - self.snapshots.keys() - self.unmodelled)
        named: dict[str, Snapshot] = {}
        for name, snapshot in self.snapshots.items():
            prefix, is_unnamed, _number = name.partition(UNNAMED)
            candidates = (
                candidate for candidate in new if is_unnamed and candidate.startswith(prefix) and candidate not in named
            )
            named[next(candidates, name)] = snapshot
        return named


class Capture(NamedTuple):
    """What a backup contains.

    Attributes:
        own: The object, followed by its volumes.
        group: For an instance in a stack, all instances and volumes of its group, beginning with that instance.
    """

    own: list[Item]
    group: list[Item]


class _Leeway(Enum):
    """How far an item may differ from the model. Each value includes the ones before it."""

    NONE = auto()
    MOVED = auto()
    ROLLED_BACK = auto()


class Outage(NamedTuple):
    """Faults in a step, after which protected instances may have failed over.

    Attributes:
        is_lossy: A failover may have started an older copy. What that copy lacks must be in diverged data.
        protected: The IDs of the items that could fail over before the step.
        markers: All markers of each item before the step, by its ID.
    """

    is_lossy: bool
    protected: frozenset[int]
    markers: Mapping[int, Markers]


@dataclass
class Model:
    """The state of the cluster.

    Attributes:
        items: Those in the trash are in the order of their deletion.
        captured: What the backups of this step contain, by operation number.
        diverged: The diverged data, each entry with the markers that no item has.
        is_scattered: An evacuation may have moved any instance, with its volumes.
        removed: A member that has been removed by force. Its items are gone, unless they have failed over.
    """

    items: list[Item] = field(default_factory=list)
    limits: Limits = field(default_factory=Limits)
    captured: dict[int, Capture] = field(default_factory=dict)
    diverged: tuple[Diverged, ...] = ()
    is_scattered: bool = False
    outage: Outage | None = None
    removed: str = ""

    def copy(self) -> "Model":
        """Return a copy that shares nothing mutable."""
        return replace(self, items=[item.copy() for item in self.items], captured=dict(self.captured))

    @property
    def markers(self) -> Markers:
        """All markers that the cluster must still have."""
        return Markers().union(*(item.all_markers for item in self.items), *(entry.data for entry in self.diverged))

    @property
    def is_lossy(self) -> bool:
        return self.outage is not None and self.outage.is_lossy

    def in_outage(self, *, is_lossy: bool) -> "Model":
        """Return this model at the beginning of a step with an `Outage`."""
        protected = frozenset(item.id for item in self.protected())
        return replace(self, outage=Outage(is_lossy, protected, {item.id: item.all_markers for item in self.items}))

    def protected(self) -> list[Item]:
        """Return the instances that ask for failover, and what would fail over with them."""
        return [item for instance in self.live("instance") if instance.is_protected for item in self.service(instance)]

    def live(self, kind: Kind) -> list[Item]:
        """Return the instances or volumes that are not in the trash."""
        return [item for item in self.items if item.kind == kind and not item.is_trashed]

    def trash(self) -> list[Item]:
        return [item for item in self.items if item.is_trashed]

    def instance(self, project: str, name: str) -> Item | None:
        return next(
            (instance for instance in self.live("instance") if (instance.project, instance.name) == (project, name)),
            None,
        )

    def volume(self, project: str, pool: str, name: str, member: str) -> Item | None:
        key = (project, pool, name, member)
        return next(
            (
                volume
                for volume in self.live("volume")
                if (volume.project, volume.pool, volume.name, volume.member) == key
            ),
            None,
        )

    def namesake(self, item: Item) -> Item | None:
        """Return what the URL of an item, which may be from another state of the model, refers to in this one."""
        if item.kind == "instance":
            return self.instance(item.project, item.name)
        return self.volume(item.project, item.pool, item.name, item.member)

    def find(self, item: Item) -> Item:
        """Return the `namesake` of an item, or raise `Impossible`."""
        return need(self.namesake(item))

    def by_id(self, id: int) -> Item | None:
        return next((item for item in self.items if item.id == id), None)

    def resolve(self, instance: Item, disk: Disk) -> Item | None:
        """Return the volume that a disk of an instance refers to."""
        return self.volume(instance.project, disk.pool, disk.volume, instance.member)

    def attached(self, instance: Item) -> list[Item]:
        """Return the existing volumes of an instance's disks, ordered by pool and name."""
        places = sorted({Disk(disk.pool, disk.volume) for disk in instance.disks.values()})
        return [volume for place in places if (volume := self.resolve(instance, place))]

    def users(self, volume: Item) -> list[Item]:
        return [
            instance for instance in self.live("instance") if any(volume is other for other in self.attached(instance))
        ]

    def stack(self, project: str, name: str) -> list[Item]:
        """Return the instances of a stack, or none if the name is ""."""
        return [item for item in self.live("instance") if name and (item.project, item.stack) == (project, name)]

    def original(self, saved: Item) -> Item | None:
        """Return the instance that has the UUID of one from a backup or the trash. It may be a restored one."""
        present = (item for item in self.live("instance") if item.project == saved.project)
        return next((item for item in present if item.config.get(_UUID) == saved.config.get(_UUID, "")), None)

    def add(self, item: Item) -> Item:
        """Add and return a copy of an item, whose name must be free, and which must be on the member of its stack."""
        need(not self.namesake(item))
        need(all(other.member == item.member for other in self.stack(item.project, item.stack)))
        self.items.append(item.copy())
        return self.items[-1]

    def remove(self, item: Item) -> None:
        self.items = [candidate for candidate in self.items if candidate is not item]

    def put_into_trash(self, item: Item) -> None:
        self.remove(item)
        self.items.append(replace(item, is_trashed=True, is_running=False, is_down=False))

    def move(self, instance: Item, project: str, member: str) -> None:
        """Move an instance with its volumes, which no other instance may need and whose names must be free there.

        A volume that several instances or a profile attach may exist once per member. An unprotected instance then
        uses the target's. An instance cannot leave the member of its stack.
        """
        if (project, member) == (instance.project, instance.member):
            return
        has_missing_volume = len(self.attached(instance)) < len(instance.disks)
        if has_missing_volume and project != instance.project and member != instance.member:
            self.move(instance, project, instance.member)  # There, its disk may find a volume, which then moves too.
        need(project == instance.project or not self.instance(project, instance.name))
        need(all(other is instance or other.member == member for other in self.stack(project, instance.stack)))
        volumes = []
        for volume in self.attached(instance):
            is_shared = len(self.users(volume)) > 1
            is_in_profile = instance.disks.get(PROFILE_DISK) == Disk(volume.pool, volume.name)
            if self.volume(project, volume.pool, volume.name, member):
                need((is_shared or is_in_profile) and project == instance.project and not instance.is_protected)
            else:
                need(not is_shared)
                volumes.append(volume)
        for item in (instance, *volumes):
            item.project = project
            item.member = member

    def service(self, instance: Item) -> list[Item]:
        """Return an instance with its stack and volumes, the other users of those, their volumes, and so on."""
        service = [instance]
        for item in service:
            linked = self.attached(item) if item.kind == "instance" else self.users(item)
            linked += [] if item.is_trashed else self.stack(item.project, item.stack)
            service.extend([candidate for candidate in linked if candidate not in service])
        return service

    def move_service(self, instance: Item, member: str) -> None:
        """Move the `service` of an instance."""
        if member == instance.member:
            return
        for item in self.service(instance):
            need(item.kind == "instance" or not self.volume(item.project, item.pool, item.name, member))
            item.member = member

    def missing_disks(self, instance: Item) -> list[str]:
        """Return the disks of an instance that name a block volume or none, as after the restore of a snapshot."""
        volumes = ((device, self.resolve(instance, disk)) for device, disk in sorted(instance.disks.items()))
        return [device for device, volume in volumes if volume is None or volume.flavor]

    def usage(self) -> Limits:
        """Return what counts towards the limits."""
        live = [item for item in self.items if item.project == LIMITED and not item.is_trashed]
        return Limits(sum(item.kind == "instance" for item in live), sum(item.pool == FAST for item in live))

    def is_within_limits(self) -> bool:
        usage = self.usage()
        return usage.instances <= self.limits.instances and usage.objects <= self.limits.objects

    def make_room(self, borrowed: int) -> None:
        """Delete the oldest trash entries that do not fit beside the project's objects and `borrowed` further ones."""
        entries = [item for item in reversed(self.trash()) if (item.project, item.pool) == (LIMITED, FAST)]
        for item in entries[max(self.limits.objects - self.usage().objects - borrowed, 0) :]:
            self.remove(item)

    def completed(
        self, seen: Iterable[Item], *, checks_power: bool = True, set_aside: Collection[Markers] = ()
    ) -> "Model | None":
        """Return this model with what only the cluster knows, or None if the items that were seen contradict it.

        Args:
            set_aside: The markers of each tree that was seen in diverged data.
        """
        left = list(seen)
        if len(left) != len(self.items) and not self.removed:
            return None
        # The step itself may have switched protection on, which only the observation shows.
        protected = [*self.protected(), *Model(left).protected()] if self.outage else []
        order = sorted(range(len(self.items)), key=lambda at: (not self.items[at].entry, not self.items[at].member))
        matches: dict[int, Item] = {}
        # Volumes on different members can have one name, so the closest matches are made first.
        for leeway in list(_Leeway)[: 1 + (self.is_scattered or bool(self.outage)) + self.is_lossy]:
            for index in (index for index in order if index not in matches):
                item = self.items[index]
                for other in left:
                    is_protected = item in protected or other in protected or self._was_protected(item)
                    wanted = self._expected(item, other, leeway, is_protected, set_aside)
                    if match := wanted and wanted.completed(other, checks_power=checks_power):
                        matches[index] = match
                        left.remove(other)
                        break
        if left or any(index not in matches and self.items[index].member != self.removed for index in order):
            return None
        return replace(self, items=[matches[index] for index in sorted(matches)])

    def _was_protected(self, item: Item) -> bool:
        return self.outage is not None and item.id in self.outage.protected

    def _has_new_data(self, item: Item) -> bool:
        """Return whether an outage's step has given an item data, which may be a copy of what has just failed over."""
        return self.outage is not None and self.outage.markers.get(item.id) != item.all_markers

    def _expected(
        self, item: Item, seen: Item, leeway: _Leeway, is_protected: bool, set_aside: Collection[Markers]
    ) -> Item | None:
        """Return what an item may have become if it is `seen` now, or None if that would be a loss of data."""
        if item.is_down and seen.is_running:
            item = replace(item, is_running=True)
        if leeway is _Leeway.NONE:
            return item
        may_move = is_protected or (self.is_scattered and not item.is_trashed)
        moved = replace(item, member="" if may_move else item.member)
        # The step itself may have changed its disks.
        if self.missing_disks(item) or self.missing_disks(replace(item, disks=seen.disks)):
            moved.is_running = item.is_running and seen.is_running  # It cannot start again after a fault.
        if leeway is _Leeway.MOVED:
            return moved
        if not (is_protected or self._has_new_data(item)):
            return None
        older = moved.rolled_back(seen)
        if not self._has_new_data(item) and not older.all_markers <= item.former | item.all_markers:
            return None
        pairs = [(item.data, older.data)]
        for name, snapshot in item.named_snapshots(seen).items():
            pairs.append((snapshot.data, older.snapshots[name].data if name in older.snapshots else None))
        is_excused = is_protected and item.member == self.removed
        return older if all(_may_replace(*pair, set_aside, is_excused) for pair in pairs) else None

    def with_older_trees(self, found: Counter[Tree], set_aside: Collection[Markers]) -> "Model":
        """Return a lossy model with the data that the unnamed trees really have, if diverged data has the rest.

        These are the trees in the trash and the snapshots of volumes. They can be made after the failover.
        """
        lacking = self.trees - found
        spare = list((found - self.trees).elements())

        def older(item: Item, data: Markers | None) -> Markers | None:
            wanted = Tree(item.member, item.pool, item.kind, tuple(sorted(data or ())))
            is_excused = bool(self.removed) and self._was_protected(item)
            for tree in spare if lacking[wanted] else ():
                if tree[:3] == wanted[:3] and _may_replace(data, frozenset(tree.data), set_aside, is_excused):
                    lacking[wanted] -= 1
                    spare.remove(tree)
                    return frozenset(tree.data)
            return data

        model = self.copy()
        for item in (item for item in model.items if self._was_protected(item) or self._has_new_data(item)):
            if item.is_trashed:
                item.data = older(item, item.data)
            if item.is_trashed or item.kind == "volume":
                item.snapshots = {
                    name: snapshot._replace(data=older(item, snapshot.data))
                    for name, snapshot in item.snapshots.items()
                }
        return model

    def with_diverged(self, seen: Sequence[Diverged]) -> "Model | None":
        """Return this model at rest with the diverged data that was seen, or None if any has vanished or appeared."""
        in_items = replace(self, diverged=()).markers
        present = in_items.union(*(entry.data for entry in seen))
        if any(entry.member != self.removed and not entry.data <= present for entry in self.diverged):
            return None
        if not self.outage and not {entry.name for entry in seen} <= {entry.name for entry in self.diverged}:
            return None
        diverged = tuple(entry._replace(data=entry.data - in_items) for entry in seen)
        return replace(self, diverged=diverged, is_scattered=False, outage=None, removed="")

    @property
    def trees(self) -> Counter[Tree]:
        """The trees of files that the pools must have."""
        return Counter(
            Tree(item.member, item.pool, item.kind, tuple(sorted(data or ())))
            for item in self.items
            for data in (item.data, *(snapshot.data for snapshot in item.snapshots.values()))
        )

    def tree_faults(self, found: Counter[Tree]) -> tuple[list[str], list[str]]:
        """Describe the trees of files that the pools lack, and those that they have without a reason."""
        wanted = self.trees
        unmodelled = Counter((item.member, item.pool, str(item.kind)) for item in self.items for _ in item.unmodelled)
        spare = Counter(tree[:3] for tree in (found - wanted).elements())
        lost = [*map(str, wanted - found), *(f"a snapshot in {place}" for place in unmodelled - spare)]
        return lost, [str(tree) for tree in found - wanted if tree[:3] in spare - unmodelled]


def _may_replace(new: Markers | None, old: Markers | None, set_aside: Collection[Markers], is_excused: bool) -> bool:
    """Return whether a failover may replace a tree with an `old` one, or drop it if that is None.

    A tree of diverged data must have what is lost, unless the loss `is_excused` because its host is gone.
    """
    if old == new:
        return True
    lost = Markers(new or ()) - Markers(old or ())
    return all(map(_MARKER.fullmatch, old or ())) and (is_excused or any(lost <= tree for tree in set_aside))


Effect = Callable[[Model], object]
"""Applies one possible outcome of an operation to a model, or raises `Impossible`."""


def nothing(_model: Model) -> None:
    """The effect of an operation that changes nothing that is compared."""


def scatter(model: Model) -> None:
    """The effect of an operation that may move any instance."""
    model.is_scattered = True


def undecided(models: Iterable[Model]) -> list[Model]:
    """Return the first of the models that fit one observation, and each further one that expects other files.

    The trees of volumes' snapshots and of the trash have no names, so a scheduled snapshot can stand in for one until
    it expires. Only then does the order of a snapshot and a simultaneous write show. Likewise, the stack and the
    aliases of an instance in the trash show only when it returns.
    """

    def hidden(model: Model) -> object:
        return model.trees, {item.id: (item.stack, item.aliases) for item in model.items}

    kept: list[Model] = []
    for model in models:
        if all(hidden(model) != hidden(other) for other in kept):
            kept.append(replace(model, captured={}))
    return kept


def difference(models: Sequence[Model], seen: Sequence[Item]) -> list[str]:
    """Describe how the items that were seen differ from the nearest of the models."""

    def lines(model: Model) -> list[str]:
        expected = [item for item in model.items if not any(map(item.completed, seen))]
        found = [other for other in seen if not any(item.completed(other) for item in model.items)]
        return [*(f"expected {item}" for item in expected), *(f"found    {item}" for item in found)]

    return min(map(lines, models), key=len)


def split_stacks(model: Model) -> list[str]:
    """Describe the stacks that are on several members, or of which only a part is protected."""
    stacks = (model.stack(*key) for key in sorted({(item.project, item.stack) for item in model.live("instance")}))
    return [
        ", ".join(f"{item.label} protected={item.is_protected}" for item in instances)
        for instances in stacks
        if len({(item.member, item.is_protected) for item in instances}) > 1
    ]


def separated(before: Model, after: Model) -> str:
    """Describe an instance that no longer has a volume that it had, or return ""."""
    for old in before.live("instance"):
        new = after.by_id(old.id)
        kept = {volume.id for volume in after.attached(new)} if new else set()
        for volume in before.attached(old):
            if volume.id not in kept:
                return f"{old.label} has lost its volume {volume.label}"
    return ""
