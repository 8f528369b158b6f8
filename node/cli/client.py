"""Synchronous API client of the command line, for the local daemon's Unix socket and for the remotes of `lxc`."""

import errno
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.output import echo, escape_unprintable

if TYPE_CHECKING:
    import ssl

DEFAULT_DIRECTORY = "/var/lib/lxd-node"
CHOSEN_REMOTE = "lxdnode.remote"
"""The key under which click's `Context.meta` stores the `Remote` that the running command talks to.

If the key is not set, the command talks to the daemon of this host.
"""
_CONNECT_TIMEOUT = 10.0
_KEEPALIVE = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)] + [
    (socket.IPPROTO_TCP, getattr(socket, name), value)
    for name, value in (("TCP_KEEPIDLE", 15), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 6))
    if hasattr(socket, name)
]
"""Ends the wait for an operation if the remote's host has died, and keeps a NAT from forgetting the connection."""


class ApiError(Exception):
    """An API request or command failed. `code` is the HTTP status, or 0 if there was no response."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True)
class Remote:
    """A server that the user has added to the configuration of `lxc`.

    Attributes:
        address: `https://HOST:PORT` or `unix://PATH`.
        certificate: The file with the server's pinned certificate. The file does not exist if a public certificate
            authority has signed the server's certificate.
        keys: The directory with client.crt and client.key.
    """

    name: str
    address: str
    certificate: Path
    keys: Path

    @property
    def socket(self) -> Path | None:
        """The path of the remote's Unix socket, or None if the remote is reached over HTTPS."""
        if not self.address.startswith("unix:"):
            return None
        return Path(self.address.removeprefix("unix:").removeprefix("//") or state_directory() / "unix.socket")


@cache
def _tls(remote: Remote) -> "tuple[ssl.SSLContext, str | None]":
    """Return the TLS context for a remote, and the name to verify if it is not the host of the address.

    As for `lxc`, the server needs the pinned certificate, or one for the same name from an authority.
    """
    import ssl  # These are slow to import, and the Unix socket needs neither.

    from lxdnode.node.tls.keypair import dns_names

    def ask_password() -> str:
        context = click.get_current_context(silent=True)
        if context is None or context.resilient_parsing:  # Completion must not ask.
            return ""
        return str(click.prompt("Password for client.key", hide_input=True, err=True))

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The pinned certificate need not be self-signed.
    context.load_default_certs()
    try:
        for file in filter(Path.exists, (remote.certificate, remote.keys / "client.ca")):
            context.load_verify_locations(file)
        names = dns_names(remote.certificate.read_text()) if remote.certificate.exists() else []
        context.load_cert_chain(remote.keys / "client.crt", remote.keys / "client.key", ask_password)
    except (OSError, ValueError) as error:
        raise ApiError(
            f'Cannot load the certificates for the remote "{remote.name}" from {remote.keys}: {error}. '
            'To create the certificates, add the remote again with "lxd-node remote add"'
        ) from error
    return context, next(iter(names), None)


def state_directory(given: str | None = None) -> Path:
    """Return the state directory: the given path, else $LXD_DIR, else /var/lib/lxd-node."""
    return Path(given or os.environ.get("LXD_DIR") or DEFAULT_DIRECTORY)


def _error_text(failure: dict[str, Any]) -> str:
    """Return the message of an error response or a failed operation, followed by its remedy."""
    return ". ".join(failure[field] for field in ("error", "err", "remedy") if failure.get(field))


def _is_denied(error: Exception) -> bool:
    return f"[Errno {errno.EACCES}]" in str(error)  # httpcore keeps only the text of the OSError.


@contextmanager
def _first_interrupt_delayed() -> Iterator[threading.Event]:
    """Yield an event that the first Ctrl-C in the block sets, instead of raising KeyboardInterrupt."""
    interrupted = threading.Event()
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield interrupted
        return

    def delay(_number: int, _frame: object) -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        interrupted.set()
        os.write(2, b"\nWaiting for the server's response. Ctrl-C again exits, and the request may still take effect\n")

    signal.signal(signal.SIGINT, delay)
    try:
        yield interrupted
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)


