"""Database records of browser logins, identities and groups."""

from lxdnode.node.store.tables import Record, Table


class Login(Record, frozen=True):
    """Database record of a login link and, once that is used, of the browser's session. It is keyed by a random ID.

    A login has whatever rights its requestor has at the time of each request.

    Attributes:
        author: `Caller.author` of the client that requested the link.
        candid_revision: `Caller.login` of that client.
        secret_hash: Hex SHA-256 of the link's token, and later of the session's secret.
        is_redeemed: The link has been exchanged for a session.
        expires_at: Unix time at which the link or the session expires.
        session_until: Unix time at which the session will expire.
        refresh_token: The encrypted token with which an OIDC user's session can be renewed until `session_until`.
        renew_at: Unix time at which that is due.
    """

    author: str
    secret_hash: str
    created_at: float
    expires_at: float
    session_until: float
    candid_revision: int = 0
    is_redeemed: bool = False
    refresh_token: str = ""
    renew_at: float = 0


LOGINS = Table("logins", Login)
RENEWAL = "login-renewal"
"""The author of a transaction that only extends a session. The history shows those only if that author is asked for."""


class IdentityRecord(Record, frozen=True):
    """Database record of an OIDC user, or of the groups of a certificate, stored at `(identities, METHOD, ID)`.

    The ID is `identities.oidc_id` or the fingerprint. A certificate needs no record, and has its name in the trust
    store.

    Attributes:
        groups: IDs of the groups that an administrator has put the identity in.
        provider_groups: The provider's groups, as named by the newest token seen.
        issued_at: Unix time at which the token was issued from which the name, email and provider's groups are taken.
        blocked: The identity is not trusted, whatever its groups are.
    """

    name: str = ""
    email: str = ""
    issuer: str = ""
    subject: str = ""
    groups: list[str] = []
    provider_groups: list[str] = []
    issued_at: float = 0
    blocked: bool = False


class GroupPermission(Record, frozen=True, order=True):
    """An entitlement, by its name in the API, on the server or on the project or instance with the ID `entity`."""

    entity_type: str
    entity: str
    entitlement: str


class Group(Record, frozen=True):
    """Database record of a group of identities, keyed by a random ID."""

    name: str
    description: str = ""
    permissions: list[GroupPermission] = []


class ProviderGroup(Record, frozen=True):
    """The IDs of the groups that a group of the identity provider maps to, keyed by the provider's name for it."""

    groups: list[str] = []


OIDC = "oidc"
TLS = "tls"
"""The authentication methods, which are the groups of `IDENTITIES`."""
IDENTITIES = Table("identities", IdentityRecord)
GROUPS = Table("auth-groups", Group, "group")
PROVIDER_GROUPS = Table("identity-provider-groups", ProviderGroup)
