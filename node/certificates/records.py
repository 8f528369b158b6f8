"""Database record of a certificate in the trust store, keyed by its fingerprint."""

from lxdnode.node.store.tables import Record, Table


class Certificate(Record, frozen=True):
    """A certificate in PEM format, stored at `(TABLE, "", FINGERPRINT)` in the table of its type."""

    name: str
    certificate: str
    type: str = "client"


CERTIFICATES = Table("certificates", Certificate)
METRICS_CERTIFICATES = Table("metrics_certificates", Certificate)
"""Certificates that may only read metrics. Older versions give full access to everything in `CERTIFICATES`."""
TABLES = {"client": CERTIFICATES, "metrics": METRICS_CERTIFICATES}
"""The tables of the trust store, by certificate type."""
