"""Protected instances on pools that fill up, and the amount of data that a reboot sends."""

import os
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.requirements import require_zfs
from tests.harness.servers import PREFIX
from tests.harness.workloads import rows

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

NAME = f"full{os.getpid()}"
URL = f"/1.0/instances/{NAME}"
POOL = "small"
VOLUMES = f"/1.0/storage-pools/{POOL}/volumes/custom"
MIB = 1 << 20
ON_ZFS = pytest.param("zfs", marks=pytest.mark.lab)
on_both_drivers = pytest.mark.parametrize("cluster", ["btrfs", ON_ZFS], indirect=True, scope="module")
on_btrfs = pytest.mark.parametrize("cluster", ["btrfs"], indirect=True, scope="module")


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, directory: Path, image: bytes) -> Iterator[Cluster]:
    """Three members, each with a pool of 600 MiB that has the custom volume `filler`."""
    driver = request.param
    if driver == "zfs":
        require_zfs()
    with failover.failover_cluster(Cluster(directory / driver, 3, PREFIX + "u"), image, failover.PATIENT) as created:
        api = created[1]
        for member in created.members:  # They share a kernel, in which the names of zpools must differ.
            config = {"size": "600MiB"} | ({"zfs.pool_name": PREFIX + member.name} if driver == "zfs" else {})
            api.post(f"/1.0/storage-pools?target={member.name}", {"name": POOL, "driver": driver, "config": config})
        api.post("/1.0/storage-pools", {"name": POOL, "driver": driver})
        for member in created.members:
            api.post(f"{VOLUMES}?target={member.name}", {"name": "filler"})
        yield created


@pytest.fixture
def writer(cluster: Cluster) -> Iterator[rows.Writer]:
    """The client of a protected container on m1, which ends when it cannot store a row. Its standby is m2."""
    api = cluster[3]
    failover.wait_for_voters(cluster)
    # ZFS lists freed space a few seconds before it can use that space.
    within(60, "m1 creates a volume", lambda: api.lxc("storage", "volume", "create", POOL, "data", "--target=m1"))
    devices = {
        "root": {"type": "disk", "pool": POOL, "path": "/"},
        "data": {"type": "disk", "pool": POOL, "source": "data", "path": "/data"},
        "port": rows.PROXY,
    }
    config = {"cluster.failover": "true", "cluster.failover.standby": "m2", "boot.autorestart": "true"}
    spec = {"name": NAME, "source": {"type": "image", "alias": "bb"}, "config": config, "devices": devices}
    api.post("/1.0/instances?target=m1", spec)
    api.call("POST", f"{URL}/files?path=/sbin/init", rows.INIT)
    wait_for_standby(api, "m2")
    api.put(f"{URL}/state", {"action": "start"})
    with rows.Writer(cluster) as client:
        client.wait_for_rows("m1")
        yield client
    for member in cluster.members:
        if member.process and member.process.poll() is not None:
            member.start()
    for member in cluster.members:
        member.wait_ready()
    within(30, "a commit", lambda: failover.set_threshold(api, failover.PATIENT))
    within(60, "the deletion", lambda: api.lxc("delete", "--force", NAME))
    api.delete(f"{VOLUMES}/data")
    failover.discard_diverged(api)
    for member in cluster.members:
        within(60, "no old data", lambda member=member: not list(filler_of(member).parent.glob("default_data*")))
        within(120, f"{member.name} has room", lambda member=member: free_space(member) > 300 * MIB)


def free_space(member: Daemon, *, syncs: bool = True) -> int:
    if syncs:
        subprocess.run(["sync", "-f", filler_of(member)], check=True)
    space = os.statvfs(filler_of(member))
    return space.f_bavail * space.f_frsize


def filler_of(member: Daemon) -> Path:
    return member.mounted / f"storage-pools/{POOL}/custom/default_filler"


@contextmanager
def filled(member: Daemon, leaving: int = 0) -> Iterator[None]:
    """Fill a member's pool up to `leaving` free bytes during the block, or else keep it completely full."""
    file = filler_of(member) / "file"
    done = threading.Event()

    def append(*options: str) -> None:
        argv = ["dd", "if=/dev/urandom", f"of={file}", "oflag=append", "conv=notrunc,fsync", *options]
        subprocess.run(argv, capture_output=True, check=False)

    def take_what_is_freed() -> None:
        while not leaving and not done.wait(2):
            append("bs=4K")

    append("bs=1M", *([f"count={(free_space(member) - leaving) // MIB}"] if leaving else []))
    with ThreadPoolExecutor() as threads:
        threads.submit(take_what_is_freed)
        try:
            yield
        finally:
            done.set()
            threads.shutdown()
            file.unlink()


