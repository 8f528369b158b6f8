"""Storage pools on a standalone server and in a cluster."""

import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within

POOLS = "/1.0/storage-pools"


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        ({}, 400, "No name provided"),
        ({"name": "a/b", "driver": "dir"}, 400, "Storage pool names may not contain slashes"),
        ({"name": "p"}, 400, "No driver provided"),
        ({"name": "p", "driver": "ext4"}, 400, "Unknown driver"),
        (
            {"name": "p", "driver": "ceph", "config": {"source": "a", "ceph.osd.pool_name": "b"}},
            500,
            'The "source" and "ceph.osd.pool_name" property must not differ for CEPH OSD storage pools',
        ),
        ({"name": "default", "driver": "dir"}, 409, "The storage pool already exists"),
        ({"name": "p", "driver": "dir", "config": {"x": "y"}}, 400, 'Invalid option "x"'),
        (
            {"name": "p", "driver": "dir", "config": {"size": "1GB"}},
            400,
            'Invalid option "size"',
        ),
        ({"name": "p", "driver": "dir", "config": {"source": "x"}}, 400, 'invalid "source" property'),
    ],
)
def test_invalid_pool_fails_with_lxd_error_message(server: Daemon, body: object, code: int, message: str) -> None:
    with pytest.raises(ApiError, match=r".") as refused:
        server.post(POOLS, body)
    assert (refused.value.code, str(refused.value)[: len(message)]) == (code, message)
    assert server.get(POOLS) == [f"{POOLS}/default"]


def test_dir_pool_uses_given_source(server: Daemon, directory: Path) -> None:
    source = directory / "elsewhere"
    server.post(POOLS, {"name": "p1", "driver": "dir", "config": {"source": str(source)}})
    assert server.get(f"{POOLS}/p1")["config"] == {"source": str(source), "volatile.initial_source": str(source)}
    server.patch(f"{POOLS}/p1", {"config": {"volume.size": "1GiB"}})  # Not enforced without project quotas.
    server.post(f"{POOLS}/p1/volumes/custom", {"name": "v1"})
    assert (source / "custom/default_v1").is_dir()
    resources = server.get(f"{POOLS}/p1/resources")
    assert resources["space"]["total"] > resources["space"]["used"] > 0
    with pytest.raises(ApiError, match="The storage pool is currently in use. It has volumes attached to it"):
        server.delete(f"{POOLS}/p1")
    server.delete(f"{POOLS}/p1/volumes/custom/v1")
    server.delete(f"{POOLS}/p1")
    assert not source.exists()


def test_dir_pool_source_is_remounted_after_restart(server: Daemon, directory: Path) -> None:
    source = directory / "remounted"
    server.post(POOLS, {"name": "p5", "driver": "dir", "config": {"source": str(source)}})
    server.post(f"{POOLS}/p5/volumes/custom", {"name": "v1"})
    server.kill()  # This drops the mount namespace and the pool's bind mount.
    server.start().wait_ready()
    server.post(f"{POOLS}/p5/volumes/custom", {"name": "v2"})
    assert {path.name for path in (source / "custom").iterdir()} == {"default_v1", "default_v2"}
    for name in ("v1", "v2"):
        server.delete(f"{POOLS}/p5/volumes/custom/{name}")
    server.delete(f"{POOLS}/p5")


def test_non_empty_source_is_neither_used_nor_deleted(server: Daemon, directory: Path) -> None:
    source = directory / "precious"
    source.mkdir()
    (source / "file").write_text("x")
    with pytest.raises(ApiError, match="The provided directory is not empty"):
        server.post(POOLS, {"name": "p2", "driver": "dir", "config": {"source": str(source)}})
    with pytest.raises(ApiError, match='has "file", which is not part of a storage pool'):
        server.post(POOLS, {"name": "p2", "driver": "dir", "config": {"source": str(source), "source.recover": "true"}})
    within(5, "the pool is rolled back", lambda: server.get(POOLS) == [f"{POOLS}/default"])
    assert (source / "file").read_text() == "x"


