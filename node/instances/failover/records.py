"""Database records of leases, standby replicas and diverged data. They need schema version 4."""

from collections.abc import Iterator
from typing import Literal

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.store.tables import Record, Table, View

SCHEMA_VERSION = 4
FAILING_OVER = "failover"
"""The `operation` of a container in the phase `moving` whose new member has yet to create or activate its volumes."""


class Lease(Record, frozen=True):
    """Database record of a member's right to run protected containers, keyed by member ID.

    Attributes:
        token: Random value that identifies one acquisition.
        state: Only the member makes it `active`. Once `revoked`, it cannot be renewed. It is `expired` when the last
            renewal has certainly run out.
        duration: Seconds for which a renewal is valid.
        grace: Seconds that the member may need to kill its containers after that.
        containers: IDs of the containers that the member's fence kills. Only these can fail over.
        targets: For an expired lease, the ID of the member that is to take over each container.
        problems: For an expired lease, why each of the other containers cannot fail over.
    """

    token: str
    duration: float
    grace: float
    containers: tuple[str, ...] = ()
    state: Literal["active", "revoked", "expired"] = "active"
    targets: dict[str, int] = {}
    problems: dict[str, str] = {}


class VolumeRef(Record, frozen=True):
    """A volume on a host.

    Attributes:
        id: ID of the container, custom volume or snapshot that it holds.
        name: The storage driver's name for the volume.
    """

    id: str
    pool: str
    kind: Kind
    name: str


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
    """Database record of a container's replica on a standby member, keyed by container ID and member ID.

    It can outlive the container's record.

    Attributes:
        copies: The last complete set of volumes and snapshots, or none during the first transfer.
        taken_at: Unix time of the state that they hold.
        state: A `superseded` replica is no longer updated, but is kept until the `current` one is complete. The
            standby deletes a `discarded` one.
    """

    copies: tuple[Copy, ...] = ()
    taken_at: float = 0.0
    state: Literal["current", "superseded", "discarded"] = "current"


class Divergence(Record, frozen=True):
    """Database record of the volumes that a failover left on a member, keyed by member ID and a random ID.

    When the member returns, it appends `suffix` to their names and deletes this record.

    Attributes:
        container: ID of the container.
        name: Its qualified name at the time.
        suffix: It ends with the UTC time of the failover.
        backups: Names of the container's backups there, by ID. They have no other record any longer.
    """

    container: str
    name: str
    suffix: str
    volumes: tuple[VolumeRef, ...] = ()
    backups: dict[str, str] = {}


LEASES = Table("leases", Lease)
REPLICAS = Table("replicas", Replica)
DIVERGENCES = Table("divergences", Divergence)


def replicas_of(view: View, id: str) -> Iterator[tuple[int, Replica]]:
    """Yield (member ID, record) for the replicas of a container that are not discarded, newest first."""
    kept = ((int(member), replica) for member, replica in view.all(REPLICAS, id) if replica.state != "discarded")
    return iter(sorted(kept, key=lambda pair: (pair[1].state != "current", -pair[1].taken_at)))


def has_diverged(view: View, member: int, id: str) -> bool:
    """Return whether a member has data of a container that has failed over, and has yet to set it aside."""
    return any(divergence.container == id for _key, divergence in view.all(DIVERGENCES, str(member)))
