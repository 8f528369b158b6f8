"""Browser logins and the web UI's responses, on a cluster."""

import json
import pty
import re
import signal
import subprocess
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.harness.accounts import PASSWORD
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, within
from tests.harness.projects import create
from tests.harness.restricted import Client

pytestmark = pytest.mark.slow

REDEEM = "/1.0/logins/redeem"
INVITATIONS = "/1.0/auth/invitations"
STRANGER = Client()
UPGRADE = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": f"{'A' * 22}==",
    "Sec-WebSocket-Version": "13",
}


@pytest.fixture(scope="module")
def container(cluster: Cluster, cluster_fingerprint: str) -> str:
    """The URL of a running container on m1."""
    create(cluster[1], "default", "web", cluster_fingerprint, "m1", start=True)
    return "/1.0/instances/web"


def browser_with(secret: str) -> Client:
    return Client(headers={"Authorization": f"Bearer {secret}"})


def secret_of(browser: Client) -> str:
    return browser.headers["Authorization"].removeprefix("Bearer ")


def id_of(browser: Client) -> str:
    return secret_of(browser).partition(".")[0]


def log_in(member: Daemon, link: dict[str, Any] | None = None) -> Client:
    """Return a client that has redeemed a link, by default a new one of root."""
    token = (link or member.post("/1.0/logins", None))["token"]
    return browser_with(STRANGER.call(member, "POST", REDEEM, {"token": token})["secret"])


def is_trusted(client: Client, member: Daemon) -> bool:
    member.get("/1.0/profiles")  # A read barrier, after which the member has applied all changes.
    return bool(client.call(member, "GET", "/1.0")["auth"] == "trusted")


def wait_closed(messages: Iterator[Any]) -> None:
    """Read a websocket to its end. Reading times out if the server keeps it open."""
    try:
        list(messages)
    except ConnectionResetError:
        return


def headers_of(client: Client, member: Daemon, path: str, headers: dict[str, str] | None = None) -> dict[str, str]:
    """Return the response headers of a GET request with lowercase names, and its `status`."""
    connection = HTTPConnection(member.address)
    with client.connect(member) as connection.sock:
        connection.request("GET", path, headers=client.headers | (headers or {}))
        with connection.getresponse() as response:
            return {name.lower(): value for name, value in response.getheaders()} | {"status": str(response.status)}


def test_link_works_once_and_its_secrets_are_not_recorded(cluster: Cluster) -> None:
    address, token = cluster[1].command("ui").stdout.decode().strip().split("/ui/#login=")
    assert address == f"https://{cluster[1].address}"
    id = token.partition(".")[0]
    for wrong in ("", ".", id, f"{id}.", token[:-1], f"{token}x", f"local-{token}", None):
        assert STRANGER.request(cluster[2], "POST", REDEEM, {"token": wrong})[0] == 403
        assert not is_trusted(browser_with(wrong or ""), cluster[2])
    assert not is_trusted(browser_with(token), cluster[2])

    browser = log_in(cluster[2], {"token": token})
    assert all(is_trusted(browser, member) for member in cluster.members)
    current = browser.call(cluster[3], "GET", "/1.0/auth/identities/current")
    assert (current["authentication_method"], current["id"], current["access"]["admin"]) == ("unix", "root", True)
    for used in (token, secret_of(browser)):
        assert STRANGER.request(cluster[3], "POST", REDEEM, {"token": used})[0] == 403
    assert browser.request(cluster[3], "POST", "/1.0/logins")[0] == 403

    with browser.events(cluster[3], "type=health") as events:
        assert next(events)["metadata"]["has_quorum"]
    listed = cluster[1].command("ui", "list").stdout.decode()
    recorded = [listed, json.dumps(cluster[1].get("/1.0/history")), *(member.output() for member in cluster.members)]
    recorded.append(cluster[1].request("GET", "/internal/cluster/backup")[2].decode("latin1"))
    assert id in listed
    for secret in (token, secret_of(browser)):
        assert not any(secret.partition(".")[2] in text for text in recorded)


def test_other_sites_cannot_use_or_plant_a_login(cluster: Cluster) -> None:
    member, browser, link = cluster[1], log_in(cluster[1]), cluster[1].post("/1.0/logins", None)
    offer = {"Sec-WebSocket-Protocol": f"lxd-node, bearer.{secret_of(browser)}"}
    member.patch("/1.0", {"config": {"core.https_allowed_origin": "*"}})
    try:
        for origin in ("https://evil.example", "null", f"https://{member.address}0", f"http://{member.address}"):
            form = {"Origin": origin, "Content-Type": "text/plain"}
            assert browser.request(member, "POST", "/1.0/profiles", {"name": "forged"}, form)[0] == 403
            assert STRANGER.request(member, "POST", REDEEM, {"token": link["token"]}, form)[0] == 403
            assert STRANGER.request(member, "GET", "/1.0/events", None, form | UPGRADE | offer)[0] == 403
    finally:
        member.patch("/1.0", {"config": {"core.https_allowed_origin": ""}})
    # After DNS rebinding the origin matches the host. The page gains nothing, because a browser sends no login unasked.
    rebound = {"Host": "evil.example:8443", "Origin": "https://evil.example:8443", "Cookie": secret_of(browser)}
    assert STRANGER.request(member, "GET", "/1.0/profiles", None, rebound)[0] == 403
    assert browser.request(member, "GET", "/1.0/profiles", None, {"Origin": f"https://{member.address}"})[0] == 200
    assert is_trusted(log_in(member, link), member)


