"""A standalone server over its Unix socket and TLS: configuration, trust, profiles and invalid input."""

import base64
import json
import os
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.tls.keypair import KeyPair, generate
from tests.harness.certificates import pair_expiring_in
from tests.harness.daemons import PASSWORD, ApiError, Daemon, scaled_timeout, within
from tests.harness.servers import PROFILE
from tests.harness.tls_clients import curl


@pytest.fixture
def client(tmp_path: Path) -> tuple[KeyPair, tuple[Path, Path]]:
    """A client key pair and the paths of its files."""
    pair = generate()
    paths = tmp_path / "client.crt", tmp_path / "client.key"
    paths[0].write_text(pair.certificate)
    paths[1].write_text(pair.key)
    return pair, paths


# Configuration


@pytest.mark.extension("patch")
def test_patch_merges_and_put_replaces(server: Daemon) -> None:
    before = server.get("/1.0")["config"]
    server.patch("/1.0", {"config": {"core.proxy_http": "http://proxy:1", "images.auto_update_interval": "7"}})
    server.patch("/1.0", {"config": {"core.proxy_http": "http://proxy:2"}})
    config = server.get("/1.0")["config"]
    assert (config["core.proxy_http"], config["images.auto_update_interval"]) == ("http://proxy:2", "7")
    server.put("/1.0", {"config": before})
    assert server.get("/1.0")["config"] == before
    server.post("/1.0/profiles", {"name": "patched", "description": "kept", "config": {"user.a": "1"}})
    server.patch("/1.0/profiles/patched", {"config": {"user.b": "2"}})
    info = server.get("/1.0/profiles/patched")
    assert (info["config"], info["description"]) == ({"user.a": "1", "user.b": "2"}, "kept")


def test_server_information_is_not_shared_between_callers(
    server: Daemon, client: tuple[KeyPair, tuple[Path, Path]]
) -> None:
    pair, paths = client
    certificate = "".join(pair.certificate.splitlines()[1:-1])
    trust = {"type": "client", "certificate": certificate, "restricted": True, "projects": ["default"]}
    server.post("/1.0/certificates", trust)
    for _ in range(2):
        assert server.get("/1.0")["config"]["core.https_address"]
        restricted: Any = curl(server, f"https://{server.address}/1.0", pair=paths)[1]["metadata"]
        assert (restricted["auth"], restricted["config"]) == ("trusted", {})
    assert [server.get(f"/1.0?project={name}")["environment"]["project"] for name in "ab"] == ["a", "b"]
    server.delete(f"/1.0/certificates/{pair.fingerprint}")


@pytest.mark.extension("etag")
@pytest.mark.parametrize(
    "path", ["/1.0", "/1.0/profiles/default", "/1.0/networks/lxdbr0", "/1.0/storage-pools/default"]
)
def test_update_with_outdated_etag_is_rejected(server: Daemon, path: str) -> None:
    _status, headers, body = server.request("GET", path)
    info = json.loads(body)["metadata"]
    etag = headers["etag"]
    changed = {**info, "config": {**info["config"], "user.etag": "1"}}
    if path == "/1.0":
        changed = {"config": {**info["config"], "core.proxy_http": "http://x"}}
    if path == "/1.0/storage-pools/default":
        changed = {"config": {**info["config"], "rsync.bwlimit": "100"}}
    server.call("PUT", path, changed, {"If-Match": etag})
    with pytest.raises(ApiError, match=f"^ETag doesn't match: [0-9a-f]{{64}} vs {etag[1:-1]}$") as refused:
        server.call("PUT", path, info, {"If-Match": etag})
    assert refused.value.code == 412
    back = {"config": info["config"]} if path in ("/1.0", "/1.0/storage-pools/default") else info
    server.put(path, back)


