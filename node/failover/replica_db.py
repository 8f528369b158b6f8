"""Queries and transaction functions for replicas.

A parameter `id` is the ID of a volume. A root volume has the same ID as its instance.
"""

import uuid
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage import registry
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.failover.inventory import copies_of, divergences
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.placement import placement
from lxdnode.node.members.db import members, name_of
from lxdnode.node.members.members import Members
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import (
    DIVERGENCES,
    REPLICAS,
    Copy,
    Replica,
    VolumeRef,
    replicas_of,
    set_replica,
    takeover_of,
)
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Expanded, expand
from lxdnode.node.records.members import Member
from lxdnode.node.records.storage import VOLUME_SNAPSHOTS
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.retirement import original_of, volume_ref
from lxdnode.node.store.tables import Tx, View

_FILE_KEYS = ("volatile.last_state.idmap", "volatile.apply_template")
"""The keys that describe the files of a root volume. They are rolled back together with the files."""


# Volumes


def volume_ids(view: View, instances: Iterable[Expanded]) -> list[str]:
    """Return the IDs of the root volumes and the attached custom volumes of some instances, each once."""
    return list(dict.fromkeys(id for instance in instances for id in (instance.id, *disks.volume_ids(view, instance))))


def replicated_ids(view: View, instances: Iterable[Expanded]) -> list[str]:
    """Return the IDs from `volume_ids` that need a replica, because their volumes are not on shared storage."""
    return [id for id in volume_ids(view, instances) if failover_policy.is_replicated(view, volume_ref(view, id).pool)]


def parts_of(view: View, id: str, *, incomplete: bool = False) -> list[VolumeRef]:
    """Return the snapshots of a volume, oldest first, followed by the volume itself.

    Args:
        incomplete: Include the snapshots that are being created or deleted.
    """
    volume = volume_ref(view, id)
    if volume.kind is Kind.CONTAINER:
        snapshots = [
            (
                record.created_at,
                record.phase,
                VolumeRef(key, volume.pool, Kind.SNAPSHOT, f"{volume.name}/{record.name}"),
            )
            for key, record in view.all(SNAPSHOTS, id)
        ]
    else:
        snapshots = [
            (record.created_at, record.phase, VolumeRef(key, volume.pool, Kind.CUSTOM_SNAPSHOT, key))
            for key, record in view.all(VOLUME_SNAPSHOTS, id)
        ]
    snapshots.sort(key=lambda row: row[0])
    return [*(snapshot for _created_at, phase, snapshot in snapshots if incomplete or phase == "created"), volume]


def users_of(view: View, id: str) -> Sequence[Expanded]:
    """Return the instances that use a volume: the owner of a root volume, or those that attach a custom volume.

    One-off containers from `compose run` are left out.
    """
    if view.get(INSTANCES, id):
        return [expand(view, id)]
    with suppress(NotFound):
        return [user for user in disks.users(view, id) if not stacks.is_one_off(user.record)]
    return []


def replicated_together(view: View, instance: Expanded) -> list[Expanded]:
    """Return the protected instances that are replicated together with an instance, including that instance.

    The replication job of the first instance in the result replicates all of them.
    """
    group = groups.of(view, instance)
    return [other for other in group if other is instance or failover_policy.is_eligible(view, other.id)]