def test_browsers_are_led_to_pages_with_a_strict_policy(cluster: Cluster) -> None:
    member = cluster[1]
    for path in ("/", "/ui"):
        response = headers_of(STRANGER, member, path, {"Accept": "text/html,*/*", "Host": "evil.example"})
        assert (response["status"], response["location"]) == ("302", "/ui/")
    assert STRANGER.call(member, "GET", "/") == ["/1.0"]
    page = headers_of(STRANGER, member, "/ui/instances/web")
    assert (page["status"], page["referrer-policy"], page["x-content-type-options"]) == (
        "200",
        "no-referrer",
        "nosniff",
    )
    policy = set(page["content-security-policy"].split("; "))
    assert {"default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"} <= policy
    document = STRANGER.request(member, "GET", "/ui/")[1]
    for path in [*re.findall(r'(?:src|href)="([^"]+)"', document), "/ui/licenses.txt"]:
        response = headers_of(STRANGER, member, path)
        assert path.startswith("/ui/") and response["status"] == "200" and "html" not in response["content-type"]
    for path in ("/ui/../package.json", "/ui/assets/..%2f..%2fvite.config.js", "/ui/.built"):
        assert STRANGER.request(member, "GET", path)[1] == document


def test_container_files_cannot_run_in_a_browser(cluster: Cluster, container: str, tmp_path: Path) -> None:
    browser = Client.generate(tmp_path / "browser").trust(cluster.members, None)
    file = f"{container}/files?path=/page.html"
    assert cluster[1].request("POST", file, b"<!doctype html><script>alert(1)</script>")[0] == 200
    for member in (cluster[1], cluster[2]):
        for path in (file, f"{container}/console", f"{container}/logs/lxc.log", container):
            response = headers_of(browser, member, path, {"Accept": "text/html"})
            assert response["status"] == "200", path
            assert response["content-type"] in ("application/octet-stream", "application/json")
            assert response["x-content-type-options"] == "nosniff"
            assert response["content-security-policy"] == "sandbox; default-src 'none'; frame-ancestors 'none'"


def test_revocation_closes_events_and_terminals_on_other_members(cluster: Cluster, container: str) -> None:
    browser, other = log_in(cluster[2]), log_in(cluster[2])
    browser.call(cluster[2], "POST", f"{container}/files?path=/large", bytes(5 * 2**20))
    command = {"command": ["sh"], "interactive": True, "wait-for-websocket": True}
    started = browser.call(cluster[2], "POST", f"{container}/exec", command, wait=False)
    terminal_url = f"/1.0/operations/{started['id']}/websocket?secret={started['metadata']['fds']['0']}"
    assert is_trusted(browser, cluster[3])
    with browser.websocket(cluster[2], terminal_url) as terminal, browser.events(cluster[3], "") as events:
        assert next(terminal).data  # The prompt.
        cluster[1].command("ui", "revoke", id_of(browser))
        wait_closed(terminal)
        wait_closed(events)
    assert not is_trusted(browser, cluster[2]) and is_trusted(other, cluster[2])
    other.call(cluster[2], "DELETE", "/1.0/logins/current")
    assert not is_trusted(other, cluster[1])


