"""Database queries and transactions for the cluster and its members."""

import msgspec

from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.qemu.host import hypervisor
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, NotFound, not_found
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.certificates import JOIN_TOKENS
from lxdnode.node.records.members import (
    CLUSTER,
    CLUSTERS,
    KIND,
    MEMBER_SETTINGS,
    MEMBERS,
    SERVING,
    STANDALONE,
    VM_FEATURES,
    Cluster,
    Member,
    MemberSettings,
    Phase,
    is_witness,
    settings_of,
)
from lxdnode.node.records.schema_version import required_release
from lxdnode.node.settings import candid
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.keypair import KeyPair, have_same_key
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION


def has_three_voters(view: View) -> bool:
    """Return whether the members and `cluster.max_voters` allow three voters, so that one voter may fail."""
    return min(len(members(view)), int(value_of(view, 0, "cluster.max_voters"))) >= 3


def is_clustered(view: View) -> bool:
    """Return whether clustering is enabled."""
    cluster = view.get(CLUSTERS, CLUSTER)
    return cluster is not None and cluster.enabled


def check_clustered(view: View) -> None:
    """Raise Invalid unless clustering is enabled."""
    if not is_clustered(view):
        raise Invalid(with_remedy("This server is not clustered", 'Run "lxd-node cluster enable" first'))


def cluster_keypair(view: View) -> KeyPair | None:
    """Return the cluster's key pair from the database, or None if it was never replaced and is only on disk."""
    cluster = view.get(CLUSTERS, CLUSTER)
    return KeyPair(cluster.certificate, cluster.private_key) if cluster and cluster.private_key else None


def set_cluster_keypair(tx: Tx, pair: KeyPair) -> None:
    """Replace the key pair that all cluster members present to API clients."""
    cluster = tx.get(CLUSTERS, CLUSTER)
    if cluster is None or not cluster.enabled:
        raise Invalid('This server is not in a cluster: use "lxd-node certificate" to replace its own certificate')
    tx.put(CLUSTERS, CLUSTER, msgspec.structs.replace(cluster, certificate=pair.certificate, private_key=pair.key))
    tx.event("cluster-certificate-updated", lifecycle_events.url("cluster", "certificate"))


def check_not_member_key(view: View, pair: KeyPair) -> None:
    """Check that a new cluster key is not also a member's own key.

    Every member gets the cluster key, and could then impersonate that member even after being removed.

    Raises:
        Invalid: The key belongs to a member.
    """
    if is_clustered(view):
        for _id, member in view.all(MEMBERS):
            is_its = pair.fingerprint == member.next_fingerprint or have_same_key(pair.certificate, member.certificate)
            if is_its and member.phase != "removed":
                raise Invalid(
                    f"This private key belongs to member {member.name}. Create the cluster's certificate with a "
                    "different key"
                )


def check_own_key(view: View, number: int, certificate: str) -> None:
    """Check that a certificate's key is unique to the member with ID `number`.

    Raises:
        Invalid: The key is the cluster's or another member's.
    """
    cluster = view.get(CLUSTERS, CLUSTER)
    if cluster is not None and have_same_key(certificate, cluster.certificate):
        raise Invalid(
            "This private key is the cluster's, which all members share. Create the member's certificate with a key "
            "of its own"
        )
    for _id, other in view.all(MEMBERS):
        if other.number != number and other.phase != "removed" and have_same_key(certificate, other.certificate):
            raise Invalid(
                f"This private key is another member's ({other.name}). Create this member's certificate with a key of "
                "its own"
            )


def members(view: View) -> list[Member]:
    """Return the members that have finished joining and are not removed, sorted by ID."""
    return sorted((m for _id, m in view.all(MEMBERS) if m.phase in SERVING), key=lambda member: member.number)


def hosts(view: View) -> list[Member]:
    """Return the members that have pools, networks and images, which are all but the witnesses, sorted by ID."""
    return [member for member in members(view) if not is_witness(view, member.number)]


def check_not_witness(view: View, number: int) -> None:
    """Raise Invalid if the member with the given ID is a witness."""
    if is_witness(view, number):
        raise Invalid(
            f'Cluster member "{name_of(view, number)}" is a witness, which has no instances, storage or networks: '
            "choose another member"
        )


