"""The phases of instances, custom volumes and their snapshots: which transitions exist, and who may make each.

The store calls `check_transaction` after every transaction function. It compares the records before and after, so work
that has lost a race, or that runs on a former owner, is refused at its commit whatever it has checked before.

A transition is a change of an object's phase, member or name. Any member may edit the other fields. Image volumes are
caches, and have no rules. The restore of a database backup, the recovery from one survivor and `cluster leave` do not
use the store: they write the first transaction of a new database, in which their server is the only member.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum, auto

from lxdnode.node.errors import NotFound, Superseded, Unavailable, has_moved, volume_failing_over
from lxdnode.node.records.failover import FAILING_OVER, TAKEOVERS, takeover_of
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, Snapshot
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES, Volume, VolumeSnapshot
from lxdnode.node.store.tables import Tx, View


class Role(StrEnum):
    """The relation between an object and the member that commits a transaction on it."""

    OWNER = auto()
    """The object stays on this member, or is created or deleted there."""
    NEW_OWNER = auto()
    """The transaction assigns the object to this member, at the end of a move or in a failover."""
    BYSTANDER = auto()
    """The object belongs to another member than the one that commits the transaction, and stays there."""
    REMOVER = auto()
    """The object's member has been removed from the cluster by force."""
    RESCUER = auto()
    """This member begins to move an instance away from an offline member. Declared with `act_as`."""
    COPY_HOLDER = auto()
    """This member has received a copy of a volume, which now replaces the original. Declared with `act_as`."""


ABSENT = "absent"
PENDING = "pending"
CREATED = "created"
MOVING = "moving"
TAKEN_OVER = "failing over"
"""The state of an instance that has failed over, but whose new member does not have its volumes yet.

In the instance's record, this is the phase `moving` with the operation `FAILING_OVER`.
"""
DELETING = "deleting"

Transitions = Mapping[tuple[str, str], tuple[Role, ...]]
"""The roles that may make each transition, by (old phase, new phase)."""

INSTANCE: Transitions = {
    (ABSENT, PENDING): (Role.OWNER,),  # A creation, or a restore from the trash.
    (ABSENT, CREATED): (Role.OWNER,),  # The adoption of an orphaned volume or of diverged data.
    (PENDING, CREATED): (Role.OWNER,),
    (PENDING, DELETING): (Role.OWNER,),
    (PENDING, ABSENT): (Role.OWNER, Role.REMOVER),
    (CREATED, CREATED): (Role.OWNER,),  # A rename.
    (CREATED, MOVING): (Role.OWNER, Role.RESCUER),
    (MOVING, MOVING): (Role.RESCUER,),
    # The owner rolls a move back, or commits a move between its pools. The target commits a move between members. A
    # rollback is always safe, so the leader, an evacuation and a rescuer make it too.
    (MOVING, CREATED): (Role.OWNER, Role.NEW_OWNER, Role.BYSTANDER),
    (CREATED, TAKEN_OVER): (Role.NEW_OWNER,),
    # A takeover replaces a move. The rollback of a rescue returns to the takeover that the rescue has interrupted.
    (MOVING, TAKEN_OVER): (Role.NEW_OWNER, Role.OWNER, Role.BYSTANDER),
    (TAKEN_OVER, TAKEN_OVER): (Role.NEW_OWNER,),
    (TAKEN_OVER, MOVING): (Role.RESCUER,),
    (TAKEN_OVER, CREATED): (Role.OWNER,),
    (CREATED, DELETING): (Role.OWNER,),
    (DELETING, ABSENT): (Role.OWNER, Role.REMOVER),
    (CREATED, ABSENT): (Role.REMOVER,),
    (MOVING, ABSENT): (Role.REMOVER,),
    (TAKEN_OVER, ABSENT): (Role.REMOVER,),
}
VOLUME: Transitions = {
    (ABSENT, PENDING): (Role.OWNER,),
    (ABSENT, CREATED): (Role.OWNER,),  # An adoption.
    (PENDING, CREATED): (Role.OWNER,),
    (PENDING, DELETING): (Role.OWNER,),
    (PENDING, ABSENT): (Role.OWNER, Role.REMOVER),
    # The owner renames a volume. A new owner gets it with an instance, or mounts it from a shared pool.
    (CREATED, CREATED): (Role.OWNER, Role.NEW_OWNER),
    (CREATED, DELETING): (Role.OWNER, Role.COPY_HOLDER),
    (DELETING, ABSENT): (Role.OWNER, Role.REMOVER),
    (CREATED, ABSENT): (Role.REMOVER,),
}
SNAPSHOT: Transitions = {  # The role is that for the snapshot's instance or volume.
    (ABSENT, PENDING): (Role.OWNER,),
    (ABSENT, CREATED): (Role.OWNER,),  # A copy, an import or an adoption.
    (PENDING, CREATED): (Role.OWNER,),
    (PENDING, DELETING): (Role.OWNER,),
    (CREATED, CREATED): (Role.OWNER,),  # A rename.
    (CREATED, DELETING): (Role.OWNER,),
    # A takeover deletes the snapshots that its replica lacks.
    (PENDING, ABSENT): (Role.OWNER, Role.NEW_OWNER, Role.REMOVER),
    (CREATED, ABSENT): (Role.OWNER, Role.NEW_OWNER, Role.REMOVER),
    (DELETING, ABSENT): (Role.OWNER, Role.NEW_OWNER, Role.REMOVER),
}

