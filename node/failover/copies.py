"""Queries and transaction functions for the copies that failovers leave behind: diverged data and old replicas."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

import msgspec

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.failover import db, replica_db, takeover_db
from lxdnode.node.failover.inventory import copies_of, divergences
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.machinery.timeutil import in_message, to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    FAILOVERS,
    HANDOVERS,
    OLD_REPLICA,
    REPLICAS,
    TAKEOVERS,
    Divergence,
    Replica,
    VolumeRef,
    set_replica,
)
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.records.projects import explicit_project, project_id, split_qualified
from lxdnode.node.records.storage import volume_prefix
from lxdnode.node.store.tables import Table, Tx, View


class DataCopy(msgspec.Struct):
    """Data that belongs to an instance or a group of instances, but is not in use: diverged data or an old replica.

    Attributes:
        name: The name of the copy, which is unique in its project.
        instances: The present names of the instances. A deleted instance is listed with its last name.
        stack: The stack to which the instances belonged when the data diverged, or "".
        location: The member that stores the copy.
        since: For diverged data, the time of the first write that the running instance lacks. Null for a replica, or if
            the time is unknown.
        until: The copy contains no write after this time.
        opens_as: The names of the new instances that are created when the diverged data is opened.
        volumes: The names that the custom volumes get when the diverged data is opened.
        problem: Why the copy cannot be used at the moment, or "".
    """

    name: str
    type: Literal["diverged", "replica"]
    instances: list[str]
    stack: str
    project: str
    location: str
    since: datetime | None
    until: datetime
    opens_as: list[str]
    volumes: list[str]
    problem: str


@dataclass(frozen=True)
class Part:
    """The record of the data that one instance left on its old member in a failover (its diverged data).

    It comes with the record's key and the ID of that member.

    `is_kept` becomes true when that member has renamed the volumes to keep them.
    """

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


@dataclass(frozen=True)
class DivergedGroup:
    """The data that a group of instances left on their old member in one failover (their diverged data).

    Users open and discard it as a whole.
    """

    member: int
    project: str
    name: str
    parts: tuple[Part, ...]

    @property
    def is_kept(self) -> bool:
        """Whether the old member has finished saving this diverged data, by renaming all of its volumes."""
        return all(part.is_kept for part in self.parts)

    @property
    def volumes(self) -> list[VolumeRef]:
        return [volume for part in self.parts for volume in part.record.volumes]


def stored(volume: VolumeRef, divergence: Divergence) -> Volume:
    """Return the storage driver's object for a volume of diverged data, under the name with which it is kept."""
    return Volume(volume.kind, db.diverged_name(volume.kind, volume.name, divergence.container, divergence.suffix))


def all_parts(view: View) -> Iterator[Part]:
    """Yield all records of diverged data.

    The records of a deleted project are left out, because a new project may have the same name.
    """
    for table, member, key, record in divergences(view):
        part = Part(member, key, record, table is DIVERGED)
        current = project_id(view, part.project)
        if current and record.project in ("", current):
            yield part


def is_shown(record: Divergence, *, is_kept: bool) -> bool:
    """Return whether to show users the data that an instance left on its old member in a failover.

    The data is shown if it may contain writes that the instance lacks.
    """
    is_given_up = record.is_discarded or record.is_retired
    return bool(record.volumes) and not is_given_up and (is_kept or record.transfer == "partial")


def listed(view: View) -> list[DivergedGroup]:
    """Return the diverged data that users see, oldest first."""
    grouped = dict[tuple[int, str, str], list[Part]]()
    for part in sorted(all_parts(view), key=lambda part: (part.record.suffix, part.record.name)):
        if is_shown(part.record, is_kept=True):  # The rest of a group is kept for the sake of any part that is shown.
            name = part.record.group_name or db.opened_name(part.record)
            grouped.setdefault((part.member, part.project, name), []).append(part)
    return [
        DivergedGroup(member, project, name, tuple(parts))
        for (member, project, name), parts in grouped.items()
        if any(is_shown(part.record, is_kept=part.is_kept) for part in parts)
    ]


