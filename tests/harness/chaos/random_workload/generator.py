"""Choose operations and their arguments. A seed fixes the choices for the same answers of the cluster."""

import itertools
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, TypeVar

from tests.harness.chaos.random_workload.model import FAST, MEMBERS, PROJECTS, SLOW, Item, Kind, Model
from tests.harness.chaos.random_workload.operation import Choice, Operation
from tests.harness.chaos.random_workload.site import Site, call
from tests.harness.daemons import Daemon

MOST = 6
"""The usual number of instances, of volumes, of trash entries and of backups. Few objects make conflicts likely."""
_UNTRIED_FACTOR = 8
"""Multiplies the weight of a kind that has not been chosen yet, so that a short run has most kinds."""
_MAX_ATTEMPTS = 5
T = TypeVar("T")
Test = Callable[[Item], object]
Builder = Callable[["Generator"], Operation]
"""Returns an operation of one kind, or raises `NoCandidate`."""


class NoCandidate(Exception):
    """The model has no object that suits a kind of operation."""


@dataclass
class Backup:
    """A backup that the workload has asked for.

    Attributes:
        contents: What it may contain, if it was made beside another operation: the object, followed by its volumes.
        volume_ids: The IDs that the API gives to the volumes in each of `contents`, by pool and saved name.
        number: That of the operation that has made it.
        is_group: Other instances share its volumes, and `contents` lacks them. It is then restored only as a stack,
            for a file, or by a restore test.
        stacks: For an instance in a stack, the possible values of `Capture.group`.
    """

    id: str
    contents: list[list[Item]]
    volume_ids: dict[tuple[str, str], str]
    number: int = 0
    is_group: bool = False
    stacks: Sequence[list[Item]] = ()


def request(method: str, path: str, body: object = None) -> Callable[[Daemon], Any]:
    """Return the `run` of an operation that is one request."""
    return lambda api: call(api, method, path, body)


def other(pair: Iterable[str], excluded: str) -> str:
    """Return the pool or project that is not `one`."""
    return next(item for item in pair if item != excluded)


def _label(value: object) -> str:
    """Return a name for a candidate that stays the same when the steps before it change."""
    if isinstance(value, Item):
        return f"#{value.id}"
    if isinstance(value, Backup):
        return f"backup #{value.number}"
    return str(value)


