"""Operations on protected instances: protection, groups, failovers, lost members and diverged data."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from tests.harness import failover
from tests.harness.chaos.random_workload.generator import Builder, Generator, request
from tests.harness.chaos.random_workload.instance_operations import (
    attachment,
    configure,
    detachment,
    disk_device,
    has_free_device,
)
from tests.harness.chaos.random_workload.model import (
    DIVERGED,
    FAST,
    MEMBERS,
    PROFILE_DISK,
    Disk,
    Diverged,
    Item,
    Model,
    need,
    separated,
)
from tests.harness.chaos.random_workload.observer import observe
from tests.harness.chaos.random_workload.operation import Disturbance, Operation
from tests.harness.chaos.random_workload.site import IMAGE, Site, call, collection, until, url
from tests.harness.daemons import ApiError, Daemon

SHORT_INTERVAL = {"cluster.failover.interval": "5"}
PROTECTION = {"cluster.failover": "true", **SHORT_INTERVAL}
_OUTAGE_THRESHOLD = 15
"""Seconds. With the shortest threshold, a stall of a loaded machine would fence the other members too."""
_LEASE_RENEWAL = 3
"""Seconds within which each member's lease gets a new threshold."""
_ORPHANS_APPEAR = 2
"""Seconds after a removal within which a replica that was waiting for the lost member becomes an orphaned volume."""


def protect(g: Generator) -> Operation:
    instance = g.instance(lambda candidate: candidate.pool == FAST)
    is_on = not instance.is_protected or g.chance(0.5)
    return configure(instance, PROTECTION | {"cluster.failover": str(is_on).lower()})


def change_standby(g: Generator) -> Operation:
    """Name the standby of an instance, or leave the choice to the cluster again."""
    instance = g.instance(lambda candidate: candidate.is_protected)
    return configure(instance, {"cluster.failover.standby": g.member(instance.member) if g.chance(0.7) else ""})


def join_group(g: Generator) -> Operation:
    """Attach a volume that is in use to a further instance, which may be a new one."""
    volume = g.volume(g.model.users)
    users = g.model.users(volume)
    if g.chance(0.4):
        beside = (
            candidate
            for candidate in g.model.live("instance")
            if (candidate.project, candidate.member) == (volume.project, volume.member)
        )
        instance = g.one_of(candidate for candidate in beside if candidate not in users and has_free_device(candidate))
        g.about.append(instance.name)
        return attachment(g, instance, volume)
    new = g.new("instance", volume.project, FAST, volume.member)
    new.disks = {"d0": Disk(volume.pool, volume.name)}
    config = PROTECTION if users[0].is_protected else {}
    body = {"name": new.name, "source": IMAGE, "config": config, "devices": disk_device("d0", new.disks["d0"])}
    return Operation(
        f"launch {new.label} with the shared volume {volume.name}",
        request("POST", collection(new), body | {"start": True}),
        [lambda model: model.add(replace(new, is_running=True))],
        failed=[lambda model: model.add(new)],
        members=[new.member],
    )


def leave_group(g: Generator) -> Operation:
    """Take an instance out of its group, by detaching a shared volume or by deleting the instance."""

    def shared(user: Item) -> list[str]:
        volumes = ((name, g.model.resolve(user, disk)) for name, disk in sorted(user.disks.items()))
        return [name for name, volume in volumes if volume and len(g.model.users(volume)) > 1]

    instance = g.instance(shared)
    if g.chance(0.5):
        return detachment(instance, g.one_of(name for name in shared(instance) if name != PROFILE_DISK))

    def run(api: Daemon) -> Any:
        if instance.is_running:
            call(api, "PUT", url(instance, "/state"), {"action": "stop", "force": True})
        return call(api, "DELETE", url(instance))

    def stopped(model: Model) -> None:
        model.find(instance).is_running = False

    def deleted(model: Model) -> None:
        model.put_into_trash(model.find(instance))

    return Operation(
        f"stop and delete {instance.label}", run, [deleted], [stopped], members=[instance.member], is_alone=True
    )


def replicate(g: Generator) -> Operation:
    """Replicate now. Beside another operation, this stands for an interval that ends in the middle of it."""
    instance = g.instance(lambda candidate: candidate.is_protected)
    return Operation(f"replicate {instance.label}", request("POST", url(instance, "/replica"), {}), members=MEMBERS)


