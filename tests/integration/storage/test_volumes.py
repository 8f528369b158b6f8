"""Custom volumes and container volumes."""

from typing import Any
from urllib.parse import quote

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon

POOLS = "/1.0/storage-pools"


def test_volume_is_created_copied_renamed_and_deleted(server: Daemon) -> None:
    volumes = f"{POOLS}/default/volumes"
    server.post(f"{volumes}/custom", {"name": "v1", "description": "first", "config": {"user.a": "b"}})
    with pytest.raises(ApiError, match="Volume by that name already exists"):
        server.post(volumes, {"name": "v1", "type": "custom"})
    path = server.directory / "storage-pools/default/custom"
    (path / "default_v1/file").write_text("x")
    server.post(volumes, {"name": "v2", "type": "custom", "source": {"type": "copy", "name": "v1", "pool": "default"}})
    server.post(f"{volumes}/custom/v2", {"name": "v3"})
    assert (path / "default_v3/file").read_text() == "x"
    info = server.get(f"{volumes}?recursion=1")
    assert [(volume["name"], volume["location"]) for volume in info] == [("v1", "none"), ("v3", "none")]
    assert server.get(f"{volumes}/custom/v1")["config"] == {"user.a": "b"}
    server.patch(f"{volumes}/custom/v1?target=none", {"config": {"user.a": "", "user.c": "d"}})
    assert server.get(f"{volumes}/custom/v1")["config"] == {"user.c": "d"}
    assert server.get(f"{volumes}/custom/v1")["description"] == "first"
    for name in ("v1", "v3"):
        server.delete(f"{volumes}/custom/{name}")
    assert server.get(volumes) == [] and not list(path.iterdir())


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"type": "custom"}, "No name provided"),
        ({"name": "a/b", "type": "custom"}, "Storage volume names may not contain slashes"),
        ({"name": "v"}, "You must provide a storage volume type of the storage volume"),
        ({"name": "v", "type": "image"}, 'Currently not allowed to create storage volumes of type "image"'),
        ({"name": "v", "type": "custom", "source": {"type": "magic"}}, "Unknown source type magic"),
    ],
)
def test_invalid_volume_fails_with_lxd_error_message(server: Daemon, body: object, message: str) -> None:
    with pytest.raises(ApiError, match=message):
        server.post(f"{POOLS}/default/volumes", body)
    assert server.get(f"{POOLS}/default/volumes") == []


def test_volume_in_use_cannot_be_deleted(server: Daemon) -> None:
    server.post(f"{POOLS}/default/volumes/custom", {"name": "used"})
    disk = {"type": "disk", "path": "/mnt", "source": "custom/used", "pool": "default"}
    server.post("/1.0/profiles", {"name": "uses", "devices": {"data": disk}})
    with pytest.raises(ApiError, match="The storage volume is still in use"):
        server.delete(f"{POOLS}/default/volumes/custom/used")
    server.post(f"{POOLS}/default/volumes/custom/used", {"name": "renamed"})
    assert server.get("/1.0/profiles/uses")["devices"]["data"] == {**disk, "source": "custom/renamed"}
    server.delete("/1.0/profiles/uses")
    server.delete(f"{POOLS}/default/volumes/custom/renamed")


def test_source_of_a_copy_may_name_the_standalone_server(server: Daemon) -> None:
    """Incus's client does that."""
    volumes = f"{POOLS}/default/volumes/custom"
    location = server.get("/1.0")["environment"]["server_name"]
    server.post(volumes, {"name": "first"})
    server.post(volumes, {"name": "second", "source": {"type": "copy", "name": "first", "location": location}})
    for name in ("first", "second"):
        server.delete(f"{volumes}/{name}")


def test_stopped_instance_cannot_attach_a_volume_that_its_member_lacks(cluster: Cluster) -> None:
    api = cluster[1]
    new = {"name": "bare", "source": {"type": "none"}}
    api.post(f"{POOLS}/default/volumes/custom?target=m3", {"name": "far"})
    for name, reason in (("far", "is on m3"), ("nosuch", "Storage volume not found")):
        devices = {"devices": {"data": {"type": "disk", "path": "/srv", "source": name, "pool": "default"}}}
        with pytest.raises(ApiError, match=reason):
            api.post("/1.0/instances?target=m2", new | devices)
        api.post("/1.0/instances?target=m2", new)
        with pytest.raises(ApiError, match=reason):
            api.patch("/1.0/instances/bare", devices)
        assert api.get("/1.0/instances/bare")["devices"] == {}
        api.delete("/1.0/instances/bare")
    api.delete(f"{POOLS}/default/volumes/custom/far")


