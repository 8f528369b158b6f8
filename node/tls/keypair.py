"""Generate, validate and store TLS key pairs.

`server.crt` and `server.key` identify one member. `cluster.crt` and `cluster.key` are presented to API clients by all
members.
"""

import datetime
import getpass
import ipaddress
import json
import os
import socket
import ssl
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.node.errors import Invalid
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_YEARS = 10
_EXPIRY_WARNING = datetime.timedelta(days=30)
_ORGANIZATION = "linuxcontainers.org"
VALID = "valid"


@dataclass(frozen=True)
class KeyPair:
    """A TLS certificate and its private key, both in PEM format."""

    certificate: str
    key: str

    @cached_property
    def fingerprint(self) -> str:
        """SHA-256 fingerprint of the certificate, in hex."""
        return fingerprint_of_pem(self.certificate)

    @property
    def der(self) -> bytes:
        """The certificate in DER format."""
        return x509.load_pem_x509_certificate(self.certificate.encode()).public_bytes(serialization.Encoding.DER)


def load(directory: Path, name: str) -> KeyPair | None:
    """Load NAME.crt and NAME.key from a state directory, or return None if either is missing.

    An interrupted `save` is completed first.
    """
    temporary = directory / f"{name}.new"
    if temporary.exists():
        _prepare(directory, name, KeyPair(*json.loads(temporary.read_text())))
        _rename_into_place(directory, name)
    certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
    if not (certificate.exists() and key.exists()):
        return None
    return KeyPair(certificate.read_text(), key.read_text())


def save(directory: Path, name: str, pair: KeyPair) -> None:
    """Write a key pair to disk atomically and durably, with the key readable only by its owner.

    A crash never leaves a certificate with a mismatched key.
    """
    stage(directory, name, pair)
    commit(directory, name)


def stage(directory: Path, name: str, pair: KeyPair) -> None:
    """Write a key pair to temporary files, as the first phase of `save`.

    This phase allocates all the disk space and does not affect what `load` returns.
    """
    try:
        _prepare(directory, name, pair)
        _write(directory / f"{name}.new.new", json.dumps([pair.certificate, pair.key]), 0o600)
    except OSError:
        for suffix in ("key", "crt", "new"):
            (directory / f"{name}.{suffix}.new").unlink(missing_ok=True)
        raise


def commit(directory: Path, name: str) -> None:
    """Activate a staged key pair, as the second phase of `save`. If this fails, the next `load` may complete it."""
    (directory / f"{name}.new.new").rename(directory / f"{name}.new")
    sync_directory(directory)
    _rename_into_place(directory, name)


def _prepare(directory: Path, name: str, pair: KeyPair) -> None:
    _write(directory / f"{name}.key.new", pair.key, 0o600)
    _write(directory / f"{name}.crt.new", pair.certificate, 0o644)


def _rename_into_place(directory: Path, name: str) -> None:
    for suffix in ("key", "crt"):
        (directory / f"{name}.{suffix}.new").rename(directory / f"{name}.{suffix}")
    sync_directory(directory)
    (directory / f"{name}.new").unlink()


def remove(directory: Path, name: str) -> None:
    """Delete a key pair's files if they exist."""
    for suffix in ("new", "crt", "key"):
        (directory / f"{name}.{suffix}").unlink(missing_ok=True)


def load_or_generate(directory: Path, name: str) -> KeyPair:
    """Load a key pair from a state directory, generating and saving one if there is none."""
    pair = load(directory, name)
    if pair is None:
        pair = generate()
        save(directory, name, pair)
    return pair


def generate(
    addresses: Iterable[str] = ("127.0.0.1", "::1"),
    host: str = "",
    curve: type[ec.EllipticCurve] = ec.SECP384R1,
    backdated: datetime.timedelta = datetime.timedelta(minutes=5),
) -> KeyPair:
    """Generate a self-signed key pair for TLS server and client use, valid for ten years.

    The certificate names `host` and `addresses`, by default this host and the loopback addresses as in LXD.
    Uses P-384 instead of LXD's RSA 4096: handshakes cost a tenth as much, and all LXD clients accept it.
    """
    key = ec.generate_private_key(curve())
    host = host or socket.gethostname()
    now = datetime.datetime.now(datetime.UTC)
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, _ORGANIZATION),
            x509.NameAttribute(NameOID.COMMON_NAME, f"{getpass.getuser()}@{host}"[:64]),
        ]
    )
    alternatives: list[x509.GeneralName] = [x509.DNSName(host)]
    alternatives += [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - backdated)
        .not_valid_after(now + datetime.timedelta(days=365 * _YEARS))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .sign(key, hashes.SHA384())
    )
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM).decode(),
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ).decode(),
    )


def is_autogenerated(certificate: str) -> bool:
    """Return whether a PEM certificate is a self-signed one generated by lxd-node or LXD."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    names = parsed.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    return parsed.issuer == parsed.subject and [name.value for name in names] == [_ORGANIZATION]


def dns_names(certificate: str) -> list[str]:
    """Return the DNS names among a PEM certificate's subject alternative names, in lowercase."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return []
    return [name.lower() for name in names.get_values_for_type(x509.DNSName)]


def have_same_key(certificate: str, other: str) -> bool:
    """Return whether two PEM certificates have the same public key. False if either is empty."""
    if not (certificate and other):
        return False
    first, second = (x509.load_pem_x509_certificates(pem.encode())[0].public_key() for pem in (certificate, other))
    return first == second


def check(certificate: str, key: str) -> KeyPair:
    """Validate a user-supplied PEM certificate (or chain) and private key, and return them as a key pair.

    Raises:
        Invalid: They are not PEM, do not match, are not currently valid, or the key is too weak for TLS.
    """
    try:
        first = x509.load_pem_x509_certificates(certificate.encode())[0]
        fingerprint_of_pem(certificate)  # Needed for every GET /1.0.
    except ValueError:
        raise Invalid("Certificate must be base64 encoded PEM certificate") from None
    try:
        private = serialization.load_pem_private_key(key.encode(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise Invalid("Private key must be base64 encoded PEM key, without a password") from None
    if private.public_key() != first.public_key():
        raise Invalid("The private key does not belong to the certificate")
    now = datetime.datetime.now(datetime.UTC)
    if not first.not_valid_before_utc <= now <= first.not_valid_after_utc:
        since, until = first.not_valid_before_utc, first.not_valid_after_utc
        raise Invalid(
            f"The certificate is expired or not yet valid: it is valid from {since:%Y-%m-%d} to {until:%Y-%m-%d}"
        )
    with tempfile.TemporaryDirectory() as directory:
        save(Path(directory), "tried", pair := KeyPair(certificate, key))
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(f"{directory}/tried.crt", f"{directory}/tried.key")
        except ssl.SSLError as error:
            raise Invalid(f"TLS cannot use this certificate: {error.reason or error}") from None
    return pair


def validity(certificate: str) -> str:
    """Describe a PEM certificate's validity as `valid`, `expired`, or (within 30 days) `expires in N days`."""
    left = x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc - datetime.datetime.now(
        datetime.UTC
    )
    if left < datetime.timedelta():
        return "expired"
    return VALID if left > _EXPIRY_WARNING else f"expires in {left.days} days"


def _write(path: Path, text: str, mode: int) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode), "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
