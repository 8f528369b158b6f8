"""The expiry of browser logins, and their exemption from the limits for untrusted clients."""

import time
from pathlib import Path

import msgspec
import pytest

from lxdnode.api.routes import logins
from lxdnode.node.records.auth import LOGINS
from lxdnode.node.store.tables import Tx
from tests.harness.inprocess_api import ApiMember, Client, single_member
from tests.harness.raft.cluster import within


async def _new_token(site: ApiMember) -> str:
    return str((await site.request("POST", "/1.0/logins")).metadata["token"])


async def _log_in(site: ApiMember) -> tuple[Client, dict[str, str]]:
    """Return a connection on which a login has been used, and the headers for further requests."""
    browser = await site.connect_tls()
    session = (await browser.request("POST", "/1.0/logins/redeem", {"token": await _new_token(site)})).metadata
    headers = {"authorization": f"Bearer {session['secret']}"}
    assert (await browser.request("GET", "/1.0/profiles", headers=headers)).status == 200
    return browser, headers


async def test_expiry_ends_links_sessions_and_their_connections(tmp_path: Path) -> None:
    def shorten(tx: Tx) -> None:
        for id, login in list(tx.all(LOGINS)):
            tx.put(LOGINS, id, msgspec.structs.replace(login, expires_at=time.time() + 0.3))

    async with single_member(tmp_path, [logins.blueprint]) as site:
        unused, (browser, headers) = await _new_token(site), await _log_in(site)
        await site.node.store.transact(shorten, requestor="test", request="TEST")
        assert await browser.stream.receive_some() == b""
        await within(30, lambda: not site.node.trust.browser_logins.all(site.node.store.view()))
        browser = await site.connect_tls()
        assert (await browser.request("GET", "/1.0/profiles", headers=headers)).status == 403
        assert (await browser.request("POST", "/1.0/logins/redeem", {"token": unused})).status == 403
        await _new_token(site)
        assert len(list(site.node.store.view().all(LOGINS))) == 1


async def test_connection_with_login_is_not_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.api.auth.MAX_UNTRUSTED_CONNECTIONS", 2)
    async with single_member(tmp_path, [logins.blueprint]) as site:
        browser, headers = await _log_in(site)
        for _ in range(4):
            await (await site.connect_tls()).request("GET", "/1.0")
        assert (await browser.request("GET", "/1.0/profiles", headers=headers)).status == 200
