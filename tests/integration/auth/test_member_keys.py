"""Member keys must be unique, and an interrupted key replacement must not lock anyone out."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lxdnode.node.tls import keypair
from lxdnode.node.tls.keypair import KeyPair
from tests.harness.daemons import Cluster, within
from tests.harness.programs import clustering, patched_daemon
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.release


def _certified_again(pair: KeyPair, name: x509.Name | None = None) -> KeyPair:
    """Issue a new certificate for the same key."""
    old, key = x509.load_der_x509_certificate(pair.der), serialization.load_pem_private_key(pair.key.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    times = old.not_valid_before_utc, old.not_valid_after_utc
    builder = x509.CertificateBuilder(
        old.issuer, name or old.subject, key.public_key(), 1, *times, list(old.extensions)
    )
    return KeyPair(builder.sign(key, hashes.SHA384()).public_bytes(serialization.Encoding.PEM).decode(), pair.key)


@pytest.mark.parametrize("whose", ["cluster", "server"])
def test_joiner_with_duplicate_key_is_rejected(directory: Path, whose: str) -> None:
    two = Cluster(directory / whose, 2, PREFIX + "j")
    try:
        two.start()[1].bootstrap(storage_pools=[POOL])
        known = keypair.load(two[1].directory, whose)
        assert known is not None
        pair = _certified_again(known)
        two[2].put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})
        with pytest.raises(AssertionError, match="with a key of its own"):
            two.join(two[2])
        assert len(two[1].get("/1.0/cluster/members")) == 1
    finally:
        two.stop()


def test_member_cannot_switch_to_key_of_another_member(directory: Path) -> None:
    two = Cluster(directory / "later", 2, PREFIX + "j")
    try:
        two.start().form(storage_pools=[POOL])
        known = keypair.load(two[1].directory, "server")
        assert known is not None
        pair = _certified_again(known)
        body = {"certificate": pair.certificate, "key": pair.key}
        assert two[2].request("PUT", "/internal/certificate", body)[0] == 400
    finally:
        two.stop()


def test_forced_removal_warns_about_custom_certificate(directory: Path) -> None:
    two = Cluster(directory / "given", 2, PREFIX + "j")
    pair = _certified_again(keypair.generate(), x509.Name.from_rfc4514_string("O=Ours"))
    try:
        two.start().form(storage_pools=[POOL])
        body = {"cluster_certificate": pair.certificate, "cluster_certificate_key": pair.key}
        two[1].put("/1.0/cluster/certificate", body)
        within(
            10,
            "the new certificate is in use",
            lambda: two[1].get("/1.0")["environment"]["certificate"] == pair.certificate,
        )
        assert b"replace the certificate and" in two[1].command("cluster", "remove", "--force", "--yes", "m2").stdout
    finally:
        two.stop()


@pytest.fixture
def half_changed(directory: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two members and a standalone server. The leader uses a key that is recorded only as pending."""
    created, pair = Cluster(directory / request.node.name[-8:], 3, PREFIX + "j"), keypair.generate()
    for member in created.members:
        member.program = patched_daemon(clustering.fail_key_activation)
    try:
        created.start()[1].bootstrap(storage_pools=[POOL])
        created.join(created[2])
        body = {"certificate": pair.certificate, "key": pair.key}
        assert created[1].request("PUT", "/internal/certificate", body)[0] == 503
        assert keypair.load(created[1].directory, "server") == pair
        yield created
    finally:
        created.stop()


def test_join_succeeds_while_leader_key_is_pending(half_changed: Cluster) -> None:
    half_changed.join(half_changed[3])


def test_resync_succeeds_while_leader_key_is_pending(half_changed: Cluster) -> None:
    lost = half_changed[2]
    lost.post("/1.0/profiles", {"name": "marker"})
    lost.kill()
    shutil.rmtree(lost.directory / "raft")
    lost.start().wait_ready(15)
    assert lost.get("/1.0/profiles/marker")


def test_half_installed_key_stays_trusted_after_retry(directory: Path) -> None:
    two = Cluster(directory / "again", 2, PREFIX + "j")
    two[2].program = patched_daemon(clustering.fill_disk_during_key_write)
    try:
        two.start().form(storage_pools=[POOL])
        (two[2].directory / "fills").touch()
        for pair in (keypair.generate(), keypair.generate()):
            body = {"certificate": pair.certificate, "key": pair.key}
            assert two[2].request("PUT", "/internal/certificate", body)[0] >= 500
        two[2].kill()
        (two[2].directory / "full").unlink()
        two[2].start().wait_ready(15)
        two[2].post("/1.0/profiles", {"name": "marker"})
    finally:
        two.stop()
