"""Repetitive input from an untrusted client must not cause quadratic parsing in the event loop."""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.candid_login import candid
from tests.harness.daemons import Cluster, Daemon

__all__ = ["candid"]
pytestmark = [pytest.mark.release, pytest.mark.usefixtures("candid")]
LENGTH = 16_000
"""Length of the payload. Longer login headers are not parsed."""
MOST = 0.15
"""Limit in CPU seconds, several times what any of these requests needs."""
REPEATS = (" ", "a", "1", "=", ",", ";", "/", "%", "[", '"', '\\"', "a.", "a=;", ", ", "&a=", ":", "-", "\xff")
ENDS = ("\\", "\v")
HEADERS = (
    *("Accept: ", "Authorization: Digest ", "Connection: ", "Content-Length: ", "Content-Type: a/b;", "Expect: "),
    *("Cookie: ", "Cookie: macaroon-auth=", "Macaroons: ", "Origin: http://", "Range: bytes=", "If-Match: "),
    *("Sec-WebSocket-Protocol: ", "Sec-WebSocket-Extensions: ", "User-Agent: ", "X-LXD-Secret: ", ""),
)
LOGIN = "Host: a\r\nBakery-Protocol-Version: 3\r\nX-LXD-Authenticated: true\r\n"
UPGRADE = (
    "Host: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a\r\n"
)


def places(text: str) -> Iterator[str]:
    """Yield requests that contain `text` in one position each."""
    for path in ("", "http://", "/1.0/images/aliases/", "/1.0/images/", "/1.0/images?filter=", "/1.0?target="):
        yield f"GET {path}{text} HTTP/1.1\r\nHost: a\r\n\r\n"
    yield f"GET /1.0 HTTP/1.1\r\nHost: {text}\r\n\r\n"
    for header in HEADERS:
        yield f"GET /1.0 HTTP/1.1\r\n{LOGIN}{header}{text}\r\n\r\n"
        yield f"POST /1.0/certificates HTTP/1.1\r\nHost: a\r\n{header}{text}\r\n\r\n"
        yield f"GET /1.0/operations/a/websocket?secret=a HTTP/1.1\r\n{UPGRADE}{header}{text}\r\n\r\n"
    post = "POST /1.0/certificates HTTP/1.1\r\nHost: a\r\n"
    yield f"{post}Content-Length: {len(text)}\r\n\r\n{text}"
    yield f"{post}Transfer-Encoding: chunked\r\n\r\n1;{text}\n\r\na\r\n0\r\n\r\n"
    yield f"{post}Transfer-Encoding: chunked\r\n\r\n0\r\na:{text}\r\n\r\n"


def cost(member: Daemon, request: str) -> float:
    """Return the daemon's CPU time until it responds to a request or disconnects."""
    assert member.process is not None
    clock = ~member.process.pid << 3 | 2  # clock_getcpuclockid(3)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host, _, port = member.address.rpartition(":")
    with network_namespace(f"/proc/{member.process.pid}/ns/net"):
        plain = socket.create_connection((host, int(port)), 60)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    with context.wrap_socket(plain) as connection:
        before = time.clock_gettime(clock)
        with suppress(ConnectionError):
            connection.sendall(request.encode("latin-1"))
            connection.recv(1)
        return time.clock_gettime(clock) - before


@pytest.mark.parametrize("end", ENDS, ids=["backslash", "control"])
def test_repetitive_input_uses_little_cpu(cluster: Cluster, end: str) -> None:
    for repeat in REPEATS:
        for request in places(repeat * (LENGTH // len(repeat)) + end):
            # One slow attempt may be an import or a garbage collection.
            assert any(cost(cluster[1], request) < MOST for _ in range(2)), request[:200]
    assert "Traceback" not in cluster[1].output()
