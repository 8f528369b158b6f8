"""Choose the steps of a seed: its opening, its subset of the operations and faults, and the moment of each event."""

import itertools
from collections.abc import Collection, Iterator, Mapping
from random import Random
from typing import TypeVar

from tests.harness.chaos.random_workload.generator import Builder, Generator
from tests.harness.chaos.random_workload.model import MEMBERS
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.runner import KINDS, OFTEN_FACTOR, Options, weights_of
from tests.harness.chaos.simulation import breakpoints, host_faults
from tests.harness.chaos.simulation.scenario import END, HERE, HostFault, Request, Step

T = TypeVar("T")
Plan = tuple[Step, list[Operation]]
"""A step, with the operation for each of its requests."""

_OPENINGS = (
    ("launch", "write", "create_and_attach", "write", "write"),
    ("launch", "protect", "write", "create_and_attach", "write", "write"),
    ("launch", "protect", "create_and_attach", "write", "write", "join_group", "write"),
    ("launch", "protect", "attach_through_profile", "write", "write", "write"),
    ("launch", "toggle_profile", "launch", "protect", "attach_through_profile", "write", "write"),
    ("launch", "protect", "create_and_attach", "write", "snapshot", "write", "snapshot", "back_up"),
    ("launch", "protect", "create_and_attach", "write", "write", "schedule_snapshots", "stop"),
    ("launch", "create_volume", "write_block", "snapshot", "copy_volume"),
    ("launch", "protect", "write", "write"),
    ("launch", "protect", "write", "write", "stop"),
    ("launch", "create_and_attach", "write", "write", "snapshot", "stop", "change_id_map"),
    ("launch_in_stack", "launch_in_stack", "protect_stack", "give_alias", "write", "write", "write"),
    ("launch_in_stack", "create_and_attach", "launch_in_stack", "protect_stack", "write", "write", "write", "back_up"),
    ("launch_in_stack", "give_alias", "launch_in_stack", "create_and_attach", "write", "write", "back_up", "write"),
    ("launch", "give_alias", "protect", "write", "snapshot", "write", "back_up"),
)
"""The kinds of operations with which a seed may begin, because random steps rarely build such states."""
_ALWAYS = ("launch", "start", "write")
"""The kinds that every seed has, since all others need instances with data."""
_ON_STACKS = ("join_stack", "leave_stack", "protect_stack", "move_stack", "restore_stack", "outage", "open_diverged")
"""The kinds that a seed is more likely to have if it begins with a stack."""
_LONG = {
    **dict.fromkeys(("fail_over", "force_failover", "move", "move_combined", "move_stack"), 3),
    **dict.fromkeys(("launch_in_stack", "protect_stack", "restore_stack"), 1),
    **dict.fromkeys(("move_volume", "copy", "copy_volume", "refresh", "replicate", "open_diverged"), 1),
    **dict.fromkeys(("restore_snapshot", "restore_in_place", "back_up", "update_image", "delete", "undelete"), 1),
    **dict.fromkeys(("evacuate", "replace_member"), 0.2),
}
"""The kinds that take many steps, between which another request or a fault can come, with their weights for that.

Those that change the member of an instance take the most steps. Those on a whole member take the most time.
"""
_SHARE_OF_RACE_SEEDS = 0.4
_STALL_SECONDS = 0.1
_IDLE_SECONDS = {0: 10, 0.3: 6, 1.5: 3, 6: 1}
"""The times for which nothing happens before a step, with their weights."""


