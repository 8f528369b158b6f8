"""Run the steps of the workload, check the cluster after each, and record what a fault's diagnosis needs."""

import argparse
import itertools
import re
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from lxdnode.node.machinery.lock_order import OUT_OF_ORDER
from tests.harness import failover
from tests.harness.chaos.random_workload import (
    backup_operations,
    cluster_operations,
    failover_operations,
    instance_operations,
    profile_operations,
    stack_operations,
    storage_operations,
)
from tests.harness.chaos.random_workload.generator import Builder, Generator
from tests.harness.chaos.random_workload.model import (
    LIMITED,
    MEMBERS,
    PROFILE,
    PROJECTS,
    SCHEDULED,
    Item,
    Limits,
    Model,
    difference,
    split_stacks,
    undecided,
)
from tests.harness.chaos.random_workload.observer import (
    ROOT_MARKERS,
    Observation,
    list_items,
    observe,
    qualified_name,
    residue,
    volume_path,
)
from tests.harness.chaos.random_workload.operation import Disturbance, Operation, applied, outcomes
from tests.harness.chaos.random_workload.site import Site, call, until, url
from tests.harness.daemons import ApiError, Daemon
from tests.harness.offsite import BACKUPS

WEIGHTS = {
    **instance_operations.WEIGHTS,
    **storage_operations.WEIGHTS,
    **backup_operations.WEIGHTS,
    **profile_operations.WEIGHTS,
    **failover_operations.WEIGHTS,
    **stack_operations.WEIGHTS,
    **cluster_operations.WEIGHTS,
}
KINDS = {builder.__name__: builder for builder in WEIGHTS}
OFTEN_FACTOR = 6
"""Multiplies the weight of the kinds in `Options.often`."""
SPLIT_STACK = "a stack is split"
_RAW_ERROR = re.compile(r"Internal error|Traceback|No such file|Errno|exit status|ERROR:|rsync error|^not found$", re.I)
_BUSY = re.compile("busy|Try again")
_OVER_LIMIT = re.compile(r"Reached maximum|limits\.(disk|instances)")
_RECOVERY_SECONDS = 1.5
"""After a fault, the cluster must stay the same for this long, because no event says that all recovery has ended."""
_SABOTAGE_STEP = 12


@dataclass(frozen=True)
class Options:
    """The settings of a run. `scripts/chaos workload --help` describes them."""

    seed: int = 1
    operations: int = 3000
    minutes: float = 600
    round: int = 300
    pairs: float = 0.4
    kills: float = 0.1
    patience: float = 45
    skip: Collection[str] = ()
    often: Collection[str] = ()
    sabotage: str = ""
    keep_going: bool = False


def add_options(parser: argparse.ArgumentParser, defaults: Options, kinds: Collection[str]) -> None:
    """Add the command line options for `Options`. `kinds` are the values of `--skip` and `--often`."""
    parser.add_argument("--seed", type=int, help="fixes the random choices")
    parser.add_argument("--operations", type=int, help="begin no step of a run after this many (default: %(default)s)")
    parser.add_argument("--minutes", type=float, help="begin no further work after this time")
    parser.add_argument("--round", type=int, help="steps after which everything is read back and deleted")
    parser.add_argument("--pairs", type=float, help="share of the steps with two operations at once")
    parser.add_argument("--kills", type=float, help="share of the steps with a fault (default: %(default)s)")
    parser.add_argument("--patience", type=float, help="seconds for background work to finish on an idle machine")
    parser.add_argument("--skip", nargs="+", choices=kinds, metavar="KIND", help="leave out these kinds")
    parser.add_argument("--often", nargs="+", choices=kinds, metavar="KIND", help="give these six times their weight")
    parser.add_argument("--sabotage", choices=["marker", "leak"], help="damage a pool, to test the checks")
    parser.add_argument("--keep-going", action="store_true", help="do not end a run at its first fault")
    parser.epilog = f"Kinds: {', '.join(sorted(kinds))}"
    parser.set_defaults(**vars(defaults))


