"""The client of the identity provider: its settings, what it accepts as metadata, and how often it fetches keys."""

import json
import time
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import trio.testing
from joserfc import jwt
from joserfc.jwk import ECKey

from lxdnode.node.auth import directory
from lxdnode.node.auth.identities import display_name, record_login
from lxdnode.node.auth.oidc_jwt import is_access_token
from lxdnode.node.auth.oidc_provider import KEYS_MAX_AGE, Provider
from lxdnode.node.cli.auth_arguments import find_identity
from lxdnode.node.cli.client import ApiError
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unauthorized, Unavailable
from lxdnode.node.http import client as http_client
from lxdnode.node.http.connection import HttpResponse
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.records.auth import IDENTITIES, OIDC, IdentityRecord
from lxdnode.node.records.settings import CLUSTER, SETTINGS, Setting
from lxdnode.node.settings import db as settings_db
from lxdnode.node.settings.oidc import TRUST_EMAIL, OidcSettings
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State

ISSUER = "https://sso.example"


class Site:
    """A provider that answers every request with one document, or is down if that is empty."""

    def __init__(self) -> None:
        self.key = ECKey.generate_key(auto_kid=True)
        self.document: dict[str, Any] = dict.fromkeys(
            ("issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"), ISSUER
        )
        self.document["keys"] = [{"kty": "RSA"}, {"kty": "new"}, self.key.as_dict(private=False)]
        self.bodies: list[bytes] = []
        self.client = Provider(OidcSettings(ISSUER, "web", "secret", "web", "", ("openid",), ""), Proxies)

    async def fetch(self, *_: object, body: bytes, **_options: object) -> HttpResponse:
        self.bodies.append(body)
        if not self.document:
            raise NodeError("connection refused")
        return HttpResponse(200, {}, json.dumps(self.document).encode())

    async def verify(self, key: ECKey) -> None:
        claims = {"iss": ISSUER, "aud": "web", "sub": "ann", "iat": time.time(), "exp": time.time() + 3600}
        await self.client.verify(jwt.encode({"alg": "ES256", "kid": key.kid}, claims, key), ["web"])


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock) -> Site:
    created = Site()
    monkeypatch.setattr(http_client, "fetch", created.fetch)
    return created


async def test_forged_tokens_do_not_flood_the_provider(site: Site) -> None:
    for _ in range(20):
        with pytest.raises(Unauthorized):
            await site.verify(ECKey.generate_key(auto_kid=True))
    assert len(site.bodies) == 2


async def test_key_outlasts_an_outage_but_not_its_withdrawal(site: Site, mock_clock: trio.testing.MockClock) -> None:
    await site.verify(site.key)
    withdrawn = site.document | {"keys": [ECKey.generate_key(auto_kid=True).as_dict(private=False)]}
    site.document = {}
    mock_clock.jump(KEYS_MAX_AGE)
    await site.verify(site.key)
    site.document = withdrawn
    mock_clock.jump(KEYS_MAX_AGE)
    with pytest.raises(Unauthorized):
        await site.verify(site.key)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"issuer": ISSUER + "/"}, "calls itself"),
        ({"jwks_uri": "http://sso.example"}, "does not use https"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "does not use https"),
        ({"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}, "no RSA or EC signing key"),
        ({"token_endpoint": None}, "unexpected response"),
    ],
)
async def test_unsafe_metadata_is_refused(site: Site, change: dict[str, object], error: str) -> None:
    site.document |= change
    with pytest.raises(Unavailable, match=error):
        await site.verify(site.key)


async def test_secret_is_posted_if_the_provider_takes_it_only_so(site: Site) -> None:
    site.document |= {"token_endpoint_auth_methods_supported": ["client_secret_post"], "access_token": "a"}
    await site.client.request_tokens(code="c")
    assert site.bodies[-1] == b"code=c&client_id=web&client_secret=secret"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("oidc.issuer", "http://sso.example"),
        ("oidc.issuer", f"{ISSUER}/.well-known/openid-configuration"),
        ("oidc.client.id", "web\r\nSet-Cookie:a"),
        ("oidc.scopes", "email"),
        ("oidc.scopes", "openid,email"),
    ],
)
def test_bad_setting_is_refused(key: str, value: str) -> None:
    with pytest.raises(Invalid, match="value must"):
        settings_db.check({key: value}, "")


