"""Read the certificate revocation list (CRL) of the CA in PKI mode."""

from pathlib import Path
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes

from lxdnode.node.errors import NodeError


def read_revoked_serials(file: Path, authority: str | None) -> frozenset[int]:
    """Return the serial numbers in a CRL file in PEM or DER format. There are none without the file or without a CA.

    A CRL that is past its next update still applies.

    Raises:
        NodeError: The file is not a CRL signed by the PEM certificate `authority`. Ignoring it would admit revoked
            clients.
    """
    if authority is None or not file.exists():
        return frozenset()
    data = file.read_bytes()
    try:
        crl = x509.load_pem_x509_crl(data) if b"-----BEGIN" in data else x509.load_der_x509_crl(data)
        key = x509.load_pem_x509_certificate(authority.encode()).public_key()
        if not crl.is_signature_valid(cast(CertificateIssuerPublicKeyTypes, key)):
            raise ValueError("it is not signed by the CA in server.ca or cluster.ca")
    except (ValueError, TypeError) as error:
        raise NodeError(f"Cannot use the certificate revocation list {file}: {error}. Replace or remove it") from None
    return frozenset(entry.serial_number for entry in crl)
