"""Decide when a protected instance fails over because its storage pool is full, and describe such pools."""

from collections.abc import Sequence
from dataclasses import dataclass

from lxdnode.node.instances import failover_policy, failures, groups
from lxdnode.node.members.members import Members
from lxdnode.node.records.failover import FAILOVERS
from lxdnode.node.records.instance_keys import LEFT_FULL_POOL
from lxdnode.node.records.instances import Expanded
from lxdnode.node.store.tables import View


@dataclass(frozen=True, kw_only=True)
class Situation:
    """The facts that decide whether a protected instance fails over because its storage pool is full.

    Attributes:
        should_run: No user has stopped it.
        keeps_crashing: It has ended by itself several times in a row.
        was_forced_here: It has failed over to this member for lack of another replica, although the pool had no room.
        has_left_before: It or another instance of its group has been handed over for this reason, and no administrator
            has allowed that again. An instance that fills pools would otherwise fill each member's in turn.
    """

    should_run: bool = True
    keeps_crashing: bool = False
    was_forced_here: bool = False
    has_left_before: bool = False

    @property
    def calls_for_handover(self) -> bool:
        """Whether the instance should fail over from its full pool as soon as its standby has room."""
        return self.should_run and (self.keeps_crashing or self.was_forced_here) and not self.has_left_before


def situation_of(view: View, instance: Expanded) -> Situation:
    """Collect the facts that decide whether an instance fails over because its storage pool is full."""
    failure = failures.failure_of(view, instance)
    past = view.get(FAILOVERS, instance.id)
    return Situation(
        should_run=failover_policy.should_run(instance),
        keeps_crashing=failure is not None and failures.is_looping(failure),
        was_forced_here=past is not None and past.full_member == instance.record.member,
        has_left_before=any(LEFT_FULL_POOL in other.status.volatile for other in groups.of(view, instance)),
    )


def full_pool(instance: Expanded, members: Members) -> str:
    """Return the name of one of an instance's pools that is full on its member, or ""."""
    spaces = members.pool_space(instance.record.member)
    pools = failover_policy.pools_of(instance)
    return min((pool for pool in pools if pool in spaces and spaces[pool].is_full), default="")


def pool_without_room(group: Sequence[Expanded], members: Members, member: int) -> str:
    """Return the name of a pool that a group of instances needs and that has no room on a member, or "".

    A pool has no room if only its reserved free space is left.
    """
    spaces = members.pool_space(member)
    pools = {pool for instance in group for pool in failover_policy.pools_of(instance)}
    return min((pool for pool in pools if pool in spaces and spaces[pool].room <= 0), default="")
