"""Database record of a certificate in the trust store, keyed by its fingerprint."""

from lxdnode.node.store.tables import Record, Table


class Certificate(Record, frozen=True):
    """A certificate in PEM format, stored at `(TABLE, "", FINGERPRINT)` in the table of its type.

    Attributes:
        restricted: The certificate has access only to `projects`.
        projects: IDs of projects. Names would pass the access on to a later project of the same name.
    """

    name: str
    certificate: str
    type: str = "client"
    restricted: bool = False
    projects: list[str] = []
    description: str = ""


CERTIFICATES = Table("certificates", Certificate)
METRICS_CERTIFICATES = Table("metrics_certificates", Certificate)
"""Certificates that may only read metrics."""
TABLES = {"client": CERTIFICATES, "metrics": METRICS_CERTIFICATES}
"""The tables of the trust store, by certificate type."""


class Token(Record, frozen=True):
    """A single-use trust token or join token, stored at `(TABLE, "", OPERATION_ID)`.

    Attributes:
        name: Name that the client's certificate or the new member gets.
        addresses: host:port addresses at which the client tries to reach the cluster.
        fingerprint: Fingerprint of the certificate that the client must be shown there.
        expires_at: Unix time of the expiry, or 0 for never.
        issuer: `Caller.author` of the client that requested the token, and must still be trusted when the token is
            used.
        issuer_login: `Caller.login` of that client.
        restricted: The client's certificate gets access only to `projects`.
        projects: The IDs of projects by the names that they had when the token was issued.
        claimed_by: Key fingerprint of the server that has begun to join with the token, and alone may try again.
        groups: The IDs of the groups of a pending identity, or None for any other token.
        requestor: The issuer as an operation shows it.
    """

    name: str
    secret: str
    addresses: list[str]
    fingerprint: str
    created_at: float
    expires_at: float
    issuer: str
    issuer_login: int
    restricted: bool = False
    projects: dict[str, str] = {}
    claimed_by: str = ""
    requestor: dict[str, str] = {}
    groups: list[str] | None = None
    description: str = ""


TOKENS = Table("certificate_tokens", Token)
JOIN_TOKENS = Table("join_tokens", Token)
TOKEN_TABLES = (TOKENS, JOIN_TOKENS)
