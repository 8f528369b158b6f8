"""Attacks on accounts: locking a person out, guessing credentials, and keeping the access of a stolen session."""

import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.api.routes import accounts as account_routes
from lxdnode.api.routes import auth_groups, auth_identities, auth_roles, own_account
from lxdnode.api.routes import logins as login_routes
from lxdnode.node.auth import accounts, logins, password_logins, password_strength, safeguards
from lxdnode.node.auth.identity import Caller, Identity, IdentityKind, Peer
from lxdnode.node.certificates import tokens
from lxdnode.node.cluster_admin import restore
from lxdnode.node.errors import Invalid
from lxdnode.node.records.auth import CREDENTIALS
from lxdnode.node.records.certificates import TOKENS, Token
from lxdnode.node.records.projects import PROJECTS, Project
from lxdnode.node.records.settings import CLUSTER, SETTINGS, Setting
from lxdnode.node.settings.keys import SECOND_FACTOR
from lxdnode.node.settings.oidc import TRUST_EMAIL
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import generate
from lxdnode.raft.fsm.state import State
from tests.harness.accounts import PASSWORD, TOTP_KEY, totp_code
from tests.harness.inprocess_api import ApiMember, HttpResponse, single_member

INVITATIONS = "/1.0/auth/invitations"
IDENTITIES = "/1.0/auth/identities/password"
ACCOUNT = "/1.0/auth/account"
CONFIRM = "/1.0/logins/current/confirm"
NEW_PASSWORD = "lantern orbit fudge 91"


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiMember]:
    """A member on which hashes are cheap, and no wait after a failed login ever ends."""
    monkeypatch.setattr(accounts, "hash_password", logins.new_secret)
    monkeypatch.setattr(accounts, "is_password", lambda password, hashed: logins.id_of(hashed) == password)
    monkeypatch.setattr(password_logins, "trio", SimpleNamespace(**vars(trio) | {"current_time": float}))
    routes = [account_routes.blueprint, auth_identities.blueprint, auth_groups.blueprint]
    routes += [module.blueprint for module in (auth_roles, login_routes, own_account)]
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
    assert (await post(site, CONFIRM, {"code": totp_code(steps_ahead=1)}, stolen)).status == 200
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


async def send(
    site: ApiMember, session: str, method: str, path: str, body: object = None, **headers: str
) -> HttpResponse:
    return await (await site.connect_tls()).request(
        method, path, body, {"authorization": f"Bearer {session}"} | headers
    )


async def is_logged_in(site: ApiMember, session: str) -> bool:
    return bool((await send(site, session, "GET", "/1.0")).metadata["auth"] == "trusted")


async def put_project(site: ApiMember, config: dict[str, str]) -> None:
    def write(tx: Tx) -> None:
        if tx.find(PROJECTS.kind, "shop") is None:
            tx.register_name(PROJECTS.kind, "shop", "1", "")
        tx.put(PROJECTS, "1", Project(name="shop", config=config))

    await site.node.store.transact(write, requestor="test", request="TEST")


@pytest.mark.parametrize(
    "password", ["123456789012", "password1234", "passwordpassword", "qwertyuiopas", "annabelannabel"]
)
async def test_common_password_is_refused(site: ApiMember, password: str) -> None:
    token = await invite(site, "annabel", role="viewer")
    response = await post(site, f"{INVITATIONS}/accept", {"token": token, "password": password})
    assert response.status == 400
    assert await accept(site, token, password=NEW_PASSWORD * 40)


@pytest.mark.parametrize("has_accepted", [False, True])
async def test_many_new_passwords_of_one_account_do_not_delay_another(
    site: ApiMember, monkeypatch: pytest.MonkeyPatch, has_accepted: bool
) -> None:
    service = password_logins.PasswordLogins(site.node.store)
    attempt = password_logins.Attempt(NEW_PASSWORD, "", "", "", "", "")
    token = await invite(site, "eve", role="viewer")
    other_token = await invite(site, "ann", role="viewer")
    flood: Callable[[], Awaitable[object]] = partial(service.accept, token, attempt)
    if has_accepted:
        await accept(site, token)
        caller = Caller(peer=Peer(kind="tls"), identity=Identity(IdentityKind.PASSWORD, logins.id_of(token)))
        flood = partial(service.change_password, caller, "", "", NEW_PASSWORD)
    rated = []
    may_finish = threading.Event()

    def score(_password: str, name: str) -> int:
        may_finish.wait(10)
        rated.append(name)
        return 0

    async def expect_refusal(request: Callable[[], Awaitable[object]]) -> None:
        with pytest.raises(Invalid, match="too common"):
            await request()

    monkeypatch.setattr(password_strength, "_score", score)
    async with trio.open_nursery() as nursery:
        for request in [flood] * 4 + [partial(service.accept, other_token, attempt)]:
            nursery.start_soon(expect_refusal, request)
            await trio.testing.wait_all_tasks_blocked()
        may_finish.set()
    assert rated == ["eve", "ann", "eve", "eve", "eve"]


