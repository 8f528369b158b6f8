"""Clients whose certificates are restricted to projects.

The project `ours` belongs to the client `tenant`. Everything that it must not see contains the word in `MARK`.
"""

import json
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from lxdnode.api import routes
from lxdnode.api.auth import PROJECTS_HEADER, REQUESTOR_HEADER, UNTRUSTED_HEADER
from lxdnode.api.route import ANY, Route
from lxdnode.drivers.linux.netlink import network_namespace
from scripts.lib import busybox
from tests.harness.daemons import LXD_NODE, ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.oidc import catch_up
from tests.harness.projects import INHERITS_ALL, create, temporary_project
from tests.harness.restricted import WEBSOCKET, Client
from tests.harness.servers import PROFILE, host_of

pytestmark = pytest.mark.slow

MARK = "classified"
FOREIGN = f"{MARK}-project"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
EXEC = {"command": ["true"], "wait-for-websocket": True}
_used_clients: set[Client] = set()
ROUTES = [route for route in routes.declarations() if route.method != ANY and "/1.0/containers" not in route.path]

# The expected access is spelled out here, so that a wrong declaration fails too.
UNTRUSTED = re.compile(
    r"GET /(1\.0|healthz|readyz|1\.0/images(/<fingerprint>(/export)?|/aliases/.*)?|1\.0/operations/<id>/websocket)"
    r"|GET /internal/cluster/standing|POST /1\.0/certificates|POST /internal/cluster/(accept|refetch|root-pool)"
    r"|GET /ui.*|POST /1\.0/(logins/(redeem|password)|auth/invitations/(show|accept))|(GET|POST) /oidc/.*"
    r"|GET /\.well-known/acme-challenge/<token>|GET /1\.0/downloads/<id>"
    r"|POST /1\.0/auth/identities/tls"
)
WITHOUT_PROJECT = re.compile(
    r"GET /\.well-known/.*|"
    r"GET /(1\.0|healthz|readyz|1\.0/(metadata|cluster|certificates).*(?<!/state)(?<!/failover)"
    r"(?<!/addresses)(?<!/evacuation)(?<!/usage-history)(?<!/removal))"
    r"|(PUT|PATCH) /1\.0/certificates/.*|\w+ /1\.0/(operations/|downloads).*"
    r"|GET /(ui.*|1\.0/(logins|projects))|POST /1\.0/logins(/password)?|DELETE /1\.0/logins/.*"
    r"|POST /1\.0/(logins/current/(activity|confirm)|auth/account/.*)"
    r"|GET /1\.0/auth/(explain|roles|identities(/<method>|/current)?)|\w+ /oidc/.*"
)
IN_PROJECT = re.compile(
    r"(GET|POST) /1\.0/(backup-status|offsite-backups.*)"
    r"|\w+ /1\.0/(instances|images|placement-groups|profiles|registries|storage-pools/<pool>/volumes|trash).*"
    r"|GET /1\.0/networks(?!/<name>/(forwards|load-balancers)).*"
    r"|GET /1\.0/(storage-pools|storage-volumes|projects|operations|events|metrics).*"
    r"|GET /1\.0/network-allocations|\w+ /1\.0/diverged-data.*"
    r"|GET /1\.0/(instance-states|protection)|POST /1\.0/remote-images"
)


@pytest.fixture(scope="module")
def tenant(cluster: Cluster, cluster_fingerprint: str, directory: Path) -> Client:
    """A client restricted to `ours`, which has a running container on m1. So has a foreign project."""
    admin = cluster[1]
    for project, name in (("ours", "web"), (FOREIGN, MARK)):
        admin.post("/1.0/projects", {"name": project, "config": {"features.images": "false"}})
        admin.put(f"/1.0/profiles/default?project={project}", PROFILE)
        create(admin, project, name, cluster_fingerprint, "m1", start=True)
        admin.post(f"{VOLUMES}?project={project}", {"name": name})
    create(admin, "default", f"{MARK}-default")
    for path in ("/1.0/storage-pools/default", "/1.0/networks/lxdbr0"):
        admin.patch(path, {"config": {"user.note": MARK}})
    admin.patch("/1.0", {"config": {"core.proxy_ignore_hosts": MARK}})
    Client.generate(directory / f"{MARK}-client").trust(cluster.members, None)
    admin.request("POST", "/1.0/certificates", {"type": "client", "token": True, "name": MARK})
    return Client.generate(directory / "tenant").trust(cluster.members, ["ours"])


