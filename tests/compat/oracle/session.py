"""The interface that cases are written against. A session sends requests to one server and records the responses."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partialmethod
from pathlib import Path
from typing import Any

from tests.compat.oracle import transport
from tests.compat.oracle.images import Images
from tests.compat.oracle.normalize import Masks, Normalizer, default_masks, digest, error_class, json_type
from tests.compat.oracle.transport import TRANSPORT_ERRORS, Reply, WebSocket

CaseFunction = Callable[["Session"], None]
_PRINTS_OUTPUT = re.compile(r"\b(echo|cat|env|stat|ls|hostname|md5sum|stty|ulimit|dd)\b")


@dataclass(frozen=True)
class Case:
    """A scripted sequence of requests. `name` is AREA.FUNCTION, where the area is the module's name."""

    name: str
    extensions: str
    function: CaseFunction


@dataclass(frozen=True)
class Step:
    """One recorded observation. `message` is the error text, without its remedy."""

    extensions: str
    observed: dict[str, Any]
    message: str | None = None


CASES: list[Case] = []


def case(extensions: str) -> Callable[[CaseFunction], CaseFunction]:
    """Register a case.

    Args:
        extensions: Space-separated API extensions that the case covers. "core" stands for the base API.
    """

    def register(function: CaseFunction) -> CaseFunction:
        CASES.append(Case(f"{function.__module__.rpartition('.')[2]}.{function.__name__}", extensions, function))
        return function

    return register


