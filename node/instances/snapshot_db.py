"""Queries and transaction functions for instance snapshot records.

Nothing here touches the host or writes the instance's own record.
"""

import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import msgspec

from lxdnode.drivers.devices.disk import is_root
from lxdnode.node.errors import AlreadyExists, NodeError, NotFound
from lxdnode.node.instances.config.volatile import split
from lxdnode.node.profiles import bounds
from lxdnode.node.projects import restrictions
from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.instances import (
    INSTANCES,
    SNAPSHOTS,
    STATUS,
    Devices,
    Expanded,
    Instance,
    Snapshot,
    Status,
    apply_profiles,
    check_created,
)
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.trash import TRASH
from lxdnode.node.storage import disks
from lxdnode.node.storage.snapshots_db import check_name
from lxdnode.node.store.tables import Tx, View, in_batches
from lxdnode.raft.fsm.transaction import TRANSACTION_LIMIT

_RECORD_OVERHEAD = 1024
"""Bytes that a transaction needs for the keys and the name of a new snapshot, at most."""
KIND = "snapshot"
"""Name index for snapshots. Names have the form `INSTANCE/SNAPSHOT`."""


def list_snapshots(view: View, instance: str) -> list[tuple[str, Snapshot]]:
    """Return (ID, record) for each completed snapshot of the instance with the given ID, oldest first."""
    matches = [(id, snapshot) for id, snapshot in view.all(SNAPSHOTS, instance) if snapshot.phase == "created"]
    return sorted(matches, key=lambda pair: (pair[1].created_at, pair[1].name))


def find(view: View, instance: str, name: str) -> tuple[str, Snapshot]:
    """Return (ID, record) of an instance's snapshot, given the instance ID and the snapshot's short name.

    Raises:
        NotFound: There is no such snapshot.
    """
    for id, snapshot in list_snapshots(view, instance):
        if snapshot.name == name:
            return id, snapshot
    owner = view.get(INSTANCES, instance)
    place = f' of instance "{owner.name}" in project "{owner.project}"' if owner else ""
    raise NotFound(f'Failed to fetch snapshot "{name}"{place}: InstanceSnapshot not found')


def unfinished(view: View, member: int) -> Iterator[tuple[str, Instance, str, Snapshot]]:
    """Yield (instance ID, instance, snapshot ID, snapshot) for a member's snapshots being created or deleted."""
    for instance_id in sorted(view.state.groups(SNAPSHOTS.name)):
        instance = view.get(INSTANCES, instance_id)
        if instance is None or instance.member != member:
            continue
        for id, snapshot in view.all(SNAPSHOTS, instance_id):
            if snapshot.phase != "created":
                yield instance_id, instance, id, snapshot


def as_instance(view: View, instance: str, snapshot: Snapshot) -> Expanded:
    """Return a snapshot in the form of an instance named `INSTANCE/SNAPSHOT`, with its profiles applied.

    Raises:
        NotFound: The instance no longer exists.
    """
    owner = view.get(INSTANCES, instance)
    if owner is None:
        raise NotFound
    config, kept = split(snapshot.config)
    as_instance = msgspec.structs.replace(
        owner,
        name=f"{owner.name}/{snapshot.name}",
        architecture=snapshot.architecture,
        description=snapshot.description,
        ephemeral=snapshot.ephemeral,
        config=config,
        devices=snapshot.devices,
        profiles=snapshot.profiles,
        created_at=snapshot.created_at,
        volume=owner.volume if snapshot.volume is None else snapshot.volume,
        volume_description=owner.volume_description if snapshot.volume is None else snapshot.volume_description,
    )
    profiles = [profile for profile_id in snapshot.profiles if (profile := view.get(PROFILES, profile_id)) is not None]
    expanded = apply_profiles(profiles, snapshot.config, snapshot.devices)
    status = Status(volatile=kept, last_used_at=snapshot.last_used_at, stateful=snapshot.stateful)
    return Expanded(instance, as_instance, status, snapshot.config, [profile.name for profile in profiles], *expanded)


