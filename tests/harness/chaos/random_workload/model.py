"""What the cluster must contain, and its comparison with what it does contain. Nothing here does I/O.

The data of an instance or volume is a set of markers: files whose names determine their content.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
UNNAMED = "?"
"""Follows the prefix of a snapshot that the daemon names, until that name has been seen."""
_UNMODELLED = (SCHEDULED, BEFORE_RESTORE)
"""Prefixes of the snapshots that may exist beside the model's. A restore that was rolled back may leave its own."""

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
        entry: Its ID in the trash, once that has been seen.
        flavor: "app" for an application container, "block" for a block volume.
        id: Stays through renames, moves and the trash. The API does not show the daemon's own.
        moves: How often a volume was moved without an instance. For backups, it is a new volume after each.
        unmodelled: The names of its snapshots with an `_UNMODELLED` prefix that the model has not asked for.
        disks: Like `config` and `unmodelled`, these are not compared but adopted from the cluster after each step.
    """

    kind: Kind
    project: str
    name: str
    pool: str
    member: str
    data: Markers | None = frozenset()
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    is_running: bool = False
    is_trashed: bool = False
    entry: str = ""
    flavor: str = ""
    id: int = 0
    moves: int = 0
    unmodelled: frozenset[str] = frozenset()
    disks: dict[str, Disk] = field(default_factory=dict)
    config: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        def show(data: Markers | None) -> str:
            return "[?]" if data is None else f"[{','.join(sorted(data))}]"

        state = "trashed" if self.is_trashed else "running" if self.is_running else ""
        snapshots = (f"@{name}{show(one.data)}" for name, one in sorted(self.snapshots.items()))
        disks = (f"{name}={'/'.join(filter(None, disk))}" for name, disk in sorted(self.disks.items()))
        words = (self.kind, f"{self.project}/{self.name}", self.pool, "on", self.member, state, show(self.data))
        return " ".join(filter(None, (*words, *snapshots, *disks)))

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
    def is_protected(self) -> bool:
        return self.config.get("cluster.failover") == "true"

    def copy(self) -> "Item":
        """Return a copy that shares nothing mutable."""
        return replace(self, snapshots=dict(self.snapshots), disks=dict(self.disks))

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
        if self.is_trashed:  # The trash shows only the number of snapshots.
            result.unmodelled = frozenset(list(seen.snapshots)[len(self.snapshots) :])
            return result if len(seen.snapshots) >= len(self.snapshots) else None
        named = self._named_snapshots(seen)
        result.unmodelled = frozenset(seen.snapshots.keys() - named.keys())
        if not all(name.startswith(_UNMODELLED) for name in result.unmodelled):
            return None
        if not all(name in seen.snapshots and seen.snapshots[name].data in (None, named[name].data) for name in named):
            return None
        result.snapshots = {name: Snapshot(one.data, seen.snapshots[name].disks) for name, one in named.items()}
        return replace(result, disks=dict(seen.disks), config=seen.config)

    def _named_snapshots(self, seen: "Item") -> dict[str, Snapshot]:
        new = sorted(seen.snapshots.keys() - self.snapshots.keys() - self.unmodelled)
        named: dict[str, Snapshot] = {}
        for name, snapshot in self.snapshots.items():
            prefix, is_unnamed, _number = name.partition(UNNAMED)
            candidates = (one for one in new if is_unnamed and one.startswith(prefix) and one not in named)
            named[next(candidates, name)] = snapshot
        return named


@dataclass
class Model:
    """The state of the cluster.

    Attributes:
        items: Those in the trash are in the order of their deletion.
        captured: What the backups of this step contain, by operation number: the object, followed by its volumes.
        is_scattered: An evacuation or an outage may have moved any instance, with its volumes.
    """

    items: list[Item] = field(default_factory=list)
    limits: Limits = field(default_factory=Limits)
    captured: dict[int, list[Item]] = field(default_factory=dict)
    is_scattered: bool = False

    def copy(self) -> "Model":
        """Return a copy that shares nothing mutable."""
        return replace(self, items=[item.copy() for item in self.items], captured=dict(self.captured))

    def live(self, kind: Kind) -> list[Item]:
        """Return the instances or volumes that are not in the trash."""
        return [item for item in self.items if item.kind == kind and not item.is_trashed]

    def trash(self) -> list[Item]:
        return [item for item in self.items if item.is_trashed]

    def instance(self, project: str, name: str) -> Item | None:
        return next((one for one in self.live("instance") if (one.project, one.name) == (project, name)), None)

    def volume(self, project: str, pool: str, name: str, member: str) -> Item | None:
        key = (project, pool, name, member)
        return next((one for one in self.live("volume") if (one.project, one.pool, one.name, one.member) == key), None)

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
        return [one for one in self.live("instance") if any(volume is other for other in self.attached(one))]

    def add(self, item: Item) -> Item:
        """Add and return a copy of an item, whose name must be free."""
        need(not self.namesake(item))
        self.items.append(item.copy())
        return self.items[-1]

    def remove(self, item: Item) -> None:
        self.items = [one for one in self.items if one is not item]

    def move(self, instance: Item, project: str, member: str) -> None:
        """Move an instance with its volumes, which no other instance may need and whose names must be free there.

        A volume that several instances attach may exist once per member. An unprotected one then uses the target's.
        """
        if (project, member) == (instance.project, instance.member):
            return
        need(project == instance.project or not self.instance(project, instance.name))
        volumes = []
        for volume in self.attached(instance):
            is_shared = len(self.users(volume)) > 1
            if self.volume(project, volume.pool, volume.name, member):
                need(is_shared and project == instance.project and not instance.is_protected)
            else:
                need(not is_shared)
                volumes.append(volume)
        for item in (instance, *volumes):
            item.project = project
            item.member = member

    def move_service(self, instance: Item, member: str) -> None:
        """Move an instance with its volumes, the other users of those, their volumes, and so on."""
        if member == instance.member:
            return
        service = [instance]
        for item in service:
            linked = self.attached(item) if item.kind == "instance" else self.users(item)
            service.extend([one for one in linked if one not in service])
        for item in service:
            need(item.kind == "instance" or not self.volume(item.project, item.pool, item.name, member))
            item.member = member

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

    def completed(self, seen: Iterable[Item], *, checks_power: bool = True) -> "Model | None":
        """Return this model with what only the cluster knows, or None if the items that were seen contradict it."""
        left = list(seen)
        if len(left) != len(self.items):
            return None
        items = list(self.items)
        waiting = sorted(range(len(items)), key=lambda index: (not items[index].entry, not items[index].member))
        for is_moved in (False, True) if self.is_scattered else (False,):
            for index in list(waiting):
                item = items[index]
                wanted = replace(item, member="") if is_moved and not item.is_trashed else item
                for other in left:
                    if match := wanted.completed(other, checks_power=checks_power):
                        items[index] = match
                        waiting.remove(index)
                        left.remove(other)
                        break
        return None if waiting else replace(self, items=items, is_scattered=False)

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


Effect = Callable[[Model], object]
"""Applies one possible outcome of an operation to a model, or raises `Impossible`."""


def nothing(_model: Model) -> None:
    """The effect of an operation that changes nothing that is compared."""


def undecided(models: Iterable[Model]) -> list[Model]:
    """Return the first of the models that fit one observation, and each further one that expects other files.

    The trees of volumes' snapshots and of the trash have no names, so a scheduled snapshot can stand in for one until
    it expires. Only then does the order of a snapshot and a simultaneous write show.
    """
    kept: list[Model] = []
    for model in models:
        if all(model.trees != other.trees for other in kept):
            kept.append(replace(model, captured={}))
    return kept


def difference(models: Sequence[Model], seen: Sequence[Item]) -> list[str]:
    """Describe how the items that were seen differ from the nearest of the models."""

    def lines(model: Model) -> list[str]:
        expected = [item for item in model.items if not any(map(item.completed, seen))]
        found = [other for other in seen if not any(item.completed(other) for item in model.items)]
        return [*(f"expected {item}" for item in expected), *(f"found    {item}" for item in found)]

    return min(map(lines, models), key=len)


def separated(before: Model, after: Model) -> str:
    """Describe an instance that no longer has a volume that it had, or return ""."""
    for old in before.live("instance"):
        new = after.by_id(old.id)
        kept = {volume.id for volume in after.attached(new)} if new else set()
        for volume in before.attached(old):
            if volume.id not in kept:
                return f"{old.label} has lost its volume {volume.label}"
    return ""