@pytest.mark.extension("storage_api_local_volume_handling")
def test_volume_is_copied_and_moved_between_pools(cluster: Cluster) -> None:
    cluster[1].post(POOLS, {"name": "far", "driver": "dir"})
    volumes, far = f"{POOLS}/default/volumes", f"{POOLS}/far/volumes"
    cluster[1].post(f"{volumes}/custom?target=m2", {"name": "data", "description": "d"})
    (cluster[2].directory / "storage-pools/default/custom/default_data/file").write_text("x")
    source = {"type": "copy", "name": "data", "pool": "default"}
    cluster[3].post(f"{far}/custom?target=m2", {"name": "copied", "source": source})
    assert (cluster[2].directory / "storage-pools/far/custom/default_copied/file").read_text() == "x"
    disk = {"type": "disk", "path": "/mnt", "source": "custom/data", "pool": "default"}
    cluster[1].post("/1.0/profiles", {"name": "moves", "devices": {"data": disk}})
    cluster[3].post(f"{volumes}/custom/data", {"name": "moved", "pool": "far"})
    assert (cluster[2].directory / "storage-pools/far/custom/default_moved/file").read_text() == "x"
    assert cluster[1].get(volumes) == []
    assert cluster[1].get(f"{far}/custom/moved")["used_by"] == ["/1.0/profiles/moves"]
    assert cluster[1].get("/1.0/profiles/moves")["devices"]["data"]["pool"] == "far"
    cluster[1].delete("/1.0/profiles/moves")
    for name in ("copied", "moved"):
        cluster[1].delete(f"{far}/custom/{name}")
    cluster[1].delete(f"{POOLS}/far")


def test_copy_keeps_a_size_that_the_target_pool_cannot_enforce(cluster: Cluster) -> None:
    """`lxc` sends all keys of the source."""
    for driver in ("btrfs", "dir"):
        cluster[1].post(POOLS, {"name": driver, "driver": driver})
    cluster[1].post(f"{POOLS}/btrfs/volumes/custom?target=m2", {"name": "small", "config": {"size": "20MB"}})
    source = {"type": "copy", "name": "small", "pool": "btrfs"}
    asked: dict[str, Any] = {"name": "large", "config": {"size": "20MB", "user.x": "y"}, "source": source}
    cluster[3].post(f"{POOLS}/dir/volumes/custom?target=m2", asked)
    assert cluster[1].get(f"{POOLS}/dir/volumes/custom/large")["config"] == asked["config"]
    cluster[3].post(f"{POOLS}/dir/volumes/custom?target=m2", asked | {"name": "other", "config": {"size": "30MB"}})
    assert cluster[1].get(f"{POOLS}/dir/volumes/custom/other")["config"] == {"size": "30MB"}
    cluster[1].delete(f"{POOLS}/dir/volumes/custom/other")
    for url in ("dir/volumes/custom/large", "btrfs/volumes/custom/small", "btrfs", "dir"):
        cluster[1].delete(f"{POOLS}/{url}")


@pytest.mark.extension("storage_api_volume_rename")
def test_volume_names_are_per_member(cluster: Cluster) -> None:
    volumes = f"{POOLS}/default/volumes"
    cluster[1].post(f"{volumes}/custom?target=m2", {"name": "v1"})
    assert (cluster[2].directory / "storage-pools/default/custom/default_v1").is_dir()
    assert cluster[3].get(f"{volumes}/custom/v1")["location"] == "m2"
    assert cluster[1].get(f"{volumes}/custom") == cluster[1].get(volumes) == [f"{volumes}/custom/v1?target=m2"]
    cluster[1].post(f"{volumes}/custom", {"name": "v1"})
    with pytest.raises(ApiError, match="more than one node has a volume named v1: select one with --target"):
        cluster[3].get(f"{volumes}/custom/v1")
    cluster[3].post(f"{volumes}/custom/v1?target=m2", {"name": "v2"})
    assert cluster[1].get(f"{volumes}/custom/v2")["location"] == "m2"
    for member, name in ((1, "v1"), (3, "v2")):
        cluster[member].delete(f"{volumes}/custom/{quote(name)}")


