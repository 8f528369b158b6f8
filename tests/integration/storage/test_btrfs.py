"""Containers and custom volumes on btrfs pools."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.metrics import scrape

POOL = "/1.0/storage-pools/fast"


@pytest.fixture
def pool(server: Daemon, image: bytes) -> Iterator[Daemon]:
    """A server with the btrfs pool `fast` and the image `busybox`. Both are deleted afterwards."""
    fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    server.post("/1.0/images/aliases", {"name": "busybox", "target": fingerprint})
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield server
    for name in server.lxc("list", "--format", "csv", "--columns", "n").stdout.decode().split():
        server.lxc("delete", "--force", name)
    server.delete(POOL)
    server.delete(f"/1.0/images/{fingerprint}")
    assert not list((server.directory / "disks").iterdir())


def _on_host(server: Daemon, *command: str | Path) -> str:
    """Run a command in the server's mount namespace."""
    assert server.process is not None
    enter = ["nsenter", "-t", str(server.process.pid), "--mount"]
    done = subprocess.run([*enter, *command], capture_output=True, text=True)
    return done.stdout + done.stderr


def _mounted(server: Daemon) -> list[str]:
    return (
        _on_host(server, "findmnt", "-n", "-o", "OPTIONS", server.directory / "storage-pools/fast").strip().split(",")
    )


@pytest.mark.extension("storage_btrfs_mount_options")
@pytest.mark.slow
def test_mount_options_apply_immediately(pool: Daemon) -> None:
    assert "noatime" not in _mounted(pool)
    pool.lxc("storage", "set", "fast", "btrfs.mount_options", "noatime")
    assert "noatime" in _mounted(pool)
    with pytest.raises(ApiError, match="mount .* failed"):
        pool.patch(POOL, {"config": {"btrfs.mount_options": "nonsense"}})
    with pytest.raises(ApiError, match="subvol and subvolid cannot be used"):
        pool.patch(POOL, {"config": {"btrfs.mount_options": "subvol=x"}})
    assert pool.get(POOL)["config"]["btrfs.mount_options"] == "noatime"


def test_concurrent_rejected_mount_options_change_nothing(pool: Daemon) -> None:
    def change(options: str) -> str:
        time.sleep(options.count("s") / 100)  # Stagger the requests so that each overlaps the previous one.
        try:
            pool.patch(POOL, {"config": {"btrfs.mount_options": options}})
        except ApiError as error:
            return str(error)
        return ""

    pool.patch(POOL, {"config": {"btrfs.mount_options": "noatime"}})
    with ThreadPoolExecutor(4) as clients:
        for _ in range(8):
            refusals = list(clients.map(change, ["x", "xs", "xss", "xsss"]))
            assert all("mount" in one or "is being updated" in one for one in refusals), refusals
            assert pool.get(POOL)["config"]["btrfs.mount_options"] == "noatime"
    assert "noatime" in _mounted(pool)


@pytest.mark.extension("snapshot_disk_usage", "storage_volume_state_total")
def test_container_copy_restore_and_quota(pool: Daemon) -> None:
    def run(*command: str, check: bool = True) -> str:
        return pool.lxc("exec", "c1", "--", *command, check=check).stdout.decode()

    pool.lxc("launch", "busybox", "c1", "--storage", "fast")
    pool.lxc("config", "device", "set", "c1", "root", "size", "50MiB")
    run("sh", "-c", "echo before >/root/note")
    pool.lxc("snapshot", "c1", "s1")
    run("sh", "-c", "echo after >/root/note")
    pool.lxc("copy", "c1", "c2")
    pool.lxc("start", "c2")
    assert pool.lxc("exec", "c2", "--", "cat", "/root/note").stdout == b"after\n"
    pool.lxc("restore", "c1", "s1")
    assert run("cat", "/root/note") == "before\n"
    run("dd", "if=/dev/urandom", "of=/root/large", "bs=1M", "count=80", check=False)
    assert 40 << 20 < int(run("stat", "-c", "%s", "/root/large")) < 55 << 20
    run("sync")
    assert pool.get("/1.0/containers/c1/state")["disk"]["root"]["usage"] > 40 << 20
    usage = pool.get(f"{POOL}/volumes/container/c1/state")["usage"]
    assert usage["total"] == 50 << 20 and usage["used"] > 40 << 20
    pool.lxc("snapshot", "c1", "s2")
    pool.lxc("stop", "--force", "c1")
    assert pool.get("/1.0/instances/c1/state")["disk"]["root"]["usage"] > 40 << 20
    small, large = pool.get("/1.0/instances/c1/snapshots?recursion=1")
    assert 0 < small["size"] < 40 << 20 < large["size"]


