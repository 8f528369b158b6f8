"""The permissions of groups with real instances. These are on m1, and clients use m2."""

import base64
import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.projects import SHARED_IMAGES, create
from tests.harness.restricted import Client
from tests.harness.servers import ROOT_ALONE

pytestmark = pytest.mark.slow
SECRET = "hunter2"
INSTANCES = "/1.0/instances?project=shop"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
DISK = {"data": {"type": "disk", "pool": "default", "source": "data", "path": "/data"}}
IDENTITIES = "/1.0/auth/identities/tls"


def url(instance: str, below: str = "") -> str:
    return f"/1.0/instances/{instance}{below}?project=shop"


def permission(text: str) -> dict[str, str]:
    """Parse `ENTITLEMENT INSTANCE`, or `ENTITLEMENT` for the project."""
    entitlement, _, instance = text.partition(" ")
    kind, entity = ("instance", url(instance)) if instance else ("project", "/1.0/projects/shop")
    return {"entity_type": kind, "url": entity, "entitlement": entitlement}


class User:
    """A TLS identity with a group of its own."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.client = Client.generate(directory / "client")
        self.name = self.client.fingerprint[:12]
        self.group = f"/1.0/auth/groups/{self.name}"
        self.identity = f"{IDENTITIES}/{self.name}"
        cluster[1].post("/1.0/auth/groups", {"name": self.name})
        cluster[1].post(IDENTITIES, {"name": self.name, "certificate": self.client.pem, "groups": [self.name]})

    def allow(self, *permissions: str) -> None:
        self.cluster[1].patch(self.group, {"permissions": list(map(permission, permissions))})
        catch_up(self.cluster, self.group)

    def call(self, method: str, path: str, body: object = None, *, wait: bool = True) -> Any:
        return self.client.call(self.cluster[2], method, path, body, wait=wait)

    def is_refused(self, method: str, path: str, body: object = None) -> bool:
        try:
            self.call(method, path, body)
        except ApiError as error:
            assert "not authorized" in str(error)
            return True
        return False


def catch_up(cluster: Cluster, path: str = "/1.0/instances?all-projects=true") -> None:
    """Wait until all members agree on an object. Under load, a read barrier may time out."""
    within(60, path, lambda: all(member.get(path) == cluster[1].get(path) for member in cluster.members[1:]))


def drain(stream: Iterator[Any]) -> None:
    """Return when the server has closed a websocket, or raise TimeoutError."""
    with suppress(ConnectionError):
        list(stream)


@pytest.fixture(scope="module", autouse=True)
def shop(cluster: Cluster, cluster_fingerprint: str) -> None:
    """A restricted project with the running instance `web`, the empty instance `db`, a volume and a profile."""
    admin = cluster[1]
    config = SHARED_IMAGES | {"restricted": "true", "restricted.snapshots": "allow", "restricted.backups": "allow"}
    admin.post("/1.0/projects", {"name": "shop", "config": config | {"trash.retention": "1d"}})
    admin.put("/1.0/profiles/default?project=shop", ROOT_ALONE)
    admin.post("/1.0/profiles?project=shop", {"name": "keys", "config": {"cloud-init.user-data": f"#!{SECRET}"}})
    admin.post(f"{VOLUMES}?project=shop", {"name": "data"})
    create(admin, "shop", "web", cluster_fingerprint, "m1", start=True)
    create(admin, "shop", "db", target="m1", config={"environment.PASSWORD": SECRET}, profiles=["default", "keys"])
    admin.post(url("db", "/snapshots"), {"name": "s0"})


@pytest.fixture
def user(cluster: Cluster, tmp_path: Path) -> User:
    return User(cluster, tmp_path)


@pytest.mark.extension("access_management_tls")
def test_lxc_redeems_a_token_and_uses_one_instance(cluster: Cluster, user: User, tmp_path: Path) -> None:
    issued = cluster[1].post(IDENTITIES, {"name": "laptop", "token": True, "groups": [user.name]})
    assert cluster[1].get(f"{IDENTITIES}/laptop")["type"] == "Client certificate (pending)"
    user.allow("user web")
    token = base64.b64encode(json.dumps(issued).encode()).decode()
    laptop = Client.generate(tmp_path / "laptop")
    laptop.lxc(cluster[2], "remote", "add", "corp", cluster[2].address, "--accept-certificate", "--password", token)
    catch_up(cluster, f"{IDENTITIES}/laptop")
    assert laptop.lxc(cluster[2], "list", "corp:", "-cn", "-fcsv") == "web\n"
    laptop.lxc(cluster[2], "exec", "corp:web", "--", "sh", "-c", "echo hello > /note")
    assert laptop.lxc(cluster[2], "file", "pull", "corp:web/note", "-") == "hello\n"
    with pytest.raises(AssertionError, match="you may not start and stop"):
        laptop.lxc(cluster[2], "stop", "corp:web")


@pytest.mark.extension("access_management")
@pytest.mark.parametrize("removal", ["permission", "membership", "group", "block", "identity"])
@pytest.mark.ci_cases("permission", "block")
def test_removal_closes_terminals_and_streams_on_every_member(cluster: Cluster, user: User, removal: str) -> None:
    user.allow("user web")
    requests = {
        "permission": ("PUT", user.group, {"permissions": [permission("can_view web")]}),
        "membership": ("PUT", user.identity, {"groups": []}),
        "group": ("DELETE", user.group, None),
        "block": ("PATCH", user.identity, {"blocked": True}),
        "identity": ("DELETE", user.identity, None),
    }
    body = {"command": ["cat"], "interactive": True, "wait-for-websocket": True}
    with ExitStack() as stack:
        streams = [stack.enter_context(user.client.events(member, "project=shop")) for member in cluster.members]
        session = user.call("POST", url("web", "/exec"), body, wait=False)
        for secret in session["metadata"]["fds"].values():  # Without a certificate, only the secret names the user.
            path = f"/1.0/operations/{session['id']}/websocket?secret={secret}"
            streams.append(stack.enter_context(Client().websocket(cluster[2], path)))
        cluster[3].call(*requests[removal])
        for stream in streams:
            drain(stream)
    assert user.is_refused("POST", url("web", "/exec"), {"command": ["true"]})


def test_permission_follows_a_rename_and_ends_with_its_instance(cluster: Cluster, user: User) -> None:
    admin = cluster[1]
    create(admin, "shop", "old", target="m1")
    user.allow("can_delete old", "can_view db")
    with user.client.events(cluster[2], "project=shop&type=lifecycle") as events:
        admin.post(url("old"), {"name": "new"})
        assert any(event["metadata"]["action"] == "instance-renamed" for event in events)
        create(admin, "shop", "old", target="m1")
        catch_up(cluster)
        assert user.call("GET", INSTANCES) == [url("db"), url("new")]
        user.call("DELETE", url("new"))
        admin.patch(url("db"), {"description": "The stream is still open"})
        sources = (event["metadata"]["source"] for event in events)
        assert next(source for source in sources if source != url("new")) == url("db")
    [entry] = [one for one in admin.get("/1.0/trash?project=shop&recursion=1") if one["name"] == "new"]
    admin.post(f"/1.0/trash/{entry['id']}?project=shop", {})
    assert admin.get(user.group)["permissions"] == [permission("can_view db")]
    user.allow("can_edit new")
    admin.post(url("new"), {"migration": True, "project": "default"})
    assert admin.get(user.group)["permissions"] == [permission("can_view db")]


def test_delayed_body_does_not_reach_a_namesake(cluster: Cluster, user: User) -> None:
    create(cluster[1], "shop", "bait", target="m1")
    user.allow("can_edit bait")
    body = b'{"name": "stolen"}'
    with user.client.connect(cluster[1]) as stream:
        head = f"POST {url('bait')} HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: {len(body)}\r\n\r\n"
        stream.sendall(head.encode())
        assert stream.recv(4096).startswith(b"HTTP/1.1 100")
        cluster[1].post(url("bait"), {"name": "aside"})
        create(cluster[1], "shop", "bait", target="m1")
        stream.sendall(body)
        assert stream.recv(4096).startswith(b"HTTP/1.1 403")


def test_viewer_gets_no_secrets_even_by_filtering(cluster: Cluster, user: User) -> None:
    user.allow("viewer")
    lists = (f"{INSTANCES}&recursion=1", f"{INSTANCES}&recursion=2", "/1.0/profiles?project=shop&recursion=1")
    for path in (*lists, url("db"), url("db", "/snapshots/s0")):
        assert SECRET in str(cluster[2].get(path))
        assert SECRET not in str(user.call("GET", path))
    guess = f"{INSTANCES}&filter=config.environment.PASSWORD+eq+{SECRET}"
    assert user.call("GET", guess) == []
    user.allow("user db")
    assert url("db") in user.call("GET", guess)


def test_viewer_gets_no_output_of_health_checks(cluster: Cluster, user: User) -> None:
    check = {"healthcheck.command": "sh -c 'echo leak$((6*7)); false'", "healthcheck.interval": "5"}
    cluster[1].patch(url("web"), {"config": check})
    user.allow("viewer")
    for path in (url("web", "/state"), f"{url('web')}&recursion=1", f"{INSTANCES}&recursion=2"):
        within(60, "the output", lambda path=path: "leak42" in str(cluster[2].get(path)))
        assert "leak" not in str(user.call("GET", path))
    cluster[1].patch(url("web"), {"config": dict.fromkeys(check, "")})


def test_editor_of_one_instance_cannot_reach_other_data(cluster: Cluster, user: User) -> None:
    create(cluster[1], "shop", "own", target="m1")
    user.allow("can_edit own", "can_manage_snapshots db")
    user.call("PATCH", url("own"), {"description": "Mine"})
    assert user.is_refused("PATCH", url("own"), {"devices": DISK})
    assert user.is_refused("PUT", url("own"), {"profiles": ["default", "keys"]})
    assert user.is_refused("POST", url("own"), {"migration": True, "project": "default"})
    assert user.is_refused("POST", url("db", "/snapshots/s0"), {"migration": True, "name": "x"})
    user.allow("can_edit_storage_volumes")
    user.call("PATCH", url("own"), {"devices": DISK})


@pytest.mark.release
def test_move_of_a_group_takes_the_permission_for_each(cluster: Cluster, user: User) -> None:
    cluster[1].post(f"{VOLUMES}?project=shop&target=m1", {"name": "both"})
    cluster[1].patch("/1.0/projects/shop", {"config": {"restricted.cluster.target": "allow"}})
    for name in ("left", "right"):
        create(cluster[1], "shop", name, target="m1", devices={"data": DISK["data"] | {"source": "both"}})
    move = ("POST", f"{url('left')}&target=m2", {"migration": True, "with_group": True})
    user.allow("can_edit left")
    assert user.is_refused(*move)
    user.allow("can_edit right")
    user.call(*move)
    assert cluster[1].get(url("right"))["location"] == "m2"
    cluster[1].patch("/1.0/projects/shop", {"config": {"restricted.cluster.target": "block"}})
    for path in (url("left"), url("right")):
        cluster[1].delete(path)


def test_rollback_of_volumes_takes_the_permission_to_edit_them(cluster: Cluster, user: User) -> None:
    key = "updates.rollback_volumes"
    profile = "/1.0/profiles/rollback?project=shop"
    cluster[1].post("/1.0/profiles?project=shop", {"name": "rollback", "config": {key: "true"}})
    create(cluster[1], "shop", "app", target="m1", devices=DISK, config={"image.type": "oci"})
    user.allow("viewer", "can_edit_instances", "can_edit_profiles")
    assert user.is_refused("PATCH", url("app"), {"config": {key: "true", "updates.schedule": "@daily"}})
    assert user.is_refused("PATCH", url("app"), {"profiles": ["default", "rollback"]})
    user.call("PATCH", url("app"), {"profiles": ["default", "rollback"], "config": {key: "false"}})
    assert user.is_refused("PATCH", url("app"), {"config": {key: ""}})
    user.call("PATCH", profile, {"config": {key: "false"}})
    assert user.is_refused("PATCH", profile, {"config": {key: "true"}})
    assert user.is_refused("PATCH", profile, {"config": {key: ""}})

    cluster[1].patch(url("app"), {"config": {key: "true"}})
    user.call("PATCH", url("app"), {"description": "Still editable"})
    user.allow("viewer", "can_edit_profiles", "can_edit_storage_volumes")
    user.call("PATCH", profile, {"config": {key: "true"}})
    cluster[1].delete(url("app"))
    cluster[1].delete(profile)


def test_editor_of_one_instance_cannot_unpack_hidden_images(
    cluster: Cluster, user: User, cluster_fingerprint: str
) -> None:
    create(cluster[1], "shop", "blank", target="m1")
    user.allow("can_edit blank")
    body = {"source": {"type": "image", "fingerprint": cluster_fingerprint[:2]}}
    assert user.is_refused("POST", url("blank", "/rebuild"), body)
    redirected = {"config": {"image.oci.reference": "registry.example/private:1"}}
    assert user.is_refused("PATCH", url("blank"), redirected)
    user.allow("can_view_images")
    user.call("PATCH", url("blank"), redirected)
    user.call("POST", url("blank", "/rebuild"), {"source": {"type": "image", "fingerprint": cluster_fingerprint}})


def test_creator_cannot_copy_or_overwrite_what_it_may_only_view(cluster: Cluster, user: User) -> None:
    user.allow("viewer", "can_create_instances", "can_create_storage_volumes", "can_create_profiles")
    source = {"type": "copy", "source": "db"}
    copy = {"name": "copy", "source": source}
    assert user.is_refused("POST", INSTANCES, copy)
    assert user.is_refused("POST", INSTANCES, {"name": "x", "source": {"type": "none"}, "devices": DISK})
    assert user.is_refused("POST", "/1.0/profiles?project=shop", {"name": "x", "devices": DISK})
    assert user.is_refused("POST", f"{VOLUMES}?project=shop", {"name": "x", "source": {"type": "copy", "name": "data"}})
    user.allow("can_access_files db")
    assert user.is_refused("POST", url("db"), {"name": "renamed"})
    assert user.client.request(cluster[2], "POST", f"{INSTANCES}&target=m3", copy)[0] == 403
    override = {"entity_type": "server", "url": "/1.0", "entitlement": "can_override_cluster_target_restriction"}
    cluster[1].patch(user.group, {"permissions": [override]})
    catch_up(cluster, user.group)
    user.call("POST", f"{INSTANCES}&target=m3", copy)
    catch_up(cluster)
    assert user.is_refused("POST", INSTANCES, {"name": "copy", "source": source | {"refresh": True}})


def test_volume_manager_cannot_touch_instances_in_the_trash(cluster: Cluster, user: User) -> None:
    trash = "/1.0/trash?project=shop"
    create(cluster[1], "shop", "gone", target="m1")
    cluster[1].delete(url("gone"))
    entry = cluster[1].get(trash)[0]
    user.allow("storage_volume_manager")
    assert user.call("GET", trash) == []
    assert user.is_refused("GET", entry) and user.is_refused("POST", entry, {})
    assert user.is_refused("DELETE", entry) and user.is_refused("DELETE", trash)


def test_permissions_survive_a_killed_daemon(cluster: Cluster, user: User) -> None:
    user.allow("can_view db")
    cluster[2].kill()
    cluster[2].start().wait_ready()
    within(60, "the instance", lambda: user.call("GET", INSTANCES) == [url("db")])


def test_user_of_an_instance_sees_no_history_of_its_namesake(cluster: Cluster, user: User) -> None:
    admin = cluster[1]
    history = "/1.0/operations?recursion=1&project=shop&history=true"
    create(admin, "shop", "namesake", target="m1")
    with pytest.raises(ApiError, match="already stopped"):
        admin.put(url("namesake", "/state"), {"action": "stop"})
    admin.delete(url("namesake"))
    create(admin, "shop", "namesake", target="m1")
    user.allow("user namesake")
    within(30, "the failure is listed", lambda: "already stopped" in str(admin.get(history)))
    assert "already stopped" not in str(user.call("GET", history))
    admin.delete(url("namesake"))
