"""The responses and defaults of LXD 5.0.2 under /1.0/instances, and the older ones under /1.0/containers."""

import json
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within

pytestmark = pytest.mark.slow

NEW, OLD = "/1.0/instances/c1", "/1.0/containers/c1"
VOLUMES = "/1.0/storage-pools/default/volumes"


@pytest.fixture(scope="module")
def api(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Daemon]:
    """The second member of a cluster whose first member has the container c1, with the snapshot s0."""
    body = {"name": "c1", "source": {"type": "image", "fingerprint": cluster_fingerprint}}
    cluster[2].post("/1.0/instances?target=m1", body)
    cluster[2].put(f"{VOLUMES}/container/c1", {"config": {"user.a": "1"}, "description": "root"})
    cluster[2].post(f"{NEW}/snapshots", {"name": "s0"})
    yield cluster[2]
    cluster[2].lxc("delete", "--force", "c1")


@pytest.mark.extension("instance_get_full")
def test_snapshots_and_backups_have_the_shape_of_their_path(api: Daemon) -> None:
    done = api.post(f"{NEW}/backups", {"name": "b0", "instance_only": True, "expires_at": "2100-01-01T00:00:00Z"})
    assert (done["description"], done["location"]) == ("Backing up instance", "m1")
    new, old = api.get(f"{NEW}?recursion=1"), api.get(f"{OLD}?recursion=1")
    assert (new["name"], new["state"]["status"]) == ("c1", "Stopped")
    assert "state" not in api.get(NEW)
    assert new["snapshots"] == api.get(f"{NEW}/snapshots?recursion=1") == [api.get(f"{NEW}/snapshots/s0")]
    assert [(one["name"], one["size"]) for one in new["snapshots"]] == [("s0", -1)]
    assert [one["name"] for one in old["snapshots"] + old["backups"]] == ["c1/s0", "c1/b0"]
    (backup,) = new["backups"]
    assert backup == api.get(f"{NEW}/backups/b0")
    assert (backup["name"], backup["instance_only"], backup["expires_at"]) == ("b0", True, "2100-01-01T00:00:00Z")
    assert old["backups"][0]["creation_date"] == backup["created_at"]
    assert api.request("GET", f"{NEW}/backups/b0/export")[2].startswith(b"\x1f\x8b")
    api.post(f"{NEW}/backups", {"name": "expired", "instance_only": True, "expires_at": "2000-01-01T00:00:00Z"})
    within(30, "the backup expires", lambda: api.get(f"{NEW}/backups") == [f"{NEW}/backups/b0"])
    api.delete(f"{NEW}/backups/b0")


@pytest.mark.extension("instance_file_head")
def test_file_defaults_depend_on_the_path(api: Daemon) -> None:
    def stat(path: str) -> tuple[str, ...]:
        status, headers, body = api.request("HEAD", f"{NEW}/files?path={path}")
        assert (status, body) == (200, b"") and headers["x-lxd-modified"].endswith(" +0000 UTC")
        return tuple(headers[name] for name in ("x-lxd-type", "x-lxd-uid", "x-lxd-mode", "content-length"))

    for url, name in ((NEW, "new"), (OLD, "old")):
        api.call("POST", f"{url}/files?path=/root/{name}", b"text")
    assert (stat("/root/new"), stat("/root/old")) == (("file", "0", "0644", "4"), ("file", "0", "0640", "4"))
    for url, name in ((NEW, "new"), (OLD, "old")):
        api.call("POST", f"{url}/files?path=/root/{name}", b"", {"X-LXD-uid": "7", "X-LXD-mode": "0600"})
    assert (stat("/root/new"), stat("/root/old")) == (("file", "0", "0644", "0"), ("file", "7", "0600", "0"))
    before = stat("/tmp")
    api.call("POST", f"{NEW}/files?path=/tmp", b"", {"X-LXD-type": "directory", "X-LXD-mode": "0700"})
    assert stat("/tmp") == before and before[0] == "directory"
    assert api.request("HEAD", f"{NEW}/files?path=/root/none")[0] == 404

    link = "files?path=/root/link"
    for _ in range(2):
        api.call("POST", f"{NEW}/{link}", b"new", {"X-LXD-type": "symlink"})
    with pytest.raises(ApiError, match="File exists"):
        api.call("POST", f"{NEW}/{link}", b"old", {"X-LXD-type": "symlink"})
    assert [api.request("GET", f"{url}/{link}")[2] for url in (NEW, OLD)] == [b"new", b"new\n"]


