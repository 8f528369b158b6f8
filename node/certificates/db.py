"""Database queries and transactions for the certificates in the trust store."""

import base64
import ssl
from collections.abc import Iterable
from datetime import UTC, datetime

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lxdnode.node.errors import AlreadyExists, Invalid, not_found
from lxdnode.node.records.auth import IDENTITIES, TLS, IdentityRecord
from lxdnode.node.records.certificates import CERTIFICATES, METRICS_CERTIFICATES, TABLES, Certificate
from lxdnode.node.records.projects import get_project, project_id
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of


def check_type(kind: str) -> None:
    """Check that a certificate type is "client" or "metrics"."""
    if kind not in TABLES:
        raise Invalid("Invalid certificate type")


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


def decode_pem(text: str) -> bytes:
    """Decode a PEM certificate to DER.

    Raises:
        Invalid: The text is not a valid certificate.
    """
    try:
        return check_parsable(x509.load_pem_x509_certificate(text.encode()).public_bytes(Encoding.DER))
    except (ValueError, x509.InvalidVersion):
        raise Invalid('Invalid certificate material: "certificate" must be a certificate in PEM format') from None


def check_parsable(der: bytes) -> bytes:
    """Check that a DER certificate can be parsed, and return it. OpenSSL accepts more than this in a handshake.

    Raises:
        Invalid: The certificate is malformed.
    """
    try:
        x509.load_der_x509_certificate(der).not_valid_after_utc  # noqa: B018 - dates are read when they are asked for
    except (ValueError, x509.InvalidVersion) as error:
        raise Invalid(f"Invalid certificate material: {error}") from None
    return der


def list_all(view: View) -> list[tuple[str, Certificate]]:
    """Return (fingerprint, record) for each certificate in the trust store, sorted by fingerprint."""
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
        raise not_found("Certificate", prefix)
    if len(matches) > 1:
        raise Invalid(f"Partial fingerprint {prefix} matches more than one certificate, give more digits")
    return matches[0]


def project_ids(tx: Tx, names: Iterable[str]) -> dict[str, str]:
    """Return the IDs of the projects of a certificate or token, by name.

    Raises:
        NotFound: One of the projects does not exist.
    """
    return {name: str(project_id(tx, get_project(tx, name).name)) for name in names}


def add(
    tx: Tx,
    der: bytes,
    name: str,
    kind: str = "client",
    *,
    restricted: bool = False,
    projects: Iterable[str] = (),
    groups: list[str] | None = None,
    description: str = "",
) -> str:
    """Add a DER certificate of a valid type to the trust store, and return its fingerprint.

    Args:
        projects: Values from `project_ids`.
        groups: The IDs of the groups that add to the access of a restricted certificate.
    """
    fingerprint = fingerprint_of(der)
    if _get(tx, fingerprint) is not None:
        raise AlreadyExists("Certificate already in trust store")
    pem = ssl.DER_cert_to_PEM_cert(der)
    record = Certificate(
        name=name, type=kind, certificate=pem, restricted=restricted, projects=sorted(projects), description=description
    )
    tx.put(TABLES[kind], fingerprint, record)
    if groups:
        tx.put(IDENTITIES, fingerprint, IdentityRecord(groups=groups), TLS)
    return fingerprint


def change(
    tx: Tx, fingerprint: str, name: str, kind: str, restricted: bool, projects: Iterable[str], description: str
) -> None:
    """Set a certificate's name, description and restriction, given project names. Its type must stay the same."""
    full, record = find(tx, fingerprint)
    if kind != record.type:
        check_type(kind)
        raise Invalid("The certificate type cannot be changed: remove the certificate and add it again")
    ids = sorted(project_ids(tx, projects).values())
    table = CERTIFICATES if tx.get(CERTIFICATES, full) else METRICS_CERTIFICATES
    tx.put(
        table,
        full,
        msgspec.structs.replace(record, name=name, restricted=restricted, projects=ids, description=description),
    )


def renew(tx: Tx, fingerprint: str, der: bytes) -> None:
    """Replace a trusted certificate by another DER certificate, which takes over its name, type and access.

    Raises:
        Invalid: The new certificate is in the trust store already, or is not valid now and would lock its client out.
    """
    certificate = x509.load_der_x509_certificate(der)
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if not start <= datetime.now(UTC) <= end:
        raise Invalid(f"The new certificate is not valid now: it is valid from {start} until {end}")
    old = find(tx, fingerprint)[1]
    new = add(
        tx, der, old.name, old.type, restricted=old.restricted, projects=old.projects, description=old.description
    )
    if identity := tx.get(IDENTITIES, fingerprint, TLS):
        tx.put(IDENTITIES, new, identity, TLS)
    remove(tx, fingerprint)


def remove(tx: Tx, fingerprint: str) -> str:
    """Remove a certificate from the trust store, and return its full fingerprint."""
    full, _record = find(tx, fingerprint)
    for table in TABLES.values():
        if tx.get(table, full) is not None:
            tx.delete(table, full)
    if tx.get(IDENTITIES, full, TLS):
        tx.delete(IDENTITIES, full, TLS)
    return full