def test_login_has_the_current_rights_of_its_requestor(cluster: Cluster, container: str, tmp_path: Path) -> None:
    admin, member, root = cluster[1], cluster[2], log_in(cluster[1])
    admin.post("/1.0/projects", {"name": "ours"})
    client = Client.generate(tmp_path / "client").trust(cluster.members, None)
    link, unused = (client.call(member, "POST", "/1.0/logins") for _ in range(2))
    browser = log_in(member, link)
    with browser.events(member, "") as events:
        admin.patch(client.url, {"restricted": True, "projects": ["ours"]})
        wait_closed(events)

    current = browser.call(member, "GET", "/1.0/auth/identities/current")
    assert (current["id"], current["access"]["admin"]) == (client.fingerprint, False)
    assert browser.call(member, "GET", "/1.0/projects") == ["/1.0/projects/ours"]
    assert browser.call(member, "GET", "/1.0/logins") == [f"/1.0/logins/{id}" for id in (id_of(browser), unused["id"])]
    assert browser.request(member, "DELETE", f"/1.0/logins/{id_of(root)}")[0] == 404
    assert [browser.request(member, "GET", path)[0] for path in (container, "/1.0/history")] == [403, 403]
    renewal = {"certificate": Client.generate(tmp_path / "thief").pem}
    assert browser.request(member, "PATCH", client.url, renewal)[0] == 403
    with browser.events(member, "type=health,lifecycle&all-projects=true") as events:
        assert set(next(events)["metadata"]) == {"leader", "has_quorum", "may_fail", "missing", "offline"}
        log_in(admin)
        admin.post("/1.0/profiles?project=ours", {"name": "visible"})
        assert next(event for event in events if event["type"] != "health")["metadata"]["action"] == "profile-created"
        admin.delete(client.url)
        wait_closed(events)

    client.trust(cluster.members, None)
    assert not is_trusted(browser, member)
    assert STRANGER.request(member, "POST", REDEEM, {"token": unused["token"]})[0] == 403


def first_ui_on_terminal(member: Daemon) -> bytes:
    """Return what `lxd-node ui` prints to a user who accepts its offer of an account."""
    ours, theirs = pty.openpty()
    with open(ours, "r+b", buffering=0) as user, open(theirs, "r+b", buffering=0) as terminal:
        user.write(b"ann\n")
        argv = [*(member.host.enter if member.host else []), str(LXD_NODE), "ui"]
        subprocess.run(argv, env=member.environment, stdin=terminal, stdout=terminal, stderr=terminal, timeout=120)
        shown = user.read(4096)
    assert b"Name for an administrator's account" in shown
    return shown


@pytest.mark.release
def test_login_without_quorum_is_local_to_the_member(cluster: Cluster, container: str, tmp_path: Path) -> None:
    member, others, earlier = cluster[2], (cluster[1], cluster[3]), log_in(cluster[2])
    client = Client.generate(tmp_path / "client").trust(cluster.members, None)
    try:
        for other in others:
            other.signal(signal.SIGSTOP)
        with earlier.events(member, "type=health") as events:
            assert next(event for event in events if not event["metadata"]["has_quorum"])
        assert client.request(member, "POST", "/1.0/logins")[0] == 503
        guess = {"name": "ann", "password": "not counted"}
        assert [STRANGER.request(member, "POST", "/1.0/logins/password", guess)[0] for _ in range(4)] == [503] * 4
        assert b"#login=" in first_ui_on_terminal(member)
        printed = member.command("ui")
        assert b"valid only on this member" in printed.stderr
        token = printed.stdout.decode().strip().partition("#login=")[2]
        browser = log_in(member, {"token": token})
        assert STRANGER.request(member, "POST", REDEEM, {"token": token})[0] == 403
        assert browser.call(member, "GET", "/1.0/instances") == [container]
    finally:
        for other in others:
            other.signal(signal.SIGCONT)
    change = {"description": "forwarded"}
    within(30, "quorum", lambda: browser.request(member, "PATCH", container, change)[0] == 200)
    assert not is_trusted(browser, cluster[1])
    with browser.events(member, "") as events:
        member.command("ui", "revoke", "--all")
        wait_closed(events)
    assert not is_trusted(browser, member) and member.get("/1.0/logins") == []


@pytest.mark.release
@pytest.mark.own_cluster
def test_forced_removal_and_restore_revoke_all_logins(cluster: Cluster, tmp_path: Path) -> None:
    member, browser = cluster[1], log_in(cluster[3])
    tokens = [
        {"token": member.post(INVITATIONS, {"name": name, "role": "viewer"})["path"].partition("=")[2]}
        for name in ("ann", "bob")
    ]
    STRANGER.call(member, "POST", f"{INVITATIONS}/accept", tokens[0] | {"password": PASSWORD})
    member.command("cluster", "backup", str(tmp_path / "backup"))
    assert b"argon2" not in member.command("store", "dump", str(tmp_path / "backup")).stdout
    member.delete("/1.0/cluster/members/m3?force=1")
    assert STRANGER.request(member, "POST", f"{INVITATIONS}/show", tokens[1])[0] == 403
    assert not is_trusted(browser, member)
    for other in (cluster[2], cluster[3]):
        other.kill()
    member.command("cluster", "restore", "--yes", str(tmp_path / "backup"))
    assert not is_trusted(browser, member)
    assert STRANGER.request(member, "POST", f"{INVITATIONS}/show", tokens[1])[0] == 403
    session = STRANGER.call(member, "POST", "/1.0/logins/password", {"name": "ann", "password": PASSWORD})
    assert browser_with(session["secret"]).call(member, "GET", "/1.0/profiles")