def wait_for_status(api: Daemon, text: str = "", **wanted: object) -> dict[str, Any]:
    """Wait until the container's failover status has some fields, and a text in its message."""

    def matching() -> dict[str, Any]:
        current = failover.status(api, NAME)
        assert wanted.items() <= current.items() and text in current["message"], current
        return current

    return dict(within(120, f"the status has {wanted}", matching))


def wait_for_standby(api: Daemon, member: str) -> None:
    wait_for_status(api, status="Protected", standby=member)


def finding_on(member: Daemon, code: str, text: str = "") -> dict[str, Any]:
    def find() -> dict[str, Any] | None:
        findings = failover.findings_of(member)
        return next((finding for finding in findings if finding["code"] == code and text in finding["message"]), None)

    return dict(within(60, f"the finding {code}", find))


def write_random(api: Daemon, path: str, mebibytes: int) -> None:
    api.lxc("exec", NAME, "--", "dd", "if=/dev/urandom", f"of={path}", "bs=1M", f"count={mebibytes}", "conv=fsync")


def kill_host(api: Daemon, member: Daemon) -> None:
    failover.change_lease(api, member, 60 if Path("/dev/zfs").exists() else failover.THRESHOLD)  # The lab stalls.
    failover.power_off(member)
    within(180, "the failover", lambda: api.get(URL)["location"] != member.name)
    within(30, "a commit", lambda: failover.set_threshold(api, failover.PATIENT))


