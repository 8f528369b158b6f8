"""The workload on the simulated cluster: its steps come from a seed or a scenario, and more rules are checked."""

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from pathlib import Path

from tests.harness.chaos.random_workload.model import Item, Model
from tests.harness.chaos.random_workload.operation import Disturbance, Operation
from tests.harness.chaos.random_workload.runner import KINDS, Options, Report, Workload
from tests.harness.chaos.random_workload.site import call, until
from tests.harness.chaos.simulation import host_faults, names, rules
from tests.harness.chaos.simulation.deletions import DeletionWatch
from tests.harness.chaos.simulation.director import Director
from tests.harness.chaos.simulation.host import Host
from tests.harness.chaos.simulation.moments import MIXED_MOMENTS, Moments
from tests.harness.chaos.simulation.planner import Plan, Planner
from tests.harness.chaos.simulation.scenario import Request, Step
from tests.harness.chaos.simulation.site import SimulatedSite
from tests.harness.chaos.simulation.world import world

_SETTLING_INTERVAL = 8
"""Rule 4 is checked after this many steps even without a fault. Waiting for replicas in each would hide races."""


class FaultFound(Exception):
    """Ends a run at its first fault, while the daemons are still as they were then."""


class SimulatedWorkload(Workload):
    """One run, which only an actor may create. Its methods raise `FaultFound`.

    Attributes:
        steps: Those that have begun, each with the names of the objects that it concerns.
    """

    def __init__(self, directory: Path, options: Options, report: Report) -> None:
        super().__init__(SimulatedSite(directory), directory, options, report, prefix="w")
        self.steps: list[tuple[Step, set[str]]] = []
        self._plans = Planner(self._generator, options).plans()
        self._deletions = DeletionWatch()
        self._moments = Moments()
        self._recent: list[Model] = []
        """The model before the present step, and those that the step may lead to."""
        self._protected: dict[int, str] = {}
        """The member of each item that has been `Protected` there since an earlier step, by the item's ID."""

    def replay(self, steps: Sequence[Step]) -> None:
        """Run a scenario as one round. Requests whose objects do not exist are left out."""
        self._end_round(all(self._run_plan(*self._rebuild(step)) for step in steps))

    def _rebuild(self, step: Step) -> Plan:
        events: Step = []
        group: list[Operation] = []
        for event in step:
            if not isinstance(event, Request):
                events.append(event)
            elif operation := self._generator.rebuild(
                KINDS[event.kind], event.choices, group[0].about if group else ()
            ):
                events.append(event)
                group.append(operation)
            else:
                self._report.counts["requests left out"] += 1
        return events, group

    def _next_step(self) -> bool:
        plan = next(self._plans, None)
        if plan is None:
            self._plans = Planner(self._generator, self._options).plans()
        return plan is None or self._run_plan(*plan)

    def _run_plan(self, step: Step, group: Sequence[Operation]) -> bool:
        if not step:
            return True
        for request, operation in zip((event for event in step if isinstance(event, Request)), group, strict=True):
            request.text = operation.text
        self.steps.append((step, {name for operation in group for name in operation.about}))
        group = group or [Operation("no request", lambda _api: None, kind="none")]
        return self._step(group, partial(self._perform, step, group))

    def _perform(self, step: Step, group: Sequence[Operation]) -> Disturbance:
        director = Director(lambda index, member: self._send(group[index], member), self._check_full_pool)
        director.perform(step)
        self._report.counts["missed points"] += director.missed_points
        for fault, host in director.struck:
            self._story.append(f"{fault.kind} of {host.name} for {fault.seconds} s, at: {fault.at}")
            self._report.counts["host faults"] += fault.kind != host_faults.STALL
            self._report.counts["host faults at a stack"] += fault.kind != host_faults.STALL and self._has_stack(host)
        return host_faults.disturbance_of([fault for fault, _host in director.struck])

    def _has_stack(self, host: Host) -> bool:
        """Return whether a host has a stack of several instances."""
        here = (item for item in self._model.live("instance") if item.member == host.name)
        return any(len(self._model.stack(item.project, item.stack)) > 1 for item in here)

    def _settle(self, group: Sequence[Operation], disturbance: Disturbance) -> list[Model]:
        possible = self._outcomes(group, max(disturbance, Disturbance.INTERRUPTION)) or [self._model]
        self._deletions.expect(self._model, possible)
        self._recent = [self._model, *self._alternatives, *possible]
        self._report_violations()
        self._check_phases()
        models = super()._settle(group, disturbance)
        if models:
            self._check_names(models[0])
            self._check_moments(group, possible, models[0])
            # In any other step, an item can leave its member or lose its protection, and end the step as it began it.
            is_continuous = len(group) == 1 and not disturbance and group[0].kind != "evacuate"
            self._report_violations(self._still_protected(models[0]) if is_continuous else [])
            if disturbance or self._steps % _SETTLING_INTERVAL == 0:
                self._check_settled(models[0])
            self._note_protected(models[0], is_continuous=is_continuous)
        return models

    def _end_round(self, is_known: bool) -> bool:
        if is_known:
            self._story = ["wait until the cluster has settled"]
            self._check_settled(self._model)
            self._report_violations()
        return super()._end_round(is_known)

    def _empty(self) -> bool:
        self._deletions.expect(Model(), [Model()])
        self._protected.clear()
        is_empty = super()._empty()
        self._report_violations()
        return is_empty

    def _trace(self, lines: Sequence[str]) -> None:
        for line in lines:
            world.note("", line)

    def _fault(self, kind: str, *details: str) -> None:
        self._report_violations()  # Such a fault is nearer to the cause.
        super()._fault(kind, *details)
        if not self._options.keep_going:
            raise FaultFound

    def _report_violations(self, protected: Collection[Item] | None = None) -> None:
        """Report what the fakes have noticed, the faults of `DeletionWatch`, and names that were wrong for a moment."""
        found = [*world.violations, *self._deletions.faults(protected)]
        found += [(names.WRONG_NAME, problem) for problem in names.passing_problems(self._recent)]
        world.violations.clear()
        for kind, details in found:
            self._fault(kind, details)

    def _still_protected(self, model: Model) -> list[Item]:
        """Return the items that were `Protected` before a step, and should still be so on the same member."""
        return [item for item in _protectable(model) if self._protected.get(item.id) == item.member]

    def _note_protected(self, model: Model, *, is_continuous: bool) -> None:
        """Update `_protected` after a step. Unless that `is_continuous`, only the present status counts."""
        self._protected = {item.id: item.member for item in self._still_protected(model) if is_continuous}
        if all(item.id in self._protected for item in _protectable(model)):
            return
        for status in self._statuses():
            instance = model.instance(status["project"], status["name"])
            if instance and status["status"] == "Protected":
                self._protected |= {item.id: item.member for item in model.service(instance)}

    def _statuses(self) -> list[rules.Status]:
        return list(call(self._site.members[self._rotating_member], "GET", "/1.0/cluster/failover"))

    def _check_full_pool(self, host: Host, seconds: float) -> None:
        members = call(self._site.members[self._rotating_member], "GET", "/1.0/cluster/members?recursion=1")
        online = {member["server_name"] for member in members if member["status"] == "Online"}
        for problem in rules.full_pool_problems(self._model, self._statuses(), online, host.name, seconds):
            world.violate(rules.FULL_POOL_IGNORED, problem)

    def _check_names(self, model: Model) -> None:
        self._report.counts["steps with an alias"] += bool(names.served())
        if not until(self._options.patience, lambda: not names.problems(model)):
            self._fault(names.WRONG_NAME, *names.problems(model))

    def _check_moments(self, group: Sequence[Operation], possible: Sequence[Model], after: Model) -> None:
        # With `accept_loss`, the user may choose copies from different moments.
        if not any(operation.accepts_loss for operation in group):
            for problem in self._moments.problems(self._model, possible, after):
                self._fault(MIXED_MOMENTS, problem)
        self._moments.note(self._model, after)

    def _check_phases(self) -> None:
        stuck = rules.passing_records()

        def have_ended() -> bool:
            stuck.intersection_update(rules.passing_records())
            return not stuck

        if stuck and not until(self._options.patience, have_ended):
            self._fault(rules.PASSING_PHASE, *sorted(stuck))

    def _check_settled(self, model: Model) -> None:
        problems = ["the status is unavailable"]

        def has_settled() -> bool:
            problems[:] = rules.unsettled(model, self._statuses())
            return not problems

        if not until(self._options.patience, has_settled):
            self._fault(rules.UNSETTLED, *problems)


def _protectable(model: Model) -> Iterator[Item]:
    for instance in model.live("instance"):
        if rules.can_fail_over(model, instance):
            yield from model.service(instance)