@pytest.fixture
def newcomer(cluster: Cluster, tenant: Client, tmp_path: Path) -> Client:
    """A client that is not trusted yet."""
    return Client.generate(tmp_path / "newcomer")


@pytest.fixture(autouse=True)
def close_connections() -> Iterator[None]:
    """Close the connections that `send` has kept. The daemon would close them itself once they are idle."""
    yield
    while _used_clients:
        _used_clients.pop().close()


def forwarded_by(member: Daemon, headers: dict[str, str]) -> Client:
    """Return a client that has a member's key, and so can send the requests that this member would forward."""
    return Client(member.directory / "server", headers=headers)


def describe(route: Route) -> str:
    return f"{route.method} {route.path}"


def send(client: Client, member: Daemon, route: Route, project: str, name: str, query: str = "") -> tuple[int, str]:
    """Call a route for the objects called `name`, which are on m1."""
    _used_clients.add(client)
    values = {"<pool>": "default", "<type>": "custom"}
    if route.path.startswith(("/1.0/projects", "/1.0/networks", "/1.0/storage-pools")):
        values["<name>"] = {"projects": project, "networks": "lxdbr0"}.get(route.path.split("/")[2], name)
    if route.path.startswith("/1.0/storage-pools/<name>"):
        values["<name>"] = "default"
    path = re.sub("<[^>]+>", lambda match: values.get(match[0], name), route.path)
    body: object = {} if route.method in ("POST", "PUT", "PATCH") else None
    if route.path == "/1.0/logins/password":
        body = []  # A well-formed request would count as a failed login, and delay the next one.
    url = f"{path}?project={project}&target=m1&{query}"
    return client.request(
        member, route.method, url, body, WEBSOCKET if route.websocket else {}, reuse=not route.websocket
    )


def refusal(client: Client, member: Daemon, method: str, path: str, body: object = None) -> str:
    """Return the message of a request that must get status 403."""
    status, text = client.request(member, method, path, body)
    assert status == 403, text
    return str(json.loads(text)["error"])


@pytest.mark.parametrize("kind", ["untrusted", "metrics"])
def test_every_route_refuses_untrusted_and_metrics_clients(cluster: Cluster, newcomer: Client, kind: str) -> None:
    if kind == "metrics":
        newcomer.trust(cluster.members, None, "metrics")
    relay = forwarded_by(cluster[2], {REQUESTOR_HEADER: "", UNTRUSTED_HEADER: "1"})
    for route in ROUTES:
        is_open = UNTRUSTED.fullmatch(describe(route))
        assert bool(is_open) == route.allow_untrusted, describe(route)
        for member in (cluster[1], cluster[2]):
            status, text = send(newcomer, member, route, FOREIGN, MARK)
            if route.path == "/1.0/metrics" and kind == "metrics":
                assert status == 200
            elif is_open:
                assert (status, text) == send(newcomer, member, route, "missing", MARK), describe(route)
                assert route.method == "GET" or status in (400, 403), describe(route)
            else:
                assert status == 403, describe(route)
        if kind == "untrusted" and not is_open and route.path != "/1.0/metrics":
            assert send(relay, cluster[1], route, FOREIGN, MARK)[0] == 403, describe(route)


@pytest.mark.parametrize("way", ["direct", "through-member", "as-forwarded"])
def test_every_route_confines_restricted_client(cluster: Cluster, tenant: Client, way: str) -> None:
    client, member = tenant, cluster[2 if way == "through-member" else 1]
    if way == "as-forwarded":
        client = forwarded_by(
            cluster[2], {REQUESTOR_HEADER: f"certificate:{tenant.fingerprint}", PROJECTS_HEADER: "ours"}
        )
    for route in ROUTES:
        name = describe(route)
        status, text = send(client, member, route, FOREIGN, MARK)
        missing = send(client, member, route, "missing", MARK)
        assert (
            (status, text.replace(FOREIGN, "missing")) == missing
            or route.path == "/1.0/logins"
            or route.path.startswith("/1.0/cluster")
        ), name
        assert (status != 403) == bool(WITHOUT_PROJECT.fullmatch(name)), name
        if not (WITHOUT_PROJECT.fullmatch(name) or IN_PROJECT.fullmatch(name)):
            assert send(client, member, route, "ours", "web")[0] == 403, name
        elif route.method == "GET" and not route.websocket:
            assert send(client, member, route, "ours", "web")[0] != 403, name


