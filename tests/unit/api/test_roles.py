"""Every route with every entitlement, directly and forwarded. The expectations do not use the routes' declarations."""

import re
from base64 import b64encode
from pathlib import Path

import pytest
from quart.wrappers import Response

from lxdnode.api import responses, routes
from lxdnode.api.auth import PROJECTS_HEADER, REQUESTOR_HEADER
from lxdnode.api.request import ApiRequest
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.auth import trust
from lxdnode.node.auth.grants import ADMIN, NO_ACCESS, Entitlement, Grants, Role, operator_of
from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.tls.keypair import generate
from tests.harness.inprocess_api import cluster

DEFAULT = frozenset({"default"})
INSTANCE = "/1.0/instances/x"
VOLUMES = "/1.0/storage-pools/x/volumes"
ANYONE = (
    r"ANY /|GET /(1.0|ui.*|healthz|readyz|internal/transaction.*)",
    r"GET /1.0/(certificates|identity|metrics|metadata/configuration|projects|cluster(/(members|groups)(/x)?)?)",
    r"(GET|PUT|PATCH) /1.0/certificates/x",
    r"\w+ /1.0/(logins|operations/x).*",
)
NEEDS = {
    Entitlement.EXEC: rf"\w+ {INSTANCE}/(exec|console|logs).*",
    Entitlement.FILES: rf"\w+ ({INSTANCE}/(files|sftp|metadata).*|/1.0/images/x/(export|secret))",
    Entitlement.BACKUPS: r"(?!GET)\w+ /1.0/.*/backups.*|GET .*/backups/x/export|POST /1.0/offsite-backups.*",
    Entitlement.SNAPSHOTS: r"(?!GET)\w+ /1.0/.*/snapshots.*",
    Entitlement.CHANGE_STATE: r"PUT /1.0/instances(/x/state)?",
    Entitlement.VIEW: r"GET /1.0/((instances|images|placement-|profiles|storage-|projects/|trash).*|events|operations"
    r"|backup-status|offsite-backups.*|registries.*|network-allocations|networks(/x(/leases|/state)?)?)",
    Entitlement.EDIT: r"\w+ (/1.0/instances(/x(/rebuild|/update|/replica\w*)?)?"
    rf"|(/1.0/(images|place|profiles|registries|trash)|{VOLUMES}).*)",
}
"""The first match applies. A route that matches nothing is for administrators."""


def is_expected(request: str, entitlement: Entitlement) -> bool:
    request = re.sub("<.*?>", "x", request).replace("/1.0/containers", "/1.0/instances")
    needed = next((one for one, pattern in NEEDS.items() if re.fullmatch(pattern, request)), None)
    return needed is entitlement or any(re.fullmatch(pattern, request) for pattern in ANYONE)


async def admitted(request: ApiRequest) -> Response:
    return responses.empty()


@pytest.mark.parametrize("entitlement", Entitlement, ids=lambda entitlement: entitlement.name)
async def test_role_is_admitted_to_exactly_its_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entitlement: Entitlement
) -> None:
    declared = {f"{route.method} {route.path}": route.permission for route in routes.declarations()}
    paths = {permission: f"/{permission.name}" for permission in declared.values() if permission}
    blueprint = ApiBlueprint("roles", __name__)
    for permission, path in paths.items():
        blueprint.api_route("GET", f"{path}/<name>", permission=permission)(admitted)
    granted = Grants((Role(frozenset({entitlement}), DEFAULT), *operator_of(frozenset({"other"})).roles))
    monkeypatch.setattr(trust, "_certificate_grants", lambda _view, _fingerprint: granted)
    pair = generate()
    forwarded = {REQUESTOR_HEADER: f"certificate:{pair.fingerprint}", PROJECTS_HEADER: "default,other"}
    async with cluster(tmp_path, 2, [blueprint]) as (site, other):
        await site.request("POST", "/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
        for key, headers in ((pair, {}), (other.node.client_keypair, forwarded)):
            client = await site.connect_tls(key)
            statuses = {
                permission: (await client.request("GET", f"{path}/default", headers=headers)).status
                for permission, path in paths.items()
            }
            assert set(statuses.values()) == {200, 403}
            allowed = {route for route, permission in declared.items() if permission and statuses[permission] == 200}
            assert allowed == {route for route in declared if is_expected(route, entitlement)}


async def test_forwarded_identity_must_be_confirmed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (site, other):
        member = await site.connect_tls(other.node.client_keypair)
        for author, status in {"unix:0": 200, "oidc:alice": 403, "": 403, "ca:00": 403, "certificate:00": 403}.items():
            response = await member.request("GET", "/1.0/certificates", headers={REQUESTOR_HEADER: author})
            assert response.status == status, author
        assert trust.is_revoked(site.node.store.view(), Identity.parse("oidc:alice"), NO_ACCESS)


def test_caller_has_no_access_by_default() -> None:
    for identity in (None, Identity.parse("unix:0")):
        caller = Caller(peer=Peer(kind="tls"), identity=identity)
        assert not (caller.is_admin or caller.may_view("default") or caller.owns(""))
        assert caller.visible_urls(["/1.0/instances/c1"]) == []


def test_grants_cover_only_narrower_ones() -> None:
    viewer = Grants((Role(frozenset({Entitlement.VIEW}), DEFAULT),))
    widening = [NO_ACCESS, viewer, operator_of(DEFAULT), operator_of(DEFAULT | {"other"}), ADMIN]
    for number, grants in enumerate(widening):
        assert [other for other in widening if grants.covers(other)] == widening[: number + 1]