def _handover(before: Model, subject: Item, *, is_forced: bool = False) -> Operation:
    requested = [item.id for item in before.service(subject) if item.kind == "instance"]

    def effect(model: Model, member: str) -> None:
        # A forced failover goes ahead of a combined move, which may have changed the instance's project by then.
        model.move_service(need(model.by_id(subject.id)) if is_forced else model.find(subject), member)

    def after_split(model: Model, member: str) -> None:
        # A handover takes the instances that were a group at its request, even if an edit has split them since.
        for instance in filter(None, map(model.by_id, requested)):
            if not instance.is_trashed:
                model.move_service(instance, member)

    variants = (effect, after_split) if len(requested) > 1 else (effect,)
    effects = [partial(variant, member=member) for variant in variants for member in MEMBERS]
    return Operation(
        f"fail over {subject.label}", request("POST", url(subject, "/failover"), {}), effects, members=MEMBERS
    )


def fail_over(g: Generator) -> Operation:
    return _handover(g.model, g.instance(lambda instance: instance.is_protected))


def force_failover(g: Generator) -> Operation:
    """Fail over as `lxd-node failover force` does. For lack of a replica, start the first copy that is offered."""
    instance = g.instance(lambda candidate: candidate.is_protected)

    def run(api: Daemon) -> Any:
        statuses = call(api, "GET", "/1.0/cluster/failover")
        own = (
            status for status in statuses if (status["project"], status["name"]) == (instance.project, instance.name)
        )
        copy = next((copy["name"] for status in own for copy in status["copies"]), "")
        return call(api, "POST", url(instance, "/failover"), {"accept_loss": True, "copy": copy})

    return replace(
        _handover(g.model, instance, is_forced=True),
        text=f"force the failover of {instance.label}",
        run=run,
        accepts_loss=True,
    )


def _listed_on(api: Daemon, member: Daemon, status: str = "") -> set[tuple[str, str]]:
    """Return (project, name) of the protected instances on a member, or only of those with a status."""
    here = (listed for listed in call(api, "GET", "/1.0/cluster/failover") if listed["location"] == member.name)
    return {(listed["project"], listed["name"]) for listed in here if status in ("", listed["status"])}


def _fail_member(site: Site, api: Daemon, victim: Daemon, fail: Callable[[], None], replicates: bool) -> Sequence[Any]:
    """Make a member fail, wait for the failover of its `Protected` instances, and return those that are left."""
    for project, name in sorted(_listed_on(api, victim, "Protected")) if replicates else ():
        call(api, "POST", f"/1.0/instances/{name}/replica?project={project}")
    if site.threshold > _OUTAGE_THRESHOLD:
        call(api, "PATCH", "/1.0", {"config": {"cluster.healing_threshold": str(_OUTAGE_THRESHOLD)}})
        time.sleep(_LEASE_RENEWAL)
    promised = _listed_on(api, victim, "Protected")
    fail()
    until(90, lambda: not promised & _listed_on(api, victim))
    return sorted(promised & _listed_on(api, victim))


def _restore_threshold(site: Site) -> bool:
    return site.threshold <= _OUTAGE_THRESHOLD or failover.set_threshold(site.api, site.threshold)


def _not_failed_over(operation: Operation) -> str:
    left = operation.result["left"]
    return f"protected instances did not fail over: {left}" if left else ""


def outage(g: Generator) -> Operation:
    """Leave a daemon dead until its protected instances have failed over, with or without replicating first."""
    victim = g.site.members[g.instance(lambda instance: instance.is_protected).member]
    api = g.site.members[g.member(victim.name)]
    replicates = g.chance(0.5)

    def run(_api: Daemon) -> dict[str, Any]:
        with ExitStack() as afterwards:

            def kill() -> None:
                victim.kill()
                afterwards.callback(lambda: victim.start().wait_ready(120))

            return {"left": _fail_member(g.site, api, victim, kill, replicates)}

    operation = Operation(
        f"outage of {victim.name}{' after a replication' if replicates else ''}",
        run,
        is_alone=True,
        can_be_killed=False,
        disturbance=Disturbance.FAILOVER if replicates else Disturbance.LOSS,
        after=partial(_restore_threshold, g.site),
        check=lambda before, after: _not_failed_over(operation) or separated(before, after),
    )
    return operation