_Parent = Instance | Volume


@dataclass(frozen=True)
class _Change:
    """The record of an instance or custom volume before and after a transaction. At least one of them exists."""

    id: str
    old: _Parent | None
    new: _Parent | None

    @property
    def record(self) -> _Parent:
        record = self.old or self.new
        assert record is not None
        return record

    @property
    def noun(self) -> str:
        return "Instance" if isinstance(self.record, Instance) else "Volume"


def act_as(tx: Tx, id: str, role: Role) -> None:
    """Declare in which role this member changes an instance or volume, where the records alone do not show that.

    `check_transaction` uses the role to decide whether the member may change the object's phase or owner.
    """
    tx.roles.add((id, role))


def check_transaction(tx: Tx) -> None:
    """Refuse a transaction that changes an object's phase, member or name in a way that this member may not.

    Raises:
        Superseded: The object belongs to another member, is in another phase, or is a volume that is failing over.
        NotFound: The instance or volume of a snapshot no longer exists.
        Unavailable: The instance is failing over.
    """
    after = tx.preview()
    for table, group, id in list(tx.written_keys):
        if table == INSTANCES.name:
            _check_parent(tx, INSTANCE, _Change(id, tx.peek.get(INSTANCES, id), after.get(INSTANCES, id)))
        elif table == VOLUMES.name:
            _check_parent(tx, VOLUME, _Change(id, tx.peek.get(VOLUMES, id, group), after.get(VOLUMES, id, group)))
        elif table == SNAPSHOTS.name:
            parent = _Change(group, tx.peek.get(INSTANCES, group), after.get(INSTANCES, group))
            _check_snapshot(tx, parent, tx.peek.get(SNAPSHOTS, id, group), after.get(SNAPSHOTS, id, group))
        elif table == VOLUME_SNAPSHOTS.name:
            parent = _Change(group, _find_volume(tx.peek, group), _find_volume(after, group))
            old = tx.peek.get(VOLUME_SNAPSHOTS, id, group)
            _check_snapshot(tx, parent, old, after.get(VOLUME_SNAPSHOTS, id, group))


def _check_parent(tx: Tx, transitions: Transitions, change: _Change) -> None:
    if change.old == change.new or (isinstance(change.record, Volume) and change.record.kind != "custom"):
        return
    _check_not_in_takeover(tx, change)
    if _identity(change.old) != _identity(change.new):
        step = (_phase(change.old), _phase(change.new))
        _check_role(tx, transitions, step, change, f"{change.noun} '{change.record.name}'")


