"""Rules 3 to 5: no record stays in a passing phase, the cluster settles, and it reacts to a full pool.

The fake containers check rule 1 at each start, and deletions.py checks rule 2. Rule 6 is checked for the real
workload too, by its runner. names.py and moments.py check rules 7 and 8.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any

from lxdnode.node.records.failover import DIVERGENCES, HANDOVERS
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.storage import VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.store.tables import Table, View
from tests.harness.chaos.random_workload.model import FAST, Item, Model
from tests.harness.chaos.random_workload.observer import markers_in, qualified_name
from tests.harness.chaos.simulation.host import hosts

PASSING_PHASE = "stays in a passing phase"
UNSETTLED = "does not settle"
FULL_POOL_IGNORED = "ignores a full pool"
_NOTICED_AFTER, _REPLACED_AFTER = 10, 30
"""Seconds for which a pool may be full before the status says so, and before its replicas are on another member."""
Status = dict[str, Any]
"""An entry of `GET /1.0/cluster/failover`."""
_TABLES_WITH_PHASES: dict[str, Table[Any]] = {
    table.name: table for table in (INSTANCES, SNAPSHOTS, VOLUMES, VOLUME_SNAPSHOTS, IMAGES)
}


def is_in_passing_phase(view: View, table: str, group: str, name: str) -> bool:
    """Return whether a record exists, and is in a phase that some work has to end."""
    record = view.get(_TABLES_WITH_PHASES[table], name, group) if table in _TABLES_WITH_PHASES else None
    return record is not None and record.phase != "created"


def _records(view: View, table: Table[Any]) -> Iterator[tuple[str, Any]]:
    for group in sorted(view.state.groups(table.name)):
        yield from view.all(table, group)


def passing_records() -> set[str]:
    """Describe the records in the newest database that wait for some work to end."""
    views = (host.daemon.store.view() for host in hosts.values() if host.daemon and host.daemon.store)
    view = max(views, key=lambda view: view.state.index)
    found = {f"the handover of {id}" for id, handover in _records(view, HANDOVERS) if not handover.error}
    found |= {f"the old data of {record.name} ({id})" for id, record in _records(view, DIVERGENCES)}
    found |= {
        f"{member.name} is {member.phase}"
        for _id, member in view.all(MEMBERS)
        if member.phase in ("joining", "leaving")
    }
    for table in _TABLES_WITH_PHASES.values():
        passing = ((id, record) for id, record in _records(view, table) if record.phase != "created")
        found |= {f"{id} in {table.name} is {record.phase}" for id, record in passing}
    return found


def can_fail_over(model: Model, instance: Item) -> bool:
    """Return whether the manual promises that an instance is protected, once its replica is complete."""
    service = model.service(instance)
    instances = [item for item in service if item.kind == "instance"]
    is_complete = all(instance.is_protected and not model.missing_disks(instance) for instance in instances)
    names = Counter((volume.project, volume.pool, volume.name) for volume in model.live("volume"))
    has_namesake = any(names[item.project, item.pool, item.name] > 1 for item in service)  # It may be on the standby.
    return is_complete and not has_namesake and all(item.pool == FAST for item in service)


def unsettled(model: Model, statuses: list[Status]) -> list[str]:
    """Describe how the hosts or the status of protection differ from a cluster that has settled."""
    running = {(host.name, name): container for host in hosts.values() for name, container in host.containers.items()}
    expected = {
        (instance.member, qualified_name(instance.project, instance.name))
        for instance in model.live("instance")
        if instance.is_running
    }
    problems = [f"{name} runs on {member}, but the API denies it" for member, name in running.keys() - expected]
    problems += [f"{name} does not run on {member}, but the API says so" for member, name in expected - running.keys()]
    problems += [f"{name} is frozen on {member}" for (member, name), container in running.items() if container.frozen]
    by_name = {(status["project"], status["name"]): status for status in statuses}
    for instance in (candidate for candidate in model.live("instance") if candidate.is_protected):
        problems += _protection_problems(model, instance, by_name.get((instance.project, instance.name)))
    return sorted(problems)


def _protection_problems(model: Model, instance: Item, status: Status | None) -> Iterator[str]:
    if status is None or status["location"] != instance.member:
        yield f"{instance.label} has the status {status}"
    elif status["status"] == "Protected":
        for item in model.service(instance):
            if not _has_replica(status["standby"], item):
                yield f"{instance.label} is Protected, but its standby {status['standby']} has no current {item.label}"
    elif can_fail_over(model, instance):
        yield f"{instance.label} is {status['status']}: {status['message']}"


def _has_replica(member: str, item: Item) -> bool:
    if member not in hosts or member == item.member:
        return False
    copies = hosts[member].directory.glob(f"storage-pools/{FAST}/images/.replica-*/*/0")
    return any(markers_in(copy, item.kind) == item.data for copy in copies)


def full_pool_problems(
    model: Model, statuses: list[Status], online: Collection[str], full: str, seconds: float
) -> Iterator[str]:
    """Describe what is wrong with the protection after the pools of the member `full` have been full for some time.

    Args:
        online: The names of the members that are online and not evacuated.
    """
    for status in statuses if seconds >= _NOTICED_AFTER else ():
        instance = model.instance(status["project"], status["name"])
        if status["status"] == "Protected" and full in (status["location"], status["standby"]):
            yield f"{status['name']} is Protected, although the pool of {full} is full: {status}"
        has_spare = bool(set(online) - {full, status["location"]}) and status["location"] != full
        is_due = seconds >= _REPLACED_AFTER and has_spare and instance is not None and can_fail_over(model, instance)
        if is_due and status["standby"] == full:
            yield f"{status['name']} still has its standby on {full}, whose pool is full: {status}"
