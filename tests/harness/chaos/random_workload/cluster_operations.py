"""Operations on members and projects: protection, failovers, evacuations, outages, limits and a forced deletion."""

import time
from dataclasses import replace
from functools import partial
from typing import Any

from tests.harness import failover
from tests.harness.chaos.random_workload.generator import Builder, Generator, request
from tests.harness.chaos.random_workload.instance_operations import configure
from tests.harness.chaos.random_workload.model import FAST, LIMITED, MEMBERS, Limits, Model, separated
from tests.harness.chaos.random_workload.observer import list_items
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import Site, call, limit_keys, until, url
from tests.harness.daemons import Daemon

_OUTAGE_THRESHOLD = 15
"""Seconds. With the shortest threshold, a stall of a loaded machine would fence the other members too."""
_LEASE_RENEWAL = 3
"""Seconds within which each member's lease gets a new threshold."""


def protect(g: Generator) -> Operation:
    one = g.instance(lambda one: one.pool == FAST)
    is_on = not one.is_protected or g.chance(0.5)
    return configure(one, {"cluster.failover": str(is_on).lower(), "cluster.failover.interval": "5"})


def replicate(g: Generator) -> Operation:
    """Replicate now. Beside another operation, this stands for an interval that ends in the middle of it."""
    one = g.instance(lambda one: one.is_protected)
    return Operation(f"replicate {one.label}", request("POST", url(one, "/replica"), {}), members=MEMBERS)


def fail_over(g: Generator) -> Operation:
    one = g.instance(lambda one: one.is_protected)

    def effect(model: Model, member: str) -> None:
        model.move_service(model.find(one), member)

    effects = [partial(effect, member=member) for member in MEMBERS]
    return Operation(f"fail over {one.label}", request("POST", url(one, "/failover"), {}), effects, members=MEMBERS)


def _scatter(model: Model) -> None:
    model.is_scattered = True


def evacuate(g: Generator) -> Operation:
    path = f"/1.0/cluster/members/{g.instance().member}"

    def restore() -> bool:
        if call(g.site.api, "GET", path)["status"] != "Online":
            call(g.site.api, "POST", f"{path}/state", {"action": "restore"})
        return True

    return Operation(
        f"evacuate and restore {path.rpartition('/')[2]}",
        request("POST", f"{path}/state", {"action": "evacuate"}),
        [_scatter],
        failed=[_scatter],
        members=MEMBERS,
        is_alone=True,
        after=restore,
        check=separated,
    )


def outage(g: Generator) -> Operation:
    """Replicate, then leave a daemon dead until its protected instances have failed over."""
    victim = g.site.members[g.instance(lambda one: one.is_protected).member]
    api = g.site.members[g.member(victim.name)]

    def listed(status: str = "") -> set[tuple[str, str]]:
        here = (one for one in call(api, "GET", "/1.0/cluster/failover") if one["location"] == victim.name)
        return {(one["project"], one["name"]) for one in here if status in ("", one["status"])}

    def run(_api: Daemon) -> dict[str, Any]:
        for project, name in listed("Protected"):
            call(api, "POST", f"/1.0/instances/{name}/replica?project={project}")
        failover.set_threshold(api, _OUTAGE_THRESHOLD)
        time.sleep(_LEASE_RENEWAL)
        promised = listed("Protected")
        victim.kill()
        try:
            until(90, lambda: not promised & listed())
            return {"left": sorted(promised & listed())}
        finally:
            victim.start().wait_ready(120)

    def forget_diverged() -> bool:
        failover.set_threshold(api, failover.PATIENT)
        failover.discard_diverged(victim)
        return not failover.diverged_volumes(victim)

    def check(before: Model, after: Model) -> str:
        left = operation.result["left"]
        return f"protected instances did not fail over: {left}" if left else separated(before, after)

    operation = Operation(
        f"outage of {victim.name}",
        run,
        [_scatter],
        failed=[_scatter],
        is_alone=True,
        can_be_killed=False,
        after=forget_diverged,
        check=check,
    )
    return operation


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
    """Delete the limited project by force, and create it again. A killed daemon may leave all of it or nothing."""
    g.instance(lambda one: one.project == LIMITED)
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
            if is_gone or sum(item.project == LIMITED for item in list_items(g.site.api)) == count:
                g.site.set_up_project(LIMITED, g.model.limits)
                is_set_up = True
        return is_set_up

    def effect(model: Model) -> None:
        model.items = [item for item in model.items if item.project != LIMITED]

    text = f"delete project {LIMITED} by force"
    return Operation(text, run, [effect], members=MEMBERS, is_alone=True, must_succeed=True, after=set_up_again)


WEIGHTS: dict[Builder, float] = {
    protect: 5,
    replicate: 3,
    fail_over: 3,
    evacuate: 1,
    outage: 0.4,
    set_limits: 1.5,
    delete_project: 0.4,
}
