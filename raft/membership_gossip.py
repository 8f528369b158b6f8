"""Exchange lists of removed members and member keys when peers connect, before their logs are in sync.

A member that was offline may first meet a peer that has since been removed, or a leader that has since joined (see
raft/DESIGN.md). This gossip never changes the Raft configuration.
"""

from collections.abc import Collection
from math import inf

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.fsm.state import State
from lxdnode.raft.storage.log import RaftLog

WAIT_FOR_ALL = 0.5  # Seconds after startup to wait for all other members before following a leader.
WAIT_FOR_MAJORITY = 3.0  # Seconds after startup to wait for a majority.
TICK = 0.05  # Step interval during that wait. A longer stall counts only this much.
_STATE_CHANGING = frozenset(
    {"append_entries", "snapshot", "removed", "request_vote", "response_vote", "next_node_idx", "stale"}
)
"""Message types that can change records or the term, or remove a member from the cluster."""


class MembershipGossip:
    """Tracks removed members, both from the local database and from what peers report.

    `greeting`, `notify_if_removed` and `take_removal_notices` use the local database. The other methods use the peers'
    reports.
    """

    def __init__(self, journal: RaftLog, state: State, disabled_checks: Collection[str] = ()) -> None:
        self._journal = journal
        self.greeting: Message = {}  # First message on every connection.
        self._revision = -1
        self.update_greeting(state)
        self._to_notify: set[int] = set()
        self._heard_from: set[int] = set()
        self._removed_by_peer: dict[int, frozenset[int]] = {}  # Removed members, by reporting peer.
        self._keys: dict[int, dict[str, int]] = {}  # Member keys, by reporting peer.
        self._reported_removed: frozenset[int] = frozenset()  # Reported as removed by any peer.
        self._elapsed = 0.0  # Seconds since startup.
        self._startup_wait_over = self._ignores_reports = "startup_membership_check" in disabled_checks

    def update_greeting(self, state: State) -> bool:
        """Rebuild the greeting sent to peers on connect, and return whether it changed.

        The greeting lists the removed members and the key fingerprints of all other members.
        """
        revision, before = state.group_revision(membership.TABLE, ""), self.greeting
        if revision == self._revision:
            return False
        self._revision = revision
        self.greeting = {"type": "gone", "members": membership.removed(state), "keys": membership.keys(state)}
        return self.greeting != before

    def notify_if_removed(self, state: State, member: int) -> bool:
        """Return whether a member was removed, and if so, queue a notification for it.

        Only applied entries count: a notified member discards its state, and an uncommitted entry could still be
        truncated.
        """
        if member in self._journal.members or not self._journal.members.all:
            return False
        if removed := membership.is_removed(state, member):
            self._to_notify.add(member)
        return removed

    def take_removal_notices(self) -> set[int]:
        """Return and clear the set of members that must be told that they were removed."""
        dismissed, self._to_notify = self._to_notify, set()
        return dismissed

    def on_greeting(self, member: int, hello: Message) -> None:
        """Record a peer's list of removed members and member keys."""
        self._removed_by_peer[member], self._keys[member] = frozenset(hello["members"]), hello.get("keys", {})
        self._reported_removed |= self._removed_by_peer[member]

    def is_reported_removed(self, member: int) -> bool:
        """Return whether any current member reports `member` as removed.

        If two members report each other, both are distrusted, since it is impossible to tell which one is lying.
        """
        if member not in self._reported_removed or self._ignores_reports:
            return False
        return any(member in peer and number in self._journal.members for number, peer in self._removed_by_peer.items())

    def reported_key_owner(self, fingerprint: str) -> int:
        """Return the ID of the member that owns a key fingerprint according to known peers, or 0 if there is none.

        Members reported as removed are ignored both as sources and as results. If there are two IDs, the newer one
        wins, because a server may rejoin.
        """
        if not self._startup_wait_over:  # Other peers may still report the source as removed.
            return 0
        member = (
            keys
            for member, keys in self._keys.items()
            if member in self._journal.members and not self.is_reported_removed(member)
        )
        numbers = (keys.get(fingerprint, 0) for keys in member)
        return max((number for number in numbers if not self.is_reported_removed(number)), default=0)

    def advance(self, seconds: float) -> None:
        """Advance the startup timer by the time elapsed since the last Raft step."""
        self._elapsed += min(seconds, TICK)

    @property
    def max_step_interval(self) -> float:
        """Maximum seconds until the next Raft step while waiting for peers at startup."""
        return inf if self._startup_wait_over or self._elapsed >= WAIT_FOR_MAJORITY else TICK

    def accepts_message(self, member: int, kind: str) -> bool:
        """Return whether a Raft message of type `kind` from `member` should be processed.

        The greeting, which lists removed members, is always accepted. Other messages are dropped if peers report the
        sender as removed. State-changing messages are also dropped at startup until enough peers have been heard from.
        """
        self._startup_wait_over = self._startup_wait_over or self._heard_enough_peers(member, self._elapsed)
        return kind == "gone" or not (
            self.is_reported_removed(member) or (kind in _STATE_CHANGING and not self._startup_wait_over)
        )

    def _heard_enough_peers(self, member: int, age: float) -> bool:
        """Record contact with `member`, and return whether enough peers have been heard to end the startup wait.

        A majority is not enough at first: of three voters, this member and a removed one form a majority. A peer's
        first message lists the removed members.
        """
        self._heard_from.add(member)
        members, own = self._journal.members, self._journal.identity.member
        heard_count = sum(voter == own or voter in self._heard_from for voter in members.voters)
        waits = age < WAIT_FOR_ALL and not members.all - {own} <= self._heard_from
        return age >= WAIT_FOR_MAJORITY or not members.voters or (heard_count >= members.quorum and not waits)
