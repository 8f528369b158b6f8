"""What clients newer than LXD 5.0 do with projects, operations and trust. Instances are on m3."""

import base64
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from lxdnode.node.operations.journal import FILE_NAME
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.images import unique_image
from tests.harness.projects import INHERITS_ALL, SHARED_IMAGES, create
from tests.harness.restricted import Client
from tests.harness.servers import ROOT_ALONE

pytestmark = pytest.mark.slow
PRESEED = b"""
projects: [{name: NAME, config: {features.networks: true}}]
network_acls: [{name: own, project: NAME}]
networks: [{name: own, project: NAME, config: {security.acls: own}}]
storage_volumes: [{name: data, pool: default, project: NAME, config: {user.size: 1}}]
profiles:
- {name: own, project: NAME, config: {environment.PASSWORD: hunter2}}
- name: default
  project: NAME
  devices:
    root: {type: disk, pool: default, path: /}
    eth0: {type: nic, network: own}
"""


def catch_up(cluster: Cluster, path: str = "/1.0/projects?recursion=1") -> None:
    """Wait until all members agree on an object. Under load, a read barrier may time out."""
    within(60, path, lambda: all(member.get(path) == cluster[1].get(path) for member in cluster.members[1:]))


def fill(cluster: Cluster, name: str) -> None:
    cluster[3].command("init", "--preseed", stdin=PRESEED.replace(b"NAME", name.encode()))
    cluster[3].post(f"/1.0/images?project={name}", unique_image(len(name)))
    catch_up(cluster)


@pytest.fixture(scope="module", autouse=True)
def projects(cluster: Cluster, cluster_fingerprint: str) -> Iterator[None]:
    """`blue` has its own objects, and `heir` uses those of `default` and has a running instance."""
    cluster[3].post("/1.0/network-acls", {"name": "shared"})
    cluster[3].post("/1.0/projects", {"name": "heir", "config": INHERITS_ALL})
    create(cluster[3], "heir", "web", cluster_fingerprint, "m3", start=True)
    fill(cluster, "blue")
    yield
    cluster[3].put("/1.0/instances/web/state?project=heir", {"action": "stop", "force": True})


@pytest.fixture
def client(tmp_path: Path) -> Client:
    return Client.generate(tmp_path / "alice")


def grant(cluster: Cluster, client: Client, project: str, *entitlements: str) -> None:
    name = client.fingerprint[:12]
    permissions = [
        {"entity_type": "project", "url": f"/1.0/projects/{project}", "entitlement": one} for one in entitlements
    ]
    cluster[1].post("/1.0/auth/groups", {"name": name, "permissions": permissions})
    cluster[1].post("/1.0/auth/identities/tls", {"name": name, "certificate": client.pem, "groups": [name]})
    catch_up(cluster, client.url)


@pytest.mark.extension("init_preseed_storage_volumes")
@pytest.mark.extension("init_preseed_profile_project")
def test_preseed_creates_volumes_and_profiles_in_projects(cluster: Cluster) -> None:
    member = cluster[3]
    volumes = "/1.0/storage-pools/default/volumes/custom"
    assert "/1.0/profiles/own?project=blue" in member.get("/1.0/profiles?project=blue")
    failing = b"""storage_volumes:
    - {name: data, pool: default, project: blue, config: {user.size: 2}}
    - {name: new, pool: default, project: blue}
    - {name: bad, pool: missing}
    """
    assert b"not found" in member.command("init", "--preseed", stdin=failing, check=False).stderr
    [volume] = member.get(f"{volumes}?project=blue&recursion=1")
    assert (volume["name"], volume["config"]["user.size"]) == ("data", "1")
    refused = member.command("init", "--preseed", stdin=b"storage_volumes: [{name: a}]", check=False)
    assert b'needs a "pool"' in refused.stderr


@pytest.mark.release
def test_dump_recreates_a_volume_on_its_member(cluster: Cluster) -> None:
    member = cluster[1]
    url = "/1.0/storage-pools/default/volumes/custom/data?project=blue"
    volumes = yaml.safe_load(member.command("init", "--dump").stdout)["storage_volumes"]
    member.delete(url)
    within(30, "it is deleted", lambda: member.request("GET", url)[0] == 404)
    member.command("init", "--preseed", stdin=json.dumps({"storage_volumes": volumes}).encode())
    volume = cluster[3].get(url)
    assert (volume["location"], volume["config"]["user.size"]) == ("m3", "1")


