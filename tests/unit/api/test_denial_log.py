"""The log of denied requests."""

import math
from base64 import b64encode
from pathlib import Path

import pytest
from structlog.testing import CapturingLogger

from lxdnode.api import audit
from lxdnode.node.tls.keypair import generate
from tests.harness.inprocess_api import single_member


async def test_untrusted_clients_cannot_crowd_out_other_denials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = CapturingLogger()
    monkeypatch.setattr(audit, "logger", log)
    monkeypatch.setattr(audit, "ANONYMOUS_DENIALS", 2)
    monkeypatch.setattr(audit, "_PERIOD", math.inf)
    pair = generate()
    entry = {"type": "client", "name": "eve", "restricted": True, "certificate": b64encode(pair.der).decode()}
    async with single_member(tmp_path) as site:
        for _ in range(5):
            await (await site.connect_tls(pair)).request("GET", "/1.0/profiles?secret=hunter2&project=%1b")
        await site.request("POST", "/1.0/certificates", entry)
        client = await site.connect_tls(pair)
        await client.request("GET", "/1.0")
        await client.request("DELETE", "/1.0/profiles/default")
        await client.upgrade("/1.0/events")
    first, _second, omission, *named = log.calls
    assert (first.kwargs["certificate"], first.kwargs["project"]) == (pair.fingerprint, r"\x1b")
    assert "too many" in omission.args[0] and "hunter2" not in str(log.calls)
    assert [(call.kwargs["name"], call.kwargs["request"]) for call in named] == [
        ("eve", "DELETE /1.0/profiles/default"),
        ("eve", "GET /1.0/events"),
    ]
