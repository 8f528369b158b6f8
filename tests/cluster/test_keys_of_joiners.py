"""A server that joins with a key which others have: whoever of them is removed could pose as it."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lxdnode.node.wire import keypair
from lxdnode.node.wire.keypair import KeyPair
from tests.cluster.conftest import POOL, PREFIX
from tests.harness.daemons import Cluster, within

pytestmark = pytest.mark.slow

_OLDER = """
from lxdnode.node import cli
from lxdnode.node.members import rules
rules.check_own_key = lambda *_arguments: None
cli.main()
"""


def _certified_again(pair: KeyPair, name: x509.Name | None = None) -> KeyPair:
    """The same key with another certificate, as an authority gives for another name or year."""
    old, key = x509.load_der_x509_certificate(pair.der), serialization.load_pem_private_key(pair.key.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    times = old.not_valid_before_utc, old.not_valid_after_utc
    builder = x509.CertificateBuilder(
        old.issuer, name or old.subject, key.public_key(), 1, *times, list(old.extensions)
    )
    return KeyPair(builder.sign(key, hashes.SHA384()).public_bytes(serialization.Encoding.PEM).decode(), pair.key)


@pytest.mark.parametrize("whose", ["cluster", "server"])
def test_it_is_refused(directory: Path, whose: str) -> None:
    two = Cluster(directory / whose, 2, PREFIX + "j")
    try:
        two.start()[1].found(storage_pools=[POOL])
        known = keypair.load(two[1].directory, whose)
        assert known is not None
        pair = _certified_again(known)
        two[2].put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})
        with pytest.raises(AssertionError, match="needs one of its own"):
            two.join(two[2])
        assert len(two[1].get("/1.0/cluster/members")) == 1
    finally:
        two.stop()


def test_a_member_does_not_take_the_key_of_another_later(directory: Path) -> None:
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


def test_who_was_let_in_with_the_clusters_key_by_an_older_version_takes_another(directory: Path) -> None:
    two = Cluster(directory / "older", 2, PREFIX + "j")
    two[1].program = [sys.executable, "-c", _OLDER]
    try:
        two.start()[1].found(storage_pools=[POOL])
        known = keypair.load(two[1].directory, "cluster")
        assert known is not None
        two[2].put("/internal/certificate", {"certificate": _certified_again(known).certificate, "key": known.key})
        two.join(two[2])
        within(10, "it has its own", lambda: (two[2].directory / "server.key").read_text() != known.key)
        two[2].post("/1.0/profiles", {"name": "marker"})
    finally:
        two.stop()


def test_a_removal_by_force_tells_of_a_certificate_that_it_cannot_replace(directory: Path) -> None:
    two = Cluster(directory / "given", 2, PREFIX + "j")
    pair = _certified_again(keypair.make(), x509.Name.from_rfc4514_string("O=Ours"))
    try:
        two.start().form(storage_pools=[POOL])
        body = {"cluster_certificate": pair.certificate, "cluster_certificate_key": pair.key}
        two[1].put("/1.0/cluster/certificate", body)
        within(10, "it is shown", lambda: two[1].get("/1.0")["environment"]["certificate"] == pair.certificate)
        assert b"Replace both" in two[1].command("cluster", "remove", "--force", "m2").stdout
    finally:
        two.stop()


_NO_LAST_STEP = """
from lxdnode.node import cli
from lxdnode.node.cluster import join
from lxdnode.node.errors import Unavailable
from lxdnode.node.members import rules
take_key = rules.take_key
def without_quorum(draft, number, own):
    if len(rules.members(draft)) > 1 and own.fingerprint == rules.find_member(draft, number).next_fingerprint:
        raise Unavailable("No quorum")
    take_key(draft, number, own)
rules.take_key, join.CATCH_UP = without_quorum, 10
cli.main()
"""


@pytest.fixture
def half_changed(directory: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two members and a server. The leader uses a key that its document has only as the one to come."""
    made, pair = Cluster(directory / request.node.name[-8:], 3, PREFIX + "j"), keypair.make()
    for member in made.members:
        member.program = [sys.executable, "-c", _NO_LAST_STEP]
    try:
        made.start()[1].found(storage_pools=[POOL])
        made.join(made[2])
        body = {"certificate": pair.certificate, "key": pair.key}
        assert made[1].request("PUT", "/internal/certificate", body)[0] == 503
        assert keypair.load(made[1].directory, "server") == pair
        yield made
    finally:
        made.stop()


def test_a_leader_that_has_not_recorded_its_new_key_is_joined(half_changed: Cluster) -> None:
    half_changed.join(half_changed[3])


def test_a_leader_that_has_not_recorded_its_new_key_gives_a_lost_store(half_changed: Cluster) -> None:
    lost = half_changed[2]
    lost.post("/1.0/profiles", {"name": "marker"})
    lost.kill()
    shutil.rmtree(lost.directory / "raft")
    lost.start().wait_ready(15)
    assert lost.get("/1.0/profiles/marker")


_FILLS = """
import errno
from lxdnode.node import cli
from lxdnode.node.wire import keypair
place, prepare = keypair._place, keypair._prepare
def fill(directory, name):
    if (directory / "fills").exists():
        (directory / "fills").rename(directory / "full")
        raise OSError(errno.ENOSPC, "No space left on device")
    place(directory, name)
def write(directory, *rest):
    if (directory / "full").exists():
        raise OSError(errno.ENOSPC, "No space left on device")
    prepare(directory, *rest)
keypair._place, keypair._prepare = fill, write
cli.main()
"""


def test_a_key_that_is_half_in_place_stays_known_when_the_change_is_tried_again(directory: Path) -> None:
    two = Cluster(directory / "again", 2, PREFIX + "j")
    two[2].program = [sys.executable, "-c", _FILLS]
    try:
        two.start().form(storage_pools=[POOL])
        (two[2].directory / "fills").touch()
        for pair in (keypair.make(), keypair.make()):
            body = {"certificate": pair.certificate, "key": pair.key}
            assert two[2].request("PUT", "/internal/certificate", body)[0] >= 500
        two[2].kill()
        (two[2].directory / "full").unlink()
        two[2].start().wait_ready(15)
        two[2].post("/1.0/profiles", {"name": "marker"})
    finally:
        two.stop()