@on_both_drivers
def test_full_standby_is_reported_and_replaced(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    with filled(cluster[2]):
        with filled(cluster[3]):  # Until this one is full too, it may become the standby.
            full = wait_for_status(api, "has no room for its replica", status="Degraded")["full_pool"]
            assert full["name"] == POOL and full["location"] in ("m2", "m3")
            finding = finding_on(cluster[1], "protected_instance_lacks_space", "That pool holds: volumes")
            # While both are full, the instance tries each in turn, so the finding can name the other one by now.
            assert re.search(f'pool "{POOL}" on m[23] has no room', finding["message"])
        wait_for_standby(api, "m3")
        writer.wait_for_rows("m1")
        safe = set(writer.acknowledged)
        api.command("failover", "replicate", NAME)

        kill_host(api, cluster[1])

        writer.wait_for_rows("m3")
        assert safe.isdisjoint(writer.missing(api, NAME))


@on_both_drivers
def test_transfer_leaves_the_reserve_and_frees_its_space(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    # A replication during the write would store a part of the file on m2, which no failed transfer has to free.
    api.lxc("config", "set", NAME, "cluster.failover.interval=3600")
    api.command("failover", "replicate", NAME)
    with filled(cluster[2], leaving=130 * MIB):
        before = free_space(cluster[2])
        write_random(api, "/data/large", 100)  # It would fit, but only into the reserve.
        api.lxc("config", "unset", NAME, "cluster.failover.interval")
        wait_for_standby(api, "m3")
        within(10, "m2 has its space back", lambda: free_space(cluster[2], syncs=False) > before - 10 * MIB)
        api.command("failover", "replicate", NAME)
        assert failover.status(api, NAME)["standby"] == "m3", "the configured standby must not be tried again"


@on_btrfs
@pytest.mark.release
def test_replication_resumes_after_a_file_that_no_member_had_room_for(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    write_random(api, "/data/large", 150)
    api.command("failover", "replicate", NAME)
    with filled(cluster[2], leaving=140 * MIB), filled(cluster[3], leaving=140 * MIB):
        before = free_space(cluster[3])
        logged = len(cluster[1].output())
        write_random(api, "/data/dump", 120)
        within(120, "m3 has refused too", lambda: "on m3 has no room" in cluster[1].output()[logged:])
        api.lxc("exec", NAME, "--", "rm", "/data/dump")
        wait_for_standby(api, "m2")
        assert free_space(cluster[3], syncs=False) > before - 10 * MIB


@on_btrfs
@pytest.mark.release
def test_shutdown_hands_over_into_the_reserve(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    with filled(cluster[3]), filled(cluster[2], leaving=55 * MIB):
        wait_for_status(api, "has no room for its replica", status="Degraded")
        cluster[1].command("shutdown")
        writer.wait_for_rows("m2")
        assert not writer.missing(api, NAME)


@on_btrfs
@pytest.mark.release
def test_deleting_files_shrinks_a_replica_that_has_no_room(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    write_random(api, "/data/large", 100)
    api.command("failover", "replicate", NAME)
    with filled(cluster[3]), filled(cluster[2], leaving=50 * MIB):
        wait_for_status(api, "has no room for its replica", status="Degraded")
        api.lxc("exec", NAME, "--", "rm", "/data/large")
        wait_for_standby(api, "m2")


@on_both_drivers
def test_instance_leaves_its_full_pool_once(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    with filled(cluster[1]):
        within(180, "the handover", lambda: api.get(URL)["location"] == "m2")
        writer.wait_for_rows("m2")
        assert not writer.missing(api, NAME)
        remedy = finding_on(cluster[2], "left_full_pool")["remedy"]
        assert f"lxd-node config unset {NAME} volatile.left_full_pool" in remedy
        wait_for_standby(api, "m3")

        with filled(cluster[2]):
            wait_for_status(api, "is being restarted", status="Degraded", full_pool={"name": POOL, "location": "m2"})
            within(60, "a crash loop", lambda: api.get(URL)["failure"]["restarts"] >= 4)
            assert api.get(URL)["location"] == "m2"
            remedy = finding_on(cluster[2], "protected_instance_lacks_space")["remedy"]
            assert f'"lxd-node move {NAME} --target m3"' in remedy

            api.command("move", NAME, "--target", "m3")

            writer.wait_for_rows("m3")
            assert not writer.missing(api, NAME)


@on_both_drivers
def test_failover_to_a_full_pool_is_followed_by_a_handover(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    api.lxc("config", "set", NAME, "cluster.failover.interval=3600")
    safe = set(writer.acknowledged)
    api.command("failover", "replicate", NAME)
    with filled(cluster[2]):
        kill_host(api, cluster[1])
        within(180, "the handover", lambda: api.get(URL)["location"] == "m3")
        writer.wait_for_rows("m3")
        assert safe.isdisjoint(writer.missing(api, NAME))


def clone_beyond_the_limit(cluster: Cluster) -> None:
    """Give the volume a size of 20 MiB and clones that expand to 200 MiB, and wait until the status says so."""
    api = cluster[3]
    api.patch(f"{VOLUMES}/data", {"config": {"size": "20MiB"}})
    volume = cluster[1].mounted / f"storage-pools/{POOL}/custom/default_data"
    write_random(api, "/data/block", 1)
    with (volume / "block").open("rb") as block, (volume / "unfinished").open("wb") as clones:
        for number in range(1600):  # A stream has clones only for an extent with up to 1,024 references.
            os.copy_file_range(block.fileno(), clones.fileno(), MIB // 8, 0, number * MIB // 8)
    (volume / "unfinished").rename(volume / "clones")
    wait_for_status(api, "would take more than 62.91MB", status="Unprotected")


@on_btrfs
def test_clones_cannot_fill_the_standby(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    before = free_space(cluster[2])

    clone_beyond_the_limit(cluster)

    within(40, "m2 has its space back", lambda: free_space(cluster[2]) > before - 65 * MIB)
    api.lxc("project", "set", "default", "limits.replica_size_ratio=20")
    try:
        api.command("failover", "replicate", NAME)
        wait_for_standby(api, "m2")
    finally:
        api.lxc("project", "unset", "default", "limits.replica_size_ratio")


@on_btrfs
@pytest.mark.release
def test_clones_are_not_fetched_in_a_forced_failover(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    clone_beyond_the_limit(cluster)

    api.command("failover", "force", NAME, "--yes")

    writer.wait_for_rows("m2")
    assert b"clones" not in api.lxc("exec", NAME, "--", "ls", "/data").stdout
    assert failover.wait_set_aside(api)


@on_both_drivers
def test_reboot_sends_only_the_changes(cluster: Cluster, writer: rows.Writer) -> None:
    api = cluster[3]
    api.lxc("config", "unset", NAME, "cluster.failover.standby")
    write_random(api, "/data/large", 40)
    api.command("failover", "replicate", NAME)
    before = failover.received_bytes(cluster)

    for rebooted, other in ((cluster[1], "m2"), (cluster[2], "m1"), (cluster[2], "m1")):  # The last is a standby.
        rebooted.command("shutdown")
        writer.wait_for_rows(other)
        rebooted.start().wait_ready()
        wait_for_standby(api, rebooted.name)
        failover.wait_for_voters(cluster)

    api.command("move", NAME, "--target", "m2")
    writer.wait_for_rows("m2")
    wait_for_standby(api, "m1")

    assert failover.received_bytes(cluster) - before < 20 * MIB
    assert not writer.missing(api, NAME) and not failover.diverged_data(api)
