"""/1.0/instances, the endpoint that newer clients use for containers."""

import json
from contextlib import closing
from typing import Any

import pytest

from lxdnode.node.machinery.trio_util import SLICE_SIZE
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import ApiError, Cluster, Daemon, UnixConnection
from tests.harness.projects import create, lxc, temporary_project


@pytest.fixture
def other(cluster: Cluster) -> Daemon:
    """A member that does not host the container."""
    return cluster[2]


@pytest.mark.extension("instances")
def test_lifecycle_through_instances_endpoint(cluster: Cluster, other: Daemon, cluster_fingerprint: str) -> None:
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    body = {"name": "i1", "type": "container", "source": source, "start": True, "devices": {"x": DEVICE}}
    created: Any = other.post("/1.0/instances?target=m1&project=default", body)
    assert created["resources"] == {"containers": ["/1.0/containers/i1"], "instances": ["/1.0/instances/i1"]}
    info = other.get("/1.0/instances/i1?recursion=1")
    assert (info["type"], info["status"], info["location"]) == ("container", "Running", "m1")
    assert info["devices"]["x"]["user.managed-by"] == "terraform"
    assert "/1.0/instances/i1" in other.get("/1.0/instances?instance-type=container&all-projects=true")
    assert "/1.0/containers/i1" in other.get("/1.0/containers")
    assert other.get("/1.0/instances?instance-type=virtual-machine") == []
    created = other.post("/1.0/instances/i1/snapshots", {})
    assert created["resources"]["instances_snapshots"] == ["/1.0/instances/i1/snapshots/snap0"]
    assert other.get("/1.0/instances/i1/snapshots") == ["/1.0/instances/i1/snapshots/snap0"]
    assert "/1.0/instances/i1/logs/lxc.log" in other.get("/1.0/instances/i1/logs")
    other.call("POST", "/1.0/instances/i1/files?path=/root/x", b"text")
    assert other.request("GET", "/1.0/containers/i1/files?path=/root/x")[2] == b"text"
    other.put("/1.0/instances/i1/state", {"action": "stop", "force": True})
    image = other.post("/1.0/images", {"source": {"type": "instance", "name": "i1"}, "properties": {"os": "mine"}})
    other.delete(f"/1.0/images/{image['metadata']['fingerprint']}")
    other.delete("/1.0/instances/i1")
    assert "/1.0/containers/i1" not in cluster[1].get("/1.0/containers")


@pytest.mark.release
def test_long_lists_are_complete(other: Daemon) -> None:
    names = [f"c{number:03}" for number in range(SLICE_SIZE + 5)]
    with temporary_project(other, "many"):
        for name in names:
            create(other, "many", name)
        assert other.get("/1.0/instances?project=many") == [f"/1.0/instances/{name}?project=many" for name in names]
        listed = json.loads(lxc(other, "many", "list --format json"))
        assert [(one["name"], one["state"]["status"]) for one in listed] == [(name, "Stopped") for name in names]
        assert {one["location"] for one in listed} == {"m1", "m2", "m3"}
        volumes = other.get("/1.0/storage-pools/default/volumes?project=many&recursion=1")
        assert [one["name"] for one in volumes if one["type"] == "container"] == names


def test_request_for_unknown_project_is_rejected(cluster: Cluster) -> None:
    """Regression: `lxc --project staging delete web` must not delete `web` in the default project."""
    cluster[1].post("/1.0/profiles?project=default", {"name": "kept"})
    cluster[1].lxc("--project", "staging", "profile", "delete", "kept", check=False)
    for method, path in (("DELETE", "/1.0/profiles/kept"), ("GET", "/1.0/instances"), ("POST", "/1.0/profiles")):
        with pytest.raises(ApiError, match='^Project not found. Check the name "staging"$') as refused:
            cluster[1].call(method, f"{path}?project=staging", {"name": "new"} if method == "POST" else None)
        assert refused.value.code == 404
    assert cluster[1].get("/1.0/profiles?project=") == ["/1.0/profiles/default", "/1.0/profiles/kept"]
    cluster[1].delete("/1.0/profiles/kept")


DEVICE = {"type": "none", "user.managed-by": "terraform"}


def test_unknown_instance_type_is_rejected(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match="Invalid instance type"):
        cluster[1].post("/1.0/instances", {"name": "v", "type": "other", "source": {"type": "none"}})


@pytest.mark.extension("container_exec_user_group_cwd")
def test_exec_with_user_group_and_cwd(make: ContainerFactory, other: Daemon) -> None:
    box = make()
    script = 'id -u; id -g; pwd; echo "$HOME"'

    def run(*options: str) -> list[str]:
        done = other.lxc("exec", "-T", box.name, *options, "--", "sh", "-c", script)
        return done.stdout.decode().splitlines()

    assert run() == ["0", "0", "/root", "/root"]
    assert run("--user", "1000", "--group", "5", "--cwd", "/tmp") == ["1000", "5", "/tmp", ""]
    assert run("--user", "1000") == ["1000", "0", "/", ""]


def test_forwarded_get_may_have_body(cluster: Cluster, cluster_fingerprint: str) -> None:
    """Ansible sends `null` with each GET, over one connection."""
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    with closing(UnixConnection(str(cluster[2].socket), 20)) as connection:

        def ask(method: str, path: str, body: object = None) -> Any:
            connection.request(method, path, json.dumps(body))
            return json.loads(connection.getresponse().read())

        created = ask("POST", "/1.0/instances?target=m1", {"name": "i2", "source": source})
        assert ask("GET", f"{created['operation']}/wait")["metadata"]["status"] == "Success"
        assert ask("GET", "/1.0/instances/i2/state")["metadata"]["status"] == "Stopped"
    cluster[1].delete("/1.0/instances/i2")
