"""Every route with every role, on the member that has the objects and through another one.

The routes' permissions are not used. A request that must be refused is sent for a real object. A change
that must be admitted is made to fail afterwards, so that all roles meet the same objects.
"""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from lxdnode.api import routes
from lxdnode.api.route import ANY, Route
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.projects import create
from tests.harness.restricted import WEBSOCKET, Client
from tests.harness.role_expectations import ADMIN, MEMBER, ROLES, abilities_of, needed_for
from tests.harness.servers import ROOT_ALONE

pytestmark = pytest.mark.slow
ROUTES = [route for route in routes.declarations() if not re.match("/1.0/containers|.*/websocket", route.path)]
"""All routes but the aliases, and the websocket of an operation, to which only its secret admits."""
ENTITIES = {"server": "/1.0", "project": "/1.0/projects/ours", "instance": "/1.0/instances/ours-web?project=ours"}
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
SERVER_SECRET = "secret-of-the-server"
GUEST_SECRET = "secret-of-the-guest"
OBJECTS = {
    "instances": ("db", "/1.0/instances"),
    "image_aliases": ("alias", "/1.0/images/aliases"),
    "profiles": ("profile", "/1.0/profiles"),
    "placement_groups": ("spread", "/1.0/placement-groups"),
    "networks": ("net", "/1.0/networks"),
    "network_acls": ("acl", "/1.0/network-acls"),
    "storage_volumes": ("volume", VOLUMES),
}
"""By kind, the name of an object after `PROJECT-`, and its collection."""
ALWAYS_SUCCEED = {"PUT /internal/shutdown", "DELETE /1.0/trash"}
"""The changes that cannot be made to fail. They are sent only where they must be refused."""
ALSO_NAMES = {
    "view images": {"view image_aliases"},
    "view storage_volumes": {"view instances"},  # Their root volumes.
    "view permissions": {"view instances"},
    "delete project": {f"view {kind}" for kind in OBJECTS},  # The error says what is left in it.
}
"""The abilities that show the names of other kinds of object."""


@dataclass(frozen=True)
class Target:
    """The objects of a project. `names` has the value of a path variable by the path component before it."""

    project: str
    names: dict[str, str]

    def path(self, route: Route) -> str:
        path = route.path.replace("<type>", "custom").replace("<method>", "tls")
        return re.sub(r"([^/]+)/<.*?>", lambda match: f"{match[1]}/{self.names.get(match[1], 'x')}", path)


def fill_project(admin: Daemon, project: str, image: bytes) -> dict[str, str]:
    """Create a project with an object of each kind on m1, and return `Target.names`."""
    query = f"?project={project}"
    admin.post("/1.0/projects", {"name": project, "config": {"features.networks": "true"}})
    admin.put(f"/1.0/profiles/default{query}", ROOT_ALONE)
    fingerprint = admin.post(f"/1.0/images{query}", image)["metadata"]["fingerprint"]
    config = {"environment.TOKEN": GUEST_SECRET, "cloud-init.user-data": f"#!{GUEST_SECRET}"}
    create(admin, project, f"{project}-web", target="m1", config=config | {"security.protection.delete": "true"})
    create(admin, project, f"{project}-db-old", target="m1", config=config)
    admin.delete(f"/1.0/instances/{project}-db-old{query}")
    create(admin, project, f"{project}-db", target="m1", config={"security.protection.delete": "true"})
    bodies: dict[str, dict[str, object]] = {
        "alias": {"target": fingerprint},
        "spread": {"config": {"policy": "spread", "rigor": "permissive"}},
        "net": {"type": "overlay", "config": {"ipv4.address": f"10.96.{len(project)}.1/24", "ipv6.address": "none"}},
    }
    for name, collection in list(OBJECTS.values())[1:]:
        admin.post(collection + query, {"name": f"{project}-{name}", **bodies.get(name, {})})
    for parent in (f"/1.0/instances/{project}-web", f"/1.0/instances/{project}-db", f"{VOLUMES}/{project}-volume"):
        for children in ("snapshots", "backups"):
            admin.post(f"{parent}/{children}{query}", {"name": "x"})
    admin.put(f"/1.0/registries/oci.test{query}", {"username": "robot", "password": SERVER_SECRET})
    token = json.loads(admin.request("POST", f"/1.0/images/{fingerprint}/secret{query}")[2])["metadata"]
    return {
        **{collection.rpartition("/")[2]: f"{project}-{name}" for name, collection in OBJECTS.values()},
        "projects": project,
        "images": fingerprint,
        "registries": "oci.test",
        "operations": token["id"],
        "secret": token["metadata"]["secret"],
        "trash": admin.get(f"/1.0/trash{query}&recursion=1")[0]["id"],
    }


@pytest.fixture(scope="module")
def targets(cluster: Cluster, image: bytes, directory: Path) -> list[Target]:
    """The instance that the roles are for, another one in its project, and one in another project."""
    admin = cluster[1]
    admin.patch("/1.0", {"config": {"trash.retention": "1d", "acme.provider.environment": f"A={SERVER_SECRET}"}})
    admin.post("/1.0/auth/groups", {"name": "x"})
    admin.post("/1.0/auth/identity-provider-groups", {"name": "x"})
    other = Client.generate(directory / "colleague").trust(cluster.members, []).fingerprint
    shared = {"storage-pools": "default", "members": "m1", "certificates": other, "tls": other}
    shared["logins"] = admin.post("/1.0/logins", {})["id"]
    ours = fill_project(admin, "ours", image) | shared
    theirs = fill_project(admin, "theirs", image) | shared
    return [Target("ours", ours | {"instances": "ours-web"}), Target("ours", ours), Target("theirs", theirs)]