@pytest.mark.parametrize(
    "query", ["", "recursion=1", "recursion=2&all-projects=true", "all-projects=true&filter=name+ne+x"]
)
def test_no_response_reveals_foreign_objects_or_configuration(cluster: Cluster, tenant: Client, query: str) -> None:
    for route in ROUTES:
        if route.method == "GET" and not route.websocket and not route.path.startswith("/internal"):
            assert MARK not in send(tenant, cluster[2], route, "ours", "web", query)[1], describe(route)


def test_lists_contain_own_objects(cluster: Cluster, tenant: Client) -> None:
    def get(path: str) -> Any:
        return tenant.call(cluster[2], "GET", path)

    web = "/1.0/instances/web?project=ours"
    assert get("/1.0/instances?all-projects=true") == [web]
    assert get("/1.0/networks/lxdbr0?project=ours")["used_by"] == [web, "/1.0/profiles/default?project=ours"]
    assert get("/1.0/projects") == ["/1.0/projects/ours"] and get("/1.0/certificates") == [tenant.url]
    assert get("/1.0/networks?project=ours") == ["/1.0/networks/lxdbr0"]
    assert web in get("/1.0/storage-pools/default?project=ours")["used_by"]
    volumes = get("/1.0/storage-pools/default/volumes?all-projects=true&recursion=1")
    assert {(volume["type"], volume["name"]) for volume in volumes} == {("container", "web"), ("custom", "web")}
    refusal(tenant, cluster[2], "GET", f"/1.0/instances/{MARK}?project={FOREIGN}&all-projects=true")
    assert tenant.request(cluster[2], "GET", "/1.0/networks/lo/state?project=ours")[0] == 404


