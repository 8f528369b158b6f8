"""What may be written about the cluster and its members (spec/clustering.md, raft/DESIGN.md, "Members")."""

from collections.abc import Iterable

import msgspec

from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.members.records import CLUSTER, CLUSTERS, KIND, MEMBERS, SERVING, STANDALONE, Cluster, Member, Phase
from lxdnode.node.settings import logins
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.store.levels import newer
from lxdnode.node.wire.fingerprint import fingerprint_of_pem
from lxdnode.node.wire.keypair import KeyPair, have_one_key
from lxdnode.raft.transaction import LEVEL


def is_clustered(view: View) -> bool:
    """Whether the store is a cluster: its first member was given a name."""
    cluster = view.get(CLUSTERS, CLUSTER)
    return cluster is not None and cluster.enabled


def shown_pair(view: View) -> KeyPair | None:
    """The key pair that the cluster's servers show, once it was replaced; before that only `cluster.key` has it."""
    cluster = view.get(CLUSTERS, CLUSTER)
    return KeyPair(cluster.certificate, cluster.private_key) if cluster and cluster.private_key else None


def show(draft: Draft, pair: KeyPair) -> None:
    """Has all servers of the cluster show another pair."""
    cluster = draft.get(CLUSTERS, CLUSTER)
    if cluster is None or not cluster.enabled:
        raise Invalid("This server is not in a cluster: lxd-node certificate replaces its own certificate")
    draft.put(CLUSTERS, CLUSTER, msgspec.structs.replace(cluster, certificate=pair.certificate, private_key=pair.key))


def check_upgraded(needed: Iterable[Member]) -> None:
    """Invalid while one of some members runs the first release, which knows one certificate of the cluster alone: with
    another one it would be cut off."""
    if older := ", ".join(member.name for member in needed if not member.proves_itself):
        raise Invalid(f"Nothing was changed: {older} must be upgraded first, for this replaces the certificate")


def check_no_members_key(view: View, pair: KeyPair) -> None:
    """Invalid for a member's own key: all get that of the cluster, and could pose as that member once removed."""
    for _id, one in view.all(MEMBERS) if is_clustered(view) else ():
        is_its = pair.fingerprint == one.next_fingerprint or have_one_key(pair.certificate, one.certificate)
        if is_its and one.phase != "removed":
            raise Invalid(f"This key is the own one of member {one.name}: the cluster needs another")


def check_own_key(view: View, number: int, certificate: str) -> None:
    """Invalid when the key of a certificate is no secret of the member with that number: the cluster's, or another
    member's."""
    cluster = view.get(CLUSTERS, CLUSTER)
    if cluster is not None and have_one_key(certificate, cluster.certificate):
        raise Invalid("This key is the cluster's, which all members have: a member needs one of its own")
    for _id, other in view.all(MEMBERS):
        if other.number != number and other.phase != "removed" and have_one_key(certificate, other.certificate):
            raise Invalid(f"This key is another member's, that of {other.name}: a member needs one of its own")


def members(view: View) -> list[Member]:
    """The members that serve, by number."""
    return sorted((m for _id, m in view.all(MEMBERS) if m.phase in SERVING), key=lambda member: member.number)


def find_member(view: View, number: int) -> Member | None:
    """A member by number, whatever its phase."""
    return view.get(MEMBERS, str(number))


def named(view: View, name: str) -> Member:
    """A serving member by name. NotFound with LXD's words."""
    found = next((m for m in members(view) if m.name == name), None)
    if found is None:
        raise NotFound(f"Node '{name}' not found")
    return found


def targeted(view: View, name: str) -> int:
    """The number of the member that `?target=NAME` means (spec/clustering.md 5). NodeError with LXD's words."""
    try:
        return named(view, name).number
    except NotFound:
        raise NodeError(f"No cluster member called '{name}'") from None


def name_of(view: View, number: int) -> str:
    """The name of a member, as containers and volumes show it in `location`."""
    found = find_member(view, number)
    return found.name if found else STANDALONE


def first_member(draft: Draft, fresh: Member) -> None:
    """The member of a new store: the only one, and its voter."""
    draft.put(CLUSTERS, CLUSTER, Cluster())
    draft.put(MEMBERS, str(fresh.number), msgspec.structs.replace(fresh, level=LEVEL))
    draft.name(KIND, fresh.name, str(fresh.number))