@pytest.mark.release
def test_conflict_with_ssh_keys_is_reported_by_the_edit(cluster: Cluster) -> None:
    member = cluster[3]
    conflict = {"config": {"cloud-init.user-data": "#cloud-config\nusers: {eve: true}"}}
    create(member, "default", "keyed", target="m3", config={"cloud-init.ssh-keys.me": "root:gh:me"})
    with pytest.raises(ApiError, match="Put the SSH keys there"):
        member.patch("/1.0/instances/keyed", conflict)
    member.post("/1.0/profiles", {"name": "users"})
    member.patch("/1.0/instances/keyed", {"profiles": ["default", "users"]})

    def is_reported() -> bool:  # The request waits only a few seconds for the instances.
        return b"keyed: Cannot add cloud-init.ssh-keys" in member.request("PATCH", "/1.0/profiles/users", conflict)[2]

    within(30, "the edit names the instance", is_reported)
    member.delete("/1.0/instances/keyed")
    member.delete("/1.0/profiles/users")


@pytest.mark.release
def test_tokens_have_a_requestor(cluster: Cluster) -> None:
    trust = {"type": "client", "name": "bob", "token": True}
    for path, body in (("certificates", trust), ("cluster/members", {"server_name": "m4"})):
        url = json.loads(cluster[1].request("POST", f"/1.0/{path}", body)[2])["operation"]
        assert cluster[1].get(url)["requestor"]["username"] == "root"
        cluster[1].delete(url)


@pytest.mark.extension("images_all_projects")
@pytest.mark.extension("profiles_all_projects")
@pytest.mark.extension("networks_all_projects")
@pytest.mark.extension("network_acls_all_projects")
def test_lists_of_all_projects_have_what_the_client_may_view(cluster: Cluster, tmp_path: Path) -> None:
    member = cluster[2]
    blue, heir = (Client.generate(tmp_path / name).trust(cluster.members, [name]) for name in ("blue", "heir"))
    viewer = Client.generate(tmp_path / "viewer")
    grant(cluster, viewer, "blue", "can_view_profiles")

    def owners(client: Client, kind: str) -> set[str]:
        return {one["project"] for one in client.call(member, "GET", f"/1.0/{kind}?all-projects=true&recursion=1")}

    for kind in ("images", "profiles", "networks", "network-acls"):
        urls = member.get(f"/1.0/{kind}?all-projects=true")
        assert len(urls) == len(set(urls))
        assert {member.get(url)["project"] for url in urls} == {"default", "blue"}
        assert owners(blue, kind) == {"blue"}
        assert owners(heir, kind) == (set() if kind == "network-acls" else {"default"})
        assert owners(viewer, kind) == ({"blue"} if kind == "profiles" else set())
    for client in (blue, viewer):
        text = client.request(member, "GET", "/1.0/profiles?all-projects=true&recursion=1")[1]
        assert ("hunter2" in text) == (client is blue)
    assert owners(Client(), "images") == set()
    assert heir.request(member, "GET", "/1.0/registries?project=blue&all-projects=true")[0] == 403


@pytest.mark.extension("projects_force_delete")
def test_forced_deletion_removes_everything_or_refuses_first(cluster: Cluster, client: Client) -> None:
    member = cluster[1]
    url = "/1.0/projects/doomed"
    fill(cluster, "doomed")
    create(member, "doomed", "a", target="m3", profiles=["default", "own"])
    create(member, "doomed", "z", target="m3", config={"security.protection.delete": "true"})
    member.patch(url, {"config": {"trash.retention": "1d"}})
    grant(cluster, client, "doomed", "can_delete", "instance_manager")
    before = member.get(url)["used_by"]
    with pytest.raises(ApiError, match="you may not delete images"):
        client.call(member, "DELETE", f"{url}?force=1")
    with pytest.raises(ApiError, match='"z" is protected'):
        member.delete(f"{url}?force=1")
    member.patch("/1.0/instances/z?project=doomed", {"config": {"security.protection.delete": "false"}})
    catch_up(cluster, "/1.0/instances/z?project=doomed")
    with pytest.raises(ApiError, match="trash.retention=0d"):
        member.delete(f"{url}?force=1")
    assert member.get(url)["used_by"] == before
    member.patch(url, {"config": {"trash.retention": "0d"}})
    member.call("DELETE", f"{url}?force=1", timeout=120)
    assert member.request("DELETE", f"{url}?force=1")[0] == 404
    pool = cluster[3].mounted / "storage-pools/default"
    within(30, "the volumes and their descriptions are deleted", lambda: not list(pool.glob("*/doomed_*")))


