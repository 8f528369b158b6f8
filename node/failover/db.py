"""Queries and transaction functions for replicas and for the failover of an instance."""

import time
import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage import registry
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.failover.freshness import Report
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, groups, snapshot_db
from lxdnode.node.instances.config.volatile import split
from lxdnode.node.instances.placement import placement
from lxdnode.node.members.db import members, name_of
from lxdnode.node.members.members import Members
from lxdnode.node.moves import db as move_db
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    FAILING_OVER,
    FAILOVERS,
    HANDOVERS,
    LEASES,
    OLD_REPLICA,
    REPLICAS,
    Copy,
    Divergence,
    Handover,
    PastFailover,
    Replica,
    VolumeRef,
    handed_over_with,
    pending_handover,
    replicas_of,
)
from lxdnode.node.records.instances import BACKUPS, INSTANCES, SNAPSHOTS, STATUS, STOPPED, Expanded, expand
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.projects import project_id, split_qualified
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES, to_driver_volume
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.store.tables import Table, Tx, View

MARKER = "-diverged-"
"""What follows the original name of a volume that a failover has left behind, and precedes the time."""
_TIME_FORMAT = "%Y%m%d-%H%M%S"
_MAX_NAME_LENGTH = 63
_STARTS_FIRST = 30.0
"""Seconds after an instance's failover for which the starts of other instances may delay its replication."""
_FILE_KEYS = ("volatile.last_state.idmap", "volatile.apply_template")
"""The keys that describe the files of a root volume. They are rolled back together with the files."""


def volumes_of(view: View, instance: Expanded, *, incomplete: bool = False) -> Iterator[list[VolumeRef]]:
    """Yield an instance's root volume and each attached custom volume, as a list that starts with its snapshots.

    A volume that several instances of a group attach is yielded for only one of them.

    Args:
        incomplete: Include the snapshots that are being created or deleted.
    """
    name, pool = instance.qualified_name, instance.record.pool
    snapshots = sorted(view.all(SNAPSHOTS, instance.id), key=lambda pair: pair[1].created_at)
    yield [
        *(
            VolumeRef(id, pool, Kind.SNAPSHOT, f"{name}/{snapshot.name}")
            for id, snapshot in snapshots
            if incomplete or snapshot.phase == "created"
        ),
        VolumeRef(instance.id, pool, Kind.CONTAINER, name),
    ]
    attached = (disk.volume for disk in disks.of_instance(view, instance))
    for volume_id in (id for id in dict.fromkeys(filter(None, attached)) if groups.carries(view, instance, id)):
        pool, volume = volumes_db.locate(view, volume_id)
        of_volume = sorted(view.all(VOLUME_SNAPSHOTS, volume_id), key=lambda pair: pair[1].created_at)
        yield [
            *(
                VolumeRef(id, pool, Kind.CUSTOM_SNAPSHOT, id)
                for id, snapshot in of_volume
                if incomplete or snapshot.phase == "created"
            ),
            VolumeRef(volume_id, pool, Kind.CUSTOM, to_driver_volume(volume).name),
        ]


def replicated_volumes(view: View, instance: Expanded, *, incomplete: bool = False) -> list[list[VolumeRef]]:
    """Return the part of `volumes_of` that is not on shared storage."""
    volumes = volumes_of(view, instance, incomplete=incomplete)
    return [parts for parts in volumes if failover_policy.is_replicated(view, parts[-1].pool)]


def replicated_together(view: View, instance: Expanded) -> list[Expanded]:
    """Return an instance and those of its group that ask for failover. The first one's job replicates them all."""
    return [one for one in groups.of(view, instance) if one is instance or failover_policy.is_eligible(view, one.id)]


def with_replica(view: View, group: Sequence[Expanded]) -> list[Expanded]:
    """Return the instances of a group that have volumes to replicate. The others are entirely on shared storage."""
    return [one for one in group if replicated_volumes(view, one)]


def file_state(view: View, instance: Expanded, volume: VolumeRef) -> dict[str, str]:
    """Return the configuration keys that describe the files of one of an instance's volumes."""
    if volume.kind is Kind.CUSTOM:
        config = volumes_db.locate(view, volume.id)[1].config
        return {key: config[key] for key in IDMAP_KEYS if key in config}
    keys = (*_FILE_KEYS, *_image_keys(instance.local)) if volume.kind is Kind.CONTAINER else ()
    return {key: instance.local[key] for key in keys if key in instance.local}