def check_not_evacuated(view: View, number: int) -> None:
    """Raise Forbidden if the member with the given ID is evacuated."""
    if settings_of(view, number).evacuated:
        command = shell_command("lxc cluster restore", name_of(view, number))
        raise Forbidden(f'Cluster member is evacuated: run "{command}" first')


def set_evacuated(tx: Tx, number: int, evacuated: bool) -> None:
    """Mark a member as evacuated or as restored."""
    tx.put(MEMBER_SETTINGS, str(number), msgspec.structs.replace(settings_of(tx, number), evacuated=evacuated))


def put_settings(tx: Tx, member: Member, settings: MemberSettings) -> None:
    """Write a member's settings if they have changed."""
    if settings != settings_of(tx, member.number):
        tx.put(MEMBER_SETTINGS, str(member.number), settings)
        if member.phase in SERVING:
            tx.event("cluster-member-updated", lifecycle_events.url("cluster", "members", member.name))


def find_member(view: View, number: int) -> Member | None:
    """Return the member with the given ID in any phase, or None."""
    return view.get(MEMBERS, str(number))


def get_by_name(view: View, name: str) -> Member:
    """Look up an active cluster member by name.

    Raises:
        NotFound: There is no such member.
    """
    member = next((m for m in members(view) if m.name == name), None)
    if member is None:
        raise not_found("Cluster member", name)
    return member


def resolve_target(view: View, name: str) -> int:
    """Return the ID of the member named by a `?target=NAME` parameter.

    Raises:
        NotFound: There is no such member.
    """
    return get_by_name(view, name).number


def name_of(view: View, number: int) -> str:
    """Return a member's name as shown in the `location` of instances and volumes, or "none" if it is unknown."""
    member = find_member(view, number)
    return member.name if member else STANDALONE


def first_member(tx: Tx, fresh: Member) -> None:
    """Initialize a new database with its only member, which is also the only voter."""
    tx.put(CLUSTERS, CLUSTER, Cluster())
    tx.put(MEMBERS, str(fresh.number), msgspec.structs.replace(fresh, level=SCHEMA_VERSION))
    tx.register_name(KIND, fresh.name, str(fresh.number))


def pins(member: Member) -> set[str]:
    """Return the certificate fingerprints to accept when connecting to a member."""
    return {member.fingerprint, member.next_fingerprint} - {""}


def record_start(tx: Tx, number: int, own: KeyPair, version: str) -> Member:
    """Record a daemon start in the member's database record, and return the updated record.

    This increments its incarnation (the count of daemon starts) and updates its version and certificate. A member that
    crashed just before the last step of its join, or that has resynchronized a lost database, becomes a full member.
    """
    old = _get_member(tx, number)
    new = msgspec.structs.replace(
        old,
        incarnation=old.incarnation + 1,
        level=SCHEMA_VERSION,
        phase="member" if old.phase in ("joining", "learner") else old.phase,
        fingerprint=own.fingerprint,
        certificate=own.certificate,
        next_fingerprint="",
        architecture=host_architectures()[0],
        hypervisor=hypervisor(),
        version=version,
    )
    tx.put(MEMBERS, str(number), new)
    if old.phase == "joining":
        _delete_join_token(tx, old)
    return new


def finish_join(tx: Tx, number: int) -> None:
    """Make a joining server a full member, and delete the token that it has used."""
    _delete_join_token(tx, set_phase(tx, number, "member"))


def _delete_join_token(tx: Tx, member: Member) -> None:
    for id, token in list(tx.all(JOIN_TOKENS)):
        if token.name == member.name:
            tx.delete(JOIN_TOKENS, id)


def announce_key(tx: Tx, number: int, fingerprint: str) -> None:
    """Record that a member is about to switch keys. Both keys are accepted until `activate_key` is called."""
    if any(fingerprint == other.fingerprint for other in members(tx) if other.number != number):
        raise Invalid("This certificate belongs to another member")
    tx.put(MEMBERS, str(number), msgspec.structs.replace(_get_member(tx, number), next_fingerprint=fingerprint))


