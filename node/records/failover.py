"""Database records of leases, handovers and failovers, and of the other copies of volumes, such as replicas.

A lease is a member's time-limited permission to run protected instances. When the lease runs out, the member's fence
kills those instances, so that another member can safely start them. A handover is a request to fail over one instance,
whatever the lease. A takeover is a committed failover whose new member still has to provide the volumes. Diverged data
is what a failover leaves on the old member.
"""

import re
from collections.abc import Collection, Iterable
from typing import Literal

import msgspec

from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.records.storage import Volume, VolumeSnapshot
from lxdnode.node.store.tables import Record, Table, Tx, View

FAILING_OVER = "failover"
"""The `operation` of an instance in the phase `moving` whose new member has yet to create or activate its volumes."""
OLD_REPLICA = "replica"
"""The value of `Handover.copy` when an administrator has chosen to fail over to a replica although it is outdated."""
MARKER = "-diverged-"
"""The text between the original name and the time, in the name of a volume that a failover has left behind."""
_CLOCK_DRIFT = 1.02
"""Upper bound on the ratio between the speeds of two hosts' clocks."""


class Lease(Record, frozen=True):
    """Database record of a member's right to run protected instances and hold fixed addresses, keyed by member ID.

    Attributes:
        token: Random value that identifies one acquisition.
        state: Only the member itself makes its lease `active`. A `revoked` lease cannot be renewed. A lease is
            `expired` when the last renewal has certainly run out.
        duration: Seconds for which a renewal is valid.
        grace: Seconds that the member may need to kill its instances after the lease has run out.
        instances: IDs of the instances that the member's fence kills. Only these can fail over.
        targets: For an expired lease, the ID of the member that is to take over each instance.
        expired_at: Unix time by which the fence had acted, or 0.
        problems: For an expired lease, why each of the other instances cannot fail over.
        awaited: IDs of the instances whose newest data was only on the member when its daemon was stopped on purpose.
            They are fenced like the others, but fail over only by force.
        final_replicas: For a host that was shut down, the `taken_at` from which a replica has all of an instance's
            data, by instance ID.
    """

    token: str
    duration: float
    grace: float
    containers: tuple[str, ...] = ()
    state: Literal["active", "revoked", "expired"] = "active"
    expired_at: float = 0.0
    targets: dict[str, int] = {}
    problems: dict[str, str] = {}
    awaited: tuple[str, ...] = ()
    final_replicas: dict[str, float] = {}

    @property
    def longest_remainder(self) -> float:
        """Seconds after the last possible renewal of its lease by which a member has certainly killed its instances.

        After that time, as measured by another member's clock, its protected instances can safely start elsewhere.
        """
        return self.duration * _CLOCK_DRIFT + self.grace


class Handover(Record, frozen=True):
    """Database record of a request to fail over one instance while its member may still be up, keyed by instance ID.

    While the request is pending, the member `source` does not start the instance. The member `target` takes over once
    `source` has confirmed that it has killed the instance, or once the lease of `source` has expired. Instances that
    fail over together each have a record, with the same `token`.

    Attributes:
        token: Random value that identifies this request. A confirmation is valid for no other.
        reason: Why the instance fails over, as a clause.
        accepts_loss: Go ahead even if the replica cannot be brought up to date.
        error: Why the request was aborted, or "" while it is pending.
        copy: What an administrator has chosen to start for lack of a replica: `OLD_REPLICA`, the key of the target's
            diverged data, or "". With such a choice, the failover waits for the lease to expire.
        volumes: IDs of the instance's replicated volumes at the time of the request.
        full_pool: The name of the pool that the instance leaves by itself because it is full, or "".
    """

    token: str
    source: int
    target: int
    reason: str
    accepts_loss: bool = False
    error: str = ""
    copy: str = ""
    volumes: tuple[str, ...] = ()
    full_pool: str = ""


