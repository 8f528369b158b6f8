"""Clients that connect with the cluster key of a state directory, print "connected", and resume when stdin closes."""

import json
import select
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from lxdnode.api.auth import REQUESTOR_HEADER
from lxdnode.raft.transport import encode


def send_body_late(address: str, directory: str) -> None:
    """Complete a request to create the profile `marker` after the pause, and print the HTTP status."""
    connection = _connect(address, directory)
    body = json.dumps({"name": "marker"}).encode()
    connection.sendall(b"POST /1.0/profiles HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body))
    _pause()
    connection.sendall(body)
    print(connection.recv(4096).split()[1].decode())


def request_token(address: str, directory: str) -> None:
    """Obtain a token for an image upload in the name of the local root."""
    connection = _connect(address, directory)
    body = json.dumps({"source": {"mode": "push", "fingerprint": "a" * 64}})
    head = ["POST /1.0/images HTTP/1.1", "Host: x", f"{REQUESTOR_HEADER}: unix:0", f"Content-Length: {len(body)}"]
    connection.sendall("\r\n".join([*head, "", body]).encode())
    assert b" 202 " in connection.recv(4096)
    _pause()


def raise_term(address: str, directory: str) -> None:
    """Greet a member with its own Raft identity, and announce term 1000 after the pause."""
    connection = _connect(address, directory, "lxd-node-raft/2")

    def send(message: dict[str, Any]) -> None:
        with suppress(OSError):
            connection.sendall(encode(message))

    if hello := connection.recv(4096):
        send(msgspec.msgpack.decode(hello[4:]))
    _pause(lambda: send({"type": "stale", "term": 0}))
    send({"type": "stale", "term": 1000})
    with suppress(OSError):
        connection.recv(4096)


def _connect(address: str, directory: str, protocol: str = "http/1.1") -> ssl.SSLSocket:
    context = ssl._create_unverified_context()
    context.load_cert_chain(f"{directory}/cluster.crt", f"{directory}/cluster.key")
    context.set_alpn_protocols([protocol])
    host, port = address.split(":")
    return context.wrap_socket(socket.create_connection((host, int(port)), 5))


def _pause(meanwhile: Callable[[], None] = lambda: None) -> None:
    print("connected", flush=True)
    stdin = select.poll()
    stdin.register(sys.stdin, select.POLLIN)
    while not stdin.poll(300):
        meanwhile()
