"""The two transactions with which a member takes over a group of instances in a failover.

This module also selects the data from which the instances start.
"""

import time
import uuid
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.failover import db, replica_db
from lxdnode.node.failover.freshness import Report
from lxdnode.node.failover.inventory import copies_of, divergences
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import groups, snapshot_db
from lxdnode.node.instances.config.volatile import split
from lxdnode.node.members.db import name_of
from lxdnode.node.moves import db as move_db
from lxdnode.node.records import lifecycle_events, stacks
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    FAILING_OVER,
    FAILOVERS,
    HANDOVERS,
    LEASES,
    OLD_REPLICA,
    REPLICAS,
    TAKEOVERS,
    Copy,
    Divergence,
    PastFailover,
    Replica,
    Takeover,
    VolumeRef,
    by_volume,
    handed_over_with,
    pending_handover,
    remove_from_takeovers,
    replicas_of,
    set_replica,
    takeover_of,
)
from lxdnode.node.records.instances import BACKUPS, INSTANCES, STATUS, STOPPED, Expanded, expand
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.projects import project_id, split_qualified
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View

# The data to start from


def requested_copy(view: View, id: str, member: int) -> str:
    """Return the older copy that an administrator has chosen for an instance's failover to a member, or "".

    This is the `copy` field of the pending failover request.
    """
    handover = pending_handover(view, id)
    return handover.copy if handover and handover.target == member else ""


def chosen_data(view: View, member: int, choice: str) -> dict[str, Divergence]:
    """Return the records of the diverged data that an administrator has chosen for a forced failover, by key.

    The result covers all instances of the group.

    Raises:
        NodeError: The named data is gone.
    """
    if choice in ("", OLD_REPLICA):
        return {}
    chosen = view.get(DIVERGED, choice, str(member))
    if chosen is None or chosen.is_discarded or chosen.is_retired:
        raise NodeError("The chosen diverged data has been opened or discarded")
    records = ((key, view.get(DIVERGED, key, str(member))) for key in chosen.group or (choice,))
    return {key: record for key, record in records if record and not (record.is_discarded or record.is_retired)}


def data_to_start(view: View, ids: Collection[str], member: int, choice: str) -> dict[str, Replica]:
    """Describe, by volume ID, the replicas or diverged data from which a member would create volumes in a failover.

    Copies in diverged data have an empty name.

    Args:
        choice: The older copy that an administrator has chosen (see `requested_copy`), or "".

    Raises:
        NodeError: The member lacks a volume, or its replica is outdated and was not chosen.
    """
    found = dict[str, Replica]()
    if choice in ("", OLD_REPLICA):
        for id in ids:
            if (replica := view.get(REPLICAS, str(member), id)) and replica.serves_failover:
                found[id] = replica
    for left in chosen_data(view, member, choice).values():
        for id, parts in by_volume(left.volumes).items():
            found[id] = Replica(tuple(Copy(part, "", left.states.get(part.id, {})) for part in parts), left.until)
    if name := replica_db.missing_volume(view, ids, found):
        raise NodeError(
            f'the chosen copy lacks the volume "{name}"' if choice else f'The replica lacks the volume "{name}"'
        )
    if not choice and any(replica.is_outdated for replica in found.values()):
        raise NodeError(
            "Cannot fail over automatically, because the replica lacks all writes since the previous failover. To "
            'start from it anyway, run "lxd-node failover force"'
        )
    return {id: found[id] for id in ids}


# The commit


def _takeover_reason(view: View, id: str, member: int, release: db.Release | None) -> str:
    """Return why a member may take over an instance, which certainly no longer runs, or raise NodeError."""
    handover = pending_handover(view, id)
    if handover and handover.target == member and not db.handover_obstacle(view, id, handover.source):
        is_released = release is not None and release.token == handover.token and not handover.copy
        if (is_released and expand(view, id).record.phase == "created") or (
            handover.accepts_loss and db.is_fenced(view, id)
        ):
            return handover.reason
    if db.is_assigned(view, id, member):
        return "its member had lost contact with the cluster"
    raise NodeError("The instance no longer needs a failover, or is being moved")


