"""Queries and transaction functions for the copies that failovers leave behind: diverged data and old replicas."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from weakref import WeakKeyDictionary

import msgspec

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.failover import db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    FAILOVERS,
    OLD_REPLICA,
    REPLICAS,
    Divergence,
    Replica,
    VolumeRef,
    pending_handover,
    replicas_of,
)
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.records.projects import project_flag, project_id, split_qualified
from lxdnode.node.records.storage import volume_prefix
from lxdnode.node.store.tables import Table, Tx, View


class DataCopy(msgspec.Struct):
    """A copy of an instance's data that the instance does not use.

    Attributes:
        name: Identifies it within the project. Diverged data is opened as an instance with this name.
        instance: The instance's present name, or its last one.
        location: The member that has it.
        since: Diverged data holds the writes from this time on, which the instance lacks. Null for a replica, or if
            the time is unknown.
        until: It holds no later write.
        volumes: The names that its custom volumes get when it is opened.
        problem: Why it cannot be used at the moment, or "".
    """

    name: str
    type: Literal["diverged", "replica"]
    instance: str
    project: str
    location: str
    since: datetime | None
    until: datetime
    volumes: list[str]
    problem: str


@dataclass(frozen=True)
class Entry:
    """The record of diverged data, with its member's ID and its key. `is_kept` is True once it has been set aside."""

    member: int
    key: str
    record: Divergence
    is_kept: bool

    @property
    def table(self) -> Table[Divergence]:
        return DIVERGED if self.is_kept else DIVERGENCES

    @property
    def project(self) -> str:
        return split_qualified(self.record.name)[0]

    @property
    def name(self) -> str:
        record = self.record
        return split_qualified(db.diverged_name(Kind.CONTAINER, record.name, record.container, record.suffix))[1]


def stored(volume: VolumeRef, divergence: Divergence) -> Volume:
    """Return the storage driver's object for one of the volumes of diverged data, once it has been set aside."""
    return Volume(volume.kind, db.diverged_name(volume.kind, volume.name, divergence.container, divergence.suffix))


def suffix_of(name: str) -> str:
    """Return the suffix that a volume's name got when it was set aside, or "" if it has none."""
    match = re.search(rf"{db.MARKER}\d{{8}}-\d{{6}}$", name.partition("/")[0])
    return match[0] if match else ""


def entries(view: View) -> Iterator[Entry]:
    """Yield all records of diverged data, except those whose project is gone. A new one may have its name."""
    for table in (DIVERGENCES, DIVERGED):
        for member in view.state.groups(table.name):
            for key, record in view.all(table, member):
                entry = Entry(int(member), key, record, table is DIVERGED)
                current = project_id(view, entry.project)
                if current and record.project in ("", current):
                    yield entry


def is_shown(record: Divergence, *, is_kept: bool) -> bool:
    """Return whether a record is for volumes that hold, or may hold, writes which their instance lacks."""
    return bool(record.volumes) and not record.is_discarded and (is_kept or record.transfer == "partial")


def listed(view: View) -> list[Entry]:
    """Return the diverged data that users see, oldest first."""
    shown = (entry for entry in entries(view) if is_shown(entry.record, is_kept=entry.is_kept))
    return sorted(shown, key=lambda entry: (entry.record.suffix, entry.record.name))


def find(view: View, project: str, name: str) -> Entry:
    """Return a project's diverged data by name, or raise NotFound."""
    for entry in listed(view):
        if (entry.project, entry.name) == (project, name):
            return entry
    raise NotFound(f'Diverged data "{name}" not found. See {command("diverged list", project)}')


def describe(view: View, entry: Entry, members: Members) -> DataCopy:
    """Return diverged data as the API shows it."""
    record = entry.record
    instance = view.get(INSTANCES, record.container)
    is_same_project = instance is not None and instance.project == entry.project
    return DataCopy(
        name=entry.name,
        type="diverged",
        instance=instance.name if instance and is_same_project else split_qualified(record.name)[1],
        project=entry.project,
        location=name_of(view, entry.member),
        since=to_datetime(record.since) if record.since else None,
        until=to_datetime(record.until),
        volumes=[custom_name(one, record) for one in record.volumes if one.kind is Kind.CUSTOM],
        problem=unavailable(view, entry, members),
    )