def reserve(tx: Tx, instance: str, id: str, name: str, *, stateful: bool = False, expires_at: float = 0.0) -> None:
    """Insert a pending snapshot record with the instance's current configuration.

    Raises:
        NodeError: The name is already in use.
    """
    check_name(name)
    owner, status = _parent_instance(tx, instance), tx.get(STATUS, instance) or Status()
    restrictions.check_action(tx, owner.project, restrictions.SNAPSHOTS)
    attached = disks.resolve(tx.peek, owner.project, owner.member, owner.devices)
    snapshot = Snapshot(
        name=name,
        phase="pending",
        architecture=owner.architecture,
        description=owner.description,
        ephemeral=owner.ephemeral,
        config=owner.config | status.volatile,
        devices=owner.devices,
        profiles=owner.profiles,
        created_at=time.time(),
        last_used_at=status.last_used_at,
        stateful=stateful,
        volume=owner.volume,
        volume_description=owner.volume_description,
        expires_at=expires_at,
        attached={disk.device: disk.volume for disk in attached if disk.volume},
    )
    _put_new(tx, instance, id, owner, snapshot)


def _put_new(tx: Tx, instance: str, id: str, owner: Instance, snapshot: Snapshot) -> None:
    full = f"{owner.name}/{snapshot.name}"
    try:
        tx.register_name(KIND, full, id, project=owner.project)
    except AlreadyExists:
        raise NodeError(
            f'Failed creating instance snapshot record "{snapshot.name}": Add snapshot info to the database: '
            'This "instances_snapshots" entry already exists'
        ) from None
    tx.put(SNAPSHOTS, id, snapshot, instance)


def within_bounds(view: View, snapshot: Snapshot) -> Snapshot:
    """Return a snapshot from a backup or another server, or raise Invalid if its configuration is too large."""
    subject = f'Snapshot "{snapshot.name}" with its profiles'
    bounds.check(subject, bounds.Size({bounds.PROFILE_COUNT: len(snapshot.profiles)}))  # One may be listed many times.
    profiles = (view.get(PROFILES, id) for id in snapshot.profiles)
    bounds.check(subject, bounds.measure(snapshot.config, snapshot.devices, profiles))
    return snapshot


def add(tx: Tx, instance: str, snapshot: Snapshot, id: str = "") -> None:
    """Insert the record of a snapshot that is copied or imported, under `id` or a new ID."""
    owner = tx.get(INSTANCES, instance)
    if owner is None or owner.phase != "pending":
        owner = _parent_instance(tx, instance)
    profiles = [profile for profile_id in snapshot.profiles if (profile := tx.get(PROFILES, profile_id)) is not None]
    devices = with_root_pool(snapshot.devices, apply_profiles(profiles, {}, snapshot.devices)[1], owner.pool)
    _put_new(tx, instance, id or str(uuid.uuid4()), owner, msgspec.structs.replace(snapshot, devices=devices))


def add_all(tx: Tx, instance: str, snapshots: Iterable[Snapshot]) -> None:
    """Insert the records of the snapshots with which an instance is created."""
    for snapshot in snapshots:
        add(tx, instance, snapshot)


def batches_to_add(snapshots: Iterable[Snapshot]) -> list[list[Snapshot]]:
    """Split snapshots into one or more batches, each of which `add_all` can insert in one transaction."""
    batches: list[list[Snapshot]] = [[]]
    total = 0
    for snapshot in snapshots:
        size = len(msgspec.msgpack.encode(snapshot)) + _RECORD_OVERHEAD
        if total and total + size > TRANSACTION_LIMIT // 2:
            batches.append([])
            total = 0
        batches[-1].append(snapshot)
        total += size
    return batches


def change_pool(tx: Tx, instance: str, pool: str) -> None:
    """Point the root disks of all snapshots of an instance at the pool to which the instance has moved."""
    for id, snapshot in list(tx.all(SNAPSHOTS, instance)):
        devices = with_root_pool(snapshot.devices, as_instance(tx, instance, snapshot).devices, pool)
        tx.put(SNAPSHOTS, id, msgspec.structs.replace(snapshot, devices=devices), instance)


def with_root_pool(devices: Devices, expanded: Devices, pool: str) -> Devices:
    """Return the local devices of an instance or snapshot with the root disk on `pool`.

    If the pool changes, a root disk inherited from a profile becomes a local device and keeps its size.
    """
    roots = [name for name, device in expanded.items() if is_root(device)]
    if len(roots) == 1 and expanded[roots[0]].get("pool") == pool:
        return devices
    name = next((root_disk for root_disk in roots if root_disk in devices), roots[0] if roots else "root")
    disk = expanded.get(name, {"type": "disk", "path": "/"})
    return devices | {name: disk | {"pool": pool}}


def mark_created(tx: Tx, instance: str, id: str) -> None:
    """Mark a pending snapshot as created."""
    _parent_instance(tx, instance)
    tx.put(SNAPSHOTS, id, msgspec.structs.replace(get(tx, instance, id), phase="created"), instance)


