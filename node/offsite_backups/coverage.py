"""Work out which objects are to be backed up, when each backup is due, and whether it has been made."""

import math
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lxdnode.drivers.storage.snapshot_keys import find_next_due, is_never
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.images import db as image_db
from lxdnode.node.instances import groups
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.offsite_backups import catalog
from lxdnode.node.offsite_backups.jobs import running_jobs
from lxdnode.node.offsite_backups.targets import all_series, state_of
from lxdnode.node.offsite_backups.waits import Waits
from lxdnode.node.projects import restrictions
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Instance, devices_of, expand, expanded_value, local_instances
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.offsite_backups import (
    SCHEDULE,
    TARGETS,
    Backup,
    Job,
    Kind,
    Outcome,
    Series,
    Target,
    is_paused,
)
from lxdnode.node.records.projects import (
    VOLUMES_FEATURE,
    effective_project,
    explicit_project,
    project_id,
    project_names,
    project_setting,
)
from lxdnode.node.records.storage import POOLS, Volume
from lxdnode.node.settings.settings import value_of
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

State = Literal["OK", "Pending", "Overdue", "Failed", "Suspect", "Unscheduled", "Excluded"]
CONFIGURATION = "configuration"
"""The ID and the name under which the cluster's database is backed up, as if it were an instance or a volume."""
RETRY_INTERVAL = 900.0
"""Seconds after which failed work is tried again, unless its schedule is due earlier."""
_FIRST_BACKUP_WITHIN = 3600.0
"""Seconds. A new object is not backed up at once, because many are deleted again before they have any data."""
_CONFIGURATION_INTERVAL = 900.0
"""Least seconds between the backups of the configuration that follow other backups."""
_MAX_LATENESS = 12 * 3600.0
"""Seconds after which a backup is overdue, unless the next one is due earlier."""
_WITH_DATA = ("created", "moving")
"""The phases in which an instance is backed up."""
_NO_TARGET = 'There is no backup target. Run "lxd-node backup target add"'
_NO_SCHEDULE = f'There is no schedule. Run "lxd-node config set {SCHEDULE} @daily"'
_CLOCK_SKEW = 60.0
"""Seconds by which a recorded time may be ahead. A later one is from a wrong clock, and must not delay any work."""


@dataclass(frozen=True)
class Subject:
    """An object that has backups of its own.

    Attributes:
        id: The ID of an instance or volume, or the fingerprint of an image.
        project: "" for the configuration.
        member: ID of the member that backs it up, or 0 if none can.
        schedule: Its own schedule, or else that of its project or of the server. "" if there is none. An instance that
            has none or has opted out follows its stack: see `schedule_in_stack`.
        volumes: The disks of an instance whose volumes have no schedule of their own, and rely on its backups.
        uncovered: Describes each part of an instance's data that its backups leave out, and that no others have.
        group: The names of the instances that are backed up together, including this one, by ID and oldest first.
            It is empty for an object that is backed up alone.
        stack: The name of an instance's stack, or "".
        is_overruled: The instance has opted out, but the rest of its stack has not.
    """

    kind: Kind
    id: str
    project: str
    name: str
    member: int
    schedule: str
    pool: str = ""
    volumes: tuple[disks.Disk, ...] = ()
    uncovered: tuple[str, ...] = ()
    group: Mapping[str, str] = field(default_factory=dict)
    stack: str = ""
    is_overruled: bool = False

    @property
    def together(self) -> list["Subject"]:
        """The objects that are saved in one backup with this object, including this object."""
        return [replace(self, id=id, name=name) for id, name in self.group.items()] or [self]

    @property
    def first(self) -> str:
        """The ID of the first object in `together`. Schedules and jobs use this ID for the whole group."""
        return next(iter(self.group), self.id)

    @property
    def label(self) -> str:
        """Names the object in messages."""
        return "the configuration" if self.kind == "configuration" else f"{self.kind} {self.project}/{self.name}"

    @property
    def url(self) -> str:
        """The API URL of the object."""
        paths = {
            "instance": ("instances", self.name),
            "volume": ("storage-pools", self.pool, "volumes", "custom", self.name),
            "image": ("images", self.id),
            "configuration": ("cluster",),
        }
        return url(*paths[self.kind], project=self.project or DEFAULT_PROJECT)

    def series(self, view: View, target: str) -> Series:
        """Return the record under which this object's backups on the target with the ID `target` are listed."""
        owner = project_id(view, self.project) or ""
        series = Series(
            target=target,
            subject=self.id,
            kind=self.kind,
            project_id=owner,
            project=self.project,
            name=self.name,
            pool=self.pool,
        )
        return catalog.stored(view, series)


