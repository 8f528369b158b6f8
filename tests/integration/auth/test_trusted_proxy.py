"""core.https_trusted_proxy: a load balancer names its client in a PROXY protocol header."""

import json
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import PASSWORD, ApiError, Daemon
from tests.harness.servers import host_of
from tests.harness.tls_clients import untrusted_request

pytestmark = pytest.mark.slow

ADD_ITSELF = """
import socket, ssl, sys
host, keys, header, body = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(keys + ".crt", keys + ".key")
plain = socket.create_connection((host, 8443))
plain.sendall(bytes.fromhex(header))
stream = context.wrap_socket(plain)
head = f"POST /1.0/certificates HTTP/1.1\\r\\nhost: l\\r\\ncontent-length: {len(body)}\\r\\n\\r\\n"
stream.sendall((head + body).encode())
assert b" 201 " in stream.recv(65536)
"""
V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 40000 8443\r\n"
V2 = b"\r\n\r\n\0\r\nQUIT\n"
IPV6_ADDRESSES = socket.inet_pton(socket.AF_INET6, "2001:db8::7") + bytes(16) + struct.pack("!HH", 40000, 8443)
EXTENSION = b"\x04\x00\x01\x00"


def address_seen(server: Daemon, directory: Path, header: bytes) -> str | None:
    """Return the address that the server takes a new client to have, or None if it closes the connection.

    A client that adds its own certificate with the trust password is named after its address.
    """
    save(directory, "client", pair := generate())
    host, body = host_of(server), json.dumps({"type": "client", "password": PASSWORD})
    argv = [*host.enter, sys.executable, "-c", ADD_ITSELF, host.address, str(directory / "client"), header.hex(), body]
    if subprocess.run(argv, capture_output=True, timeout=60).returncode:
        return None
    return str(server.get(f"/1.0/certificates/{pair.fingerprint}")["name"])


@pytest.mark.extension("server_trusted_proxy")
def test_trusted_proxy_names_the_client(server: Daemon, tmp_path: Path) -> None:
    proxy = host_of(server).address
    server.patch("/1.0", {"config": {"core.https_trusted_proxy": f"2001:db8::1, {proxy}"}})
    expected = {
        V1: "192.0.2.7",
        V2 + b"\x21\x21" + struct.pack("!H", 40) + IPV6_ADDRESSES + EXTENSION: "2001:db8::7",
        b"": proxy,
        b"PROXY UNKNOWN\r\n": proxy,
        V2 + b"\x20\x00\x00\x00": proxy,
        b"PROXY TCP4 nonsense\r\n": None,
        V2 + b"\x21\x11\x00\x02ab": None,
    }
    assert {header: address_seen(server, tmp_path, header) for header in expected} == expected
    assert untrusted_request(server, "/1.0", "--haproxy-protocol")[0] == 200


def test_header_from_any_other_address_is_rejected(server: Daemon, tmp_path: Path) -> None:
    server.patch("/1.0", {"config": {"core.https_trusted_proxy": "192.0.2.1"}})
    assert address_seen(server, tmp_path, V1) is None


def test_proxy_must_be_an_ip_address(server: Daemon) -> None:
    with pytest.raises(ApiError, match="'lb.example.com' does not appear to be an IPv4 or IPv6 address"):
        server.patch("/1.0", {"config": {"core.https_trusted_proxy": "lb.example.com"}})