def test_lxd_node_uses_the_remote_of_lxc(cluster: Cluster, newcomer: Client) -> None:
    member = cluster[2]
    conf = newcomer.pair.parent

    def run(*arguments: str, **variables: str) -> str:
        environment = member.environment | {"LXD_CONF": str(conf), "LXD_DIR": ""} | variables
        argv = [*host_of(member).enter, str(LXD_NODE), *arguments]
        return subprocess.run(argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout

    newcomer.trust(cluster.members, ["ours"])
    newcomer.lxc(member, "remote", "add", "corp", member.address, "--accept-certificate")
    assert run("placement-group", "create", "corp:apart", "policy=spread", "rigor=strict").endswith("project ours\n")
    completion = {"_LXD_NODE_COMPLETE": "bash_complete", "COMP_WORDS": "lxd-node logs corp : w", "COMP_CWORD": "4"}
    assert run(**completion) == "plain,web\n"
    newcomer.lxc(member, "remote", "switch", "corp")
    assert run("placement-group", "delete", "apart").startswith("Deleted")
    members = run("cluster", "list")
    assert "m3" in members and "Error" not in members
    assert "restricts your access" in run("history")
    member.delete(newcomer.url)
    within(30, "the client is not trusted", lambda: "does not trust your certificate" in run("trash", "list"))
    shutil.copy(conf / "client.crt", conf / "servercerts/corp.crt")
    assert "has changed since the remote was added" in run("trash", "list")


def test_client_sees_only_whether_failover_is_on(cluster: Cluster, tenant: Client) -> None:
    """`launch --protect` and `compose up --protect` refuse to work while it is off."""
    cluster[1].patch("/1.0", {"config": {"cluster.healing_threshold": "30"}})
    try:
        assert tenant.call(cluster[1], "GET", "/1.0")["config"] == {"cluster.healing_threshold": "30"}
    finally:
        cluster[1].patch("/1.0", {"config": {"cluster.healing_threshold": ""}})


@pytest.mark.extension("certificate_project")
def test_lxc_works_within_the_projects_of_a_token(cluster: Cluster, newcomer: Client, cluster_fingerprint: str) -> None:
    arguments = ("config", "trust", "add", "--name", "laptop", "--quiet", "--restricted", "--projects", "ours")
    token = cluster[1].lxc(*arguments).stdout.decode().strip()
    newcomer.lxc(cluster[2], "remote", "add", "corp", cluster[2].address, "--accept-certificate", "--password", token)
    newcomer.lxc(cluster[2], "remote", "switch", "corp")
    newcomer.lxc(cluster[2], "launch", cluster_fingerprint, "app", "--target", "m1")
    assert newcomer.lxc(cluster[2], "exec", "app", "--", "echo", "hello") == "hello\n"
    newcomer.lxc(cluster[2], "copy", "app", "clone", "--target", "m3")
    assert newcomer.lxc(cluster[2], "list", "--all-projects", "-cn", "-fcsv").split() == ["app", "clone", "web"]
    newcomer.lxc(cluster[2], "delete", "--force", "app", "clone")
    entry = cluster[3].get(newcomer.url)
    assert (entry["name"], entry["restricted"], entry["projects"]) == ("laptop", True, ["ours"])


def test_token_holder_cannot_choose_its_restriction(cluster: Cluster, newcomer: Client) -> None:
    arguments = ("config", "trust", "add", "--name", "x", "--quiet", "--restricted", "--projects", "ours")
    token = cluster[1].lxc(*arguments).stdout.decode().strip()
    newcomer.call(cluster[2], "POST", "/1.0/certificates", {"password": token, "projects": ["default"]})
    assert newcomer.call(cluster[2], "GET", "/1.0/projects") == ["/1.0/projects/ours"]


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
def test_client_cannot_edit_its_own_entry_or_project(cluster: Cluster, tenant: Client, method: str) -> None:
    entry = tenant.call(cluster[2], "GET", tenant.url)
    for change in ({"restricted": False}, {"projects": ["ours", "default"]}, {"type": "metrics"}, {"name": "x"}):
        assert "needs an administrator" in refusal(tenant, cluster[2], method, tenant.url, entry | change)
    refusal(tenant, cluster[2], method, "/1.0/projects/ours", {"config": {}})
    assert cluster[1].get(tenant.url) == entry


@pytest.mark.extension("certificate_self_renewal")
def test_renewed_certificate_keeps_its_restriction(cluster: Cluster, newcomer: Client, tmp_path: Path) -> None:
    member, renewed = cluster[2], Client.generate(tmp_path / "renewed")
    newcomer.trust(cluster.members, ["ours"])
    with pytest.raises(ApiError, match="PEM format"):
        newcomer.call(member, "PATCH", newcomer.url, {"certificate": "x"})
    with newcomer.events(member, "project=ours") as events:
        newcomer.call(member, "PATCH", newcomer.url, {"certificate": renewed.pem})
        list(events)
    refusal(newcomer, member, "GET", "/1.0/projects")
    assert renewed.call(member, "GET", "/1.0/projects") == ["/1.0/projects/ours"]


def test_other_certificate_looks_missing(cluster: Cluster, tenant: Client, newcomer: Client) -> None:
    def responses() -> list[tuple[int, str]]:
        return [tenant.request(cluster[2], method, newcomer.url, {}) for method in ("GET", "PUT", "PATCH", "DELETE")]

    missing = responses()
    newcomer.trust(cluster.members, ["ours"])
    assert responses() == missing


def test_forwarding_headers_grant_nothing(cluster: Cluster, tenant: Client) -> None:
    path = f"/1.0/instances/{MARK}/state?project={FOREIGN}"
    forger = Client(tenant.pair, headers={REQUESTOR_HEADER: "unix:0", PROJECTS_HEADER: f"ours,{FOREIGN}"})
    for member in (cluster[1], cluster[2]):
        refusal(forger, member, "GET", path)
        assert MARK not in forger.request(member, "GET", "/1.0?target=m1")[1]
    assert forwarded_by(cluster[2], {REQUESTOR_HEADER: "unix:0"}).request(cluster[1], "GET", path)[0] == 200
    # A member that has missed a restriction or a removal forwards the client as an administrator.
    for fingerprint in (tenant.fingerprint, "0" * 64):
        refusal(forwarded_by(cluster[2], {REQUESTOR_HEADER: f"certificate:{fingerprint}"}), cluster[1], "GET", path)


def test_appended_certificate_grants_nothing(cluster: Cluster, tenant: Client, newcomer: Client) -> None:
    Path(f"{newcomer.pair}.crt").write_text(newcomer.pem + tenant.pem + forwarded_by(cluster[2], {}).pem)
    refusal(Client(newcomer.pair), cluster[1], "GET", "/1.0/instances?project=ours")


def test_access_follows_a_project_not_its_name(cluster: Cluster, newcomer: Client) -> None:
    admin, member = cluster[1], cluster[2]
    admin.post("/1.0/projects", {"name": "first"})
    newcomer.trust(cluster.members, ["first"])
    admin.post("/1.0/projects/first", {"name": "second"})
    with temporary_project(admin, "first"):
        catch_up(cluster)  # A member closes the connection if the client loses access during a request.
        refusal(newcomer, member, "GET", "/1.0/profiles?project=first")
        assert newcomer.call(member, "GET", "/1.0/profiles?project=second")
    admin.delete("/1.0/projects/second")
    with temporary_project(admin, "second"):
        catch_up(cluster)
        refusal(newcomer, member, "GET", "/1.0/profiles?project=second")
        assert admin.get(newcomer.url)["projects"] == []


def test_narrowing_a_certificate_closes_its_connections_and_revokes_its_secrets(
    cluster: Cluster, newcomer: Client
) -> None:
    admin, member = cluster[1], cluster[2]
    newcomer.trust(cluster.members, None)
    body = {"type": "client", "token": True, "name": "backdoor"}
    token = newcomer.call(member, "POST", "/1.0/certificates", body, wait=False)
    for projects in (["ours", FOREIGN], ["ours"]):
        session = newcomer.call(member, "POST", f"/1.0/instances/{MARK}/exec?project={FOREIGN}", EXEC, wait=False)
        with newcomer.events(member, "all-projects=true") as events:
            admin.patch(newcomer.url, {"restricted": True, "projects": projects})
            list(events)
        path = f"/1.0/operations/{session['id']}/websocket?secret={session['metadata']['fds']['0']}"
        status, text = newcomer.request(member, "GET", path, headers=WEBSOCKET)
        assert status == 403 or "has ended" in text  # On a slow host, the session has stopped waiting for its client.
    assert admin.request("GET", f"/1.0/operations/{token['id']}")[0] == 404


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/1.0/instances", {"name": "x", "source": {"type": "copy", "source": MARK, "project": FOREIGN}}),
        ("/1.0/instances", {"name": "x", "source": {"type": "image", "alias": "x", "project": FOREIGN}}),
        ("/1.0/instances", {"name": "x", "source": {"source": MARK, "project": FOREIGN}}),
        ("/1.0/instances/web", {"migration": True, "project": FOREIGN}),
        ("/1.0/images", {"source": {"type": "instance", "name": MARK, "project": FOREIGN}}),
        ("/1.0/images", {"source": {"type": "snapshot", "name": f"{MARK}/snap0", "project": FOREIGN}}),
        (VOLUMES, {"name": "x", "source": {"type": "copy", "name": MARK, "project": FOREIGN}}),
        (VOLUMES, {"name": "x", "source": {"name": MARK, "project": FOREIGN}}),
        (f"{VOLUMES}/web", {"name": "x", "project": FOREIGN}),
    ],
)
def test_project_in_body_is_authorized(cluster: Cluster, owner: Client, path: str, body: dict[str, Any]) -> None:
    for project in (FOREIGN, "missing"):
        data = json.dumps(body).replace(FOREIGN, project).encode()
        assert f'no access to project "{project}"' in refusal(owner, cluster[2], "POST", f"{path}?project=own", data)