@pytest.mark.release
def test_metadata_is_patched_and_templates_are_overwritten(api: Daemon) -> None:
    _status, headers, body = api.request("GET", f"{NEW}/metadata")
    before, etag = json.loads(body)["metadata"], {"If-Match": headers["etag"]}
    api.call("PATCH", f"{NEW}/metadata", {"properties": {"added": "1"}, "expiry_date": 5}, etag)
    assert api.get(f"{NEW}/metadata") == before | {
        "properties": before["properties"] | {"added": "1"},
        "expiry_date": 5,
    }
    assert api.request("PUT", f"{NEW}/metadata", before, etag)[0] == 412
    for text in (b"first", b"second"):
        api.call("POST", f"{NEW}/metadata/templates?path=a.tpl", text)
    assert api.request("GET", f"{NEW}/metadata/templates?path=a.tpl")[2] == b"second"


@pytest.mark.release
def test_copies_and_imports_keep_volume_keys_but_not_the_uuid(api: Daemon) -> None:
    def identity(name: str) -> uuid.UUID:
        return uuid.UUID(api.get(f"/1.0/instances/{name}")["config"]["volatile.uuid"])

    original = identity("c1")
    api.post("/1.0/instances", {"name": "copied", "source": {"type": "copy", "source": "c1"}})
    api.post(f"{NEW}/backups", {"name": "b1", "compression_algorithm": "none"})
    headers = {"Content-Type": "application/octet-stream", "X-LXD-name": "imported"}
    api.call("POST", "/1.0/instances", api.request("GET", f"{NEW}/backups/b1/export")[2], headers)
    for name in ("copied", "imported"):
        for path in (name, f"{name}/snapshots/s0"):
            volume = api.get(f"{VOLUMES}/container/{path}")
            assert (volume["config"], volume["description"]) == ({"user.a": "1"}, "root"), path
        assert identity(name) != original
        api.delete(f"/1.0/instances/{name}")
    api.delete(f"{NEW}/backups/b1")
    api.put(f"{VOLUMES}/container/c1/snapshots/s0", {"description": "edited"})
    assert api.get(f"{VOLUMES}/container/c1/snapshots/s0")["description"] == "edited"
    api.lxc("config", "unset", "c1", "volatile.uuid")
    assert identity("c1") == original
    with pytest.raises(ApiError, match="Invalid UUID"):
        api.post("/1.0/instances", {"name": "x", "source": {"type": "none"}, "config": {"volatile.uuid": "x"}})
    with pytest.raises(ApiError, match="Invalid UUID"):
        api.patch("/1.0/instances/c1", {"config": {"volatile.uuid": "x"}})


@pytest.mark.extension("storage_volume_api_filtering")
def test_custom_volumes_are_filtered_and_copied_with_their_keys(api: Daemon) -> None:
    custom, source = f"{VOLUMES}/custom", {"type": "copy", "pool": "default", "name": "v1"}
    api.post(f"{custom}?target=m3", {"name": "v1", "description": "text", "config": {"user.a": "1"}})
    api.post(f"{custom}?target=m3", {"name": "v2", "source": source})
    api.post(custom, {"name": "v3"})
    for body in ({"name": "v1"}, {"name": "v2", "source": source}):
        assert api.request("POST", f"{custom}?target=m3", body)[0] == 409
    assert api.get(f"{custom}?filter=config.user.a+eq+1") == [f"{custom}/v1?target=m3", f"{custom}/v2?target=m3"]
    (copy,) = api.get(f"{VOLUMES}?recursion=1&filter=name+eq+v2")
    assert (copy["config"]["user.a"], copy["description"]) == ("1", "text")
    for url in api.get(custom):
        api.delete(url)


