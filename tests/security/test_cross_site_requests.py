"""A page from another site sends requests to the daemon through a browser with a trusted certificate."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import Cluster, Daemon
from tests.harness.tls_clients import begin_request, curl

pytestmark = pytest.mark.slow

Browser = Callable[..., int]
_UPGRADE = (
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    f"Sec-WebSocket-Key: {'A' * 22}==",
)


@pytest.fixture
def browser(server: Daemon, tmp_path: Path) -> Iterator[Browser]:
    """A function that requests a path with headers and returns the status. `adds` posts a new certificate."""
    save(tmp_path, "browser", pair := generate())
    server.post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})

    def ask(path: str, *headers: str, adds: bool = False) -> int:
        body = ["-d", json.dumps({"type": "client", "certificate": b64encode(generate().der).decode()})] if adds else []
        argv = [*(f"-H{header}" for header in headers), *body, f"https://{server.address}{path}"]
        return curl(server, *argv, pair=(tmp_path / "browser.crt", tmp_path / "browser.key"))[0]

    yield ask
    server.patch("/1.0", {"config": {"core.https_allowed_origin": ""}})


@pytest.mark.parametrize("allowed", ["", "https://ui.example"])
def test_cross_origin_request_is_untrusted(server: Daemon, browser: Browser, allowed: str) -> None:
    server.patch("/1.0", {"config": {"core.https_allowed_origin": allowed}})
    for origin in ("https://evil.example", "null", f"http://{server.address}", "https://ui.example.evil.example"):
        assert browser("/1.0/certificates", f"Origin: {origin}", "Content-Type: text/plain", adds=True) == 403
        assert browser("/1.0/events", f"Origin: {origin}", *_UPGRADE) == 403


def test_allowed_origin_and_client_libraries_are_trusted(server: Daemon, browser: Browser) -> None:
    for origin in (f"https://{server.address}", "wss://whatever"):
        assert browser("/1.0/profiles", f"Origin: {origin}") == 200
    assert browser("/1.0/profiles", "Origin: https://proxy.example", "Sec-Fetch-Site: same-origin") == 200
    for allowed in ("https://ui.example", "*"):
        server.patch("/1.0", {"config": {"core.https_allowed_origin": allowed}})
        assert browser("/1.0/certificates", "Origin: https://ui.example", adds=True) == 201


def test_cross_site_subresource_request_is_rejected(browser: Browser) -> None:
    """Browsers send no Origin for scripts, styles and images, and the page can read what a script defines."""
    for site in ("cross-site", "same-site"):
        assert browser("/1.0/profiles", f"Sec-Fetch-Site: {site}", "Sec-Fetch-Mode: no-cors") == 403
        # Following a link.
        assert browser("/1.0/profiles", f"Sec-Fetch-Site: {site}", "Sec-Fetch-Mode: navigate") == 200
    assert browser("/1.0/profiles", "Sec-Fetch-Site: same-origin", "Sec-Fetch-Mode: no-cors") == 200


def test_websocket_closes_when_origin_is_revoked(server: Daemon, browser: Browser, tmp_path: Path) -> None:
    """Events contain the secrets for attaching to other clients' commands."""
    server.patch("/1.0", {"config": {"core.https_allowed_origin": "*"}})
    head = ("GET /1.0/events HTTP/1.1", *_UPGRADE)
    ended, stays = (
        begin_request(server, tmp_path / "browser", *head, f"Origin: https://{one}") for one in ("evil", "ui")
    )
    server.patch("/1.0", {"config": {"core.https_allowed_origin": "https://ui"}})
    server.request("DELETE", "/1.0/profiles/afterwards")  # Produces a log event.
    assert ["afterwards" in page.communicate(timeout=30)[0] for page in (ended, stays)] == [False, True]


def test_database_restore_does_not_reallow_origin(server: Daemon, browser: Browser, tmp_path: Path) -> None:
    server.patch("/1.0", {"config": {"core.https_allowed_origin": "*"}})
    server.command("cluster", "backup", str(tmp_path / "documents"))
    server.patch("/1.0", {"config": {"core.https_allowed_origin": ""}})
    server.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    assert browser("/1.0/certificates", "Origin: https://evil.example", adds=True) == 403


def test_revoking_origin_cancels_operations_on_other_members(cluster: Cluster, tmp_path: Path) -> None:
    """The page's author has the migration secrets, which do not expire and work without a browser."""
    one, url = cluster[1], f"https://{cluster[1].address}"
    save(tmp_path, "browser", pair := generate())
    one.post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    one.patch("/1.0", {"config": {"core.https_allowed_origin": "https://evil"}})
    one.post("/1.0/containers?target=m2", {"name": "far", "source": {"type": "none"}})
    asked = ("-HOrigin: https://evil", "-d", '{"migration": true}', f"{url}/1.0/containers/far")
    created: Any = curl(one, *asked, pair=(tmp_path / "browser.crt", tmp_path / "browser.key"))[1]
    one.patch("/1.0", {"config": {"core.https_allowed_origin": ""}})
    cluster[2].get("/1.0/profiles")  # Make sure that this member has applied the change.
    socket = f"{url}{created['operation']}/websocket?secret={created['metadata']['metadata']['control']}"
    assert curl(one, "-m3", "-o/dev/null", *(f"-H{header}" for header in _UPGRADE), socket)[0] == 403
