"""Clients that send requests to the HTTPS API of a daemon."""

import json
import subprocess
import sys
from pathlib import Path

from tests.harness.daemons import Daemon
from tests.harness.servers import host_of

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


def curl(server: Daemon, *argv: str, pair: tuple[Path, Path] | None = None) -> tuple[int, dict[str, object]]:
    """Send a request over TLS from the server's namespace and return the status and the JSON body."""
    assert server.host is not None
    info = ["--cert", str(pair[0]), "--key", str(pair[1])] if pair else []
    done = subprocess.run(
        [*server.host.enter, "curl", "-sk", "-w", "\n%{http_code}", *info, *argv], capture_output=True, timeout=60
    )
    body, _newline, status = done.stdout.decode().rpartition("\n")
    return int(status), json.loads(body) if body else {}


def untrusted_request(server: Daemon, path: str, *options: str) -> tuple[int, bytes]:
    """Send a request as an untrusted client, with extra curl `options`, and return the status and body."""
    assert server.host is not None
    done = subprocess.run(
        [*server.host.enter, "curl", "-sk", "-w", "%{http_code}", *options, f"https://{server.address}{path}"],
        capture_output=True,
        timeout=60,
        check=True,
    )
    return int(done.stdout[-3:]), done.stdout[:-3]


def begin_request(server: Daemon, pair: Path, *head: str) -> "subprocess.Popen[str]":
    """Start a client that has sent the request headers. It sends its stdin as the body and prints the response."""
    text = "\r\n".join([*head, "Host: l", "", ""])
    argv = [*host_of(server).enter, sys.executable, "-c", _HOLD, server.address.partition(":")[0], str(pair), text]
    client = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert client.stdout is not None and client.stdout.readline() in ("100\n", "101\n")
    return client