class PastFailover(Record, frozen=True):
    """Database record of an instance's latest failover, keyed by instance ID.

    Attributes:
        count: Number of failovers that the instance has had.
        at: Unix time of the takeover.
        source: ID of the former member.
        lost_since: Unix time from which any writes on the former member are missing, or 0 if none are.
        last_used_at: The instance's `Status.last_used_at` at the takeover. While the two are equal, the instance has
            not started since.
        tried: IDs of the members that have taken the instance over since its last start.
        copy: The `Handover.copy` of this failover, which names the data that an administrator chose to start.
        full_member: ID of the new member if one of the instance's pools had no room there at the time, or 0.
        failed_at: Unix time of the former member's last heartbeat if it had fallen silent unannounced, or 0.
    """

    count: int
    at: float
    source: int
    reason: str
    lost_since: float
    last_used_at: float
    tried: tuple[int, ...]
    copy: str = ""
    full_member: int = 0
    failed_at: float = 0.0


class VolumeRef(Record, frozen=True):
    """A volume on a host.

    Attributes:
        id: ID of the instance, custom volume or snapshot whose data the volume holds.
        name: The storage driver's name for the volume.
    """

    id: str
    pool: str
    kind: Kind
    name: str

    @property
    def on_host(self) -> HostVolume:
        """The storage driver's object for the volume."""
        return HostVolume(self.kind, self.name)


class Copy(Record, frozen=True):
    """A read-only copy of a volume.

    Attributes:
        name: The copy's name in `drivers.storage.replicas`.
        state: The configuration keys that describe the files, such as their ID map, as they were at the time.
    """

    volume: VolumeRef
    name: str
    state: dict[str, str] = {}


class Replica(Record, frozen=True):
    """Database record of a volume's replica on another member, keyed by volume ID and member ID.

    A root volume has the ID of its instance. The replicas of a group are written in one transaction. A record can
    outlive its volume's.

    Attributes:
        copies: The last complete copies of the snapshots and then of the volume, or none during the first transfer.
        taken_at: Unix time of the data in `copies`.
        state: Only a `current` replica is updated. A `superseded` replica is kept until the current one is complete. A
            `cached` replica only serves to make a move back to its member incremental. A `spare` replica is no longer
            needed, and becomes `retired` once the original volume is confirmed to exist. A `discarded` replica is
            deleted without that confirmation, because a user has deleted its volume. Retired and discarded replicas may
            be partly deleted.
        is_outdated: The replica may lack many writes, such as all since the latest failover. It makes the next transfer
            incremental, but protects nothing: it is started only if an administrator chooses it.
        obstacle: What would prevent the replica's member from taking over, or "". The text completes a sentence that
            begins with the member's name.
        successor: The new ID of a volume that has moved to another pool, project or member, or "".
        lost_volume: The last record of a custom volume that was dropped with its member. It describes the orphaned
            volume that the replica becomes. `lost_snapshots` has the records of its snapshots, by ID.
    """

    copies: tuple[Copy, ...] = ()
    taken_at: float = 0.0
    state: Literal["current", "superseded", "cached", "spare", "retired", "discarded"] = "current"
    is_outdated: bool = False
    obstacle: str = ""
    successor: str = ""
    lost_volume: Volume | None = None
    lost_snapshots: dict[str, VolumeSnapshot] = {}

    @property
    def serves_failover(self) -> bool:
        """Whether the replica is kept for a failover, on a present or former standby, and not just for a move."""
        return self.state in ("current", "superseded")

    @property
    def is_being_deleted(self) -> bool:
        """Whether the replica's member may have begun to delete the replica."""
        return self.state in ("retired", "discarded")

    def copy_of(self, volume: VolumeRef) -> Copy | None:
        """Return the copy of a volume or snapshot, which may have been renamed since, or None."""
        matching = (copy for copy in self.copies if (copy.volume.id, copy.volume.pool) == (volume.id, volume.pool))
        return next(matching, None)

    def without_snapshots(self) -> "Replica":
        """Return a replica that has only the copy of the volume itself."""
        return Replica(self.copies[-1:], self.taken_at)


class MoveCopy(Record, frozen=True):
    """Database record of a volume's files on one side of a move, keyed by volume ID and member ID.

    Until the move commits, the record describes the files on the target. From then on, it describes the files on the
    source, until the source deletes them. Files that move as a replica have only their `Replica` record. A `MoveCopy`
    can outlive the volume's record.

    Attributes:
        taken_at: Unix time from which the files may lack writes, or 0 while the first pass is incomplete.
        is_discarded: A user has deleted the volume.
    """

    taken_at: float = 0.0
    is_discarded: bool = False


