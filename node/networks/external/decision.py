"""Decide which member answers for a fixed address, without I/O (doc/fixed-addresses.md, "When an address moves")."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from lxdnode.node.records.external_addresses import Reach

BETTER_FOR = 10.0
"""Seconds for which another member must have had better connectivity before a fixed address moves to that member."""
REROUTE_PAUSE = 300.0
"""Minimum seconds between two moves of an address to a member with better connectivity."""
_GATEWAY_RANKS = {"silent": 0, "resolves": 1, "answers": 2}


@dataclass(frozen=True)
class Paths:
    """The members' probe results for one fixed address: who reaches the gateway and the backends.

    All keys are member IDs.

    Attributes:
        reaches: The reports of the members that respond.
        backends: The name of each member with an instance that is a target of the address, and should run.
    """

    reaches: Mapping[int, Reach] = field(default_factory=dict)
    backends: Mapping[int, str] = field(default_factory=dict)

    def gateway(self, member: int) -> str:
        """Return how the LAN's default gateway responds to a member's probes (see `Reach.gateway`)."""
        return self.reaches[member].gateway if member in self.reaches else ""

    def lost_backends(self, member: int) -> list[str]:
        """Return the names of the members that have a backend, and that `member` cannot reach."""
        unreachable = self.reaches[member].unreachable if member in self.reaches else ()
        return [self.backends[other] for other in unreachable if other in self.backends]

    def is_off_lan(self, member: int) -> bool:
        """Return whether the gateway responds better to other members than to `member`.

        If the gateway responds to no member, no member counts as being off the LAN.
        """
        best = max((_GATEWAY_RANKS.get(reach.gateway, 0) for reach in self.reaches.values()), default=0)
        return _GATEWAY_RANKS.get(self.gateway(member), best) < best

    def outage(self, member: int) -> str:
        """Return why a fixed address would not work on a member, or "" if it would.

        The text is a phrase to follow the member's name, such as "does not reach the gateway of the LAN".
        """
        if self.is_off_lan(member):
            return "does not reach the gateway of the LAN"
        lost = self.lost_backends(member)
        if lost and len(lost) == len(self.backends):
            return f"does not reach the backends on {', '.join(lost)}"
        return ""

    def does_better(self, member: int, holder: int) -> bool:
        """Return whether a fixed address would work on `member`, while it fails on its present member `holder`."""
        has_lan = self.gateway(member) in _GATEWAY_RANKS or not self.is_off_lan(holder)
        return bool(self.outage(holder)) and has_lan and not self.outage(member)


@dataclass(frozen=True)
class Situation:
    """The facts that decide whether a fixed address moves to another member. Members are IDs, and times seconds.

    Attributes:
        successors: The members that could take the address, best first.
        target: The member to which the address is to move, or 0.
        is_target_stalled: The member `target` has been silent for only a moment.
        retirement: Why the holder must give up its addresses even without failover, as a phrase to follow its name, or
            "".
        problem: Why the holder cannot go on announcing this address, as a phrase to follow its name, or "".
        is_automatic: Addresses fail over.
        better_for: For how long each member has had better connectivity than the holder without a break.
        since_reroute: The time since the address last moved because another member had better connectivity.
    """

    holder: int
    successors: Sequence[int]
    paths: Paths = field(default_factory=Paths)
    target: int = 0
    is_target_stalled: bool = False
    retirement: str = ""
    problem: str = ""
    is_automatic: bool = True
    better_for: Mapping[int, float] = field(default_factory=dict)
    since_reroute: float = math.inf


class Decision(NamedTuple):
    """The ID of the member that is to answer for a fixed address, and the reason.

    The reason is a phrase to follow the name of the member that has the address now.
    """

    member: int
    reason: str


def decide(situation: Situation) -> Decision:
    """Decide whether a fixed address stays on its present member, or to which member it moves."""
    holder = situation.holder
    must_leave = situation.retirement or (situation.problem if situation.is_automatic else "")
    outage = situation.paths.outage(holder)
    if situation.target in situation.successors or situation.is_target_stalled:
        return Decision(situation.target, must_leave or outage or "was asked to pass it on")
    if must_leave and situation.successors:
        return Decision(situation.successors[0], must_leave)
    if must_leave:
        return Decision(holder, f"{must_leave}, but no member can take it")
    fault = situation.problem or outage
    if not fault:
        return Decision(holder, "has no reason to pass it on")
    if not situation.is_automatic:
        return Decision(holder, f"{fault}, and addresses do not fail over")
    better = [member for member in situation.successors if situation.paths.does_better(member, holder)]
    if not better:
        return Decision(holder, f"{outage}, and no other member does better")
    if situation.since_reroute < REROUTE_PAUSE:
        return Decision(holder, f"{outage}, and the address has moved for such a reason in the last five minutes")
    proven = [member for member in better if situation.better_for.get(member, 0.0) >= BETTER_FOR]
    if not proven:
        return Decision(holder, f"{outage}, and another member will take over if that lasts")
    return Decision(proven[0], outage)
