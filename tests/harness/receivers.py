"""Receivers of notifications on a host of the tests: a webhook over HTTP and HTTPS, and aiosmtpd's mail server."""

import email.policy
import json
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.harness.certificates import authority, issued
from tests.harness.daemons import within
from tests.harness.namespaces import Host

USER = "mailer"
PASSWORD = "s3cret-password"
SMTP_PORTS = {"starttls": 587, "tls": 465, "none": 25}


class Receivers:
    """The servers at `address`. Each webhook path and each recipient has its own inbox, named by its last part."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory = directory
        self.address = address
        self.certificate = (directory / "tls.crt").read_text()

    def url(self, inbox: str, scheme: str = "http") -> str:
        """Return the URL of a webhook. Its path has the word `s3cret`."""
        return f"{scheme}://{self.address}/hooks/s3cret/{inbox}"

    def messages(self, inbox: str) -> list[Any]:
        """Return what an inbox has accepted, in order."""
        path = self.directory / f"{inbox}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def items(self, inbox: str, type: str) -> list[Any]:
        """Return the items of one type that a webhook has accepted, each with the `sender` of its message."""
        bodies = [message["body"] for message in self.messages(inbox)]
        return [item | {"sender": body["sender"]} for body in bodies for item in body["items"] if item["type"] == type]

    def wait(self, inbox: str, type: str, count: int = 1) -> list[Any]:
        """Wait until `items` has at least `count` entries, and return them."""
        within(45, f'{count} of "{type}" have arrived', lambda: len(self.items(inbox, type)) >= count)
        return self.items(inbox, type)

    @contextmanager
    def failing(self, inbox: str) -> Iterator[None]:
        """Make a webhook respond with status 503, and quote its path."""
        flag = self.directory / f"{inbox}.failing"
        flag.touch()
        try:
            yield
        finally:
            flag.unlink()


@contextmanager
def receivers(directory: Path, host: Host) -> Iterator[Receivers]:
    """Run the receivers on a host."""
    directory.mkdir()
    pair = issued(authority(), host.address)
    (directory / "tls.crt").write_text(pair.certificate)
    (directory / "tls.key").write_text(pair.key)
    argv = [*host.enter, sys.executable, "-m", __name__, str(directory), host.address]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[2]
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        try:
            yield Receivers(directory, host.address)
        finally:
            process.kill()


def _serve(directory: Path, address: str) -> None:
    from aiosmtpd.controller import Controller
    from aiosmtpd.smtp import AuthResult

    def store(inbox: str, message: object) -> None:
        with open(directory / f"{inbox}.jsonl", "a") as file:
            file.write(json.dumps(message) + "\n")

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            inbox = self.path.rpartition("/")[2]
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            if (directory / f"{inbox}.failing").exists():
                self.send_error(503, f"Cannot POST {self.path}")
                return
            store(inbox, {"headers": {name.lower(): value for name, value in self.headers.items()}, "body": body})
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    class Mailbox:
        async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, to: str, _options: Any) -> str:
            if to.startswith("nobody@"):
                return "550 No such user"
            envelope.rcpt_tos.append(to)
            return "250 OK"

        async def handle_DATA(self, _server: Any, session: Any, envelope: Any) -> str:
            mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
            fields = {"subject": mail["subject"], "text": mail.get_content(), "login": bool(session.authenticated)}
            for recipient in envelope.rcpt_tos:
                store(recipient.partition("@")[0], fields)
            return "250 OK"

    def authenticate(_server: Any, _session: Any, _envelope: Any, _mechanism: str, login: Any) -> AuthResult:
        return AuthResult(success=tuple(login) == (USER.encode(), PASSWORD.encode()), handled=False)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    secure = ThreadingHTTPServer((address, 443), Webhook)
    secure.socket = tls.wrap_socket(secure.socket, server_side=True)
    for server in (ThreadingHTTPServer((address, 80), Webhook), secure):
        threading.Thread(target=server.serve_forever, daemon=True).start()
    options: dict[str, dict[str, Any]] = {
        "starttls": {"tls_context": tls, "require_starttls": True, "auth_required": True},
        "tls": {"ssl_context": tls, "auth_require_tls": False},
        "none": {},
    }
    for security, port in SMTP_PORTS.items():
        common: dict[str, Any] = {"authenticator": authenticate, "server_hostname": "mail.test", "ready_timeout": 60}
        Controller(Mailbox(), address, port, **(common | options[security])).start()
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    sys.stdin.read()


if __name__ == "__main__":
    _serve(Path(sys.argv[1]), sys.argv[2])