@pytest.mark.parametrize("prefix", ["", "custom/"])
def test_devices_follow_renamed_volume(cluster: Cluster, prefix: str) -> None:
    first, volumes = cluster[1], f"{POOLS}/default/volumes/custom"
    users = ("/1.0/containers/user", "/1.0/profiles/user")
    devices = {"data": {"type": "disk", "path": "/srv", "source": f"{prefix}old", "pool": "default"}}
    first.post(volumes, {"name": "old"})
    first.post("/1.0/containers?target=m1", {"name": "user", "source": {"type": "none"}, "devices": devices})
    first.post("/1.0/profiles", {"name": "user", "devices": devices})
    cluster[2].lxc("storage", "volume", "rename", "default", "old", "new")
    assert [first.get(url)["devices"]["data"]["source"] for url in users] == [f"{prefix}new"] * 2

    first.post(f"{volumes}?target=m2", {"name": "new"})
    with pytest.raises(ApiError, match=r"on other members. Detach it from these profiles first: user"):
        first.post(f"{volumes}/new?target=m2", {"name": "newer"})
    for url in (*users, f"{volumes}/new?target=m1", f"{volumes}/new?target=m2"):
        first.delete(url)


@pytest.mark.extension("storage")
def test_volume_is_shared_between_containers(cluster: Cluster, image: bytes) -> None:
    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    volumes = f"{POOLS}/default/volumes/custom"
    cluster[1].post(f"{volumes}?target=m2", {"name": "shared"})
    disk = {"type": "disk", "path": "/srv", "source": "shared", "pool": "default"}
    source = {"type": "image", "fingerprint": fingerprint}
    for name in ("v1", "v2"):
        body = {"name": name, "source": source, "devices": {"data": disk}}
        cluster[1].post("/1.0/containers?target=m2", body)
        cluster[1].put(f"/1.0/containers/{name}/state", {"action": "start"})
    cluster[3].lxc("exec", "v1", "--", "sh", "-c", "echo hello >/srv/file")
    assert cluster[1].lxc("exec", "v2", "--", "cat", "/srv/file").stdout == b"hello\n"
    assert (cluster[2].directory / "storage-pools/default/custom/default_shared/file").read_text() == "hello\n"
    info = cluster[3].get(f"{volumes}/shared")
    assert info["used_by"] == ["/1.0/instances/v1", "/1.0/instances/v2"]
    with pytest.raises(ApiError, match="The storage volume is still in use"):
        cluster[1].delete(f"{volumes}/shared")
    for name in ("v1", "v2"):
        cluster[1].put(f"/1.0/containers/{name}/state", {"action": "stop", "force": True})
        cluster[1].delete(f"/1.0/containers/{name}")
    cluster[1].delete(f"{volumes}/shared")
    cluster[1].delete(f"/1.0/images/{fingerprint}")


@pytest.mark.extension("storage")
def test_container_volume_has_its_own_config(cluster: Cluster) -> None:
    cluster[1].post("/1.0/containers?target=m2", {"name": "keyed", "source": {"type": "none"}})
    volume = f"{POOLS}/default/volumes/container/keyed"
    assert cluster[3].get(f"{POOLS}/default/volumes") == [volume]  # The listed URL must exist.
    cluster[3].lxc("storage", "volume", "set", "default", "container/keyed", "user.a", "b")
    cluster[3].put(volume, {"config": {"user.a": "b"}, "description": "d"})
    cluster[1].patch(volume, {"config": {"user.c": "d"}})
    for config, message in (
        ({"size": "1GB"}, r"lxd-node config device set keyed root size="),
        ({"nonsense": "x"}, 'Invalid option for volume .* option "nonsense"'),
        ({"volatile.idmap.last": "[]"}, r"The \[volatile.idmap.last\] properties cannot be changed"),
    ):
        with pytest.raises(ApiError, match=message):
            cluster[3].patch(volume, {"config": config})
    cluster[1].post("/1.0/containers/keyed", {"name": "renamed"})
    info = cluster[2].get(f"{POOLS}/default/volumes/container/renamed")
    assert (info["config"], info["description"]) == ({"user.a": "b", "user.c": "d"}, "d")
    assert (info["location"], info["used_by"]) == ("m2", ["/1.0/instances/renamed"])
    cluster[1].delete("/1.0/containers/renamed")
