"""Database queries and transactions for the certificates in the trust store."""

import base64
import ssl

import msgspec
from cryptography import x509

from lxdnode.node.certificates.records import CERTIFICATES, METRICS_CERTIFICATES, TABLES, Certificate
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of


def check_type(kind: str) -> None:
    """Check that a certificate type is "client" or "metrics"."""
    if kind not in TABLES:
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


def list_all(view: View) -> list[tuple[str, Certificate]]:
    """Return (fingerprint, record) for each certificate in the trust store, sorted by fingerprint.

    An older member can add a metrics certificate again as a client certificate. It then is one, and is listed as one.
    """
    return sorted((dict(view.all(METRICS_CERTIFICATES)) | dict(view.all(CERTIFICATES))).items())


def _get(view: View, fingerprint: str) -> Certificate | None:
    return view.get(CERTIFICATES, fingerprint) or view.get(METRICS_CERTIFICATES, fingerprint)


def find(view: View, prefix: str) -> tuple[str, Certificate]:
    """Return the full fingerprint and record of the trusted certificate whose fingerprint starts with `prefix`.

    Raises:
        NotFound: No certificate matches.
        Invalid: More than one certificate matches.
    """
    exact = _get(view, prefix)
    if exact is not None:
        return prefix, exact
    matches = [item for item in list_all(view) if item[0].startswith(prefix)]
    if not prefix or not matches:
        raise NotFound(f"Certificate '{prefix}' not found")
    if len(matches) > 1:
        raise Invalid(f"Partial fingerprint {prefix} matches more than one certificate, give more digits")
    return matches[0]


def add(tx: Tx, der: bytes, name: str, kind: str = "client") -> str:
    """Add a DER certificate of a valid type to the trust store, and return its fingerprint."""
    fingerprint = fingerprint_of(der)
    if _get(tx, fingerprint) is not None:
        raise Invalid("Certificate already in trust store")
    tx.put(TABLES[kind], fingerprint, Certificate(name=name, type=kind, certificate=ssl.DER_cert_to_PEM_cert(der)))
    return fingerprint


def change(tx: Tx, fingerprint: str, name: str | None, kind: str | None) -> None:
    """Rename a certificate and check that its type stays the same. Arguments that are None are ignored."""
    full, record = find(tx, fingerprint)
    if kind is not None and kind != record.type:
        check_type(kind)
        raise Invalid("The certificate type cannot be changed: remove the certificate and add it again")
    table = CERTIFICATES if tx.get(CERTIFICATES, full) else METRICS_CERTIFICATES
    tx.put(table, full, msgspec.structs.replace(record, name=record.name if name is None else name))


def remove(tx: Tx, fingerprint: str) -> str:
    """Remove a certificate from the trust store, and return its full fingerprint."""
    full, _record = find(tx, fingerprint)
    for table in TABLES.values():
        if tx.get(table, full) is not None:
            tx.delete(table, full)
    return full