class Session:
    """One run of one case against one server.

    Attributes:
        steps: Observations by `AREA.CASE#NN LABEL`. Steps with the same key are compared between servers.
        ext: Extensions to which the next steps are attributed.
    """

    def __init__(self, directory: Path, images: Images, name: str = "", extensions: str = "") -> None:
        self.images = images
        self.ext = extensions
        self.steps: dict[str, Step] = {}
        self.normalizer = Normalizer(directory, images.fingerprints.values())
        self._socket = directory / "unix.socket"
        self._name = name

    def record(self, label: str, observed: dict[str, Any], message: str | None = None, ext: str = "") -> None:
        """Record a step."""
        key = f"{self._name}#{len(self.steps) + 1:02} {self.normalizer.text(label)}"
        self.steps[key] = Step(ext or self.ext, observed, message)

    def send(
        self, method: str, url: str, body: object = None, *, raw: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> Reply:
        """Send a request with a JSON or `raw` body, without recording it or waiting for its operation."""
        if body is not None:
            raw, headers = json.dumps(body).encode(), {"Content-Type": "application/json", **headers}
        try:
            return transport.request(self._socket, method, url, raw, headers)
        except TRANSPORT_ERRORS:
            return Reply()

    def quiet(
        self, method: str, url: str, body: object = None, *, raw: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> Reply:
        """Send a request and wait for its operation, without recording a step."""
        reply = self.send(method, url, body, raw=raw, headers=headers)
        if reply.operation_url:
            reply.final = self.wait_op(reply.operation_url, 55)
        return reply

    def wait_op(self, url: str, timeout: int = 20) -> dict[str, Any]:
        """Wait for an operation and return it, or an empty dictionary on failure."""
        return self.send("GET", f"{url}/wait?timeout={timeout}").meta or {}

    def request(
        self,
        method: str,
        url: str,
        body: object = None,
        *,
        raw: bytes | None = None,
        headers: Mapping[str, str] = {},
        wait: bool = True,
        as_: str = "",
        mask: Masks = (),
        opmask: Masks = (),
        ext: str = "",
    ) -> Reply:
        """Send a request and record the response.

        Args:
            wait: Also wait for the operation and record its result.
            as_: Record the body in this mode of `Normalizer.body` instead of as an envelope.
            mask: Masks for the response.
            opmask: Masks for the operation, both in the response and when it has finished.
            ext: Extensions to which this step is attributed.
        """
        reply, label = self.send(method, url, body, raw=raw, headers=headers), f"{method} {url}"
        if not reply.status:
            self.record(label, {"http": "no response"}, ext=ext)
            return reply
        normalizer, envelope, message = self.normalizer, reply.envelope, ""
        defaults = default_masks(url)
        masks = [*defaults, *mask]
        observed = {"http": reply.status, "h": normalizer.headers(reply, masks)}
        if as_ or "type" not in envelope:
            self.record(label, observed | {"body": normalizer.body(reply, as_ or "text")}, ext=ext)
            return reply
        observed["type"] = envelope["type"]
        observed["envelope"] = {
            key: json_type(value) for key, value in envelope.items() if key not in ("metadata", "remedy")
        }
        status = {key: envelope.get(key) for key in ("status", "status_code")}
        if envelope["type"] == "error":
            message = envelope.get("error", "")
            observed |= {"code": envelope.get("error_code"), "err": error_class(message)}
            observed["metadata"] = json_type(reply.meta)
        elif envelope["type"] == "async":
            observed |= status | {"operation": normalizer.text(reply.operation_url)}
            observed["op"] = normalizer.operation(reply.meta, [*masks, *opmask], finished=False)
            if wait:
                reply.final = self.wait_op(reply.operation_url, 40)
                observed["final"] = normalizer.operation(reply.final, [*defaults, *opmask], finished=True)
                message = reply.final.get("err", "")
        else:
            observed |= status | {"code": envelope.get("error_code")}
            observed["metadata"] = normalizer.metadata(reply.meta, "metadata", masks)
        self.record(label, observed, normalizer.text(message) or None, ext)
        return reply

    HEAD = partialmethod(request, "HEAD")
    GET = partialmethod(request, "GET")
    POST = partialmethod(request, "POST")
    PUT = partialmethod(request, "PUT")
    PATCH = partialmethod(request, "PATCH")
    DELETE = partialmethod(request, "DELETE")

    def ws(self, url: str) -> WebSocket:
        """Open a websocket."""
        return WebSocket(self._socket, url)

    def image(self) -> str:
        """Ensure that the busybox image exists with the alias "dt", and return its fingerprint."""
        fingerprint = self.images.fingerprints["busybox"]
        if self.quiet("GET", f"/1.0/images/{fingerprint}").status != 200:
            headers = {"Content-Type": "application/octet-stream", "X-LXD-filename": "dt.tar.gz"}
            self.quiet("POST", "/1.0/images", raw=self.images.files["busybox"], headers=headers)
        if self.quiet("GET", "/1.0/images/aliases/dt").status != 200:
            self.quiet("POST", "/1.0/images/aliases", {"name": "dt", "target": fingerprint, "description": ""})
        return fingerprint

    def container(self, name: str, start: bool = False, **fields: object) -> None:
        """Create a busybox container without recording a step."""
        self.image()
        self.quiet("POST", "/1.0/instances", {"name": name, "source": {"type": "image", "alias": "dt"}, **fields})
        if start:
            self.quiet("PUT", f"/1.0/instances/{name}/state", {"action": "start", "timeout": 30, "force": False})

    def exec(
        self,
        name: str,
        command: list[str],
        interactive: bool = False,
        stdin: bytes = b"",
        control: Sequence[object] = (),
        delay: float = 0.3,
        **fields: object,
    ) -> None:
        """Run a command over websockets, and record its output and result as one step.

        LXD 5.0.2 sometimes loses the output of a command that exits at once, so such a command is tried three times.

        Args:
            control: Messages for the control socket.
            delay: Seconds before each control message, and before the input of an interactive command.
            fields: Further fields of the request.
        """
        body = {"command": command, "environment": {}, "wait-for-websocket": True, "interactive": interactive}
        body |= ({"width": 80, "height": 24} if interactive else {}) | fields
        for _ in range(3):
            reply = self.send("POST", f"/1.0/instances/{name}/exec", body)
            observed: dict[str, Any] = {"http": reply.status, "type": reply.envelope.get("type")}
            if reply.status != 202:
                observed["err"] = error_class(reply.envelope.get("error", ""))
                break
            observed |= self._attach(reply, interactive, stdin, control, delay)
            silent = not any(value for key, value in observed.items() if key.startswith("out "))
            if not (silent and observed["status_code"] == 200 and _PRINTS_OUTPUT.search(" ".join(command))):
                break
        label = f"EXEC {command} interactive={interactive} stdin={len(stdin)} {fields or ''}"
        self.record(label, observed, reply.envelope.get("error") or None)

    def _attach(
        self, reply: Reply, interactive: bool, stdin: bytes, control: Sequence[object], delay: float
    ) -> dict[str, Any]:
        """Connect to an exec operation, send its input, and return what was observed."""
        secrets = (reply.meta.get("metadata") or {}).get("fds") or {}
        resources = self.normalizer.metadata(reply.meta.get("resources"), "resources", ())
        observed = {"fds": sorted(secrets), "class": reply.meta.get("class"), "resources": resources, "ends": {}}
        sockets = {}
        for fd in sorted(secrets, key=lambda fd: fd != "control"):
            websocket = self.ws(f"{reply.operation_url}/websocket?secret={secrets[fd]}")
            if websocket.status == 101:
                sockets[fd] = websocket
            else:
                observed[f"ws {fd}"] = websocket.status
        with ThreadPoolExecutor() as pool:
            outputs = {
                fd: pool.submit(sockets[fd].receive_stream) for fd in ("0" if interactive else "12") if fd in sockets
            }
            with contextlib.suppress(OSError, KeyError):  # The command may have exited already.
                for message in control:
                    time.sleep(delay)
                    sockets["control"].send(json.dumps(message))
                if stdin and interactive:
                    time.sleep(delay)
                for offset in range(0, len(stdin), 32768):
                    sockets["0"].send(stdin[offset : offset + 32768])
                if not interactive:
                    sockets["0"].send("")
        for fd, output in outputs.items():
            data, observed["ends"][fd] = output.result()
            observed[f"out {fd}"] = (
                self.normalizer.text(data.decode(errors="replace")) if len(data) < 2000 else digest(data)
            )
        for websocket in sockets.values():
            websocket.close()
        final = self.wait_op(reply.operation_url)
        observed |= {key: final.get(key) for key in ("status", "status_code")}
        return observed | {
            "return": (final.get("metadata") or {}).get("return"),
            "err": error_class(final.get("err", "")),
        }

    def clean_up(self) -> None:
        """Delete all containers, and all other objects except the initial ones."""
        for url in self.quiet("GET", "/1.0/instances").meta or []:
            if (self.quiet("GET", url).meta or {}).get("status") != "Stopped":
                self.quiet("PUT", f"{url}/state", {"action": "stop", "timeout": 0, "force": True})
            self.quiet("DELETE", url)
        initial = {
            "profiles": "default",
            "images": self.images.fingerprints["busybox"],
            "storage-pools/default/volumes/custom": "",
            "storage-pools": "default",
            "networks": "lo",
            "network-acls": "",
            "projects": "default",
            "certificates": "",
        }
        for collection, kept in initial.items():
            for url in self.quiet("GET", f"/1.0/{collection}").meta or []:
                if not url.endswith(f"/{kept}"):
                    self.quiet("DELETE", url)
