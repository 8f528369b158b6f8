"""Who is in the cluster, read from the documents of table `members`: the Raft configuration follows from them.

Owns what phases and votes mean for Raft and which change comes next; refuses to write documents: the node does."""

from collections.abc import Collection
from dataclasses import dataclass

import msgspec

from lxdnode.raft.state import State
from lxdnode.raft.transaction import Members, Transaction

TABLE = "members"
RECEIVING = ("joining", "learner", "member", "leaving")
VOTING = ("member", "leaving")


class Member(msgspec.Struct, frozen=True):
    """What raft reads of a member document: msgpack with `phase` and `voter`, and a `fingerprint` that is only passed
    on. The other fields are the node's."""

    phase: str = "member"
    voter: bool = False
    fingerprint: str = ""


_decoder = msgspec.msgpack.Decoder(Member)


def neighbours(members: Members, own: int, told: frozenset[int], missing: Collection[int]) -> frozenset[int]:
    """Whom a member keeps links to: who has no vote needs them to those that can lead only, unless most of them are
    `missing`: the others may know who has replaced them. A copy that begins anew stays with whom it was `told` of,
    since the configurations of its past may lack who leads now."""
    among_learners = own not in members.voters and bool(members.voters) and not missing
    return told | (frozenset(members.voters) if among_learners else members.all)


def members_in(state: State) -> dict[int, Member]:
    """All member documents, the removed included, by number."""
    return {int(name): _decoder.decode(document.value) for name, document in state.group(TABLE, "").items()}


def is_removed(state: State, member: int) -> bool:
    """Whether a member was taken out; one that is not known yet was not."""
    document = state.get(TABLE, "", str(member))
    return document is not None and _decoder.decode(document.value).phase == "removed"


def removed(state: State) -> tuple[int, ...]:
    """The numbers of all that were taken out."""
    return tuple(number for number, member in members_in(state).items() if member.phase == "removed")


def keys(state: State) -> dict[str, int]:
    """The numbers of those that were not, by their fingerprints."""
    return {member.fingerprint: number for number, member in members_in(state).items() if member.phase != "removed"}


def configuration(state: State) -> Members:
    """Who votes and who receives the log. `voter` means nothing before a joiner has become a member."""
    documents = members_in(state)
    voters = [number for number, member in documents.items() if member.voter and member.phase in VOTING]
    receivers = [number for number, member in documents.items() if member.phase in RECEIVING]
    return Members(tuple(sorted(voters)), tuple(sorted(set(receivers) - set(voters))))


def concerns_members(transaction: Transaction) -> bool:
    return any(write.table == TABLE for write in transaction.writes)


def refusal(old: Members, new: Members, leader: int) -> str | None:
    """Why the leader must not append this change; None: it may. Majorities must overlap (paper 6)."""
    if not new.voters:
        return "a cluster needs a voter"
    if len(set(old.voters) ^ set(new.voters)) > 1:
        return "the vote of one member can be changed at a time"
    if leader not in new.voters:
        return "the leader cannot give up its own vote: it hands over the lead first"
    gone = old.all - new.all
    if gone & set(old.voters):
        return "a voter must be demoted before it is removed"
    return None


@dataclass(frozen=True, slots=True)
class VoteChange:
    """Put `voter` into the document of `member`, expecting its revision."""

    member: int
    voter: bool


@dataclass(frozen=True, slots=True)
class HandOver:
    """The leader is the one to lose its vote: another must lead first (`Log.hand_over`)."""


def plan(
    state: State, max_voters: int, reachable: Collection[int], caught_up: Collection[int], leader: int
) -> VoteChange | HandOver | None:
    """The next single step towards the wanted voters, for the leader to make; None when they are as they should be.

    Wanted is the largest odd number, up to `max_voters`, that there are voters and reachable spares for, with those
    that fetch a lost store and will be spares again (until then they are like voters that are away): so an even number
    is only passed through. Where it would cost a member that is there its vote, one that is away gets a vote as well:
    a majority of three is two, as of two, but then any two of the three will do. Voters that leave give up their vote
    once they are replaced, after those that are away: one that goes first would leave no majority behind. A voter that
    is away is replaced by a reachable spare, which is promoted before the absent one is demoted.

    `reachable` are those that were heard lately, with `leader`; a spare must be among `caught_up`
    (`Log.caught_up_members()`) as well, since a new voter that is far behind would keep every commit waiting.
    """
    documents = members_in(state)
    voters = [number for number, member in sorted(documents.items()) if member.voter and member.phase in VOTING]
    leaving = [number for number in voters if documents[number].phase == "leaving"]
    kept = [number for number in voters if number not in leaving]
    idle = [number for number, member in sorted(documents.items()) if member.phase == "member" and not member.voter]
    spares = [number for number in idle if number in reachable and number in caught_up]
    returning = [number for number, member in documents.items() if member.phase == "learner"]
    away = [number for number in kept if number not in reachable]
    absent = [] if away else [number for number in idle if number not in spares]
    wanted = min(max_voters, len(kept) + len(spares) + len(returning) + len(absent[:1]))
    wanted -= 1 - wanted % 2
    if spares and (len(kept) < wanted or (away and len(kept) == wanted)):
        return VoteChange(spares[0], voter=True)
    if absent and not leaving and len(kept) < wanted and len(kept) % 2 == 0:
        return VoteChange(absent[0], voter=True)
    surplus = away + [number for number in reversed(kept) if number not in away and number != leader]
    present = [number for number in leaving if number in reachable]
    gone = [number for number in voters if number not in reachable]
    demoted = gone + present if leaving and kept else surplus if len(kept) > max(wanted, 1) else []
    if not demoted:
        return None
    return HandOver() if demoted[0] == leader else VoteChange(demoted[0], voter=False)