@dataclass(frozen=True)
class Coverage:
    """The state of one object's backups on one target, such as up to date, overdue or failed.

    Attributes:
        target: None if the cluster has no target.
        due: Unix time of the next attempt, or infinity.
        job: The backup that is running.
    """

    subject: Subject
    target: Target | None
    series: Series
    last: Backup | None
    state: State
    message: str
    due: float
    job: Job | None = None

    @property
    def has_failed_test(self) -> bool:
        """Whether `message` is about a failed restore test. In that case, the backups themselves have succeeded."""
        return self.state == "Failed" and bool(self.series.test.error) and not self.series.backup.error

    def tenant_message(self, view: View) -> str:
        """Return the status message for a client that is not an administrator, with a remedy open to that client."""
        subject = self.subject
        project = explicit_project(subject.project)
        if self.message == _NO_TARGET:
            return "There is no backup target. Ask an administrator to add one"
        if self.message != _NO_SCHEDULE:
            return self.message
        if subject.project and not restrictions.allows(view, subject.project, restrictions.BACKUPS):
            command = shell_command("lxd-node project set", subject.project, f"{restrictions.BACKUPS}=allow")
            return f'This project may not schedule backups. Ask an administrator to run "{command}"'
        protect = shell_command("lxd-node protect", subject.stack or subject.name, project=project)
        schedule = shell_command(
            "lxd-node storage volume set", subject.pool, subject.name, f"{SCHEDULE}=@daily", project=project
        )
        advice = {
            "instance": f'Run "{protect}", or set {SCHEDULE}=@daily on '
            + ("one of its instances" if subject.stack else "the instance"),
            "volume": f'Run "{schedule}"',
        }
        return f"There is no schedule. {advice.get(subject.kind, 'Ask an administrator to set one')}"

    @property
    def output(self) -> str:
        """The output of the failed restore test that `message` tells of, or "". Not every client may see it."""
        return self.series.test.output if self.has_failed_test else ""


def inherited_schedule(view: View, project: str) -> str:
    """Return the schedule for the objects of a project that have none of their own."""
    return project_setting(view, project, SCHEDULE) or value_of(view, 0, SCHEDULE)


def _schedule_of(view: View, instance: Instance) -> str:
    inherited = "@never" if instance.ephemeral else inherited_schedule(view, instance.project)
    return expanded_value(view, instance, SCHEDULE) or inherited


def schedule_in_stack(own: str, schedules: Sequence[str]) -> str:
    """Return the schedule that applies to an instance of a stack, given the schedules of all instances of the stack.

    A backup of only some instances could not restore the service. An instance is therefore left out only if all
    instances of its stack have opted out.
    """
    wanted = [schedule for schedule in (own, *schedules) if not is_never(schedule)]
    return next(filter(None, wanted), "") if wanted else own


def _schedules_of_stack(view: View, project: str, stack: str) -> list[str]:
    def find() -> list[str]:
        records = stacks.instances(view, project, stack).values()
        return sorted({_schedule_of(view, record) for record in records if record.phase in _WITH_DATA})

    return view.cached((_schedules_of_stack, project, stack), find)


def _effective_schedule(view: View, instance: Instance) -> str:
    own = _schedule_of(view, instance)
    stack = stacks.name_of(instance)
    return schedule_in_stack(own, _schedules_of_stack(view, instance.project, stack)) if stack else own