def activate_key(tx: Tx, number: int, own: KeyPair) -> None:
    """Record a member's new key as its only valid key."""
    taken = msgspec.structs.replace(
        _get_member(tx, number), fingerprint=own.fingerprint, certificate=own.certificate, next_fingerprint=""
    )
    tx.put(MEMBERS, str(number), taken)


def check_address_unused(view: View, number: int, address: str) -> None:
    """Raise Invalid if `address` belongs to any member other than the member with the ID `number`."""
    for other in members(view):
        if other.number != number and other.address == address:
            raise Invalid(f"cluster already has node with address {address}")


def set_address(tx: Tx, number: int, address: str) -> None:
    """Change a member's address."""
    old = _get_member(tx, number)
    if address != old.address:
        tx.put(
            MEMBERS, str(number), msgspec.structs.replace(old, address=address, address_changes=old.address_changes + 1)
        )


def bootstrap(tx: Tx, number: int, name: str, address: str, certificate: str) -> None:
    """Make a standalone server the first member of a new cluster.

    Raises:
        NodeError: The server is already clustered or has no address.
    """
    if is_clustered(tx):
        raise NodeError("The member is already part of a cluster")
    if not address:
        raise NodeError("no core.https_address config is set on this node")
    check_name(name)
    old = _get_member(tx, number)
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True, certificate=certificate))
    tx.event("cluster-enabled", lifecycle_events.url("cluster", name))
    tx.put(MEMBERS, str(number), msgspec.structs.replace(old, name=name, address=address))
    tx.release_name(KIND, old.name)
    tx.register_name(KIND, name, str(number))


def make_standalone(tx: Tx, number: int) -> None:
    """Convert the last member of a cluster into a standalone server, regardless of its current phase."""
    old = find_member(tx, number)
    assert old is not None, "the database contains this member's record"
    tx.put(CLUSTERS, CLUSTER, Cluster())
    standalone = msgspec.structs.replace(old, name=STANDALONE, address="", phase="member", voter=True)
    tx.put(MEMBERS, str(number), standalone)
    tx.delete(MEMBER_SETTINGS, str(number))
    if tx.find(KIND, old.name) == str(number):
        tx.release_name(KIND, old.name)
    tx.register_name(KIND, STANDALONE, str(number))


def check_name(name: str) -> None:
    """Check that a member name is not empty and contains no slashes, spaces or control characters."""
    if not name or "/" in name or any(character <= " " for character in name):
        raise Invalid(
            f"Invalid member name '{name}': it must not be empty or contain slashes, spaces or control characters"
        )


def accept(tx: Tx, joiner: Member) -> Member:
    """Add a joining server to the cluster, in phase `joining` and with the next member ID.

    Raises:
        Invalid: Clustering is not enabled, the server is too old, or its name, address or key is invalid or in use.
    """
    if not is_clustered(tx):
        raise Invalid('clustering not enabled: run "lxd-node cluster enable" first')
    check_name(joiner.name)
    if not joiner.address:
        raise Invalid("node address must not be empty")
    if joiner.level < tx.state.level:
        raise Invalid(
            f"schema version mismatch: cluster has {tx.state.level}, the joining server {joiner.level}: "
            f"install {required_release(tx, tx.state.level)} there first"
        )
    number = 1
    for _id, other in tx.all(MEMBERS):
        number = max(number, other.number + 1)
        if other.phase != "removed":
            _check_distinct(other, joiner)
    check_own_key(tx, number, joiner.certificate)
    accepted = msgspec.structs.replace(joiner, number=number, phase="joining", voter=False)
    tx.put(MEMBERS, str(number), accepted)
    tx.register_name(KIND, joiner.name, str(number))
    return accepted


def _check_distinct(other: Member, joiner: Member) -> None:
    if other.name == joiner.name:
        raise Invalid(f"cluster already has node with name {joiner.name}")
    if other.address == joiner.address:
        raise Invalid(f"cluster already has node with address {joiner.address}")
    if other.fingerprint == joiner.fingerprint:
        raise Invalid(
            f"cluster already has this server as member {other.name}: remove that member from the cluster before the "
            "server joins again"
        )


def unfinished_joins(view: View, fingerprint: str) -> list[int]:
    """Return the member IDs of earlier, incomplete joins by the server with this key fingerprint."""
    matches = (other for _id, other in view.all(MEMBERS) if other.fingerprint == fingerprint)
    return [other.number for other in matches if other.phase == "joining"]


