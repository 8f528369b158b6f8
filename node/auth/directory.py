"""One view of all identities: OIDC users, accounts, client certificates, and the tokens of pending certificates.

A certificate that gets access only through its groups is stored as a restricted trust store entry without projects.
"""

import time
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth.identities import display_name, is_email_trusted
from lxdnode.node.auth.identity import Identity, IdentityKind
from lxdnode.node.errors import Invalid, not_found
from lxdnode.node.records.auth import IDENTITIES, OIDC, PASSWORD, TLS, IdentityRecord
from lxdnode.node.records.certificates import CERTIFICATES, TOKENS, Certificate, Token
from lxdnode.node.store.tables import Tx, View

METHODS = {OIDC: IdentityKind.OIDC, PASSWORD: IdentityKind.PASSWORD, TLS: IdentityKind.CERTIFICATE}
FINE_GRAINED = "Client certificate"


class KnownIdentity(NamedTuple):
    """An identity that the cluster knows. A `tls` identity has a `certificate` or, while it is pending, a `token`."""

    method: str
    id: str
    name: str
    record: IdentityRecord
    certificate: Certificate | None = None
    token: Token | None = None

    @property
    def type(self) -> str:
        """LXD's name for the type of the identity."""
        if self.method == PASSWORD:
            return "Account"
        if self.certificate is None:
            return f"{FINE_GRAINED} (pending)" if self.token else "OIDC client"
        if not self.certificate.restricted:
            return f"{FINE_GRAINED} (unrestricted)"
        return f"{FINE_GRAINED} (restricted)" if self.certificate.projects else FINE_GRAINED

    @property
    def identity(self) -> Identity:
        """The `Identity` that a request gets when this client authenticates."""
        return Identity(METHODS[self.method], self.id)

    @property
    def trusted_name(self) -> str:
        """The name by which an administrator can safely refer to the identity instead of its ID, or "".

        The display name of an OIDC user does not qualify, because the user chooses it.
        """
        return self.record.email if self.method == OIDC else self.name

    @property
    def author(self) -> str:
        """The string that identifies this client in the history and other records (its `Caller.author`)."""
        return f"{self.identity.kind}:{self.id}"


def check_method(method: str) -> None:
    """Raise Invalid for an unknown authentication method."""
    if method not in METHODS:
        raise Invalid(f'Invalid authentication method "{method}": use "{OIDC}", "{PASSWORD}" or "{TLS}"')


def get(view: View, method: str, id: str) -> KnownIdentity | None:
    """Return the identity with this ID, or None."""
    record = view.get(IDENTITIES, id, method)
    if method == OIDC and record and not is_email_trusted(view, record):
        record = msgspec.structs.replace(record, email="")
    if method != TLS:
        return KnownIdentity(method, id, record.name or display_name(record), record) if record else None
    if certificate := view.get(CERTIFICATES, id):
        return KnownIdentity(TLS, id, certificate.name, record or IdentityRecord(), certificate)
    token = view.get(TOKENS, id)
    if token is None or token.groups is None or 0 < token.expires_at <= time.time():
        return None
    return KnownIdentity(TLS, id, token.name, IdentityRecord(groups=token.groups), token=token)


def entry_of(view: View, identity: Identity | None) -> KnownIdentity | None:
    """Return the `KnownIdentity` of an authenticated client, or None if it has none, as for the Unix socket."""
    method = next((method for method, kind in METHODS.items() if identity and identity.kind is kind), None)
    return get(view, method, identity.name) if identity and method else None


def list_all(view: View, method: str = "") -> Iterator[KnownIdentity]:
    """Yield all identities, or those of one authentication method."""
    people = ((own, IDENTITIES.name, own) for own in (OIDC, PASSWORD))
    for own, table, group in (*people, (TLS, CERTIFICATES.name, ""), (TLS, TOKENS.name, "")):
        if method in ("", own):
            yield from filter(None, (get(view, own, id) for id in sorted(view.raw_records(table, group))))


def find(view: View, method: str, name: str) -> KnownIdentity:
    """Return the identity that has `name` as its ID or its `KnownIdentity.trusted_name`.

    Raises:
        NotFound: There is none.
        Invalid: The method is unknown, or several match.
    """
    check_method(method)
    if entry := get(view, method, name):
        return entry
    matches = [candidate for candidate in list_all(view, method) if name and name == candidate.trusted_name]
    if not matches:
        raise not_found("Identity", name)
    if len(matches) > 1:
        raise Invalid(
            f'Several identities are called "{name}". Use an ID: {", ".join(match.id for match in matches[:10])}'
        )
    return matches[0]


def update(tx: Tx, entry: KnownIdentity, groups: list[str], *, blocked: bool) -> None:
    """Set the IDs of an identity's groups, and whether it is blocked. Raises Invalid if that would have no effect."""
    record = msgspec.structs.replace(entry.record, groups=groups, blocked=blocked)
    if record == entry.record:
        return
    if entry.certificate and not entry.certificate.restricted and set(groups) - set(entry.record.groups):
        command = shell_command("lxd-node config trust edit", entry.id[:12])
        raise Invalid(
            f'Certificate "{entry.name}" has full access, so groups would have no effect. First set '
            f'"restricted: true" with "{command}"'
        )
    if entry.token is None:
        tx.put(IDENTITIES, entry.id, record, entry.method)
    elif blocked:
        raise Invalid(f'Identity "{entry.name}" is pending and cannot be blocked. Delete it to revoke its token')
    else:
        tx.put(TOKENS, entry.id, msgspec.structs.replace(entry.token, groups=groups))