def with_group(view: View, subject: Subject) -> Subject:
    """Return an object to back up, with `group` set to the instances that are now saved in the same backup.

    These are all instances of its stack, and the other instances of its group that have not opted out of backups.
    """
    if subject.kind != "instance" or view.get(INSTANCES, subject.id) is None:
        return subject
    instance = expand(view, subject.id)
    stack = stacks.name_of(instance.record)
    group = {
        other.id: other.name
        for other in groups.of(view, instance)
        if other.id == subject.id
        or (stack and stacks.name_of(other.record) == stack)
        or not is_never(_effective_schedule(view, other.record))
    }
    return replace(subject, group=group if len(group) > 1 else {}, stack=stack)


def instance_subject(view: View, id: str, instance: Instance, known: dict[str, Mapping[str, str]]) -> Subject:
    """Describe an instance as an object to back up. An ephemeral instance inherits no backup schedule.

    Args:
        known: A cache of the groups of instances that are backed up together, by the ID of each instance. A newly found
            group is added.
    """
    schedule = _effective_schedule(view, instance)
    stack = stacks.name_of(instance)
    subject = Subject("instance", id, instance.project, instance.name, instance.member, schedule, stack=stack)
    if is_never(schedule):
        return subject
    if stack and is_never(expanded_value(view, instance, SCHEDULE)):
        subject = replace(subject, is_overruled=True)
    devices = devices_of(view, instance)
    uncovered = [f"{path} of the host" for path in map(_host_path, devices.values()) if path]
    volumes = []
    attached = list(disks.resolve(view, instance.project, instance.member, devices))
    if (attached or stack) and id not in known:
        group = with_group(view, subject).group
        known.update(dict.fromkeys(group, group))
    for disk in attached:
        own = volumes_db.locate(view, disk.volume)[1].config.get(SCHEDULE, "") if disk.volume else ""
        if is_never(own):
            uncovered.append(f"volume {disk.pool}/{disk.name}, which has opted out")
        elif disk.volume and (disk.member == instance.member or stack) and not own:  # A stack fetches its volumes.
            volumes.append(disk)
    return replace(subject, volumes=tuple(volumes), uncovered=tuple(sorted(set(uncovered))), group=known.get(id, {}))


def _host_path(device: Mapping[str, str]) -> str:
    """Return the directory, file or block device of the host that a device gives to an instance, or ""."""
    if device.get("type") == "unix-block":
        return device.get("source") or device.get("path", "")
    source = device.get("source", "")
    return source if device.get("type") == "disk" and source.startswith("/") else ""


def volume_subject(view: View, id: str, pool: str, volume: Volume) -> Subject:
    """Describe a custom volume as an object to back up."""
    schedule = volume.config.get(SCHEDULE) or inherited_schedule(view, volume.project)
    return Subject("volume", id, volume.project, volume.name, volume.member, schedule, pool)


def image_subject(view: View, node: Node, project: str, fingerprint: str) -> Subject:
    """Describe an image as an object to back up."""
    available = node.members.reachable() | {node.member}
    member = min((number for number in image_db.member_ids(view, fingerprint) if number in available), default=0)
    return Subject("image", fingerprint, project, fingerprint[:12], member, inherited_schedule(view, project))


def configuration_subject(view: View, node: Node) -> Subject:
    """Describe the cluster's database as an object to back up."""
    leader = node.log.status().leader or 0
    return Subject("configuration", CONFIGURATION, "", CONFIGURATION, leader, value_of(view, 0, SCHEDULE))


def all_subjects(view: View, node: Node, *, only_local: bool = False) -> Iterator[Subject | None]:
    """Yield all objects that have backups of their own, and None for each object that is skipped.

    The None values let the caller yield to the event loop during a long scan. A volume is skipped if it is backed up as
    part of an instance. That instance counts as pending until its backup has the volume.
    """
    covered = set()
    known: dict[str, Mapping[str, str]] = {}
    instances = local_instances(node.log).items() if only_local else view.all(INSTANCES)
    for id, instance in instances:
        subject = instance_subject(view, id, instance, known) if instance.phase in _WITH_DATA else None
        owner = effective_project(view, instance.project, VOLUMES_FEATURE)
        if subject and (subject.schedule or not inherited_schedule(view, owner)):
            covered |= {disk.volume for disk in subject.volumes}
        yield subject
    for pool_id, pool in view.all(POOLS):
        for id, volume in volumes_db.all_volumes(view, pool_id):
            is_skipped = volume.kind != "custom" or volume.reserved_by or id in covered
            yield None if is_skipped else volume_subject(view, id, pool.name, volume)
    for project in project_names(view):
        for fingerprint, image in image_db.all_images(view, project):
            can_download = image.cached or image.update_source is not None
            yield None if can_download else image_subject(view, node, project, fingerprint)
    yield configuration_subject(view, node)


