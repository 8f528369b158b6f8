"""Reject TLS peer certificate chains that are expensive to parse, before OpenSSL receives them.

OpenSSL decodes every certificate's key before it calls any callback that can fail the handshake. With explicit elliptic
curve parameters, which TLS forbids (RFC 8422, 5.1.1), a certificate of 371 bytes takes 0.3 s. A size limit therefore
cannot help: a normal chain is as large as a dozen of those. Instead, handshake records are checked on their way to
OpenSSL. TLS 1.3 encrypts them, with a secret that OpenSSL's key log callback provides.
"""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from OpenSSL import SSL

MAX_CERTIFICATES = 40
"""Maximum certificates in a chain. On the slowest named curves, decoding a key takes a millisecond."""
_FIELD_TYPE_OIDS = (bytes.fromhex("2a8648ce3d0101"), bytes.fromhex("2a8648ce3d0102"))
"""OIDs of the two field types (RFC 3279, 2.3.5). Explicit curve parameters always contain one of them."""
_NO_ISSUER = -2
"""Verify depth at which OpenSSL looks up no issuer: it allows one more than requested, and -1 means the default.

Even one issuer can cost two seconds, because every name is compared with every name constraint.
"""
_CHANGE_CIPHER_SPEC, _ALERT, _HANDSHAKE, _APPLICATION_DATA = 20, 21, 22, 23
_CLIENT_HELLO, _CERTIFICATE, _COMPRESSED_CERTIFICATE = 1, 11, 25
_ALPN = 16
_EARLY_DATA = 42
_RECORD_HEADER, _MESSAGE_HEADER, _NONCE_SIZE = 5, 4, 12
_TLS13_SUITES: dict[str, tuple[type[AESGCM | ChaCha20Poly1305], int, hashes.HashAlgorithm]] = {
    "TLS_AES_128_GCM_SHA256": (AESGCM, 16, hashes.SHA256()),
    "TLS_AES_256_GCM_SHA384": (AESGCM, 32, hashes.SHA384()),
    "TLS_CHACHA20_POLY1305_SHA256": (ChaCha20Poly1305, 32, hashes.SHA256()),
}
"""Cipher, key size and hash of each TLS 1.3 cipher suite that OpenSSL enables by default."""
_SCREENED = object()
"""Application data of a context whose connections are screened."""


def reject_expensive_chains(context: SSL.Context) -> None:
    """Configure a TLS context to reject peer certificate chains that are expensive to parse.

    This applies to each `ScreenedConnection` that uses the context. Only the leaf of an accepted chain is verified, so
    use this only where peers are identified by fingerprint. The context must request the peer's certificate, and must
    not resume sessions.
    """
    context.set_verify_depth(_NO_ISSUER)
    context.set_options(SSL.OP_NO_RENEGOTIATION)  # Only the first handshake is screened.
    context.set_keylog_callback(_on_secret)
    context.set_app_data(_SCREENED)


def _on_secret(connection: SSL.Connection, line: bytes) -> None:
    label, _client_random, secret = line.split()
    if isinstance(connection, ScreenedConnection) and label == connection.peer_secret_label:
        connection.peer_secret = bytes.fromhex(secret.decode())