def weights_of(options: Options) -> dict[Builder, float]:
    """Return the weights of the kinds of operations for a run."""
    return {
        builder: weight * (OFTEN_FACTOR if builder.__name__ in options.often else 1)
        for builder, weight in WEIGHTS.items()
        if builder.__name__ not in options.skip
    }


@dataclass
class Report:
    """The result of a run.

    Attributes:
        faults: The kind of each fault, followed by its step and details.
        succeeded: The number of operations, by kind. `failed` is like it.
        refusals: The messages of failures that no kill explains. A kind that always fails checks nothing.
        logged: The errors in the daemons' logs.
        milliseconds: Where the time went, by the kind of a step's first operation.
    """

    seed: int
    faults: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    succeeded: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    refusals: Counter[str] = field(default_factory=Counter)
    logged: Counter[str] = field(default_factory=Counter)
    milliseconds: Counter[str] = field(default_factory=Counter)
    minutes: float = 0

    @property
    def operations(self) -> int:
        return self.succeeded.total() + self.failed.total()

    def __str__(self) -> str:
        rate = self.operations / self.minutes if self.minutes else 0
        counts = "".join(f"{count} {name}, " for name, count in sorted(self.counts.items()))
        return (
            f"seed {self.seed}: {self.operations} operations ({rate:.0f} per minute, {self.failed.total()} failed), "
            f"{counts}{len(self.faults)} faults"
        )


def _touch(api: Daemon, item: Item) -> None:
    """Send an empty change, which fails while an instance or volume is busy."""
    try:
        call(api, "PATCH", url(item), {})
    except ApiError as error:
        if "Idmaps of container" not in str(error):  # A profile has given it a volume that serves another ID map.
            raise