class Divergence(Record, frozen=True):
    """Database record of the volumes that a failover left on a member, keyed by member ID and a random ID.

    The record is in `DIVERGENCES` until the member has returned and appended `suffix` to the volumes' names. It is then
    in `DIVERGED` until the volumes are opened, started or deleted. The record can outlive the instance's record.

    Attributes:
        container: ID of the instance. A volume that several instances attached is in the record of the oldest of them.
        name: The instance's qualified name at the time of the failover.
        suffix: The text that is appended to the volumes' names. It ends with the UTC time of the failover.
        backups: Names of the instance's backups on that member, by ID. They have no other record any longer.
        copies: Names of the replica's copies from which the instance was taken over, by volume ID. It is empty if a
            later failover has started an older copy.
        states: By volume ID, the keys that described the files on this member, as in `Copy.state`. It is empty if
            the files must not be fetched, because the member had not finished a takeover itself.
        project: ID of the instance's project.
        custom: The records of the custom volumes at the time, by ID.
        since: Unix time from which the instance lacks the writes that these volumes hold, or 0 if that is unknown.
        until: Unix time after which nothing was written to these volumes.
        common: The copies from which both these volumes and the instance's present volumes descend, without those of
            snapshots, by volume ID.
        transfer: Whether the new member got all data of these volumes, by a final replication or by fetching the files.
        is_replica: The volumes are yet to be created from the member's replica, which a forced failover has passed
            over.
        is_discarded: A user has asked for the deletion of the volumes. This is final.
        is_retired: The instance has all data of these volumes, so they are deleted, provided that the instance's member
            confirms that.
        group: The keys of the records that the same failover has left for all instances of a group, or none.
        group_name: The name under which users see the records of that group in this project as one entry, or "".
        stack: The instance's stack at the time, or "".
    """

    container: str
    name: str
    suffix: str
    volumes: tuple[VolumeRef, ...] = ()
    backups: dict[str, str] = {}
    copies: dict[str, str] = {}
    states: dict[str, dict[str, str]] = {}
    project: str = ""
    custom: dict[str, Volume] = {}
    since: float = 0.0
    until: float = 0.0
    common: dict[str, Replica] = {}
    transfer: Literal["partial", "replicated", "fetched"] = "partial"
    is_replica: bool = False
    is_discarded: bool = False
    is_retired: bool = False
    group: tuple[str, ...] = ()
    group_name: str = ""
    stack: str = ""

    @property
    def volume_ids(self) -> list[str]:
        """The IDs of the root volume and the custom volumes that the failover has left on the old member."""
        return list(by_volume(self.volumes))

    def has(self, id: str) -> bool:
        """Return whether `id` is the ID of this record's instance, or of one of its volumes."""
        return id == self.container or any(volume.id == id for volume in self.volumes)


class Takeover(Record, frozen=True):
    """Database record of a failover that is decided, but whose new member has yet to set up the volumes.

    The record is keyed by a random ID. The new member works on exactly these instances and volumes, whatever is edited
    meanwhile.

    Attributes:
        member: ID of the new member.
        source: ID of the old member.
        instances: IDs of the instances.
        volumes: The instances' root volumes and custom volumes, each after its snapshots.
        copy: The `Handover.copy` of this failover, which names the data that an administrator chose to start.
        divergences: The keys of the old member's `Divergence` records, if their volumes may have writes that the
            replicas lack.
    """

    member: int
    source: int
    instances: tuple[str, ...]
    volumes: tuple[VolumeRef, ...]
    copy: str = ""
    divergences: tuple[str, ...] = ()

    @property
    def volume_ids(self) -> list[str]:
        """The IDs of the root volumes and the custom volumes."""
        return list(by_volume(self.volumes))


LEASES = Table("leases", Lease)
REPLICAS = Table("replicas", Replica)
MOVE_COPIES = Table("move-copies", MoveCopy)
DIVERGENCES = Table("divergences", Divergence)
DIVERGED = Table("diverged", Divergence)
HANDOVERS = Table("handovers", Handover)
FAILOVERS = Table("failovers", PastFailover)
TAKEOVERS = Table("takeovers", Takeover)


def takeover_of(view: View, id: str) -> str:
    """Return the key of the unfinished failover (`Takeover`) that includes the instance or volume `id`, or ""."""

    def index() -> dict[str, str]:
        return {volume.id: key for key, takeover in view.all(TAKEOVERS) for volume in takeover.volumes}

    return view.cached(takeover_of, index).get(id, "")


