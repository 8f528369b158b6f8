"""Transaction functions for evacuations."""

from msgspec.structs import replace

from lxdnode.drivers.storage import registry
from lxdnode.node.errors import Invalid
from lxdnode.node.instances.failover_policy import pool_driver
from lxdnode.node.members import db as member_db
from lxdnode.node.moves import db as move_db
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.failover import FAILING_OVER
from lxdnode.node.records.instances import INSTANCES, STATUS, Expanded, expand
from lxdnode.node.store.tables import Tx, View

ORIGIN_KEY = "volatile.evacuate.origin"


def set_evacuated(tx: Tx, member: int, evacuated: bool) -> None:
    """Mark a member as evacuated, or as in service.

    Raises:
        Invalid: The server is not clustered.
    """
    if not member_db.is_clustered(tx):
        raise Invalid("This server is not clustered")
    member_db.set_evacuated(tx, member, evacuated)


def announce_completion(tx: Tx, member: int, event: str) -> None:
    """Emit the lifecycle event for a completed evacuation or restore."""
    tx.event(event, lifecycle_events.url("cluster", "members", member_db.name_of(tx, member)))


def origin_of(instance: Expanded) -> int:
    """Return the ID of the evacuated member to which an instance returns when that member is restored, or 0.

    Removing `volatile.evacuate.origin` keeps the instance where it is. Its value is not used: clients can set it, and
    the member may have been renamed.
    """
    return instance.status.evacuated_from if ORIGIN_KEY in instance.status.volatile else 0


def set_origin(tx: Tx, id: str, member: int) -> None:
    """Record the evacuated member to which an instance returns when that member is restored. 0 removes the record."""
    status = expand(tx, id).status
    volatile = {key: value for key, value in status.volatile.items() if key != ORIGIN_KEY}
    if member:
        volatile[ORIGIN_KEY] = member_db.name_of(tx, member)
    if (changed := replace(status, evacuated_from=member, volatile=volatile)) != status:
        tx.put(STATUS, id, changed)


def set_stopped_for(tx: Tx, id: str, member: int) -> None:
    """Record that an instance must be started again after a member's evacuation or restore. 0 removes the record."""
    if (status := expand(tx, id).status).stopped_for != member:
        tx.put(STATUS, id, replace(status, stopped_for=member))


def is_copying(view: View, id: str) -> bool:
    """Return whether an instance's move is still copying data, and has not yet asked the instance to shut down."""
    instance = view.get(INSTANCES, id)
    is_moving = instance is not None and instance.phase == "moving" and instance.operation != FAILING_OVER
    return is_moving and not expand(view, id).status.stopped_for


def abort_copy(tx: Tx, id: str, source: int) -> None:
    """Roll back an instance's move from the member `source`, if the move is still copying data.

    Nothing happens if the instance has been asked to shut down for the move, or is on a shared pool.
    """
    if is_copying(tx, id) and not registry.find(pool_driver(tx, expand(tx, id).record.pool)).is_shared:
        move_db.roll_back(tx, id, source)
