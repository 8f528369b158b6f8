"""Restoring a database backup must not bring back credentials that have been revoked since."""

from base64 import b64encode
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import generate
from tests.harness.daemons import Daemon
from tests.harness.restricted import Client

pytestmark = pytest.mark.slow


def trust(server: Daemon) -> str:
    """Add a new trusted certificate and return its URL."""
    pair = generate()
    server.post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    return f"/1.0/certificates/{pair.fingerprint}"


@pytest.mark.own_cluster
def test_restore_keeps_only_credentials_trusted_then_and_now(server: Daemon, tmp_path: Path) -> None:
    server.patch("/1.0", {"config": {"candid.api.url": "https://login.example", "candid.domains": "a,b"}})
    stays, ended, restricted = trust(server), trust(server), trust(server)
    server.command("cluster", "backup", str(tmp_path / "documents"))
    server.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    assert {"core.trust_password", "candid.api.url"} <= set(server.get("/1.0")["config"])

    server.delete(ended)
    server.patch(restricted, {"restricted": True})
    trust(server)
    server.patch("/1.0", {"config": {"core.trust_password": "another", "candid.domains": "a"}})
    server.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    assert server.get("/1.0/certificates") == [stays]
    assert not {"core.trust_password", "candid.api.url"} & set(server.get("/1.0")["config"])


def test_restore_keeps_revocations_and_blocks(server: Daemon, tmp_path: Path) -> None:
    admin = {"entity_type": "server", "url": "/1.0", "entitlement": "admin"}
    mappings = "/1.0/auth/identity-provider-groups"
    clients = {name: Client.generate(tmp_path / name) for name in ("stays", "left", "emptied", "deleted", "blocked")}
    for name, client in clients.items():
        server.post("/1.0/auth/groups", {"name": name, "permissions": [admin]})
        server.post("/1.0/auth/identities/tls", {"name": name, "certificate": client.pem, "groups": [name]})
    server.post(mappings, {"name": "staff", "groups": ["stays", "left"]})
    server.command("cluster", "backup", str(tmp_path / "documents"))
    server.put("/1.0/auth/identities/tls/left", {"groups": []})
    server.put("/1.0/auth/groups/emptied", {"permissions": []})
    server.delete("/1.0/auth/groups/deleted")
    server.command("auth", "block", "tls/blocked")
    server.put(f"{mappings}/staff", {"groups": ["stays"]})
    server.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    statuses = {name: client.request(server, "GET", "/1.0/instances")[0] for name, client in clients.items()}
    assert statuses == dict.fromkeys(clients, 403) | {"stays": 200}
    assert server.get(f"{mappings}/staff")["groups"] == ["stays"]


@pytest.mark.own_cluster
def test_restore_does_not_bring_back_replaced_cluster_key(server: Daemon, tmp_path: Path) -> None:
    server.put("/1.0/cluster", {"server_name": "only", "enabled": True})
    then, now = generate(), generate()
    server.put(
        "/1.0/cluster/certificate", {"cluster_certificate": then.certificate, "cluster_certificate_key": then.key}
    )
    server.command("cluster", "backup", str(tmp_path / "documents"))
    server.put("/1.0/cluster/certificate", {"cluster_certificate": now.certificate, "cluster_certificate_key": now.key})
    server.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    server.kill()
    server.start().wait_ready()
    assert server.get("/1.0")["environment"]["certificate_fingerprint"] == now.fingerprint