def pins(view: View, found: Member) -> set[str]:
    """The fingerprints by which a member is known when it is dialled. While its program is of the first release the
    cluster's is one of them, so that members can be upgraded one at a time."""
    known = {found.fingerprint, found.next_fingerprint} - {""}
    if not found.proves_itself and (shown := view.get(CLUSTERS, CLUSTER)) and shown.certificate:
        known.add(fingerprint_of_pem(shown.certificate))
    return known


def start(draft: Draft, number: int, own: KeyPair, version: str) -> Member:
    """Records a start of a member's daemon: a new incarnation, and what may have changed while it was away.

    A member that fell right before the last step of its join takes that step now; one whose store was lost and fetched
    is a member like any other again."""
    old = _known(draft, number)
    new = msgspec.structs.replace(
        old,
        incarnation=old.incarnation + 1,
        level=LEVEL,
        level_of=old.incarnation + 1,
        proves_of=old.incarnation + 1,
        phase="member" if old.phase in ("joining", "learner") else old.phase,
        fingerprint=own.fingerprint,
        certificate=own.certificate,
        next_fingerprint="",
        version=version,
    )
    draft.put(MEMBERS, str(number), new)
    return new


def announce_key(draft: Draft, number: int, fingerprint: str) -> None:
    """Records that a member is about to take another key: until it has (`take_key`) it is known by both."""
    if any(fingerprint == other.fingerprint for other in members(draft) if other.number != number):
        raise Invalid("This certificate is another member's")
    draft.put(MEMBERS, str(number), msgspec.structs.replace(_known(draft, number), next_fingerprint=fingerprint))


def take_key(draft: Draft, number: int, own: KeyPair) -> None:
    """Records a member's new key as its only one."""
    taken = msgspec.structs.replace(
        _known(draft, number), fingerprint=own.fingerprint, certificate=own.certificate, next_fingerprint=""
    )
    draft.put(MEMBERS, str(number), taken)


def move(draft: Draft, number: int, address: str) -> None:
    """Records a member's new address. Invalid when it is another member's."""
    for other in members(draft):
        if other.number != number and other.address == address:
            raise Invalid(f"cluster already has node with address {address}")
    draft.put(MEMBERS, str(number), msgspec.structs.replace(_known(draft, number), address=address))


def bootstrap(draft: Draft, number: int, name: str, address: str, certificate: str) -> None:
    """Makes a standalone server the first member of a cluster. NodeError with LXD's words (spec/clustering.md 3.1)."""
    if is_clustered(draft):
        raise NodeError("the node is already part of a cluster")
    if not address:
        raise NodeError("no core.https_address config is set on this node")
    check_name(name)
    old = _known(draft, number)
    draft.put(CLUSTERS, CLUSTER, Cluster(enabled=True, certificate=certificate))
    draft.put(MEMBERS, str(number), msgspec.structs.replace(old, name=name, address=address))
    draft.unname(KIND, old.name)
    draft.name(KIND, name, str(number))


def stand_alone(draft: Draft, number: int) -> None:
    """Makes the last member of a cluster a server that is in none, whatever the others have made of it."""
    old = find_member(draft, number)
    assert old is not None, "a store knows whose it is"
    draft.put(CLUSTERS, CLUSTER, Cluster())
    alone = msgspec.structs.replace(old, name=STANDALONE, address="", phase="member", voter=True)
    draft.put(MEMBERS, str(number), alone)
    if draft.find(KIND, old.name) == str(number):
        draft.unname(KIND, old.name)
    draft.name(KIND, STANDALONE, str(number))


def check_name(name: str) -> None:
    """Any text that can stand in a URL and on one line of a list."""
    if not name or "/" in name or any(character <= " " for character in name):
        raise Invalid(
            f"Invalid member name '{name}': it may not be empty nor hold slashes, blanks or control characters"
        )


def accept(draft: Draft, joiner: Member) -> Member:
    """Lets a server join: its document, in phase joining, with the next number. Invalid with LXD's words."""
    if not is_clustered(draft):
        raise Invalid("clustering not enabled")
    check_name(joiner.name)
    if not joiner.address:
        raise Invalid("node address must not be empty")
    if joiner.level < draft.state.level:
        raise Invalid(
            f"level mismatch: cluster has {draft.state.level}, the joining server {joiner.level}: "
            f"install {newer(draft, draft.state.level)} there first"
        )
    number = 1
    for _id, other in draft.all(MEMBERS):
        number = max(number, other.number + 1)
        if other.phase != "removed":
            _check_distinct(other, joiner)
    check_own_key(draft, number, joiner.certificate)
    accepted = msgspec.structs.replace(joiner, number=number, phase="joining", voter=False)
    draft.put(MEMBERS, str(number), accepted)
    draft.name(KIND, joiner.name, str(number))
    return accepted