@dataclass(frozen=True)
class _Plan:
    """What the failover of a group is based on, from before any of its records has changed.

    Attributes:
        choice: The `copy` of its handover, or "".
        chosen: The diverged data that this names, by key.
        started: The data from which its replicated volumes are created, by volume ID.
        common: The copies from which both that data and the old member's descend, by volume ID.
        is_complete: The started data has all writes.
    """

    group: list[Expanded]
    source: int
    target: int
    choice: str
    chosen: dict[str, Divergence]
    started: dict[str, Replica]
    common: dict[str, Replica]
    is_complete: bool


def _plan(tx: Tx, group: list[Expanded], target: int, release: db.Release | None) -> _Plan:
    choice = requested_copy(tx, group[0].id, target)
    chosen = chosen_data(tx, target, choice)
    started = data_to_start(tx, replica_db.replicated_ids(tx, group), target, choice)
    common = {id: replica.without_snapshots() for id, replica in started.items() if not chosen}
    for left in chosen.values():
        common |= left.common
    is_complete = True
    for instance in group:
        final_at = _final_replica_time(tx, instance, release)
        for id in replica_db.replicated_ids(tx, [instance]):
            has_all_parts = all(map(started[id].copy_of, replica_db.parts_of(tx, id)))
            is_complete = is_complete and has_all_parts and 0 < final_at <= started[id].taken_at
    handover = pending_handover(tx, group[0].id)
    if release and not is_complete and handover and not handover.accepts_loss:
        raise NodeError(
            "Cannot fail over the instance yet, because its replica lacks a snapshot that was just created. Try again"
        )
    return _Plan(group, group[0].record.member, target, choice, chosen, started, common, is_complete)


def _final_replica_time(view: View, instance: Expanded, release: db.Release | None) -> float:
    """Return the `taken_at` from which a replica has all of an instance's data, or 0 if its member has not said."""
    if release:
        return release.replica_taken_at
    lease = view.get(LEASES, str(instance.record.member))
    return lease.final_replicas.get(instance.id, 0.0) if lease else 0.0


def _check_released_together(tx: Tx, id: str) -> None:
    """Raise NodeError if an instance of a requested failover has since joined instances that are not a part of it.

    That instance must stay, so the others would otherwise move although their command fails.
    """
    handover = pending_handover(tx, id)
    requested = handed_over_with(tx.peek, handover) if handover else []
    for instance in (expand(tx, other) for other in requested):
        if any(other.id not in requested for other in groups.of(tx, instance)):
            raise NodeError(
                f'Instance "{instance.name}" now moves together with other instances than when the failover was '
                "requested. Repeat the command"
            )


def take_over(
    tx: Tx,
    id: str,
    host: instance_db.Host,
    release: db.Release | None = None,
    report: Report | None = None,
    *,
    lacks_room: bool = False,
    failed_at: float = 0.0,
) -> None:
    """Commit a failover: assign an instance's group and its volumes to the member at `host`.

    A `Takeover` record lists the instances and volumes until the failover is finished.

    The records are rolled back to what the member's replicas have, as far as they describe files. The member must then
    provide the volumes, and call `finish`.

    Args:
        release: The old member's confirmation. Without one, its lease must have expired.
        report: The old member's last one, which tells until when the replicas were current.
        lacks_room: One of the group's pools has no more than its reserve free on the new member.
        failed_at: Unix time of the old member's last heartbeat if it has fallen silent unannounced.

    Raises:
        NodeError: The instance's member is back, or an instance cannot be taken over.
    """
    group = groups.of(tx, expand(tx, id))
    if release:
        _check_released_together(tx, id)
    reasons = {instance.id: _takeover_reason(tx, instance.id, host.member, release) for instance in group}
    plan = _plan(tx, group, host.member, release)
    volumes = replica_db.volume_ids(tx, group)
    current_at = (report or Report()).current_at(plan.started.values())
    now = time.time()
    for instance in group:
        record = _next_failover(tx, plan, instance, reasons[instance.id], now, 0.0 if plan.is_complete else current_at)
        if record.source == plan.source:  # Otherwise it continues the failover from another member.
            record = msgspec.structs.replace(record, failed_at=failed_at)
        tx.put(FAILOVERS, instance.id, msgspec.structs.replace(record, full_member=host.member if lacks_room else 0))
        _end_handover(tx, instance)
    _keep_passed_over_replicas(tx, plan)
    if not plan.is_complete:
        _keep_newer_data(tx, plan)
    left = _leave_behind(tx, plan, now)
    remove_from_takeovers(tx, volumes)
    for instance in group:
        _change_instance_member(tx, instance, host)
        _add_events(tx, instance, host.member, reasons[instance.id], current_at)
    parts = tuple(part for volume in volumes for part in _change_volume_member(tx, plan, volume))
    may_fetch = not (plan.is_complete or plan.choice)
    takeover = Takeover(host.member, plan.source, tuple(reasons), parts, plan.choice, left if may_fetch else ())
    tx.put(TAKEOVERS, str(uuid.uuid4()), takeover)


