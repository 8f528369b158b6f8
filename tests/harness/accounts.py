"""What a person with an authenticator app does."""

import base64
import hmac
import time

PASSWORD = "correct horse battery"
TOTP_KEY = "JBSWY3DPEHPK3PXPJBSWY3DPEHPK3PXP"


def totp_code(key: str = TOTP_KEY, steps_ahead: int = 0) -> str:
    """Return the code of RFC 6238 for a key in base32, computed without the library that the daemon uses."""
    step = int(time.time()) // 30 + steps_ahead
    digest = hmac.digest(base64.b32decode(key), step.to_bytes(8), "sha1")
    offset = digest[-1] & 15
    return f"{(int.from_bytes(digest[offset : offset + 4]) & 0x7FFFFFFF) % 10**6:06}"