def remove_from_takeovers(tx: Tx, ids: Collection[str]) -> None:
    """Remove instances and volumes from the records of failovers that their new member did not finish before it failed.

    The other instances and volumes in those records stay.
    """
    for key in {takeover_of(tx.peek, id) for id in ids} - {""}:
        earlier = tx.get(TAKEOVERS, key)
        assert earlier is not None
        volumes = tuple(part for id, parts in by_volume(earlier.volumes).items() if id not in ids for part in parts)
        instances = tuple(id for id in earlier.instances if id not in ids)
        if volumes:
            tx.put(TAKEOVERS, key, Takeover(earlier.member, earlier.source, instances, volumes, earlier.copy))
        else:
            tx.delete(TAKEOVERS, key)


def pending_handover(view: View, id: str) -> Handover | None:
    """Return the pending request to fail over an instance, or None if there is no request or it was aborted."""
    handover = view.get(HANDOVERS, id)
    return handover if handover and not handover.error else None


def handed_over_with(view: View, handover: Handover) -> list[str]:
    """Return the IDs of all instances that are to fail over together because of the pending request `handover`."""
    return [id for id, other in view.all(HANDOVERS) if other.token == handover.token and not other.error]


def replicas_of(view: View, id: str) -> dict[int, Replica]:
    """Return the records of a volume's replicas in any state, by member ID."""
    return {int(member): replica for member, replica in view.all(REPLICAS, id)}


def set_replica(tx: Tx, id: str, member: int, replica: Replica, **changed: object) -> None:
    """Write the record of a volume's replica on a member, with some fields `changed`."""
    tx.put(REPLICAS, str(member), msgspec.structs.replace(replica, **changed), id)


def discard_copies(tx: Tx, id: str, successor: str = "") -> None:
    """Mark the other copies of a volume as no longer needed, because the volume is being deleted.

    These are its replicas, and the files that moves have left on other members.

    Args:
        successor: The volume's new ID if the deletion only ends its move. Otherwise a user has asked for the deletion.
    """
    for member, replica in replicas_of(tx, id).items():
        if not successor:
            set_replica(tx, id, member, replica, state="discarded")
        else:
            set_replica(tx, id, member, replica, state="retired", successor=successor)
    if not successor:
        for key, copy in list(tx.all(MOVE_COPIES, id)):
            tx.put(MOVE_COPIES, key, msgspec.structs.replace(copy, is_discarded=True), id)
    # A member that is setting its old data aside must not record a replica afterwards, which would become an orphan.
    for group in tx.state.groups(DIVERGENCES.name):
        for key in [key for key, left in tx.peek.all(DIVERGENCES, group) if id in left.common]:
            left = tx.get(DIVERGENCES, key, group)
            assert left is not None
            common = {other: replica for other, replica in left.common.items() if other != id}
            tx.put(DIVERGENCES, key, msgspec.structs.replace(left, common=common), group)


def by_volume(volumes: Iterable[VolumeRef]) -> dict[str, list[VolumeRef]]:
    """Group volumes with their snapshots, by volume ID.

    In `volumes` and in each group, a volume comes after its snapshots.
    """
    result = {}
    parts = []
    for volume in volumes:
        parts.append(volume)
        if not volume.kind.is_snapshot:
            result[volume.id] = parts
            parts = []
    return result


def has_diverged(view: View, member: int, id: str) -> bool:
    """Return whether a member has old data of a failed-over instance or volume that it has not yet renamed.

    The member renames that data when it returns, and the data is then listed as diverged data.
    """
    return any(divergence.has(id) for _key, divergence in view.all(DIVERGENCES, str(member)))


def is_volume_handed_over(view: View, volume: str) -> bool:
    """Return whether a replicated custom volume belongs to an instance with a pending request to fail over."""
    return any(volume in handover.volumes for _id, handover in view.all(HANDOVERS) if not handover.error)


def suffix_of(name: str) -> str:
    """Return the suffix that was added to a volume's name when it became diverged data, or "" if the name has none."""
    match = re.search(rf"{MARKER}\d{{8}}-\d{{6}}$", name.partition("/")[0])
    return match[0] if match else ""