def rename(tx: Tx, instance: str, id: str, new: str) -> None:
    """Rename a snapshot record.

    Raises:
        Invalid: The new name is invalid.
        AlreadyExists: The new name is in use.
    """
    check_name(new)
    owner, snapshot = _parent_instance(tx, instance), get(tx, instance, id)
    old_name, new_name = f"{owner.name}/{snapshot.name}", f"{owner.name}/{new}"
    check_name_available(tx, owner.project, new_name)
    tx.release_name(KIND, old_name, owner.project)
    tx.register_name(KIND, new_name, id, project=owner.project)
    tx.put(SNAPSHOTS, id, msgspec.structs.replace(snapshot, name=new), instance)


def set_expiry(tx: Tx, instance: str, id: str, expires_at: float) -> None:
    """Set the Unix time at which a snapshot expires. 0 means never."""
    snapshot = get(tx, instance, id)
    if snapshot.expires_at != expires_at:
        tx.put(SNAPSHOTS, id, msgspec.structs.replace(snapshot, expires_at=expires_at), instance)


def check_name_available(view: View, project: str, full: str) -> None:
    """Raise AlreadyExists if a snapshot with the given `INSTANCE/SNAPSHOT` name exists."""
    if view.find(KIND, full, project) is not None:
        raise AlreadyExists(f"Name '{full}' already in use")


def mark_deleting(tx: Tx, instance: str, id: str, reason: RecordedReason) -> None:
    """Mark a snapshot as being deleted, so that its volume is removed even if the daemon crashes."""
    snapshot = get(tx, instance, id)
    tx.put(SNAPSHOTS, id, msgspec.structs.replace(snapshot, phase="deleting", deletion=reason), instance)


def delete_record(tx: Tx, instance: str, id: str) -> None:
    """Delete a snapshot's records, if they exist, after its volume was removed."""
    owner, snapshot = tx.get(INSTANCES, instance), tx.get(SNAPSHOTS, id, instance)
    if owner is None or snapshot is None:
        return
    full = f"{owner.name}/{snapshot.name}"
    tx.release_name(KIND, full, owner.project)
    tx.delete(SNAPSHOTS, id, instance)


def delete_all_records(tx: Tx, instance: str) -> None:
    """Delete all snapshot records of an instance that is being deleted."""
    ids = sorted(tx.raw_records(SNAPSHOTS.name, instance))
    _delete_with_instance(tx, instance, ids)


def _delete_with_instance(tx: Tx, instance: str, ids: Iterable[str]) -> None:
    """Delete snapshot records, or only release their names if the instance goes to the trash."""
    owner = tx.get(INSTANCES, instance)
    if owner is None or tx.get(TRASH, instance) is None:
        for id in ids:
            delete_record(tx, instance, id)
        return
    for snapshot in filter(None, (tx.peek.get(SNAPSHOTS, id, instance) for id in ids)):
        if tx.peek.find(KIND, full := f"{owner.name}/{snapshot.name}", owner.project):
            tx.release_name(KIND, full, owner.project)


def batched_deletions(view: View, instance: str, last: Callable[[Tx], None]) -> Iterator[Callable[[Tx], None]]:
    """Yield transaction functions that delete an instance's snapshot records in batches, followed by `last`.

    Each must run in its own transaction. One batch is left for `last` to delete with `delete_all_records`.
    """
    for ids in in_batches(view.raw_records(SNAPSHOTS.name, instance))[1:]:
        yield partial(_delete_with_instance, instance=instance, ids=ids)
    yield last


def rename_parent(tx: Tx, instance: str, old: Instance, new: Instance) -> None:
    """Update the full names of an instance's snapshots after the instance is renamed."""
    for id, snapshot in list(tx.all(SNAPSHOTS, instance)):
        tx.release_name(KIND, f"{old.name}/{snapshot.name}", old.project)
        tx.register_name(KIND, f"{new.name}/{snapshot.name}", id, project=new.project)


def _parent_instance(tx: Tx, instance: str) -> Instance:
    owner = tx.get(INSTANCES, instance)
    if owner is None:
        raise NotFound
    check_created(owner)
    return owner


def get(view: View, instance: str, id: str) -> Snapshot:
    """Return a snapshot record by ID.

    Raises:
        NotFound: There is no such snapshot.
    """
    snapshot = view.get(SNAPSHOTS, id, instance)
    if snapshot is None:
        raise NotFound
    return snapshot
