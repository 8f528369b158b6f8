"""Database record of a trusted client certificate, keyed by its fingerprint."""

from lxdnode.node.store.tables import Record, Table


class Certificate(Record, frozen=True):
    """A trusted client certificate in PEM format, stored at `(certificates, "", FINGERPRINT)`."""

    name: str
    certificate: str
    type: str = "client"


CERTIFICATES = Table("certificates", Certificate)