def replace_member(g: Generator) -> Operation:
    """Lose a host for good, remove its member by force, and join a new host in its place.

    The removal either follows at once, or waits for the failover of the instances, which have just been replicated.
    """
    victim = g.site.members[g.instance().member if g.chance(0.7) else g.member()]
    api = g.site.members[g.member(victim.name)]
    waits = g.chance(0.5)
    path = f"/1.0/cluster/members/{victim.name}"

    def remove() -> bool:
        if path in call(api, "GET", "/1.0/cluster/members"):
            call(api, "DELETE", f"{path}?force=1")
        return True

    def run(_api: Daemon) -> dict[str, Any]:
        destroy = partial(g.site.destroy_host, victim)
        left = _fail_member(g.site, api, victim, destroy, replicates=True) if waits else destroy()
        if not until(90, remove):
            raise ApiError(f"{victim.name} cannot be removed", 0)
        g.site.join_new_host(victim, api)
        time.sleep(_ORPHANS_APPEAR)
        return {"left": left}

    def clean_up() -> bool:
        g.site.forget_orphans()  # The replicas of the lost instances have become orphaned volumes.
        return _restore_threshold(g.site)

    def removed(model: Model) -> None:
        model.removed = victim.name

    def dropped(model: Model, *, drops_protected: bool) -> None:
        """Free the names for a simultaneous request. The items stay, because no copy of their data may be deleted."""
        removed(model)
        kept = [] if drops_protected else model.protected()  # An instance that has not failed over yet is lost too.
        for item in [item for item in model.items if item.member == victim.name and item not in kept]:
            item.project = ""

    def check(before: Model, after: Model) -> str:
        kept = (item for item in before.items if waits and after.by_id(item.id))
        changed = [item.label for item in kept if item.data != need(after.by_id(item.id)).data]
        return _not_failed_over(operation) or (f"replicated data is lost: {changed}" if changed else "")

    operation = Operation(
        f"lose {victim.name}, and replace it by force{' after the failover' if waits else ''}",
        run,
        [removed, partial(dropped, drops_protected=False), partial(dropped, drops_protected=True)],
        members=[victim.name],
        can_be_killed=False,
        disturbance=Disturbance.LOSS,
        must_succeed=True,
        after=clean_up,
        check=check,
    )
    return operation


def _pick_diverged(g: Generator) -> Diverged:
    def instance(entry: Diverged) -> str:
        return entry.name.partition(DIVERGED)[0]

    entry = g.one_of((entry for entry in g.model.diverged if g.is_near(instance(entry))), label=instance)
    g.about.append(instance(entry))
    return entry


def _unlist(model: Model, entry: Diverged) -> None:
    model.diverged = tuple(other for other in model.diverged if other[:2] != entry[:2])


def open_diverged(g: Generator) -> Operation:
    """Open diverged data, look at the new instances and volumes, and delete them for good."""
    entry = _pick_diverged(g)

    is_examined = False

    def examine_and_delete() -> bool:
        nonlocal is_examined
        seen = observe(g.site, g.site.api)
        opened = [item for item in seen.items if DIVERGED in item.name]
        if not is_examined:  # Whatever the answer was, the data is either opened or still listed.
            present = (*(item.all_markers for item in opened), *(other.data for other in seen.diverged))
            if lacking := entry.data.difference(*present):
                raise ApiError(f"neither the opened nor the listed data has {sorted(lacking)}", 0)
            if opened and sorted(item.name for item in opened) != sorted(entry.items):
                raise ApiError(f"the data was not opened as a whole: {[item.name for item in opened]}", 0)
            if any(item.is_running for item in opened):
                raise ApiError("opening the data has started an instance", 0)
            if any(DIVERGED not in disk.volume for item in opened for disk in item.disks.values()):
                raise ApiError("an opened instance attaches a live volume", 0)
            is_examined = True
        for item in opened:
            path = f"/1.0/trash/{item.entry}?project={item.project}" if item.is_trashed else url(item)
            call(g.site.api, "DELETE", path)
        return not opened

    return Operation(
        f"open {entry.project}/{entry.name}",
        request("POST", f"/1.0/diverged-data/{entry.name}?project={entry.project}", {}),
        [partial(_unlist, entry=entry)],
        members=[entry.member],
        is_alone=True,
        borrows=len(entry.items),
        after=examine_and_delete,
    )


def discard_diverged(g: Generator) -> Operation:
    entry = _pick_diverged(g)
    run = request("DELETE", f"/1.0/diverged-data/{entry.name}?project={entry.project}")
    effects = [partial(_unlist, entry=entry)]
    return Operation(f"discard {entry.project}/{entry.name}", run, effects, members=[entry.member], must_succeed=True)


WEIGHTS: dict[Builder, float] = {
    protect: 5,
    change_standby: 1.5,
    join_group: 3,
    leave_group: 3,
    replicate: 3,
    fail_over: 3,
    force_failover: 1.5,
    outage: 0.4,
    replace_member: 0.2,
    open_diverged: 3,
    discard_diverged: 3,
}
