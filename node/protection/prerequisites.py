"""Find what a cluster, a project or a group of instances lacks for protection, and the commands that supply it.

These checks list everything at once, to help a user who protects a first instance. The checks that finally decide
whether failover is allowed are in `failover_policy`.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Literal

import msgspec

from lxdnode.drivers.storage import registry
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.instances import failover_policy
from lxdnode.node.members import db as member_db
from lxdnode.node.offsite_backups import coverage
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.offsite_backups import TARGETS, is_paused
from lxdnode.node.records.projects import get_project
from lxdnode.node.records.storage import POOLS
from lxdnode.node.settings.keys import HEALING_THRESHOLD, RECOMMENDED_HEALING_THRESHOLD
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import View

_MIN_MEMBERS = 3


class Lack(msgspec.Struct, frozen=True):
    """A missing prerequisite of protection.

    Attributes:
        kind: What has to change.
        message: A sentence that says what is missing.
        remedy: A sentence with the commands that supply it, or "".
    """

    kind: Literal["members", "threshold", "pool", "instance", "target", "project", "recovery"]
    message: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.message} {self.remedy}".rstrip()


def of_cluster(view: View) -> list[Lack]:
    """Return the prerequisites of failover that the cluster lacks, such as a third member, each with its remedy."""
    lacks = []
    is_clustered = member_db.is_clustered(view)
    count = len(member_db.members(view)) if is_clustered else 1
    if not is_clustered:
        has_address = any(value_of(view, member.number, "core.https_address") for member in member_db.members(view))
        first = "" if has_address else "lxd-node config set core.https_address=ADDRESS && "
        lacks.append(Lack("members", "This server is not in a cluster.", f"Run: {first}lxd-node cluster enable NAME"))
    if count < _MIN_MEMBERS:
        remedy = (
            f"Add {_MIN_MEMBERS - count} more, each with: lxd-node cluster add NAME, and on the new server: "
            "lxd-node cluster join TOKEN"
        )
        lacks.append(Lack("members", "Failover needs three members, of which one can be a witness.", remedy))
    if not failover_policy.threshold(view):
        remedy = f"Run: lxd-node config set {HEALING_THRESHOLD}={RECOMMENDED_HEALING_THRESHOLD}"
        lacks.append(Lack("threshold", "Failover is switched off for the cluster.", remedy))
    return lacks


def of_pools(view: View, project: str, names: Iterable[str]) -> list[Lack]:
    """Return a missing prerequisite for each named pool that `project` may use, but whose data cannot fail over."""
    pools = _pools(view, project)
    fit = _first_fit(pools)
    advice = f'Use the pool "{fit}" instead.' if fit else "Failover needs a pool on btrfs, ZFS or Ceph."
    unfit = (name for name in sorted(set(names)) if not pools.get(name, True))
    return [Lack("pool", f'The pool "{name}" cannot be replicated. {advice}') for name in unfit]


def _pools(view: View, project: str) -> dict[str, bool]:
    """Return, by name, whether the data in each pool that a project may use can fail over."""
    record = get_project(view, project)
    return {
        pool.name: pool.driver in registry.REPLICATING or registry.find(pool.driver).is_shared
        for _id, pool in view.all(POOLS)
        if pool.driver and restrictions.allows_pool(record, pool.name)
    }


def _first_fit(pools: dict[str, bool]) -> str:
    return min((name for name, is_fit in pools.items() if is_fit), default="")


def of_instances(view: View, group: Sequence[Expanded]) -> list[Lack]:
    """Return a missing prerequisite for everything that ties instances to their host, and so prevents failover."""
    project = group[0].project
    pools = _pools(view, project)
    fit = _first_fit(pools)
    lacks = []
    suggested: list[str] = []  # A shared volume is copied only once.
    for instance in group:
        unfit = {name: disk for name, disk in instance.devices.items() if not pools.get(disk.get("pool", ""), True)}
        for device, disk in unfit.items():
            commands = [line for line in _move_commands(instance, device, fit or "POOL") if line not in suggested]
            suggested += commands
            subject = f'The disk "{device}" of {instance.name}'
            message = f'{subject} is in the pool "{disk["pool"]}", which cannot be replicated.'
            lacks.append(Lack("pool", message, while_stopped(group if disk.get("source") else [instance], commands)))
        if not unfit and (reason := failover_policy.obstacle(view, instance)):
            lacks.append(Lack("instance", f"{instance.name} cannot fail over, because {reason}."))
    if suggested and not fit:
        lacks.insert(0, Lack("pool", "No storage pool can be replicated.", "Run: lxd-node storage create POOL btrfs"))
    return lacks


def _move_commands(instance: Expanded, device: str, pool: str) -> Iterator[str]:
    """Yield the commands that bring the data of an instance's disk device into a pool."""
    disk = instance.devices[device]
    if not disk.get("source"):
        yield shell_command("lxd-node move", instance.name, storage=pool, project=instance.project)
        return
    volume = disk["source"].removeprefix("custom/").partition("/")[0]
    verb = "set" if device in instance.record.devices else "override"
    yield shell_command(
        "lxd-node storage volume copy", f"{disk['pool']}/{volume}", f"{pool}/{volume}", project=instance.project
    )
    yield shell_command(
        "lxd-node config device " + verb, instance.name, device, f"pool={pool}", project=instance.project
    )


def while_stopped(instances: Sequence[Expanded], commands: Iterable[str]) -> str:
    """Return a sentence that tells the user to stop some instances and then run the given commands.

    Each command must name its project, because the user's current project may be another one.
    """
    names = " and ".join(instance.name for instance in instances)
    return f"With {names} stopped, run: {' && '.join(commands)}"


def is_scheduled(view: View, instance: Expanded) -> bool:
    """Return whether a backup schedule applies to an instance, be it the instance's own or an inherited one."""
    schedule = coverage.instance_subject(view, instance.id, instance.record, {}).schedule
    return bool(schedule) and not is_never(schedule)


def of_backups(view: View, project: str, group: Sequence[Expanded] = ()) -> list[Lack]:
    """Return why a group of instances would get no off-site backups even if it were protected.

    Without a group, the answer is for a new instance in the project.
    """
    lacks = []
    if not view.raw_records(TARGETS.name, ""):
        remedy = "As an administrator, run: lxd-node backup target add NAME LOCATION"
        lacks.append(Lack("target", "There is no backup target, so no backups are made yet.", remedy))
    inherited = coverage.inherited_schedule(view, project)
    scheduled = [is_scheduled(view, instance) for instance in group] or [bool(inherited) and not is_never(inherited)]
    if not all(scheduled) and not restrictions.allows(view, project, restrictions.BACKUPS):
        command = shell_command("lxd-node project set", project, f"{restrictions.BACKUPS}=allow")
        remedy = f"As an administrator, run: {command}"
        lacks.append(Lack("project", "This project may not schedule backups, so none are made.", remedy))
    if is_paused(view):
        lacks.append(Lack("recovery", "Backups are paused until the disaster recovery is confirmed."))
    return lacks