@pytest.mark.release
def test_forced_deletion_stops_instances_and_spares_shared_objects(
    cluster: Cluster, cluster_fingerprint: str, client: Client
) -> None:
    member = cluster[1]
    member.post("/1.0/projects", {"name": "busy", "config": SHARED_IMAGES | {"restricted": "true"}})
    member.put("/1.0/profiles/default?project=busy", ROOT_ALONE)
    for name in ("ephemeral", "plain"):
        create(member, "busy", name, cluster_fingerprint, "m3", start=True, ephemeral=name == "ephemeral")
    grant(cluster, client, "busy", "can_delete", "operator")
    client.call(member, "DELETE", "/1.0/projects/busy?force=1")
    assert "/1.0/projects/busy" not in member.get("/1.0/projects")
    assert member.request("DELETE", "/1.0/projects/default?force=1")[0] == 403
    assert member.get(f"/1.0/images/{cluster_fingerprint}")


@pytest.mark.release
def test_forced_deletion_completes_after_its_daemon_was_killed(cluster: Cluster) -> None:
    member = cluster[1]
    fill(cluster, "halved")
    for number in range(10):
        create(member, "halved", f"c{number}", target="m3")
    with ThreadPoolExecutor() as pool:
        deletion = pool.submit(member.delete, "/1.0/projects/halved?force=1")
        within(60, "one is deleted", lambda: len(cluster[3].get("/1.0/instances?project=halved")) < 10)
        member.kill()
    assert deletion.exception()
    member.start().wait_ready()
    within(90, "the project is deleted", lambda: "/1.0/projects/halved" not in member.get("/1.0/projects"))


@pytest.mark.extension("explicit_trust_token")
@pytest.mark.extension("certificate_description")
def test_token_passes_its_description_to_the_certificate(cluster: Cluster, client: Client) -> None:
    member = cluster[2]
    body = {"type": "client", "name": "alice", "restricted": True}
    issued = json.loads(member.request("POST", "/1.0/certificates", body | {"token": True, "description": "Laptop"})[2])
    token = base64.b64encode(json.dumps(issued["metadata"]["metadata"]).encode()).decode()
    client.call(member, "POST", "/1.0/certificates", {"type": "client", "trust_token": token})
    member.put(client.url, body | {"name": "renamed"})
    assert client.call(member, "GET", client.url)["description"] == "Laptop"
    assert client.request(member, "PATCH", client.url, {"description": "Mine"})[0] == 403
    member.patch(client.url, {"description": "Lost"})
    assert member.get(client.url)["description"] == "Lost"


@pytest.mark.extension("event_lifecycle_name_and_project")
def test_lifecycle_event_names_instance_and_project(cluster: Cluster, client: Client) -> None:
    with client.trust(cluster.members, ["heir"]).events(cluster[1], "project=heir&type=lifecycle") as events:
        cluster[2].patch("/1.0/instances/web?project=heir", {"description": "Changed"})
        event = next(one["metadata"] for one in events if one["metadata"]["action"] == "instance-updated")
    assert (event["name"], event["project"]) == ("web", "heir")


@pytest.mark.extension("operation_wait")
@pytest.mark.extension("operation_requestor")
@pytest.mark.extension("operations_get_query_all_projects")
def test_outcomes_survive_a_killed_daemon(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    member = cluster[1]
    owner = cluster[3]
    client.trust(cluster.members, ["heir"])
    colleague, outsider = (Client.generate(tmp_path / name).trust(cluster.members, [name]) for name in ("heir", "blue"))

    def execute(command: str, wait: bool) -> Any:
        body = {"command": ["sh", "-c", command]}
        return client.call(member, "POST", "/1.0/instances/web/exec?project=heir", body, wait=wait)["id"]

    def history(client: Client) -> dict[str, Any]:
        listed = client.call(member, "GET", "/1.0/operations?recursion=1&all-projects=true&history=true")
        return {one["id"]: one for of_status in listed.values() for one in of_status}

    finished = execute("exit 3", wait=True)
    running = execute("sleep 10000", wait=False)
    within(30, "it is recorded", lambda: running in (owner.directory / FILE_NAME).read_text())
    assert within(30, "it is listed", lambda: history(client).get(running))["status"] == "Running"
    owner.kill()
    owner.start().wait_ready(60)

    result = within(60, "m3 responds", lambda: client.call(member, "GET", f"/1.0/operations/{finished}/wait"))
    assert (result["status"], result["metadata"]) == ("Success", {"return": 3})
    lost = within(30, "it is listed", lambda: history(client).get(running))
    assert (lost["status"], lost["err"], lost["location"]) == ("Failure", "the daemon was restarted", "m3")
    assert (lost["requestor"]["name"], lost["requestor"]["username"]) == ("alice", client.fingerprint)
    assert owner.get(f"/1.0/operations/{running}/wait") == lost
    assert "requestor" not in within(30, "it is listed", lambda: history(colleague).get(running))
    assert running not in history(outsider)
    assert outsider.request(owner, "GET", f"/1.0/operations/{running}")[0] == 404
    assert running not in str(member.get("/1.0/operations?project=heir"))
