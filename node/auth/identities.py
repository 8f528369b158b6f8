"""Database queries and transactions for the records of OIDC users."""

import hashlib
from collections.abc import Iterable

import msgspec

from lxdnode.node.auth.records import IDENTITIES, OIDC, IdentityRecord
from lxdnode.node.store.schema_version import Feature, require_schema_version
from lxdnode.node.store.tables import Tx, View


def oidc_id(issuer: str, subject: str) -> str:
    """Return the ID of an OIDC user. An email address would not do: it can change, or pass to another person."""
    return hashlib.sha256(msgspec.json.encode([issuer, subject])).hexdigest()[:32]


def login_change(
    view: View, issuer: str, subject: str, *, name: str, email: str, provider_groups: Iterable[str], issued_at: float
) -> IdentityRecord | None:
    """Return a user's record as a verified token would leave it, or None if nothing needs to be written.

    A token that is older than the recorded one changes nothing, so that it cannot bring back a group.
    """
    old = view.get(IDENTITIES, oidc_id(issuer, subject), OIDC)
    if old and issued_at < old.issued_at:
        return None
    base = old or IdentityRecord(issuer=issuer, subject=subject)
    new = msgspec.structs.replace(
        base, name=name or base.name, email=email or base.email, provider_groups=sorted(set(provider_groups))
    )
    return None if new == old else msgspec.structs.replace(new, issued_at=issued_at)


def record_login(
    tx: Tx, issuer: str, subject: str, *, name: str, email: str, provider_groups: Iterable[str], issued_at: float
) -> str:
    """Store what a verified token says about its user, and return the user's ID. A new user is in no group."""
    id = oidc_id(issuer, subject)
    new = login_change(tx, issuer, subject, name=name, email=email, provider_groups=provider_groups, issued_at=issued_at)
    if new is not None:
        require_schema_version(tx, Feature.IDENTITIES)
        tx.put(IDENTITIES, id, new, OIDC)
    return id


def display_name(record: IdentityRecord) -> str:
    """Return the name of an OIDC user for events, logs and the history."""
    return record.email or record.name or record.subject