class _RandomChoices:
    """Makes the decisions for new operations."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._numbers = itertools.count(1)

    def number(self) -> int:
        return next(self._numbers)

    def chance(self, share: float) -> bool:
        return self._rng.random() < share

    def index(self, labels: Sequence[str]) -> int:
        return self._rng.randrange(len(labels))


class _RecordedChoices:
    """Repeats the decisions for an operation. If the model differs, its builder may need more or fewer chances."""

    def __init__(self, choices: Iterable[Choice]) -> None:
        self._choices = deque(choices)

    def _next(self) -> Choice:
        while self._choices:
            if not isinstance(choice := self._choices.popleft(), bool):
                return choice
        raise NoCandidate

    def number(self) -> int:
        if not isinstance(choice := self._next(), int):
            raise NoCandidate
        return choice

    def chance(self, _share: float) -> bool:
        return bool(self._choices) and isinstance(self._choices[0], bool) and bool(self._choices.popleft())

    def index(self, labels: Sequence[str]) -> int:
        if (choice := self._next()) not in labels:
            raise NoCandidate
        return labels.index(choice)


class Generator:
    """Chooses operations for the present `model`.

    Attributes:
        prefix: Begins the names of all instances and volumes.
        about: The names of the objects that have been chosen for the present operation.
    """

    def __init__(self, site: Site, seed: int, prefix: str) -> None:
        self.site = site
        self.prefix = prefix
        self.model = Model()
        self.backups: dict[str, Backup] = {}
        self.about: list[str] = []
        self._rng = Random(seed)
        self._random_choices = _RandomChoices(self._rng)
        self._source: _RandomChoices | _RecordedChoices = self._random_choices
        self._choices: list[Choice] = []
        self._near: Collection[str] = ()
        self._is_paired = False
        self._tried: set[Builder] = set()

    def choose(
        self, weights: Mapping[Builder, float], near: Collection[str] = (), beside: Operation | None = None
    ) -> Operation | None:
        """Return an operation, or None if none is possible.

        Args:
            near: The operation concerns an object with one of these names, if there are any.
            beside: The operation must be able to run at the same time as this one.
        """
        shares = {
            choice: weight * (1 if choice in self._tried else _UNTRIED_FACTOR) for choice, weight in weights.items()
        }
        attempts: Counter[Builder] = Counter()
        self._near = near
        self._is_paired = beside is not None
        operation = None
        while shares and operation is None:
            [builder] = self._rng.choices(list(shares), list(shares.values()))
            operation = self._build(builder)
            if operation and beside and (operation.is_alone or (operation.disturbance and beside.disturbance)):
                operation = None
            attempts[builder] += 1
            if attempts[builder] == _MAX_ATTEMPTS:
                del shares[builder]
        if operation:
            self._tried.add(builder)
        self._near = ()
        self._is_paired = False
        return operation

    def rebuild(self, builder: Builder, choices: Iterable[Choice], near: Collection[str] = ()) -> Operation | None:
        """Return the operation with some `Operation.choices`, or None if the model no longer has its objects.

        Args:
            near: The `about` of the operation beside which it runs.
        """
        self._source = _RecordedChoices(choices)
        self._near = near
        self._is_paired = bool(near)
        try:
            return self._build(builder)
        finally:
            self._source = self._random_choices
            self._near = ()
            self._is_paired = False

    def _build(self, builder: Builder) -> Operation | None:
        self.about = []
        self._choices = []
        try:
            operation = builder(self)
        except NoCandidate:
            return None
        operation.kind = builder.__name__
        operation.about = self.about
        operation.choices = self._choices
        return operation

    def number(self) -> int:
        """Return a number that is unique in this run."""
        number = self._source.number()
        self._choices.append(number)
        return number

    def chance(self, share: float) -> bool:
        """Return True in a share of the calls. Do not call this for each candidate: a replay could not follow it."""
        result = self._source.chance(share)
        self._choices.append(result)
        return result

    def one_of(self, values: Iterable[T], label: Callable[[T], str] = _label) -> T:
        """Return one of some values, or raise `NoCandidate`. A replay finds the value again by its `label`."""
        candidates = list(values)
        self.require(candidates)
        labels = [label(candidate) for candidate in candidates]
        index = self._source.index(labels)
        self._choices.append(labels[index])
        return candidates[index]

    def require(self, condition: object) -> None:
        """Raise `NoCandidate` unless a condition holds."""
        if not condition:
            raise NoCandidate

    def is_near(self, *names: str) -> bool:
        """Return whether an operation on one of these names may be chosen now."""
        return not self._near or any(name in self._near for name in names)

    def pick(self, items: Iterable[Item]) -> Item:
        """Return one of some items, and note that the operation concerns it, its volumes and its users."""
        chosen = self.one_of(item for item in items if self.is_near(item.name))
        self.about += [chosen.name, *(disk.volume for disk in chosen.disks.values())]
        self.about += [user.name for user in self.model.users(chosen)]
        return chosen

    def instance(self, test: Test = bool) -> Item:
        return self.pick(filter(test, self.model.live("instance")))

    def volume(self, test: Test = bool) -> Item:
        return self.pick(filter(test, self.model.live("volume")))

    def item(self, test: Test = bool) -> Item:
        """Return an instance or a volume."""
        return self.instance(test) if self.chance(0.55) else self.volume(test)

    def is_unused(self, item: Item) -> bool:
        return not self.model.users(item)

    def is_idle(self, item: Item) -> bool:
        """Return whether neither an item nor any of its users runs."""
        return not any(part.is_running for part in (item, *self.model.users(item)))

    def name(self, kind: Kind) -> str:
        """Return one of a few names, so that they are reused. Sometimes it is taken, perhaps on another member."""
        names = [f"{self.prefix}{kind[0]}{number}" for number in range(MOST + 2)]
        is_free = self.chance(0.9 if kind == "instance" else 0.7)
        taken = {item.name for item in self.model.live(kind) if is_free}
        contested = [name for name in names if name in self._near] if self._is_paired and self.chance(0.5) else []
        self.about.append(self.one_of(contested or (name for name in names if name not in taken)))
        return self.about[-1]

    def new(self, kind: Kind, project: str, pool: str, member: str, flavor: str = "") -> Item:
        """Return an empty item that is not in the model yet, or raise `NoCandidate` if there are enough."""
        self.require(len(self.model.live(kind)) < MOST)
        return Item(kind, project, self.name(kind), pool, member, flavor=flavor, id=self.number())

    def member(self, but: str = "") -> str:
        return self.one_of(member for member in MEMBERS if member != but)

    def pool(self) -> str:
        return FAST if self.chance(0.75) else SLOW

    def project(self) -> str:
        return PROJECTS[self.chance(0.35)]
