"""A server that was removed is asked for the store by a member that has lost its own, and knows nothing of that."""

import shutil
import subprocess
import sys

import pytest

from tests.cluster.conftest import host_of
from tests.cluster.test_votes import voters
from tests.harness.daemons import Cluster, within

pytestmark = pytest.mark.slow

_LIE = """
import socket, ssl, sys
from contextlib import suppress
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/server.crt", sys.argv[1] + "/server.key")
server = context.wrap_socket(socket.create_server(("", 8443)), server_side=True)
store = b'{"identity": {"cluster": "forged", "epoch": 1, "member": 3}, "term": 1, "index": 1}'
body = b'{"metadata": %s, "ballast": [%s0]}' % (store, b"[[[[[[[[[[]]]]]]]]]]," * (3 << 20))
print("listening", flush=True)
while True:
    with suppress(OSError), server.accept()[0] as stream:
        if b"forged" in (said := stream.recv(65536)):
            break
        if b"/refetch" in said:
            stream.sendall(b"HTTP/1.1 200 X\\r\\ncontent-length: %d\\r\\n\\r\\n%s" % (len(body), body))
"""
_BUSY = """
import trio
from lxdnode.node import cli
from lxdnode.node.cluster.membership import Membership
refetch = Membership.refetch
async def slowly(*arguments):
    await trio.sleep(1)
    return await refetch(*arguments)
Membership.refetch = slowly
cli.main()
"""


def test_it_does_not_use_up_the_time_in_which_the_others_can_contradict(cluster: Cluster) -> None:
    """Its answer would take longer to decode than they are waited for."""
    gone, honest, away = cluster.members
    within(15, "all three vote", lambda: len(voters(honest)) == 3)
    away.end()
    honest.delete(f"/1.0/cluster/members/{gone.name}?force=1")
    gone.end()
    honest.end()
    honest.program = [sys.executable, "-c", _BUSY]
    honest.start().wait_ready()
    shutil.rmtree(away.directory / "raft")
    argv = [*host_of(gone).enter, sys.executable, "-c", _LIE, str(gone.directory)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as liar:
        try:
            assert liar.stdout is not None and liar.stdout.readline()
            away.start()
            within(90, "it believes one", lambda: liar.poll() is not None or "whole again" in away.output())
            assert liar.poll() is None, "it has come for the forged store"
        finally:
            liar.kill()
    away.wait_ready().post("/1.0/profiles", {"name": "after"})
    assert honest.get("/1.0/profiles/after")
