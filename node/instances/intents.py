"""Intent records for operations on instance data.

An intent record is a local file written before the work begins. After a crash, the next daemon process completes or
rolls back the work that it describes. This module defines the formats. Recovery belongs to the module that does the
work. Instance names in these records are qualified names.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from lxdnode.node.errors import NodeError, NotFound, Unavailable, has_moved
from lxdnode.node.machinery.local_state import LocalState, N, StateKind, log_recovery_errors
from lxdnode.node.records.failover import VolumeRef
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.state import Node
from lxdnode.node.storage import disks
from lxdnode.node.storage.volume_snapshots import ShiftIntent
from lxdnode.node.storage.volumes import volumes_with_intents
from lxdnode.node.store.tables import Tx, View


class VolumeIntent(msgspec.Struct):
    """Crash recovery record for creating, resizing or renaming an instance's root volume.

    Attributes:
        work: `create`, `resize` or `rename`.
        new: New name, for a rename.
        snapshots: Snapshots that are created together with the volume.
    """

    work: str
    pool: str
    name: str
    new: str = ""
    snapshots: tuple[str, ...] = ()


class CheckpointIntent(msgspec.Struct):
    """Crash recovery record for a checkpoint of an instance that is being written.

    Attributes:
        ends: The checkpoint is completely on disk, and the instance stops next.
        folder: Temporary location of the checkpoint, if it is not in the instance's volume.
    """

    ends: bool = False
    folder: str = ""


class SnapshotIntent(msgspec.Struct):
    """Crash recovery record for renaming or restoring a snapshot, keyed by snapshot ID.

    Attributes:
        names: Old and new name, for a rename.
        stateful: The instance starts from the snapshot's checkpoint.
    """

    work: Literal["rename", "restore"]
    container: str
    names: tuple[str, str] = ("", "")
    stateful: bool = False


class RefreshIntent(msgspec.Struct):
    """Crash recovery record for replacing an instance's files, in a refresh from its source or in a rebuild.

    Attributes:
        stage: ID of the pending snapshot that receives the instance's new files.
        gained: Final names of the pending snapshots that the refresh adds, by ID.
        lost: IDs of the snapshots that the refresh deletes.
        disk_idmap: ID map by which the new files are shifted.
        is_complete: All data is on disk, so the refresh must be finished instead of rolled back.
        image_keys: For a rebuild, the `image.*` keys and `volatile.base_image` of the new image, if there is one.
        architecture: For a rebuild, the image's architecture, or "" to keep the instance's.
        trigger: The trigger of the templates that the next start applies, or "" for none.
    """

    stage: str
    gained: dict[str, str]
    lost: list[str]
    disk_idmap: str
    is_complete: bool = False
    image_keys: dict[str, str] | None = None
    architecture: str = ""
    trigger: str = "copy"


class UpdateIntent(msgspec.Struct, frozen=True, kw_only=True):
    """Crash recovery record for updating the image of an application container.

    Attributes:
        phase: With `new`, the snapshots are complete and the files may differ from them. With `old`, the files are
            still or again those of the old version.
        snapshot: Name of the snapshots of the instance and of `volumes`.
        fingerprint: The fingerprint of the new image. `digest` is that image's digest.
        runs: The instance was running, or was about to start.
        volumes: IDs of the custom volumes that a rollback restores.
        error: Why the update is being rolled back, or "".
    """

    phase: Literal["old", "new"]
    snapshot: str
    fingerprint: str
    digest: str
    runs: bool
    volumes: list[str]
    error: str = ""


class MoveIntent(msgspec.Struct):
    """Crash recovery record for an instance's move. The local data is deleted if the instance ends up elsewhere.

    Attributes:
        side: Role of this member. With "take", the other member is offline and this one decides the outcome alone. With
            "pool", the instance stays on this member and moves from `pool` to `target`, and the unused copy is deleted.
        operation: ID of the move operation that brought the data.
        volumes: The custom volumes that move along, and their snapshots.
        replicated: IDs of the volumes that move as replicas, which may include the root volume.
    """

    side: Literal["send", "receive", "take", "pool"]
    pool: str
    name: str
    snapshots: list[str]
    backups: list[str] = []
    target: str = ""
    operation: str = ""
    volumes: list[VolumeRef] = []
    replicated: list[str] = []


@dataclass(frozen=True, kw_only=True)
class IntentKind(StateKind[N]):
    """One kind of crash recovery record (intent record), and how recovery treats the records of that kind.

    Attributes:
        survives_takeover: The work concerns data on this host, so it is recovered even if another member has taken the
            instance over. Otherwise the record is dropped, because the instance's volumes have changed since.
        deletes_volume: Recovery deletes the volume if the database lacks the instance.
        owner: Returns the instance's ID from a record. None if the records are keyed by that ID.
    """

    survives_takeover: bool
    deletes_volume: bool
    owner: Callable[[N], str] | None = None


VOLUMES = IntentKind("containers", VolumeIntent, survives_takeover=False, deletes_volume=True)
SHIFTS = IntentKind("owners", ShiftIntent, survives_takeover=False, deletes_volume=False)
REFRESHES = IntentKind("refreshes", RefreshIntent, survives_takeover=False, deletes_volume=False)
SNAPSHOTS = IntentKind(
    "snapshots", SnapshotIntent, survives_takeover=False, deletes_volume=False, owner=lambda intent: intent.container
)
CHECKPOINTS = IntentKind("checkpoints", CheckpointIntent, survives_takeover=True, deletes_volume=False)
MOVES = IntentKind("moves", MoveIntent, survives_takeover=True, deletes_volume=True)
IMAGE_UPDATES = IntentKind("image-updates", UpdateIntent, survives_takeover=False, deletes_volume=False)
_KINDS: tuple[IntentKind[Any], ...] = (VOLUMES, SHIFTS, REFRESHES, SNAPSHOTS, CHECKPOINTS, MOVES, IMAGE_UPDATES)


def _owners(local_state: LocalState, kind: IntentKind[N]) -> dict[str, str]:
    """Return the instance ID for each intent record of a kind, by the record's name."""
    if kind.owner:
        return {name: kind.owner(intent) for name, intent in local_state.all(kind)}
    return {id: id for id in local_state.names(kind)}


