"""Revoked trust is enforced on stale members and for unfinished joins."""

import json
import signal
import subprocess
import sys
import time
from base64 import b64encode
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import generate, save
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness.certificates import pair_with_invalid_version
from tests.harness.daemons import PASSWORD, Cluster, Daemon, within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

ASK = """
import socket, ssl, sys, time
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + "/client.crt", sys.argv[2] + "/client.key")
while True:
    try:
        stream = context.wrap_socket(socket.create_connection((sys.argv[1], 8443)))
        break
    except OSError:
        time.sleep(0.01)
stream.sendall(b"GET /1.0 HTTP/1.1\\r\\nhost: l\\r\\n\\r\\n")
print("asked", flush=True)
print(stream.recv(65536).decode())
"""
POST = """
import http.client, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + "/client.crt", sys.argv[2] + "/client.key")
connection = http.client.HTTPSConnection(sys.argv[1], context=context)
connection.connect()
print("connected", flush=True)
sys.stdin.readline()
connection.request(sys.argv[5], sys.argv[3], sys.argv[4])
print(connection.getresponse().status)
"""
ACCEPT = "/internal/cluster/accept"


def test_client_revoked_during_downtime_is_untrusted(cluster: Cluster, tmp_path: Path) -> None:
    pair, away = generate(), cluster[3]
    save(tmp_path, "client", pair)
    cluster[1].post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    path = f"/1.0/certificates/{pair.fingerprint}"
    within(5, "the member trusts the client", lambda: away.get(path))
    away.stop()
    cluster[1].delete(path)
    others = cluster[1], cluster[2]
    for member in others:
        member.signal(signal.SIGSTOP)
    away.start()
    argv = [*host_of(away).enter, sys.executable, "-c", ASK, away.address.partition(":")[0], str(tmp_path)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout is not None
        try:
            assert client.stdout.readline() == "asked\n"
        finally:
            for member in others:
                member.signal(signal.SIGCONT)
        assert '"auth":"untrusted"' in client.communicate(timeout=20)[0]
    away.wait_ready()


def _post(member: Daemon, keys: Path, path: str, body: object, method: str = "POST") -> "subprocess.Popen[str]":
    """Connect a client that sends its request on the first line of input and prints the status."""
    argv = [*host_of(member).enter, sys.executable, "-c", POST, member.address, str(keys), path, json.dumps(body)]
    client = subprocess.Popen([*argv, method], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert client.stdout is not None and client.stdout.readline() == "connected\n"
    return client


def _joiner(name: str, password: str) -> dict[str, object]:
    values = [["storage-pool", "default", "source", ""]]
    return {
        "name": name,
        "address": f"{name}:8443",
        "password": password,
        "level": SCHEMA_VERSION,
        "member_config": values,
    }


def _status(client: "subprocess.Popen[str]") -> int:
    return int(client.communicate(timeout=40)[0])


@pytest.mark.release
def test_pending_joiner_cannot_renew_join_without_password(cluster: Cluster, tmp_path: Path) -> None:
    """Regression: its key is trusted during the join, which must not let it stay indefinitely."""
    save(tmp_path, "client", generate())
    assert _status(_post(cluster[1], tmp_path, ACCEPT, _joiner("again", PASSWORD))) == 200
    assert _status(_post(cluster[1], tmp_path, ACCEPT, _joiner("again", ""))) == 403
    assert _status(_post(cluster[1], tmp_path, ACCEPT, _joiner("again", PASSWORD))) == 200


@pytest.mark.release
@pytest.mark.parametrize("options", [(), ("--force",)])
def test_pending_joiner_can_be_removed(cluster: Cluster, tmp_path: Path, options: tuple[str, ...]) -> None:
    save(tmp_path, "client", generate())
    name = f"ghost{len(options)}"
    assert _status(_post(cluster[1], tmp_path, ACCEPT, _joiner(name, PASSWORD))) == 200
    given = (cluster[1].directory / "cluster.key").read_text()
    cluster[1].command("cluster", "remove", "--yes", name, *options)
    key = cluster[1].directory / "cluster.key"
    within(5, "the cluster key changes only on forced removal", lambda: (key.read_text() != given) == bool(options))
    assert _status(_post(cluster[1], tmp_path, "/1.0/profiles", {"name": name})) == 403


@pytest.mark.release
@pytest.mark.parametrize("path", ["/1.0/certificates", ACCEPT])
def test_old_password_is_rejected_on_stale_member(cluster: Cluster, tmp_path: Path, path: str) -> None:
    save(tmp_path, "client", generate())
    leader = cluster.leader()
    number = 1 if leader is not cluster[1] else 2
    cluster[number].get("/1.0/profiles")  # It knows the password now.
    client = _post(cluster[number], tmp_path, path, _joiner("late", PASSWORD) | {"type": "client"})
    assert client.stdin is not None
    cluster.switch.cut(number)
    try:
        leader.patch("/1.0", {"config": {"core.trust_password": "another"}})
        print(file=client.stdin, flush=True)
        time.sleep(0.3)
    finally:
        cluster.switch.heal(number)
        status = _status(client)
        leader.patch("/1.0", {"config": {"core.trust_password": PASSWORD}})
    assert status in (403, 503)


@pytest.mark.parametrize("path", ["/1.0/certificates", ACCEPT, "/1.0"])
@pytest.mark.ci_cases("/1.0/certificates")
def test_revoked_client_cannot_regain_trust_on_stale_member(cluster: Cluster, tmp_path: Path, path: str) -> None:
    """Regression: its request must not be committed after the revocation."""
    save(tmp_path, "client", pair := generate())
    leader = cluster.leader()
    number = 1 if leader is not cluster[1] else 2
    cluster[number].post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    another = {"type": "client", "certificate": b64encode(generate().der).decode()}
    body = _joiner("back", "") | another | {"config": {"core.trust_password": "its own"}}
    client = _post(cluster[number], tmp_path, path, body, "PATCH" if path == "/1.0" else "POST")
    assert client.stdin is not None
    cluster.switch.cut(number)
    try:
        leader.delete(f"/1.0/certificates/{pair.fingerprint}")
        print(file=client.stdin, flush=True)
        time.sleep(0.3)
    finally:
        cluster.switch.heal(number)
    assert _status(client) in (403, 503)


@pytest.mark.release
def test_unparsable_certificate_is_not_trusted(server: Daemon, tmp_path: Path) -> None:
    """Regression: a connection with such a certificate must not crash the daemon."""
    save(tmp_path, "client", pair_with_invalid_version())
    added = _status(_post(server, tmp_path, "/1.0/certificates", {"type": "client", "password": PASSWORD}))
    assert (added, _status(_post(server, tmp_path, "/1.0/profiles", {"name": "odd"}))) == (400, 403)


@pytest.mark.release
def test_forced_joiner_removal_replaces_cluster_key_atomically(cluster: Cluster, tmp_path: Path) -> None:
    """With two transactions, a failure in between would keep the key that the joiner knows."""
    save(tmp_path, "client", generate())
    assert _status(_post(cluster[1], tmp_path, ACCEPT, _joiner("once", PASSWORD))) == 200
    before = cluster[1].get("/internal/cluster/status")["store"]["applied"]
    cluster[1].command("cluster", "remove", "once", "--force", "--yes")
    rows = json.loads(cluster[1].command("history", "--diff", "--since", str(before), "--format", "json").stdout)
    assert any({"members", "cluster"} <= {one["key"].partition("/")[0] for one in row["changes"]} for row in rows), rows