@pytest.mark.extension("image_types", "images_expiry", "server_supported_storage_drivers")
def test_image_and_server_fields(api: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    api.put(url, api.get(url) | {"expires_at": "3000-01-01T00:00:00Z"})
    api.patch(url, {"expires_at": "0001-01-01T00:00:00Z"})
    assert (api.get(url)["type"], api.get(url)["expires_at"]) == ("container", "3000-01-01T00:00:00Z")
    api.post("/1.0/images/aliases", {"name": "typed", "target": cluster_fingerprint})
    assert api.get("/1.0/images/aliases/typed")["type"] == "container"
    api.delete("/1.0/images/aliases/typed")
    assert api.get("/1.0/images?filter=type+eq+virtual-machine") == []
    with pytest.raises(ApiError, match="Cannot add an image of type"):
        api.post("/1.0/images", {"source": {"type": "image", "alias": "a", "image_type": "other"}})
    assert {"Name": "dir", "Version": "1", "Remote": False} in api.get("/1.0")["environment"][
        "storage_supported_drivers"
    ]


@pytest.mark.extension("instance_bulk_state_change")
def test_bulk_state_change_reaches_all_members(api: Daemon, cluster_fingerprint: str) -> None:
    def states(project: str = "default") -> dict[str, str]:
        return {one["name"]: one["status"] for one in api.get(f"/1.0/instances?recursion=1&project={project}")}

    def change(action: str, project: str = "default") -> Any:
        return api.put(f"/1.0/instances?project={project}", {"state": {"action": action, "force": True}})

    api.post(
        "/1.0/instances?target=m2", {"name": "c2", "source": {"type": "image", "fingerprint": cluster_fingerprint}}
    )
    api.post("/1.0/instances?target=m3", {"name": "empty", "source": {"type": "none"}})
    with pytest.raises(ApiError, match="^The following instances failed to update state:\n - Instance: empty: "):
        change("start")
    api.delete("/1.0/instances/empty")
    assert states() == {"c1": "Running", "c2": "Running"}
    api.post("/1.0/projects", {"name": "other"})
    assert change("stop", "other")["resources"]["instances"] == []
    api.delete("/1.0/projects/other")
    change("freeze")
    assert states() == {"c1": "Frozen", "c2": "Frozen"}
    api.put(f"{NEW}/state", {"action": "unfreeze"})
    assert change("unfreeze")["resources"]["instances"] == ["/1.0/instances/c2"]
    api.lxc("stop", "--all", "--force")
    assert states() == {"c1": "Stopped", "c2": "Stopped"}
    api.delete("/1.0/instances/c2")


@pytest.mark.release
def test_shutdown_waits_for_operations_unless_forced_or_timed_out(server: Daemon) -> None:
    def start_operation() -> str:
        """Start a migration, which waits for a peer that never connects."""
        return server.request("POST", NEW, {"migration": True})[1]["location"]

    def is_waiting() -> bool:
        return "waiting for an operation before shutting down" in server.output()

    server.post("/1.0/instances", {"name": "c1", "source": {"type": "none"}})
    operation = start_operation()
    with ThreadPoolExecutor() as threads:
        response = threads.submit(server.put, "/internal/shutdown", None)
        within(30, "the daemon waits", is_waiting)
        assert server.get(operation)["status"] == "Running"
        assert not response.done()
        server.delete(operation)
        response.result()
    assert server.process is not None
    server.process.wait(scaled_timeout(30))

    for minutes, options in (("5", ["--force"]), ("0", [])):
        server.start().wait_ready()
        server.patch("/1.0", {"config": {"core.shutdown_timeout": minutes}})
        start_operation()
        server.command("shutdown", *options)
        assert "operation failed" not in server.output()  # It was interrupted, and did not time out by itself.
