"""Database records of the ACME certificate and account. Each table has at most one record, with the ID `CURRENT`."""

from lxdnode.node.store.tables import Record, Table


class DomainCertificate(Record, frozen=True):
    """The PEM certificate chain and key that all members present for `domain`. Times are Unix times."""

    domain: str = ""
    ca_url: str = ""
    certificate: str = ""
    private_key: str = ""
    renew_at: float = 0.0
    expires_at: float = 0.0


class Account(Record, frozen=True):
    """The PEM key of the cluster's account at the CA, and the failures since the last success or change of settings.

    The failures are stored so that restarts and elections do not use up the CA's rate limits.

    Attributes:
        error: Why the latest order has failed, or "".
        retry_at: Unix time before which no order is placed.
    """

    private_key: str = ""
    failures: int = 0
    error: str = ""
    retry_at: float = 0.0


ACME_CERTIFICATES = Table("acme-certificates", DomainCertificate)
ACME_ACCOUNTS = Table("acme-accounts", Account)
CURRENT = "current"
