"""Database records of leases, standby replicas, handovers, past failovers and diverged data."""

from collections.abc import Iterator
from typing import Literal

from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.records.storage import Volume
from lxdnode.node.store.tables import Record, Table, View

FAILING_OVER = "failover"
"""The `operation` of an instance in the phase `moving` whose new member has yet to create or activate its volumes."""
OLD_REPLICA = "replica"
"""The `copy` of a handover that starts the target's replica although it is outdated."""
_CLOCK_DRIFT = 1.02
"""Upper bound on the ratio between the speeds of two hosts' clocks."""


class Lease(Record, frozen=True):
    """Database record of a member's right to run protected instances and hold external addresses, keyed by member ID.

    Attributes:
        token: Random value that identifies one acquisition.
        state: Only the member makes it `active`. Once `revoked`, it cannot be renewed. It is `expired` when the last
            renewal has certainly run out.
        duration: Seconds for which a renewal is valid.
        grace: Seconds that the member may need to kill its instances after that.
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
        """Seconds, on another member's clock, from the last possible renewal until the fence has certainly acted."""
        return self.duration * _CLOCK_DRIFT + self.grace


class Handover(Record, frozen=True):
    """Database record of the request to fail over one instance, whatever its member's lease, keyed by instance ID.

    While it is pending, the member `source` does not start the instance. The member `target` takes over once `source`
    has confirmed the kill, or its lease has expired. Each instance of a group has a record, with the same `token`.

    Attributes:
        token: Random value that identifies this request. A confirmation is valid for no other.
        reason: Why the instance fails over, as a clause.
        accepts_loss: Go ahead even if the replica cannot be brought up to date.
        error: Why the handover was aborted, or "" while it is pending.
        copy: What an administrator has chosen to start for lack of a replica: `OLD_REPLICA`, the key of the target's
            diverged data, or "". It then waits for the lease to expire.
    """

    token: str
    source: int
    target: int
    reason: str
    accepts_loss: bool = False
    error: str = ""
    copy: str = ""


class PastFailover(Record, frozen=True):
    """Database record of an instance's latest failover, keyed by instance ID.

    Attributes:
        count: Number of failovers that the instance has had.
        at: Unix time of the takeover.
        source: ID of the former member.
        lost_since: Unix time from which any writes on the former member are missing, or 0 if none are.
        last_used_at: That of the instance's status at the takeover. While they are equal, it has not started since.
        tried: IDs of the members that have taken the instance over since its last start.
        copy: That of its handover.
    """

    count: int
    at: float
    source: int
    reason: str
    lost_since: float
    last_used_at: float
    tried: tuple[int, ...]
    copy: str = ""


class VolumeRef(Record, frozen=True):
    """A volume on a host.

    Attributes:
        id: ID of the instance, custom volume or snapshot that it holds.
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
    """Database record of an instance's replica on a standby member, keyed by instance ID and member ID.

    It can outlive the instance's record. The replicas of a group are written in one transaction, and a shared volume is
    in only one of them (see `groups.carries`).

    Attributes:
        copies: The last complete set of volumes and snapshots, or none during the first transfer.
        taken_at: Unix time of the state that they hold.
        state: A `superseded` replica is no longer updated, but is kept until the `current` one is complete. The
            standby deletes a `discarded` one. A `cached` one only makes a move back to its member incremental.
        is_outdated: It is from before the latest failover, and lacks all writes since. It makes the next transfer
            incremental, but protects nothing: it is started only if an administrator chooses it.
    """

    copies: tuple[Copy, ...] = ()
    taken_at: float = 0.0
    state: Literal["current", "superseded", "discarded", "cached"] = "current"
    is_outdated: bool = False


class Divergence(Record, frozen=True):
    """Database record of the volumes that a failover left on a member, keyed by member ID and a random ID.

    It is in `DIVERGENCES` until the member has returned and appended `suffix` to their names, and then in `DIVERGED`
    until they are opened, started or deleted. It can outlive the instance's record.

    Attributes:
        instance: ID of the instance.
        name: Its qualified name at the time.
        suffix: It ends with the UTC time of the failover.
        backups: Names of the instance's backups there, by ID. They have no other record any longer.
        copies: Names of the replica's copies from which the instance was taken over, by volume ID. It is empty if a
            later failover has started an older copy.
        states: By volume ID, the keys that described the files on this member, as in `Copy.state`. It is empty if
            the files must not be fetched, because the member had not finished a takeover itself.
        project: ID of the instance's project.
        custom: The records of the custom volumes at the time, by ID.
        since: Unix time from which the instance lacks the writes that they hold, or 0 if that is unknown.
        until: Unix time after which nothing was written to them.
        common: The copies from which both they and the instance descend, without those of snapshots.
        transfer: Whether the new member got all of their data, by a final replication or by fetching the files.
        is_replica: They are yet to be created from the member's replica, which a forced failover has passed over.
        is_discarded: They are to be deleted. This is final.
        group: The keys of the records that the same failover has left for all instances of a group, or none.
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
    common: Replica = Replica()
    transfer: Literal["partial", "replicated", "fetched"] = "partial"
    is_replica: bool = False
    is_discarded: bool = False
    group: tuple[str, ...] = ()


