"""Malformed requests to every route produce neither Python error texts nor tracebacks."""

import json
import re
import sys
from collections.abc import Iterator

import pytest

from lxdnode.api import routes
from lxdnode.api.route import Route
from tests.harness.daemons import Daemon
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

NAMES = ["%00", "a%0Ab", "%FF", "x" * 3000, "%2E%2E", "a%2Fb", "%F0%9F%98%80", "%25", "{}"]
NINES = "9" * 5000
QUERIES = [
    *("recursion", "limit", "before", "since", "until", "timeout", "after", "offset"),
    *("path", "target", "filter", "type", "object", "public"),
]
BODIES = [
    *(b"", b"null", b"[]", b'"x"', b"{", b'{"name":"\xff"}', b'{"name":"a\\u0000b"}', b'{"name":"\\ud800"}', b"\x00"),
    b'{"name":"a\\nb","config":{"":""},"source":{"type":"none"},"type":"custom","driver":"dir"}',
    b'{"name":"' + b"x" * 3000 + b'","source":{"type":"none"},"driver":"dir","type":"custom"}',
    b'{"certificate":"\xc3\xa4","type":"client","password":"\xc3\xa4","name":"\xc3\xa4"}',
    b'{"action":"start","timeout":99999999999999999999}',
    b'{"properties":{"":""},"aliases":[{"name":"/"}],"target":"\\u0000","name":"\\u0000"}',
    b'{"source":{"type":"image","fingerprint":"%00","server":"http://[","protocol":"simplestreams","mode":"pull"}}',
    b'{"command":["a\\u0000b"],"environment":{"A\\u0000":"b"},"wait-for-websocket":false}',
    b'{"name":"c2","source":{"type":"copy","source":"\\u0000/\\u0000"}}',
    b'{"config":{"limits.processes":"' + NINES.encode() + b'","limits.memory":"' + NINES.encode() + b'"}}',
]
PYTHON_ERRORS = re.compile(
    r"codec can't|object at 0x|invalid literal|NoneType|embedded null|\[Errno|integer string|has no attribute|Error\("
)
"""Matches error texts that come from Python itself."""
# Every backup request would create a backup. The other routes stop the server or change its cluster.
LEFT_OUT = {
    "/1.0/containers/<name>/backups",
    "/1.0/instances/<name>/backups",
    "/internal/shutdown",
    "/1.0/cluster",
    "/internal/cluster/recover",
    "/internal/cluster/restore",
}


def requests(route: Route) -> Iterator[tuple[str, bytes | None]]:
    """Yield paths and bodies for a route, each with one malformed part."""
    usual = re.sub(r"<[^>]+>", "odd", route.path)
    changes = route.method not in ("GET", "DELETE", "ANY")
    if "<" in route.path:
        yield from ((re.sub(r"<[^>]+>", name, route.path), b"{}" if changes else None) for name in NAMES)
    if route.method != "DELETE":
        for key in QUERIES:
            yield from ((f"{usual}?{key}={value}", b"{}" if changes else None) for value in ("%00", NINES))
    if changes:
        yield from ((usual, body) for body in BODIES)


@pytest.fixture(scope="module")
def odd(server: Daemon, fingerprint: str) -> Iterator[Daemon]:
    """A server with an object named `odd` of each type."""
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": "odd", "source": source})
    server.put("/1.0/containers/odd/state", {"action": "start"})
    server.post("/1.0/containers/odd/snapshots", {"name": "odd"})
    server.post("/1.0/profiles", {"name": "odd"})
    server.post("/1.0/storage-pools/default/volumes/custom", {"name": "odd"})
    yield server
    server.lxc("delete", "--force", "odd", check=False)


ROUTES = routes.declarations()


@pytest.mark.parametrize(
    "route",
    [one for one in ROUTES if not (one.websocket or one.long_running or one.path in LEFT_OUT)],
    ids=lambda route: f"{route.method} {route.path}",
)
@pytest.mark.ci_cases(*(f"{one.method} {one.path}" for one in ROUTES if one.method in ("POST", "PUT")))
def test_malformed_requests_leak_no_python_errors(odd: Daemon, route: Route) -> None:
    method = "GET" if route.method == "ANY" else route.method
    before = len(odd.output())
    for path, body in requests(route):
        status, _, data = odd.request(method, path, body)
        if status == 202 and (created := json.loads(data))["metadata"]["class"] == "task":
            operation = created["operation"]
            data = json.dumps(odd.get(f"{operation}/wait?timeout=10")["err"]).encode()
        assert not PYTHON_ERRORS.search(data.decode(errors="replace")), (
            status,
            path[:80],
            (body or b"")[:80],
            data[:300],
        )
    assert odd.output()[before:].partition("Traceback")[2][-1000:] == ""


_HANG_UP = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
for _ in range(50):
    with context.wrap_socket(socket.create_connection((sys.argv[1], 8443))) as stream:
        stream.sendall(
            b"GET /1.0/events HTTP/1.1\\r\\nhost: a\\r\\nconnection: Upgrade\\r\\nupgrade: websocket\\r\\n"
            b"sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\\r\\nsec-websocket-version: 13\\r\\n\\r\\n"
        )
"""


def test_disconnect_during_websocket_rejection_logs_no_traceback(server: Daemon) -> None:
    assert server.host is not None
    server.patch("/1.0", {"config": {"core.https_address": server.address}})  # A malformed PUT above has unset it.
    before = len(server.output())
    run(*server.host.enter, sys.executable, "-c", _HANG_UP, server.address.partition(":")[0])
    server.get("/1.0")
    assert "Traceback" not in server.output()[before:]