@pytest.mark.extension("https_allowed_credentials")
def test_cors_headers_follow_config(server: Daemon) -> None:
    assert "access-control-allow-credentials" not in server.request("GET", "/1.0")[1]
    allowed = {"core.https_allowed_credentials": "true", "core.https_allowed_origin": "https://ui"}
    server.patch("/1.0", {"config": allowed})
    for path in ("/1.0", "/1.0/profiles", "/nowhere"):
        headers = server.request("GET", path)[1]
        assert headers["access-control-allow-credentials"] == "true"
        assert "access-control-allow-origin" not in headers
        headers = server.request("GET", path, headers={"Origin": "https://ui"})[1]
        assert headers["access-control-allow-origin"] == "https://ui"
    server.patch("/1.0", {"config": dict.fromkeys(allowed, "")})
    assert "access-control-allow-credentials" not in server.request("GET", "/1.0")[1]


def test_unbindable_address_changes_nothing(server: Daemon) -> None:
    with pytest.raises(ApiError, match="cannot listen on https socket"):
        server.patch("/1.0", {"config": {"core.https_address": "192.0.2.9:8443"}})
    assert server.get("/1.0")["config"]["core.https_address"] == server.address
    assert curl(server, f"https://{server.address}/1.0")[0] == 200


def test_second_daemon_on_same_directory_fails_to_start(server: Daemon) -> None:
    second = Daemon(server.directory, server.host, "second").start()
    assert second.process is not None
    assert second.process.wait(scaled_timeout(15)) != 0
    assert "LXD is already running" in server.output()
    server.get("/1.0")


# Trust


def test_untrusted_client_sees_only_public_endpoints(server: Daemon) -> None:
    status, body = curl(server, f"https://{server.address}/1.0")
    metadata = body["metadata"]
    assert isinstance(metadata, dict)
    assert (status, metadata["auth"]) == (200, "untrusted")
    assert "config" not in metadata and "environment" not in metadata
    for path in ("profiles", "cluster", "operations", "images/aliases", "certificates", "containers/x"):
        status, body = curl(server, f"https://{server.address}/1.0/{path}")
        assert (status, body["type"], body["error"], body["error_code"]) == (403, "error", "not authorized", 403)
    status, body = curl(server, "-H", "X-LXD-authenticated: true", f"https://{server.address}/1.0")
    assert status == 403
    assert curl(server, "-X", "OPTIONS", f"https://{server.address}/1.0/containers") == (200, {})


def test_client_adds_itself_with_trust_password(server: Daemon, client: tuple[KeyPair, tuple[Path, Path]]) -> None:
    pair, paths = client
    url = f"https://{server.address}/1.0"
    wrong = json.dumps({"type": "client", "password": "guess"})
    assert curl(server, "-d", wrong, f"{url}/certificates", pair=paths)[0] == 403
    other = json.dumps({"type": "server", "password": PASSWORD})
    status, body = curl(server, "-d", other, f"{url}/certificates", pair=paths)
    assert (status, body["error"]) == (400, "Invalid certificate type")
    right = json.dumps({"type": "client", "password": PASSWORD})
    assert curl(server, "-d", right, f"{url}/certificates", pair=paths)[0] == 201
    assert curl(server, f"{url}/profiles", pair=paths)[0] == 200
    status, body = curl(server, "-d", right, f"{url}/certificates", pair=paths)
    assert (status, body["error"]) == (409, "Certificate already in trust store")
    server.delete(f"/1.0/certificates/{pair.fingerprint[:12]}")
    assert curl(server, f"{url}/profiles", pair=paths)[0] == 403


@pytest.mark.extension("certificate_update")
def test_certificate_can_be_renamed_but_not_retyped(server: Daemon) -> None:
    pair = generate()
    text = base64.b64encode(pair.der).decode()
    server.post("/1.0/certificates", {"type": "client", "name": "laptop", "certificate": text})
    url = f"/1.0/certificates/{pair.fingerprint}"
    assert server.get(url) == {
        "name": "laptop",
        "type": "client",
        "certificate": pair.certificate,
        "fingerprint": pair.fingerprint,
        "restricted": False,
        "description": "",
        "projects": [],
    }
    _status, headers, _body = server.request("GET", url)
    server.patch(url, {"name": "desk"})
    assert server.get(url)["name"] == "desk"
    with pytest.raises(ApiError, match="ETag doesn't match"):
        server.call("PUT", url, {"name": "x", "type": "client"}, {"If-Match": headers["etag"]})
    with pytest.raises(ApiError, match="^Invalid certificate type$") as refused:
        server.put(url, {"name": "desk", "type": "server"})
    assert refused.value.code == 400
    server.delete(url)
    with pytest.raises(ApiError) as gone:
        server.get(url)
    assert gone.value.code == 404


