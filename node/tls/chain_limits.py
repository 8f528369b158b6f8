"""Reject TLS peer certificate chains that are expensive to parse, before OpenSSL parses them.

OpenSSL decodes every certificate's key before any verification. With explicit elliptic curve parameters, that can take
0.15 s per key, and 270 keys fit in one message. TLS forbids such curves (RFC 8422, 5.1.1).
"""

from typing import Any

from cryptography.hazmat.bindings.openssl.binding import Binding
from OpenSSL import SSL

MAX_CERTIFICATES = 40
"""Maximum certificates in a chain. On the slowest named curves, decoding a key takes a millisecond."""
_FIELD_TYPE_OIDS = (bytes.fromhex("2a8648ce3d0101"), bytes.fromhex("2a8648ce3d0102"))
"""OIDs of the two field types (RFC 3279, 2.3.5). Explicit curve parameters always contain one of them."""
_NO_ISSUER = -2
"""Verify depth at which OpenSSL looks up no issuer: it allows one more than requested, and -1 means the default.

Even one issuer can cost two seconds, because every name is compared with every name constraint.
"""
_HANDSHAKE, _CERTIFICATE, _HEADER_SIZE = 22, 11, 4
_ffi: Any = Binding.ffi
_lib: Any = Binding.lib


def reject_expensive_chains(context: SSL.Context) -> None:
    """Make TLS handshakes on a context fail if the peer's certificate chain is expensive to parse.

    Only the leaf of an accepted chain is verified, so use this only where peers are identified by fingerprint.
    pyOpenSSL has no API for this check, and its verify callback runs too late. A byte limit would not work: a normal
    chain is as large as a dozen expensive keys.
    """
    context.set_verify_depth(_NO_ISSUER)
    _lib.SSL_CTX_set_msg_callback(context._context, _CALLBACK)


def _on_tls_message(
    is_sent: int, version: int, kind: int, data: Any, length: int, _connection: Any, _argument: Any
) -> None:
    """OpenSSL message callback that corrupts an expensive Certificate message, since it cannot return an error."""
    if kind != _HANDSHAKE or is_sent or length <= _HEADER_SIZE:
        return
    message = _ffi.buffer(data, length)
    if message[0] == bytes([_CERTIFICATE]) and _is_expensive(message[_HEADER_SIZE:], version):
        message[_HEADER_SIZE] = b"\xff"  # First byte of a length field in every TLS version.


_CALLBACK = _ffi.callback("void (*)(int, int, int, void *, size_t, SSL *, void *)", _on_tls_message)


def _is_expensive(body: bytes, version: int) -> bool:
    """Return whether a TLS Certificate message has too many certificates or explicit curve parameters.

    See RFC 5246, 7.4.2 and RFC 8446, 4.4.2.
    """
    is_tls13 = version >= SSL.TLS1_3_VERSION
    at = 1 + body[0] + 3 if is_tls13 else 3
    for _ in range(MAX_CERTIFICATES):
        at += 3 + int.from_bytes(body[at : at + 3])
        if is_tls13:
            at += 2 + int.from_bytes(body[at : at + 2])
    return at < len(body) or any(field in body for field in _FIELD_TYPE_OIDS)