async def next_attempt(schedule: str, seed: str, after: float, outcome: Outcome) -> float:
    """Return the Unix time at which work is next due, if it was last done at `after`. The time may be in the past."""
    now = time.time()
    due = await find_next_due(schedule, seed, now if _is_in_future(after) else after)
    if _is_in_future(after) and due < math.inf:
        due = now
    return await _after_failure(due, schedule, seed, outcome)


def _is_in_future(at: float) -> bool:
    return at > time.time() + _CLOCK_SKEW


async def _after_failure(due: float, schedule: str, seed: str, outcome: Outcome) -> float:
    if not outcome.error or due == math.inf or _is_in_future(outcome.failed_at):
        return due
    return min(outcome.failed_at + RETRY_INTERVAL, await find_next_due(schedule, seed, outcome.failed_at))


class Coverages:
    """Computes the backup state, such as up to date or overdue, of every object that is to be backed up."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.waits = Waits(node)

    async def scan(
        self, view: View, projects: Collection[str] | None = None, *, only_local: bool = False
    ) -> AsyncIterator[Coverage]:
        """Yield the state of each object's backups on each target.

        Args:
            projects: Select only the objects in these projects.
            only_local: Select only the objects that this member backs up.
        """
        member = self._node.member

        def is_selected(subject: Subject) -> bool:
            return (not only_local or subject.member == member) and (projects is None or subject.project in projects)

        subjects = all_subjects(view, self._node, only_local=only_local)
        async for coverage in self._of(
            view, (subject if subject and is_selected(subject) else None for subject in subjects)
        ):
            yield coverage

    def of_local_instances(self, view: View, ids: Iterable[str]) -> AsyncIterator[Coverage]:
        """Yield the backup state of the instances `ids` on each target. Instances of other members are skipped."""
        known: dict[str, Mapping[str, str]] = {}

        def subject(id: str) -> Subject | None:
            instance = view.get(INSTANCES, id)
            if instance is None or instance.member != self._node.member or instance.phase not in _WITH_DATA:
                return None
            return instance_subject(view, id, instance, known)

        return self._of(view, map(subject, ids))

    async def _of(self, view: View, subjects: Iterable[Subject | None]) -> AsyncIterator[Coverage]:
        targets = dict(view.all(TARGETS))
        online = {member.number for member in self._node.members.online()}
        jobs = {job.series: job for target in targets for _id, job in running_jobs(view, target, online)}
        group_dues: dict[str, float] = {}
        async for subject in Sliced(subjects):
            if subject is None:
                continue
            if not targets:
                state: State = "Excluded" if is_never(subject.schedule) else "Unscheduled"
                yield Coverage(subject, None, Series(), None, state, _NO_TARGET, math.inf)
            for id, target in targets.items():
                series = subject.series(view, id)
                key = msgspec.structs.replace(series, subject=subject.first).key
                coverage = await self._coverage(view, subject, target, series, jobs.get(key))
                if subject.group and key not in group_dues:
                    group_dues[key] = await self._due_of_group(view, subject, id, target)
                yield replace(coverage, due=group_dues[key]) if subject.group else coverage

    async def _due_of_group(self, view: View, subject: Subject, target_id: str, target: Target) -> float:
        """Return the Unix time of a group's next backup, which is due when that of any of its instances is."""
        known = dict.fromkeys(subject.group, subject.group)
        due = math.inf
        async for id in Sliced(subject.group):
            other = instance_subject(view, id, expand(view, id).record, known)
            due = min(due, (await self._coverage(view, other, target, other.series(view, target_id), None)).due)
        return due

    async def _coverage(
        self, view: View, subject: Subject, target: Target, series: Series, job: Job | None
    ) -> Coverage:
        last = catalog.newest(view, series)
        now = time.time()
        slot = await self._next_slot(view, subject, series, last, now)
        if subject.kind == "configuration" and not is_never(subject.schedule):
            slot = min(slot, await _after_other_backups(view, series.target, last))
        due = await _after_failure(slot, subject.schedule, subject.first, series.backup)
        is_late = slot < now and now > min(
            slot + _MAX_LATENESS, await find_next_due(subject.schedule, subject.first, slot) + RETRY_INTERVAL
        )
        state, message = _state(view, subject, series, last, is_late and job is None)
        return Coverage(subject, target, series, last, state, message, math.inf if is_paused(view) else due, job)

    async def _next_slot(self, view: View, subject: Subject, series: Series, last: Backup | None, now: float) -> float:
        """Return the Unix time of the next backup, which is early if the last one is incomplete or from the future."""
        is_misdated = last is not None and _is_in_future(last.created_at)
        regular = await find_next_due(subject.schedule, subject.first, last.created_at) if last else math.inf
        is_scheduled = subject.schedule and not is_never(subject.schedule)
        is_own = subject.member == self._node.member
        if not is_scheduled or (last and not is_misdated and not _shortfall(subject, last)):
            self.waits.end(view, series, is_own=is_own)
            return regular
        since = self.waits.since(view, series, last, now, is_own=is_own)
        first = await find_next_due(subject.schedule, subject.first, since)
        early = since if is_misdated else since + _FIRST_BACKUP_WITHIN
        return regular if first == math.inf else min(regular, first, early)


