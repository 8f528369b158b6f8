"""Read a daemon's metrics, over its Unix socket or as an HTTPS client."""

import base64
import socket
import ssl
from collections.abc import Mapping
from http.client import HTTPConnection
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.node.tls.keypair import KeyPair, generate, save
from tests.harness.daemons import Daemon, scaled_timeout
from tests.harness.servers import host_of


class Scrape:
    """The samples of one response of /1.0/metrics."""

    def __init__(self, body: bytes) -> None:
        self.samples = [sample for family in text_string_to_metric_families(body.decode()) for sample in family.samples]

    def select(self, metric: str, /, **labels: str) -> list[Sample]:
        """Return the samples of a metric that have the given labels."""
        return [sample for sample in self.samples if sample.name == metric and labels.items() <= sample.labels.items()]

    def value(self, metric: str, /, **labels: str) -> float:
        """Return the sum of the samples of a metric that have the given labels. There must be at least one."""
        selected = self.select(metric, **labels)
        assert selected, f"no sample of {metric} with {labels}"
        return sum(sample.value for sample in selected)


def scrape(member: Daemon, query: str = "") -> Scrape:
    """Scrape a daemon over its Unix socket."""
    status, _headers, body = member.request("GET", f"/1.0/metrics{query}", timeout=60)
    assert status == 200, body
    return Scrape(body)


def add_certificate(member: Daemon, directory: Path, kind: str) -> KeyPair:
    """Add a new certificate of a type to the trust store, and save it in `directory` as KIND.crt and KIND.key."""
    pair = generate()
    save(directory, kind, pair)
    member.post("/1.0/certificates", {"type": kind, "name": kind, "certificate": base64.b64encode(pair.der).decode()})
    return pair


class HttpsClient:
    """Client of a member's HTTPS port, with the key pair at `pair`.crt and `pair`.key if that is given."""

    def __init__(self, member: Daemon, pair: Path | None = None, port: int = 8443) -> None:
        self._host, self._port = host_of(member), port
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        if pair is not None:
            self._context.load_cert_chain(f"{pair}.crt", f"{pair}.key")

    def request(self, method: str, path: str, headers: Mapping[str, str] = {}) -> tuple[int, bytes]:
        """Send a request on a new connection, and return the status and the body."""
        with network_namespace(f"/run/netns/{self._host.namespace}"):
            plain = socket.create_connection((self._host.address, self._port), scaled_timeout(60))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = HTTPConnection(self._host.address)
        with self._context.wrap_socket(plain) as connection.sock:
            connection.request(method, path, b"{}" if method in ("POST", "PUT", "PATCH") else None, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def status(self, path: str) -> int:
        """Return the status of a GET request."""
        return self.request("GET", path)[0]
