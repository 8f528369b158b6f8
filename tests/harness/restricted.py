"""Clients with their own certificates, for tests of authorization."""

import base64
import json
import socket
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, CloseConnection, Request, TextMessage

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import ApiError, Daemon, error_text, scaled_timeout, within
from tests.harness.servers import host_of

WEBSOCKET = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}


class Client:
    """A TLS client with the key pair at `pair`.crt and `pair`.key, which sends `headers` with every request.

    Without `pair` it presents no certificate, like a browser.
    """

    def __init__(self, pair: Path = Path(), fingerprint: str = "", headers: Mapping[str, str] = {}) -> None:
        self.pair, self.fingerprint, self.headers = pair, fingerprint, dict(headers)
        self._idle: dict[str, HTTPConnection] = {}
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        if pair.name:
            self._context.load_cert_chain(f"{pair}.crt", f"{pair}.key")

    @classmethod
    def generate(cls, directory: Path) -> "Client":
        """Return a client with a new key pair in `directory`, which is also its `LXD_CONF`."""
        directory.mkdir()
        save(directory, "client", pair := generate())
        return cls(directory / "client", pair.fingerprint)

    @property
    def url(self) -> str:
        """The URL of the client's entry in the trust store."""
        return f"/1.0/certificates/{self.fingerprint}"

    @property
    def pem(self) -> str:
        return Path(f"{self.pair}.crt").read_text()

    def trust(self, members: Sequence[Daemon], projects: Sequence[str] | None, kind: str = "client") -> "Client":
        """Add the certificate, restricted to `projects` unless that is None, and wait until all members know it."""
        body = {"name": self.pair.parent.name, "type": kind, "restricted": projects is not None, "projects": projects}
        der = ssl.PEM_cert_to_DER_cert(self.pem)
        members[0].post("/1.0/certificates", body | {"certificate": base64.b64encode(der).decode()})
        for member in members:
            within(30, "the certificate", lambda member=member: member.get(self.url))
        return self

    def connect(self, member: Daemon) -> ssl.SSLSocket:
        """Open a TLS connection to a member."""
        host = host_of(member)
        with network_namespace(f"/run/netns/{host.namespace}"):
            plain = socket.create_connection((host.address, 8443), scaled_timeout(60))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._context.wrap_socket(plain)

    def request(
        self,
        member: Daemon,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] = {},
        *,
        reuse: bool = False,
    ) -> tuple[int, str]:
        """Send a request, and return the status and the body. A body other than bytes is sent as JSON.

        Args:
            reuse: Keep the connection for the next such request, until `close`. That saves the TLS handshake.
        """
        connection = self._idle.pop(member.name, None) if reuse else None
        if connection is None or connection.sock is None:
            connection = HTTPConnection(member.address)
            connection.sock = self.connect(member)
        with ExitStack() as cleanup:
            cleanup.callback(connection.close)
            data = body if isinstance(body, bytes) or body is None else json.dumps(body)
            connection.request(method, path, data, self.headers | dict(headers))
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
            if reuse:
                self._idle[member.name] = connection
                cleanup.pop_all()
            return response.status, text

    def close(self) -> None:
        """Close the connections that were kept for reuse."""
        while self._idle:
            self._idle.popitem()[1].close()

    def call(self, member: Daemon, method: str, path: str, body: object = None, *, wait: bool = True) -> Any:
        """Send a request, wait for its operation if there is one, and return the response metadata.

        Raises:
            ApiError: The request or its operation failed.
        """
        status, text = self.request(member, method, path, body)
        envelope = json.loads(text)
        if status >= 400:
            raise ApiError(error_text(envelope), status)
        if envelope["type"] != "async" or not wait:
            return envelope["metadata"]
        done = self.call(member, "GET", f"{envelope['operation']}/wait")
        if done["status_code"] != 200:
            raise ApiError(error_text(done), done["status_code"])
        return done

    def lxc(self, member: Daemon, *argv: str) -> str:
        """Run `lxc` with this client's configuration in a member's network namespace, and return its output."""
        done = subprocess.run(
            [*host_of(member).enter, "lxc", *argv],
            env=member.environment | {"LXD_CONF": str(self.pair.parent)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=scaled_timeout(120),
        )
        assert done.returncode == 0, f"lxc {' '.join(argv)}: {done.stderr}"
        return done.stdout

    def events(self, member: Daemon, query: str) -> AbstractContextManager[Iterator[Any]]:
        """Connect to /1.0/events, and yield an iterator over the events that ends when the server disconnects."""
        return self.websocket(member, f"/1.0/events?{query}")

    @contextmanager
    def websocket(self, member: Daemon, path: str) -> Iterator[Iterator[Any]]:
        """Open a websocket, and yield an iterator over its messages. A login is offered as a browser does it."""
        secret = self.headers.get("Authorization", "").removeprefix("Bearer ")
        offered = ["lxd-node", f"bearer.{secret}"] if secret else []
        protocol = WSConnection(ConnectionType.CLIENT)

        def receive() -> Iterator[Any]:
            text = ""
            while data := stream.recv(65536):
                protocol.receive_data(data)
                for event in protocol.events():
                    if isinstance(event, CloseConnection):
                        return
                    if not isinstance(event, TextMessage):
                        yield event
                        continue
                    text += event.data
                    if event.message_finished:
                        yield json.loads(text)
                        text = ""

        with self.connect(member) as stream:
            stream.sendall(protocol.send(Request(member.address, path, subprotocols=offered)))
            received = receive()
            assert isinstance(next(received), AcceptConnection)
            yield received