def test_lxc_adds_remote_and_works_over_tls(server: Daemon) -> None:
    server.lxc("remote", "add", "self", f"https://{server.address}", "--accept-certificate", "--password", PASSWORD)
    assert b"environment:" in server.lxc("info", "self:").stdout
    server.lxc("profile", "create", "self:remote-made")
    assert b"remote-made" in server.lxc("profile", "list").stdout
    server.lxc("profile", "delete", "self:remote-made")


# Profiles and descriptions


@pytest.mark.extension("entity_description")
def test_descriptions_are_stored(server: Daemon) -> None:
    root = {"root": {"type": "disk", "path": "/", "pool": "default"}}
    server.post(
        "/1.0/containers",
        {"name": "described", "description": "a box", "devices": root, "profiles": [], "source": {"type": "none"}},
    )
    for path in ("containers/described", "networks/lxdbr0", "storage-pools/default", "profiles/default"):
        info = server.get(f"/1.0/{path}")
        server.put(f"/1.0/{path}", {**info, "description": "words of ours"})
        assert server.get(f"/1.0/{path}")["description"] == "words of ours"
    server.delete("/1.0/containers/described")


@pytest.mark.extension("profile_usedby")
def test_profile_used_by_lists_containers(server: Daemon) -> None:
    server.post("/1.0/profiles", {"name": "worn"})
    assert server.get("/1.0/profiles/worn")["used_by"] == []
    server.post("/1.0/containers", {"name": "wearer", "profiles": ["default", "worn"], "source": {"type": "none"}})
    assert server.get("/1.0/profiles/worn")["used_by"] == ["/1.0/instances/wearer"]
    with pytest.raises(ApiError, match="^Profile is currently in use"):
        server.delete("/1.0/profiles/worn")
    server.post("/1.0/profiles/worn", {"name": "worn-out"})
    assert server.get("/1.0/containers/wearer")["profiles"] == ["default", "worn-out"]
    server.delete("/1.0/containers/wearer")
    assert server.get("/1.0/profiles/worn-out")["used_by"] == []
    server.delete("/1.0/profiles/worn-out")


@pytest.mark.extension("resources")
def test_resources_report_pool_usage(server: Daemon, directory: Path) -> None:
    pool, disk = server.get("/1.0/storage-pools/default/resources"), os.statvfs(directory)
    assert pool["space"]["total"] == disk.f_blocks * disk.f_frsize > pool["space"]["used"] > 0
    assert pool["inodes"]["total"] == disk.f_files > pool["inodes"]["used"] > 0
    info = server.lxc("storage", "info", "default", "--bytes").stdout.decode()
    assert f'total space: "{pool["space"]["total"]}"' in info or str(pool["space"]["total"]) in info
    with pytest.raises(ApiError, match='Cluster member not found. Check the name "m9"'):
        server.get("/1.0/resources?target=m9")


@pytest.mark.extension("operation_description")
def test_changes_and_rejections_are_logged(server: Daemon) -> None:
    server.post("/1.0/profiles", {"name": "told"})
    server.request("POST", "/1.0/profiles", {"name": "told"})
    server.delete("/1.0/profiles/told")
    lines = [line for line in server.output().splitlines() if "author=unix:0" in line and "/1.0/profiles" in line][-3:]
    done, refused, deleted = lines
    assert "request done" in done and "request='POST /1.0/profiles'" in done and "seconds=" in done
    assert "request refused" in refused and "status=400" in refused and "reason=" in refused
    assert "request='DELETE /1.0/profiles/told'" in deleted


def test_operations_have_descriptions(server: Daemon) -> None:
    created = server.call("POST", "/1.0/containers", {"name": "worked", "source": {"type": "none"}})
    assert created["description"] == "Creating instance"
    assert created["resources"]["containers"] == ["/1.0/containers/worked"]
    assert server.post("/1.0/containers/worked", {"name": "worked2"})["description"] == "Renaming instance"
    assert server.delete("/1.0/containers/worked2")["description"] == "Deleting instance"


# Bad input


