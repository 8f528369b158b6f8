"""Who is no member any more: who is told so, and who is not believed because others say it.

A member that was away does not know who was removed meanwhile, and that one may be the first whom it meets
(raft/DESIGN.md, "A member that was away"). Refuses to change the configuration, which the log does."""

from collections.abc import Collection
from math import inf

from lxdnode.raft import membership
from lxdnode.raft.journal import Journal
from lxdnode.raft.state import State

HEARING = 0.5  # seconds after its start in which a member follows nobody before all others have spoken
ALONE = 3.0  # and before a majority has
TICK = 0.05  # meanwhile it steps so often; of a longer pause, in which it could hear nobody, no more counts
_DECISIVE = frozenset(
    {"append_entries", "snapshot", "removed", "request_vote", "response_vote", "next_node_idx", "stale"}
)
"""What changes documents or the term, or parts a member from the others."""


class Removals:
    """`tell` and `farewells` are about those whose removal was applied here, all else about what others say."""

    def __init__(self, journal: Journal, off: Collection[str] = ()) -> None:
        self._journal = journal
        self._dismissed: set[int] = set()
        self._spoke: set[int] = set()
        self._said: dict[int, frozenset[int]] = {}  # by each member: who was removed
        self._accused: frozenset[int] = frozenset()  # by anybody
        self._listened = 0.0  # seconds since the start
        self._is_open = self._is_credulous = "starts_hear_the_others" in off

    def tell(self, state: State, member: int) -> bool:
        """Whether it was removed, which it is told then. By what was applied, and thus committed: who is told gives up
        what it has, and an entry may be cut."""
        if member in self._journal.members or not self._journal.members.all:
            return False
        if removed := membership.is_removed(state, member):
            self._dismissed.add(member)
        return removed

    def farewells(self) -> set[int]:
        """Who is to be told now that it was removed."""
        dismissed, self._dismissed = self._dismissed, set()
        return dismissed

    def hear(self, member: int, gone: Collection[int]) -> None:
        """A member says who was removed, as far as it knows."""
        self._said[member] = frozenset(gone)
        self._accused |= self._said[member]

    def doubts(self, member: int) -> bool:
        """Whether another member says that this one was removed. Nobody can tell who of the two lies: when each says it
        of the other, neither is believed. Who is known here to be removed is not asked."""
        if member not in self._accused or self._is_credulous:
            return False
        return any(member in gone and one in self._journal.members for one, gone in self._said.items())

    def count(self, seconds: float) -> None:
        """So much time has passed since the last step."""
        self._listened += min(seconds, TICK)

    @property
    def pause(self) -> float:
        """Seconds within which the next step is wanted."""
        return inf if self._is_open or self._listened >= ALONE else TICK

    def lets_speak(self, member: int, kind: str) -> bool:
        """Whether a message is listened to."""
        self._is_open = self._is_open or self._have_spoken(member, self._listened)
        return kind == "gone" or not (self.doubts(member) or (kind in _DECISIVE and not self._is_open))

    def _have_spoken(self, member: int, age: float) -> bool:
        """Whether enough have, this member included: of three voters a removed one and this one are a majority. The
        first that each says is who was removed; a version that does not know this says anything else."""
        self._spoke.add(member)
        members, own = self._journal.members, self._journal.identity.member
        spoke = sum(voter == own or voter in self._spoke for voter in members.voters)
        waits = age < HEARING and not members.all - {own} <= self._spoke
        return age >= ALONE or not members.voters or (spoke >= members.quorum and not waits)
