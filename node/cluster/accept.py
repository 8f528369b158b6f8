"""Letting a server join: what it sends, what it gets, and the check of what it brings (node/DESIGN.md, "Joining and
leaving").

Owns the cluster's side of a join; the joining server's is `join.py`."""

from collections.abc import Iterable, Mapping

import msgspec
from cryptography import x509

from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.members.joiner import Joiner
from lxdnode.node.members.records import Member
from lxdnode.node.members.rules import find_member, pins
from lxdnode.node.store.documents import View
from lxdnode.node.wire.fingerprint import fingerprint_of_pem


class Neighbour(msgspec.Struct):
    """A member as a server must know it before it has the documents. `proves`: see `Member.proves_itself`; the first
    release does not say it. The key of `next_fingerprint` may be in use for long before its last step is recorded."""

    number: int
    address: str
    fingerprint: str
    proves: bool = False
    next_fingerprint: str = ""

    @property
    def keys(self) -> set[str]:
        """The fingerprints of its own keys."""
        return {self.fingerprint, self.next_fingerprint} - {""}

    def pins(self, shown: str) -> set[str]:
        """The fingerprints by which it is known when it is dialled. `shown`: the cluster's certificate (PEM), or
        ""."""
        return self.keys if self.proves or not shown else {*self.keys, fingerprint_of_pem(shown)}


class Accepted(msgspec.Struct):
    """What a joining server gets: whose log it will receive, under which number, and the cluster's key pair."""

    cluster: str
    epoch: int
    number: int
    certificate: str
    private_key: str
    members: list[Neighbour]


def neighbours(members: list[Member]) -> list[Neighbour]:
    """The members as a joining server dials and trusts them."""
    return [
        Neighbour(one.number, one.address, one.fingerprint, one.proves_itself, one.next_fingerprint) for one in members
    ]


def reach(view: View, told: Iterable[Neighbour], shown: str, number: int) -> tuple[str, set[str]]:
    """(address, fingerprints of its key) of a member, by its document, or before that came by what was told. `shown`:
    the cluster's certificate (PEM). `view` must be no older than what was told, or empty: a log that catches up shows
    where members were once, and by which keys they were known."""
    found = find_member(view, number)
    if found is not None:
        return found.address, pins(view, found)
    return next(((one.address, one.pins(shown)) for one in told if one.number == number), ("", set()))


Shared = Mapping[str, tuple[str, Mapping[str, str]]]
"""name -> (driver, configuration without the keys that each member has for itself)."""


def check_same(kind: str, cluster: Shared, joiner: Shared) -> None:
    """Whether a server that brings its own objects of a `kind` ("storage pool", "network") has those of the cluster.

    NodeError with LXD's words; what it has in addition is no error."""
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
    """Invalid for a certificate that nobody here could read later on: its document would be in everybody's way."""
    try:
        x509.load_der_x509_certificate(der).not_valid_after_utc  # noqa: B018 - dates are read when they are asked for
    except (ValueError, x509.InvalidVersion) as error:
        raise Invalid(f"The certificate of the joining server cannot be read: {error}. Give it another one") from None


def check_authority(joiner: Joiner, authority: str | None) -> None:
    """Invalid when this member has a CA and the joiner none: it would let clients in whom the others refuse."""
    if authority is not None and not joiner.has_authority:
        raise Invalid(f"The cluster has a CA, and {joiner.name} has none: give it the same server.ca, and restart it")


def check_entities(joiner: Joiner) -> None:
    """Invalid for values of something that is neither a pool nor a network."""
    for entity, name, _key, _value in joiner.member_config:
        if entity not in ("storage-pool", "network"):
            raise Invalid(f"Unknown entity '{entity}' in member_config for '{name}': use storage-pool or network")
