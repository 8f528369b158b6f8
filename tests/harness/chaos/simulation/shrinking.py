"""Shorten the scenario of a failed run, as long as it fails in the same way."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

from tests.harness.chaos.random_workload.runner import Options
from tests.harness.chaos.simulation.runs import Job, Result, run_jobs
from tests.harness.chaos.simulation.scenario import Request, Scenario, Step

Steps = Sequence[Step]


def related(steps: Steps, names: Sequence[set[str]]) -> list[Step]:
    """Return the last step, and the earlier ones that concern its objects or those of another step that is kept."""
    wanted = set(names[-1])
    kept = [steps[-1]]
    for step, own in zip(steps[-2::-1], names[-2::-1], strict=True):
        if own & wanted:
            wanted |= own
            kept.insert(0, step)
    return kept


def without_earlier_faults(steps: Steps) -> list[Step]:
    """Return steps of which only the last has faults."""
    earlier: list[Step] = [[event for event in step if isinstance(event, Request)] for step in steps[:-1]]
    return [*earlier, steps[-1]]


def without_event(steps: Steps, step_index: int, event_index: int) -> list[Step]:
    """Return steps that lack one event."""
    step = [event for index, event in enumerate(steps[step_index]) if index != event_index]
    return [*steps[:step_index], step, *steps[step_index + 1 :]]


class Shrinker:
    """Searches for a shorter scenario with the same kind of fault as `best`.

    Args:
        timings: How many timings each candidate gets. Without a step, the others run at other times, which can hide a
            race.
        deadline: The time of the monotonic clock after which no candidate is tried.
    """

    def __init__(self, best: Result, options: Options, timings: int, deadline: float) -> None:
        self.best = best
        self._options = options
        self._timings = timings
        self._deadline = deadline

    @property
    def _steps(self) -> Steps:
        return self.best.scenario.steps

    def reproduces(self) -> bool:
        """Return whether the steps of `best` also fail as a scenario. The choice of steps takes time in a seed."""
        result = self._failure_of(self._steps) if self._steps else None
        self.best = result or self.best
        return result is not None

    def shrink(self, report: Callable[[Result], None]) -> None:
        """Try to leave out ever smaller parts of `best`. `report` gets each improvement."""
        for steps in self._candidates():
            if time.monotonic() > self._deadline:
                return
            if steps != self._steps and (result := self._failure_of(steps)):
                self.best = result
                report(result)

    def _candidates(self) -> Iterator[Steps]:
        """Yield the scenarios to try, the boldest first. Each is derived from the best one so far."""
        yield related(self._steps, self.best.names)
        yield without_earlier_faults(self._steps)
        size = len(self._steps)
        while size > 2:
            size = (size + 1) // 2
            end = len(self._steps) - 1
            while end > 0:
                start = max(end - size, 0)
                yield [*self._steps[:start], *self._steps[end:]]
                end = min(start, len(self._steps) - 1)
        events = [(at, index) for at, step in enumerate(self._steps) for index in range(len(step))]
        for at, index in reversed(events):
            if at < len(self._steps) and len(self._steps[at]) > max(index, 1):
                yield without_event(self._steps, at, index)
        for at in reversed(range(len(self._steps) - 1)):
            yield [*self._steps[:at], *self._steps[at + 1 :]]

    def _failure_of(self, steps: Steps) -> Result | None:
        first = self.best.scenario.timing
        scenarios = (Scenario(timing=timing, steps=list(steps)) for timing in range(first, first + self._timings))
        jobs = (Job(self._options, scenario) for scenario in scenarios)
        with closing(run_jobs(jobs, parallel=1)) as results:
            return next((result for result in results if result.fault == self.best.fault), None)