def _check_distinct(other: Member, joiner: Member) -> None:
    if other.name == joiner.name:
        raise Invalid(f"cluster already has node with name {joiner.name}")
    if other.address == joiner.address:
        raise Invalid(f"cluster already has node with address {joiner.address}")
    if other.fingerprint == joiner.fingerprint:
        raise Invalid(f"cluster already has this server as member {other.name}: remove it there first")


def unfinished_joins(view: View, fingerprint: str) -> list[int]:
    """The numbers under which the server with this key was let in before, and did not become a member."""
    found = (other for _id, other in view.all(MEMBERS) if other.fingerprint == fingerprint)
    return [other.number for other in found if other.phase == "joining"]


def joining(view: View, name: str) -> Member | None:
    """The server of that name which was let in, and has not become a member yet."""
    return next((one for _id, one in view.all(MEMBERS) if one.phase == "joining" and one.name == name), None)


class OtherLife(Exception):
    """A member is in this life, and not in the one that was named. It is no NodeError, which a majority would have to
    confirm in haste: a member that fails at that does not contradict a removed server."""


def forget_vote(draft: Draft, number: int, life: str | None) -> None:
    """Records that a member lost its store, and so whom it voted for: it has no vote until it is a member again.

    OtherLife when a `life` is named that is not its present one."""
    known = _known(draft, number)
    if life not in (None, known.life):
        raise OtherLife(known.life)
    phase: Phase = "learner" if known.phase == "member" else known.phase
    draft.put(MEMBERS, str(number), msgspec.structs.replace(known, phase=phase, voter=False))


def set_phase(draft: Draft, number: int, phase: Phase) -> Member:
    """Moves a member on in its life: joining, learner, member, leaving, removed."""
    changed = msgspec.structs.replace(_known(draft, number), phase=phase)
    draft.put(MEMBERS, str(number), changed)
    return changed


def begin_removal(draft: Draft, number: int, remover: int) -> None:
    """Has a member give up its vote, since the member `remover` takes it out."""
    draft.put(MEMBERS, str(number), msgspec.structs.replace(_known(draft, number), phase="leaving", remover=remover))


def keep(draft: Draft, number: int, remover: int) -> None:
    """Makes one that `remover` had leaving a member as before; one that has left stays away. Any other is written as it
    is: the change that has it leave may still be on its way, and must not come after this one."""
    found = find_member(draft, number)
    if found is not None and found.phase != "removed":
        if found.phase == "leaving" and found.remover in (0, remover):
            found = msgspec.structs.replace(found, phase="member", remover=0)
        draft.put(MEMBERS, str(number), found)


def rename(draft: Draft, name: str, new: str) -> None:
    """Gives a member another name, which its containers show at once."""
    try:
        old = named(draft, name)
    except NotFound:
        # LXD's words and code for this one (spec/clustering.md 7).
        raise NodeError("expected to update one row, not 0") from None
    check_name(new)
    if draft.find(KIND, new) is not None:
        raise AlreadyExists()
    draft.unname(KIND, old.name)
    draft.name(KIND, new, str(old.number))
    draft.put(MEMBERS, str(old.number), msgspec.structs.replace(old, name=new))


def check_removable(view: View) -> None:
    """Whether any member may leave without force. NodeError with LXD's words (spec/clustering.md 7)."""
    if len(members(view)) == 1:
        raise NodeError("node is the only node in the cluster")


def remove(draft: Draft, leaving: Member) -> None:
    """Ends a membership: its name is free, its key is no longer trusted, its number is not used again. All logins end
    with it, since it knows what signs them. So do the removals that it has begun: nobody else would end them."""
    current = _known(draft, leaving.number)
    for other in members(draft):
        if other.phase == "leaving" and other.remover == current.number:
            keep(draft, other.number, current.number)
    logins.end_all(draft)
    draft.unname(KIND, current.name)
    draft.put(MEMBERS, str(current.number), msgspec.structs.replace(current, phase="removed", voter=False))


def _known(draft: Draft, number: int) -> Member:
    found = find_member(draft, number)
    if found is None or found.phase == "removed":
        raise NotFound(f"member {number} is not in the cluster")
    return found
