"""A fake Candid server that discharges macaroons after a password login by form or browser."""

import json
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qs, urlsplit

from macaroonbakery import bakery, checkers, httpbakery

from tests.harness.fakes.https_server import bind
from tests.harness.namespaces import Host

PORT = 8081
FIELDS = {
    "username": {"description": "name", "type": "string", "mandatory": True},
    "password": {"description": "password", "type": "string", "mandatory": True, "secret": True},
}


class FakeCandid(bakery.ThirdPartyCaveatChecker):
    """The state of the fake Candid server.

    Attributes:
        users: Passwords by user name.
        by_browser: Whether to offer a browser login instead of a form.
        visited: The pages that browsers requested.
        asked: Set when the public key is requested.
        key_delay: Seconds to wait before returning the public key.
    """

    def __init__(self, url: str, users: dict[str, str]) -> None:
        self.url = url
        self.users = users
        self.by_browser = False
        self.visited: list[str] = []
        self.asked = threading.Event()
        self.key_delay = 0.0
        self._key = bakery.generate_key()
        self._known: dict[str, str] = {}
        self._seen = threading.Event()

    @property
    def public_key(self) -> str:
        return str(self._key.public_key)

    def discharge(self, fields: dict[str, str]) -> tuple[int, Any]:
        """Discharge a caveat if the request has a login token, otherwise require an interactive login."""
        name = self._known.get(fields.get("token", ""))
        if name is None:
            methods: dict[str, Any] = {"form": {"url": "/form"}}
            if self.by_browser:
                methods = {"browser-window": {"VisitURL": "/page?", "WaitTokenURL": "/wait"}}
            return 401, {"Code": "interaction required", "Message": "log in", "Info": {"InteractionMethods": methods}}
        context = checkers.AuthContext().with_value("name", name)
        created = httpbakery.discharge(context, fields, self._key, bakery.ThirdPartyStore(), self)
        return 200, {"Macaroon": created.to_dict()}

    def check_third_party_caveat(self, ctx: Any, info: Any) -> list[Any]:
        assert info.condition == "is-authenticated-user"
        return [checkers.declared_caveat("username", ctx.get("name"))]

    def log_in(self, name: str, password: str) -> tuple[int, Any]:
        """Return a login token if the password is correct."""
        if self.users.get(name) != password:
            return 400, {"Message": "invalid credentials"}
        self._known[f"token of {name}"] = name
        return 200, {"token": {"kind": "form", "value": b64encode(f"token of {name}".encode()).decode()}}

    def visit(self, path: str, query: dict[str, str]) -> tuple[int, Any]:
        """Handle a browser visit whose user logs in immediately."""
        self.visited.append(path)
        response = self.log_in(query["username"], query["password"])
        self._seen.set()
        return response

    def wait(self) -> tuple[int, Any]:
        """Wait for the browser login and return its token."""
        assert self._seen.wait(10)
        return 200, {"kind": "form", "token": list(self._known)[-1]}


@contextmanager
def serve(host: Host, users: dict[str, str]) -> Iterator[FakeCandid]:
    """Run the server in a host's network namespace during the block."""
    created = FakeCandid(f"http://{host.address}:{PORT}", users)
    server = bind(host, PORT, _handler(created))
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield created
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def _handler(identity: FakeCandid) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            if url.path == "/discharge/info":
                identity.asked.set()
                time.sleep(identity.key_delay)
                self._answer(200, {"PublicKey": identity.public_key, "Version": bakery.LATEST_VERSION})
            elif url.path == "/form":
                self._answer(200, {"schema": FIELDS})
            elif url.path == "/page":
                self._answer(*identity.visit(self.path, _first(url.query)))
            else:
                self._answer(*identity.wait())

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            if self.path == "/form":
                form = json.loads(body)["form"]
                self._answer(*identity.log_in(form["username"], form["password"]))
            else:
                self._answer(*identity.discharge(_first(f"{urlsplit(self.path).query}&{body}")))

        def _answer(self, status: int, body: Any) -> None:
            data = json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            if status == 401:
                self.send_header("WWW-Authenticate", "Macaroon")
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, *_arguments: Any) -> None:
            pass

    return Handler


def _first(query: str) -> dict[str, str]:
    return {name: values[0] for name, values in parse_qs(query).items()}