@pytest.mark.parametrize(
    ("userinfo", "expected"),
    [
        ({"email": "boss@example.org", "email_verified": True}, "boss@example.org"),
        ({"email": "boss@example.org", "email_verified": False}, ""),
        ({"email": "eve@example.org", "email_verified": True}, "eve@example.org"),
        ({"email": "boss@example.org"}, ""),
        ({}, ""),
    ],
)
async def test_userinfo_decides_on_an_unconfirmed_address(site: Site, userinfo: dict[str, Any], expected: str) -> None:
    site.document |= {"userinfo_endpoint": ISSUER, "sub": "eve", **userinfo}
    assert (await site.client.user({"sub": "eve", "iat": 0, "email": "boss@example.org"}, "token")).email == expected


@pytest.mark.parametrize(("verified", "expected"), [(None, "boss@example.org"), (False, "")])
async def test_administrator_can_trust_addresses_that_are_not_denied(
    site: Site, verified: bool | None, expected: str
) -> None:
    site.client = Provider(msgspec.structs.replace(site.client.settings, trusts_email=True), Proxies)
    claims = {"sub": "eve", "iat": 0, "email": "boss@example.org", "email_verified": verified}
    assert (await site.client.user(claims, "token")).email == expected


@pytest.mark.parametrize(
    ("trusts_email", "later", "expected"),
    [
        (False, {}, "boss@example.org"),
        (True, {}, "boss@example.org"),
        (False, {"email": "boss@example.org"}, "boss@example.org"),
        (False, {"email": "boss@example.org", "email_verified": False}, ""),
        (False, {"email": "eve@example.org", "email_verified": False}, ""),
        (True, {"email": "boss@example.org", "email_verified": False}, ""),
    ],
)
async def test_address_names_its_user_until_the_provider_denies_it(
    site: Site, trusts_email: bool, later: dict[str, Any], expected: str
) -> None:
    site.client = Provider(msgspec.structs.replace(site.client.settings, trusts_email=trusts_email), Proxies)
    tx = Tx(State())
    tx.put(SETTINGS, TRUST_EMAIL, Setting(value=str(trusts_email).lower()), CLUSTER)
    for claims in ({"email": "boss@example.org", "email_verified": None if trusts_email else True}, later):
        record_login(tx, await site.client.user({"sub": "eve", "iat": 0, **claims}, "token"))
    assert [entry.trusted_name for entry in directory.list_all(tx)] == [expected]


def test_chosen_name_does_not_capture_a_grant() -> None:
    listed = {"authentication_method": "oidc", "id": "1" * 32, "name": "alice", "email": ""}
    with pytest.raises(ApiError, match="not found"):
        find_identity(Mock(request=Mock(return_value=[listed])), "alice")
    tx = Tx(State())
    tx.put(IDENTITIES, "1", IdentityRecord(name="alice", email="alice@example.org"), OIDC)
    for name in ("alice", "alice@example.org"):
        with pytest.raises(NotFound):
            directory.find(tx, OIDC, name)


@pytest.mark.parametrize(
    ("typ", "claims", "expected"),
    [
        ("at+jwt", {}, True),
        ("JWT", {"scope": "openid", "nonce": "n"}, True),
        ("JWT", {"typ": "Bearer", "nonce": "n"}, True),
        ("JWT", {"token_use": "access"}, True),
        ("JWT", {"client_id": "web"}, True),
        ("JWT", {}, False),
        ("JWT", {"nonce": "n", "client_id": "web"}, False),
        ("JWT", {"at_hash": "h", "scope": "openid"}, False),
        ("JWT", {"typ": "ID", "scope": "openid"}, False),
        ("JWT", {"token_use": "id"}, False),
        ("JWT", {"events": {}, "scope": "openid"}, False),
        ("logout+jwt", {"scope": "openid"}, False),
    ],
)
def test_only_access_tokens_give_access(typ: str, claims: dict[str, Any], expected: bool) -> None:
    assert is_access_token({"typ": typ}, claims) == expected


@pytest.mark.parametrize("subject", ["boss@example.org", "eve\rboss"])
async def test_chosen_subject_does_not_name_another_person(site: Site, subject: str) -> None:
    user = await site.client.user({"sub": subject, "iat": 0, "email": subject, "email_verified": False}, "token")
    assert display_name(user) == user.id
    listed = {"authentication_method": "oidc", "id": user.id, "name": user.id, "email": "", "subject": subject}
    with pytest.raises(ApiError, match="not found"):
        find_identity(Mock(request=Mock(return_value=[listed])), subject)