def find(view: View, project: str, name: str) -> DivergedGroup:
    """Return a project's diverged data by name, or raise NotFound."""
    for entry in listed(view):
        if (entry.project, entry.name) == (project, name):
            return entry
    raise NotFound(f'Diverged data "{name}" not found. See {command("diverged list", project)}')


def describe(view: View, entry: DivergedGroup, members: Members) -> DataCopy:
    """Return diverged data as the API shows it."""
    records = [part.record for part in entry.parts]
    since = min(record.since for record in records)
    return DataCopy(
        name=entry.name,
        type="diverged",
        instances=sorted(_instance_name(view, part) for part in entry.parts),
        stack=next((record.stack for record in records if record.stack), ""),
        project=entry.project,
        location=name_of(view, entry.member),
        since=to_datetime(since) if since else None,
        until=to_datetime(max(record.until for record in records)),
        opens_as=[db.opened_name(record) for record in records if record.container in record.volume_ids],
        volumes=[
            custom_name(volume, record) for record in records for volume in record.volumes if volume.kind is Kind.CUSTOM
        ],
        problem=unavailable(view, entry, members),
    )


def _instance_name(view: View, part: Part) -> str:
    instance = view.get(INSTANCES, part.record.container)
    return instance.name if instance and instance.project == part.project else split_qualified(part.record.name)[1]


def custom_name(volume: VolumeRef, divergence: Divergence) -> str:
    """Return the name of the custom volume that is created when a user opens a volume's diverged data."""
    saved = divergence.custom.get(volume.id)
    project = saved.project if saved else split_qualified(divergence.name)[0]
    return stored(volume, divergence).name.removeprefix(volume_prefix(project))


def unavailable(view: View, entry: DivergedGroup, members: Members) -> str:
    """Return why diverged data can be neither opened nor started at the moment, or ""."""
    if entry.member not in members.reachable():
        return f"{name_of(view, entry.member)} is offline"
    return (
        "" if entry.is_kept else f"{name_of(view, entry.member)} is still saving the diverged data. Try again shortly"
    )


def period(since: datetime | None, until: datetime) -> str:
    """Describe the time span of the writes in a copy of a volume for a message, as in "the writes until TIME"."""
    return f"the writes {f'from {in_message(since)} ' if since else ''}until {in_message(until)}"


def command(subcommand: str, project: str, *arguments: str) -> str:
    """Return an `lxd-node failover` command for a project, in quotes, for a message."""
    line = shell_command("lxd-node failover " + subcommand, *arguments, project=explicit_project(project))
    return f'"{line}"'


def _of_instance(view: View, id: str) -> Sequence[DivergedGroup]:
    def index() -> dict[str, list[DivergedGroup]]:  # The status of all instances would otherwise be quadratic.
        by_instance = dict[str, list[DivergedGroup]]()
        for entry in listed(view):
            for part in entry.parts:
                by_instance.setdefault(part.record.container, []).append(entry)
        return by_instance

    return view.cached(_of_instance, index).get(id, ())


def diverged_data_of(view: View, id: str, members: Members) -> list[DataCopy]:
    """Return the diverged data of an instance, oldest first. `view` must not be a transaction."""
    return [describe(view, entry, members) for entry in _of_instance(view, id)]