@pytest.mark.parametrize(
    ("method", "path", "body", "code", "message"),
    [
        ("GET", "/1.0/", None, 404, "not found"),
        ("GET", "/2.0", None, 404, "not found"),
        ("DELETE", "/1.0/profiles", None, 501, "not implemented"),
        ("HEAD", "/1.0/profiles", None, 404, ""),
        ("PATCH", "/1.0", {"config": {"core.nothing": "1"}}, 400, "cannot set 'core.nothing' to '1': unknown key"),
        ("PATCH", "/1.0", {"config": ["x"]}, 400, ""),
        ("PATCH", "/1.0", b"{", 400, ""),
        ("PATCH", "/1.0", b"\xff\xfe", 400, ""),
        ("POST", "/1.0/profiles", b"", 400, ""),
        ("POST", "/1.0/profiles", {"name": 5}, 400, ""),
        ("POST", "/1.0/profiles", {"name": "a/b"}, 400, "Profile names may not contain slashes"),
        ("POST", "/1.0/profiles", {"name": "a\nb"}, 400, 'Invalid profile name "a\nb"'),
        ("POST", "/1.0/profiles", {"name": "x", "config": {"nope": "1"}}, 400, "Unknown configuration key: nope"),
        (
            "POST",
            "/1.0/profiles",
            {"name": "x", "devices": {"d": {}}},
            400,
            'Device validation failed for "d": Failed loading device "d": Missing device type in config',
        ),
        (
            "POST",
            "/1.0/profiles",
            {"name": "default"},
            400,
            'Error inserting "default" into database: The profile already exists',
        ),
        ("PUT", "/1.0/profiles/nobody", {}, 404, 'Failed to retrieve profile "nobody": Profile not found'),
        ("GET", "/1.0/profiles/%2e%2e%2f", None, 404, "not found"),
        ("POST", "/1.0/containers", {"name": "x", "source": {"type": "dream"}}, 400, "Unknown source type dream"),
        ("GET", "/1.0/containers/nobody", None, 404, "Instance not found"),
        ("PUT", "/1.0/containers/nobody/state", {"action": "start"}, 404, "Instance not found"),
        (
            "GET",
            "/1.0/operations/11111111-1111-4111-8111-111111111111",
            None,
            404,
            "Operation not found",
        ),
        ("POST", "/1.0/networks", {"name": "x"}, 400, "Network interface is too short (minimum 2 characters)"),
        ("POST", "/1.0/storage-pools", {"name": "p"}, 400, "No driver provided"),
        ("POST", "/1.0/images", {}, 500, "Invalid images JSON"),
    ],
)
def test_invalid_input_returns_error_and_changes_nothing(
    server: Daemon, method: str, path: str, body: object, code: int, message: str
) -> None:
    before = server.get("/1.0/profiles?recursion=1"), server.get("/1.0")["config"]
    status, headers, response = server.request(method, path, body)
    assert status == code
    if method != "HEAD":
        envelope = json.loads(response)
        assert envelope["type"] == "error" and envelope["error_code"] == code
        assert envelope["error"] and envelope["error"].startswith(message)
        assert "Traceback" not in envelope["error"]
        assert headers["content-type"] == "application/json"
    assert (server.get("/1.0/profiles?recursion=1"), server.get("/1.0")["config"]) == before


def test_oversized_body_is_rejected_unread(server: Daemon) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(server.socket))
        connection.sendall(b"POST /1.0/profiles HTTP/1.1\r\nHost: x\r\nContent-Length: 104857600\r\n\r\n{")
        connection.settimeout(5)
        assert connection.recv(4096).startswith(b"HTTP/1.1 413")
    before = len(server.output())
    assert server.get("/1.0")["auth"] == "trusted"
    assert "Traceback" not in server.output()[before - 2000 :]


def test_broken_tls_handshakes_are_harmless(server: Daemon) -> None:
    host, port = server.address.split(":")
    script = (
        "import socket,sys\n"
        "for data in (b'', b'\\x16\\x03\\x01', b'GET / HTTP/1.1\\r\\n\\r\\n', bytes(range(256))*64):\n"
        f"    s=socket.create_connection(('{host}',{port}),5); s.sendall(data or b'\\x16')\n"
        "    s.close()\n"
    )
    assert server.host is not None
    subprocess.run([*server.host.enter, "python3", "-c", script], check=True, timeout=20)
    assert curl(server, f"https://{server.address}/1.0")[0] == 200
    time.sleep(0.2)
    assert "Traceback" not in server.output()


