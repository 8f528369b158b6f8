"""Identities, groups and their grants. `integration/identity/test_role_matrix.py` tries each role on every route."""

import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from lxdnode.api.auth import PROJECTS_HEADER, REQUESTOR_HEADER
from lxdnode.api.routes import auth_groups, auth_identities, projects
from lxdnode.node.auth import trust
from lxdnode.node.auth.entitlements import ENTITLEMENTS, operator_of
from lxdnode.node.auth.grants import ADMIN, NO_ACCESS, Entitlement, Grants
from lxdnode.node.auth.identities import User, record_login
from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.records.settings import CLUSTER, SETTINGS, Setting
from lxdnode.node.settings.oidc import ISSUER
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.keypair import KeyPair, generate
from lxdnode.raft.fsm.state import State
from tests.harness.inprocess_api import ApiMember, HttpResponse, cluster, single_member

ROUTES = [auth_groups.blueprint, auth_identities.blueprint, projects.blueprint]
GROUPS = "/1.0/auth/groups"
MAPPINGS = "/1.0/auth/identity-provider-groups"
IDENTITIES = "/1.0/auth/identities"
VIEWER = {"entity_type": "project", "url": "/1.0/projects/default", "entitlement": "viewer"}
OPERATOR = VIEWER | {"entitlement": "operator"}
MANAGER = {"entity_type": "server", "url": "/1.0", "entitlement": "permission_manager"}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ApiMember]:
    """A member with the group `team`, which views the default project."""
    async with single_member(tmp_path, ROUTES) as member:
        await add_team(member)
        yield member


async def call(site: ApiMember, method: str, path: str, body: object = None) -> Any:
    return (await site.request(method, path, body)).metadata


async def send(site: ApiMember, pair: KeyPair, method: str, path: str, body: object = None) -> HttpResponse:
    return await (await site.connect_tls(pair)).request(method, path, body)


async def add_team(site: ApiMember) -> None:
    await call(site, "POST", GROUPS, {"name": "team", "description": "Ours", "permissions": [VIEWER]})


async def join_team(site: ApiMember) -> KeyPair:
    pair = generate()
    await call(site, "POST", f"{IDENTITIES}/tls", {"name": "ci", "certificate": pair.certificate, "groups": ["team"]})
    return pair


async def log_in(site: ApiMember, subject: str, *groups: str) -> str:
    user = User(
        issuer="https://sso.test",
        subject=subject,
        email="alice@sso.test",
        is_email_verified=True,
        provider_groups=list(groups),
    )

    def record(tx: Tx) -> str:
        tx.put(SETTINGS, ISSUER, Setting(value=user.issuer), CLUSTER)
        return record_login(tx, user)

    return await site.node.store.transact(record, requestor="test", request="TEST")


async def explain(site: ApiMember, identity: str, entitlement: str) -> tuple[bool, str]:
    query = urlencode({"identity": identity, "url": VIEWER["url"], "entitlement": entitlement})
    answer = await call(site, "GET", f"/1.0/auth/explain?{query}")
    return answer["allowed"], " ".join(answer["reasons"])


async def test_patch_adds_permissions_and_put_replaces_them(site: ApiMember) -> None:
    pair = await join_team(site)
    etag = {"If-Match": (await site.request("GET", f"{GROUPS}/team")).headers["etag"]}
    await call(site, "PATCH", f"{GROUPS}/team", {"permissions": [OPERATOR, VIEWER]})
    assert (await site.request("PUT", f"{GROUPS}/team", {}, etag)).status == 412
    [group] = await call(site, "GET", f"{GROUPS}?recursion=1")
    assert (group["description"], group["permissions"]) == ("Ours", [OPERATOR, VIEWER])
    assert group["identities"] == {"tls": [pair.fingerprint]}
    assert (await send(site, pair, "POST", "/1.0/profiles", {"name": "p"})).status < 300
    await call(site, "PUT", f"{GROUPS}/team", {"permissions": [VIEWER]})
    assert (await send(site, pair, "DELETE", "/1.0/profiles/p")).status == 403
    offered = await call(site, "GET", "/1.0/auth/permissions?recursion=1&project=default")
    assert [one for one in offered if one["groups"]] == [VIEWER | {"groups": ["team"]}]