class Planner:
    """Plans random steps for the generator's present model.

    A seed has only some of the kinds, as in swarm testing. A fault that needs three particular operations in a row is
    then likely in a few seeds, instead of being unlikely in all. For the same reason, some seeds repeat one race
    between two long kinds, each time at another point.
    """

    def __init__(self, generator: Generator, options: Options) -> None:
        self._generator = generator
        self._options = options
        self._rng = Random(f"plan {options.seed}")
        self._openings = self._rng.choices(_OPENINGS, k=self._rng.randint(1, 2))
        self._operation_weights = self._choose_operations()
        self._fault_weights = self._choose_faults()
        self._race = self._choose_race()

    def _choose_operations(self) -> dict[Builder, float]:
        share = self._rng.choice([0.15, 0.3, 0.6])
        has_stack = any("launch_in_stack" in opening for opening in self._openings)
        weights = {}
        for builder, weight in weights_of(self._options).items():
            if builder.__name__ in _ALWAYS:
                weights[builder] = weight * share
            elif (
                builder.__name__ in self._options.often
                or self._rng.random() < share
                or (has_stack and builder.__name__ in _ON_STACKS and self._chance(0.5))
            ):
                weights[builder] = weight
        return weights

    def _choose_faults(self) -> dict[str, float]:
        names = [name for name, kind in host_faults.KINDS.items() if kind.weight and name not in self._options.skip]
        chosen = self._rng.sample(names, self._rng.randint(min(len(names), 1), len(names)))
        return {
            name: host_faults.KINDS[name].weight * (OFTEN_FACTOR if name in self._options.often else 1)
            for name in names
            if name in chosen or name in self._options.often
        }

    def _choose_race(self) -> tuple[Builder, Builder] | None:
        """Return the two kinds that this seed lets race again and again, if it does so."""
        weights = {KINDS[kind]: weight for kind, weight in _LONG.items() if kind not in self._options.skip}
        if not weights or not self._chance(_SHARE_OF_RACE_SEEDS * bool(self._options.pairs)):
            return None
        first = self._weighted(weights)
        return first, first if self._chance(0.3) else self._weighted(weights)

    def _weighted(self, weights: Mapping[T, float]) -> T:
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _chance(self, share: float) -> bool:
        return self._rng.random() < share

    def plans(self) -> Iterator[Plan]:
        """Yield steps until no operation is possible. Each must have run before the next is asked for."""
        for opening in self._openings:
            about: list[str] = []
            for kind in (kind for kind in opening if kind not in self._options.skip):
                about = [] if kind == "launch" else about
                if operation := self._generator.choose({KINDS[kind]: 1}, about):
                    about = [*about, *operation.about]
                    yield [self._request(operation)], [operation]
        while plan := self._plan_race() or self._plan():
            # A step takes milliseconds, so replications and schedules would rarely have their turn.
            plan[0][0].at = self._weighted(_IDLE_SECONDS)
            yield plan

    def _request(self, operation: Operation) -> Request:
        return Request(kind=operation.kind, choices=list(operation.choices), through=self._rng.choice(MEMBERS))

    def _plan_race(self) -> Plan | None:
        """Usually return this seed's race, if it has one and the model allows it."""
        if self._race is None or self._chance(0.25):
            return None
        first = self._generator.choose({self._race[0]: 1})
        if first is None or first.is_alone or not first.about:
            return None
        second = self._generator.choose({self._race[1]: 1}, first.about, beside=first)
        if second is None:
            return None
        held_at = self._request(second)
        held_at.at = self._rng.choice(breakpoints.KINDS)
        held_at.skips_repeats = True
        held_at.count = self._rng.randint(1, self._rng.choice([2, 6]))
        return [self._request(first), held_at], [first, second]

    def _plan(self) -> Plan | None:
        is_paired = self._chance(self._options.pairs)
        has_fault = bool(self._fault_weights) and self._chance(self._options.kills)
        first = self._choose_first(prefers_long=(is_paired or has_fault) and self._chance(0.7))
        if first is None:
            return None
        second = self._choose_second(first) if is_paired and not first.is_alone and first.about else None
        group = [first, second] if second else [first]
        step: Step = [self._request(operation) for operation in group]
        may_have_faults = all(operation.can_be_killed for operation in group)
        if may_have_faults and second and not has_fault and self._chance(0.2):
            return [HostFault(kind=host_faults.STALL, member=first.members[0], seconds=_STALL_SECONDS), *step], group
        for _fault in range(1 + self._chance(0.15) if has_fault and may_have_faults else 0):
            position = self._rng.randint(1, len(step)) if self._chance(0.8) else 0
            step.insert(position, self._fault(first))
        for previous, event in itertools.pairwise(step):
            self._choose_moment(event, previous)
        return step, group

    def _race_weights(self, kinds: Collection[str] = KINDS) -> dict[Builder, float]:
        """Return nearly equal weights for those of some kinds that this seed has."""
        return {
            builder: _LONG.get(builder.__name__, 1) * (OFTEN_FACTOR if builder.__name__ in self._options.often else 1)
            for builder in self._operation_weights
            if builder.__name__ in kinds
        }

    def _choose_first(self, *, prefers_long: bool) -> Operation | None:
        weights = self._race_weights(_LONG) if prefers_long else {}
        # Without this, a seed whose only long kind is a slow one would do little else.
        is_long = self._chance(sum(weights.values()) / 2)
        long = self._generator.choose(weights) if is_long else None
        return long or self._generator.choose(self._operation_weights)

    def _choose_second(self, first: Operation) -> Operation | None:
        """Return an operation on the objects of `first`, often of the same kind, as when two people act at once."""
        weights = self._race_weights([first.kind]) if self._chance(0.2) else self._race_weights()
        return self._generator.choose(weights, first.about, beside=first)

    def _fault(self, operation: Operation) -> HostFault:
        member = self._rng.choice([*operation.members, *operation.members, self._rng.choice(MEMBERS)])
        seconds = self._rng.uniform(*self._weighted({(0.1, host_faults.BRIEF): 6, (2, 7): 1, (9, 15): 3}))
        kind = self._weighted(self._fault_weights)
        if kind == host_faults.FULL_POOL and seconds > host_faults.BRIEF:
            seconds *= 3  # A pool stays full for longer than a host is away, and the cluster takes longer to react.
        return HostFault(kind=kind, member=member, seconds=round(seconds, 2))

    def _choose_moment(self, event: Request | HostFault, previous: Request | HostFault) -> None:
        """Decide when an event begins, relative to the one before it."""
        span = previous.seconds + 1 if isinstance(previous, HostFault) else 0.3
        moments: dict[float | str, float] = {0: 2, round(self._rng.uniform(0, span), 3): 3, END: 1}
        moments |= dict.fromkeys(breakpoints.KINDS, 1 if isinstance(previous, HostFault) else 3)
        moments[breakpoints.IN_PASSING_PHASE] = 4
        event.at = self._weighted(moments)
        if event.at in breakpoints.KINDS and event.at != breakpoints.IN_PASSING_PHASE:
            event.skips_repeats = self._chance(0.7)
            event.count = self._rng.randint(1, self._rng.choice([2, 5] if event.skips_repeats else [3, 10]))
        is_at_point = event.at in breakpoints.KINDS or (event.at == END and previous.at in breakpoints.KINDS)
        if isinstance(event, HostFault) and is_at_point and self._chance(0.7):
            event.member = HERE
