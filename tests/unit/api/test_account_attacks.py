"""Attacks on accounts: locking a person out, and keeping access through an invitation."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.api.routes import accounts as account_routes
from lxdnode.api.routes import auth_groups, auth_identities
from lxdnode.node.auth import accounts, logins, password_logins
from lxdnode.node.certificates import tokens
from lxdnode.node.cluster_admin import restore
from lxdnode.node.records.settings import CLUSTER, SETTINGS, Setting
from lxdnode.node.settings.keys import SECOND_FACTOR
from lxdnode.node.settings.oidc import TRUST_EMAIL
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State
from tests.harness.accounts import PASSWORD, TOTP_KEY, totp_code
from tests.harness.inprocess_api import ApiMember, HttpResponse, single_member

INVITATIONS = "/1.0/auth/invitations"
IDENTITIES = "/1.0/auth/identities/password"


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiMember]:
    """A member on which hashes are cheap, and no wait after a failed login ever ends."""
    monkeypatch.setattr(accounts, "hash_password", logins.new_secret)
    monkeypatch.setattr(accounts, "is_password", lambda password, hashed: logins.id_of(hashed) == password)
    monkeypatch.setattr(password_logins, "trio", SimpleNamespace(**vars(trio) | {"current_time": float}))
    routes = [account_routes.blueprint, auth_identities.blueprint, auth_groups.blueprint]
    async with single_member(tmp_path, routes) as member:
        yield member


async def post(site: ApiMember, path: str, body: dict[str, Any], session: str = "") -> HttpResponse:
    headers = {"authorization": f"Bearer {session}"} if session else {}
    return await (await site.connect_tls()).request("POST", path, body, headers)


async def invite(site: ApiMember, name: str, session: str = "", **more: object) -> str:
    body = {"name": name, **more}
    response = await (post(site, INVITATIONS, body, session) if session else site.request("POST", INVITATIONS, body))
    return str(response.metadata["path"].partition("=")[2])


async def accept(site: ApiMember, token: str, **body: str) -> str:
    response = await post(site, f"{INVITATIONS}/accept", {"token": token, "password": PASSWORD} | body)
    return str(response.metadata["secret"])


async def accept_with_code(site: ApiMember, token: str) -> str:
    return await accept(site, token, totp_key=TOTP_KEY, code=totp_code())


async def is_valid(site: ApiMember, token: str) -> bool:
    return (await post(site, f"{INVITATIONS}/show", {"token": token})).status == 200


async def log_in(site: ApiMember, name: str, **body: str) -> int:
    return (await post(site, "/1.0/logins/password", {"name": name, "password": PASSWORD} | body)).status


async def test_stranger_at_the_same_address_does_not_lock_a_known_browser_out(site: ApiMember) -> None:
    await accept(site, await invite(site, "ann", role="viewer"), browser="own")
    guesses = [await log_in(site, "ann", password="guess", browser=browser) for browser in ("", "a", "b", "c", "")]
    assert guesses == [403, 403, 403, 429, 429]
    assert await log_in(site, "ann", browser="own") == 200
    assert await log_in(site, "ann", password="guess") == 429
    assert [await log_in(site, "ann", password="guess", browser="own") for _ in range(4)] == [403, 403, 403, 429]


async def test_reset_ends_the_waits(site: ApiMember) -> None:
    await accept_with_code(site, await invite(site, "ann", role="admin"))
    assert [await log_in(site, "ann", code="x") for _ in range(4)] == [403, 403, 403, 429]
    await accept_with_code(site, await invite(site, "ann", reset=True))
    assert await log_in(site, "ann", code=totp_code(steps_ahead=1)) == 200


@pytest.mark.parametrize("remedy", ["reset", "block", "revoke all"])
async def test_invitation_from_a_stolen_session_stays_invalid(site: ApiMember, remedy: str) -> None:
    stolen = await accept_with_code(site, await invite(site, "ann", role="admin"))
    backdoor = await invite(site, "eve", stolen, role="admin")
    other = await invite(site, "bob", role="viewer")
    assert await is_valid(site, backdoor)
    if remedy == "reset":
        await accept_with_code(site, await invite(site, "ann", reset=True))
    elif remedy == "block":
        for blocked in (True, False):
            assert (await site.request("PATCH", f"{IDENTITIES}/ann", {"blocked": blocked})).status == 200
    else:  # As a forced removal, a recovery and a restore do.
        await site.node.store.transact(logins.revoke_all, requestor="test", request="TEST")
    assert not await is_valid(site, backdoor)
    assert await is_valid(site, other) == (remedy != "revoke all")
    assert (await site.request("GET", f"{IDENTITIES}/eve")).metadata["type"] == "Account (pending)"


async def test_creator_of_mappings_needs_a_second_factor(site: ApiMember) -> None:
    token = await invite(site, "ann", role="viewer")
    permission = {"entity_type": "server", "url": "/1.0", "entitlement": "can_create_identity_provider_groups"}
    await site.request("POST", "/1.0/auth/groups", {"name": "mappers", "permissions": [permission]})
    assert (await site.request("PATCH", f"{IDENTITIES}/ann", {"groups": ["mappers"]})).status == 200
    assert (await post(site, f"{INVITATIONS}/show", {"token": token})).metadata["needs_second_factor"]


@pytest.mark.parametrize("is_demoted", [True, False])
async def test_session_that_a_promotion_has_ended_stays_ended(
    site: ApiMember, monkeypatch: pytest.MonkeyPatch, is_demoted: bool
) -> None:
    monkeypatch.setattr(site.node.store, "_admit", tokens.revoke_of_suspended_accounts)
    sessions = [await accept(site, await invite(site, name, role="viewer")) for name in ("ann", "bob")]
    await invite(site, "boss", role="admin")
    assert (await site.request("PATCH", f"{IDENTITIES}/ann", {"groups": ["server-admin"]})).status == 200
    if is_demoted:
        assert (await site.request("PUT", f"{IDENTITIES}/ann", {"groups": ["server-viewer"]})).status == 200
    else:
        assert (await site.request("PATCH", "/1.0", {"config": {SECOND_FACTOR: "none"}})).status == 200
    client = await site.connect_tls()
    shown = [await client.request("GET", "/1.0", None, {"authorization": f"Bearer {one}"}) for one in sessions]
    assert [one.metadata["auth"] for one in shown] == ["untrusted", "trusted"]
    assert await log_in(site, "ann") == 200


def test_restore_does_not_weaken_the_login() -> None:
    restored = Tx(State())
    for key, value in ((SECOND_FACTOR, "none"), (TRUST_EMAIL, "true")):
        restored.put(SETTINGS, key, Setting(value=value), CLUSTER)
    present = Tx(State())
    present.put(SETTINGS, SECOND_FACTOR, Setting(value="all"), CLUSTER)
    restore._keep_common_trust(restored, present)
    assert [value_of(restored, 0, key) for key in (SECOND_FACTOR, TRUST_EMAIL)] == ["all", "false"]
