"""List the copies of a volume in the cluster, with the member that has each copy and the age of its data."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    MOVE_COPIES,
    Divergence,
    Replica,
    replicas_of,
    takeover_of,
)
from lxdnode.node.storage.retirement import original_of
from lxdnode.node.store.tables import Table, View


@dataclass(frozen=True)
class VolumeCopy:
    """One complete copy of a volume.

    Attributes:
        kind: `move` is what a move has brought to its target, or has left on its source.
        member: ID of the member that has it.
        until: Unix time from which it may lack writes. It is infinity for the original.
        replica: The record of a replica.
        key: The key of the record of diverged data.
    """

    kind: Literal["original", "replica", "diverged", "move"]
    member: int
    until: float
    replica: Replica | None = None
    key: str = ""


def copies_of(view: View, id: str) -> list[VolumeCopy]:
    """Return the copies of the root volume or custom volume with an ID, newest first.

    Copies that are incomplete or are being deleted are left out. So is the original that a takeover has yet to create.
    """
    found = list(view.cached(_diverged_copies, lambda: _diverged_copies(view)).get(id, ()))
    original = original_of(view, id)
    if original and not takeover_of(view, id):
        found.append(VolumeCopy("original", original.member, math.inf))
    for member, replica in replicas_of(view, id).items():
        if replica.copies and not replica.is_being_deleted:
            found.append(VolumeCopy("replica", member, replica.taken_at, replica))
    for key, copy in view.all(MOVE_COPIES, id):
        if copy.taken_at and not copy.is_discarded:
            found.append(VolumeCopy("move", int(key), copy.taken_at))
    return sorted(found, key=lambda copy: copy.until, reverse=True)


def divergences(view: View) -> Iterator[tuple[Table[Divergence], int, str, Divergence]]:
    """Yield (table, member ID, key, record) for all volumes that failovers have left behind on old members."""
    for table in (DIVERGENCES, DIVERGED):
        for member in view.state.groups(table.name):
            yield from ((table, int(member), key, record) for key, record in view.all(table, member))


def _diverged_copies(view: View) -> dict[str, list[VolumeCopy]]:
    """Return all diverged data by volume ID. The status of all instances would otherwise be quadratic."""
    found = defaultdict[str, list[VolumeCopy]](list)
    for _table, member, key, record in divergences(view):
        if not (record.is_discarded or record.is_retired):
            for id in record.volume_ids:
                found[id].append(VolumeCopy("diverged", member, record.until, key=key))
    return dict(found)