@pytest.fixture(scope="module")
def owner(cluster: Cluster, tenant: Client, directory: Path) -> Client:
    """A client restricted to `own`, which has all features, and `heir`, which has none."""
    cluster[1].post("/1.0/projects", {"name": "own"})
    cluster[1].put("/1.0/profiles/default?project=own", PROFILE)
    cluster[1].post("/1.0/projects", {"name": "heir", "config": INHERITS_ALL})
    return Client.generate(directory / "owner").trust(cluster.members, ["own", "heir"])


def test_inherited_objects_are_read_only(cluster: Cluster, owner: Client, cluster_fingerprint: str) -> None:
    member, shared = cluster[2], re.compile(r"/1\.0/(images|profiles|storage-pools/<pool>/volumes)")
    for route in ROUTES:
        if route.method != "GET" and shared.match(route.path) and not route.path.endswith(("/export", "/secret")):
            status, text = send(owner, member, route, "heir", "default")
            assert status == 403 and "=false" in text, describe(route)
    download = {"source": {"type": "image", "server": "https://192.0.2.1", "alias": "x"}}
    assert "features.images=false" in refusal(owner, member, "POST", "/1.0/instances?project=heir", download)
    assert "=false" in refusal(owner, member, "POST", f"{VOLUMES}/x?project=own", {"name": "x", "project": "heir"})
    refusal(owner, member, "DELETE", f"/1.0/storage-pools/default/volumes/image/{cluster_fingerprint}?project=own")
    owner.call(member, "POST", "/1.0/instances?project=heir", {"name": "mine", "source": {"type": "none"}})
    used_by = owner.call(member, "GET", "/1.0/profiles/default?project=heir")["used_by"]
    assert used_by == ["/1.0/instances/mine?project=heir"]


