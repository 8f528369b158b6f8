"""PKI mode: only clients and members with a certificate from the CA can become trusted."""

import json
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import KeyPair, generate, save
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness.certificates import authority, issued, revocation_list
from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, short_name
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX
from tests.harness.tls_clients import curl

pytestmark = pytest.mark.slow


def install_pair(folder: Path, who: str, pair: KeyPair, signer: KeyPair) -> None:
    """Install a key pair and the CA certificate for a client or a server."""
    folder.mkdir(mode=0o711, parents=True, exist_ok=True)
    for name, text in (("crt", pair.certificate), ("key", pair.key), ("ca", signer.certificate)):
        (folder / f"{who}.{name}").write_text(text)


@pytest.fixture
def signer() -> KeyPair:
    """The CA."""
    return authority()


@pytest.fixture
def guarded(directory: Path, signer: KeyPair, tmp_path: Path) -> Iterator[Daemon]:
    """A server whose certificate was issued by the CA."""
    created = Cluster(directory / short_name(tmp_path), 1, PREFIX + "k", "10.99.0")
    try:
        install_pair(created[1].directory, "server", issued(signer, created[1].address.partition(":")[0]), signer)
        created.start()
        created[1].patch(
            "/1.0", {"config": {"core.https_address": created[1].address, "core.trust_password": PASSWORD}}
        )
        yield created[1]
    finally:
        created.stop()


@pytest.mark.extension("auth_pki")
def test_only_ca_signed_client_can_add_itself(guarded: Daemon, signer: KeyPair) -> None:
    conf, url = Path(guarded.environment["LXD_CONF"]), f"https://{guarded.address}"
    install_pair(conf, "client", generate(), signer)
    refused = guarded.lxc("remote", "add", "self", url, "--password", PASSWORD, check=False)
    assert refused.returncode and guarded.get("/1.0/certificates") == []
    install_pair(conf, "client", issued(signer), signer)
    wrong = guarded.lxc("remote", "add", "self", url, "--password", "guess", check=False)
    assert wrong.returncode and guarded.get("/1.0/certificates") == []  # A signature alone does not grant trust.
    guarded.lxc("remote", "add", "self", url, "--password", PASSWORD)  # There is no fingerprint prompt.
    assert b"auth: trusted" in guarded.lxc("info", "self:").stdout
    install_pair(conf, "client", issued(authority()), signer)
    assert b"auth: untrusted" in guarded.lxc("info", "self:").stdout


def status_of(server: Daemon, pair: KeyPair, directory: Path) -> int:
    """Return the status of a request that needs full access, sent with a client certificate."""
    save(directory, "client", pair)
    files = (directory / "client.crt", directory / "client.key")
    return curl(server, f"https://{server.address}/1.0/profiles", pair=files)[0]


@pytest.mark.extension("trust_ca_certificates")
def test_ca_signature_alone_can_grant_trust(guarded: Daemon, signer: KeyPair, tmp_path: Path) -> None:
    client, scraper, revoked, listed = (issued(signer) for _ in range(4))
    for kind, pair in (("metrics", scraper), ("client", listed)):
        guarded.post("/1.0/certificates", {"type": kind, "certificate": b64encode(pair.der).decode()})
    assert status_of(guarded, client, tmp_path) == 403
    guarded.patch("/1.0", {"config": {"core.trust_ca_certificates": "true"}})
    assert [status_of(guarded, pair, tmp_path) for pair in (client, revoked, listed)] == [200] * 3
    others = (scraper, generate(), issued(authority()), issued(signer, expired=True))
    assert [status_of(guarded, pair, tmp_path) for pair in others] == [403] * 4

    (guarded.directory / "ca.crl").write_bytes(revocation_list(signer, revoked, listed))
    guarded.terminate()
    guarded.start().wait_ready()
    assert [status_of(guarded, pair, tmp_path) for pair in (client, revoked, listed)] == [200, 403, 403]
    guarded.patch("/1.0", {"config": {"core.trust_ca_certificates": ""}})
    assert status_of(guarded, client, tmp_path) == 403

    (guarded.directory / "ca.crl").write_bytes(revocation_list(authority()))
    guarded.terminate()
    with pytest.raises(RuntimeError, match=r"ca\.crl: it is not signed by the CA"):
        guarded.start().wait_ready()


