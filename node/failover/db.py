"""Queries and transaction functions for handovers, and for the records that failovers leave.

A handover is a requested failover of one group of instances, whose member may still be running.
"""

import time

import msgspec

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import Invalid
from lxdnode.node.failover import replica_db
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    FAILING_OVER,
    FAILOVERS,
    HANDOVERS,
    LEASES,
    MARKER,
    MOVE_COPIES,
    REPLICAS,
    TAKEOVERS,
    Divergence,
    Handover,
    handed_over_with,
    pending_handover,
)
from lxdnode.node.records.instances import INSTANCES, STOPPED, Expanded, expand
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.store.tables import Tx, View

_TIME_FORMAT = "%Y%m%d-%H%M%S"
_MAX_NAME_LENGTH = 63
_STARTS_FIRST = 30.0
"""Seconds after an instance's failover for which the starts of other instances may delay its replication."""


def diverged_suffix(at: float) -> str:
    """Return the suffix for the names of the volumes that a failover left behind at a given Unix time."""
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


def opened_name(record: Divergence) -> str:
    """Return the name, within its project, of the instance that diverged data becomes when it is opened."""
    return split_qualified(diverged_name(Kind.CONTAINER, record.name, record.container, record.suffix))[1]


def remove_member(tx: Tx, number: int) -> None:
    """Delete a removed member's failover records: its lease, its unfinished failovers and its copies of volumes."""
    key = str(number)
    for id in [id for id, handover in tx.peek.all(HANDOVERS) if handover.source == number]:
        tx.delete(HANDOVERS, id)
    for id in [id for id, takeover in tx.peek.all(TAKEOVERS) if takeover.member == number]:
        tx.delete(TAKEOVERS, id)
    for id in tx.state.groups(REPLICAS.name):
        if tx.peek.get(REPLICAS, key, id):
            tx.delete(REPLICAS, key, id)
    for id in tx.state.groups(MOVE_COPIES.name):
        if tx.peek.get(MOVE_COPIES, key, id):
            tx.delete(MOVE_COPIES, key, id)
    for table in (DIVERGENCES, DIVERGED):
        for id, _divergence in list(tx.all(table, key)):
            tx.delete(table, id, key)
    if tx.peek.get(LEASES, key):
        tx.delete(LEASES, key)


def is_failing_over(view: View, id: str, member: int) -> bool:
    """Return whether an instance has failed over to a member that has yet to create or activate its volumes."""
    instance = view.get(INSTANCES, id)
    return instance is not None and (instance.member, instance.operation) == (member, FAILING_OVER)


def is_fenced(view: View, id: str) -> bool:
    """Return whether a protected instance has certainly stopped, so that it can safely start elsewhere.

    That is so when its member's lease, the permission to run protected instances, has expired.
    """
    instance = view.get(INSTANCES, id)
    lease = view.get(LEASES, str(instance.member)) if instance else None
    return lease is not None and lease.state == "expired" and id in lease.containers


def is_assigned(view: View, id: str, member: int) -> bool:
    """Return whether the leader has chosen `member` to take over a protected instance from a failed member."""
    instance = view.get(INSTANCES, id)
    lease = view.get(LEASES, str(instance.member)) if instance else None
    is_target = lease is not None and lease.state == "expired" and lease.targets.get(id) == member
    return is_target and failover_policy.is_protected(view, id)


def unstarted_on(view: View, instance: Expanded) -> tuple[int, ...]:
    """Return the IDs of the members to which an instance has failed over, and which have not managed to start it.

    This applies only to an instance that should run.
    """
    past = view.get(FAILOVERS, instance.id)
    is_waiting = past and past.last_used_at == instance.status.last_used_at and failover_policy.should_run(instance)
    return past.tried if past and is_waiting else ()


def awaits_other_starts(view: View, id: str, now: float) -> bool:
    """Return whether an instance has just failed over, and other instances of its old member have not started yet.

    The instance's first replication copies all of its data, and would slow down those starts. `now` is the Unix time.
    """
    past = view.get(FAILOVERS, id)
    lease = view.get(LEASES, str(past.source)) if past else None
    if past is None or lease is None or not 0 <= now - past.at < _STARTS_FIRST:
        return False
    others = (expand(view, other) for other in lease.targets if other != id and view.get(INSTANCES, other))
    return any(other.record.member == past.source or unstarted_on(view, other) for other in others)


def handover_obstacle(view: View, id: str, source: int) -> str:
    """Return why a failover of an instance away from the member `source` cannot be requested, or "" if it can."""
    instance = view.get(INSTANCES, id)
    if instance is None or instance.member != source:
        return "it has been moved or deleted"
    lease = view.get(LEASES, str(source))
    if not (failover_policy.is_protected(view, id) and lease and id in lease.containers):
        return 'it is not protected (see "lxd-node failover list")'
    return ""


def request_handover(tx: Tx, id: str, handover: Handover) -> None:
    """Record a request to fail over an instance's group to another member (a handover).

    If such a request is already pending, the new one replaces it only if the new one accepts a loss of data.

    Raises:
        NodeError: An instance cannot be handed over.
    """
    for instance in groups.of(tx, expand(tx, id)):
        if reason := handover_obstacle(tx, instance.id, handover.source):
            raise Invalid(f'Cannot fail over instance "{instance.name}": {reason}')
        if pending_handover(tx, instance.id) and not handover.accepts_loss:
            raise Invalid(f'Instance "{instance.name}" is already failing over')
        volumes = tuple(replica_db.replicated_ids(tx.peek, [instance]))
        tx.put(HANDOVERS, instance.id, msgspec.structs.replace(handover, volumes=volumes))


def abort_handover(tx: Tx, handover: Handover, error: str) -> None:
    """Abort a requested failover if it is still pending. The instances' member may then start them again."""
    for id in handed_over_with(tx.peek, handover):
        if (pending := pending_handover(tx, id)) and pending.token == handover.token:
            tx.put(HANDOVERS, id, msgspec.structs.replace(pending, error=error))


class Release(msgspec.Struct, frozen=True):
    """A member's confirmation that it has stopped an instance, so that another member may take the instance over.

    `token` identifies the failover request that this answers.

    Attributes:
        replica_taken_at: The `taken_at` of the replica that has all of the instance's data, or 0 if no replica has.
    """

    token: str
    replica_taken_at: float = 0.0


def keep_stopped(tx: Tx, id: str) -> None:
    """Keep a stopped instance from starting by itself, because another copy of it may be running."""
    instance = expand(tx, id).record
    tx.is_mandatory = True
    tx.put(INSTANCES, id, msgspec.structs.replace(instance, config=instance.config | {"boot.autostart": "false"}))
    instance_db.transition(tx, id, STOPPED, last_state__power="STOPPED")
    if tx.get(HANDOVERS, id):
        tx.delete(HANDOVERS, id)