def joining(view: View, name: str) -> Member | None:
    """Return the member with this name that is still joining, or None."""
    return next(
        (member for _id, member in view.all(MEMBERS) if member.phase == "joining" and member.name == name), None
    )


class IncarnationMismatch(Exception):
    """A request named a different daemon run (incarnation) of a member than the run on record.

    The exception's argument is the current incarnation ID. This is deliberately not a `NodeError`, because a
    `NodeError` must be confirmed with a read barrier. If that barrier timed out, this member would fail to contradict a
    removed server.
    """


def demote_after_data_loss(tx: Tx, number: int, incarnation_id: str) -> None:
    """Demote a member that has lost its database to a non-voter, until it has resynchronized.

    Raises:
        IncarnationMismatch: `incarnation_id` does not identify the member's latest recorded daemon run.
    """
    known = _get_member(tx, number)
    if incarnation_id != known.incarnation_id:
        raise IncarnationMismatch(known.incarnation_id)
    phase: Phase = "learner" if known.phase == "member" else known.phase
    tx.put(MEMBERS, str(number), msgspec.structs.replace(known, phase=phase, voter=False))


def set_phase(tx: Tx, number: int, phase: Phase) -> Member:
    """Set a member's phase: joining, learner, member, leaving or removed."""
    changed = msgspec.structs.replace(_get_member(tx, number), phase=phase)
    tx.put(MEMBERS, str(number), changed)
    return changed


def begin_removal(tx: Tx, number: int, remover: int) -> None:
    """Mark a member as leaving, which leads to its demotion, and record which member is removing it."""
    tx.put(MEMBERS, str(number), msgspec.structs.replace(_get_member(tx, number), phase="leaving", remover=remover))


def cancel_removal(tx: Tx, number: int, remover: int) -> None:
    """Cancel a member's removal that was started by the member `remover`. A completed removal is not undone.

    The record is rewritten even if unchanged, so that a delayed transaction that starts the removal conflicts.
    """
    member = find_member(tx, number)
    if member is not None and member.phase != "removed":
        if member.phase == "leaving" and member.remover == remover:
            member = msgspec.structs.replace(member, phase="member", remover=0)
        tx.put(MEMBERS, str(number), member)


def rename(tx: Tx, name: str, new: str) -> None:
    """Rename a cluster member. The location of its instances changes immediately."""
    try:
        old = get_by_name(tx, name)
    except NotFound:
        # LXD also responds with status 500.
        raise NodeError("Cannot rename the cluster member: it was not found") from None
    check_name(new)
    if tx.find(KIND, new) is not None:
        raise AlreadyExists()
    tx.release_name(KIND, old.name)
    tx.register_name(KIND, new, str(old.number))
    tx.put(MEMBERS, str(old.number), msgspec.structs.replace(old, name=new))


def check_removable(view: View) -> None:
    """Check that a member can be removed without force.

    Raises:
        NodeError: The cluster has only one member.
    """
    if len(members(view)) == 1:
        raise NodeError("node is the only node in the cluster, and the last member cannot be removed")


def remove(tx: Tx, departing: Member) -> None:
    """Mark a member as removed, release its name and stop trusting its key. Its ID is never reused.

    All Candid logins are revoked, because the member knows their signing key. Removals that it started are cancelled,
    because no other member would finish them.
    """
    current = _get_member(tx, departing.number)
    for other in members(tx):
        if other.phase == "leaving" and other.remover == current.number:
            cancel_removal(tx, other.number, current.number)
    candid.revoke_all(tx)
    tx.release_name(KIND, current.name)
    if tx.get(MEMBER_SETTINGS, str(current.number)):
        tx.delete(MEMBER_SETTINGS, str(current.number))
    if tx.get(VM_FEATURES, str(current.number)):
        tx.delete(VM_FEATURES, str(current.number))
    tx.put(MEMBERS, str(current.number), msgspec.structs.replace(current, phase="removed", voter=False))


def _get_member(tx: Tx, number: int) -> Member:
    member = find_member(tx, number)
    if member is None or member.phase == "removed":
        raise NotFound(f"member {number} is not in the cluster")
    return member
