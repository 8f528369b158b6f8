"""A member reports a corrupt or lost database or a full disk, and recovers without manual repair."""

import os
import random
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.raft.node import BARRIER_TIMEOUT
from tests.harness.crash.disk_faults import damage, fill
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.programs import faults, patched_daemon

pytestmark = pytest.mark.slow


def digests(cluster: Cluster) -> set[str]:
    return {member.get("/internal/cluster/digest")["digest"] for member in cluster.members}


def voters(member: Daemon) -> set[str]:
    return {one["name"] for one in member.get("/internal/cluster/status")["members"] if one["role"] != "spare"}


def check_resync(cluster: Cluster, member: Daemon) -> None:
    """Start a member without a valid database and check that it resyncs and votes again."""
    other = next(one for one in cluster.members if one is not member)
    member.start().wait_ready(20)
    assert "the database is damaged: resynchronizing from the other members" in member.output()
    within(10, "there are three voters again", lambda: voters(other) == {"m1", "m2", "m3"})
    other.post("/1.0/profiles", {"name": f"after-{random.randrange(10**9)}"})
    within(5, "the database digests match", lambda: len(digests(cluster)) == 1)


def test_member_resyncs_after_bit_flip(cluster: Cluster) -> None:
    within(10, "there are three voters", lambda: voters(cluster[1]) == {"m1", "m2", "m3"})
    follower = next(member for member in cluster.members if member is not cluster.leader())
    follower.kill()
    damage(follower, "journal")
    check_resync(cluster, follower)
    assert (follower.directory / "raft.damaged").is_dir()


@pytest.mark.release
@pytest.mark.parametrize("kind", ["journal", "snapshot"])
def test_member_resyncs_after_read_error(cluster: Cluster, kind: str) -> None:
    """Most disk corruption shows as an I/O error, not as wrong data."""
    within(10, "there are three voters", lambda: voters(cluster[1]) == {"m1", "m2", "m3"})
    follower = next(member for member in cluster.members if member is not cluster.leader())
    follower.kill()
    path = max((follower.directory / "raft").glob("journal-*")).with_name(f"{kind}-99999999")
    path.symlink_to("/proc/self/mem")  # reading its first byte gives EIO
    check_resync(cluster, follower)


@pytest.mark.release
def test_leader_resyncs_after_losing_database(cluster: Cluster) -> None:
    within(10, "there are three voters", lambda: voters(cluster[1]) == {"m1", "m2", "m3"})
    leader = cluster.leader()
    leader.kill()
    shutil.rmtree(leader.directory / "raft")
    check_resync(cluster, leader)


@pytest.fixture
def small(directory: Path) -> Iterator[Daemon]:
    """A server whose state directory is a 32 MiB file system."""
    daemon = Daemon(directory / "small")
    daemon.directory.mkdir(mode=0o711, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=32m", "chaos", str(daemon.directory))
    try:
        yield daemon.start().wait_ready()
    finally:
        daemon.stop()
        run("umount", "--lazy", str(daemon.directory))


def test_server_is_read_only_while_disk_is_full(small: Daemon) -> None:
    small.post("/1.0/profiles", {"name": "before"})
    ballast = fill(small)
    with pytest.raises(ApiError) as first:
        for number in range(1000):  # Use up the last block of the Raft log.
            small.post("/1.0/profiles", {"name": f"last{number}"})
    assert first.value.code == 503
    with pytest.raises(ApiError, match="disk of this member is full: it is read-only until space is freed") as refused:
        small.post("/1.0/profiles", {"name": "refused"})
    assert refused.value.code == 503
    assert "/1.0/profiles/before" in small.get("/1.0/profiles")
    ballast.unlink()
    within(5, "writes succeed again", lambda: small.post("/1.0/profiles", {"name": "after"}) is None)
    small.kill()
    small.start().wait_ready()
    names = {url.rsplit("/", 1)[1] for url in small.get("/1.0/profiles")}
    assert {"before", "after"} <= names and "refused" not in names


@pytest.mark.release
def test_launch_on_full_disk_leaves_nothing(small: Daemon, image: bytes) -> None:
    small.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    small.put("/1.0/profiles/default", {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}})
    fingerprint = small.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    small.lxc("launch", fingerprint, "old")
    ballast = fill(small)
    refused = small.lxc("launch", fingerprint, "new", check=False)
    assert refused.returncode and b"The disk of this member is full" in refused.stderr, refused
    ballast.unlink()
    within(5, "writes succeed again", lambda: small.post("/1.0/profiles", {"name": "room"}) is None)
    assert small.get("/1.0/containers") == ["/1.0/containers/old"]
    small.lxc("delete", "--force", "old")
    assert not any((small.directory / "storage-pools/default/containers").iterdir())