async def test_members_follow_a_renamed_group_but_not_its_namesake(site: ApiMember) -> None:
    pair = await join_team(site)
    await call(site, "POST", f"{GROUPS}/team", {"name": "crew"})
    current = (await send(site, pair, "GET", f"{IDENTITIES}/current")).metadata
    assert (current["effective_groups"], current["effective_permissions"]) == (["crew"], [VIEWER])
    assert current["access"]["instances"] == {"default": {"*": ["can_view"]}}
    await call(site, "DELETE", f"{GROUPS}/crew")
    await call(site, "POST", GROUPS, {"name": "crew", "permissions": [VIEWER]})
    assert (await send(site, pair, "GET", "/1.0/projects")).metadata == []


async def test_bad_input_is_refused(site: ApiMember) -> None:
    pair = await join_team(site)
    changes = [
        ({"entitlement": "admin"}, 400),
        ({"entity_type": "profile"}, 400),
        ({"url": "/1.0"}, 400),
        ({"url": "default"}, 400),
        (MANAGER | {"entitlement": "can_edit"}, 400),
        ({"url": "/1.0/projects/missing"}, 404),
        ({"entity_type": "instance", "url": "/1.0/instances/missing", "entitlement": "user"}, 404),
    ]
    cases: list[tuple[str, str, object, int]] = [
        *(("PUT", f"{GROUPS}/team", {"permissions": [VIEWER | change]}, status) for change, status in changes),
        *(("POST", path, {"name": name}, 400) for path in (GROUPS, MAPPINGS) for name in ("", "..", "a\n")),
        ("POST", GROUPS, {"name": "team"}, 409),
        ("POST", MAPPINGS, {"name": "x", "groups": ["missing"]}, 404),
        ("POST", f"{IDENTITIES}/tls", {"name": "x"}, 400),
        ("POST", f"{IDENTITIES}/tls", {"name": "x", "certificate": pair.certificate}, 409),
        ("POST", f"{IDENTITIES}/tls", {"name": "ci", "certificate": generate().certificate}, 409),
        ("GET", f"{IDENTITIES}/ldap", None, 400),
        ("GET", f"{IDENTITIES}/oidc/ci", None, 404),
        ("GET", "/1.0/auth/explain?entitlement=fly", None, 400),
    ]
    for method, path, body, status in cases:
        assert (await site.request(method, path, body)).status == status, (path, body)


async def test_provider_group_grants_access_unless_the_user_is_blocked(site: ApiMember) -> None:
    await log_in(site, "1", "/staff/dev")
    alice = "oidc/alice@sso.test"
    allowed, reasons = await explain(site, alice, "viewer")
    assert not allowed and '"/staff/dev" maps to no group' in reasons
    await call(site, "POST", MAPPINGS, {"name": "typo"})
    await call(site, "POST", f"{MAPPINGS}/typo", {"name": "/staff/dev"})
    [url] = await call(site, "GET", MAPPINGS)
    await call(site, "PATCH", url, {"groups": ["team"]})
    allowed, reasons = await explain(site, alice, "can_view_images")
    assert allowed and 'group "team" through the provider\'s group "/staff/dev"' in reasons
    assert not (await explain(site, alice, "operator"))[0]
    await call(site, "PATCH", f"{IDENTITIES}/{alice}", {"blocked": True})
    await call(site, "PUT", f"{IDENTITIES}/{alice}", {"groups": ["team"]})
    assert (await site.request("DELETE", f"{IDENTITIES}/{alice}")).status == 400
    allowed, reasons = await explain(site, alice, "viewer")
    assert not allowed and "blocked" in reasons


async def test_shared_email_address_names_nobody(site: ApiMember) -> None:
    first, second = [await log_in(site, subject) for subject in "12"]
    assert (await site.request("PUT", f"{IDENTITIES}/oidc/alice@sso.test", {"groups": ["team"]})).status == 400
    await call(site, "PUT", f"{IDENTITIES}/oidc/{first}", {"groups": ["team"]})
    assert [(await explain(site, f"oidc/{id}", "viewer"))[0] for id in (first, second)] == [True, False]