def test_live_migration_and_trusted_import_need_an_administrator(cluster: Cluster, tenant: Client) -> None:
    for mode in ("pull", "push"):
        body = {"name": "x", "architecture": "x86_64", "source": {"type": "migration", "mode": mode, "live": True}}
        assert "live migration" in refusal(tenant, cluster[2], "POST", "/1.0/instances?project=ours", body)
    binary = {"Content-Type": "application/octet-stream"}
    assert tenant.request(cluster[2], "POST", "/1.0/instances?project=ours&trusted=true", b"x", binary)[0] == 403


def test_errors_reveal_no_foreign_container_or_secret(
    cluster: Cluster, tenant: Client, owner: Client, cluster_fingerprint: str
) -> None:
    address = cluster[1].get(f"/1.0/instances/{MARK}?project={FOREIGN}")["config"]["volatile.eth0.hwaddr"]
    create(cluster[1], "ours", "twin", cluster_fingerprint, "m1", config={"volatile.eth0.hwaddr": address})
    try:
        with pytest.raises(ApiError, match="another NIC, of an instance in another project"):
            tenant.call(cluster[2], "PUT", "/1.0/instances/twin/state?project=ours", {"action": "start"})
    finally:
        cluster[1].delete("/1.0/instances/twin?project=ours")
    source = {"type": "image", "server": "https://127.0.0.1:1", "fingerprint": "a" * 64, "secret": MARK}
    url = json.loads(cluster[1].request("POST", "/1.0/images?project=own", {"source": source})[2])["operation"]
    assert MARK in cluster[1].get(f"{url}/wait")["err"]
    assert "secret=(hidden)" in owner.call(cluster[2], "GET", url)["err"]


@contextmanager
def web_server(cluster: Cluster, status: int, headers: dict[str, str]) -> Iterator[tuple[str, list[str]]]:
    """Answer every request alike, at an address that is not a member's. Yield the URL and the requested paths."""
    paths: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            self.send_response(status)
            for name, value in (headers | {"Content-Length": "0"}).items():
                self.send_header(name, value)
            self.end_headers()

        do_HEAD = do_GET

    host = host_of(cluster[3])
    address = host.address.rpartition(".")[0] + ".200"
    run(*host.enter, "ip", "address", "replace", f"{address}/32", "dev", "eth0")
    with network_namespace(f"/run/netns/{host.namespace}"):
        server = HTTPServer((address, 0), Handler, bind_and_activate=False)
        server.socket.bind((address, 0))  # server_bind() would wait for a reverse DNS lookup.
        server.server_activate()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield f"http://{address}:{server.socket.getsockname()[1]}", paths
    finally:
        server.shutdown()
        server.server_close()


def test_private_image_cannot_be_claimed_by_fingerprint(
    cluster: Cluster, owner: Client, cluster_fingerprint: str
) -> None:
    with web_server(cluster, 200, {}) as (url, paths):
        source = {"type": "image", "server": url, "protocol": "direct", "fingerprint": cluster_fingerprint}
        for path in ("/1.0/images", "/1.0/instances"):
            with pytest.raises(ApiError):
                owner.call(cluster[1], "POST", f"{path}?project=own&target=m1", {"source": source})
    assert len(paths) == 2
    with pytest.raises(ApiError, match="not found"):
        local = {"type": "image", "fingerprint": cluster_fingerprint}
        owner.call(cluster[1], "POST", "/1.0/instances?project=own", {"source": local})
    assert cluster[1].get("/1.0/images?project=own") == []


def test_fingerprint_of_a_split_image_cannot_be_taken_by_its_concatenation(cluster: Cluster, owner: Client) -> None:
    """All projects share the files of a fingerprint, so no other project could add the real image."""
    files = busybox.split(busybox.assemble(busybox.find_busybox()))
    with pytest.raises(ApiError, match="Image is missing a rootfs"):
        owner.call(cluster[1], "POST", "/1.0/images?project=own", b"".join(files))


