"""Chaos clients that read and write profiles through random members and record a timed history."""

import json
import random
import threading
import time
from http.client import HTTPException
from itertools import count
from typing import Any

from tests.harness.daemons import Daemon, UnixConnection
from tests.harness.linearizability import ABSENT, NEVER, Kind, Operation

TIMEOUT = 8.0  # Request timeout in seconds: a stopped member never responds.
KEYS = 8  # Number of keys in use at a time.
GENERATION = 10.0  # Seconds until new keys are used, which bounds the history of each key.
_RESULTS = {404: "missing", 412: "changed"}


class OutcomeUnknown(Exception):
    """The request may or may not have taken effect."""


class Refused(Exception):
    """The request definitely had no effect."""


class Client(threading.Thread):
    """A client thread.

    Attributes:
        history: Operations recorded so far.
        refused: Number of requests that definitely had no effect.
        refusals: Why each of those that had a value to write is known to have had no effect, by that value.
        failure: The error that stopped the client, if any.
    """

    def __init__(self, members: list[Daemon], number: int, seed: int) -> None:
        super().__init__(name=f"client {number}", daemon=True)
        self.history: list[Operation] = []
        self.refused = 0
        self.refusals: dict[str, str] = {}
        self.failure: AssertionError | None = None
        self._members = members
        self._number = number
        self._rng = random.Random(f"{seed}/{number}")
        self._values = count()
        self._began = time.monotonic()
        self._connections: dict[str, UnixConnection] = {}
        self._known: dict[str, tuple[str, str]] = {}  # key -> last value read and its ETag
        self._over = threading.Event()

    def stop(self) -> None:
        """Stop after the current operation."""
        self._over.set()

    def try_read(self, key: str) -> bool:
        """Read a key in the calling thread and return whether the response was authoritative."""
        known = len(self.history)
        self._do(key, "read")
        return len(self.history) > known

    def run(self) -> None:
        try:
            self._work()
        except AssertionError as error:  # An unexpected response.
            self.failure = error
        finally:
            self.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.close()

    def _work(self) -> None:
        while not self._over.is_set():
            generation = int((time.monotonic() - self._began) / GENERATION)
            key = f"g{generation}-k{self._rng.randrange(KEYS)}"
            kind: Kind = self._rng.choice(["read", "read", "create", "update", "update", "delete"])
            self._do(key, "read" if kind == "update" and key not in self._known else kind)
            self._over.wait(self._rng.uniform(0, 0.05))

    def _do(self, key: str, kind: Kind) -> None:
        value = f"{self._number}.{next(self._values)}" if kind in ("create", "update") else ""
        expected, etag = self._known.pop(key) if kind == "update" else ("", "")
        member = self._rng.choice(self._members)
        invoked = time.monotonic()
        try:
            result = self._ask(member, key, kind, value, etag)
        except Refused as reason:
            self.refused += 1
            if value:
                self.refusals[value] = f"{kind} through {member.name}: {reason}"
            return
        except OutcomeUnknown:
            self._connections.pop(member.name).close()
            if kind != "read":
                self.history.append(Operation(key, kind, "unknown", invoked, NEVER, value, expected))
            return
        self.history.append(Operation(key, kind, result, invoked, time.monotonic(), value, expected))

    def _ask(self, member: Daemon, key: str, kind: Kind, value: str, etag: str) -> str:
        path, body = f"/1.0/profiles/{key}", {"config": {"user.value": value}, "description": "", "devices": {}}
        if kind == "create":
            status, headers, response = self._send(member, "POST", "/1.0/profiles", {"name": key, **body})
        elif kind == "update":
            status, headers, response = self._send(member, "PUT", path, body, {"If-Match": etag})
        elif kind == "delete":
            status, headers, response = self._send(member, "DELETE", path)
        else:
            return self._read(member, key, path)
        if status < 300:
            return "ok"
        if "x-lxd-node-stale" in headers or (status == 503 and "othing was changed" in response["error"]):
            raise Refused(response)
        if status == 503:
            raise OutcomeUnknown
        if response["error"].endswith("The profile already exists"):  # LXD's 400
            return "exists"
        if status not in _RESULTS:
            raise AssertionError(f"{kind} {key} through {member.name}: {status} {response['error']}")
        return _RESULTS[status]

    def _read(self, member: Daemon, key: str, path: str) -> str:
        status, headers, response = self._send(member, "GET", path)
        if "x-lxd-node-stale" in headers or status == 503:
            raise Refused
        if status == 404:
            return ABSENT
        value: str = response["metadata"]["config"]["user.value"]
        self._known[key] = (value, headers["etag"])
        return value

    def _send(
        self, member: Daemon, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> tuple[int, dict[str, str], Any]:
        connection = self._connections.get(member.name)
        if connection is None:
            connection = UnixConnection(str(member.socket), TIMEOUT)
            try:
                connection.connect()
            except OSError as error:
                connection.close()
                raise Refused(error) from error
            self._connections[member.name] = connection
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers or {})
            response = connection.getresponse()
            data = response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            raise OutcomeUnknown from error
        return response.status, {name.lower(): text for name, text in response.getheaders()}, json.loads(data)
