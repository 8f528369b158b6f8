"""Enforce the Raft paper's safety rules on messages before pysyncobj sees them.

Each check is one function and has a test that fails when the check is disabled by name. This module has no clock of its
own.
"""

from collections.abc import Callable, Collection

from lxdnode.raft.consensus.pysyncobj_adapter import ELECTION_MIN, Consensus, Message
from lxdnode.raft.storage.log import RaftLog

Send = Callable[[int, Message], None]


class MessageChecker:
    """Filter between the network and pysyncobj that enforces Raft's rules on messages.

    Incoming messages go through `receive` and outgoing ones through `emit`. `acknowledge` sends the acknowledgements
    that were waiting for the disk.
    """

    def __init__(self, journal: RaftLog, send: Send, disabled_checks: Collection[str] = ()) -> None:
        self.core: Consensus
        self.journal = journal
        self.send = send
        self.disabled_checks = disabled_checks
        self.heard_at = float("-inf")  # When the current term's leader was last heard from.
        self.not_before = 0  # Index at which the cluster recorded that this member lost its log.
        self.resent_in: dict[int, int] = {}  # Leader only: round started by each member's last rejection.
        self._votes: tuple[int, set[int]] = (0, set())
        self._compared = 0  # Last index covered by the current AppendEntries.
        self._match_index = 0  # Last index at which the local log matches it.
        self._round = 0  # Read round of the current AppendEntries.
        self._reply_required = True  # Whether the current AppendEntries requires a reply.
        self._pending_ack: Message | None = None  # Pending acknowledgement to the leader.
        self._pending_ack_to = 0
        self._sent_index = 0

    @property
    def is_resyncing(self) -> bool:
        """Whether this member lost its Raft log and is still catching up.

        Resynchronization ends when the log entry that recorded the loss is on disk. Until then, this member's
        membership configuration is outdated, and any candidate's log would look up to date.
        """
        return self.journal.durable < self.not_before

    # Incoming messages.

    def receive(self, now: float, member: int, message: Message) -> None:
        """Run the checks on an incoming Raft message, and pass it to pysyncobj if all of them accept it."""
        kind = message["type"]
        for check in (*_ALL, *_CHECKS.get(kind, ())):
            if check.__name__ in self.disabled_checks:
                continue
            admitted = check(self, now, member, message)
            if admitted is None:
                return
            message = admitted
        if kind == "append_entries":
            self._append(now, member, message)
        elif kind == "next_node_idx":
            self._on_append_response(now, member, message)
        else:
            self.core.receive(now, member, message)

    def _append(self, now: float, member: int, message: Message) -> None:
        if message["term"] >= self.core.term:
            self.heard_at = now
        self._round = message.get("round", 0)
        self._reply_required = message.get("asks", True)
        compared = message.get("prevLogIdx", 0) + len(message.get("entries", ()))
        self._compared, self._match_index = message.get("compared", compared), 0
        self.core.receive(now, member, message)  # Replies through `emit`, unless there was nothing to compare.
        if "commit_only_matched" in self.disabled_checks:
            self._match_index = self.journal.last
        self.core.follow_commit(min(message["commit_index"], self._match_index))
        if "prevLogIdx" not in message and self._reply_required and "reject_missing_prefix" not in self.disabled_checks:
            self._queue_response(
                member, {"type": "next_node_idx", "next_node_idx": 0, "success": False, "reset": False}
            )

    def _on_append_response(self, now: float, member: int, message: Message) -> None:
        before = self.core.next_index(member)
        self.core.receive(now, member, message)
        for check in _AFTER_ANSWERS:
            if check.__name__ not in self.disabled_checks:
                check(self, member, message, before)
        self.core.release_acknowledged(member)

    # Outgoing messages.

    def emit(self, member: int, message: Message) -> None:
        """Send an outgoing pysyncobj message, adding the current Raft term.

        AppendEntries messages and their responses also carry the round number used to confirm reads. Acknowledgements
        are held until the entries are synced to disk.
        """
        if message["type"] == "next_node_idx":
            self._queue_response(member, message)
            return
        message["term"] = message.get("term", self.core.term)
        if message["type"] == "append_entries":
            message["round"] = self.core.round
        self.send(member, message)

    def _queue_response(self, member: int, message: Message) -> None:
        message |= {"term": self.core.term, "round": self._round}
        if message["success"]:
            self._match_index = self._compared
            if "ack_only_matched" not in self.disabled_checks:
                message["next_node_idx"] = self._compared + 1
            if self._reply_required or self._pending_ack is None or self._pending_ack["term"] != message["term"]:
                self._sent_index = -1
            self._pending_ack, self._pending_ack_to = message, member
            return
        if message["reset"]:
            # The logs always agree up to the local commit index, so back up in one step instead of entry by entry.
            message["next_node_idx"] = min(message["next_node_idx"], max(self.journal.commit, self.journal.base) + 1)
        self.send(member, message)

    def acknowledge(self) -> None:
        """Acknowledge the last AppendEntries up to the highest index that matches and is on disk.

        A further acknowledgement is sent whenever more of the entries have been synced.
        """
        pending = self._pending_ack
        if pending is None or pending["term"] != self.core.term:
            self._pending_ack = None
            return
        index = pending["next_node_idx"] - 1
        if "fsync_before_ack" not in self.disabled_checks:
            index = min(index, self.journal.durable)
        if index != self._sent_index:
            self._sent_index = index
            self.send(self._pending_ack_to, pending | {"next_node_idx": index + 1})

    def votes_of(self, term: int) -> set[int]:
        if self._votes[0] != term:
            self._votes = (term, set())
        return self._votes[1]


