"""Database queries and transactions for the records of OIDC users."""

import hashlib
from contextlib import AbstractContextManager

import msgspec

from lxdnode.drivers.config import is_true
from lxdnode.node.auth.identity import IdentityKind
from lxdnode.node.errors import Forbidden
from lxdnode.node.records.auth import IDENTITIES, OIDC, IdentityRecord
from lxdnode.node.records.lifecycle_events import attributed_to
from lxdnode.node.settings.oidc import TRUST_EMAIL
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View


def oidc_id(issuer: str, subject: str) -> str:
    """Return the ID of an OIDC user. An email address would not do: it can change, or pass to another person."""
    return hashlib.sha256(msgspec.json.encode([issuer, subject])).hexdigest()[:32]


class User(msgspec.Struct, frozen=True, kw_only=True):
    """What a verified token says about its user. The fields are those of `IdentityRecord`, with sorted groups."""

    issuer: str
    subject: str
    name: str = ""
    email: str = ""
    provider_groups: list[str] = []
    issued_at: float = 0
    is_email_verified: bool = False
    is_email_denied: bool = False
    """Whether the provider states that the user's email address is unverified. False if the provider does not say."""

    @property
    def id(self) -> str:
        """The key of the user's record."""
        return oidc_id(self.issuer, self.subject)

    @property
    def author(self) -> str:
        """The user in the form of `Caller.author`, for the history and other records."""
        return f"{IdentityKind.OIDC}:{self.id}"


def is_email_trusted(view: View, record: IdentityRecord) -> bool:
    """Return whether the email address in an OIDC user's record can be trusted to identify that user."""
    return record.is_email_verified or is_true(value_of(view, 0, TRUST_EMAIL))


def login_change(view: View, user: User) -> IdentityRecord | None:
    """Return the updated database record of a user who has presented a verified token, or None if nothing changes.

    A token that is older than the recorded token changes nothing, so that it cannot restore a group that the user has
    lost.
    """
    old = view.get(IDENTITIES, user.id, OIDC)
    if old and (old.blocked or user.issued_at < old.issued_at):
        return None
    base = old or IdentityRecord(issuer=user.issuer, subject=user.subject)
    new = msgspec.structs.replace(base, name=user.name or base.name, provider_groups=user.provider_groups)
    # A token need not repeat the address.
    if user.email or user.is_email_denied or not is_email_trusted(view, base):
        new = msgspec.structs.replace(new, email=user.email, is_email_verified=user.is_email_verified)
    return None if new == old else msgspec.structs.replace(new, issued_at=user.issued_at)


def record_login(tx: Tx, user: User) -> str:
    """Store what a verified token says about its user, and return the user's ID. A new user is in no group."""
    if new := login_change(tx, user):
        tx.put(IDENTITIES, user.id, new, OIDC)
    return user.id


def check_not_blocked(view: View, id: str) -> None:
    """Raise Forbidden if an OIDC user is blocked."""
    if (record := view.get(IDENTITIES, id, OIDC)) and record.blocked:
        raise Forbidden(f'not authorized: user "{display_name(record)}" is blocked: ask an administrator')


def acting_as(user: IdentityRecord | User, address: str) -> AbstractContextManager[None]:
    """Attribute the history entries and events of the block to an OIDC user.

    This is needed during a login, because the request has no trusted caller yet.
    """
    author = f"{IdentityKind.OIDC}:{oidc_id(user.issuer, user.subject)}"
    return attributed_to(author, {"username": display_name(user), "protocol": OIDC, "address": address})


def display_name(record: IdentityRecord | User) -> str:
    """Return the name of an OIDC user for events, logs and the history."""
    # Some providers use a login name or an unverified address as the subject.
    is_plain = "@" not in record.subject and record.subject.isprintable()
    return record.email or record.name or (record.subject if is_plain else oidc_id(record.issuer, record.subject))