def test_only_mutable_pool_keys_can_change(server: Daemon) -> None:
    status, headers, _body = server.request("GET", f"{POOLS}/default")
    assert status == 200
    server.patch(f"{POOLS}/default", {"config": {"rsync.bwlimit": "100", "user.note": "x"}})
    info = server.get(f"{POOLS}/default")
    assert info["config"]["rsync.bwlimit"] == "100" and info["config"]["source"]
    stale = {"If-Match": headers["etag"]}
    assert server.request("PUT", f"{POOLS}/default", {"config": info["config"]}, stale)[0] == 412
    with pytest.raises(ApiError, match=r'The \[source\] properties cannot be changed for "dir" storage pools'):
        server.put(f"{POOLS}/default", {"config": {}})
    server.put(f"{POOLS}/default", {"config": {"source": info["config"]["source"]}, "description": "d"})
    assert server.get(f"{POOLS}/default")["description"] == "d"
    assert "user.note" not in server.get(f"{POOLS}/default")["config"]


@pytest.mark.extension("storage_rsync_bwlimit")
@pytest.mark.slow
def test_rsync_bwlimit_limits_copies(server: Daemon) -> None:
    devices = {"root": {"type": "disk", "path": "/", "pool": "slow"}}
    server.post(POOLS, {"name": "slow", "driver": "dir", "config": {"rsync.bwlimit": "1MB"}})
    server.post("/1.0/containers", {"name": "big", "source": {"type": "none"}, "devices": devices})
    server.call("POST", "/1.0/containers/big/files?path=/noise", os.urandom(3_000_000))

    def seconds(change: Callable[[], object]) -> float:
        started = time.monotonic()
        change()
        return time.monotonic() - started

    def copy(name: str) -> Callable[[], object]:
        return lambda: server.post("/1.0/containers", {"name": name, "source": {"type": "copy", "source": "big"}})

    try:
        assert seconds(copy("one")) > 2
        assert seconds(lambda: server.post("/1.0/containers/big/snapshots", {"name": "s"})) > 2
        server.patch(f"{POOLS}/slow", {"config": {"rsync.bwlimit": "0"}})
        server.call("POST", "/1.0/containers/big/files?path=/noise", os.urandom(60_000_000))
        assert seconds(copy("two")) < 55  # Only has to be less than the former limit would allow.
    finally:
        for name in ("big", "one", "two"):
            server.lxc("delete", name, check=False)
        server.delete(f"{POOLS}/slow")


def test_pool_used_by_profile_cannot_be_deleted(server: Daemon) -> None:
    server.post(POOLS, {"name": "p3", "driver": "dir"})
    disk = {"type": "disk", "path": "/mnt", "source": "v", "pool": "p3"}
    server.post("/1.0/profiles", {"name": "uses-p3", "devices": {"data": disk}})
    with pytest.raises(ApiError, match="currently in use. It has profiles using it: uses-p3"):
        server.delete(f"{POOLS}/p3")
    assert server.get(f"{POOLS}/p3")["used_by"] == ["/1.0/profiles/uses-p3"]
    server.delete("/1.0/profiles/uses-p3")
    server.delete(f"{POOLS}/p3")


def test_orphaned_data_is_listed_and_kept(server: Daemon) -> None:
    server.post(f"{POOLS}/default/volumes/custom", {"name": "known"})
    stray = server.directory / "storage-pools/default/custom/default_stray"
    stray.mkdir()
    (stray / "file").write_text("x")
    (server.directory / "images").mkdir(exist_ok=True)
    lost = server.directory / "images" / ("0" * 64)
    lost.write_text("x")
    within(10, "doctor names the volume", lambda: "default_stray" in server.doctor())
    assert f"Image file {lost} " in server.doctor()
    assert server.get("/internal/cluster/status")["unknown"] == [str(stray)]
    server.kill()
    server.start().wait_ready()
    with pytest.raises(ApiError, match="exists already but has no database record"):
        server.post(f"{POOLS}/default/volumes/custom", {"name": "stray"})
    assert (stray / "file").read_text() == "x" and lost.exists()
    shutil.rmtree(stray)
    lost.unlink()
    server.delete(f"{POOLS}/default/volumes/custom/known")
    assert server.get("/internal/cluster/status")["unknown"] == []


def test_lxc_manages_pools_and_volumes(server: Daemon) -> None:
    server.lxc("storage", "create", "p4", "dir", "user.a=b")
    server.lxc("storage", "volume", "create", "p4", "v1")
    assert b"v1" in server.lxc("storage", "volume", "list", "p4").stdout
    server.lxc("storage", "volume", "set", "p4", "v1", "user.x", "y")
    assert server.lxc("storage", "volume", "get", "p4", "v1", "user.x").stdout.strip() == b"y"
    server.lxc("storage", "volume", "copy", "p4/v1", "p4/v2")
    server.lxc("storage", "volume", "rename", "p4", "v2", "v3")
    server.lxc("storage", "volume", "move", "p4/v3", "default/v4")
    server.lxc("storage", "volume", "delete", "default", "v4")
    server.lxc("storage", "volume", "delete", "p4", "v1")
    server.lxc("storage", "delete", "p4")


