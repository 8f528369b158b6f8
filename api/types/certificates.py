"""Request and response types of /1.0/certificates."""

import msgspec


class CertificatesPost(msgspec.Struct):
    """Request to trust a certificate, given as base64 DER. If it is omitted, the TLS client certificate is added."""

    type: str = ""
    name: str = ""
    certificate: str = ""
    password: str = ""


class CertificatePut(msgspec.Struct):
    """Request to update a trusted certificate. PATCH leaves omitted fields unchanged."""

    name: str | None = None
    type: str | None = None


class Certificate(msgspec.Struct):
    """A trusted client certificate. `certificate` is in PEM format."""

    name: str
    type: str
    certificate: str
    fingerprint: str