def test_profile_root_size_applies_to_existing_container(pool: Daemon) -> None:
    def fill() -> int:
        """Return how many MiB can be written in the container."""
        script = "rm -f /root/x; sync; dd if=/dev/urandom of=/root/x bs=1M count=60; stat -c %s /root/x"
        return int(pool.lxc("exec", "c1", "--", "sh", "-c", script).stdout) >> 20

    root = {"type": "disk", "path": "/", "pool": "fast"}
    pool.post("/1.0/profiles", {"name": "sized", "devices": {"root": root}})
    pool.lxc("launch", "busybox", "c1", "--profile", "sized")
    pool.lxc("profile", "device", "set", "sized", "root", "size", "20MiB")
    assert fill() < 20
    pool.lxc("stop", "--force", "c1")
    pool.lxc("profile", "device", "set", "sized", "root", "size", "40MiB")
    pool.lxc("start", "c1")
    assert 20 < fill() < 40
    pool.lxc("profile", "device", "set", "sized", "root", "size", "5MiB")  # Less than is already in use.
    pool.lxc("profile", "device", "unset", "sized", "root", "size")
    assert fill() == 60
    pool.lxc("delete", "--force", "c1")
    pool.delete("/1.0/profiles/sized")


@pytest.mark.release
def test_optimized_export_of_container_at_quota(pool: Daemon, tmp_path: Path) -> None:
    path, large = "/1.0/containers/{}/files?path=/root/large", os.urandom(8 << 20)
    pool.lxc("init", "busybox", "c1", "--storage", "fast")
    pool.call("POST", path.format("c1"), large)
    pool.lxc("config", "device", "set", "c1", "root", "size", "8MiB")
    pool.lxc("snapshot", "c1", "full")
    pool.lxc("export", "c1", f"{tmp_path}/backup", "--optimized-storage")
    pool.lxc("import", f"{tmp_path}/backup", "c2")
    for name in ("c1", "c2"):
        assert pool.request("GET", path.format(name))[2] == large
        with pytest.raises(ApiError, match="Disk quota exceeded"):
            pool.call("POST", path.format(name) + "r", large)


def test_custom_volume_quota_is_enforced(pool: Daemon) -> None:
    volume = f"{POOL}/volumes/custom/data"
    pool.post(f"{POOL}/volumes/custom", {"name": "data", "config": {"size": "10MiB"}})
    file = pool.directory / "storage-pools/fast/custom/default_data/file"
    write = ("dd", "if=/dev/urandom", f"of={file}", "bs=1M", "count=20", "conv=fsync")
    assert "Disk quota exceeded" in _on_host(pool, *write)
    pool.patch(volume, {"config": {"size": "40MiB"}})
    assert "Disk quota exceeded" not in _on_host(pool, *write)
    pool.delete(volume)