def client_with(role: str, cluster: Cluster, directory: Path) -> Client:
    client = Client.generate(directory)
    entity, _, entitlement = role.partition("-")
    permissions = [{"entity_type": entity, "url": ENTITIES[entity], "entitlement": entitlement}] if entitlement else []
    cluster[1].post("/1.0/auth/groups", {"name": role, "permissions": permissions})
    cluster[1].post("/1.0/auth/identities/tls", {"name": role, "certificate": client.pem, "groups": [role]})
    within(60, "the identity", lambda: all(member.get(client.url) for member in cluster.members))
    return client


def send(client: Client, member: Daemon, route: Route, target: Target, *, harmless: bool) -> tuple[int, str]:
    method = "GET" if route.method == ANY else route.method
    path = target.path(route)
    body: object = None
    if method in ("POST", "PUT", "PATCH"):
        body = b"{" if harmless else {"name": "new", "source": {"type": "none"}, "state": {"action": "stop"}}
    # Instances are protected, and a project that is not empty cannot be deleted.
    if harmless and method == "DELETE" and not re.fullmatch(r"/1.0/(instances|projects)/<name>|.*[^>]", route.path):
        path += "0"
    query = f"project={target.project}&recursion=1&path=x&timeout=0"
    if route.path == "/1.0/auth/explain":
        query += "&identity=tls/colleague&url=/1.0&entitlement=admin"
    if route.target and method == "GET":
        query += "&target=m1"
    headers = WEBSOCKET if route.websocket else {"Content-Type": "application/json"}
    return client.request(member, method, f"{path}?{query}", body, headers, reuse=not route.websocket)


def hidden_from(role: str, targets: list[Target]) -> Iterator[str]:
    """Yield the names and secrets that no response to a role may contain."""
    if ADMIN in ROLES[role]:
        return
    yield SERVER_SECRET
    if not ROLES[role] & {"edit instances", "access_files instances"}:
        yield GUEST_SECRET
    if not ROLES[role] & {"view identities"}:
        yield targets[0].names["certificates"]
    for target in targets[1:]:
        yield target.names["secret"]
        abilities = abilities_of(role, in_its_project=target.project == "ours", on_its_instance=False)
        abilities = abilities.union(*(ALSO_NAMES.get(ability, ()) for ability in abilities))
        yield from (
            f"{target.project}-{name}" for kind, (name, _) in OBJECTS.items() if f"view {kind}" not in abilities
        )


def targets_for(role: str, route: Route, needed: set[str], targets: list[Target]) -> list[Target]:
    """Return the targets for which a role's access to a route can differ.

    A single entitlement tries only the routes for its kind of object. tests/unit/api/test_roles.py has the others.
    """
    web, db, foreign = targets
    kinds = {ability.split()[-1] for ability in ROLES[role] - {"view project"} or {"view project"}}
    if "-can_" in role and not any(ability.split()[-1] in kinds for ability in needed):
        return []
    own = [db]
    if route.path.startswith("/1.0/instances/"):
        own = [web, db] if role.startswith("instance-") else [web]
    return [*own, foreign] if needed and needed <= ROLES[role] else own


def mismatches(role: str, client: Client, member: Daemon, targets: list[Target]) -> Iterator[str]:
    hidden = list(hidden_from(role, targets))
    for route in ROUTES:
        name = f"{route.method} {route.path}"
        needed = needed_for("GET" if route.method == ANY else route.method, route.path)
        for target in targets_for(role, route, needed, targets):
            abilities = abilities_of(
                role, in_its_project=target.project == "ours", on_its_instance=target is targets[0]
            )
            is_allowed = (ADMIN in abilities and MEMBER not in needed) or needed <= abilities
            if is_allowed and name in ALWAYS_SUCCEED:
                continue
            status, text = send(client, member, route, target, harmless=is_allowed)
            path = target.path(route)
            request = f"{route.method} {path} in {target.project} on {member.name}"
            may_look_missing = re.match("/1.0/(operations|certificates|logins|auth/identities|trash|offsite)", path)
            is_refused = status == 403 or (status == 404 and may_look_missing and not is_allowed)
            if is_allowed == bool(is_refused) or status == 401:
                yield f"{request} must be {'admitted' if is_allowed else 'refused'}: {status} {text[-160:]}"
            yield from (f"{request} reveals {word}" for word in hidden if word in text and word not in path)
            for kind, (object, collection) in OBJECTS.items():
                is_listed = (route.method, path) == ("GET", collection) and {ADMIN, f"view {kind}"} & abilities
                if is_listed and f"{target.project}-{object}" not in text:
                    yield f"{request} omits {object}"


@pytest.mark.ci_cases("server-viewer", "project-operator", "project-viewer", "instance-user")
@pytest.mark.parametrize("role", ROLES)
def test_role_reaches_exactly_its_routes(cluster: Cluster, targets: list[Target], tmp_path: Path, role: str) -> None:
    with closing(client_with(role, cluster, tmp_path / "client")) as client:
        found = [line for member in (cluster[1], cluster[2]) for line in mismatches(role, client, member, targets)]
    assert not found, "\n".join(found)


def test_every_entitlement_has_expectations(cluster: Cluster, targets: list[Target]) -> None:
    offered = {f"{one['entity_type']}-{one['entitlement']}" for one in cluster[1].get("/1.0/auth/permissions")}
    assert offered == ROLES.keys() - {"none"}
