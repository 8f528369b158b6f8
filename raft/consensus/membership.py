"""Derive the Raft configuration from the `members` table, and plan voter promotions and demotions."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Members, Transaction

TABLE = "members"
RECEIVING = ("joining", "learner", "member", "leaving")
VOTING = ("member", "leaving")


class Member(msgspec.Struct, frozen=True):
    """The fields of a member record that the Raft layer reads. `fingerprint` is only passed on to peers."""

    phase: str = "member"
    voter: bool = False
    fingerprint: str = ""


_decoder = msgspec.msgpack.Decoder(Member)


def peers_to_connect(members: Members, own: int, known: frozenset[int], missing: Collection[int]) -> frozenset[int]:
    """Return the members that this member should keep Raft connections to.

    A learner connects only to voters, unless a majority of them is unreachable (`missing`); other learners may then
    know their replacements. Members in `known` are always included, because the old configurations in a log that is
    being resynchronized may lack the current leader.
    """
    among_learners = own not in members.voters and bool(members.voters) and not missing
    return known | (frozenset(members.voters) if among_learners else members.all)


def members_in(state: State) -> dict[int, Member]:
    """Return all member records by member ID, including those of removed members."""
    return {int(name): _decoder.decode(document.value) for name, document in state.group(TABLE, "").items()}


def is_removed(state: State, member: int) -> bool:
    """Return whether a member is recorded as removed. An unknown member ID is not."""
    document = state.get(TABLE, "", str(member))
    return document is not None and _decoder.decode(document.value).phase == "removed"


def removed(state: State) -> tuple[int, ...]:
    """Return the IDs of all removed members."""
    return tuple(number for number, member in members_in(state).items() if member.phase == "removed")


def keys(state: State) -> dict[str, int]:
    """Return a map from key fingerprint to member ID for all members that have not been removed."""
    return {member.fingerprint: number for number, member in members_in(state).items() if member.phase != "removed"}


def configuration(state: State) -> Members:
    """Return the voters and learners defined by the member records. A member that is still joining never votes."""
    documents = members_in(state)
    voters = [number for number, member in documents.items() if member.voter and member.phase in VOTING]
    receivers = [number for number, member in documents.items() if member.phase in RECEIVING]
    return Members(tuple(sorted(voters)), tuple(sorted(set(receivers) - set(voters))))


def changes_membership(transaction: Transaction) -> bool:
    return any(write.table == TABLE for write in transaction.writes)


def rejection_reason(old: Members, new: Members, leader: int) -> str | None:
    """Return why the leader must reject a membership change, or None if the change is allowed.

    The old and new majorities must overlap (Raft paper, section 6).
    """
    if not new.voters:
        return "the cluster must have at least one voter"
    if len(set(old.voters) ^ set(new.voters)) > 1:
        return "only one voter can be added or removed at a time"
    if leader not in new.voters:
        return "the leader cannot be demoted: transfer leadership first"
    removed = old.all - new.all
    if removed & set(old.voters):
        return "a voter must be demoted before it is removed"
    return None


@dataclass(frozen=True, slots=True)
class VoteChange:
    """Planned step: promote or demote `member` by setting `voter` in its record, with a revision check."""

    member: int
    voter: bool


@dataclass(frozen=True, slots=True)
class TransferLeadership:
    """Planned step: transfer leadership, because the leader is the next voter to be demoted."""


@dataclass(frozen=True, slots=True)
class VoterTraits:
    """What the choice of voters considers about a member. Members of one `domain` are likely to fail together."""

    domain: str = ""
    is_witness: bool = False


Traits = Mapping[int, VoterTraits]
_ORDINARY = VoterTraits()


def _cost(voters: Iterable[int], traits: Traits) -> tuple[int, int]:
    """Rate a set of voters against others of its size. The lowest is spread most evenly, then has most witnesses.

    A witness is the worst choice for a single voter, on which the whole cluster depends.
    """
    chosen = [traits.get(number, _ORDINARY) for number in voters]
    witnesses = sum(voter.is_witness for voter in chosen)
    concentration = sum(count**2 for count in Counter(voter.domain for voter in chosen).values())
    return concentration, witnesses if len(chosen) == 1 else -witnesses


def by_preference(
    spares: Iterable[int], voters: Collection[int], traits: Traits, lost: Collection[int] = ()
) -> list[int]:
    """Sort spares by how well each would complement the `voters`. The domains of `lost` voters win a tie."""
    vacant = {traits.get(number, _ORDINARY).domain for number in lost}
    return sorted(
        spares,
        key=lambda spare: (_cost([*voters, spare], traits), traits.get(spare, _ORDINARY).domain not in vacant, spare),
    )


def plan_voter_change(
    state: State,
    max_voters: int,
    reachable: Collection[int],
    caught_up: Collection[int],
    leader: int,
    traits: Traits | None = None,
) -> VoteChange | TransferLeadership | None:
    """Return the leader's next step toward the desired set of voters, or None if no change is needed.

    The target is the largest odd number up to `max_voters` that current voters and reachable spares can fill.
    Resynchronizing members count like offline voters. An even number of voters is only transitional. Rather than demote
    an online member to reach an odd number, an offline one is promoted: the quorum is two for both two and three
    voters, but with three, any two suffice.

    An offline voter is replaced by promoting a spare first and demoting it afterwards. Leaving voters are demoted once
    they are replaced, and after offline voters, so that quorum is preserved. The same two steps swap a voter for a
    spare if that spreads the voters over more failure domains, or gives a witness a vote.

    Args:
        reachable: Members heard from recently, including the leader.
        caught_up: Members whose logs are up to date. A spare must be among them, since a lagging voter would stall
            commits.
    """
    documents, traits = members_in(state), traits or {}
    voters = [number for number, member in sorted(documents.items()) if member.voter and member.phase in VOTING]
    leaving = [number for number in voters if documents[number].phase == "leaving"]
    kept = [number for number in voters if number not in leaving]
    idle = [number for number, member in sorted(documents.items()) if member.phase == "member" and not member.voter]
    spares = [number for number in idle if number in reachable and number in caught_up]
    returning = [number for number, member in documents.items() if member.phase == "learner"]
    offline = [number for number in kept if number not in reachable]
    absent = [] if offline else [number for number in idle if number not in spares]
    wanted = min(max_voters, len(kept) + len(spares) + len(returning) + len(absent[:1]))
    wanted -= 1 - wanted % 2
    online = [number for number in kept if number not in offline]
    if spares and (len(kept) < wanted or (offline and len(kept) == wanted)):
        return VoteChange(by_preference(spares, online, traits, offline + leaving)[0], voter=True)
    if spares and not leaving and len(kept) == wanted > 1:
        swaps = ((_cost({*kept, spare} - {voter}, traits), spare) for spare in spares for voter in kept)
        cost, spare = min(swaps)
        if cost < _cost(kept, traits):
            return VoteChange(spare, voter=True)
    if absent and not leaving and len(kept) < wanted and len(kept) % 2 == 0:
        return VoteChange(absent[0], voter=True)
    surplus = offline + sorted(
        online, key=lambda number: (_cost(set(kept) - {number}, traits), number == leader, -number)
    )
    present = [number for number in leaving if number in reachable]
    unreachable = [number for number in voters if number not in reachable]
    demoted = unreachable + present if leaving and kept else surplus if len(kept) > max(wanted, 1) else []
    if not demoted:
        return None
    return TransferLeadership() if demoted[0] == leader else VoteChange(demoted[0], voter=False)