class Workload(ABC):
    """One run on a site. A subclass chooses the steps, and decides when their requests are sent and faults strike.

    Args:
        directory: Gets `trace.log`, and `fault-N.txt` for each fault.
        prefix: Begins the names of all instances and volumes.
    """

    def __init__(self, site: Site, directory: Path, options: Options, report: Report, prefix: str) -> None:
        self._site = site
        self._directory = directory
        self._options = options
        self._report = report
        self._generator = Generator(site, options.seed, prefix)
        self._sabotage = options.sabotage
        self._log_offsets = dict.fromkeys(MEMBERS, 0)
        self._steps = 0
        self._step_began = 0.0
        self._story: list[str] = []
        self._seen = Observation()
        self._alternatives: list[Model] = []  # To `_model`, which no observation has ruled out yet.
        self._containers: set[str] = set()
        self._scheduled_backups: set[str] = set()
        self._baseline = residue(site)

    @property
    def _model(self) -> Model:
        return self._generator.model

    def run(self) -> None:
        """Run rounds of steps, each of which ends with an empty cluster."""
        started = time.monotonic()

        def continues() -> bool:
            self._report.minutes = (time.monotonic() - started) / 60
            has_budget = self._report.operations < self._options.operations
            return has_budget and self._report.minutes < self._options.minutes and not self._has_failed

        while continues():
            end = self._steps + self._options.round
            is_known = True
            while is_known and self._steps < end and continues():
                if self._sabotage and self._steps >= _SABOTAGE_STEP:
                    self._damage()
                is_known = self._next_step()
            if not self._end_round(is_known):
                break

    @abstractmethod
    def _next_step(self) -> bool:
        """Choose the next operations, and return the result of `_step` for them."""

    def _end_round(self, is_known: bool) -> bool:
        """Restore what can be restored if the model still holds, and delete everything. Return whether that worked."""
        if is_known and not self._has_failed:
            all(self._step([operation], partial(self._send_alone, operation)) for operation in self._read_back())
        is_empty = self._has_failed or self._empty()
        self._trace([str(self._report)])
        return is_empty

    @property
    def _has_failed(self) -> bool:
        return bool(self._report.faults) and not self._options.keep_going

    def _trace(self, lines: Sequence[str]) -> None:
        with open(self._directory / "trace.log", "a") as trace:
            print(f"{datetime.now(UTC):%T.%f}"[:-3], "\n    ".join(lines), file=trace)

    def _fault(self, kind: str, *details: str) -> None:
        """Record a fault, with the state before and after its step, and what the daemons have logged since."""
        lines = [f"{kind} in step {self._steps}", *self._story, *details]
        self._report.faults.append("\n    ".join(lines))
        self._trace([f"FAULT {kind}", *details])
        sections = {
            "Fault": lines,
            "Model before the step": [str(self._model.limits), *map(str, self._model.items)],
            "Last observation": self._seen.describe(),
            **{f"Log of {name}": self._new_log(name).decode(errors="replace").splitlines() for name in MEMBERS},
        }
        text = "".join(f"== {title}\n" + "\n".join(lines) + "\n\n" for title, lines in sections.items())
        (self._directory / f"fault-{len(self._report.faults)}.txt").write_text(text)

    def _damage(self) -> None:
        """Change a pool behind the model's back, to show that the checks notice."""
        for instance in self._model.live("instance"):
            top = volume_path(self._site, instance)
            if self._sabotage == "leak":
                (top.parents[1] / "custom-snapshots/leaked").mkdir(parents=True)
            elif instance.markers:
                (top / f"rootfs{ROOT_MARKERS}" / min(instance.markers)).write_text("damaged")
            else:
                continue
            self._trace([f"sabotage: {self._sabotage} at {instance.label}"])
            self._sabotage = ""
            return

    def _step(self, group: Sequence[Operation], perform: Callable[[], Disturbance]) -> bool:
        """Run one or two operations, and check the cluster. Return whether the model still holds.

        Args:
            perform: Calls `_send` for each operation. It may inject faults, which must have ended when it returns.
        """
        self._step_began = time.monotonic()
        self._steps += 1
        self._story = []
        self._trace([f"step {self._steps} begins"])
        injected = perform()
        disturbance = max(injected, *(operation.disturbance for operation in group))
        if disturbance and any(operation.accepts_loss for operation in group):
            disturbance = Disturbance.LOSS
        self._trace(self._story)
        self._report.counts["pairs"] += len(group) - 1
        for operation in group:
            is_disturbed = bool(injected) or any(other.disturbance for other in group if other is not operation)
            self._check_answer(operation, is_paired=len(group) > 1, is_disturbed=is_disturbed)
        models = self._settle(group, disturbance)
        if models:
            self._record_backups(group, models)
            is_checked = len(group) == 1 and not group[0].error and injected <= Disturbance.INTERRUPTION
            if is_checked and (problem := group[0].check(self._model, models[0])):
                self._fault("wrong result", problem)
            self._adopt(undecided(models))
        self._check_logs()
        milliseconds = round(1000 * (time.monotonic() - self._step_began))
        self._report.milliseconds["faults" if disturbance else group[0].kind] += milliseconds
        return bool(models)

    def _send(self, operation: Operation, api: str) -> None:
        """Send an operation's request through a member, and record the answer."""
        operation.began = time.monotonic()
        try:
            operation.result = operation.run(self._site.members[api]) or {}
        except ApiError as error:
            operation.error = error
        operation.ended = time.monotonic()
        timing = f"+{operation.began - self._step_began:.2f} s, for {operation.ended - operation.began:.2f} s"
        self._story.append(f"{operation.text} (through {api}, {timing}): {operation.error or 'ok'}")

    def _send_alone(self, operation: Operation) -> Disturbance:
        self._send(operation, self._rotating_member)
        return Disturbance.NONE

    @property
    def _rotating_member(self) -> str:
        return MEMBERS[self._steps % len(MEMBERS)]

    def _check_answer(self, operation: Operation, *, is_paired: bool, is_disturbed: bool) -> None:
        """Count an answer. Status 500 is no fault by itself, because ordinary refusals have it, as in LXD."""
        error = operation.error
        (self._report.failed if error else self._report.succeeded)[operation.kind] += 1
        if error is None or is_disturbed:
            return
        text = self._generalized(str(error))
        self._report.refusals[f"{operation.kind}{' (pair)' if is_paired else ''}: {error.code} {text}"] += 1
        if error.code == 0 or "Internal error" in text:
            self._fault("no proper answer")
        elif is_paired:
            return
        elif _BUSY.search(text):
            self._fault("busy although nothing runs")
        elif _RAW_ERROR.search(text):
            self._fault("raw error")
        elif operation.must_succeed or (_OVER_LIMIT.search(text) and self._fits(operation)):
            self._fault("refused without a reason")

    def _generalized(self, message: str) -> str:
        """Replace the names and IDs in a message, so that it can be counted with those of its kind."""
        names = rf"{self._generator.prefix}[-\w]*|\b[ms]\d+\b|\b[0-9a-f-]{{8,}}\b"
        return re.sub(names, "X", " ".join(message.split()))[:300]

    def _fits(self, operation: Operation) -> bool:
        """Return whether an operation would have added to the project's usage, but certainly within its limits."""
        results = [applied(self._model, effect) for effect in operation.done]
        grows = all(result and result.usage() != self._model.usage() for result in results)
        return bool(results) and grows and not operation.borrows

    def _wait_until_idle(self) -> None:
        """After a fault, wait until all members are online, nothing runs, and each object accepts a change."""
        api = self._site.api
        obstacles: list[object] = []

        def is_idle() -> bool:
            obstacles.clear()
            try:
                members = call(api, "GET", "/1.0/cluster/members?recursion=1")
                obstacles.extend(member["server_name"] for member in members if member["status"] == "Offline")
                running = call(api, "GET", "/1.0/operations?all-projects=true&recursion=1").get("running", ())
                # The operations of other classes wait for a peer, and scheduled backups begin at any time.
                tasks = (operation["description"] for operation in running if operation["class"] == "task")
                obstacles.extend(task for task in tasks if not task.startswith("Backing up"))
                protected = call(api, "GET", "/1.0/cluster/failover")
                obstacles.extend(instance for instance in protected if instance["status"] == "Failing over")
                listed = Model([] if obstacles else list_items(api))
                for item in listed.items:
                    if not item.is_trashed and not listed.missing_disks(item):
                        _touch(api, item)
            except ApiError as error:
                obstacles.append(error)
            return not obstacles

        if not until(2 * self._options.patience, is_idle):
            self._fault("stuck after the fault", *map(str, obstacles))

    def _settle(self, group: Sequence[Operation], disturbance: Disturbance) -> list[Model]:
        """Wait until the cluster equals a possible model, and return those that it equals."""
        if disturbance:
            self._wait_until_idle()
        possible = self._outcomes(group, disturbance)
        api = self._site.members[self._rotating_member]
        obstacle = ""
        # A profile can give running containers with different ID maps one volume. Only one of them can then restart.
        checks_power = not any("start there either: Idmaps of" in str(operation.error) for operation in group)

        def look() -> list[Model]:
            nonlocal obstacle
            try:
                obstacle = "" if all(operation.after() for operation in group) else "the operation is half done"
                self._seen = observe(self._site, api)
            except (ApiError, OSError) as error:
                obstacle = str(error)
            return [] if obstacle else self._matching(possible, checks_power=checks_power)

        def look_twice() -> list[Model]:
            if look():
                time.sleep(_RECOVERY_SECONDS)
                return look()
            return []

        if models := until(self._options.patience, look_twice if disturbance else look):
            return models
        if obstacle:
            self._fault("stuck", obstacle, *difference(possible or [self._model], self._seen.items))
            return []
        return self._explain(possible, self._outcomes(group, max(disturbance, Disturbance.INTERRUPTION)))

    def _outcomes(self, group: Sequence[Operation], disturbance: Disturbance) -> list[Model]:
        """Return the models that the answers to a step's operations allow."""
        models = [self._model, *self._alternatives]
        if disturbance >= Disturbance.FAILOVER:
            models = [model.in_outage(is_lossy=disturbance is Disturbance.LOSS) for model in models]
        return [after for before in models for after in outcomes(before, group, is_unsure=bool(disturbance))]

    def _matching(
        self, models: Iterable[Model], *, checks_power: bool = True, checks_trees: bool = True
    ) -> list[Model]:
        """Return those of some models that the last observation allows, completed with it."""
        seen = self._seen
        trees = seen.trees
        set_aside = seen.set_aside
        matching = []
        for possible in models:
            model = possible.completed(seen.items, checks_power=checks_power, set_aside=set_aside)
            if model and model.is_lossy:
                model = model.with_older_trees(trees, set_aside)
            model = model and model.with_diverged(seen.diverged)
            if model and not (checks_trees and any(model.tree_faults(trees))):
                matching.append(model)
        return matching

    def _explain(self, possible: Sequence[Model], lenient: Sequence[Model]) -> list[Model]:
        """Record how the cluster differs from the possible models, and return those with which the run can go on."""
        lines = difference(possible or [self._model], self._seen.items)
        if not possible:
            lines.insert(0, "the model allows these answers in no order. Compared with the state before the step:")
        if models := self._matching(lenient):
            self._fault("failed, but changed something", *lines)
        elif models := self._matching(lenient, checks_power=False):
            self._fault("wrong power state", *lines)
        elif near := self._matching(lenient, checks_power=False, checks_trees=False):
            lost, leaked = near[0].tree_faults(self._seen.trees)
            details = (*(f"lacks {tree}" for tree in lost), *(f"extra {tree}" for tree in leaked))
            self._fault("lost data" if lost else "leaked data", *details)
        else:
            self._fault("wrong content", *(lines or [f"the diverged data was {self._model.diverged}"]))
        return models

    def _record_backups(self, group: Sequence[Operation], models: Sequence[Model]) -> None:
        """Note the new backups, and check that all that were acknowledged are still good."""
        backups = self._generator.backups
        listed = {
            backup["id"]: backup for backup in call(self._site.api, "GET", f"{BACKUPS}?recursion=1&all-projects=true")
        }
        for id in list(backups):
            if listed.get(id, {}).get("status") != "Good":
                self._fault("lost data", f"backup {backups.pop(id).id} is {listed.get(id, 'not listed')}")
        for operation in group:
            if operation.kind == "back_up" and not operation.error:
                id = operation.result["backups"][0]
                captures = [model.captured[operation.number] for model in models]
                backup = backup_operations.recorded(listed[id], operation.number, captures) if id in listed else None
                if backup and backup.contents:
                    backups[id] = backup
                elif len(group) == 1 or not backup:
                    self._fault("lost data", f"backup {id} is {listed.get(id, 'not listed')}")
        self._scheduled_backups |= {id for id, backup in listed.items() if id not in backups and backup["project"]}
        self._report.counts["scheduled or unacknowledged backups"] = len(self._scheduled_backups)

    def _adopt(self, models: Sequence[Model]) -> None:
        model, *self._alternatives = models
        for item in model.items:
            old = self._model.by_id(item.id)
            new = item.unmodelled - old.unmodelled if old else ()
            self._report.counts["scheduled snapshots"] += sum(name.startswith(SCHEDULED) for name in new)
            if item.config.get("volatile.unfinished_restore") and not (old and old.config == item.config):
                self._fault("half restored", str(item))
        if split := split_stacks(model):
            self._fault(SPLIT_STACK, *split)
        for instance in model.live("instance"):
            self._containers.add(qualified_name(instance.project, instance.name))
        self._generator.model = model

    def _new_log(self, member: str) -> bytes:
        with open(self._directory / f"{member}.log", "rb") as log:
            log.seek(self._log_offsets[member])
            return log.read()

    def _check_logs(self) -> None:
        logs = {name: self._new_log(name) for name in MEMBERS}
        for name, member in self._site.members.items():
            text = logs[name].decode(errors="replace")
            if "Traceback (most recent call last)" in text:
                self._fault("traceback", f"in the log of {name}")
            if OUT_OF_ORDER in text:
                self._fault("lock order", f"see the log of {name}")
            self._report.logged.update(map(self._generalized, re.findall(r"\[error +\] (.*)", text)))
            if member.process and member.process.poll() is not None:
                self._fault("daemon died", name)
                member.start().wait_ready(120)
        for name, data in logs.items():
            self._log_offsets[name] += len(data)

    def _read_back(self) -> Iterator[Operation]:
        """Yield the restores of what the steps see only indirectly: the trash, volumes' snapshots and backups."""
        generator = self._generator
        names = (f"{generator.prefix}r{number}" for number in itertools.count())

        def required(operation: Operation) -> Operation:
            operation.kind = "read_back"
            operation.must_succeed = True
            return operation

        yield required(cluster_operations.limit_change(self._site, Limits(1000, 1000)))
        for instance in self._model.live("instance"):
            if instance.is_running:
                yield required(instance_operations.change_state(instance, "stop", True))
        for id in [item.id for item in self._model.trash()]:
            entry = self._model.by_id(id)
            if entry and entry.is_trashed:
                yield required(storage_operations.trash_restore(self._model, entry, next(names)))
        for instance in self._model.live("volume"):
            for name in instance.snapshots:
                yield required(storage_operations.snapshot_restore(instance, name))
        for backup in [candidate for candidate in generator.backups.values() if not candidate.is_group]:
            project = "default" if backup_operations.lacks_size(backup) else backup.contents[0][0].project
            yield required(backup_operations.copy_restore(generator, backup, project, next(names)))

    def _empty(self) -> bool:
        """Delete everything, and compare the hosts with what they were at the start. Return whether they are empty."""
        self._story = ["delete everything"]
        self._trace(self._story)
        errors: list[str] = []
        if not until(self._options.patience, lambda: self._delete_all(errors)):
            self._fault("undeletable", *errors)
            return False
        self._generator.backups.clear()
        self._adopt([Model()])
        self._site.set_up_project(LIMITED, self._model.limits)

        def left() -> set[str]:
            return (residue(self._site) - self._baseline) or self._site.container_residue(self._containers)

        if not until(self._options.patience, lambda: not left()):
            self._fault("left behind", *sorted(left()))
            with suppress(AssertionError):
                self._site.forget_orphans()
            self._baseline |= residue(self._site)
        self._containers.clear()
        self._check_logs()
        return not observe(self._site, self._site.api).paths

    def _delete_all(self, errors: list[str]) -> bool:
        api = self._site.api
        requests: list[tuple[str, str, object]] = []
        for item in list_items(api):
            if item.is_running:
                requests.append(("PUT", url(item, "/state"), {"action": "stop", "force": True}))
            if not item.is_trashed:
                requests.append(("DELETE", url(item), None))
        errors.clear()
        for project in PROJECTS:
            requests.append(("PUT", f"/1.0/profiles/{PROFILE}?project={project}", {}))
            requests.append(("DELETE", f"/1.0/trash?project={project}", None))
        for method, path, body in requests:
            try:
                call(api, method, path, body)
            except ApiError as error:
                errors.append(f"{method} {path}: {error}")
        return not errors and failover.discard_diverged(api) and self._site.renew_target()