@pytest.mark.parametrize(
    ("config", "is_root"),
    [
        ({}, True),
        ({"restricted": "true", "restricted.containers.privilege": "allow"}, True),
        ({"restricted": "true", "restricted.containers.lowlevel": "allow"}, True),
        ({"restricted": "true", "restricted.devices.proxy": "allow"}, True),
        ({"restricted": "true", "restricted.devices.disk": "allow"}, True),
        ({"restricted": "true", "restricted.devices.disk": "allow", "restricted.devices.disk.paths": "/srv"}, False),
        ({"restricted": "true", "restricted.snapshots": "allow"}, False),
    ],
)
async def test_operator_who_can_become_root_is_warned_of_and_needs_a_second_factor(
    site: ApiMember, monkeypatch: pytest.MonkeyPatch, config: dict[str, str], is_root: bool
) -> None:
    monkeypatch.setattr(site.node.store, "_admit", tokens.revoke_of_suspended_accounts)
    await put_project(site, {"restricted": "true"})
    session = await accept(site, await invite(site, "ann", role="operator", project="shop"))
    await put_project(site, config)
    assert await is_logged_in(site, session) != is_root
    invitation = await site.request("POST", INVITATIONS, {"name": "bob", "role": "operator", "project": "shop"})
    assert bool(invitation.metadata["warnings"]) == is_root
    token = invitation.metadata["path"].partition("=")[2]
    assert (await post(site, f"{INVITATIONS}/show", {"token": token})).metadata["needs_second_factor"] == is_root
    await put_project(site, {"restricted": "true"})
    assert await is_logged_in(site, session) != is_root, "an ended session does not come back"


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", INVITATIONS, {"name": "eve", "role": "viewer"}),
        ("POST", INVITATIONS, {"name": "bob", "reset": True}),
        ("POST", "/1.0/auth/identities/tls", {"name": "eve", "certificate": generate().certificate}),
        ("POST", "/1.0/auth/grants", {"identity": "password/bob", "role": "admin"}),
        ("POST", "/1.0/auth/grants", {"provider_group": "everyone", "role": "admin"}),
        (
            "PATCH",
            "/1.0/auth/groups/server-viewer",
            {"permissions": [{"entity_type": "server", "url": "/1.0", "entitlement": "admin"}]},
        ),
        ("PATCH", "/1.0", {"config": {"core.trust_password": "open sesame"}}),
        ("PATCH", "/1.0", {"config": {SECOND_FACTOR: "none"}}),
        ("PATCH", "/1.0", {"config": {TRUST_EMAIL: "true"}}),
        ("PATCH", "/1.0", {"config": {"core.metrics_authentication": "false"}}),
    ],
)
async def test_lasting_access_needs_a_fresh_code(site: ApiMember, method: str, path: str, body: object) -> None:
    session = await accept_with_code(site, await invite(site, "ann", role="admin"))
    await invite(site, "bob", role="viewer")
    assert safeguards.CODE_NEEDED.encode() in (await send(site, session, method, path, body)).body
    assert (await post(site, CONFIRM, {"code": "12345"}, session)).status == 403
    assert (await send(site, session, method, path, body)).status == 403
    assert (await post(site, CONFIRM, {"code": totp_code(steps_ahead=1)}, session)).status == 200
    assert (await send(site, session, method, path, body)).status in (200, 201)


