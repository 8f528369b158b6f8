"""Initial records of a new database: one voting member and the default profile."""

import uuid
from collections.abc import Mapping

from lxdnode.node.members import db as member_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.members import Member
from lxdnode.node.records.profiles import DEFAULT, Profile
from lxdnode.node.settings.db import change
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Transaction

FIRST_MEMBER_ID = 1
"""Member ID of the server that creates a new database."""


def first_transaction(own: KeyPair, addresses: Mapping[str, str]) -> Transaction:
    """Return the first transaction of a new database. `addresses` holds the server's address settings to carry over."""
    tx = Tx(State())
    tx.level = SCHEMA_VERSION
    member_db.first_member(
        tx,
        Member(number=FIRST_MEMBER_ID, voter=True, fingerprint=own.fingerprint, certificate=own.certificate),
    )
    profile_db.create(tx, Profile(name=DEFAULT, description="Default LXD profile"))
    change(tx, FIRST_MEMBER_ID, addresses, "", replace=False)
    return tx.transaction("daemon", "first start", FIRST_MEMBER_ID)


def new_cluster_id() -> str:
    """Generate the ID of a new cluster.

    It is permanent, and identifies the cluster's Raft logs, snapshots and streams.
    """
    return str(uuid.uuid4())
