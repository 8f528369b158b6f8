"""Certificates that the other side of a handshake shows, before OpenSSL reads them: it unpacks the key of each, and
only then asks whether anybody wants it.

Owns which are too dear for that; refuses to judge whose they are. A key may bring a curve of its own, on which it takes
0.15 s to unpack a point, and 270 of them fit into one message. TLS forbids such curves (RFC 8422 5.1.1)."""

from typing import Any

from cryptography.hazmat.bindings.openssl.binding import Binding
from OpenSSL import SSL

MOST_CERTIFICATES = 40
"""Of one chain. On the dearest curves that have a name, a key takes a millisecond."""
_FIELDS = (bytes.fromhex("2a8648ce3d0101"), bytes.fromhex("2a8648ce3d0102"))
"""The identifiers of the two kinds of field (RFC 3279 2.3.5): each curve that is spelled out has one."""
_NO_ISSUER = -2
"""The depth at which OpenSSL looks for no issuer: it takes one more than it is told, and -1 for its default. With a
single one it compares each name of a certificate with each that the issuer excludes, which can take two seconds."""
_HANDSHAKE, _CERTIFICATE, _HEAD = 22, 11, 4
_ffi: Any = Binding.ffi
_lib: Any = Binding.lib


def refuse_dear(context: SSL.Context) -> None:
    """Has the handshakes of a context fail at a chain that is too dear. pyOpenSSL has no call for this, and its verify
    callback comes too late. Rejected: a limit of bytes, since an honest chain has room for a dozen such keys.

    Of other chains only the first certificate is verified: for contexts that know the other side by its fingerprint."""
    context.set_verify_depth(_NO_ISSUER)
    _lib.SSL_CTX_set_msg_callback(context._context, _CALLBACK)


def _look(is_sent: int, version: int, kind: int, data: Any, length: int, _connection: Any, _argument: Any) -> None:
    """OpenSSL shows each message here before it reads it. It takes no answer, so a dear one is made unreadable."""
    if kind != _HANDSHAKE or is_sent or length <= _HEAD:
        return
    message = _ffi.buffer(data, length)
    if message[0] == bytes([_CERTIFICATE]) and _is_dear(message[_HEAD:], version):
        message[_HEAD] = b"\xff"  # The first byte of a length, in each version.


_CALLBACK = _ffi.callback("void (*)(int, int, int, void *, size_t, SSL *, void *)", _look)


def _is_dear(body: bytes, version: int) -> bool:
    """Whether a Certificate message (RFC 5246 7.4.2, RFC 8446 4.4.2) has too many, or a curve of its own."""
    is_new = version >= SSL.TLS1_3_VERSION
    at = 1 + body[0] + 3 if is_new else 3
    for _ in range(MOST_CERTIFICATES):
        at += 3 + int.from_bytes(body[at : at + 3])
        if is_new:
            at += 2 + int.from_bytes(body[at : at + 2])
    return at < len(body) or any(field in body for field in _FIELDS)
