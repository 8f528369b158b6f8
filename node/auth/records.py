"""Database records of browser logins."""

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
    """

    author: str
    secret_hash: str
    created_at: float
    expires_at: float
    session_until: float
    candid_revision: int = 0
    is_redeemed: bool = False


LOGINS = Table("logins", Login)