@pytest.mark.release
def test_container_exit_on_full_disk_does_not_crash_daemon(small: Daemon, image: bytes) -> None:
    small.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    small.put("/1.0/profiles/default", {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}})
    fingerprint = small.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    small.lxc("launch", fingerprint, "c1")
    state = "/1.0/containers/c1/state"
    ballast = fill(small)
    os.kill(small.get(state)["pid"], signal.SIGKILL)
    within(10, "the container has stopped", lambda: small.get(state)["status"] == "Stopped")
    time.sleep(1)  # Both the state report and its local state file fail meanwhile.
    assert small.process is not None and small.process.poll() is None
    ballast.unlink()
    within(10, "writes succeed again", lambda: small.post("/1.0/profiles", {"name": "room"}) is None)
    within(10, "the stop is recorded", lambda: small.get("/1.0/containers/c1")["status"] == "Stopped")
    small.delete("/1.0/containers/c1")


@pytest.mark.release
def test_server_starts_on_full_disk_with_all_acknowledged_writes(small: Daemon, image: bytes) -> None:
    small.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    small.put("/1.0/profiles/default", {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}})
    small.lxc("launch", small.call("POST", "/1.0/images", image)["metadata"]["fingerprint"], "c1")
    small.post("/1.0/profiles", {"name": "last"})
    small.kill()
    ballast = fill(small)
    small.program = patched_daemon(faults.fail_log_writes)
    small.start().wait_ready_without_quorum()

    def read_seconds() -> float:
        started = time.monotonic()
        assert "/1.0/profiles/last" in small.get("/1.0/profiles")
        return time.monotonic() - started

    # A busy host delays some reads, but a barrier would delay all.
    assert min(read_seconds() for _ in range(20)) < BARRIER_TIMEOUT, "reads wait for barriers that cannot complete"
    small.put("/1.0/containers/c1/state", {"action": "stop", "force": True})
    with pytest.raises(ApiError, match="disk of this member is full"):
        small.post("/1.0/profiles", {"name": "refused"})
    assert "too full for the database" in small.doctor()
    within(5, "the full disk is logged", lambda: "no space left for the cluster database" in small.output())
    ballast.unlink()
    within(10, "the stopped container can be deleted", lambda: small.wait_ready().delete("/1.0/containers/c1"))


def check_recovery_advice(member: Daemon) -> None:
    """Corrupt the only copy of a database, check the daemon's advice, and follow it."""
    damage(member, "journal")
    member.start()
    assert member.process is not None
    assert member.process.wait(scaled_timeout(10)) != 0
    assert "No other member has a copy. Move that directory aside" in member.output()
    (member.directory / "raft").rename(member.directory / "raft.aside")
    member.start().wait_ready()


@pytest.mark.release
@pytest.mark.parametrize("clustered", [False, True], ids=["alone", "cluster-of-one"])
def test_sole_server_with_corrupt_database_logs_remedy(directory: Path, clustered: bool) -> None:
    alone = Daemon(directory / f"alone-{clustered}").start().wait_ready()
    try:
        if clustered:
            alone.patch("/1.0", {"config": {"core.https_address": "127.0.0.1:18443"}})
            alone.put("/1.0/cluster", {"enabled": True, "server_name": "one"})
        alone.post("/1.0/profiles", {"name": "lost"})
        alone.kill()
        check_recovery_advice(alone)
    finally:
        alone.stop()


@pytest.mark.release
@pytest.mark.own_cluster
def test_removed_member_with_corrupt_database_logs_remedy(cluster: Cluster) -> None:
    """Regression: it must not keep asking its former peers forever."""
    removed = next(member for member in cluster.members if member is not cluster.leader())
    other = next(member for member in cluster.members if member is not removed)
    removed.kill()
    other.delete(f"/1.0/cluster/members/{removed.name}?force=1")
    check_recovery_advice(removed)
