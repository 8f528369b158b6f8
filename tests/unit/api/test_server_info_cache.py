"""The cached response to GET /1.0, whose key is maintained by hand."""

from pathlib import Path

import pytest

from lxdnode.api.routes import server
from lxdnode.node.tls import keypair
from tests.harness.inprocess_api import single_member


async def test_cached_response_equals_a_fresh_one_after_each_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with single_member(tmp_path) as member:
        seen = []

        async def check(agent: str = "lxc") -> None:
            cached = await member.request("GET", "/1.0", headers={"user-agent": agent})
            monkeypatch.setattr(server, "_info_cache", server._InfoCache())
            fresh = await member.request("GET", "/1.0", headers={"user-agent": agent})
            assert cached.metadata == fresh.metadata and fresh.metadata not in seen
            seen.append(fresh.metadata)

        await check()
        await member.request("PATCH", "/1.0", {"config": {"core.trust_password": "secret"}})
        await check()
        member.node.server_keypair = keypair.generate()
        await check()
        monkeypatch.setattr("socket.gethostname", lambda: "renamed")
        await check()
        await check("incus")
