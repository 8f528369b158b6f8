"""Replacing a member's key locks out whoever has stolen it."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.node.tls import keypair
from tests.harness.daemons import Cluster, Daemon, short_name, within
from tests.harness.programs import clustering, patched_daemon, python_call, shared_key_clients
from tests.harness.servers import POOL, PREFIX, host_of

pytestmark = pytest.mark.slow

_ASK = """
import http.client, json, ssl, sys
context = ssl._create_unverified_context()
context.load_cert_chain(sys.argv[2] + "/cluster.crt", sys.argv[2] + "/cluster.key")
connection = http.client.HTTPSConnection(sys.argv[1], context=context)
connection.request("GET", "/1.0")
print(json.load(connection.getresponse())["metadata"]["auth"])
"""


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A first member whose key the second, offline member has."""
    created = Cluster(directory / short_name(tmp_path), 2, PREFIX + "k")
    first, program = created[1], created[1].program
    first.program = patched_daemon(clustering.share_one_key)
    try:
        created.start().form(storage_pools=[POOL])
        created[2].terminate()
        first.terminate()
        first.program = program
        first.start().wait_ready()
        yield created
    finally:
        created.stop()


def _auth_of_second(two: Cluster) -> str:
    """Return the `auth` status that the first member gives the second when it presents the cluster key."""
    return subprocess.check_output(
        [*host_of(two[2]).enter, sys.executable, "-c", _ASK, two[1].address, two[2].directory], text=True
    ).strip()


@contextmanager
def _across_the_removal(two: Cluster, client: Callable[[str, str], None]) -> Iterator[list[str]]:
    """Connect with the shared key, remove the second member, replace the key, and resume `client` after the block.

    The yielded list then receives the client's output.
    """
    argv = [*host_of(two[2]).enter, *python_call(client, two[1].address, str(two[2].directory))]
    output: list[str] = []
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as second:
        assert second.stdout and second.stdout.readline() == "connected\n"
        two[1].delete("/1.0/cluster/members/m2?force=1")
        pair = keypair.generate()
        two[1].put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})
        within(10, "the removed member is untrusted", lambda: _auth_of_second(two) == "untrusted")
        yield output
        output += second.communicate(timeout=20)[0].split()


def test_request_started_with_revoked_key_is_rejected(two: Cluster) -> None:
    with _across_the_removal(two, shared_key_clients.send_body_late) as output:
        pass
    assert output == ["403"] and two[1].request("GET", "/1.0/profiles/marker")[0] == 404


@pytest.mark.release
def test_token_is_revoked_with_key_whatever_requestor_it_names(two: Cluster) -> None:
    with _across_the_removal(two, shared_key_clients.request_token):
        within(5, "the token is revoked", lambda: not two[1].get("/1.0/operations").get("running"))


@pytest.mark.release
def test_raft_connection_with_own_identity_is_ignored(two: Cluster) -> None:
    """No connection from the real member would ever replace such a connection."""
    with _across_the_removal(two, shared_key_clients.raise_term):
        pass
    time.sleep(1)
    assert two[1].get("/internal/cluster/status")["store"]["term"] < 1000


@pytest.mark.release
@pytest.mark.parametrize("order", [1, -1])
def test_same_key_pair_cannot_serve_member_and_cluster(directory: Path, order: int) -> None:
    """Otherwise a forced removal would replace only the cluster's copy, and allow impersonation."""
    pair, two = keypair.generate(), Cluster(directory / f"both{order}", 2, PREFIX + "k")
    earlier, later = [
        ("/internal/certificate", {"certificate": pair.certificate, "key": pair.key}),
        ("/1.0/cluster/certificate", {"cluster_certificate": pair.certificate, "cluster_certificate_key": pair.key}),
    ][::order]
    try:
        two.start().form(storage_pools=[POOL])
        two[1].put(*earlier)
        status = two[1].request("PUT", *later)[0]
        within(10, "m2 has the same cluster key", lambda: _cluster_key(two[2]) == _cluster_key(two[1]))
        two[2].terminate()
        two[1].delete("/1.0/cluster/members/m2?force=1")
        assert (_auth_of_second(two), status) == ("untrusted", 400)
    finally:
        two.stop()


def _cluster_key(member: Daemon) -> str:
    return (member.directory / "cluster.key").read_text()
