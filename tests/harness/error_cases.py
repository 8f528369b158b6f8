"""Table-driven API error cases: a request with its expected status code and message."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pytest

from tests.harness.daemons import Daemon

OPERATION = 202
"""The code of a case whose message is the `err` of a failed operation."""
CONTAINERS = "/1.0/containers"


@dataclass(frozen=True)
class ErrorCase:
    """A request and its expected error. `code` is an HTTP status or `OPERATION`.

    In `message`, `...` matches any text. `@NAME` in the path, body and message is substituted by `check`.
    The message does not include the remedy.
    """

    method: str
    path: str
    body: Any
    code: int
    message: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def check(self, server: Daemon, names: Mapping[str, str]) -> None:
        """Send the request and assert the exact status code and message."""
        path, arguments, body = self.path, self.message, self.body
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body)
        for name, value in names.items():
            path, arguments = path.replace(f"@{name}", value), arguments.replace(f"@{name}", value)
            body = body.replace(f"@{name}", value) if isinstance(body, str) else body
        data = body.encode() if isinstance(body, str) else body
        status, headers, response = server.request(self.method, path, data, dict(self.headers))
        envelope = json.loads(response)
        if status == OPERATION:
            done = server.get(f"{headers['location']}/wait")
            assert done["status_code"] == 400, done
            output = done["err"]
        else:
            assert (envelope["type"], envelope["error_code"]) == ("error", status), envelope
            output = envelope["error"]
        if named := re.search(r'Check the key (".+")', (done if status == OPERATION else envelope).get("remedy", "")):
            assert named[1] in str(body), f"The request has no key {named[1]}"
        matches = re.fullmatch(".*".join(map(re.escape, arguments.split("..."))), output, re.DOTALL)
        assert matches and status == self.code, f"{status} {output}"


def error_cases(*table: ErrorCase) -> pytest.MarkDecorator:
    """Parametrize a test with the cases, using each request and message as the test ID."""
    return pytest.mark.parametrize("row", table, ids=lambda row: f"{row.method} {row.path} {row.message}"[:110])