def _next_failover(tx: Tx, plan: _Plan, instance: Expanded, reason: str, at: float, lost_since: float) -> PastFailover:
    previous = tx.get(FAILOVERS, instance.id)
    tried = db.unstarted_on(tx, instance)
    record = PastFailover(
        count=previous.count + 1 if previous else 1,
        at=at,
        source=plan.source,
        reason=reason,
        lost_since=lost_since,
        last_used_at=instance.status.last_used_at,
        tried=tuple(sorted({*tried, plan.target})),
    )
    if previous and tried and not lost_since:  # This continues the previous failover, whose loss must stay visible.
        record = msgspec.structs.replace(previous, count=record.count, at=record.at, tried=record.tried)
    return msgspec.structs.replace(record, copy=plan.choice)


def _end_handover(tx: Tx, instance: Expanded) -> None:
    if (handover := pending_handover(tx, instance.id)) and handover.full_pool:
        instance_db.transition(tx, instance.id, STOPPED, left_full_pool=handover.full_pool)
    if tx.get(HANDOVERS, instance.id):
        tx.delete(HANDOVERS, instance.id)


def _shares(view: View, group: Sequence[Expanded]) -> list[tuple[Expanded, list[str]]]:
    """Return each instance of a group with the IDs of the replicated volumes that no older instance attaches."""
    shares = []
    seen = set[str]()
    for instance in group:
        ids = [id for id in replica_db.replicated_ids(view, [instance]) if id not in seen]
        seen.update(ids)
        shares.append((instance, ids))
    return shares


def _leave_behind(tx: Tx, plan: _Plan, now: float) -> tuple[str, ...]:
    """Record the old member's data, and return the keys. Call this before anything is rolled back."""
    lease = tx.get(LEASES, str(plan.source))
    origins = plan.common if plan.chosen else plan.started
    records = []
    for instance, ids in _shares(tx, plan.group):
        backups = {key: backup.name for key, backup in tx.all(BACKUPS, instance.id)}
        if not (ids or backups):
            continue
        past = tx.get(FAILOVERS, instance.id)
        assert past is not None
        parts = {id: replica_db.parts_of(tx, id, incomplete=True) for id in ids}
        copies = (origins.get(id, Replica()).copy_of(part) for id in ids for part in parts[id])
        has_files = not any(takeover_of(tx.peek, id) for id in ids)
        states = {id: replica_db.file_state(tx, parts[id][-1], partial(expand, tx)) for id in ids if has_files}
        volumes = [part for id in ids for part in parts[id]]
        record = msgspec.structs.replace(
            _new_divergence(tx, instance, instance.qualified_name, volumes),
            backups=backups,
            copies={copy.volume.id: copy.name for copy in copies if copy},
            states=states,
            since=_oldest(plan.started.values()) if plan.is_complete else past.lost_since,
            until=lease.expired_at if lease and lease.expired_at else past.at,
            common={id: plan.common[id] for id in ids if id in plan.common},
            transfer="replicated" if plan.is_complete else "partial",
        )
        records.append(record)
    return _put_divergences(tx, plan.source, records, now)


