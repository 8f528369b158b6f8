"""Synchronous API client for the local daemon's Unix socket, used by the command line."""

import errno
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

DEFAULT_DIRECTORY = "/var/lib/lxd-node"


class ApiError(Exception):
    """An API request or command failed. `code` is the HTTP status, or 0 if there was no response."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


def state_directory(given: str | None = None) -> Path:
    """Return the state directory: the given path, else $LXD_DIR, else /var/lib/lxd-node."""
    return Path(given or os.environ.get("LXD_DIR") or DEFAULT_DIRECTORY)


def _error_text(failure: dict[str, Any]) -> str:
    """Return the message of an error response or a failed operation, followed by its remedy."""
    return ". ".join(failure[field] for field in ("error", "err", "remedy") if failure.get(field))


def _is_denied(error: Exception) -> bool:
    return f"[Errno {errno.EACCES}]" in str(error)  # httpcore keeps only the text of the OSError.


def _advice(error: Exception) -> str:
    if _is_denied(error):
        return "Run this as root, or as a member of the socket's group (lxd-node)"
    return "Is the daemon running? (systemctl start lxd-node, or lxd-node daemon)"


class Client:
    """API client for the daemon that uses the state directory `directory`."""

    def __init__(self, directory: Path, timeout: float | None = None) -> None:
        self.socket = directory / "unix.socket"
        self._timeout = timeout

    def __str__(self) -> str:
        return "this server"

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send an API request and return the response's `metadata`.

        For a background operation, wait for it and return its `metadata`. A `bytes` body is sent as is; any other body
        is encoded as JSON.
        """
        envelope = self._envelope(method, path, body)
        if envelope.get("type") == "async":
            return self.wait(envelope["operation"])
        return envelope.get("metadata")

    def start(self, method: str, path: str, body: object = None) -> str:
        """Send a request that starts a background operation, and return the operation's URL."""
        return str(self._envelope(method, path, body)["operation"])

    def update(self, path: str, change: Callable[[Any], object]) -> None:
        """Replace an object with what `change` makes of it. This fails if someone else changes it in between."""
        current = self._envelope("GET", path, None)
        self._envelope("PUT", path, change(current["metadata"]), current["etag"])

    def _envelope(self, method: str, path: str, body: object, if_match: str = "") -> Any:
        """Return the decoded response, with its ETag under `etag`."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        status, response, etag = self._exchange(method, path, data, [("If-Match", if_match)] if if_match else [])
        try:
            envelope = json.loads(response or b"{}")
        except json.JSONDecodeError as error:
            raise ApiError(f"{method} {path}: the response is not valid JSON: {error}") from error
        if status >= 400:
            raise ApiError(_error_text(envelope) or f"HTTP status {status}", status)
        return envelope | {"etag": etag}

    def fetch(self, path: str, limit: int = 0) -> bytes:
        """Send a GET request and return the raw response body, or only the first `limit` bytes of a file."""
        status, response, _etag = self._exchange(
            "GET", path, None, [("Range", f"bytes=0-{limit - 1}")] if limit else []
        )
        if limit and status == 416:  # The file is empty.
            return b""
        if status >= 400:
            raise ApiError(_error_text(json.loads(response)) or f"HTTP status {status}", status)
        return response

    def _exchange(
        self, method: str, path: str, body: bytes | None, headers: list[tuple[str, str]]
    ) -> tuple[int, bytes, str]:
        import httpcore  # Imported here, so that commands that send no request do not wait for it.

        kind = "application/json" if body is None or body[:1] in (b"{", b"[") else "application/octet-stream"
        try:
            with httpcore.ConnectionPool(uds=str(self.socket)) as pool:
                response = pool.request(
                    method,
                    httpcore.URL(scheme="http", host="lxd-node", target=path),
                    headers=[("Content-Type", kind), *headers],
                    content=body,
                    extensions={"timeout": dict.fromkeys(("connect", "read", "write"), self._timeout)},
                )
        except (httpcore.NetworkError, httpcore.TimeoutException, httpcore.ProtocolError) as error:
            raise ApiError(f"{self.socket}: {error}. {_advice(error)}") from error
        etag = next((value.decode() for name, value in response.headers if name.lower() == b"etag"), "")
        return response.status, response.content, etag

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
        """Wait for the operation at a URL and return its `metadata`, which `show` gets every second meanwhile."""
        while (done := self.request("GET", f"{operation}/wait?timeout={1 if show else -1}"))["status_code"] < 200:
            if show:
                show(done["metadata"] or {})
        if done["status_code"] >= 400:
            raise ApiError(_error_text(done) or done["status"], 500)
        return done["metadata"]
