"""Describe the data that would be lost if a member were removed from the cluster."""

from lxdnode.drivers.storage import registry
from lxdnode.node.failover import copies, freshness
from lxdnode.node.failover.inventory import copies_of
from lxdnode.node.instances import failover_policy
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.records.failover import MOVE_COPIES, REPLICAS
from lxdnode.node.storage.retirement import original_of, volume_ref
from lxdnode.node.store.tables import View

_NOUNS = {"replica": "a replica", "diverged": "diverged data", "move": "a copy from a move"}


def of_volume(view: View, id: str, member: int, members: Members) -> str:
    """Describe the copies of an instance or custom volume that would remain if its member were removed."""
    if registry.find(failover_policy.pool_driver(view, volume_ref(view, id).pool)).is_shared:
        return "its data stays in the shared pool"
    newest = next((copy for copy in copies_of(view, id) if copy.member != member), None)
    if newest is None:
        return "no other member has a copy, so all of its data will be lost"
    report = freshness.report_of(members, member)
    until = to_datetime(report.current_at([newest.replica]) if newest.replica else newest.until)
    holder = name_of(view, newest.member)
    return f"{holder} keeps {_NOUNS[newest.kind]} with {copies.period(None, until)}, and later writes will be lost"


def last_reachable_copies(view: View, member: int, members: Members) -> list[str]:
    """Describe the copies of volumes on a member that are the only reachable ones, as a warning before its removal.

    These are replicas and leftovers of moves for which all other copies are on offline members.
    """
    reachable = members.reachable() - {member}
    found = []
    for id in sorted({*view.state.groups(REPLICAS.name), *view.state.groups(MOVE_COPIES.name)}):
        original = original_of(view, id)
        holders = {copy.member for copy in copies_of(view, id)}
        if original and original.member != member and member in holders and holders.isdisjoint(reachable):
            found.append(
                f"copy of the {original.volume.on_host} on {name_of(view, member)}: the original is on "
                f"{name_of(view, original.member)}, which is offline"
            )
    return found


def diverged_data(view: View, member: int, members: Members) -> list[str]:
    """Describe the diverged data that would be lost with the removal of a member, with one line for each entry."""
    found = (copies.describe(view, entry, members) for entry in copies.listed(view) if entry.member == member)
    return [
        f"diverged data {copy.name} of {copy.location}: {copies.period(copy.since, copy.until)} will be lost"
        for copy in found
    ]
