"""Trust tokens, and the connections of a client whose certificate is removed."""

import base64
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.servers import host_of
from tests.harness.tls_clients import curl

CERTIFICATES = "/1.0/certificates"
Files = tuple[Path, Path]
READ_UNTIL_CLOSED = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2], sys.argv[3])
stream = context.wrap_socket(socket.create_connection((sys.argv[1], 8443)))
stream.sendall(b"GET /1.0/profiles HTTP/1.1\\r\\nhost: l\\r\\n\\r\\n")
print(stream.recv(65536).split()[1].decode(), flush=True)
while stream.recv(65536):
    pass
"""


def new_client(directory: Path, name: str) -> tuple[Files, str]:
    """Return the files and the fingerprint of a new key pair."""
    save(directory, name, pair := generate())
    return (directory / f"{name}.crt", directory / f"{name}.key"), pair.fingerprint


def issue(member: Daemon, name: str) -> str:
    return member.lxc("config", "trust", "add", "--name", name, "--quiet").stdout.decode().strip()


def decode(token: str) -> Any:
    return json.loads(base64.b64decode(token))


def post(member: Daemon, client: Files, body: object) -> tuple[int, Any]:
    return curl(member, "-d", json.dumps(body), f"https://{member.address}{CERTIFICATES}", pair=client)


def listed(member: Daemon) -> str:
    return member.lxc("config", "trust", "list-tokens", "--format", "csv").stdout.decode()


@pytest.mark.extension("certificate_token")
def test_token_adds_one_client_while_its_issuer_is_down(cluster: Cluster, tmp_path: Path) -> None:
    issuer = next(member for member in cluster.members if member is not cluster.leader())
    other = next(member for member in cluster.members if member is not issuer)
    token = issue(issuer, "laptop")
    assert f"laptop,{token}" in listed(other)
    issuer.kill()
    try:
        other.lxc("remote", "add", "corp", token)
        assert b"auth: trusted" in other.lxc("info", "corp:").stdout
    finally:
        issuer.start().wait_ready()
    assert "laptop" in [certificate["name"] for certificate in issuer.get(f"{CERTIFICATES}?recursion=1")]
    assert token not in listed(issuer)
    status, response = post(issuer, new_client(tmp_path, "second")[0], {"password": token})
    assert status == 403 and "already used" in response["error"]
    history = json.dumps(issuer.get("/internal/history?limit=1000"))
    assert "certificate_tokens" in history and decode(token)["secret"] not in history


def test_only_one_of_several_concurrent_clients_can_use_a_token(cluster: Cluster, tmp_path: Path) -> None:
    token, clients = issue(cluster[1], "race"), [new_client(tmp_path, f"c{number}")[0] for number in range(3)]
    with ThreadPoolExecutor() as pool:
        statuses = pool.map(
            lambda member, client: post(member, client, {"trust_token": token})[0], cluster.members, clients
        )
    assert sorted(statuses) == [201, 403, 403]


def test_revoked_token_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    token = issue(cluster[1], "revoked")
    operations = cluster[2].get("/1.0/operations?recursion=1")["running"]
    [url] = [f"/1.0/operations/{one['id']}" for one in operations if one["metadata"]["request"]["name"] == "revoked"]
    assert cluster[3].get(url)["class"] == "token" and cluster[3].get(f"{url}/wait?timeout=0")["status"] == "Running"
    cluster[2].lxc("config", "trust", "revoke-token", "revoked")
    assert post(cluster[3], new_client(tmp_path, "client")[0], {"password": token})[0] == 403
    assert cluster[1].request("GET", url)[0] == 404


@pytest.mark.extension("remote_token_expiry")
def test_token_expires(cluster: Cluster, tmp_path: Path) -> None:
    cluster[1].patch("/1.0", {"config": {"core.remote_token_expiry": "1S"}})
    try:
        token = issue(cluster[1], "expiring")
    finally:
        cluster[1].patch("/1.0", {"config": {"core.remote_token_expiry": ""}})
    expires_at = datetime.fromisoformat(decode(token)["expires_at"]).timestamp()
    within(5, "the token has expired", lambda: time.time() > expires_at)
    status, response = post(cluster[2], new_client(tmp_path, "client")[0], {"password": token})
    assert status == 403 and response["error"].startswith("Token has expired")
    assert token not in listed(cluster[2])


def test_removing_a_certificate_closes_its_connections_and_revokes_its_tokens(cluster: Cluster, tmp_path: Path) -> None:
    admin, fingerprint = new_client(tmp_path, "admin")
    assert post(cluster[2], admin, {"password": issue(cluster[1], "admin")})[0] == 201
    secret = post(cluster[2], admin, {"type": "client", "token": True, "name": "spare"})[1]["metadata"]["metadata"][
        "secret"
    ]
    argv = [
        *host_of(cluster[2]).enter,
        sys.executable,
        "-c",
        READ_UNTIL_CLOSED,
        host_of(cluster[2]).address,
        *map(str, admin),
    ]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as connection:
        try:
            assert connection.stdout is not None and connection.stdout.readline() == "200\n"
            url = f"https://{cluster[2].address}{CERTIFICATES}/{fingerprint}"
            assert curl(cluster[2], "-X", "DELETE", url, pair=admin)[0] == 200  # It still gets this response.
            connection.wait(scaled_timeout(15))
        finally:
            connection.kill()
    token = base64.b64encode(json.dumps({"secret": secret}).encode()).decode()
    assert post(cluster[2], admin, {"password": token})[0] == 403


def test_password_does_not_get_a_token(cluster: Cluster, tmp_path: Path) -> None:
    body = {"type": "client", "token": True, "name": "x", "password": PASSWORD}
    assert post(cluster[1], new_client(tmp_path, "client")[0], body)[0] == 403


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"type": "metrics"}, "Tokens can only be issued for client certificates"),
        ({"certificate": "eA=="}, "Can't use certificate if token is requested"),
        ({"projects": ["default"]}, "add --restricted"),
    ],
)
def test_invalid_token_request_is_rejected(cluster: Cluster, body: dict[str, object], message: str) -> None:
    with pytest.raises(ApiError, match=message) as refused:
        cluster[1].post(CERTIFICATES, {"type": "client", "token": True, "name": "x"} | body)
    assert refused.value.code == 400
