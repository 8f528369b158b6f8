"""Request and response types of /1.0/certificates."""

import msgspec


class CertificatesPost(msgspec.Struct):
    """Request to trust a certificate, given as base64 DER. If it is omitted, the TLS client certificate is added.

    Attributes:
        password: The trust password or a trust token.
        trust_token: A trust token, as Incus and newer LXD clients send it.
        token: Issue a trust token for a client called `name`, instead of adding a certificate.
        restricted: Limit the certificate to `projects`. A client that presents a token gets the token's restriction.
    """

    type: str = ""
    name: str = ""
    certificate: str = ""
    password: str = ""
    trust_token: str = ""
    token: bool = False
    restricted: bool = False
    projects: list[str] = []
    description: str = ""


class CertificatePut(msgspec.Struct):
    """Request to update a trusted certificate. PATCH leaves omitted fields unchanged.

    Attributes:
        certificate: A PEM certificate that replaces the current one.
    """

    name: str | None = None
    type: str | None = None
    restricted: bool | None = None
    projects: list[str] | None = None
    certificate: str = ""
    description: str | None = None


class Certificate(msgspec.Struct):
    """A trusted client certificate. `certificate` is in PEM format."""

    name: str
    type: str
    certificate: str
    fingerprint: str
    restricted: bool
    projects: list[str]
    description: str