@pytest.mark.release
def test_nearly_full_pool_is_reported_in_log_and_by_doctor(pool: Daemon) -> None:
    directory = pool.mounted / "storage-pools/fast"
    space = os.statvfs(directory)
    with (directory / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize * 93 // 100)
        os.fsync(file.fileno())
    pool.terminate()  # Usage is checked at startup and then once a minute.
    pool.start().wait_ready()
    message = 'Storage pool "fast" has used 93% of its space'
    within(10, "doctor shows the warning", lambda: message in pool.doctor())
    within(10, "the warning is logged", lambda: f"{message}: delete" in pool.output())
    assert scrape(pool).value("lxd_node_storage_pool_usage_ratio", pool="fast") == pytest.approx(0.93, abs=0.02)
    (pool.mounted / "storage-pools/fast/filler").unlink()  # A pool with foreign files would keep its loop file.


@pytest.mark.slow
def test_pool_is_remounted_after_reboot(pool: Daemon) -> None:
    pool.lxc("launch", "busybox", "c1", "--storage", "fast")
    pool.lxc("stop", "--force", "c1")
    pool.stop()  # This drops the daemon's mounts, as a reboot does.
    pool.start().wait_ready()
    pool.lxc("start", "c1")
    info = json.loads(pool.lxc("query", POOL).stdout)
    assert info["config"] == {"size": "1GiB", "source": str(pool.directory / "disks/fast.img")}


@pytest.mark.release
def test_each_member_has_its_own_loop_file(cluster: Cluster) -> None:
    for number in (1, 2, 3):
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=200MiB", "--target", f"m{number}")
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    for number in (1, 2, 3):
        assert (cluster[number].directory / "disks/fast.img").stat().st_size == 200 << 20
    cluster[2].delete(POOL)
    assert not (cluster[3].directory / "disks/fast.img").exists()


@pytest.mark.release
def test_move_preserves_shared_extents_and_quota(cluster: Cluster, image: bytes) -> None:
    def used(member: str) -> int:
        resources: dict[str, dict[str, int]] = cluster[1].get(f"{POOL}/resources?target={member}")
        return resources["space"]["used"]

    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    for number in (1, 2, 3):
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=1GiB", "--target", f"m{number}")
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    cluster[1].lxc("init", fingerprint, "c1", "--storage", "fast", "--target", "m2")
    cluster[1].lxc("config", "device", "set", "c1", "root", "size", "200MiB")
    path, large = "/1.0/containers/c1/files?path=/root", os.urandom(60 << 20)
    cluster[1].call("POST", f"{path}/large", large)
    for number in range(3):
        cluster[1].call("POST", f"{path}/count", str(number).encode())
        cluster[1].lxc("snapshot", "c1", f"s{number}")
    cluster[1].call("POST", f"{path}/count", b"now")

    cluster[1].lxc("move", "c1", "--target", "m3")

    assert used("m1") < len(large) < used("m3") < 2 * len(large)
    assert cluster[1].request("GET", f"{path}/large")[2] == large
    assert cluster[1].request("GET", f"{path}/count")[2] == b"now"
    with pytest.raises(ApiError, match="Disk quota exceeded"):
        cluster[1].call("POST", f"{path}/more", os.urandom(160 << 20))
    for number in range(3):
        cluster[1].lxc("restore", "c1", f"s{number}")
        assert cluster[1].request("GET", f"{path}/count")[2] == str(number).encode()
    assert not list((cluster[3].mounted / "storage-pools/fast/images").glob(".streams-*"))
    cluster[1].lxc("delete", "c1")
    cluster[1].delete(POOL)
    cluster[1].delete(f"/1.0/images/{fingerprint}")


@pytest.mark.extension("storage_pool_loop_resize")
@pytest.mark.slow
def test_pool_resize_affects_only_target_member(cluster: Cluster) -> None:
    def sizes() -> list[int]:
        return [one.get("/1.0/storage-pools/small/resources")["space"]["total"] >> 20 for one in cluster.members]

    def refusal(*arguments: str) -> str:
        return cluster[1].lxc("storage", "set", "small", *arguments, check=False).stderr.decode()

    for member in cluster.members:
        cluster[1].lxc("storage", "create", "small", "btrfs", "size=256MiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "small", "btrfs")
    cluster[1].lxc("storage", "set", "small", "size=512MiB", "--target", "m2")
    assert sizes() == [256, 512, 256]
    assert "cannot shrink" in refusal("size=300MiB", "--target", "m2")
    assert "without --target" in refusal("size=1GiB")
    assert "Only node-specific" in refusal("user.a=1", "--target", "m2")
    assert cluster[3].get("/1.0/storage-pools/small?target=m2")["config"]["size"] == "512MiB"
    cluster[1].lxc("storage", "delete", "small")


def test_pool_resize_below_kernel_minimum_is_rejected(pool: Daemon) -> None:
    pool.lxc("storage", "create", "tiny", "btrfs", "size=200MiB")
    try:
        assert b"at least 256MiB" in pool.lxc("storage", "set", "tiny", "size=250MiB", check=False).stderr
        pool.lxc("storage", "set", "tiny", "size=256MiB")
        assert pool.get("/1.0/storage-pools/tiny/resources")["space"]["total"] == 256 << 20
    finally:
        pool.lxc("storage", "delete", "tiny")


def test_pool_resize_completes_after_crash(pool: Daemon) -> None:
    (pool.directory / "disks/.fast.img.grows").touch()
    os.truncate(pool.directory / "disks/fast.img", 2 << 30)
    pool.lxc("storage", "set", "fast", "size=2GiB")
    assert pool.get(f"{POOL}/resources")["space"]["total"] == 2 << 30


@pytest.mark.release
def test_unreadable_pool_is_reported_and_status_still_works(pool: Daemon) -> None:
    directory = pool.mounted / "storage-pools/fast/containers"
    directory.symlink_to("x" * 300)  # Simulates the I/O error of a failed btrfs.
    try:
        assert "The orphaned-volumes check failed" in pool.doctor()
        assert '"lxd-node status"' in pool.command("cluster", "status").stdout.decode()
    finally:
        directory.unlink()