def check_none(view: View, action: str, *, member: int | None = None, pool: str = "") -> None:
    """Raise Invalid if a member or a pool stores diverged data, which is data left behind by a failover.

    `action` names the operation that would destroy that data.
    """
    found = [data for data in listed(view) if data.member == member or any(v.pool == pool for v in data.volumes)]
    if found:
        raise Invalid(
            f"Cannot {action}: it has the diverged data {', '.join(data.name for data in found)}. Open or discard the "
            'diverged data first. See "lxd-node failover diverged list --all-projects"'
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
    obstacles = replica_db.standby_obstacles(view, instance, members)
    group = groups.of(view, instance)
    replicas = replica_db.group_replicas(view, group)
    if any(found.is_usable and found.member in reachable and not obstacles[found.member] for found in replicas):
        return []
    # Without states, a takeover had not finished on that member.
    complete = ((entry, part) for entry, part in _with_data_of(view, instance) if part.record.states)
    candidates = [(entry.member, part.key, describe(view, entry, members)) for entry, part in complete]
    for found in replicas:
        location = name_of(view, found.member)
        problem = "" if found.member in reachable else f"{location} is offline"
        until = to_datetime(found.taken_at)
        copy = DataCopy(
            name=f"replica-on-{location}",
            type="replica",
            instances=sorted(peer.name for peer in group if peer.project == instance.project),
            stack=stacks.name_of(instance.record),
            project=instance.project,
            location=location,
            since=None,
            until=until,
            opens_as=[],
            volumes=[],
            problem=problem,
        )
        candidates.append((found.member, OLD_REPLICA, copy))
    for member, choice, copy in candidates:
        obstacle = obstacles[member] and f"{copy.location} {obstacles[member]}"
        copy.problem = copy.problem or obstacle or _missing_data(view, group, member, choice)
    return sorted(candidates, key=lambda candidate: candidate[2].until, reverse=True)


def _with_data_of(view: View, instance: Expanded) -> list[tuple[DivergedGroup, Part]]:
    """Return the diverged data on other members that has an instance's root volume, or else its first local one."""
    volumes = replica_db.replicated_ids(view, [instance])[:1]
    keys = {copy.key for id in volumes for copy in copies_of(view, id) if copy.member != instance.record.member}
    in_project = (entry for entry in listed(view) if entry.project == instance.project)
    return [(entry, part) for entry in in_project for part in entry.parts if part.key in keys]


def _missing_data(view: View, group: list[Expanded], member: int, choice: str) -> str:
    """Return what a member lacks to start a group from the `copy` of a handover, or ""."""
    try:
        takeover_db.data_to_start(view, replica_db.replicated_ids(view, group), member, choice)
    except NodeError as error:
        return str(error)
    return ""


def startable(view: View, instance: Expanded, members: Members) -> list[DataCopy]:
    """Return the copies from which an administrator could start an instance, newest first.

    This applies to an instance whose member is gone, and which has no replica that is fit for an automatic failover.
    """
    return [copy for _member, _choice, copy in _candidates(view, instance, members)]


def choose(view: View, instance: Expanded, members: Members, name: str) -> tuple[int, str]:
    """Look up the older copy from which an administrator wants to start an instance that is down.

    `name` is one of the copies that `startable` lists. Returns the ID of the member that has the copy, and the value
    for the `copy` field of the failover request.

    Raises:
        NodeError: There is no such copy, or it cannot be started.
    """
    candidates = _candidates(view, instance, members)
    if not candidates:
        raise NodeError(
            "you can choose a copy only while the instance's member is offline, and the instance cannot fail over to "
            "a replica"
        )
    for member, choice, copy in (candidate for candidate in candidates if candidate[2].name == name):
        if problem := copy.problem or failover_policy.group_obstacle(view, instance):
            raise NodeError(f'"{name}" cannot be started: {problem}')
        return member, choice
    raise NodeError(
        f'it has no copy "{name}". Choose one of {", ".join(candidate[2].name for candidate in candidates)}'
    )


def advice(view: View, instance: Expanded) -> str:
    """Return advice for an instance that is down and cannot fail over, as a sentence to append to the reason, or ""."""
    owner = instance.record.member
    has_old_replica = any(found.is_outdated for found in replica_db.group_replicas(view, groups.of(view, instance)))
    if not (has_old_replica or _with_data_of(view, instance)):
        return ""
    force = command("force", instance.project, instance.name)
    return f". It is down until {name_of(view, owner)} returns, or until you start an older copy with {force}"


# Transaction functions


def pending(view: View, member: int, key: str) -> Divergence:
    """Return the record of the volumes that a failover left on a member, which that member has yet to keep or delete.

    Raises NodeError if the record was removed.
    """
    if (record := view.get(DIVERGENCES, key, str(member))) is None:
        raise NodeError("The diverged data was removed from the database in the meantime")
    return record


def retire_unchanged(tx: Tx, member: int, compared: Mapping[str, Divergence]) -> None:
    """Record that a failover lost no writes, because the volumes left on the old member have not changed.

    Args:
        compared: The records of a group before the comparison, by key.

    Raises:
        NodeError: A failover to an older copy since then has voided the result.
    """
    for key, record in compared.items():
        if pending(tx, member, key) != record:
            raise NodeError(
                "The instance has failed over to an older copy in the meantime, so its diverged data is kept"
            )
        transfer = "replicated" if record.transfer == "partial" else record.transfer
        tx.put(DIVERGENCES, key, msgspec.structs.replace(record, is_retired=True, transfer=transfer), str(member))
        past = tx.get(FAILOVERS, record.container)
        if past and record.states and (past.source, past.lost_since, past.copy) == (member, record.since, ""):
            tx.put(FAILOVERS, record.container, msgspec.structs.replace(past, lost_since=0.0))


def record_kept(
    tx: Tx, member: int, key: str, volumes: Collection[VolumeRef], replicas: Mapping[str, Replica], *, has_changed: bool
) -> None:
    """Record that an instance's old member has saved the volumes from before a failover as diverged data.

    Args:
        volumes: The volumes that the member keeps, under their new names.
        replicas: The replicas that the member has made from the copies that both members have, by volume ID. A volume
            of which it had a replica already is left out.
        has_changed: The volumes are kept because they have changed, and not merely because the new member is offline.
    """
    record = pending(tx, member, key)
    tx.delete(DIVERGENCES, key, str(member))
    if volumes:
        transfer = "partial" if has_changed else record.transfer
        kept = msgspec.structs.replace(
            record, volumes=tuple(volumes), backups={}, copies={}, transfer=transfer, is_retired=False
        )
        tx.put(DIVERGED, key, kept, str(member))
    for id, replica in replicas.items():
        if tx.get(REPLICAS, str(member), id) is None:
            if id not in record.common:  # See `discard_copies`.
                set_replica(tx, id, member, Replica(state="spare"))
            elif replica_db.is_wanted_as_standby(tx.peek, id, member):
                set_replica(tx, id, member, replica)
            else:
                set_replica(tx, id, member, replica, state="spare")


def claim(tx: Tx, project: str, name: str) -> DivergedGroup:
    """Look up diverged data by name, and check that a transaction may open or discard it.

    Raises:
        NotFound: The project has no diverged data with this name.
        Invalid: A forced failover is starting an instance from this data.
    """
    entry = find(tx.peek, project, name)
    for part in entry.parts:
        tx.get(part.table, part.key, str(entry.member))  # A concurrent change must cause a conflict.
    chosen = {handover.copy for _id, handover in tx.all(HANDOVERS) if not handover.error}
    chosen |= {takeover.copy for _key, takeover in tx.all(TAKEOVERS)}
    if any(key in chosen for part in entry.parts for key in part.record.group or (part.key,)):
        raise Invalid(f'Diverged data "{name}" is in use: a forced failover is starting an instance from it')
    return entry


def discard(tx: Tx, entry: DivergedGroup) -> None:
    """Mark diverged data for deletion.

    Its member deletes the data when it is online. Look the data up with `claim` first.
    """
    for part in entry.parts:
        tx.put(part.table, part.key, msgspec.structs.replace(part.record, is_discarded=True), str(entry.member))