MessageCheck = Callable[[MessageChecker, float, int, Message], Message | None]


# Checks for all messages.


def reject_stale_term(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Reject a message from an older term and tell the sender, so that a deposed leader steps down (Raft, 5.1)."""
    if message["term"] >= guard.core.term:
        return message
    if message["type"] != "stale":
        guard.send(member, {"type": "stale", "term": guard.core.term})
    return None


def adopt_newer_term(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Adopt a newer term seen in any message (Raft, 5.1). pysyncobj does so for only two message types."""
    if message["term"] > guard.core.term and message["type"] not in ("request_vote", "append_entries"):
        if member in guard.journal.members:
            guard.core.adopt_term(message["term"])
        return None
    return message if message["type"] != "stale" else None


# Checks for AppendEntries.


def keep_matching_entries(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Rewrite an AppendEntries message so that only conflicting log entries are truncated (Raft, 5.3).

    pysyncobj truncates everything after prevLogIdx. Entries already in the local log are therefore removed from the
    message. If none remain, prevLogIdx is set to the end of the local log.
    """
    if "prevLogIdx" not in message:
        return message
    journal = guard.journal
    previous, term = message["prevLogIdx"], message["prevLogTerm"]
    entries = list(message["entries"])
    while previous < journal.base and entries:  # Long since committed, so the leader has the same entry.
        _, previous, term = entries.pop(0)
    if previous < journal.base:
        previous, term = journal.base, journal.term_at(journal.base)
    if journal.term_at(previous) != term:
        return message | {"prevLogIdx": previous, "prevLogTerm": term, "entries": entries}
    while entries and journal.term_at(entries[0][1]) == entries[0][2]:
        _, previous, term = entries.pop(0)
    compared = previous + len(entries)
    if not entries and previous < journal.last:
        previous, term = journal.last, journal.last_term
    return message | {"prevLogIdx": previous, "prevLogTerm": term, "entries": entries, "compared": compared}


# Checks for votes.


def require_newer_log_from_non_member(
    guard: MessageChecker, now: float, member: int, message: Message
) -> Message | None:
    """Accept a vote request from a non-member only if its log is ahead of the local log.

    The candidate may have joined in entries that this member lacks, and may need its vote (Raft dissertation, 4.1).
    Removed members are handled before this check.
    """
    theirs = message["last_log_term"], message["last_log_index"]
    is_ahead = theirs > (guard.journal.last_term, guard.journal.last)
    return message if is_ahead or member in guard.journal.members else None


def withhold_vote_during_resync(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Drop vote requests while this member is resynchronizing a lost Raft log.

    Otherwise members that lost their logs could elect a leader that lacks committed entries (raft/DESIGN.md).
    """
    return None if guard.is_resyncing else message


def withhold_vote_while_leader_is_alive(
    guard: MessageChecker, now: float, member: int, message: Message
) -> Message | None:
    """Drop vote requests while the leader is alive, except in a leadership transfer (Raft dissertation, 4.2.3)."""
    if message.get("transfer"):
        return message
    return None if guard.core.is_leader or now - guard.heard_at < ELECTION_MIN else message


def repeat_granted_vote(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Resend the vote if the candidate that received it asks again in the same term (Raft, 5.2)."""
    journal = guard.journal
    if message["term"] != guard.core.term or journal.vote != member or guard.core.is_leader:
        return message
    guard.send(member, {"type": "response_vote", "term": message["term"]})
    return None


def count_only_voters(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Count a vote only if it comes from a voter in the local membership configuration."""
    return message if member in guard.journal.members.voters else None


def drop_duplicate_votes(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Drop duplicate votes, because pysyncobj counts messages rather than members."""
    votes = guard.votes_of(message["term"])
    if member in votes:
        return None
    votes.add(member)
    return message


# Checks for AppendEntries responses.


def drop_responses_of_removed_members(
    guard: MessageChecker, now: float, member: int, message: Message
) -> Message | None:
    """Drop AppendEntries responses from removed members, on which pysyncobj would raise KeyError."""
    return message if member in guard.journal.members else None


def drop_responses_beyond_log(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Drop AppendEntries responses that refer to entries beyond the end of the leader's log."""
    return message if message["next_node_idx"] - 1 <= guard.journal.last else None


def drop_duplicate_rejections(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Resend entries only once when a follower rejects several pipelined AppendEntries messages.

    The first rejection starts a new round, and rejections from earlier rounds do not trigger another resend.
    """
    if not message["reset"]:
        return message
    if message.get("round", 0) < guard.resent_in.get(member, 0):
        return message | {"reset": False}
    guard.core.round += 1
    guard.resent_in[member] = guard.core.round
    return message


def resend_lost_entries(guard: MessageChecker, now: float, member: int, message: Message) -> Message | None:
    """Lower a follower's match index when it rejects entries that it had acknowledged.

    This happens when its database or synced data was lost. The entries would otherwise never be resent. Entries already
    committed stay committed.
    """
    if message["reset"]:
        guard.core.lower_match_index(member, message["next_node_idx"] - 1)
    return message


def keep_next_index_on_ack(guard: MessageChecker, member: int, message: Message, before: int) -> None:
    """Keep an acknowledgement from lowering the next index, which would resend pipelined entries."""
    if message["success"]:
        guard.core.set_next_ahead(member, max(before, guard.core.match_index(member) + 1))


def limit_next_index_on_rejection(guard: MessageChecker, member: int, message: Message, before: int) -> None:
    """Keep a rejection from raising the next index.

    A later pipelined rejection may name a higher index, and following it would skip the conflicting entries.
    """
    if message["reset"]:
        guard.core.set_next(member, max(guard.core.match_index(member) + 1, min(before, message["next_node_idx"])))


_ALL: tuple[MessageCheck, ...] = (reject_stale_term, adopt_newer_term)
_CHECKS: dict[str, tuple[MessageCheck, ...]] = {
    "append_entries": (keep_matching_entries,),
    "request_vote": (
        require_newer_log_from_non_member,
        withhold_vote_during_resync,
        withhold_vote_while_leader_is_alive,
        repeat_granted_vote,
    ),
    "response_vote": (count_only_voters, drop_duplicate_votes),
    "next_node_idx": (
        drop_responses_of_removed_members,
        drop_responses_beyond_log,
        drop_duplicate_rejections,
        resend_lost_entries,
    ),
}

_AFTER_ANSWERS = (keep_next_index_on_ack, limit_next_index_on_rejection)
NAMES = tuple(check.__name__ for rules in (_ALL, *_CHECKS.values(), _AFTER_ANSWERS) for check in rules)
"""Names of all checks, by which tests can disable them."""