# In a cluster.


def test_pool_is_created_on_all_members_in_one_request(cluster: Cluster) -> None:
    cluster[2].post(POOLS, {"name": "one", "driver": "dir"})
    for member in cluster.members:
        assert (member.directory / "storage-pools/one").is_dir()
        info = member.get(f"{POOLS}/one")
        assert (info["status"], info["locations"], info["config"]) == ("Created", ["m1", "m2", "m3"], {})
        own = member.get(f"{POOLS}/one?target={member.name}")["config"]
        assert own == {"source": str(member.directory / "storage-pools/one")}
    with pytest.raises(ApiError, match="node-specific config key source can't be changed"):
        cluster[1].patch(f"{POOLS}/one", {"config": {"source": "/x"}})
    cluster[3].patch(f"{POOLS}/one", {"config": {"rsync.bwlimit": "10"}})
    assert cluster[1].get(f"{POOLS}/one")["config"] == {"rsync.bwlimit": "10"}
    cluster[3].delete(f"{POOLS}/one")
    assert not any((member.directory / "storage-pools/one").exists() for member in cluster.members)


@pytest.mark.extension("storage_volatile_initial_source")
def test_pool_is_defined_per_member_and_then_created(cluster: Cluster, directory: Path) -> None:
    def define(target: str, **config: str) -> None:
        cluster[1].post(f"{POOLS}?target={target}", {"name": "two", "driver": "dir", "config": config})

    with pytest.raises(ApiError, match='Config key "rsync.bwlimit" may not be used as member-specific key'):
        define("m1", **{"rsync.bwlimit": "1"})
    with pytest.raises(ApiError, match='Cluster member not found. Check the name "m9"') as missing:
        define("m9")
    assert missing.value.code == 404
    define("m1")
    define("m2", source=str(directory / "two-on-m2"))
    with pytest.raises(ApiError, match='The storage pool already defined on member "m2"'):
        define("m2")
    info = cluster[3].get(f"{POOLS}/two")
    assert (info["status"], info["locations"]) == ("Pending", ["m1", "m2"])
    with pytest.raises(ApiError, match="Pool not defined on nodes: m3"):
        cluster[1].post(POOLS, {"name": "two", "driver": "dir"})
    define("m3")
    with pytest.raises(ApiError, match="Config key 'source' is node-specific"):
        cluster[1].post(POOLS, {"name": "two", "driver": "dir", "config": {"source": "/x"}})
    cluster[3].post(POOLS, {"name": "two", "driver": "dir", "description": "d"})
    own = cluster[1].get(f"{POOLS}/two?target=m2")["config"]
    assert own["source"] == own["volatile.initial_source"] == str(directory / "two-on-m2")
    assert cluster[1].get(f"{POOLS}/two")["status"] == "Created"
    with pytest.raises(ApiError, match="pool is not in pending state"):
        define("m1")
    cluster[1].delete(f"{POOLS}/two")
    assert not (directory / "two-on-m2").exists()


def test_failing_member_is_named_and_pool_is_rolled_back(cluster: Cluster) -> None:
    blocked = cluster[2].directory / "storage-pools/three"
    blocked.mkdir(parents=True)
    (blocked / "file").write_text("x")
    with pytest.raises(ApiError, match="member m2: The provided directory is not empty"):
        cluster[1].post(POOLS, {"name": "three", "driver": "dir"})
    assert f"{POOLS}/three" not in cluster[3].get(POOLS)
    within(5, "m1 and m3 remove the pool", lambda: not _on(cluster, "three", 1) and not _on(cluster, "three", 3))
    assert (blocked / "file").read_text() == "x"
    (blocked / "file").unlink()
    cluster[1].post(POOLS, {"name": "three", "driver": "dir"})
    cluster[1].delete(f"{POOLS}/three")


