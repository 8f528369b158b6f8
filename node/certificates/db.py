"""Database queries and transactions for trusted client certificates."""

import base64
import ssl

from cryptography import x509

from lxdnode.node.certificates.records import CERTIFICATES, Certificate
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of


def check_type(kind: str) -> None:
    """Check that a certificate type is "client", the only supported type."""
    if kind != "client":
        raise Invalid(f"Unknown request type {kind}")


def decode(text: str) -> bytes:
    """Decode a base64 certificate to DER. Line breaks, as sent by pylxd, are allowed.

    Raises:
        Invalid: The text is not a valid certificate.
    """
    try:
        der = base64.b64decode("".join(text.splitlines()), validate=True)
    except ValueError as error:  # binascii.Error, or a plain ValueError for non-ASCII input.
        raise Invalid(f"illegal base64 data in certificate: {error}") from None
    return check_parsable(der)


def check_parsable(der: bytes) -> bytes:
    """Check that a DER certificate can be parsed, and return it. OpenSSL accepts more than this in a handshake.

    Raises:
        Invalid: The certificate is malformed.
    """
    try:
        x509.load_der_x509_certificate(der).not_valid_after_utc  # noqa: B018 - dates are read when they are asked for
    except (ValueError, x509.InvalidVersion) as error:
        raise Invalid(f"invalid certificate material: {error}") from None
    return der


def find(view: View, prefix: str) -> tuple[str, Certificate]:
    """Return the full fingerprint and record of the trusted certificate whose fingerprint starts with `prefix`.

    Raises:
        NotFound: No certificate matches.
        Invalid: More than one certificate matches.
    """
    exact = view.get(CERTIFICATES, prefix)
    if exact is not None:
        return prefix, exact
    found = [item for item in view.all(CERTIFICATES) if item[0].startswith(prefix)]
    if not prefix or not found:
        raise NotFound(f"Certificate '{prefix}' not found")
    if len(found) > 1:
        raise Invalid(f"Partial fingerprint {prefix} matches more than one certificate, give more digits")
    return found[0]


def add(tx: Tx, der: bytes, name: str) -> str:
    """Add a DER certificate to the trust store, and return its fingerprint."""
    fingerprint = fingerprint_of(der)
    if tx.get(CERTIFICATES, fingerprint) is not None:
        raise Invalid("Certificate already in trust store")
    tx.put(CERTIFICATES, fingerprint, Certificate(name=name, certificate=ssl.DER_cert_to_PEM_cert(der)))
    return fingerprint


def change(tx: Tx, fingerprint: str, name: str | None, kind: str | None) -> None:
    """Update a trusted certificate's name and validate its type. Arguments that are None are ignored."""
    full, record = find(tx, fingerprint)
    if kind is not None:
        check_type(kind)
    tx.put(
        CERTIFICATES,
        full,
        Certificate(name=record.name if name is None else name, type="client", certificate=record.certificate),
    )


def remove(tx: Tx, fingerprint: str) -> str:
    """Remove a certificate from the trust store, and return its full fingerprint."""
    full, _record = find(tx, fingerprint)
    tx.delete(CERTIFICATES, full)
    return full
