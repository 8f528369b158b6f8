"""A member that lost its database asks a removed server for a copy, unaware of the removal."""

import json
import shutil
import subprocess
import sys

import pytest

from lxdnode.node.tls import keypair
from tests.harness.daemons import Cluster, within
from tests.harness.membership import cluster as cluster
from tests.harness.programs import clustering, patched_daemon
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

_LIE = """
import socket, ssl, sys
from contextlib import suppress
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.set_alpn_protocols(["lxd-node-raft/2", "lxd-node-http/1"])
context.load_cert_chain(sys.argv[1] + "/server.crt", sys.argv[1] + "/server.key")
server = context.wrap_socket(socket.create_server(("", 8443)), server_side=True)
members = sys.argv[3].encode()
store = b'{"identity": {"cluster": "forged", "epoch": 1, "member": 3}, "term": 1, "index": 1, "members": %s}' % members
body = b'{"metadata": %s, "ballast": [%s0]}' % (store, b"[[[[[[[[[[]]]]]]]]]]," * int(sys.argv[2]))
print("listening", flush=True)
while True:
    with suppress(OSError), server.accept()[0] as stream:
        if b"forged" in (said := stream.recv(65536)):
            break
        if b"/refetch" in said:
            stream.sendall(b"HTTP/1.1 200 X\\r\\ncontent-length: %d\\r\\n\\r\\n%s" % (len(body), body))
"""


@pytest.mark.release
def test_huge_forged_response_does_not_crowd_out_honest_members(cluster: Cluster) -> None:
    """Decoding the response would take longer than the timeout for the other members' responses."""
    _assert_forged_database_rejected(cluster, patched_daemon(clustering.answer_resync_late), ballast=3 << 20)


def test_forged_database_is_rejected_when_quorum_is_slow(cluster: Cluster) -> None:
    """The honest member can commit changes but cannot confirm a read in time."""
    _assert_forged_database_rejected(cluster, patched_daemon(clustering.reach_leader_slowly), ballast=0)


def _assert_forged_database_rejected(cluster: Cluster, honest_program: list[str], *, ballast: int) -> None:
    gone, honest, away = cluster.members
    away.terminate()
    honest.delete(f"/1.0/cluster/members/{gone.name}?force=1")
    gone.terminate()
    honest.terminate()
    honest.program = honest_program
    honest.start().wait_ready()
    shutil.rmtree(away.directory / "raft")
    key = keypair.load(gone.directory, "server")
    assert key is not None
    members = [{"number": number, "address": gone.address, "fingerprint": key.fingerprint} for number in (1, 2)]
    argv = [*host_of(gone).enter, sys.executable, "-c", _LIE, str(gone.directory), str(ballast), json.dumps(members)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as liar:
        try:
            assert liar.stdout is not None and liar.stdout.readline()
            away.start()
            within(
                90,
                "the member picks a resync source",
                lambda: liar.poll() is not None or "resynchronization complete" in away.output(),
            )
            assert liar.poll() is None, "the member requested the forged database"
        finally:
            liar.kill()
    away.wait_ready().post("/1.0/profiles", {"name": "after"})
    assert honest.get("/1.0/profiles/after")
