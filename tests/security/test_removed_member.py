"""A member starts a request to a server and completes it after that server has left the cluster."""

import json
import subprocess
import sys
from base64 import b64encode
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import generate
from tests.harness.daemons import Cluster, Daemon, within
from tests.integration.conftest import host_of

pytestmark = pytest.mark.slow

_HOLD = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + ".crt", sys.argv[2] + ".key")
stream = context.wrap_socket(socket.create_connection((sys.argv[1], 8443), 5))
stream.sendall(sys.argv[3].encode())
print(stream.recv(65536).split()[1].decode(), flush=True)
stream.sendall(sys.stdin.buffer.read())
try:
    while data := stream.recv(65536):
        print(data)
except OSError:
    pass
"""


def begin_request(server: Daemon, pair: Path, *head: str) -> "subprocess.Popen[str]":
    """Start a client that has sent the request headers. It sends its stdin as the body and prints the response."""
    text = "\r\n".join([*head, "Host: l", "", ""])
    argv = [*host_of(server).enter, sys.executable, "-c", _HOLD, server.address.partition(":")[0], str(pair), text]
    client = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert client.stdout is not None and client.stdout.readline() in ("100\n", "101\n")
    return client


def test_removed_server_rejects_pending_request_of_former_peer(cluster: Cluster) -> None:
    left, pair = cluster[3], cluster[2].directory / "server"
    body = json.dumps({"type": "client", "certificate": b64encode(generate().der).decode()})
    adds = begin_request(
        left, pair, "POST /1.0/certificates HTTP/1.1", f"Content-Length: {len(body)}", "Expect: 100-continue"
    )
    cluster[1].command("cluster", "remove", left.name)
    within(20, "it is a server of its own", lambda: not left.get("/1.0/cluster")["enabled"])
    adds.communicate(body, timeout=20)
    assert left.get("/1.0/certificates") == []
