"""An HTTPS file server in a host's network namespace that can truncate or stall responses."""

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from pyroute2 import netns

from lxdnode.node.tls.keypair import KeyPair, generate, save
from tests.harness.namespaces import Host


class HttpsSite:
    """The content and behaviour of the server.

    Attributes:
        files: Content by path.
        headers: Extra response headers by path.
        redirects: Redirect targets by path.
        truncated: Paths whose responses are truncated halfway.
        held: Paths whose responses stall halfway until `release`.
        requests: The requests received, as "METHOD PATH".
    """

    def __init__(self, url: str, pair: KeyPair) -> None:
        self.url = url
        self.pair = pair
        self.files: dict[str, bytes] = {}
        self.headers: dict[str, dict[str, str]] = {}
        self.redirects: dict[str, str] = {}
        self.truncated: set[str] = set()
        self.held: set[str] = set()
        self.requests: list[str] = []
        self.gate = threading.Event()

    def release(self) -> None:
        """Resume all stalled responses."""
        self.gate.set()


@contextmanager
def serve(host: Host, directory: Path, port: int = 8444) -> Iterator[HttpsSite]:
    """Run a server at https://HOST:PORT, with its self-signed certificate in `directory`/web.crt."""
    pair = generate([host.address])
    directory.mkdir(exist_ok=True)
    save(directory, "web", pair)
    web = HttpsSite(f"https://{host.address}:{port}", pair)
    server = bind(host, port, _handler(web))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "web.crt", directory / "web.key")
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield web
    finally:
        web.release()
        server.shutdown()
        thread.join()
        server.server_close()


def bind(host: Host, port: int, handler: type[BaseHTTPRequestHandler]) -> ThreadingHTTPServer:
    """Bind an HTTP server in a host's network namespace.

    A socket stays in the namespace in which it was created, so only a short-lived thread has to enter it.
    """
    created: list[ThreadingHTTPServer] = []

    def enter() -> None:
        netns.setns(host.namespace)
        created.append(_Server((host.address, port), handler))

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    return created[0]


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors: clients disconnect on purpose."""


def _handler(web: HttpsSite) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            self._answer(body=False)

        def do_GET(self) -> None:
            self._answer(body=True)

        def _answer(self, body: bool) -> None:
            web.requests.append(f"{self.command} {self.path}")
            content = web.files.get(self.path)
            self.send_response(302 if self.path in web.redirects else 404 if content is None else 200)
            if self.path in web.redirects:
                self.send_header("Location", web.redirects[self.path])
            for name, value in web.headers.get(self.path, {}).items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(content or b"")))
            self.end_headers()
            if body and content:
                self._send(content)

        def _send(self, content: bytes) -> None:
            half = len(content) // 2
            self.wfile.write(content[:half])
            if self.path in web.held:
                web.gate.wait(60)
            if self.path not in web.truncated:
                self.wfile.write(content[half:])

        def log_message(self, *_arguments: Any) -> None:
            pass

    return Handler