def test_daemon_does_not_connect_to_internal_addresses(
    cluster: Cluster, tenant: Client, owner: Client, cluster_fingerprint: str
) -> None:
    member = cluster[1]
    with network_namespace(f"/run/netns/{host_of(member).namespace}"):
        service = socket.create_server(("0.0.0.0", 0))
    port = service.getsockname()[1]

    def check_refused(client: Client, path: str, body: object) -> None:
        with pytest.raises(ApiError, match="for a restricted client"):
            client.call(member, "POST", path, body)

    with service:
        for address in (f"localhost:{port}", f"10.95.0.1:{port}", "10.95.0.9", "169.254.169.254", cluster[2].address):
            url = f"https://{address}"
            peer = {"operation": f"{url}/1.0/operations/x", "secrets": {"control": "x", "fs": "x"}}
            image: dict[str, Any] = {"type": "image", "server": url, "alias": "x"}
            pull = {"type": "migration", "mode": "pull", **peer}
            for source in (image, image | {"protocol": "simplestreams"}, {"type": "url", "url": url}):
                check_refused(owner, "/1.0/images?project=own", {"source": source})
            for source in (image, pull):
                body = {"name": "x", "architecture": "x86_64", "source": source}
                check_refused(owner, "/1.0/instances?project=own&target=m1", body)
            check_refused(owner, f"{VOLUMES}?project=own", {"name": "x", "source": pull})
            check_refused(tenant, f"{VOLUMES}/web?project=ours", {"name": "x", "migration": True, "target": peer})
            check_refused(tenant, f"/1.0/images/{cluster_fingerprint}/export?project=ours", {"target": url})
        inner = f"http://127.0.0.1:{port}"
        for status, headers in (
            (302, {"Location": inner}),
            (200, {"LXD-Image-URL": inner, "LXD-Image-Hash": "a" * 64}),
        ):
            with web_server(cluster, status, headers) as (url, paths):
                check_refused(owner, "/1.0/images?project=own", {"source": {"type": "url", "url": url}})
            assert paths
        service.setblocking(False)
        with pytest.raises(BlockingIOError):
            service.accept()


def test_volume_is_copied_and_moved_between_members(cluster: Cluster, newcomer: Client) -> None:
    member = cluster[1]
    client = newcomer.trust(cluster.members, ["ours"])
    client.lxc(member, "remote", "add", "corp", member.address, "--accept-certificate", "--project", "ours")
    client.lxc(member, "remote", "switch", "corp")
    for command in (
        "create default first --target m1",
        "copy default/first default/second --target m1 --destination-target m2",
        "snapshot default first later",
        "copy default/first default/second --target m1 --destination-target m2 --refresh",
        "move default/second default/third --target m2 --destination-target m3 --mode push",
        "delete default third/later --target m3",
        "delete default third",
        "delete default first",
    ):
        client.lxc(member, "storage", "volume", *command.split())


def test_volume_changes_its_member_in_one_request(cluster: Cluster, newcomer: Client) -> None:
    member = cluster[1]
    client = newcomer.trust(cluster.members, ["ours"])
    client.call(member, "POST", f"{VOLUMES}?project=ours&target=m2", {"name": "roaming"})
    url = f"{VOLUMES}/roaming?project=ours&target=m3"
    with pytest.raises(ApiError) as refused:
        client.call(member, "POST", url, {"source": {"location": "m2"}, "project": "default"})
    assert refused.value.code == 403
    client.call(member, "POST", url, {"source": {"location": "m2"}})
    client.call(member, "DELETE", url)


def test_operation_of_the_cluster_opens_no_other_destination(cluster: Cluster, tenant: Client) -> None:
    member = cluster[1]
    sending = tenant.call(member, "POST", f"{VOLUMES}/web?project=ours", {"name": "x", "migration": True}, wait=False)
    url = f"https://127.0.0.1:1/1.0/operations/{sending['id']}"
    certificate = member.get("/1.0")["environment"]["certificate"]
    source = {"type": "migration", "mode": "pull", "operation": url, "certificate": certificate}

    def pull(**changes: object) -> None:
        body = {"name": "x", "source": source | {"secrets": sending["metadata"], **changes}}
        tenant.call(member, "POST", f"{VOLUMES}?project=ours", body)

    for changes in ({"certificate": tenant.pem}, {"operation": f"{url}/../../../internal/ready"}):
        with pytest.raises(ApiError, match="for a restricted client"):
            pull(**changes)
    with pytest.raises(ApiError, match="rejected the websocket connection.*permission denied"):
        pull(secrets={name: f"{secret}&project=default" for name, secret in sending["metadata"].items()})
    pull()  # The address is not used.
    member.delete(f"{VOLUMES}/x?project=ours")


