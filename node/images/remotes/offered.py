"""An image as a server lists it. The process that reads simplestreams lists imports this module, so keep it light."""

import re

import msgspec

MAX_OFFERED = 2000
"""Maximum number of images that are shown of one server."""
_FINGERPRINT = re.compile(r"[0-9a-f]{64}")


class OfferedImage(msgspec.Struct):
    """An entry in the list of a server's images. `type` is an instance type, and `size` is in bytes."""

    fingerprint: str
    type: str
    aliases: list[str]
    description: str
    size: int


def is_fingerprint(text: str) -> bool:
    """Return whether a string is a full image fingerprint."""
    return _FINGERPRINT.fullmatch(text) is not None
