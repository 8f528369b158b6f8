"""Transaction functions for moving an instance to another member or storage pool.

The `moving` phase acts as a fence. The target's commit and the source's rollback write the same record, so only one of
them can succeed.
"""

import time
from collections.abc import Collection

import msgspec

from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage.keys import known_volume_keys
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import name_reservations, snapshot_db
from lxdnode.node.instances.config import cloud_init, validation, volatile
from lxdnode.node.members import db as member_db
from lxdnode.node.moves import volumes
from lxdnode.node.records import phases, stacks
from lxdnode.node.records.failover import (
    FAILING_OVER,
    LEASES,
    MOVE_COPIES,
    MoveCopy,
    remove_from_takeovers,
    takeover_of,
)
from lxdnode.node.records.instances import INSTANCES, KIND, STATUS, STOPPED, Instance, Status, check_created, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.storage import POOLS
from lxdnode.node.storage import backup_db, disks, volumes_db
from lxdnode.node.store.tables import Tx

RUNNING_ERROR = "Instance is running. Stop it first"
"""Error for an attempt to move a running instance: LXD's message, followed by the remedy."""
_STATEFUL_RENAME_ERROR = 'Copying stateful instances requires that source "{}" and target "{}" name be identical'
_IDMAP_MISMATCH = (
    "Cannot live-migrate container {}: its ID map on the source member ({}) differs from the one on the "
    "target ({}). Stop it first, or give both members the same /etc/subuid and /etc/subgid"
)


class MoveAborted(NodeError):
    """A move has been rolled back, possibly by another member."""

    def __init__(self, name: str) -> None:
        super().__init__(f"The move of instance '{name}' was aborted")


class VolumesChanged(NodeError):
    """An instance's volumes have changed during its move, so they are no longer those that the move has locked."""

    def __init__(self, name: str) -> None:
        super().__init__(f'The volumes of instance "{name}" have changed during its move. Retry the move')


def begin(
    tx: Tx,
    id: str,
    name: str,
    operation: str,
    *,
    live: bool = False,
    restarts: bool = False,
    is_abandoned: bool = False,
) -> None:
    """Put an instance into the `moving` phase for an operation, and reserve `name` if it is a new name.

    Args:
        live: The instance may be running, in which case the move cannot change its name.
        restarts: The instance may be running, and is stopped before the commit.
        is_abandoned: The instance's member is offline, so the instance is not treated as running.
    """
    instance = _get(tx, id)
    if instance.is_temporary:
        raise Invalid(
            f'Cannot move "{instance.name}": it is a temporary copy for a restore test, and is deleted after the test'
        )
    if stacks.is_one_off(instance):
        raise Invalid(
            f'Cannot move "{instance.name}": it is a one-off container from "compose run". Such containers are '
            "stopped when their stack moves"
        )
    # The member that was moving it may be offline too. Anything that member writes later is rejected.
    if not (is_abandoned and instance.phase == "moving"):
        check_created(instance)
    lease = tx.get(LEASES, str(instance.member)) if is_abandoned else None
    if lease and id in lease.containers and lease.state != "expired":
        raise NodeError(
            f'Cannot move instance "{instance.name}": it may still be running on its offline member. '
            "Wait for its failover"
        )
    if is_abandoned:
        phases.act_as(tx, id, phases.Role.RESCUER)
    if instance_db.is_running(tx, id) and not (live or restarts or is_abandoned):
        raise NodeError(RUNNING_ERROR)
    if live and name != instance.name:
        raise NodeError(_STATEFUL_RENAME_ERROR.format(instance.name, name))
    if name != instance.name:
        validation.check_name(name)
        name_reservations.reserve(tx, id, qualify(instance.project, name))
    tx.put(INSTANCES, id, msgspec.structs.replace(instance, phase="moving", operation=operation))


def roll_back(tx: Tx, id: str, member: int) -> bool:
    """Roll a move back to the source member. Return False if the target committed first or the instance is gone."""
    instance = tx.get(INSTANCES, id)
    if instance is None or instance.member != member:
        return False
    if instance.phase == "moving":
        name_reservations.release(tx, id)
        if instance.operation != FAILING_OVER and takeover_of(tx.preview(), id):  # Its member has yet to finish that.
            instance = msgspec.structs.replace(instance, operation=FAILING_OVER)
        else:
            instance = msgspec.structs.replace(instance, phase="created", operation="")
    # Write even if it is not moving, to fence off a `begin` with unknown outcome that nobody would finalize.
    tx.put(INSTANCES, id, instance)
    return True