@pytest.mark.parametrize("number", [1, 2], ids=["direct", "through-member"])
def test_operation_secrets_are_shown_to_creator_and_administrators(
    cluster: Cluster, tenant: Client, newcomer: Client, cluster_fingerprint: str, number: int
) -> None:
    member, colleague = cluster[number], newcomer.trust(cluster.members, ["ours"])
    requests = {
        "/1.0/instances/web/exec": EXEC,
        "/1.0/instances/web": {"migration": True, "live": False},
        f"/1.0/images/{cluster_fingerprint}/secret": None,
    }
    with colleague.events(member, "project=ours") as overheard, tenant.events(member, "project=ours") as heard:
        for path, body in requests.items():
            operation = tenant.call(cluster[1], "POST", f"{path}?project=ours", body, wait=False)
            url, secret = (
                f"/1.0/operations/{operation['id']}",
                re.findall("[0-9a-f]{64}", str(operation["metadata"]))[0],
            )
            for view in (url, f"{url}/wait?timeout=0", "/1.0/operations?project=ours&recursion=1"):
                assert secret in str(tenant.call(member, "GET", view)) and secret in str(member.get(view))
                shown = str(colleague.call(member, "GET", view))
                assert operation["id"] in shown and secret not in shown
            own, other = (
                next(e for e in events if e["metadata"].get("id") == operation["id"]) for events in (heard, overheard)
            )
            assert secret in str(own) and secret not in str(other) and "author" not in own
            assert "another client's operation" in refusal(colleague, member, "DELETE", url)
            status = tenant.request(member, "DELETE", url)[0]
            assert status == 200 or (status == 400 and operation["class"] != "token")  # It may have timed out.


def test_foreign_operation_and_trust_token_look_missing(cluster: Cluster, newcomer: Client) -> None:
    newcomer.trust(cluster.members, ["default"])
    for path, body in (
        (f"/1.0/instances/{MARK}/exec?project={FOREIGN}", EXEC),
        ("/1.0/certificates", {"type": "client", "token": True, "name": "x"}),
    ):
        id = json.loads(cluster[1].request("POST", path, body)[2])["metadata"]["id"]
        for method, suffix in (("GET", ""), ("GET", "/wait"), ("DELETE", "")):
            status, text = newcomer.request(cluster[2], method, f"/1.0/operations/{id}{suffix}")
            assert (status, json.loads(text)["error"]) == (404, "Operation not found")
        assert id not in str(newcomer.call(cluster[2], "GET", "/1.0/operations?all-projects=true"))


def test_events_show_only_objects_of_own_projects(cluster: Cluster, newcomer: Client) -> None:
    admin, last = cluster[1], "last-event"
    with temporary_project(admin, "reused"):
        admin.post("/1.0/profiles?project=reused", {"name": MARK})
    with temporary_project(admin, "reused"):
        newcomer.trust(cluster.members, ["reused", "default"])
        with newcomer.events(cluster[2], "all-projects=true") as events:
            admin.request("POST", "/1.0/certificates", {"type": "client", "token": True, "name": MARK})
            admin.patch("/1.0/networks/lxdbr0", {"description": last})
            admin.post(f"/1.0/instances/{MARK}/snapshots?project={FOREIGN}", {})
            admin.post("/1.0/profiles?project=reused", {"name": last})
            seen = list(takewhile(lambda event: last not in event["metadata"].get("source", ""), events))
    assert {event["project"] for event in seen} <= {"default", "reused"}
    text = json.dumps(seen).replace(f"{MARK}-default", "")
    assert not re.search(f"{MARK}|/1.0/certificates|/1.0/networks|/1.0/cluster|config-updated|requestor", text)
    assert newcomer.request(cluster[2], "GET", "/1.0/events?type=logging", headers=WEBSOCKET)[0] == 403


@pytest.mark.parametrize("kind", ["client", "metrics"])
def test_metrics_are_limited_to_projects(cluster: Cluster, newcomer: Client, kind: str) -> None:
    newcomer.trust(cluster.members, ["ours"], kind)
    for member in (cluster[1], cluster[2]):
        status, text = newcomer.request(member, "GET", "/1.0/metrics?target=m1")
        samples = [line for line in text.splitlines() if not line.startswith("#")]
        assert status == 200 and samples and all('project="ours"' in line for line in samples)
        refusal(newcomer, member, "GET", f"/1.0/metrics?target=m1&project={FOREIGN}")
    selected = cluster[1].request("GET", f"/1.0/metrics?project={FOREIGN}")[2].decode()
    assert f'name="{MARK}"' in selected and 'project="ours"' not in selected
