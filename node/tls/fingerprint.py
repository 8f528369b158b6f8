"""Certificate fingerprints in LXD's format: the SHA-256 of the DER encoding, in lowercase hex."""

import hashlib
import ssl


def fingerprint_of(der: bytes) -> str:
    """Return the SHA-256 fingerprint of a DER certificate."""
    return hashlib.sha256(der).hexdigest()


def fingerprint_of_pem(pem: str) -> str:
    """Return the fingerprint of the first certificate in PEM text, ignoring any surrounding text.

    Raises:
        ValueError: The text contains no certificate.
    """
    begin = max(pem.find(ssl.PEM_HEADER), 0)
    end = pem.find(ssl.PEM_FOOTER, begin) + len(ssl.PEM_FOOTER)
    return fingerprint_of(ssl.PEM_cert_to_DER_cert(pem[begin:end]))
