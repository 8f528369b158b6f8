"""Operations on members and projects: evacuations, limits and a forced deletion."""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from tests.harness.chaos.random_workload.generator import Builder, Generator, request
from tests.harness.chaos.random_workload.model import LIMITED, MEMBERS, Item, Limits, Model, scatter, separated
from tests.harness.chaos.random_workload.observer import list_items
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import Site, call, limit_keys
from tests.harness.daemons import Daemon


def evacuate(g: Generator) -> Operation:
    path = f"/1.0/cluster/members/{g.instance().member}"

    def restore() -> bool:
        if call(g.site.api, "GET", path)["status"] != "Online":
            call(g.site.api, "POST", f"{path}/state", {"action": "restore"})
        return True

    return Operation(
        f"evacuate and restore {path.rpartition('/')[2]}",
        request("POST", f"{path}/state", {"action": "evacuate"}),
        [scatter],
        failed=[scatter],
        members=MEMBERS,
        is_alone=True,
        after=restore,
        check=separated,
    )


def limit_change(site: Site, limits: Limits) -> Operation:
    """Return the operation that changes the limits of the limited project."""

    def effect(model: Model) -> None:
        model.limits = limits

    run = partial(site.configure_project, limit_keys(limits))
    # After a kill, the model could not tell whether the change was committed, because limits are not observed.
    return Operation(f"set {limits}", run, [effect], can_be_killed=False, is_alone=True)


def set_limits(g: Generator) -> Operation:
    usage = g.model.usage()
    limits = Limits(max(usage.instances, 1) + g.one_of(range(3)), max(usage.objects, 1) + g.one_of(range(4)))
    return replace(limit_change(g.site, limits), must_succeed=True)


def delete_project(g: Generator) -> Operation:
    """Delete the limited project by force, and create it again. After a kill, it is gone or has all its objects."""
    g.instance(lambda instance: instance.project == LIMITED)
    g.require(all(entry.project != LIMITED for entry in g.model.diverged))  # That would become orphaned volumes.
    path = f"/1.0/projects/{LIMITED}"
    count = sum(item.project == LIMITED for item in g.model.items)
    is_set_up = False

    def run(api: Daemon) -> Any:
        g.site.configure_project({"trash.retention": "0d"}, api)
        return call(api, "DELETE", f"{path}?force=1")

    def set_up_again() -> bool:
        nonlocal is_set_up
        if not is_set_up:
            is_gone = path not in call(g.site.api, "GET", "/1.0/projects")
            if not is_gone and "only in part" in str(operation.error):  # The manual says to repeat the command.
                call(g.site.api, "DELETE", f"{path}?force=1")
                return False
            if is_gone or sum(item.project == LIMITED for item in list_items(g.site.api)) == count:
                g.site.set_up_project(LIMITED, g.model.limits)
                is_set_up = True
        return is_set_up

    def effect(model: Model) -> None:
        model.items = [item for item in model.items if item.project != LIMITED]

    def stopped(model: Model, instances: Sequence[Item]) -> None:
        for instance in instances:
            model.find(instance).is_running = False

    running = [instance for instance in g.model.live("instance") if instance.project == LIMITED and instance.is_running]
    subsets = (chosen for size in range(1, len(running) + 1) for chosen in itertools.combinations(running, size))
    operation = Operation(
        f"delete project {LIMITED} by force",
        run,
        [effect],
        torn=[partial(stopped, instances=chosen) for chosen in subsets],
        members=MEMBERS,
        is_alone=True,
        must_succeed=True,
        after=set_up_again,
    )
    return operation


WEIGHTS: dict[Builder, float] = {
    evacuate: 1,
    set_limits: 1.5,
    delete_project: 0.4,
}
