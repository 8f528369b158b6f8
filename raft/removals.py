"""Who has left and who has come, as members tell each other before their logs agree.

A member that was away knows neither. One that was removed may be the first whom it meets, and one that has joined may
lead (raft/DESIGN.md, "A member that was away"). Refuses to change the configuration, which the log does."""

from collections.abc import Collection
from math import inf

from lxdnode.raft import membership
from lxdnode.raft.core import Message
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
    """`greeting`, `tell` and `farewells` are about what was applied here, all else about what others say."""

    def __init__(self, journal: Journal, state: State, off: Collection[str] = ()) -> None:
        self._journal = journal
        self.greeting: Message = {}  # the first word on every link
        self._revision = -1
        self.renew(state)
        self._dismissed: set[int] = set()
        self._spoke: set[int] = set()
        self._said: dict[int, frozenset[int]] = {}  # by each member: who was removed
        self._keys: dict[int, dict[str, int]] = {}  # by each member: `membership.keys`
        self._accused: frozenset[int] = frozenset()  # by anybody
        self._listened = 0.0  # seconds since the start
        self._is_open = self._is_credulous = "starts_hear_the_others" in off

    def renew(self, state: State) -> bool:
        """Brings the greeting up to the documents; whether it has changed."""
        revision, before = state.group_revision(membership.TABLE, ""), self.greeting
        if revision == self._revision:
            return False
        self._revision = revision
        self.greeting = {"type": "gone", "members": membership.removed(state), "keys": membership.keys(state)}
        return self.greeting != before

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

    def hear(self, member: int, greeting: Message) -> None:
        """A member says who was removed and who is there, as far as it knows. Older versions tell no keys."""
        self._said[member], self._keys[member] = frozenset(greeting["members"]), greeting.get("keys", {})
        self._accused |= self._said[member]

    def doubts(self, member: int) -> bool:
        """Whether another member says that this one was removed. Nobody can tell who of the two lies: when each says it
        of the other, neither is believed. Who is known here to be removed is not asked."""
        if member not in self._accused or self._is_credulous:
            return False
        return any(member in gone and one in self._journal.members for one, gone in self._said.items())

    def vouched(self, fingerprint: str) -> int:
        """The number of the member whose key this is by the word of those that are known here; 0 for none. Nobody whom
        another calls removed vouches, or is vouched for. Of two numbers it is the newer: a server may join again."""
        if not self._is_open:  # the others may yet say that who vouches was removed
            return 0
        believed = (keys for one, keys in self._keys.items() if one in self._journal.members and not self.doubts(one))
        numbers = (keys.get(fingerprint, 0) for keys in believed)
        return max((number for number in numbers if not self.doubts(number)), default=0)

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