def test_rollback_keeps_recovered_pool_without_volumes(cluster: Cluster, directory: Path) -> None:
    (images := directory / "recovered/images").mkdir(parents=True)
    for target, name in (("m1", "recovered"), ("m2", "missing")):
        config = {"source": str(directory / name), "source.recover": "true"}
        cluster[1].post(f"{POOLS}?target={target}", {"name": "old", "driver": "dir", "config": config})
    cluster[1].post(f"{POOLS}?target=m3", {"name": "old", "driver": "dir"})
    with pytest.raises(ApiError, match="member m2: .* does not exist"):
        cluster[1].post(POOLS, {"name": "old", "driver": "dir"})
    within(10, "m1 and m3 remove the pool", lambda: not _on(cluster, "old", 1) and not _on(cluster, "old", 3))
    assert images.is_dir()


def _plant(cluster: Cluster, pool: str) -> Path:
    """Create a pool with an orphaned volume on m3 and return a file in that volume."""
    cluster[1].post(POOLS, {"name": pool, "driver": "dir"})
    file = cluster[3].directory / "storage-pools" / pool / "custom/stray/file"
    file.parent.mkdir(parents=True)
    file.touch()
    return file


def test_pool_with_orphaned_volume_cannot_be_deleted(cluster: Cluster) -> None:
    file = _plant(cluster, "holds")
    for asked in (1, 3):
        with pytest.raises(ApiError, match=r"volumes with no database record on m3: .*custom/stray.* forget"):
            cluster[asked].delete(f"{POOLS}/holds")
    assert file.exists()
    cluster[3].command("forget", "--yes", "holds/custom/stray")
    cluster[1].delete(f"{POOLS}/holds")
    assert not _on(cluster, "holds", 3)


@pytest.mark.release
def test_offline_member_keeps_orphans_of_deleted_pool(cluster: Cluster) -> None:
    file = _plant(cluster, "keeps")
    cluster[3].kill()
    within(10, "the pool is deleted without m3", lambda: cluster[1].delete(f"{POOLS}/keeps") or True)
    cluster[3].start().wait_ready()
    within(10, "m3 logs that it keeps the data", lambda: "keeping storage pool data on disk" in cluster[3].output())
    assert file.exists()


def _on(cluster: Cluster, pool: str, number: int) -> bool:
    return (cluster[number].directory / "storage-pools" / pool).exists()


@pytest.mark.release
def test_offline_member_catches_up_on_pools(cluster: Cluster) -> None:
    cluster[1].post(POOLS, {"name": "old", "driver": "dir"})
    cluster[3].kill()
    within(10, "a pool is created without m3", lambda: cluster[1].post(POOLS, {"name": "new", "driver": "dir"}) is None)
    cluster[1].delete(f"{POOLS}/old")
    assert cluster[2].get(f"{POOLS}/new")["status"] == "Created"
    assert f"{POOLS}/old" not in cluster[2].get(POOLS)
    cluster[1].post(POOLS, {"name": "old", "driver": "dir"})
    cluster[3].start().wait_ready()
    within(10, "m3 has the new pool", lambda: _on(cluster, "new", 3))
    within(10, "m3 has the recreated pool", lambda: cluster[3].get(f"{POOLS}/old?target=m3")["config"].get("source"))
    for name in ("old", "new"):
        cluster[2].delete(f"{POOLS}/{name}")
    assert not _on(cluster, "old", 3) and not _on(cluster, "new", 3)


@pytest.mark.release
def test_leader_finishes_pool_creation_of_dead_member(cluster: Cluster) -> None:
    within(10, "there are three voters", lambda: _voters(cluster) == 3)
    cluster[3].signal(signal.SIGSTOP)
    asked = threading.Thread(target=_ask_in_vain, args=(cluster[2],))
    asked.start()
    within(5, "pool creation has begun", lambda: _on(cluster, "begun", 1))
    cluster[2].kill()
    cluster[3].signal(signal.SIGCONT)
    asked.join()
    within(10, "a new leader is elected", lambda: cluster[1].get(POOLS))
    assert cluster[1].get(f"{POOLS}/begun")["status"] == "Pending"
    within(45, "the leader completes the pool", lambda: cluster[1].get(f"{POOLS}/begun")["status"] == "Created")
    cluster[2].start().wait_ready()
    within(10, "m2 has the pool", lambda: _on(cluster, "begun", 2))
    cluster[1].delete(f"{POOLS}/begun")


def _voters(cluster: Cluster) -> int:
    members = cluster[1].get("/internal/cluster/status")["members"]
    return sum(member["role"] != "spare" for member in members)


def _ask_in_vain(member: Daemon) -> None:
    with pytest.raises(OSError, match=r".*"):
        member.post(POOLS, {"name": "begun", "driver": "dir"})