def test_ca_signature_does_not_lift_a_restriction(guarded: Daemon, signer: KeyPair, tmp_path: Path) -> None:
    save(tmp_path, "client", pair := issued(signer))
    client = Client(tmp_path / "client", pair.fingerprint)
    guarded.patch("/1.0", {"config": {"core.trust_ca_certificates": "true"}})
    with client.events(guarded, "type=lifecycle") as events:
        client.trust([guarded], [])
        list(events)
    assert client.request(guarded, "GET", "/1.0/profiles")[0] == 403
    # A renewal would take the old certificate out of the trust store.
    assert client.request(guarded, "PATCH", client.url, {"certificate": issued(signer).certificate})[0] == 403


def test_server_without_ca_trusts_nobody_by_signature(directory: Path, signer: KeyPair, tmp_path: Path) -> None:
    """Without a CA every certificate counts as signed, which must not combine with core.trust_ca_certificates."""
    created = Cluster(directory / "n", 1, PREFIX + "n", "10.99.2")
    server = created[1]
    try:
        install_pair(server.directory, "server", issued(signer), signer)
        created.start()
        server.patch("/1.0", {"config": {"core.https_address": server.address, "core.trust_ca_certificates": "true"}})
        server.terminate()
        (server.directory / "server.ca").unlink()
        server.start().wait_ready()
        assert [status_of(server, pair, tmp_path) for pair in (generate(), issued(signer))] == [403, 403]
        server.patch("/1.0", {"config": {"core.trust_ca_certificates": "false"}})
        with pytest.raises(ApiError, match="this server has no CA"):
            server.patch("/1.0", {"config": {"core.trust_ca_certificates": "true"}})
    finally:
        created.stop()


@pytest.mark.release
def test_joiner_needs_ca_signature_as_well_as_password(guarded: Daemon, signer: KeyPair, tmp_path: Path) -> None:
    """Regression: a joiner's key becomes trusted, so a rejected client could gain full access by joining."""
    guarded.put("/1.0/cluster", {"server_name": "first", "enabled": True})
    joiner = json.dumps({"name": "second", "address": "second:8443", "password": PASSWORD, "level": SCHEMA_VERSION})
    url, files = f"https://{guarded.address}", (tmp_path / "client.crt", tmp_path / "client.key")
    for pair, status in ((generate(), 403), (issued(signer, expired=True), 403), (issued(signer), 200)):
        install_pair(tmp_path, "client", pair, signer)
        accepted = curl(guarded, "-d", joiner, f"{url}/internal/cluster/accept", pair=files)[0]
        assert (accepted, curl(guarded, f"{url}/1.0/profiles", pair=files)[0]) == (status, status)


@pytest.mark.release
def test_server_without_ca_cannot_join(directory: Path, signer: KeyPair) -> None:
    """It would trust any client with the password and forward that client's requests."""
    two = Cluster(directory / "two", 2, PREFIX + "l", "10.99.1")
    try:
        for member in two.members:
            install_pair(member.directory, "server", issued(signer, member.address.partition(":")[0]), signer)
        (two[2].directory / "server.ca").unlink()
        two.start()[1].bootstrap()
        with pytest.raises(AssertionError, match="The cluster has a CA, and m2 has none"):
            two.join(two[2])
        two[2].stop()
        (two[2].directory / "cluster.ca").write_text(signer.certificate)
        two.join(two[2].start().wait_ready())
        assert len(two[2].get("/1.0/cluster/members")) == 2
    finally:
        two.stop()
