"""Cluster side of a join: the response to a joining server, and the checks on its request."""

from collections.abc import Iterable, Mapping

import msgspec
from cryptography import x509

from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.members.db import find_member, pins
from lxdnode.node.members.join_request import JoinPayload
from lxdnode.node.records.members import Member
from lxdnode.node.store.tables import View


class PeerInfo(msgspec.Struct):
    """Address and keys of a cluster member, for a server that has not received the database yet.

    Attributes:
        next_fingerprint: The member's new key during a key rotation. The member may use that key long before the
            rotation is recorded as complete.
    """

    number: int
    address: str
    fingerprint: str
    next_fingerprint: str = ""

    @property
    def keys(self) -> set[str]:
        """The fingerprints of the member's own keys."""
        return {self.fingerprint, self.next_fingerprint} - {""}


class JoinResponse(msgspec.Struct):
    """The cluster's response to a server's join request.

    It has the cluster's ID and epoch, the new member ID, the cluster key pair and the existing members.
    """

    cluster: str
    epoch: int
    number: int
    certificate: str
    private_key: str
    members: list[PeerInfo]


def peer_infos(members: list[Member]) -> list[PeerInfo]:
    """Return the addresses and keys with which a joining server connects to and authenticates the given members."""
    return [
        PeerInfo(member.number, member.address, member.fingerprint, next_fingerprint=member.next_fingerprint)
        for member in members
    ]


def resolve_member(view: View, peers: Iterable[PeerInfo], number: int) -> tuple[str, set[str]]:
    """Return (address, accepted fingerprints) of a member, from its record or else from `peers`.

    Args:
        view: Must be empty or at least as recent as `peers`. A database that is catching up shows old addresses and
            keys.
        peers: The members as reported by the cluster.
    """
    member = find_member(view, number)
    if member is not None:
        return member.address, pins(member)
    return next(((peer.address, peer.keys) for peer in peers if peer.number == number), ("", set()))


ResourceConfigs = Mapping[str, tuple[str, Mapping[str, str]]]
"""Maps a resource name to (driver, configuration without member-specific keys)."""


def check_resources_match(kind: str, cluster: ResourceConfigs, joiner: ResourceConfigs) -> None:
    """Check that a joining server has all the cluster's storage pools or networks, with the same configuration.

    Additional resources on the joining server are allowed.

    Args:
        kind: "storage pool" or "network".

    Raises:
        NodeError: A resource is missing or differs.
    """
    for name, (driver, config) in sorted(cluster.items()):
        if name not in joiner:
            raise NodeError(f"Missing {kind} {name}")
        own_driver, own_config = joiner[name]
        if own_driver != driver:
            raise NodeError(f"Mismatching driver for {kind} {name}")
        differing = [key for key in sorted({*config, *own_config}) if config.get(key) != own_config.get(key)]
        if differing:
            keys = ", ".join(differing)
            raise NodeError(f"Mismatching config for {kind} {name}: different values for keys: {keys}")


def check_certificate(der: bytes) -> None:
    """Raise Invalid if a joining server's certificate cannot be parsed. Once stored, it would affect every member."""
    try:
        x509.load_der_x509_certificate(der).not_valid_after_utc  # noqa: B018 - dates are read when they are asked for
    except (ValueError, x509.InvalidVersion) as error:
        raise Invalid(f"Cannot parse the certificate of the joining server: {error}. Replace the certificate") from None


def check_authority(joiner: JoinPayload, authority: str | None) -> None:
    """Raise Invalid if this member has a CA and the joining server has none.

    That server would accept clients that the other members reject.
    """
    if authority is not None and not joiner.has_authority:
        raise Invalid(
            f"The cluster has a CA, and {joiner.name} has none. Copy the cluster's server.ca to {joiner.name}, and "
            "restart lxd-node there"
        )


def check_entities(joiner: JoinPayload) -> None:
    """Raise Invalid if `member_config` has an entry that is for neither a storage pool nor a network."""
    for entity, name, _key, _value in joiner.member_config:
        if entity not in ("storage-pool", "network"):
            raise Invalid(f"Unknown entity '{entity}' in member_config for '{name}': use storage-pool or network")