def is_passed_over(replica: Replica, common: Replica, *, is_chosen: bool) -> bool:
    """Return whether a replica must be kept after a failover, because it may have writes that the volume now lacks.

    The volume was created from data that descends from the copy `common`.

    Args:
        is_chosen: An administrator has chosen the data. The other copies on offer are then kept, even older ones.
    """
    if replica.copies[-1:] == common.copies:
        return False
    is_newer = replica.taken_at > common.taken_at
    return (is_newer or replica.serves_failover) if is_chosen else (is_newer and not replica.is_outdated)


def _keep_passed_over_replicas(tx: Tx, plan: _Plan) -> None:
    """Turn the replicas of each member into diverged data, if a failover passes over any of them."""
    by_member = defaultdict[int, dict[str, Replica]](dict)
    for id in plan.started:
        tx.raw_records(REPLICAS.name, id)  # A replica that is being retired must cause a conflict.
        for copy in copies_of(tx.peek, id):
            # The old member's volumes descend from its spare replicas, and are kept themselves.
            if copy.replica and (copy.member, copy.replica.state) != (plan.source, "spare"):
                by_member[copy.member][id] = copy.replica
    is_chosen = bool(plan.choice)
    for member, replicas in by_member.items():
        pairs = ((replica, plan.common.get(id, Replica())) for id, replica in replicas.items())
        is_started = member == plan.target and not plan.chosen
        if not is_started and any(is_passed_over(*pair, is_chosen=is_chosen) for pair in pairs):
            _turn_into_diverged_data(tx, plan, member, replicas)


def _turn_into_diverged_data(tx: Tx, plan: _Plan, member: int, replicas: Mapping[str, Replica]) -> None:
    common_at = _oldest(plan.common.values())
    until = max(replica.taken_at for replica in replicas.values())
    records = []
    for instance, ids in _shares(tx, plan.group):
        copies = [copy for id in ids if id in replicas for copy in replicas[id].copies]
        if not copies:
            continue
        volumes = [copy.volume for copy in copies]
        name = next((volume.name for volume in volumes if volume.kind is Kind.CONTAINER), instance.qualified_name)
        record = msgspec.structs.replace(
            _new_divergence(tx, instance, name, volumes),
            copies={copy.volume.id: copy.name for copy in copies},
            states={copy.volume.id: copy.state for copy in copies if not copy.volume.kind.is_snapshot},
            since=common_at if common_at < until else 0.0,
            until=until,
            is_replica=True,
        )
        records.append(record)
    _put_divergences(tx, member, records, until)
    for id in replicas:
        tx.delete(REPLICAS, str(member), id)


def _keep_newer_data(tx: Tx, plan: _Plan) -> None:
    """Keep what earlier failovers have left, if a group goes back to an older state.

    Such data may equal the replica of its own failover, or have been fetched. The group now lacks it all the same.
    """
    common_at = _oldest(plan.common.values())
    ids = {*(instance.id for instance in plan.group), *plan.started}
    for table, member, key, left in divergences(tx.peek):
        if key in plan.chosen or not any(map(left.has, ids)):
            continue
        left_at = _oldest(left.common.values())
        if left_at > common_at or (left.transfer == "fetched" and left_at == common_at):
            since = min(left.since, common_at)
            newer = msgspec.structs.replace(left, copies={}, since=since, transfer="partial", is_retired=False)
            tx.put(table, key, newer, str(member))


def _oldest(replicas: Iterable[Replica]) -> float:
    return min((replica.taken_at for replica in replicas), default=0.0)