async def test_stale_session_can_take_access_away_but_gets_no_token(site: ApiMember) -> None:
    session = await accept_with_code(site, await invite(site, "ann", role="admin"))
    await invite(site, "bob", role="viewer")
    assert (await send(site, session, "PATCH", f"{IDENTITIES}/bob", {"blocked": True})).status == 200
    assert (await send(site, session, "PATCH", f"{IDENTITIES}/bob", {"blocked": False})).status == 403
    assert (await send(site, session, "PATCH", "/1.0", {"config": {"user.note": "x"}})).status == 200

    token = Token(
        name="ci",
        secret="hush",
        addresses=[],
        fingerprint="",
        created_at=0,
        expires_at=0,
        issuer="unix:0",
        issuer_login=0,
    )
    await site.node.store.transact(lambda tx: tx.put(TOKENS, "t", token), requestor="test", request="TEST")
    assert (await send(site, session, "GET", "/1.0/operations/t")).metadata["metadata"]["secret"] == ""
    assert (await site.request("GET", "/1.0/operations/t")).metadata["metadata"]["secret"] == "hush"


async def test_guesses_in_a_session_are_limited_but_do_not_lock_the_owner_out(site: ApiMember) -> None:
    stolen = await accept_with_code(site, await invite(site, "ann", role="admin"))
    assert [(await post(site, CONFIRM, {"code": "12345"}, stolen)).status for _ in range(6)] == [403] * 5 + [429]
    assert await log_in(site, "ann", code=totp_code(steps_ahead=1)) == 200
    [(_id, credentials)] = site.node.store.view().all(CREDENTIALS)
    assert credentials.wrong_codes == accounts.SUSPICIOUS_WRONG_CODES, "the owner's login does not hide the guesses"


async def test_credentials_change_only_with_the_current_ones(site: ApiMember) -> None:
    async def change(what: str, **body: str) -> HttpResponse:
        return await post(site, f"{ACCOUNT}/{what}", {"password": PASSWORD} | body, session)

    session = await accept(site, await invite(site, "ann", role="viewer"))
    other = (await post(site, "/1.0/logins/password", {"name": "ann", "password": PASSWORD})).metadata["secret"]
    assert (await change("recovery-codes")).status == 400
    assert (await change("second-factor", password="guess", totp_key=TOTP_KEY, new_code=totp_code())).status == 403
    assert (await change("second-factor", totp_key=TOTP_KEY, new_code="12345")).status == 400
    assert (await change("second-factor", totp_key=TOTP_KEY, new_code=totp_code())).status == 200
    assert not await is_logged_in(site, other)

    assert (await change("second-factor")).status == 403
    codes = (await change("recovery-codes", code=totp_code(steps_ahead=1))).metadata["codes"]
    assert codes[0].replace("-", "") not in str(list(site.node.store.view().all(CREDENTIALS)))
    assert (await change("password", code=codes[0], new_password="password1234")).status == 400
    assert (await change("password", code=codes[0], new_password=NEW_PASSWORD)).status == 200
    assert await log_in(site, "ann", code=codes[1]) == 403
    assert await log_in(site, "ann", password=NEW_PASSWORD, code=codes[0]) == 403
    assert await log_in(site, "ann", password=NEW_PASSWORD, code=codes[1].replace("-", " ")) == 200
    assert (await change("second-factor", password=NEW_PASSWORD, code=codes[2])).status == 200
    assert await log_in(site, "ann", password=NEW_PASSWORD) == 200


async def test_required_second_factor_cannot_be_removed(site: ApiMember) -> None:
    session = await accept_with_code(site, await invite(site, "ann", role="admin"))
    proof = {"password": PASSWORD, "code": totp_code(steps_ahead=1)}
    assert (await post(site, f"{ACCOUNT}/second-factor", proof, session)).status == 400


@pytest.mark.parametrize("has_colleague", [False, True])
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PATCH", f"{IDENTITIES}/ann", {"blocked": True}),
        ("DELETE", f"{IDENTITIES}/ann", None),
        ("POST", "/1.0/auth/grants/revoke", {"identity": "password/ann", "role": "admin"}),
    ],
)
async def test_last_administrator_is_warned(
    site: ApiMember, method: str, path: str, body: object, has_colleague: bool
) -> None:
    session = await accept_with_code(site, await invite(site, "ann", role="admin"))
    token = await invite(site, "bob", role="admin")
    headers = {}
    if has_colleague:
        await accept_with_code(site, token)
    else:
        assert safeguards.LAST_ADMINISTRATOR.encode() in (await send(site, session, method, path, body)).body
        headers = {safeguards.STEP_DOWN_HEADER: "true"}
    assert (await send(site, session, method, path, body, **headers)).status == 200