class ScreenedConnection(SSL.Connection):
    """TLS connection that rejects expensive peer certificate chains before OpenSSL parses them.

    It uses memory BIOs and checks each record up to the peer's Certificate message. Pass received data to `feed`, and
    call `handshake`. Anything that cannot be checked fails the handshake.
    """

    def __init__(self, context: SSL.Context, *, is_client: bool) -> None:
        super().__init__(context, None)
        (self.set_connect_state if is_client else self.set_accept_state)()
        self.peer_secret_label = (b"SERVER" if is_client else b"CLIENT") + b"_HANDSHAKE_TRAFFIC_SECRET"
        self.peer_secret = b""
        self.offers_http2 = False
        """Whether the client offers HTTP/2. OpenSSL tells that too late for choosing a certificate."""
        self._is_screening = context.get_app_data() is _SCREENED
        self._unchecked = bytearray()  # Records that OpenSSL has not received yet.
        self._messages = bytearray()  # Plaintext of the incomplete handshake message.
        self._sequence = 0

    def feed(self, data: bytes | memoryview) -> None:
        """Accept data from the peer."""
        if self._is_screening:
            self._unchecked += data
        else:
            self.bio_write(data)

    def handshake(self) -> None:
        """Continue the handshake. OpenSSL gets one record at a time, because one may yield the secret for the next.

        Raises:
            SSL.WantReadError: More data is needed.
            SSL.Error: The handshake failed.
        """
        while True:
            try:
                self.do_handshake()
            except SSL.WantReadError:
                if not self._pass_record():
                    raise
            else:
                if self._is_screening:
                    raise SSL.Error("the peer sent no Certificate message in the TLS handshake")
                return

    def _pass_record(self) -> bool:
        """Check the next record and pass it to OpenSSL. Return False if it is incomplete."""
        if self._unchecked and self._unchecked[0] not in (_CHANGE_CIPHER_SPEC, _ALERT, _HANDSHAKE, _APPLICATION_DATA):
            raise SSL.Error("the peer sent data that is not TLS")
        size = _RECORD_HEADER + int.from_bytes(self._unchecked[3:_RECORD_HEADER])
        if len(self._unchecked) < size:
            return False
        record = bytes(self._unchecked[:size])
        plaintext = self._decrypt(record) if record[0] == _APPLICATION_DATA else record[_RECORD_HEADER:] + record[:1]
        if plaintext[-1:] == bytes([_HANDSHAKE]):
            self._check_messages(plaintext[:-1])
        if not self._is_screening:
            size = len(self._unchecked)
        self.bio_write(bytes(self._unchecked[:size]))
        del self._unchecked[:size]
        return True

    def _decrypt(self, record: bytes) -> bytes:
        """Return the content of a TLS 1.3 record, followed by its content type (RFC 8446, 5.2 and 7.3)."""
        suite = _TLS13_SUITES.get(self.get_cipher_name() or "")
        if suite is None or not self.peer_secret:
            raise SSL.Error("the peer sent an unexpected encrypted TLS record")
        cipher, key_size, digest = suite
        key = _expand_label(self.peer_secret, digest, b"tls13 key", key_size)
        nonce = int.from_bytes(_expand_label(self.peer_secret, digest, b"tls13 iv", _NONCE_SIZE)) ^ self._sequence
        self._sequence += 1
        try:
            padded = cipher(key).decrypt(nonce.to_bytes(_NONCE_SIZE), record[_RECORD_HEADER:], record[:_RECORD_HEADER])
        except InvalidTag:
            raise SSL.Error("the peer sent a TLS record that cannot be decrypted") from None
        if not (plaintext := padded.rstrip(b"\0")):
            raise SSL.Error("the peer sent a TLS record without a content type")
        return plaintext

    def _check_messages(self, fragment: bytes) -> None:
        """Check the handshake messages that a fragment completes. OpenSSL limits the size of an incomplete one."""
        self._messages += fragment
        while len(self._messages) >= (size := _MESSAGE_HEADER + int.from_bytes(self._messages[1:_MESSAGE_HEADER])):
            kind, body = self._messages[0], bytes(self._messages[_MESSAGE_HEADER:size])
            del self._messages[:size]
            extensions = _extensions(body) if kind == _CLIENT_HELLO else {}
            self.offers_http2 |= b"\x02h2" in extensions.get(_ALPN, b"")
            # With early data, OpenSSL skips records that it cannot read, and so could act on other records than we saw.
            if _EARLY_DATA in extensions:
                raise SSL.Error("TLS 1.3 early data is not accepted")
            if kind == _COMPRESSED_CERTIFICATE:
                raise SSL.Error("compressed TLS certificates are not accepted")
            if kind == _CERTIFICATE:
                if _is_expensive(body, is_tls13=bool(self.peer_secret)):
                    raise SSL.Error(
                        f"the peer's chain has more than {MAX_CERTIFICATES} certificates or explicit curve parameters"
                    )
                self._is_screening = False
                self._messages.clear()


def _expand_label(secret: bytes, digest: hashes.HashAlgorithm, label: bytes, size: int) -> bytes:
    """Compute HKDF-Expand-Label with an empty context (RFC 8446, 7.1)."""
    return HKDFExpand(digest, size, size.to_bytes(2) + bytes([len(label)]) + label + b"\0").derive(secret)


def _extensions(hello: bytes) -> dict[int, bytes]:
    """Return the extensions of a ClientHello by type (RFC 8446, 4.1.2)."""
    at = 2 + 32  # Version and random.
    for width in (1, 2, 1):  # Session ID, cipher suites and compression methods.
        at += width + int.from_bytes(hello[at : at + width])
    at += 2
    extensions = {}
    while at < len(hello):
        end = at + 4 + int.from_bytes(hello[at + 2 : at + 4])
        extensions[int.from_bytes(hello[at : at + 2])] = hello[at + 4 : end]
        at = end
    return extensions


def _is_expensive(body: bytes, *, is_tls13: bool) -> bool:
    """Return whether a TLS Certificate message has too many certificates or explicit curve parameters.

    See RFC 5246, 7.4.2 and RFC 8446, 4.4.2.
    """
    at = 1 + int.from_bytes(body[:1]) + 3 if is_tls13 else 3
    for _ in range(MAX_CERTIFICATES):
        at += 3 + int.from_bytes(body[at : at + 3])
        if is_tls13:
            at += 2 + int.from_bytes(body[at : at + 2])
    return at < len(body) or any(field in body for field in _FIELD_TYPE_OIDS)