def _put_divergences(tx: Tx, member: int, records: Sequence[Divergence], at: float) -> tuple[str, ...]:
    """Write the records of what one member keeps of a group, and return their keys.

    All get one suffix, because their disks must find each other's volumes. It is that of the Unix time `at`, or of the
    next second with which all names are free.
    """
    keys = tuple(str(uuid.uuid4()) for _record in records)
    view = tx.preview()
    members = view.raw_records(MEMBERS.name, "")
    pairs = (pair for table in (DIVERGENCES, DIVERGED) for number in members for pair in view.all(table, number))
    taken = {name for _key, record in pairs for name in _names(record)}
    named = _with_suffix(records, db.diverged_suffix(at))
    while any(name in taken for record in named for name in _names(record)):
        at += 1
        named = _with_suffix(records, db.diverged_suffix(at))
    for key, record in zip(keys, named, strict=True):
        tx.put(DIVERGENCES, key, msgspec.structs.replace(record, group=keys if len(keys) > 1 else ()), str(member))
    return keys


def _with_suffix(records: Sequence[Divergence], suffix: str) -> list[Divergence]:
    """Give the records of a group a suffix, and name the group after its stack or else after its oldest instance."""
    suffixed = [msgspec.structs.replace(record, suffix=suffix) for record in records]
    if len(suffixed) == 1:
        return suffixed
    names = dict[str, str]()
    for record in sorted(suffixed, key=lambda record: not record.stack):
        names.setdefault(record.project, record.stack + suffix if record.stack else db.opened_name(record))
    return [msgspec.structs.replace(record, group_name=names[record.project]) for record in suffixed]


def _names(record: Divergence) -> list[tuple[str, str]]:
    """Return the names that diverged data occupies, each with the name of its project."""
    project = split_qualified(record.name)[0]
    return [(project, name) for name in (db.opened_name(record), record.group_name) if name]


def _new_divergence(tx: Tx, instance: Expanded, name: str, volumes: Collection[VolumeRef]) -> Divergence:
    """Return a record for the volumes of an instance that had a qualified name. `_put_divergences` adds the suffix."""
    view = tx.preview()
    project = project_id(view, split_qualified(name)[0]) or ""
    custom = {}
    for volume in (volume for volume in volumes if volume.kind is Kind.CUSTOM):
        with suppress(NotFound):  # An old replica can have a volume that was deleted since.
            custom[volume.id] = volumes_db.locate(view, volume.id)[1]
    stack = stacks.name_of(instance.record)
    return Divergence(instance.id, name, "", tuple(volumes), project=project, custom=custom, stack=stack)


def _change_instance_member(tx: Tx, instance: Expanded, host: instance_db.Host) -> None:
    id = instance.id
    is_fenced = db.is_fenced(tx, id)
    instance_db.transition(tx, id, STOPPED, stateful=False)
    move_db.begin(tx, id, instance.name, FAILING_OVER, is_abandoned=is_fenced)
    move_db.complete(tx, id, instance.name, FAILING_OVER, host)
    move_db.begin(tx, id, instance.name, FAILING_OVER)


def _change_volume_member(tx: Tx, plan: _Plan, id: str) -> list[VolumeRef]:
    """Give a volume to the new member in the state that is started, and return the parts that it has to provide."""
    *snapshots, volume = replica_db.parts_of(tx, id, incomplete=True)
    if volume.kind is Kind.CUSTOM and volumes_db.locate(tx, id)[1].member != plan.target:
        volumes_db.change_member(tx, tx.get_by_name(POOLS, volume.pool)[0], id, plan.target)
    if (replica := plan.started.get(id)) is None:
        return replica_db.parts_of(tx, id)
    _set_file_state(tx, volume, replica.copies[-1].state)
    for snapshot in snapshots:
        is_copied = replica.copy_of(snapshot) is not None
        if volume.kind is Kind.CONTAINER:
            # The old member may be about to delete the record, which would leave the promoted copy as an orphan.
            if not is_copied or snapshot_db.get(tx, id, snapshot.id).phase == "deleting":
                snapshot_db.delete_record(tx, id, snapshot.id)
        elif not is_copied:
            tx.delete(VOLUME_SNAPSHOTS, snapshot.id, id)
    return replica_db.parts_of(tx, id, incomplete=True)


