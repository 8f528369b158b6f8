"""Initial records of a new database: one voting member and the default profile."""

import uuid
from collections.abc import Mapping

from lxdnode.node.members import rules as member_rules
from lxdnode.node.members.records import Member
from lxdnode.node.profiles import rules as profile_rules
from lxdnode.node.profiles.records import DEFAULT, Profile
from lxdnode.node.settings.rules import change
from lxdnode.node.store.documents import Draft
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft.state import State
from lxdnode.raft.transaction import Transaction

FIRST = 1
"""Member ID of the server that creates a new database."""


def first_transaction(own: KeyPair, addresses: Mapping[str, str]) -> Transaction:
    """Return the first transaction of a new database. `addresses` holds the server's address settings to carry over."""
    draft = Draft(State())
    member_rules.first_member(
        draft, Member(number=FIRST, voter=True, fingerprint=own.fingerprint, certificate=own.certificate, proves_of=0)
    )
    profile_rules.create(draft, Profile(name=DEFAULT, description="Default LXD profile"))
    change(draft, FIRST, addresses, "", replace=False)
    return draft.transaction("daemon", "first start", FIRST)


def new_cluster() -> str:
    """Generate the ID of a new cluster. It is permanent, and identifies the cluster's Raft logs, snapshots and streams."""
    return str(uuid.uuid4())