def complete(tx: Tx, id: str, name: str, operation: str, host: instance_db.Host, *, live: bool = False) -> None:
    """Commit a move by assigning the instance to the member at `host`, which has received its data.

    Backups are not moved, as in LXD, where a move is a copy.

    Raises:
        NodeError: The move was aborted, or it is live and the container would get a different ID map.
    """
    instance = expand(tx, id)
    record = instance.record
    _check_moving(record, operation)
    member_db.check_not_witness(tx, host.member)
    if operation != FAILING_OVER and takeover_of(tx.peek, id):
        # Otherwise the offline member would go on with its takeover when it returns, and evict the new owner.
        shared = (disk.volume for disk in disks.of_instance(tx.peek, instance) if disk.is_shared)
        remove_from_takeovers(tx, [id, *shared])
    kept = dict(instance.status.volatile)
    if record.type == CONTAINER:
        volatile.change_member(tx, id, record.member, host.member, host.range, instance.config, kept)
    before, after = (volatile.get("volatile.idmap.next", "[]") for volatile in (instance.status.volatile, kept))
    if live and before != after:
        raise NodeError(_IDMAP_MISMATCH.format(record.name, before, after))
    name_reservations.release(tx, id)
    moved = msgspec.structs.replace(record, name=name, member=host.member, phase="created", operation="")
    if name != record.name:
        tx.release_name(KIND, record.name, record.project)
        tx.register_name(KIND, name, id, f'Name "{name}" already in use', project=record.project)
        snapshot_db.rename_parent(tx, id, record, moved)
        kept |= cloud_init.new_id()
    backup_db.instances.delete_all_records(tx, id)
    tx.put(INSTANCES, id, moved)
    status = tx.get(STATUS, id) or Status()
    if host.member != record.member and status.last_used_at:
        source = member_db.name_of(tx.peek, record.member)
        status = msgspec.structs.replace(status, logs_left_on=source, logs_left_at=time.time())
    tx.put(STATUS, id, msgspec.structs.replace(status, volatile=kept, state=status.state if live else STOPPED))


def record_received(tx: Tx, id: str, operation: str, member: int, volumes: Collection[str], taken_at: float) -> None:
    """Record that the target of an instance's move has received copies of some volumes. Raises MoveAborted."""
    _check_moving(_get(tx, id), operation)
    for volume in volumes:
        tx.put(MOVE_COPIES, str(member), MoveCopy(taken_at), volume)


def record_left(tx: Tx, volumes: Collection[str], source: int, target: int) -> None:
    """Record that the files of some volumes on the source member of a move are now only leftover copies.

    Call this in the transaction that commits the move.
    """
    forget_copies(tx, volumes, target)
    for volume in volumes:
        tx.put(MOVE_COPIES, str(source), MoveCopy(time.time()), volume)


def forget_copies(tx: Tx, volumes: Collection[str], member: int) -> None:
    """Delete the records of the copies of some volumes that a move has brought to a member or left there, if any."""
    for volume in volumes:
        if tx.get(MOVE_COPIES, str(member), volume):
            tx.delete(MOVE_COPIES, str(member), volume)


def check_target(tx: Tx, id: str, target: int) -> None:
    """Raise NodeError if the target member of a move has been evacuated.

    An instance may still return to such a member after it has failed to start elsewhere.
    """
    if settings_of(tx, target).evacuated and expand(tx, id).status.stopped_for != target:
        raise NodeError(f"Target member {member_db.name_of(tx, target)} has been evacuated. Choose another target")


def carry_volumes(
    tx: Tx, id: str, target: int, received: volumes.Carried, group: Collection[str], namesakes: Collection[str]
) -> None:
    """Assign a moving instance's custom volumes to the member that has received them. `complete` must follow.

    Args:
        group: IDs of all instances of the move, which the transaction must complete.
        namesakes: IDs of the target's volumes that the move was planned to attach.

    Raises:
        NodeError: The instance needs other volumes by now, or they can no longer move.
    """
    instance = expand(tx, id)
    # Not read through the transaction, which would conflict with every change of any instance.
    if volumes.carried(tx.peek, instance, target, group=group, planned=namesakes) != received:
        raise VolumesChanged(instance.name)
    for *_snapshots, volume in received:
        volumes_db.change_member(tx, tx.get_by_name(POOLS, volume.pool)[0], volume.id, target)


def change_pool(tx: Tx, id: str, pool: str, operation: str, container_only: bool) -> None:
    """Commit a move between pools by assigning an instance and its snapshots to the new pool.

    With `container_only`, the snapshot records are deleted instead.

    Raises:
        NodeError: The move was aborted.
    """
    instance = expand(tx, id)
    record = instance.record
    _check_moving(record, operation)
    driver = tx.get_by_name(POOLS, pool)[1].driver
    moved = msgspec.structs.replace(
        record,
        pool=pool,
        devices=snapshot_db.with_root_pool(record.devices, instance.devices, pool),
        volume=known_volume_keys(driver, record.volume),
        phase="created",
        operation="",
    )
    instance_db.put(tx, id, record, moved)
    if container_only:
        snapshot_db.delete_all_records(tx, id)
    else:
        snapshot_db.change_pool(tx, id, pool)


def _check_moving(instance: Instance, operation: str) -> None:
    if instance.phase != "moving" or instance.operation != operation:
        raise MoveAborted(instance.name)


def _get(tx: Tx, id: str) -> Instance:
    instance = tx.get(INSTANCES, id)
    if instance is None:
        raise NotFound
    return instance
