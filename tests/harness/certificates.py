"""Key pairs for TLS tests: expired, weak, malformed and CA-issued."""

import datetime
import ipaddress
import ssl
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from lxdnode.node.tls.keypair import KeyPair, generate


def pair_expiring_in(days: float, weak: bool = False) -> KeyPair:
    """Return a pair that expires in `days` days (negative: expired). A `weak` key is too short for TLS."""
    private: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey = ec.generate_private_key(ec.SECP256R1())
    if weak:
        private = rsa.generate_private_key(65537, 1024)
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"until {until:%Y-%m-%d}")])
    created = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(until - datetime.timedelta(days=365))
        .not_valid_after(until)
        .sign(private, hashes.SHA256())
    )
    return _pair(created, private)


def pair_with_invalid_version() -> KeyPair:
    """Return a pair with an invalid X.509 version, which OpenSSL accepts and `cryptography` rejects."""
    pair = generate()
    der = bytearray(pair.der)
    version = der.index(bytes([0xA0, 3, 2, 1, 2])) + 4
    der[version] = 3  # This also invalidates the signature, which is never checked.
    return KeyPair(ssl.DER_cert_to_PEM_cert(bytes(der)), pair.key)


def issued(authority: KeyPair, address: str = "127.0.0.1", *, expired: bool = False) -> KeyPair:
    """Return a pair signed by `authority`, for a client or for a server at `address`."""
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    key = ec.generate_private_key(ec.SECP384R1())
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
    created = (
        x509.CertificateBuilder(issuer.subject, x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "issued")]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(issuer.not_valid_before_utc)
        .not_valid_after(issuer.not_valid_before_utc if expired else issuer.not_valid_after_utc)
        .add_extension(names, critical=False)
        .sign(_private(authority), hashes.SHA384())
    )
    return _pair(created, key)


def authority() -> KeyPair:
    """Return a CA key pair."""
    key = ec.generate_private_key(ec.SECP384R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "authority")])
    now = datetime.datetime.now(datetime.UTC)
    created = (
        x509.CertificateBuilder(name, name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA384())
    )
    return _pair(created, key)


def revocation_list(authority: KeyPair, *revoked: KeyPair) -> bytes:
    """Return a PEM CRL in which `authority` revokes some certificates."""
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    since = issuer.not_valid_before_utc
    builder = x509.CertificateRevocationListBuilder(issuer.subject, since, issuer.not_valid_after_utc)
    for pair in revoked:
        serial = x509.load_der_x509_certificate(pair.der).serial_number
        builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, since).build())
    return builder.sign(_private(authority), hashes.SHA384()).public_bytes(serialization.Encoding.PEM)


def _private(pair: KeyPair) -> ec.EllipticCurvePrivateKey:
    return cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(pair.key.encode(), None))


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> KeyPair:
    text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM).decode(), text.decode())


def expensive_chain() -> KeyPair:
    """Return a client pair with a 100 KB certificate chain that is expensive to verify.

    OpenSSL would check each of the leaf's many names against the name constraints of each issuer.
    """
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    forbidden = x509.NameConstraints(None, [x509.DNSName(f"x{number}") for number in range(110)])
    names = x509.SubjectAlternativeName([x509.DNSName(f"{number:x}") for number in range(9_500)])
    key = ec.generate_private_key(ec.SECP256R1())
    created = []
    for place in range(40):
        subject, issuer = (
            x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, str(depth))]) for depth in (place, place + 1)
        )
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(until - datetime.timedelta(days=2)).not_valid_after(until)
        if place == 0:
            builder = builder.add_extension(names, critical=False)
        else:
            builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
            builder = builder.add_extension(forbidden, critical=True)
        created.append(builder.sign(key, hashes.SHA256()))
    chain = "".join(certificate.public_bytes(serialization.Encoding.PEM).decode() for certificate in created)
    return KeyPair(chain, _pair(created[0], key).key)