def _image_keys(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the keys that an update of an application replaces. Its old files need their own entry point."""
    keys = (key for key in config if key.startswith(("image.", "volatile.base_image")))
    return tuple(keys) if is_application(config) else ()


def copy_of(replica: Replica, volume: VolumeRef) -> Copy | None:
    """Return a replica's copy of a volume, which may have been renamed since, or None."""
    return next(
        (copy for copy in replica.copies if (copy.volume.id, copy.volume.pool) == (volume.id, volume.pool)), None
    )


def missing_volume(view: View, instance: Expanded, replica: Replica) -> str:
    """Return the name of a volume that an instance needs and that a replica lacks, or "" if it is complete."""
    return next((group[-1].name for group in replicated_volumes(view, instance) if not copy_of(replica, group[-1])), "")


@dataclass(frozen=True)
class GroupReplica:
    """The replicas that a member has of the instances of a group.

    Attributes:
        replica: All of them as one. It has no copies if any of them has none.
        missing: The name of a volume that they lack, or "".
    """

    member: int
    replica: Replica
    missing: str

    @property
    def is_usable(self) -> bool:
        """Whether the group can fail over to them by itself, if their member is available."""
        return bool(self.replica.copies) and not self.replica.is_outdated and not self.missing


def group_replicas(view: View, group: Sequence[Expanded]) -> list[GroupReplica]:
    """Return the replicas of a group on other members than its own, in the order of `replicas_of`."""
    return list(groups.once(view, group, group_replicas, lambda: _find_group_replicas(view, group)))


def _find_group_replicas(view: View, group: Sequence[Expanded]) -> list[GroupReplica]:
    instances = with_replica(view, group)
    records = [dict(replicas_of(view, one.id)) for one in instances]
    found = []
    for member in dict.fromkeys(member for own in records for member in own if member != group[0].record.member):
        parts = [own.get(member, Replica()) for own in records]
        missing = (missing_volume(view, one, part) for one, part in zip(instances, parts, strict=True))
        found.append(GroupReplica(member, merge(parts), next(filter(None, missing), "")))
    return found


def merge(parts: Sequence[Replica]) -> Replica:
    """Return the replicas of several instances as one, which is empty if any of them is."""
    if not (parts and all(part.copies for part in parts)):
        return Replica()
    copies = tuple(copy for part in parts for copy in part.copies)
    is_outdated = any(part.is_outdated for part in parts)
    return Replica(copies, min(part.taken_at for part in parts), parts[0].state, is_outdated)


def standby_obstacles(view: View, instance: Expanded, states: Members) -> dict[int, str]:
    """Return, by member ID, why each other member could not start an instance's group from a replica, or ""."""
    group = groups.of(view, instance)

    def obstacle(member: Member, one: Expanded) -> str:
        if pool := failover_policy.failed_pool(one, states, member.number):
            return f'has a failed storage pool "{pool}"'
        workload = failover_policy.workload(one)
        return placement.unsuitable(view, member, workload) or _name_conflict(view, one, member.number)

    others = [member for member in members(view) if member.number != instance.record.member]

    def find() -> dict[int, str]:
        return {member.number: next(filter(None, (obstacle(member, one) for one in group)), "") for member in others}

    failed = tuple(frozenset(states.failed_pools(member.number)) for member in others)
    return dict(groups.once(view, group, (standby_obstacles, failed), find))


def _name_conflict(view: View, instance: Expanded, member: int) -> str:
    """Describe the other data that a member has under the name of one of an instance's volumes, or return ""."""
    for disk in disks.of_instance(view, instance):
        if failover_policy.is_replicated(view, disk.pool) and member in disk.namesakes:
            return f'has its own volume "{disk.name}" in pool "{disk.pool}" (rename or delete it)'
    pending = (left for _key, left in view.all(DIVERGENCES, str(member)))
    is_left = any(left.container == instance.id or left.name == instance.qualified_name for left in pending)
    return "has yet to return and set its old data of the instance aside" if is_left else ""


def diverged_suffix(at: float) -> str:
    """Return what is appended to the names of the volumes that were left behind at a Unix time."""
    return MARKER + time.strftime(_TIME_FORMAT, time.gmtime(at))


def diverged_name(kind: Kind, name: str, id: str, suffix: str) -> str:
    """Return the name under which a volume of the instance `id` is kept as diverged data.

    An instance's name is shortened so that it can be opened. It then ends with a part of the ID, to stay unique.
    """
    if kind not in (Kind.CONTAINER, Kind.SNAPSHOT):
        return name + suffix
    name, slash, snapshot = name.partition("/")
    if (excess := len(name) + len(suffix) - _MAX_NAME_LENGTH) > 0:
        name = name[: -min(excess + 4, len(split_qualified(name)[1]) - 1) or None] + id[:4]
    return name + suffix + slash + snapshot


# Replicas. `move` is the operation of the move that a replication is a pass of. No other is accepted during a move.


def assign_standby(tx: Tx, id: str, owner: int, standby: int, move: str = "") -> None:
    """Make a member the one to which an instance is replicated.

    Raises:
        NodeError: The instance is no longer on the member `owner`.
    """
    _check_owner(tx, id, owner, move)
    replicas = dict(replicas_of(tx, id)) | {member: one for member, one in cached_replicas(tx, id) if member == standby}
    for member, replica in (replicas | {standby: replicas.get(standby, Replica())}).items():
        if member == standby:
            tx.put(REPLICAS, str(member), msgspec.structs.replace(replica, state="current"), id)
        else:
            state = "superseded" if replica.copies else "discarded"
            tx.put(REPLICAS, str(member), msgspec.structs.replace(replica, state=state), id)


def current_replica(view: View, id: str, owner: int, standby: int, move: str = "") -> Replica:
    """Return the replica that a standby is to update from the member `owner`.

    Raises:
        NodeError: The instance has another owner or another standby by now.
    """
    _check_owner(view, id, owner, move)
    replica = view.get(REPLICAS, str(standby), id)
    if replica is None or replica.state != "current":
        raise NodeError(f"{name_of(view, standby)} is no longer the instance's standby")
    return replica


def put_replica(tx: Tx, id: str, owner: int, standby: int, replica: Replica, move: str = "") -> None:
    """Record what a standby has of an instance. A complete replica replaces those on other members.

    Raises:
        NodeError: The instance has another owner or another standby by now.
    """
    previous = current_replica(tx, id, owner, standby, move)
    tx.is_routine = bool(previous.copies and replica.copies)
    for member, other in list(replicas_of(tx, id)) if replica.copies else ():
        if member != standby and not replica.is_outdated and not _is_returned_standby(tx.peek, id, member, other):
            is_awaited = member == expand(tx.peek, id).status.evacuated_from
            state = "cached" if is_awaited and _can_be_cached(tx, other) else "discarded"
            tx.put(REPLICAS, str(member), msgspec.structs.replace(other, state=state), id)
    tx.put(REPLICAS, str(standby), replica, id)


def discard_unneeded(tx: Tx, id: str) -> None:
    """Discard the replicas of those in an instance's group that have nothing to replicate any longer.

    Their roots are on shared storage, and others carry their volumes. Such a replica is not updated, and would count
    as complete again if those others left.
    """
    for one in (one for one in groups.of(tx.peek, expand(tx.peek, id)) if not replicated_volumes(tx.peek, one)):
        for member, replica in list(replicas_of(tx, one.id)):
            tx.put(REPLICAS, str(member), msgspec.structs.replace(replica, state="discarded"), one.id)


def _is_returned_standby(view: View, id: str, member: int, replica: Replica) -> bool:
    """Return whether a replica is the one from which the configured standby is about to catch up."""
    return replica.is_outdated and _is_configured_standby(view, expand(view, id), member)


def _is_configured_standby(view: View, instance: Expanded, member: int) -> bool:
    return failover_policy.configured_standby(groups.of(view, instance)) == name_of(view, member)


def is_wanted_as_standby(view: View, id: str, member: int) -> bool:
    """Return whether a member that a failover has left is the configured standby, or the instance has none yet."""
    if not failover_policy.is_eligible(view, id):
        return False
    instance = expand(view, id)
    others = (replica for number, replica in replicas_of(view, id) if number != instance.record.member)
    has_standby = any(replica.copies and not replica.is_outdated for replica in others)
    return not has_standby or _is_configured_standby(view, instance, member)


def common_copies(view: View, id: str) -> list[Copy]:
    """Return the copies from before an instance's failover that its member keeps for a future standby."""
    bases = [(member, replica) for member, replica in replicas_of(view, id) if replica.is_outdated]
    for member in view.state.groups(DIVERGENCES.name):
        bases += [(int(member), left.common) for _key, left in view.all(DIVERGENCES, member) if left.container == id]
    return [copy for member, base in bases if is_wanted_as_standby(view, id, member) for copy in base.copies]


def exchange_roles(tx: Tx, id: str, source: int, target: int) -> None:
    """Record that the replica of a moved instance has become its volumes, and its old volumes the replica."""
    replica = current_replica(tx, id, target, target)
    for member, other in list(tx.all(REPLICAS, id)):
        tx.put(REPLICAS, member, msgspec.structs.replace(other, state="discarded"), id)
    tx.delete(REPLICAS, str(target), id)
    # The source captures the snapshots again, and ZFS may still have their earlier copies.
    copies = tuple(Copy(one.volume, uuid.uuid4().hex) if one.volume.kind.is_snapshot else one for one in replica.copies)
    if failover_policy.is_eligible(tx.peek, id):
        tx.put(REPLICAS, str(source), Replica(copies, replica.taken_at), id)
    elif _can_be_cached(tx, replica):
        tx.put(REPLICAS, str(source), Replica(copies, replica.taken_at, "cached"), id)


def cached_replicas(view: View, id: str) -> list[tuple[int, Replica]]:
    """Return (member ID, record) for the replicas of an instance that are only kept for a move back."""
    return [(int(member), replica) for member, replica in view.all(REPLICAS, id) if replica.state == "cached"]


def _can_be_cached(tx: Tx, replica: Replica) -> bool:
    drivers = {failover_policy.pool_driver(tx.peek, copy.volume.pool) for copy in replica.copies}
    return bool(drivers) and drivers <= set(registry.CACHING_MOVES)


def may_replicate(view: View, id: str, member: int, move: str) -> bool:
    """Return whether an instance is on a member, and in the move `move`, or in none if that is ""."""
    instance = view.get(INSTANCES, id)
    if instance is None or instance.member != member or instance.phase == "deleting":
        return False
    return move == (instance.operation if instance.phase == "moving" else "")


def _check_owner(view: View, id: str, member: int, move: str) -> None:
    if not may_replicate(view, id, member, move):
        raise NodeError("The move has been aborted" if move else "The instance has been moved or deleted")


def remove_member(tx: Tx, number: int) -> None:
    """Delete the lease of a removed member, and the records of its replicas, handovers and diverged data."""
    for id in [id for id, handover in tx.peek.all(HANDOVERS) if handover.source == number]:
        tx.delete(HANDOVERS, id)
    for id in tx.state.groups(REPLICAS.name):
        if tx.peek.get(REPLICAS, str(number), id):
            tx.delete(REPLICAS, str(number), id)
    for table in (DIVERGENCES, DIVERGED):
        for key, _divergence in list(tx.all(table, str(number))):
            tx.delete(table, key, str(number))
    if tx.peek.get(LEASES, str(number)):
        tx.delete(LEASES, str(number))


# Failover


def is_failing_over(view: View, id: str, member: int) -> bool:
    """Return whether a member has taken over an instance, and has yet to create or activate its volumes."""
    instance = view.get(INSTANCES, id)
    return instance is not None and (instance.member, instance.operation) == (member, FAILING_OVER)


def is_fenced(view: View, id: str) -> bool:
    """Return whether the lease under which an instance ran has expired."""
    instance = view.get(INSTANCES, id)
    lease = view.get(LEASES, str(instance.member)) if instance else None
    return lease is not None and lease.state == "expired" and id in lease.containers


def is_assigned(view: View, id: str, member: int) -> bool:
    """Return whether the lease of a protected instance's member has expired, and `member` is to take over."""
    instance = view.get(INSTANCES, id)
    lease = view.get(LEASES, str(instance.member)) if instance else None
    is_target = lease is not None and lease.state == "expired" and lease.targets.get(id) == member
    return is_target and failover_policy.is_protected(view, id)


def unstarted_on(view: View, instance: Expanded) -> tuple[int, ...]:
    """Return the IDs of the members that have taken over an instance that should run, and have not started it."""
    past = view.get(FAILOVERS, instance.id)
    is_waiting = past and past.last_used_at == instance.status.last_used_at and failover_policy.should_run(instance)
    return past.tried if past and is_waiting else ()


def awaits_other_starts(view: View, id: str, now: float) -> bool:
    """Return whether an instance has just failed over, and others of its former member have yet to start.

    Its first replication, a complete one, would slow them down. `now` is the Unix time.
    """
    past = view.get(FAILOVERS, id)
    lease = view.get(LEASES, str(past.source)) if past else None
    if past is None or lease is None or not 0 <= now - past.at < _STARTS_FIRST:
        return False
    others = (expand(view, other) for other in lease.targets if other != id and view.get(INSTANCES, other))
    return any(other.record.member == past.source or unstarted_on(view, other) for other in others)


def handover_obstacle(view: View, id: str, source: int) -> str:
    """Return why an instance cannot be handed over from the member `source`, or "" if it can."""
    instance = view.get(INSTANCES, id)
    if instance is None or instance.member != source:
        return "it has been moved or deleted"
    lease = view.get(LEASES, str(source))
    if not (failover_policy.is_protected(view, id) and lease and id in lease.containers):
        return 'it is not protected (see "lxd-node failover list")'
    return ""


def request_handover(tx: Tx, id: str, handover: Handover) -> None:
    """Record the handover of an instance's group. Only one that accepts a loss replaces another that is pending.

    Raises:
        NodeError: An instance cannot be handed over.
    """
    for one in groups.of(tx, expand(tx, id)):
        if reason := handover_obstacle(tx, one.id, handover.source):
            raise Invalid(f'Cannot fail over instance "{one.name}": {reason}')
        if pending_handover(tx, one.id) and not handover.accepts_loss:
            raise Invalid(f'Instance "{one.name}" is already failing over')
        copy = handover.copy if one.id == id else matching_copy(tx, one, handover.target, handover.copy)
        tx.put(HANDOVERS, one.id, msgspec.structs.replace(handover, copy=copy))


def matching_copy(view: View, instance: Expanded, member: int, choice: str) -> str:
    """Return the `copy` of an instance that is from the same moment as `choice`, which any of its group has there.

    Raises:
        NodeError: The member has no such copy.
    """
    chosen = view.get(DIVERGED, choice, str(member)) if choice else None
    if chosen is None or chosen.container == instance.id:
        return choice
    if not replicated_volumes(view, instance):
        return OLD_REPLICA
    for key, left in view.all(DIVERGED, str(member)):
        if (left.container, left.until) == (instance.id, chosen.until) and not left.is_discarded:
            return key
    raise NodeError(f'it lacks the data of "{instance.name}", which fails over with it')


def abort_handover(tx: Tx, handover: Handover, error: str) -> None:
    """Abort a handover if it is still pending. The member of its instances may then start them again."""
    for id in handed_over_with(tx.peek, handover):
        if (pending := pending_handover(tx, id)) and pending.token == handover.token:
            tx.put(HANDOVERS, id, msgspec.structs.replace(pending, error=error))


class Release(msgspec.Struct, frozen=True):
    """A member's confirmation that it has killed an instance for the handover `token`.

    Attributes:
        replica_taken_at: That of the replica which has all of the instance's data, or 0 if there is none.
    """

    token: str
    replica_taken_at: float = 0.0


def _takeover_reason(view: View, id: str, member: int, release: Release | None) -> str:
    """Return why a member may take over an instance, which certainly no longer runs, or raise NodeError."""
    handover = pending_handover(view, id)
    if handover and handover.target == member and not handover_obstacle(view, id, handover.source):
        is_released = release is not None and release.token == handover.token and not handover.copy
        if (is_released and expand(view, id).record.phase == "created") or (
            handover.accepts_loss and is_fenced(view, id)
        ):
            return handover.reason
    if is_assigned(view, id, member):
        return "its member had lost its lease"
    raise NodeError("The instance no longer needs a failover, or is being moved")


@dataclass(frozen=True)
class _Takeover:
    """What the failover of one instance is based on, from before any record of its group has changed.

    Attributes:
        choice: The `copy` of its handover, or "".
        replica: The data that it starts from.
        volumes: The result of `volumes_of`, with incomplete snapshots.
        left: Those of them that stay on the old member.
        is_complete: The replica has all of its data.
    """

    instance: Expanded
    reason: str
    choice: str
    replica: Replica
    volumes: list[list[VolumeRef]]
    left: list[VolumeRef]
    is_complete: bool


def _plan_takeover(tx: Tx, id: str, member: int, release: Release | None) -> _Takeover:
    reason = _takeover_reason(tx, id, member, release)
    instance = expand(tx, id)
    choice = requested_copy(tx, id, member)
    replica = data_to_start(tx, id, member, choice)
    if name := missing_volume(tx, instance, replica):
        raise NodeError(f'The replica lacks the volume "{name}"')
    volumes = list(volumes_of(tx, instance, incomplete=True))
    left = [volume for parts in replicated_volumes(tx, instance, incomplete=True) for volume in parts]
    is_final = 0 < _final_replica_time(tx, instance, release) <= replica.taken_at
    is_complete = all(is_final and copy_of(replica, one) for parts in replicated_volumes(tx, instance) for one in parts)
    if release and not is_complete and (handover := pending_handover(tx, id)) and not handover.accepts_loss:
        raise NodeError("A snapshot was created after its last replication. Try again")
    return _Takeover(instance, reason, choice, replica, volumes, left, is_complete)


def take_over(
    tx: Tx, id: str, host: instance_db.Host, release: Release | None = None, report: Report | None = None
) -> None:
    """Make an instance's group and its custom volumes belong to the member at `host`, which must then call `finish`.

    The records are rolled back to what the member's replicas have, as far as they describe files.

    Args:
        release: The old member's confirmation. Without one, its lease must have expired.
        report: The old member's last one, which tells until when the replica was current.

    Raises:
        NodeError: The instance's member is back, or an instance cannot be taken over.
    """
    plans = [_plan_takeover(tx, one.id, host.member, release) for one in groups.of(tx, expand(tx, id))]
    is_complete = all(plan.is_complete for plan in plans)
    current_at = (report or Report()).current_at(merge([plan.replica for plan in plans if plan.left]))
    now = time.time()
    left = dict[str, Divergence]()
    for plan in plans:
        _record_failover(tx, plan, host.member, now, 0.0 if is_complete else current_at)
        if divergence := _leave_behind(tx, plan, host.member, is_complete=is_complete):
            left[str(uuid.uuid4())] = divergence
    for key, divergence in left.items():
        record = msgspec.structs.replace(divergence, group=tuple(left) if len(left) > 1 else ())
        tx.put(DIVERGENCES, key, record, str(plans[0].instance.record.member))
    for plan in plans:
        _change_owner(tx, plan, host)
        _add_events(tx, plan.instance, host.member, plan.reason, current_at)


def _change_owner(tx: Tx, plan: _Takeover, host: instance_db.Host) -> None:
    id = plan.instance.id
    name = plan.instance.name
    is_fenced_member = is_fenced(tx, id)
    instance_db.transition(tx, id, STOPPED, stateful=False)
    move_db.begin(tx, id, name, FAILING_OVER, is_abandoned=is_fenced_member)
    move_db.complete(tx, id, name, FAILING_OVER, host)
    move_db.begin(tx, id, name, FAILING_OVER)
    for *snapshots, volume in plan.volumes:
        if volume.kind is Kind.CUSTOM and volumes_db.locate(tx, volume.id)[1].member != host.member:
            volumes_db.change_member(tx, tx.get_by_name(POOLS, volume.pool)[0], volume.id, host.member)
        if volume in plan.left:
            _roll_back_to_replica(tx, plan.replica, volume, snapshots)


def _final_replica_time(view: View, instance: Expanded, release: Release | None) -> float:
    """Return the `taken_at` from which a replica has all of an instance's data, or 0 if its member has not said."""
    if release:
        return release.replica_taken_at
    lease = view.get(LEASES, str(instance.record.member))
    return lease.final_replicas.get(instance.id, 0.0) if lease else 0.0


def requested_copy(view: View, id: str, member: int) -> str:
    """Return the `copy` of the handover by which a member is to take over an instance, or ""."""
    handover = pending_handover(view, id)
    return handover.copy if handover and handover.target == member else ""


def chosen_copy(view: View, id: str, member: int) -> str:
    """Return the `copy` from which a member has yet to create the volumes of an instance that it has taken over."""
    past = view.get(FAILOVERS, id)
    return past.copy if past and is_failing_over(view, id, member) else ""


def data_to_start(view: View, id: str, member: int, choice: str) -> Replica:
    """Describe the data from which a member would start an instance, given the `copy` of its handover or "".

    The copies of diverged data have no names.

    Raises:
        NodeError: The chosen data is gone, or the replica is outdated and was not chosen.
    """
    if choice in ("", OLD_REPLICA):
        replica = dict(replicas_of(view, id)).get(member, Replica())
        if replica.is_outdated and not choice:
            raise NodeError("The replica is from before the last failover")
        return replica
    left = view.get(DIVERGED, choice, str(member))
    if left is None or left.is_discarded:
        raise NodeError("The chosen diverged data has been opened or discarded")
    return Replica(tuple(Copy(volume, "", left.states.get(volume.id, {})) for volume in left.volumes), left.until)


def _leave_behind(tx: Tx, plan: _Takeover, target: int, *, is_complete: bool) -> Divergence | None:
    """Keep the older copies that a takeover passes over, and return the record for the old member's data, if any.

    Call it after `_record_failover`, and before anything is rolled back.
    """
    instance = plan.instance
    choice = plan.choice
    replica = plan.replica
    left = plan.left
    id = instance.id
    source = instance.record.member
    past = tx.get(FAILOVERS, id)
    assert past is not None
    tx.put(FAILOVERS, id, msgspec.structs.replace(past, copy=choice))
    chosen = tx.get(DIVERGED, choice, str(target)) if choice else None
    common = chosen.common if chosen else _without_snapshots(replica)
    since = replica.taken_at if is_complete else past.lost_since
    if choice:
        _keep_replicas(tx, instance, common)
    if not is_complete:
        _keep_newer_data(tx, id, common.taken_at, choice)
    backups = {key: backup.name for key, backup in tx.all(BACKUPS, id)}
    if not (left or backups):
        return None
    lease = tx.get(LEASES, str(source))
    complete = [] if instance.record.operation == FAILING_OVER else left
    return msgspec.structs.replace(
        _new_divergence(tx, id, instance.qualified_name, left, past.at),
        backups=backups,
        copies={volume.id: copy.name for volume in left if (copy := copy_of(common if chosen else replica, volume))},
        states={volume.id: file_state(tx, instance, volume) for volume in complete if not volume.kind.is_snapshot},
        since=since,
        until=lease.expired_at if lease and lease.expired_at else past.at,
        common=common,
        transfer="replicated" if is_complete else "partial",
    )


def _keep_replicas(tx: Tx, instance: Expanded, common: Replica) -> None:
    """Turn the replicas that a forced failover passes over into diverged data, unless they equal `common`."""
    for member, replica in list(replicas_of(tx, instance.id)):
        if not replica.copies or _without_snapshots(replica).copies == common.copies:
            continue
        volumes = [copy.volume for copy in replica.copies]
        name = next((volume.name for volume in volumes if volume.kind is Kind.CONTAINER), instance.qualified_name)
        divergence = msgspec.structs.replace(
            _new_divergence(tx, instance.id, name, volumes, replica.taken_at),
            copies={copy.volume.id: copy.name for copy in replica.copies},
            states={copy.volume.id: copy.state for copy in replica.copies if not copy.volume.kind.is_snapshot},
            since=common.taken_at if common.taken_at < replica.taken_at else 0.0,
            until=replica.taken_at,
            is_replica=True,
        )
        tx.put(DIVERGENCES, str(uuid.uuid4()), divergence, str(member))
        tx.delete(REPLICAS, str(member), instance.id)


def _keep_newer_data(tx: Tx, id: str, common_at: float, choice: str) -> None:
    """Keep what earlier failovers have left, if an instance goes back to the older state of the Unix time `common_at`.

    Such data may equal the replica of its own failover, or have been fetched. The instance now lacks it all the same.
    """
    for table, member, key, left in _divergences_of(tx.peek, id):
        is_fetched_later = left.transfer == "fetched" and left.common.taken_at == common_at
        if key != choice and (left.common.taken_at > common_at or is_fetched_later):
            newer = msgspec.structs.replace(left, copies={}, since=min(left.since, common_at), transfer="partial")
            tx.put(table, key, newer, member)


def _divergences_of(view: View, id: str) -> Iterator[tuple[Table[Divergence], str, str, Divergence]]:
    """Yield (table, member ID, key, record) for the data that an instance's failovers have left."""
    for table in (DIVERGENCES, DIVERGED):
        for member in view.state.groups(table.name):
            yield from ((table, member, key, left) for key, left in view.all(table, member) if left.container == id)


def _new_divergence(tx: Tx, id: str, name: str, volumes: Collection[VolumeRef], at: float) -> Divergence:
    """Return a record for an instance's volumes that is named after the Unix time `at`, or the next free second."""
    view = tx.preview()
    members = view.raw_records(MEMBERS.name, "")
    records = (one for table in (DIVERGENCES, DIVERGED) for member in members for _key, one in view.all(table, member))
    taken = {one.suffix for one in records if one.name == name}
    while diverged_suffix(at) in taken:
        at += 1
    project = project_id(view, split_qualified(name)[0]) or ""
    custom = {}
    for volume in (volume for volume in volumes if volume.kind is Kind.CUSTOM):
        with suppress(NotFound):  # An old replica can have a volume that was deleted since.
            custom[volume.id] = volumes_db.locate(view, volume.id)[1]
    return Divergence(id, name, diverged_suffix(at), tuple(volumes), project=project, custom=custom)


def _without_snapshots(replica: Replica) -> Replica:
    return Replica(tuple(copy for copy in replica.copies if not copy.volume.kind.is_snapshot), replica.taken_at)


def _record_failover(tx: Tx, plan: _Takeover, target: int, at: float, lost_since: float) -> None:
    instance = plan.instance
    previous = tx.get(FAILOVERS, instance.id)
    tried = unstarted_on(tx, instance)
    record = PastFailover(
        count=previous.count + 1 if previous else 1,
        at=at,
        source=instance.record.member,
        reason=plan.reason,
        lost_since=lost_since,
        last_used_at=instance.status.last_used_at,
        tried=tuple(sorted({*tried, target})),
    )
    if previous and tried and not lost_since:  # This continues the previous failover, whose loss must stay visible.
        record = msgspec.structs.replace(previous, count=record.count, at=record.at, tried=record.tried)
    tx.put(FAILOVERS, instance.id, record)
    if tx.get(HANDOVERS, instance.id):
        tx.delete(HANDOVERS, instance.id)


def _roll_back_to_replica(tx: Tx, replica: Replica, volume: VolumeRef, snapshots: list[VolumeRef]) -> None:
    copy = copy_of(replica, volume)
    assert copy is not None
    _set_file_state(tx, volume, copy.state)
    for snapshot in snapshots:
        is_copied = copy_of(replica, snapshot) is not None
        if volume.kind is Kind.CONTAINER:
            # The old member may be about to delete the record, which would leave the promoted copy as an orphan.
            if not is_copied or snapshot_db.get(tx, volume.id, snapshot.id).phase == "deleting":
                snapshot_db.delete_record(tx, volume.id, snapshot.id)
        elif not is_copied:
            tx.delete(VOLUME_SNAPSHOTS, snapshot.id, volume.id)


def _set_file_state(tx: Tx, volume: VolumeRef, state: Mapping[str, str]) -> None:
    if volume.kind is Kind.CONTAINER:
        instance = expand(tx, volume.id)
        config, volatile = split(_replace_keys(instance.local, (*_FILE_KEYS, *_image_keys(instance.local)), state))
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


def failing_over_with(view: View, id: str, member: int) -> list[Expanded]:
    """Return the instances of a group for which `is_failing_over` holds, given the ID of one."""
    group = groups.of(view, expand(view, id)) if is_failing_over(view, id, member) else []
    return [one for one in group if is_failing_over(view, one.id, member)]


def finish(tx: Tx, ids: Collection[str], member: int, fetched: Collection[Divergence] = ()) -> None:
    """Record that a member has the volumes of a group that it has taken over, and no longer needs the replicas.

    Args:
        fetched: The former member's volumes, if their files have replaced those of the replicas.

    Raises:
        NodeError: The group has failed over again.
    """
    if not all(is_failing_over(tx, id, member) for id in ids):
        raise NodeError("The instance has failed over to another member")
    has_all_snapshots = all(volume.id in left.copies for left in fetched for volume in left.volumes)
    for id in ids:
        _discard_started(tx, id, member)
        move_db.roll_back(tx, id, member)
        _retire_replicas(tx, id, member)
        if fetched and has_all_snapshots and (past := tx.get(FAILOVERS, id)):
            tx.put(FAILOVERS, id, msgspec.structs.replace(past, lost_since=0.0))
            for key, left in list(tx.peek.all(DIVERGENCES, str(past.source))):
                if left.container == id and left in fetched:
                    tx.put(DIVERGENCES, key, msgspec.structs.replace(left, transfer="fetched"), str(past.source))
    for left in fetched:
        for volume in (volume for volume in left.volumes if volume.id in left.states):
            _set_file_state(tx, volume, left.states[volume.id])


def _retire_replicas(tx: Tx, id: str, member: int) -> None:
    for other, replica in [*replicas_of(tx, id), *cached_replicas(tx, id)]:
        if other != member and replica.copies:
            tx.put(REPLICAS, str(other), msgspec.structs.replace(replica, is_outdated=True), id)
    if own := tx.get(REPLICAS, str(member), id):
        tx.put(REPLICAS, str(member), msgspec.structs.replace(own, state="discarded"), id)


def _discard_started(tx: Tx, id: str, member: int) -> None:
    """Discard the diverged data that has become an instance's, unless it has further volumes or snapshots."""
    key = chosen_copy(tx, id, member)
    if key and (left := tx.get(DIVERGED, key, str(member))):
        used = {volume.id for group in replicated_volumes(tx, expand(tx, id), incomplete=True) for volume in group}
        if all(volume.id in used for volume in left.volumes):
            tx.put(DIVERGED, key, msgspec.structs.replace(left, is_discarded=True), str(member))


def keep_stopped(tx: Tx, id: str) -> None:
    """Keep a stopped instance from starting by itself, because another copy of it may be running."""
    instance = expand(tx, id).record
    tx.is_mandatory = True
    tx.put(INSTANCES, id, msgspec.structs.replace(instance, config=instance.config | {"boot.autostart": "false"}))
    instance_db.transition(tx, id, STOPPED, last_state__power="STOPPED")
    if tx.get(HANDOVERS, id):
        tx.delete(HANDOVERS, id)
