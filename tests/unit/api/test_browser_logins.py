"""The expiry of browser logins, and their exemption from the limits for untrusted clients."""

import time
from pathlib import Path

import msgspec
import pytest

from lxdnode.api.routes import logins
from lxdnode.node.errors import Unavailable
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


async def _set_idle_time(site: ApiMember, seconds: float) -> None:
    def write(tx: Tx) -> None:
        for id, login in list(tx.all(LOGINS)):
            tx.put(LOGINS, id, msgspec.structs.replace(login, idle_at=time.time() + seconds))

    await site.node.store.transact(write, requestor="test", request="TEST")


def _idle_time(site: ApiMember) -> float:
    [login] = site.node.trust.browser_logins.all(site.node.store.view()).values()
    return login.idle_at - time.time()


async def test_only_reported_activity_keeps_a_login(tmp_path: Path) -> None:
    async with single_member(tmp_path, [logins.blueprint]) as site:
        browser, headers = await _log_in(site)
        assert 3000 < _idle_time(site) <= 3600
        await _set_idle_time(site, 1000)
        await browser.request("GET", "/1.0/profiles", headers=headers)
        assert _idle_time(site) <= 1000
        await _set_idle_time(site, 0.3)
        assert await browser.stream.receive_some() == b""
        browser = await site.connect_tls()
        assert (await browser.request("POST", "/1.0/logins/current/activity", headers=headers)).status == 403
        assert (await site.request("GET", "/1.0/logins")).metadata == []


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_activity_is_rarely_written_and_needs_no_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_quorum: bool
) -> None:
    async def refuse(*_arguments: object, **_options: object) -> None:
        raise Unavailable("No quorum")

    async with single_member(tmp_path, [logins.blueprint]) as site:
        browser, headers = await _log_in(site)
        await _set_idle_time(site, 1000)
        if not has_quorum:
            monkeypatch.setattr(site.node.store, "transact", refuse)
        recorded = set()
        for _ in range(3):
            assert (await browser.request("POST", "/1.0/logins/current/activity", headers=headers)).status == 200
            recorded |= {login.idle_at for _id, login in site.node.store.view().all(LOGINS)}
        assert _idle_time(site) > 3000
        [idle_at] = recorded
        assert (idle_at > time.time() + 3000) == has_quorum