def _set_file_state(tx: Tx, volume: VolumeRef, state: Mapping[str, str]) -> None:
    if volume.kind is Kind.CONTAINER:
        instance = expand(tx, volume.id)
        config, volatile = split(_replace_keys(instance.local, replica_db.file_keys(instance.local), state))
        tx.put(STATUS, volume.id, msgspec.structs.replace(instance.status, volatile=volatile))
        if config != instance.record.config:
            tx.put(INSTANCES, volume.id, msgspec.structs.replace(instance.record, config=config))
    else:
        pool_id = tx.get_by_name(POOLS, volume.pool)[0]
        record = volumes_db.get(tx, pool_id, volume.id)
        config = _replace_keys(record.config, tuple(IDMAP_KEYS), state)
        tx.put(VOLUMES, volume.id, msgspec.structs.replace(record, config=config), pool_id)


def _replace_keys(config: Mapping[str, str], keys: tuple[str, ...], values: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in config.items() if key not in keys} | dict(values)


def _add_events(tx: Tx, instance: Expanded, target: int, reason: str, current_at: float) -> None:
    view, source = tx.preview(), instance.record.member
    context = {"from": name_of(view, source), "to": name_of(view, target), "reason": reason}
    if current_at:
        context["replica_taken_at"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(current_at))
    tx.event(
        "instance-failed-over", lifecycle_events.url("instances", instance.name, project=instance.project), **context
    )
    lease = tx.get(LEASES, str(source))
    assert lease is not None
    # Read through the transaction, so that exactly one of several concurrent failovers is the last.
    remaining = (id for id in lease.targets if (other := tx.get(INSTANCES, id)) and other.member == source)
    if instance.id in lease.targets and not any(remaining):
        tx.event("cluster-member-healed", lifecycle_events.url("cluster", "members", name_of(view, source)))


# The end


def finish(tx: Tx, key: str, takeover: Takeover, fetched: Mapping[str, Divergence]) -> None:
    """Record that a failover is complete: the new member has all of the volumes, and no longer needs their replicas.

    Args:
        fetched: The records of the old member's volumes by key, if their files have replaced those of the replicas.

    Raises:
        NodeError: An instance has failed over again.
    """
    if tx.get(TAKEOVERS, key) != takeover:
        raise NodeError("The instance has failed over to another member")
    tx.delete(TAKEOVERS, key)
    for id in takeover.instances:
        move_db.roll_back(tx, id, takeover.member)
    for id in takeover.volume_ids:
        for member, replica in replicas_of(tx, id).items():
            if member == takeover.member and not replica.is_being_deleted:
                set_replica(tx, id, member, replica, state="spare")
            elif replica.copies:
                set_replica(tx, id, member, replica, is_outdated=True)
    # Diverged data that has further volumes or snapshots is still worth keeping.
    used = {volume.id for volume in takeover.volumes}
    for chosen_key, left in chosen_data(tx, takeover.member, takeover.copy).items():
        if all(volume.id in used for volume in left.volumes):
            tx.put(DIVERGED, chosen_key, msgspec.structs.replace(left, is_retired=True), str(takeover.member))
    if fetched:
        _record_fetched(tx, takeover, fetched)


def _record_fetched(tx: Tx, takeover: Takeover, fetched: Mapping[str, Divergence]) -> None:
    for left in fetched.values():
        for volume in (volume for volume in left.volumes if volume.id in left.states):
            _set_file_state(tx, volume, left.states[volume.id])
    if not all(volume.id in left.copies for left in fetched.values() for volume in left.volumes):
        return  # Snapshots that the replicas lack are not fetched.
    for id in takeover.instances:
        if past := tx.get(FAILOVERS, id):
            tx.put(FAILOVERS, id, msgspec.structs.replace(past, lost_since=0.0))
    for key, left in fetched.items():
        if tx.get(DIVERGENCES, key, str(takeover.source)) == left:
            tx.put(DIVERGENCES, key, msgspec.structs.replace(left, transfer="fetched"), str(takeover.source))
