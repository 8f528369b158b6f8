"""The library code whose private parts node/http uses is the code that its adapters were written for."""

import hashlib
import inspect
from importlib import import_module

import pytest

REVIEWED = {
    "h11._connection": ("93d61155fea4a19a", "h11_limits.py"),
    "h11._receivebuffer": ("c6bb29b1db0d8161", "h11_limits.py"),
    "trio._ssl": ("6194cc6c557f6933", "client.py"),
    "trio_websocket._impl": ("4e152fb610ebb894", "websocket_client.py"),
    "wsproto.connection": ("ba8f00e9c23c2fc1", "websocket_frames.py"),
    "wsproto.frame_protocol": ("c74a962e1adef247", "websocket_frames.py"),
    "wsproto.handshake": ("6d6ab4b06b7ecb82", "websocket_client.py"),
}
"""Start of the SHA-256 of each module's source, and the adapter that relies on it."""


@pytest.mark.parametrize("module", REVIEWED)
def test_library_source_is_unchanged(module: str) -> None:
    expected, adapter = REVIEWED[module]
    digest = hashlib.sha256(inspect.getsource(import_module(module)).encode()).hexdigest()[:16]
    assert digest == expected, f"{module} has changed: review node/http/{adapter}, then update REVIEWED"