_UPGRADE = (
    b"Upgrade: websocket\r\nConnection: Upgrade, \xff\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (b"Host: %s\r\n" % (b"x" * 64), b"200"),
        (b"Host: x\r\n" + _UPGRADE, b"400"),
        (b"Host: %s\r\n" % (b"x" * 64) + _UPGRADE.replace(b", \xff", b""), b"404"),
    ],
    ids=["host", "connection", "host of a websocket"],
)
def test_malformed_headers_log_no_traceback(server: Daemon, headers: bytes, status: bytes) -> None:
    """Regression: an untrusted client must not be able to flood the log with tracebacks."""
    before = len(server.output())
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(server.socket))
        connection.sendall(
            b"GET /1.0/images%s HTTP/1.1\r\n%s\r\n" % (b"/x/websocket" if b"13" in headers else b"", headers)
        )
        connection.settimeout(5)
        assert connection.recv(4096).split()[1] == status
    assert "Traceback" not in server.output()[before:]


def test_expired_certificate_in_trust_store_is_rejected(server: Daemon, tmp_path: Path) -> None:
    paths = tmp_path / "old.crt", tmp_path / "old.key"
    old = pair_expiring_in(-1)
    paths[0].write_text(old.certificate)
    paths[1].write_text(old.key)
    encoded = base64.b64encode(old.der).decode()
    server.post("/1.0/certificates", {"type": "client", "name": "old", "certificate": encoded})
    assert curl(server, f"https://{server.address}/1.0/profiles", pair=paths)[0] == 403


def test_state_survives_daemon_crash(server: Daemon) -> None:
    server.post("/1.0/profiles", {"name": "durable"})
    server.kill()
    server.start().wait_ready()
    assert "/1.0/profiles/durable" in server.get("/1.0/profiles")
    assert server.get("/1.0/profiles/default")["devices"] == PROFILE["devices"]
    within(5, "TLS is served again", lambda: curl(server, f"https://{server.address}/1.0")[0] == 200)


@pytest.mark.extension("metadata_configuration")
def test_configuration_metadata_describes_accepted_keys(server: Daemon) -> None:
    configs = server.get("/1.0/metadata/configuration")["configs"]

    def keys(entity: str, group: str) -> dict[str, dict[str, str]]:
        return {name: fields for entry in configs[entity][group]["keys"] for name, fields in entry.items()}

    limits = keys("instance", "limits")
    assert limits["limits.memory.enforce"] == {
        "type": "string",
        "defaultdesc": "`hard`",
        "shortdesc": "Whether the limit is strict",
        "longdesc": "Possible values are `soft`, `hard`.",
        "liveupdate": "yes",
    }
    assert keys("server", "core")["core.https_address"]["scope"] == "local"
    assert keys("device-nic", "device-conf")["mtu"]["type"] == "integer"
    for driver in ("btrfs", "ceph", "dir", "lvm", "zfs"):  # As Terraform's LXD provider reads them.
        assert keys(f"storage-{driver}", "pool-conf")["source"]["scope"] == "local"
        assert ("zfs.export" in keys(f"storage-{driver}", "pool-conf")) == (driver == "zfs")
        assert ("lvm.stripes" in keys(f"storage-{driver}", "volume-conf")) == (driver == "lvm")
    assert "ipv4.ovn.ranges" in keys("network-bridge", "network-conf")
    samples = {"bool": "true", "integer": "1"}
    typed = {name: samples[fields["type"]] for name, fields in limits.items() if fields["type"] in samples}
    assert len(set(typed.values())) == 2
    server.post("/1.0/profiles", {"name": "described", "config": typed})
    for name in typed:
        status, _headers, body = server.request("POST", "/1.0/profiles", {"name": "bad", "config": {name: "text"}})
        assert (status, b"text" in body) == (400, True), body
    server.delete("/1.0/profiles/described")
