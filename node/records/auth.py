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
        renew_at: Unix time at which the session is due for renewal.
        idle_at: Unix time at which the session ends unless its user is active before then, or 0 for never.
        confirmed_until: Unix time until which the last code that was entered in the session counts as fresh.
        address: The client's address when it logged in without a link, or "".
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
    idle_at: float = 0
    confirmed_until: float = 0
    address: str = ""


LOGINS = Table("logins", Login)
RENEWAL = "login-renewal"
"""The author of transactions that only extend a session. The history hides them unless this author is asked for."""


class IdentityRecord(Record, frozen=True):
    """Database record of an OIDC user, an account or the groups of a certificate, stored at `(identities, METHOD, ID)`.

    The ID is `identities.oidc_id` for an OIDC user, a random value for an account, and the fingerprint for a
    certificate. A certificate needs no record, and has its name in the trust store.

    Attributes:
        groups: IDs of the groups that an administrator has put the identity in.
        provider_groups: The provider's groups, as named by the newest token seen.
        issued_at: Unix time at which the token was issued from which the name, email and provider's groups are taken.
        blocked: The identity is not trusted, whatever its groups are.
        is_email_verified: The provider has said that `email` is the user's.
    """

    name: str = ""
    email: str = ""
    issuer: str = ""
    subject: str = ""
    groups: list[str] = []
    provider_groups: list[str] = []
    issued_at: float = 0
    blocked: bool = False
    is_email_verified: bool = False


class Invitation(Record, frozen=True):
    """An unused link with which a person sets the password of an account. The attributes are the same as in `Login`."""

    secret_hash: str
    expires_at: float
    author: str
    candid_revision: int = 0


class Credentials(Record, frozen=True):
    """Database record of an account's password and second factor, keyed by the account's ID. All fields are secret.

    Attributes:
        password_hash: In PHC format, or "" until an invitation is accepted.
        totp_key: The key of the second factor in base32, or "".
        last_step: The TOTP time step of the last code that was used. Only codes of a later step are accepted.
        sources: The networks and the hashed browsers from which the account has last logged in, newest first.
        recovery_hashes: The hex SHA-256 of each unused recovery code.
        wrong_codes: How many wrong codes in a row came with the right password, or from one of the account's logins.
    """

    password_hash: str = ""
    totp_key: str = ""
    last_step: int = 0
    sources: list[str] = []
    invitation: Invitation | None = None
    recovery_hashes: list[str] = []
    wrong_codes: int = 0


class GroupPermission(Record, frozen=True, order=True):
    """A group's permission: an entitlement, by its API name, on the server, a project or an instance.

    `entity` is the ID of that project or instance.
    """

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
PASSWORD = "password"
TLS = "tls"
"""The names of the authentication methods. The records in the table `IDENTITIES` are grouped by method."""
IDENTITIES = Table("identities", IdentityRecord)
CREDENTIALS = Table("credentials", Credentials)
GROUPS = Table("auth-groups", Group, "group")
PROVIDER_GROUPS = Table("identity-provider-groups", ProviderGroup)