def custom_name(volume: VolumeRef, divergence: Divergence) -> str:
    """Return the name that a custom volume gets when its diverged data is opened."""
    saved = divergence.custom.get(volume.id)
    project = saved.project if saved else split_qualified(divergence.name)[0]
    return stored(volume, divergence).name.removeprefix(volume_prefix(project))


def unavailable(view: View, entry: Entry, members: Members) -> str:
    """Return why diverged data can be neither opened nor started at the moment, or ""."""
    if entry.member not in members.reachable():
        return f"{name_of(view, entry.member)} is offline"
    return "" if entry.is_kept else f"{name_of(view, entry.member)} has yet to set it aside"


def period(since: datetime | None, until: datetime) -> str:
    """Describe the writes that a copy holds, as a noun phrase."""
    return f"the writes {f'from {since:%F %T} ' if since else ''}until {until:%F %T} UTC"


def command(words: str, project: str) -> str:
    """Return an `lxd-node failover` command for a project, in quotes, for a message."""
    return f'"lxd-node failover {words}{project_flag(project)}"'


_indexes: WeakKeyDictionary[View, dict[str, list[Entry]]] = WeakKeyDictionary()
"""By snapshot, the result of `listed` by instance ID. The status of all instances would otherwise be quadratic."""


def _of_instance(view: View, id: str) -> list[Entry]:
    if view not in _indexes:
        _indexes[view] = defaultdict(list)
        for entry in listed(view):
            _indexes[view][entry.record.container].append(entry)
    return _indexes[view][id]


def diverged_data_of(view: View, id: str, members: Members) -> list[DataCopy]:
    """Return the diverged data of an instance, oldest first. `view` must not be a transaction."""
    return [describe(view, entry, members) for entry in _of_instance(view, id)]


def check_none(view: View, action: str, *, member: int | None = None, pool: str = "") -> None:
    """Raise Invalid if a member or a pool has diverged data. `action` says what would lose it."""
    found = [one for one in listed(view) if one.member == member or any(v.pool == pool for v in one.record.volumes)]
    if found:
        raise Invalid(
            f"Cannot {action}: it has the diverged data {', '.join(one.name for one in found)}. Open or discard that "
            'first. See "lxd-node failover diverged list --all-projects"'
        )


# Starting an instance from a copy


def _candidates(view: View, instance: Expanded, members: Members) -> list[tuple[int, str, DataCopy]]:
    """Return (member ID, `copy` of a handover, description) for each copy that `startable` lists."""
    owner = instance.record.member
    reachable = members.reachable()
    if (owner in reachable and not db.is_fenced(view, instance.id)) or db.handover_obstacle(view, instance.id, owner):
        return []
    if not failover_policy.needs_replica(view, instance):
        return []
    obstacles = db.standby_obstacles(view, instance, members)
    group = groups.of(view, instance)
    replicas = [one for one in db.group_replicas(view, group) if one.replica.copies]
    if any(one.member in reachable and not obstacles[one.member] and one.is_usable for one in replicas):
        return []
    found = [
        (entry.member, entry.key, describe(view, entry, members))
        for entry in _of_instance(view, instance.id)
        if entry.member != owner and entry.record.states  # Without states, a takeover had not finished there.
    ]
    for member, replica in ((one.member, one.replica) for one in replicas):
        location = name_of(view, member)
        problem = "" if member in reachable else f"{location} is offline"
        until = to_datetime(replica.taken_at)
        copy = DataCopy(
            f"replica-on-{location}", "replica", instance.name, instance.project, location, None, until, [], problem
        )
        found.append((member, OLD_REPLICA, copy))
    for member, choice, copy in (one for one in found if not one[2].problem):
        obstacle = obstacles[member]
        copy.problem = f"{copy.location} {obstacle}" if obstacle else _missing_data(view, group, member, choice)
    return sorted(found, key=lambda one: one[2].until, reverse=True)


def _missing_data(view: View, group: list[Expanded], member: int, choice: str) -> str:
    """Return what a member lacks to start a group from the copy `choice` of one of its instances, or ""."""
    try:
        for one in db.with_replica(view, group):
            data = db.data_to_start(view, one.id, member, db.matching_copy(view, one, member, choice))
            if name := db.missing_volume(view, one, data):
                return f'it lacks the volume "{name}"'
    except NodeError as error:
        return str(error)
    return ""