def file_keys(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the configuration keys of an instance that belong to its files, and so must match its replica.

    For example, an application that fails over to older files needs the entry point of those files.
    """
    image_keys = (key for key in config if key.startswith(("image.", "volatile.base_image")))
    return (*_FILE_KEYS, *(image_keys if is_application(config) else ()))


def file_state(view: View, volume: VolumeRef, get_instance: Callable[[str], Expanded]) -> dict[str, str]:
    """Return the configuration keys that belong to a volume's files, and so are stored with its replica.

    The result is empty for a snapshot.
    """
    if volume.kind.is_snapshot:
        return {}
    if volume.kind is Kind.CUSTOM:
        config = volumes_db.locate(view, volume.id)[1].config
        return {key: config[key] for key in IDMAP_KEYS if key in config}
    config = get_instance(volume.id).local
    return {key: config[key] for key in file_keys(config) if key in config}


# The replicas of a group


def missing_volume(view: View, ids: Iterable[str], replicas: Mapping[str, Replica]) -> str:
    """Return the name of a volume in `ids` that has no replica among the given ones, or "" if none is missing."""
    volumes = (volume_ref(view, id) for id in ids)
    return next((volume.name for volume in volumes if not replicas.get(volume.id, Replica()).copy_of(volume)), "")


@dataclass(frozen=True)
class GroupReplica:
    """The complete replicas that one member has of the volumes of instances that fail over together.

    Attributes:
        replicas: Their records, by volume ID.
        missing: The name of a volume that has none, or "".
    """

    member: int
    replicas: Mapping[str, Replica]
    missing: str

    @property
    def taken_at(self) -> float:
        """The time at which the oldest of the replicas was taken."""
        return min(replica.taken_at for replica in self.replicas.values())

    @property
    def is_outdated(self) -> bool:
        """Whether any of the replicas is outdated, such as one from before the last failover.

        An outdated replica is never used for an automatic failover.
        """
        return any(replica.is_outdated for replica in self.replicas.values())

    @property
    def is_usable(self) -> bool:
        """Whether the group can fail over to these replicas automatically, provided that their member is available."""
        return not self.is_outdated and not self.missing

    @property
    def obstacle(self) -> str:
        """Why one of the replicas could not be started, or ""."""
        return next((replica.obstacle for replica in self.replicas.values() if replica.obstacle), "")


def group_replicas(view: View, group: Sequence[Expanded]) -> list[GroupReplica]:
    """Return the replicas that other members have of a group of instances, newest first."""

    def find() -> list[GroupReplica]:
        ids = replicated_ids(view, group)
        by_member: dict[int, dict[str, Replica]] = {}
        for id in ids:
            for copy in copies_of(view, id):
                if copy.replica and copy.replica.serves_failover and copy.member != group[0].record.member:
                    by_member.setdefault(copy.member, {})[id] = copy.replica
        found = (GroupReplica(member, own, missing_volume(view, ids, own)) for member, own in by_member.items())
        return sorted(found, key=lambda replica: replica.taken_at, reverse=True)

    return list(groups.once(view, group, group_replicas, find))


def standby_of(view: View, id: str) -> int | None:
    """Return the ID of the member to which a volume is replicated, or None."""
    return next((member for member, replica in replicas_of(view, id).items() if replica.state == "current"), None)


def leading_volume(view: View, ids: Sequence[str]) -> str:
    """Return the volume whose standby is used for all of the volumes `ids`, which are replicated together.

    This is the volume that the most instances use. An instance that joins the group then follows the existing standby,
    and the other instances keep their replicas.
    """
    return max(ids, key=lambda id: (standby_of(view, id) is not None, len(users_of(view, id))))


def standby_obstacles(view: View, instance: Expanded, states: Members) -> dict[int, str]:
    """Return, by member ID, why each other member could not start an instance's group from a replica, or ""."""
    group = groups.of(view, instance)

    def obstacle(member: Member, candidate: Expanded) -> str:
        if pool := failover_policy.failed_pool(candidate, states, member.number):
            return f'has a failed storage pool "{pool}"'
        workload = failover_policy.workload(candidate)
        return placement.unsuitable(view, member, workload) or _name_conflict(view, candidate, member.number)

    def first_obstacle(member: Member) -> str:
        return next(filter(None, (obstacle(member, candidate) for candidate in group)), "")

    others = [member for member in members(view) if member.number != instance.record.member]

    def find() -> dict[int, str]:
        return {member.number: first_obstacle(member) for member in others}

    failed = tuple(frozenset(states.failed_pools(member.number)) for member in others)
    return dict(groups.once(view, group, (standby_obstacles, failed), find))


def _name_conflict(view: View, instance: Expanded, member: int) -> str:
    """Describe the other data that a member has under the name of one of an instance's volumes, or return ""."""
    for disk in disks.of_instance(view, instance):
        if failover_policy.is_replicated(view, disk.pool) and member in disk.namesakes:
            return f'has its own volume "{disk.name}" in pool "{disk.pool}" (rename or delete it)'

    def index() -> set[str]:  # A dead member may have left hundreds of records, and each instance asks.
        records = (left for _key, left in view.all(DIVERGENCES, str(member)))
        return {word for left in records for word in (left.name, left.container, *left.volume_ids)}

    left = view.cached((_name_conflict, member), index)
    is_left = bool(left) and not left.isdisjoint([instance.qualified_name, *volume_ids(view, [instance])])
    return "has not cleaned up the instance's data from before the last failover yet" if is_left else ""


# Replication


@dataclass(frozen=True)
class Transfer:
    """One replication from the member `owner` to the member `standby`.

    Attributes:
        instances: IDs of the instances whose volumes it sends.
        move: The operation of the move that it is a pass of, or "". No other replication is accepted during a move.
    """

    owner: int
    standby: int
    instances: tuple[str, ...]
    move: str = ""

    def is_allowed(self, view: View, ids: Iterable[str]) -> bool:
        """Return whether a replication may go on, because its sender still has the instances and the volumes `ids`.

        The instances must also be in the move that this transfer belongs to, or in no move if it belongs to none.
        """
        for id in (*self.instances, *ids):
            original = original_of(view, id)
            if original is None or original.member != self.owner:
                return False
        records = filter(None, (view.get(INSTANCES, id) for id in self.instances))
        return all(self.move == (record.operation if record.phase == "moving" else "") for record in records)

    def check(self, view: View, ids: Iterable[str]) -> None:
        """Raise NodeError if this replication may not go on (see `is_allowed`)."""
        if not self.is_allowed(view, ids):
            raise NodeError("The move has been aborted" if self.move else "The instance has been moved or deleted")


def assign_standby(tx: Tx, transfer: Transfer, ids: Collection[str]) -> None:
    """Record the receiver of a replication as the standby of some volumes. Raises NodeError."""
    transfer.check(tx, ids)
    for id in ids:
        replicas = replicas_of(tx, id)
        own = replicas.pop(transfer.standby, None)
        if own is None or own.is_being_deleted:
            own = Replica()
        # Such a replica is from any earlier moment, and no match for those of the other volumes.
        is_outdated = own.is_outdated or not own.serves_failover
        set_replica(tx, id, transfer.standby, own, state="current", is_outdated=is_outdated)
        for member, replica in replicas.items():
            if replica.serves_failover:
                set_replica(tx, id, member, replica, state="superseded" if replica.copies else "spare")


def current_replicas(view: View, transfer: Transfer, ids: Collection[str]) -> dict[str, Replica]:
    """Return the replicas that a transfer is to update, by volume ID.

    Raises:
        NodeError: A volume has another owner or another standby by now.
    """
    transfer.check(view, ids)
    replicas = {}
    for id in ids:
        replica = view.get(REPLICAS, str(transfer.standby), id)
        if replica is None or replica.state != "current":
            raise NodeError(f"{name_of(view, transfer.standby)} is no longer the instance's standby")
        replicas[id] = replica
    return replicas


def put_replicas(tx: Tx, transfer: Transfer, replicas: Mapping[str, Replica]) -> None:
    """Record the replicas that a standby now has, by volume ID. A complete replica replaces those on other members.

    Raises:
        NodeError: A volume has another owner or another standby by now.
    """
    previous = current_replicas(tx, transfer, replicas)
    tx.is_routine = all(replica.copies for replica in (*previous.values(), *replicas.values()))
    for id, replica in replicas.items():
        set_replica(tx, id, transfer.standby, replica)
        if replica.copies and not replica.is_outdated:
            _replace_others(tx, id, transfer.standby)


def _replace_others(tx: Tx, id: str, standby: int) -> None:
    for member, replica in replicas_of(tx, id).items():
        if member == standby or not replica.serves_failover:
            continue
        if replica.is_outdated and _is_configured_standby(tx.peek, id, member):
            continue  # That member is about to catch up from it.
        is_awaited = member in evacuated_from(tx.peek, id) and _can_be_cached(tx.peek, replica)
        set_replica(tx, id, member, replica, state="cached" if is_awaited else "spare")


def evacuated_from(view: View, id: str) -> set[int]:
    """Return the IDs of the evacuated members to which the instances that use a volume will return."""
    return {user.status.evacuated_from for user in users_of(view, id)}


def _is_configured_standby(view: View, id: str, member: int) -> bool:
    users = users_of(view, id)
    return bool(users) and failover_policy.configured_standby(groups.of(view, users[0])) == name_of(view, member)


def has_protected_user(view: View, id: str) -> bool:
    """Return whether a volume belongs to an instance that asks for failover, and that could start elsewhere."""
    return any(failover_policy.is_eligible(view, user.id) for user in users_of(view, id))


def is_wanted_as_standby(view: View, id: str, member: int) -> bool:
    """Return whether the old member of a failover should become a volume's standby.

    It should if it is the configured standby, or if the volume has no standby yet.
    """
    original = original_of(view, id)
    if original is None or not has_protected_user(view, id):
        return False
    others = (replica for number, replica in replicas_of(view, id).items() if number != original.member)
    has_standby = any(replica.serves_failover and replica.copies and not replica.is_outdated for replica in others)
    return not has_standby or _is_configured_standby(view, id, member)


def common_bases(view: View, id: str) -> dict[int, list[Copy]]:
    """Return, by member ID, the copies of a volume that other members have kept from before its failover.

    If such a member becomes the standby, it needs only the changes since those copies.
    """
    replicas = replicas_of(view, id).items()
    bases = [(member, replica) for member, replica in replicas if replica.serves_failover and replica.is_outdated]
    for table, member, _key, left in divergences(view):
        if table is DIVERGENCES and id in left.common:
            bases.append((member, left.common[id]))
    copies: dict[int, list[Copy]] = {}
    for member, base in bases:
        if base.copies and is_wanted_as_standby(view, id, member):
            copies.setdefault(member, []).extend(base.copies)
    return copies


def common_copies(view: View, id: str) -> list[Copy]:
    """Return the copies of a volume that other members have kept from before its failover (see `common_bases`).

    The volume's member keeps them too, as the base for its next incremental transfer.
    """
    return [copy for copies in common_bases(view, id).values() for copy in copies]


def exchange_roles(tx: Tx, id: str, source: int, target: int) -> bool:
    """Record that a volume has moved to its standby, whose replica thereby becomes the original.

    Returns whether the old member keeps its data as a replica.
    """
    replicas = replicas_of(tx, id)
    replica = replicas.pop(target, None)
    if replica is None or replica.state != "current":
        raise NodeError("The replica on the target member has changed. Retry the move")
    tx.delete(REPLICAS, str(target), id)
    for member, other in replicas.items():
        if not other.is_being_deleted:
            set_replica(tx, id, member, other, state="spare")
    # The source captures the snapshots again, and ZFS may still have their earlier copies.
    snapshots = (Copy(copy.volume, uuid.uuid4().hex) for copy in replica.copies[:-1])
    left = Replica((*snapshots, replica.copies[-1]), replica.taken_at)
    if has_protected_user(tx.peek, id):
        set_replica(tx, id, source, left)
    elif _can_be_cached(tx.peek, replica):
        set_replica(tx, id, source, left, state="cached")
    else:
        return False
    return True


def _can_be_cached(view: View, replica: Replica) -> bool:
    pools = (copy.volume.pool for copy in replica.copies[-1:])
    return any(failover_policy.pool_driver(view, pool) in registry.CACHING_MOVES for pool in pools)


def is_obsolete(view: View, id: str, member: int) -> bool:
    """Return whether a member has a replica of a volume that nothing needs any longer.

    The answer depends on the present configuration, which an edit can change. It is therefore not enough to justify
    deleting the replica: see `Standby.dispose`.
    """
    replica = view.get(REPLICAS, str(member), id)
    if replica is None or takeover_of(view, id):
        return False
    original = original_of(view, id)
    if original is None or original.member == member:
        return True
    if not replica.serves_failover:
        return replica.state != "cached"
    users = [user.record for user in users_of(view, id)]
    if any(user.phase == "moving" for user in users):
        return False
    is_requested = any(failover_policy.is_requested(view, user) for user in users)
    return not (is_requested and failover_policy.is_replicated(view, original.volume.pool))