def _shortfall(subject: Subject, last: Backup) -> str:
    """Describe what relies on a subject's backups but is not in its last one, or return ""."""
    if subject.stack and subject.stack != last.stack:
        return f"The last backup is from before the instance joined stack {subject.stack}"
    saved = {volume.id for volume in last.volumes}
    unsaved = sorted({f"{disk.pool}/{disk.name}" for disk in subject.volumes if disk.volume not in saved})
    return f"The last backup lacks these volumes: {', '.join(unsaved)}" if unsaved else ""


async def _after_other_backups(view: View, target: str, last: Backup | None) -> float:
    """Return when to back up the configuration so that it has the projects, networks and profiles of other backups."""
    saved_at = last.created_at if last and not _is_in_future(last.created_at) else 0.0
    async for series in Sliced(all_series(view)):
        if series.target == target and series.kind != "configuration" and series.backup.succeeded_at:
            other = catalog.newest(view, series)
            if other and (last is None or other.order > last.order):
                return max(saved_at + _CONFIGURATION_INTERVAL, min(series.backup.succeeded_at, time.time()))
    return math.inf


def _state(view: View, subject: Subject, series: Series, last: Backup | None, is_late: bool) -> tuple[State, str]:
    if is_never(subject.schedule):
        return "Excluded", ""
    if series.backup.error:
        return "Failed", series.backup.error
    if series.test.error:
        return "Failed", f"The restore test has failed: {series.test.error}"
    backups = catalog.backups_of(view, series)
    if backups and backups[0].is_missing:
        return "Failed", f"Backup {backups[0].id} has disappeared from the repository"
    if last and state_of(view, series.target).damage:
        return "Suspect", "The repository is damaged"
    if not subject.schedule:
        return "Unscheduled", _NO_SCHEDULE
    if is_paused(view):
        return "Pending", "Backups are paused until the disaster recovery is confirmed"
    if is_late:
        return "Overdue", "The scheduled backup has not run. Check that the object's member is online"
    if last is None:
        return "Pending", "No backup has finished since the instance or volume was created or restored"
    if shortfall := _shortfall(subject, last):
        return "Pending", f'{shortfall}. Run "lxd-node backup run"'
    if subject.is_overruled:
        return "OK", (
            f"The instance is backed up despite {SCHEDULE}=@never, because stack {subject.stack} is backed up as a "
            "whole. To leave data out, set that key on the instance's volumes"
        )
    return "OK", ""