def instances_with_intents(local_state: LocalState) -> set[str]:
    """Return the IDs of the instances for which a previous daemon process has left crash recovery records."""
    return {id for kind in _KINDS for id in _owners(local_state, kind).values()}


async def drop_taken_over_intents(local_state: LocalState, view: View, member: int) -> None:
    """Delete the crash recovery records that are obsolete because their instance has moved or failed over.

    This concerns instances that another member took over while this member was offline.
    """
    for kind in (kind for kind in _KINDS if not kind.survives_takeover):
        for name, id in _owners(local_state, kind).items():
            if (instance := view.get(INSTANCES, id)) is not None and instance.member != member:
                await local_state.delete(kind, name)


async def drop_orphaned_intents(local_state: LocalState, view: View) -> None:
    """Delete the crash recovery records that would remove the volumes of instances that the database does not know.

    Those volumes are then kept as orphaned volumes.
    """
    for kind in (kind for kind in _KINDS if kind.deletes_volume):
        for name, id in _owners(local_state, kind).items():
            if view.get(INSTANCES, id) is None:
                await local_state.delete(kind, name)


def check_name_unused(local_state: LocalState, id: str, pool: str, name: str) -> None:
    """Check that no unfinished work on another instance can still delete the volume with this name.

    The name may already be free in the database. The caller must write its own intent record before it next awaits.

    Raises:
        NodeError: Another instance's intent record uses the name.
    """
    for other in {*local_state.names(VOLUMES), *local_state.names(MOVES)}:
        work, move = local_state.get(VOLUMES, other), local_state.get(MOVES, other)
        used = [(work.pool, work.name), (work.pool, work.new)] if work else []
        used += [(move.pool, move.name), (move.target, move.name)] if move else []
        if other != id and (pool, name) in used:
            raise NodeError(f"Name '{name}' is in use by an unfinished operation on another instance. Try again later")


def check_no_pending_shift(local_state: LocalState, id: str) -> None:
    """Raise NodeError if a UID/GID shift of a container's files was interrupted.

    The caller must hold the instance's lock. Only the local intent record shows that file ownership differs from the
    database, so a copy or another member would not know.
    """
    if id in local_state.names(SHIFTS):
        raise NodeError(
            "A UID/GID shift of the container's files was interrupted. If this error persists after a minute, start "
            "the container to complete the shift, or restore a snapshot"
        )


def current(node: Node, id: str, tx: Tx | None = None) -> Instance:
    """Return an instance's database record, checking that the instance is still on this member.

    The instance's lock does not prevent a failover, which only a check within the transaction `tx` is sure to notice.

    Raises:
        NotFound: The instance has been deleted.
        Superseded: The instance is on another member now.
    """
    instance = (tx or node.store.view()).get(INSTANCES, id)
    if instance is None:
        raise NotFound
    if instance.member != node.member:
        raise has_moved("Instance", instance.name)
    return instance


def readable(node: Node, id: str) -> Instance:
    """Return an instance's database record after checking that its files can be copied.

    The caller must hold the instance's lock.

    Raises:
        NotFound: The instance has been deleted.
        NodeError: The instance is on another member now, or a UID/GID shift of its files was interrupted.
    """
    check_no_pending_shift(node.local_state, id)
    return current(node, id)


def instances_awaiting_recovery(node: Node) -> set[str]:
    """Return the IDs of the instances that have a crash recovery record, or attach a volume that has one."""
    instances, volumes = node.sagas.unfinished_objects()
    ids = instances_with_intents(node.local_state) | set(instances)
    for volume in {*volumes_with_intents(node.local_state), *volumes}:
        with suppress(NotFound):
            ids.update(user.id for user in disks.users(node.store.view(), volume))
    return ids


async def wait_for_recovery(node: Node, id: str) -> None:
    """Wait for crash recovery if it has work to do on an instance or its volumes. Otherwise, return at once.

    Raises:
        Unavailable: The instance needs recovery, and there is no quorum.
    """
    if id not in node.unrecovered:
        return
    try:
        await node.wait_until_ready()
    except Unavailable:
        raise Unavailable(
            "An operation on this instance was interrupted when the daemon stopped. Recovering it requires "
            "cluster quorum. Start the other members before starting the instance"
        ) from None


def has_replicated_move(local_state: LocalState, id: str) -> bool:
    """Return whether a move is using this member's replication data for the volume with the given ID.

    That data is either a replica, or the copies on which incremental transfers are based.
    """
    return any(id in intent.replicated for _instance, intent in local_state.all(MOVES))


def departures(local_state: LocalState) -> set[str]:
    """Return the IDs of the instances whose move away from this member has begun, and has not been cleaned up."""
    ids = set[str]()
    with log_recovery_errors():  # The records may be unreadable.
        ids.update(id for id, intent in local_state.all(MOVES) if intent.side == "send")
    return ids


def is_receiving(node: Node) -> bool:
    """Return whether an instance is being moved to this member.

    The instance's lock does not show that, because the lock is not held between the passes of the transfer.
    """
    view = node.store.view()
    return any(
        (instance := view.get(INSTANCES, id)) and instance.operation == intent.operation
        for id, intent in node.local_state.all(MOVES)
        if intent.operation
    )