def _check_snapshot(
    tx: Tx, parent: _Change, old: Snapshot | VolumeSnapshot | None, new: Snapshot | VolumeSnapshot | None
) -> None:
    if old == new:
        return
    if parent.old is None and parent.new is None:  # The snapshots of a trash entry have no owner.
        if new and (old is None or old.phase != new.phase) and parent.id not in tx.restored:
            raise NotFound("The instance or volume of the snapshot has been deleted")
        return
    _conflict_with_change_of(tx, parent)
    _check_not_in_takeover(tx, parent)
    if old and new and (old.phase, old.name) == (new.phase, new.name):
        return
    subject = f"A snapshot of {parent.noun.lower()} '{parent.record.name}'"
    _check_role(tx, SNAPSHOT, (old.phase if old else ABSENT, new.phase if new else ABSENT), parent, subject)
    # The data is being copied or deleted, so the change would be lost.
    if new and _phase(parent.new) not in (PENDING, CREATED):
        raise Superseded(f"{parent.noun} '{parent.record.name}' is being moved or deleted. Repeat the command")


def _check_role(tx: Tx, transitions: Transitions, step: tuple[str, str], change: _Change, subject: str) -> None:
    roles = _roles(tx, change)
    if not roles.isdisjoint(transitions.get(step, ())):
        return
    if Role.BYSTANDER in roles:
        raise has_moved(change.noun, change.record.name)
    raise Superseded(
        f'{subject} was changed by another operation: it is in the phase "{step[0]}", and cannot become "{step[1]}". '
        "Repeat the command"
    )


def _roles(tx: Tx, change: _Change) -> set[Role]:
    """Return what the member that commits a transaction is to an instance or volume."""
    owner = change.record.member
    if change.new and change.new.member != owner:
        return {Role.NEW_OWNER} if change.new.member == tx.member else set()
    roles = {role for role in Role if (change.id, role) in tx.roles}
    roles.add(Role.OWNER if owner == tx.member else Role.BYSTANDER)
    if _is_removed(tx, owner):
        roles.add(Role.REMOVER)
    return roles


def _is_removed(tx: Tx, number: int) -> bool:
    member = tx.preview().get(MEMBERS, str(number))
    return member is not None and member.phase == "removed"


def _check_not_in_takeover(tx: Tx, change: _Change) -> None:
    """Refuse what would bypass an unfinished takeover: any change of its volumes, and a new phase of its instances.

    The transaction may do so if it also changes the takeover, or removes its member by force. A rescue may begin, and
    ends the takeover when it commits.
    """
    if (change.id, Role.RESCUER) in tx.roles:
        return
    is_leaving = _phase(change.old) == TAKEN_OVER and _identity(change.old) != _identity(change.new)
    if change.old is None or not (is_leaving or isinstance(change.old, Volume)):
        return
    tx.raw_records(TAKEOVERS.name, "")  # Conflict with a takeover that commits first.
    key = takeover_of(tx.peek, change.id)
    if key and (TAKEOVERS.name, "", key) not in tx.written_keys and not _is_removed(tx, change.old.member):
        if is_leaving:
            raise Unavailable(
                f"Instance '{change.old.name}' is failing over to another member. Try again when the failover has "
                "finished"
            )
        raise volume_failing_over(change.old.name)


def _conflict_with_change_of(tx: Tx, parent: _Change) -> None:
    """Make a transaction depend on the record of a snapshot's instance or volume, so that it notices a new owner."""
    if isinstance(parent.record, Instance):
        tx.raw_record(INSTANCES.name, "", parent.id)
    else:
        for pool_id in tx.peek.raw_records(POOLS.name, ""):
            tx.raw_record(VOLUMES.name, pool_id, parent.id)


def _find_volume(view: View, id: str) -> Volume | None:
    records = (view.get(VOLUMES, id, pool_id) for pool_id in view.raw_records(POOLS.name, ""))
    return next(filter(None, records), None)


def _phase(record: _Parent | None) -> str:
    if record is None:
        return ABSENT
    is_taken_over = isinstance(record, Instance) and (record.phase, record.operation) == (MOVING, FAILING_OVER)
    return TAKEN_OVER if is_taken_over else record.phase


def _identity(record: _Parent | None) -> tuple[object, ...]:
    """Return the fields whose change is a transition. The operation tells one move of an instance from the next."""
    if record is None:
        return ()
    operation = record.operation if isinstance(record, Instance) else ""
    return record.phase, record.member, record.project, record.name, operation
