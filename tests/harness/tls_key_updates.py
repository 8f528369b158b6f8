"""Craft TLS 1.3 KeyUpdate records (RFC 8446), to send more of them than a library would."""

import hmac
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_KEY_UPDATE = b"\x18\0\0\x01\x01" + b"\x16"  # KeyUpdate with update_requested, then the content type "handshake".


class KeyUpdates:
    """KeyUpdate records for a TLS_AES_256_GCM_SHA384 connection that has sent nothing since its handshake."""

    def __init__(self, keys: Path, side: str = "CLIENT") -> None:
        """Read the traffic secret of `side` ("CLIENT" or "SERVER") from the key log file `keys`."""
        lines = [line.split() for line in keys.read_text().splitlines()]
        self._use(
            bytes.fromhex([arguments[2] for arguments in lines if arguments[0] == f"{side}_TRAFFIC_SECRET_0"][-1])
        )

    def next(self) -> bytes:
        """Return a KeyUpdate record and switch to the next key."""
        record = self._seal(_KEY_UPDATE)
        self._use(self._expand(b"traffic upd", 48))
        return record

    def _use(self, secret: bytes) -> None:
        self._secret, self._number = secret, 0
        self._cipher, self._nonce = AESGCM(self._expand(b"key", 32)), int.from_bytes(self._expand(b"iv", 12))

    def _seal(self, message: bytes) -> bytes:
        head = b"\x17\x03\x03" + (len(message) + 16).to_bytes(2)
        nonce = (self._nonce ^ self._number).to_bytes(12)
        self._number += 1
        return head + self._cipher.encrypt(nonce, message, head)

    def _expand(self, label: bytes, length: int) -> bytes:
        """Compute HKDF-Expand-Label with an empty context, for at most one hash length of output."""
        label = b"tls13 " + label
        info = length.to_bytes(2) + bytes([len(label)]) + label + b"\0"
        return hmac.digest(self._secret, info + b"\x01", "sha384")[:length]