class Takeover(Record, frozen=True):
    """Database record of a committed failover whose new member has yet to provide the volumes, keyed by a random ID.

    That member works on exactly these instances and volumes, whatever is edited meanwhile.

    Attributes:
        member: ID of the new member.
        instances: IDs of the instances.
        volumes: Their root volumes and custom volumes, each after its snapshots.
        copy: That of the handover.
        divergences: The keys of the records for the old member's volumes.
        source: ID of the old member.
    """

    member: int
    source: int
    instances: tuple[str, ...]
    volumes: tuple[VolumeRef, ...]
    copy: str = ""
    divergences: tuple[str, ...] = ()


LEASES = Table("leases", Lease)
REPLICAS = Table("replicas", Replica)
DIVERGENCES = Table("divergences", Divergence)
DIVERGED = Table("diverged", Divergence)
HANDOVERS = Table("handovers", Handover)
FAILOVERS = Table("failovers", PastFailover)
TAKEOVERS = Table("takeovers", Takeover)


def takeover_of(view: View, id: str) -> str:
    """Return the key of the unfinished takeover that has the instance or volume with an ID, or ""."""

    def index() -> dict[str, str]:
        return {volume.id: key for key, takeover in view.all(TAKEOVERS) for volume in takeover.volumes}

    return view.cached(takeover_of, index).get(id, "")


def pending_handover(view: View, id: str) -> Handover | None:
    """Return an instance's handover, unless there is none or it was aborted."""
    handover = view.get(HANDOVERS, id)
    return handover if handover and not handover.error else None


def handed_over_with(view: View, handover: Handover) -> list[str]:
    """Return the IDs of the instances for which a handover is pending."""
    return [id for id, other in view.all(HANDOVERS) if other.token == handover.token and not other.error]


def replicas_of(view: View, id: str) -> Iterator[tuple[int, Replica]]:
    """Yield (member ID, record) for an instance's replicas that serve a failover: any empty one, then newest first."""
    pairs = ((int(member), replica) for member, replica in view.all(REPLICAS, id))
    kept = (pair for pair in pairs if pair[1].state in ("current", "superseded"))
    return iter(sorted(kept, key=lambda pair: (bool(pair[1].copies), -pair[1].taken_at)))


def has_diverged(view: View, member: int, id: str) -> bool:
    """Return whether a member has data of an instance that has failed over, and has yet to set it aside."""
    return any(divergence.container == id for _key, divergence in view.all(DIVERGENCES, str(member)))


def is_volume_handed_over(view: View, volume: str) -> bool:
    """Return whether a replicated custom volume belongs to an instance whose handover is pending."""
    ids = (id for id, handover in view.all(HANDOVERS) if not handover.error)
    return any(
        copy.volume.id == volume for id in ids for _, replica in replicas_of(view, id) for copy in replica.copies
    )