async def test_unrestricted_certificate_takes_no_groups_but_can_be_blocked(site: ApiMember) -> None:
    pair = generate()
    await call(
        site, "POST", "/1.0/certificates", {"type": "client", "certificate": base64.b64encode(pair.der).decode()}
    )
    url = f"{IDENTITIES}/tls/{pair.fingerprint}"
    assert (await site.request("PUT", url, {"groups": ["team"]})).status == 400
    for blocked, status in ((True, 403), (False, 200)):
        await call(site, "PATCH", url, {"blocked": blocked})
        assert (await send(site, pair, "GET", GROUPS)).status == status


async def test_groups_survive_a_renewal_but_not_a_removal(site: ApiMember) -> None:
    old = await join_team(site)
    new = generate()
    await call(site, "PATCH", f"{IDENTITIES}/tls/ci", {"tls_certificate": new.certificate})
    assert [(await send(site, pair, "GET", "/1.0/profiles")).status for pair in (old, new)] == [403, 200]
    await call(site, "DELETE", f"/1.0/certificates/{new.fingerprint}")
    await call(site, "POST", f"{IDENTITIES}/tls", {"name": "ci", "certificate": new.certificate})
    assert (await send(site, new, "GET", "/1.0/profiles")).status == 403


async def test_token_works_once_and_only_while_its_identity_and_issuer_last(site: ApiMember) -> None:
    await call(site, "PATCH", "/1.0", {"config": {"core.https_address": min(site.network.addresses)}})
    await call(site, "PATCH", f"{GROUPS}/team", {"permissions": [MANAGER]})
    manager = await join_team(site)
    issued = {
        name: (await send(site, manager, "POST", f"{IDENTITIES}/tls", {"name": name, "token": True})).metadata
        for name in ("used", "deleted", "orphaned")
    }

    async def redeem(name: str) -> bool:
        body = {"trust_token": base64.b64encode(json.dumps(issued[name]).encode()).decode(), "groups": ["team"]}
        return (await send(site, generate(), "POST", f"{IDENTITIES}/tls", body)).status != 403

    await call(site, "DELETE", f"{IDENTITIES}/tls/deleted")
    assert [await redeem(name) for name in ("used", "used", "deleted")] == [True, False, False]
    used = await call(site, "GET", f"{IDENTITIES}/tls/used")
    assert (used["type"], used["groups"]) == ("Client certificate", [])
    await call(site, "PUT", f"{IDENTITIES}/tls/ci", {"groups": []})
    assert not await redeem("orphaned")


async def test_forwarded_identity_must_be_confirmed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (site, other):
        member = await site.connect_tls(other.node.client_keypair)
        for author, status in {"unix:0": 200, "oidc:alice": 403, "": 403, "ca:00": 403, "certificate:00": 403}.items():
            response = await member.request("GET", "/1.0/certificates", headers={REQUESTOR_HEADER: author})
            assert response.status == status, author
        assert trust.is_revoked(site.node.store.view(), Identity.parse("oidc:alice"), NO_ACCESS)

        await add_team(site)
        viewer = {REQUESTOR_HEADER: f"certificate:{(await join_team(site)).fingerprint}"}
        assert (await member.request("GET", "/1.0/profiles", None, viewer | {PROJECTS_HEADER: "default"})).status == 200
        for claim in ({}, {PROJECTS_HEADER: "default"}, {PROJECTS_HEADER: "default,other"}):
            assert (await member.request("DELETE", "/1.0/profiles/p", None, viewer | claim)).status == 403


def test_caller_has_no_access_by_default() -> None:
    for identity in (None, Identity.parse("unix:0")):
        caller = Caller(peer=Peer(kind="tls"), identity=identity)
        assert not (caller.is_admin or caller.may_view("default") or caller.owns(""))
        assert caller.visible_urls(["/1.0/instances/c1"]) == []


def test_grants_cover_only_narrower_ones() -> None:
    viewer = Grants(in_projects={"a": frozenset({Entitlement.VIEW})})
    manager = Grants(ENTITLEMENTS["server"]["project_manager"].actions)
    widening = [NO_ACCESS, viewer, operator_of(frozenset("a")), operator_of(frozenset("ab")), manager, ADMIN]
    for number, grants in enumerate(widening):
        assert [other for other in widening if grants.covers(other, View(State()))] == widening[: number + 1]