class Client:
    """API client for the remote that the running command has chosen, or else for the daemon in `directory`.

    Ctrl-C cancels the operations that the client has started, and then raises KeyboardInterrupt.

    Attributes:
        remote: None for the daemon in `directory`.
        prefix: `REMOTE:`, for the commands that a message suggests, or "" if there is no remote.
    """

    def __init__(self, directory: Path, timeout: float | None = None) -> None:
        context = click.get_current_context(silent=True)
        self.remote: Remote | None = context.meta.get(CHOSEN_REMOTE) if context else None
        self.prefix = f"{self.remote.name}:" if self.remote else ""
        self.socket = (self.remote and self.remote.socket) or directory / "unix.socket"
        self._https = None if self.remote is None or self.remote.socket else self.remote
        self._timeout = timeout
        self._unfinished: list[str] = []
        """The operations that `start` has started, and whose end `wait` has not seen."""
        if context:
            context.with_resource(self._cancelling_unfinished())
        if self._https:
            _tls(self._https)  # It may ask for a password, which a progress display would hide.

    def __str__(self) -> str:
        if self.remote:
            return f'remote "{self.remote.name}" ({self.remote.address})'
        return f'remote "local" ({self.socket.parent} on {socket.gethostname()})'

    def request(self, method: str, path: str, body: object = None, headers: Mapping[str, str] | None = None) -> Any:
        """Send an API request and return the response's `metadata`.

        For a background operation, wait for it and return its `metadata`. A body of `bytes`, or an iterator of them, is
        sent as is; any other body is encoded as JSON.
        """
        envelope = self._envelope(method, path, body, headers)
        if envelope.get("type") == "async":
            return self.wait(envelope["operation"])
        return envelope.get("metadata")

    def start(self, method: str, path: str, body: object = None) -> str:
        """Send a request that starts a background operation, and return the operation's URL."""
        operation = str(self._envelope(method, path, body)["operation"])
        self._unfinished.append(operation)
        return operation

    def update(self, path: str, change: Callable[[Any], object]) -> None:
        """Read an object, apply `change`, and write it back. Fails if another client changes it meanwhile."""
        current = self._envelope("GET", path, None)
        self._envelope("PUT", path, change(current["metadata"]), {"If-Match": current["etag"]})

    def _envelope(self, method: str, path: str, body: object, headers: Mapping[str, str] | None = None) -> Any:
        """Return the decoded response, with its ETag under `etag`."""
        if method == "GET":
            return self._decoded(method, path, body, headers)
        # Only the response names the operation that Ctrl-C must cancel.
        with _first_interrupt_delayed() as interrupted:
            try:
                envelope = self._decoded(method, path, body, headers)
            except ApiError as error:
                if not interrupted.is_set():
                    raise
                echo(escape_unprintable(f"Error: {error}"), err=True)
                raise KeyboardInterrupt from None
        if not interrupted.is_set():
            return envelope
        if envelope.get("type") == "async":
            self._cancel(envelope["operation"])
        else:
            echo("The request was carried out before it could be cancelled", err=True)
        raise KeyboardInterrupt

    @contextmanager
    def _cancelling_unfinished(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            while self._unfinished:
                self._cancel(self._unfinished[-1])  # The last first, or it would get the turn of an earlier one.
            raise

    def _forget(self, operation: str) -> None:
        with suppress(ValueError):
            self._unfinished.remove(operation)

    def _cancel(self, operation: str) -> None:
        """Cancel an operation, wait for its rollback, and say what has become of it."""
        self._forget(operation)
        try:
            self._decoded("DELETE", operation, None)
        except ApiError as error:
            id = operation.rpartition("/")[2]
            command = shell_command("lxd-node operation show", self.prefix + id)
            outcome = f"The operation was not cancelled: {error}. See: {command}"
        else:
            outcome = "The operation was cancelled"
        echo(escape_unprintable(outcome), err=True)

    def _decoded(self, method: str, path: str, body: object, headers: Mapping[str, str] | None = None) -> Any:
        data = body if isinstance(body, bytes | Iterator) or body is None else json.dumps(body).encode()
        status, response, etag = self._exchange(
            method, path, data, [(name, value) for name, value in (headers or {}).items() if value]
        )
        try:
            envelope = json.loads(response or b"{}")
        except json.JSONDecodeError as error:
            raise ApiError(f"{method} {path}: the response is not valid JSON: {error}") from error
        if status >= 400:
            raise self._failure(status, envelope)
        return envelope | {"etag": etag}

    def _failure(self, status: int, envelope: dict[str, Any]) -> ApiError:
        """Return the error for a response. A remote's `not authorized` or `not found` may not be about the object."""
        text = _error_text(envelope) or f"HTTP status {status}"
        server: dict[str, Any] = {}
        if self.remote and status in (403, 404):
            with suppress(ApiError, ValueError):
                server = json.loads(self._exchange("GET", "/1.0", None, [])[1]).get("metadata") or {}
        if server.get("auth") == "untrusted":
            text = (
                f"The {self} does not trust your certificate. "
                'Ask an administrator for a token from "lxd-node config trust add", '
                "and add the remote again with that token"
            )
        elif server and "lxd_node_version" not in server.get("environment", {}):
            text += f". The {self} does not run lxd-node"
        elif server and text.startswith("not authorized"):
            text += f'. The {self} restricts your access: check the project, or ask for a role ("lxd-node auth grant")'
        return ApiError(text, status)

    def fetch(self, path: str, limit: int = 0) -> bytes:
        """Send a GET request and return the raw response body, or only the first `limit` bytes of a file."""
        status, response, _etag = self._exchange(
            "GET", path, None, [("Range", f"bytes=0-{limit - 1}")] if limit else []
        )
        if limit and status == 416:  # The file is empty.
            return b""
        if status >= 400:
            raise self._failure(status, json.loads(response))
        return response

    def _exchange(
        self, method: str, path: str, body: bytes | Iterator[bytes] | None, headers: list[tuple[str, str]]
    ) -> tuple[int, bytes, str]:
        import httpcore  # Imported here, so that commands that send no request do not wait for it.

        is_json = body is None or (isinstance(body, bytes) and body[:1] in (b"{", b"["))
        kind = "application/json" if is_json else "application/octet-stream"
        timeouts = dict.fromkeys(("connect", "read", "write"), self._timeout)
        try:
            if self._https:
                context, name = _tls(self._https)
                pool = httpcore.ConnectionPool(ssl_context=context, socket_options=_KEEPALIVE)
                origin = httpcore.URL(self._https.address)
                timeouts["connect"] = self._timeout or _CONNECT_TIMEOUT
            else:
                name = None
                pool = httpcore.ConnectionPool(uds=str(self.socket))
                origin = httpcore.URL("http://lxd-node")
            host = b"[%b]" % origin.host if b":" in origin.host else origin.host  # httpcore omits the brackets.
            with pool:
                response = pool.request(
                    method,
                    httpcore.URL(scheme=origin.scheme, host=origin.host, port=origin.port, target=path),
                    headers=[("Host", host), ("Content-Type", kind), *headers],
                    content=body,
                    extensions={"timeout": timeouts, "sni_hostname": name},
                )
        except (httpcore.NetworkError, httpcore.TimeoutException, httpcore.ProtocolError) as error:
            raise ApiError(self._connection_problem(error)) from error
        etag = next((value.decode() for name, value in response.headers if name.lower() == b"etag"), "")
        return response.status, response.content, etag

    def _connection_problem(self, error: Exception) -> str:
        if self._https and "CERTIFICATE_VERIFY_FAILED" in str(error):
            return (
                f"The certificate of the {self} has changed since the remote was added, or has expired: {error}. "
                'If the certificate was replaced, check its fingerprint with "lxd-node info" on a member, '
                "and add the remote again"
            )
        if self._https:
            command = shell_command("lxd-node remote set-url", self._https.name, "ADDRESS")
            return (
                f"No response from the {self}: {error}. If the member at that address is down, use another member: "
                f'"{command}"'
            )
        if _is_denied(error):
            return f"{self.socket}: {error}. Run this as root, or as a member of the socket's group (lxd-node)"
        advice = "Is the daemon running? (systemctl start lxd-node, or lxd-node daemon)"
        if not self.socket.parent.exists():
            advice += '. To manage a cluster from here, add it with "lxd-node remote add" and name it with --remote'
        return f"{self.socket}: {error}. {advice}"

    def check_socket(self) -> None:
        """Raise the usual ApiError if no daemon accepts connections on the Unix socket. No request is sent."""
        with socket.socket(socket.AF_UNIX) as probe:
            try:
                probe.connect(str(self.socket))
            except OSError as error:
                raise ApiError(self._connection_problem(error)) from error

    def exists(self, path: str) -> bool:
        """Return whether an API resource exists, that is, whether a GET succeeds rather than returning 404."""
        try:
            self.request("GET", path)
        except ApiError as error:
            if error.code == 404:
                return False
            raise
        return True

    def wait_ready(self, timeout: float | None) -> None:
        """Wait until the daemon is ready and has started its instances.

        Raises:
            ApiError: The daemon was not ready within `timeout` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            try:
                self.request("GET", "/internal/ready")
                return
            except ApiError as error:
                if _is_denied(error):
                    raise
                if deadline is not None and time.monotonic() >= deadline:
                    raise ApiError(f"the daemon is not ready after {timeout:g} s: {error}", error.code) from error
            # Poll, because the socket does not exist until the daemon creates it.
            time.sleep(0.05)

    def wait(self, operation: str, show: Callable[[dict[str, Any]], None] | None = None) -> Any:
        """Wait for the operation at a URL and return its `metadata`.

        Args:
            show: Called every second with the current metadata.
        """
        try:
            while (done := self.request("GET", f"{operation}/wait?timeout={1 if show else -1}"))["status_code"] < 200:
                if show:
                    show(done["metadata"] or {})
        except KeyboardInterrupt:
            self._cancel(operation)
            raise
        self._forget(operation)
        if done["status_code"] >= 400:
            message = _error_text(done) or done["status"]
            output = (done["metadata"] or {}).get("output")  # That of the command of a restore test.
            raise ApiError(f"{message}: {output}" if output and isinstance(output, str) else message, 500)
        return done["metadata"]