def startable(view: View, instance: Expanded, members: Members) -> list[DataCopy]:
    """Return the copies of an instance whose member is gone and that no replica can replace, newest first."""
    return [copy for _member, _choice, copy in _candidates(view, instance, members)]


def choose(view: View, instance: Expanded, members: Members, name: str) -> tuple[int, str]:
    """Return the target and the `copy` of a handover that starts one of the copies of `startable`.

    Raises:
        NodeError: There is no such copy, or it cannot be started.
    """
    candidates = _candidates(view, instance, members)
    if not candidates:
        raise NodeError("a copy can be chosen only while its member is offline and no replica can take over")
    for member, choice, copy in (one for one in candidates if one[2].name == name):
        if problem := copy.problem or failover_policy.group_obstacle(view, instance):
            raise NodeError(f'"{name}" cannot be started: {problem}')
        return member, choice
    raise NodeError(f'it has no copy "{name}". Choose one of {", ".join(one[2].name for one in candidates)}')


def advice(view: View, instance: Expanded) -> str:
    """Return the sentence to append to the reason why a fenced instance cannot fail over, or ""."""
    owner = instance.record.member
    has_old_replica = any(replica.is_outdated for _member, replica in replicas_of(view, instance.id))
    if not (has_old_replica or any(entry.member != owner for entry in _of_instance(view, instance.id))):
        return ""
    force = command(f"force {instance.name}", instance.project)
    return f". It is down until {name_of(view, owner)} returns, or until you start an older copy with {force}"


# Transaction functions


def pending(view: View, member: int, key: str) -> Divergence:
    """Return the record of volumes that a member has yet to set aside, or raise NodeError if it was removed."""
    if (record := view.get(DIVERGENCES, key, str(member))) is None:
        raise NodeError("The record of the diverged data has been deleted")
    return record


def discard_unchanged(tx: Tx, member: int, compared: Mapping[str, Divergence]) -> None:
    """Record that nothing has diverged in the volumes that a member is setting aside, so that nothing was lost.

    Args:
        compared: The records of a group before the comparison, by key. A failover to an older copy since then voids
            the result.
    """
    if any(pending(tx, member, key) != record for key, record in compared.items()):
        return
    for key, record in compared.items():
        tx.put(DIVERGENCES, key, msgspec.structs.replace(record, is_discarded=True), str(member))
        past = tx.get(FAILOVERS, record.container)
        if past and record.states and (past.source, past.lost_since, past.copy) == (member, record.since, ""):
            tx.put(FAILOVERS, record.container, msgspec.structs.replace(past, lost_since=0.0))


def record_kept(
    tx: Tx, member: int, key: str, volumes: Collection[VolumeRef], replica: Replica | None, *, is_compared: bool
) -> None:
    """Record that a member has set its old data aside.

    Args:
        volumes: Those that it keeps under their new names.
        replica: What it has made of the common copies, unless it had a replica already.
        is_compared: They are kept because they have changed, and not merely because the new member is offline.
    """
    group = str(member)
    record = pending(tx, member, key)
    tx.delete(DIVERGENCES, key, group)
    if volumes:
        kept = msgspec.structs.replace(record, volumes=tuple(volumes), backups={}, copies={})
        tx.put(DIVERGED, key, msgspec.structs.replace(kept, transfer="partial") if is_compared else kept, group)
    if replica and tx.get(REPLICAS, group, record.container) is None:
        is_wanted = db.is_wanted_as_standby(tx, record.container, member)
        tx.put(REPLICAS, group, replica if is_wanted else Replica(state="discarded"), record.container)


def claim(tx: Tx, project: str, name: str) -> Entry:
    """Return diverged data that the transaction is going to open or discard.

    Raises:
        NotFound: The project has none with this name.
        Invalid: A forced failover is starting it.
    """
    entry = find(tx.peek, project, name)
    id = entry.record.container
    tx.get(entry.table, entry.key, str(entry.member))  # A concurrent change must cause a conflict.
    handover = pending_handover(tx, id)
    if entry.key in (handover and handover.copy, db.chosen_copy(tx, id, entry.member)):
        raise Invalid(f'Diverged data "{name}" is being started by a forced failover')
    return entry


def discard(tx: Tx, entry: Entry) -> None:
    """Have claimed diverged data deleted by its member, as soon as that is online."""
    tx.put(entry.table, entry.key, msgspec.structs.replace(entry.record, is_discarded=True), str(entry.member))
