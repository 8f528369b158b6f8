"""What each kind of failure costs a service in a restricted project, counted in rows that it has acknowledged.

The replica is made before the first row, so a failover to it alone would lose them all.
"""

import json
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness import failover
from tests.harness.crash.disk_faults import fill
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.metrics import scrape
from tests.harness.namespaces import run
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX
from tests.harness.workloads import rows

pytestmark = pytest.mark.slow

NAME = f"db{os.getpid()}"
PROJECT = "shop"
PROTECTED = {"cluster.failover": "true", "cluster.failover.standby": "m2", "cluster.failover.interval": "3600"}
VOLUMES = "/1.0/storage-pools/default/volumes/custom"


def url(resource: str = "") -> str:
    return f"/1.0/instances/{NAME}{resource}?project={PROJECT}"


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """Three members. The state directory of m1 can be filled, and its loop files are on ext4 and can be broken."""
    created = Cluster(directory / "c", 3, PREFIX + "d")
    state = created[1].directory
    disks = directory / "disks"
    with ExitStack() as stack:
        run("mkfs.ext4", "-q", f"{disks}.img", "8G")
        for point, source in (
            (state, ("-t", "tmpfs", "-o", "size=64m,mode=711", "state")),
            (disks, ("-o", "loop", f"{disks}.img")),
        ):
            point.mkdir(parents=True)
            run("mount", *source, str(point))
            stack.callback(run, "umount", "--lazy", str(point))
        (state / "disks").symlink_to(disks)
        stack.enter_context(failover.failover_cluster(created, image, failover.PATIENT))
        config = {"restricted": "true", "restricted.devices.proxy": "allow", "restricted.cluster.target": "allow"}
        config |= {
            "features.images": "false",
            "restricted.snapshots": "allow",
            "restricted.containers.lowlevel": "allow",
        }
        created[1].post("/1.0/projects", {"name": PROJECT, "config": config})
        yield created


@dataclass
class Service:
    """A protected container that starts on m1, with m2 as its standby, and its client. `api` is m3."""

    api: Daemon
    writer: rows.Writer

    def status(self) -> dict[str, Any]:
        return failover.status(self.api, NAME)

    def wait_for_status(self, status: str, text: str) -> None:
        def matches() -> bool:
            current = self.status()
            assert current["status"] == status and text in current["message"], current
            return True

        within(failover.FAILOVER_TIMEOUT, text, matches)

    def missing_on(self, member: str) -> set[int]:
        """Wait until the service stores rows on a member, and return the acknowledged ones that it lacks."""
        self.writer.wait_for_rows(member)
        within(30, "it is running", lambda: self.api.get(url())["status"] == "Running")
        return self.writer.missing(self.api, NAME, PROJECT)

    def command(self, *argv: str) -> str:
        return self.api.command("failover", *argv, "--project", PROJECT, NAME).stdout.decode()


@pytest.fixture
def service(cluster: Cluster) -> Iterator[Service]:
    api = cluster[3]
    failover.wait_for_voters(cluster)
    api.post(f"{VOLUMES}?project={PROJECT}&target=m1", {"name": "data"})
    devices = {
        "root": {"type": "disk", "pool": "default", "path": "/"},
        "data": {"type": "disk", "pool": "default", "source": "data", "path": "/data"},
        "port": rows.PROXY,
    }
    spec = {"name": NAME, "source": {"type": "image", "alias": "bb"}, "config": PROTECTED, "devices": devices}
    api.post(f"/1.0/instances?project={PROJECT}&target=m1", spec)
    api.call("POST", url("/files") + "&path=/sbin/init", rows.INIT)
    failover.wait_protected(api, NAME)
    api.put(url("/state"), {"action": "start"})
    api.post(url("/replica"), None)
    with failover.CopyObserver(f"{PROJECT}_{NAME}") as observer, rows.Writer(cluster) as writer:
        writer.wait_for_rows("m1")
        yield Service(api, writer)
    assert observer.seen and not observer.overlaps
    for member in cluster.members:
        if member.process and member.process.poll() is not None:
            member.start()
    for member in cluster.members:
        member.wait_ready()
    if len(cluster.members) == 3:
        configure(api, threshold=failover.PATIENT, boot_grace=0, restart_grace=120)
        wait_for_cleanup(cluster)
        within(30, "deletion", lambda: api.lxc("delete", "--force", "--project", PROJECT, NAME))
        api.delete(f"{VOLUMES}/data?project={PROJECT}")
        failover.discard_diverged(api)
        within(30, "no diverged data", lambda: not any(map(failover.diverged_volumes, cluster.members)))


def configure(api: Daemon, **seconds: int) -> None:
    config = {f"cluster.healing_{key}": str(value) for key, value in seconds.items()}
    within(30, "a commit", lambda: api.patch("/1.0", {"config": config}) or True)


def make_large_change(api: Daemon) -> None:
    """Use up the space that a member with a full disk frees by deleting its history."""
    api.patch("/1.0/profiles/default", {"description": os.urandom(20_000).hex()})


def wait_for_cleanup(cluster: Cluster) -> list[str]:
    """Wait until only one member has the container's volumes, and return the names of all other data."""

    def is_clean() -> bool:
        paths = (f"containers/{PROJECT}_{NAME}", f"custom/{PROJECT}_data")
        pools = [member.mounted / "storage-pools/default" for member in cluster.members]
        return all(sum((pool / path).exists() for pool in pools) == 1 for path in paths)

    within(60, "the old data is deleted or set aside", is_clean)
    within(30, "that is on record", lambda: not any(copy["problem"] for copy in failover.diverged_data(cluster[3])))
    orphans = [item for member in cluster.members for item in member.get("/internal/unknown")]
    return [item["name"] for item in (*orphans, *failover.diverged_data(cluster[3]))]


def warnings(api: Daemon) -> str:
    return json.dumps([item for item in api.get("/1.0/warnings?recursion=1") if item["status"] == "new"])


@contextmanager
def full_disk(member: Daemon) -> Iterator[None]:
    """Fill a member's disk, and wait after the block until it accepts changes again."""
    ballast = fill(member)
    try:
        yield
    finally:
        ballast.unlink()
    configure(member, threshold=failover.PATIENT + 2)


@contextmanager
def read_only_pool(member: Daemon, *, is_readable: bool) -> Iterator[None]:
    """Turn a member's default pool read-only, and switch the host off after the block.

    Args:
        is_readable: Remount the pool. Otherwise its disk fails all writes, after which btrfs fails some reads too.
    """
    assert member.process is not None
    file = str(member.directory / "disks/default.img")
    pool = member.mounted / "storage-pools/default"
    in_kernel = Path("/sys/fs/btrfs", subvolumes.file_system(pool))
    enter = ("nsenter", "--target", str(member.process.pid), "--mount")
    script = 'mount -o remount,ro "$0"' if is_readable else 'chattr +i "$1"; touch "$0"; sync -f "$0"'

    def is_read_only() -> bool:
        run(*enter, "sh", "-c", script, str(member.directory / "storage-pools/default"), file, check=False)
        return bool(os.statvfs(pool).f_flag & os.ST_RDONLY)

    try:
        within(30, "the pool is read-only", is_read_only)
        yield
    finally:
        failover.power_off(member)
        run("chattr", "-i", file)
        within(30, "the kernel has released the pool", lambda: not in_kernel.exists())


def test_data_in_the_way_on_the_standby_ends_the_protection(cluster: Cluster, service: Service) -> None:
    orphan = cluster[2].mounted / f"storage-pools/default/custom/{PROJECT}_data"
    orphan.mkdir(parents=True)
    try:
        service.command("replicate")
        service.wait_for_status(
            "Unprotected", f"its standby m2 already has other data at default/custom/{PROJECT}_data"
        )
    finally:
        orphan.rmdir()
    service.command("replicate")
    service.wait_for_status("Protected", "")


@pytest.mark.release
def test_leader_with_a_full_disk_keeps_its_container_or_gives_it_up_with_all_rows(
    cluster: Cluster, service: Service
) -> None:
    full = cluster[1]
    while (leader := cluster.leader()) is not full:
        leader.kill()
        leader.start().wait_ready()
        failover.wait_for_voters(cluster)
    fence = Fence(full.directory)
    with full_disk(full):

        def is_deposed() -> bool:
            make_large_change(service.api)
            return service.api.get("/internal/cluster/status")["leader"] in ("m2", "m3")

        within(30, "m1 gives up its leadership", is_deposed)
        configure(service.api, threshold=failover.PATIENT + 1)
        deadline = fence.deadline
        within(30, "m1 renews its lease", lambda: fence.deadline > deadline + 2)
        service.writer.wait_for_rows("m1")
        assert "with all of its data" in service.command("force", "--yes")
        assert not service.missing_on("m2")


@pytest.mark.release
def test_member_that_cannot_get_a_lease_still_serves_its_rows(cluster: Cluster, service: Service) -> None:
    failover.shorten_lease(service.api, cluster[1])
    with full_disk(cluster[1]):

        def is_full() -> bool:
            make_large_change(service.api)
            return cluster[1].request("GET", "/readyz")[2] == b"disk full\n"

        within(30, "m1 is full", is_full)
        cluster[1].signal(signal.SIGSTOP)
        try:
            service.wait_for_status("Failing over", "has stopped reporting to the cluster")
        finally:
            cluster[1].signal(signal.SIGCONT)
        configure(service.api, threshold=failover.PATIENT)
        assert not service.missing_on("m2")
        assert service.status()["last_failover"]["lost_since"] is None


@pytest.mark.release
def test_restarted_daemon_answers_only_when_it_knows_the_state(cluster: Cluster, service: Service) -> None:
    owner = cluster[1]
    pid = service.api.get(url("/state"))["pid"]
    command = {"command": ["true"], "wait-for-websocket": False}
    requests: tuple[Callable[[], bool], ...] = (
        lambda: owner.get(url("/state"))["pid"] == pid,
        lambda: owner.get(f"/1.0/instances?recursion=2&project={PROJECT}")[0]["state"]["pid"] == pid,
        lambda: owner.post(url("/exec"), command)["metadata"]["return"] == 0,
    )
    for is_running in requests:
        owner.terminate()
        owner.start().wait_ready_without_quorum()
        assert is_running()
        owner.wait_ready()
    assert not service.missing_on("m1")


@pytest.mark.release
def test_drained_member_is_stopped_without_loss(cluster: Cluster, service: Service) -> None:
    """`systemctl stop lxd-node` takes these steps."""
    service.api.post(url("/snapshots"), {"name": "kept"})
    pushed = set()
    with ThreadPoolExecutor() as threads:
        drain = threads.submit(cluster[1].command, "failover", "drain")
        while not wait([drain], timeout=0.1).done:
            with suppress(ApiError):
                name = os.urandom(8).hex()
                service.api.call("POST", url("/files") + f"&path=/root/{name}", b"")
                pushed.add(name)
    drain.result()
    cluster[1].terminate()
    assert not service.missing_on("m2")
    assert pushed <= set(service.api.get(url("/files") + "&path=/root"))
    assert len(service.api.get(url("/snapshots"))) == 1
    assert "No data was lost" in warnings(service.api)


@pytest.mark.release
def test_container_runs_again_if_its_daemon_dies_during_a_handover(cluster: Cluster, service: Service) -> None:
    api = service.api
    volume = f"storage-pools/default/custom/{PROJECT}_data"
    api.patch(url(), {"config": {"boot.host_shutdown_timeout": "600"}})
    api.call("POST", url("/files") + "&path=/data/linger", b"")
    assert api.request("POST", url("/failover"), {})[0] == 202
    with pytest.raises(ApiError, match="busy"):
        api.put(url("/state"), {"action": "restart", "force": True})
    with pytest.raises(ApiError, match="is failing over"):
        api.post(f"{VOLUMES}/data/snapshots?project={PROJECT}", {"name": "late"})
    within(30, "the guest shuts down", (cluster[1].mounted / volume / "stopping").exists)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    failover.wait_protected(api, NAME)
    pid = api.get(url("/state"))["pid"]
    (cluster[1].mounted / volume / "linger").unlink()
    within(30, "it has started again", lambda: api.get(url("/state"))["pid"] not in (0, pid))
    assert not service.missing_on("m1")


@pytest.mark.release
def test_terminated_daemon_is_fenced_and_awaited(cluster: Cluster, service: Service) -> None:
    configure(service.api, restart_grace=failover.THRESHOLD + 1)
    failover.shorten_lease(service.api, cluster[1])
    cluster[1].terminate()
    service.wait_for_status("Unprotected", "stopped on purpose, and the replica lacks the latest writes")
    assert not failover.running_copies(f"{PROJECT}_{NAME}")
    assert scrape(cluster.leader()).value("lxd_node_failover_down", name=NAME) == 1
    with pytest.raises(ApiError, match="m1 is offline. To accept the loss"):
        service.api.post(url("/failover"), {})
    configure(service.api, threshold=failover.PATIENT)
    cluster[1].start().wait_ready()
    assert not service.missing_on("m1")


def test_forced_failover_waits_for_the_fence_and_reports_the_loss(cluster: Cluster, service: Service) -> None:
    configure(service.api, restart_grace=failover.THRESHOLD + 1)
    service.command("replicate")
    replicated = set(service.writer.acknowledged[:5])
    service.writer.wait_for_rows("m1")
    failover.shorten_lease(service.api, cluster[1])
    cluster[1].terminate()
    configure(service.api, threshold=failover.PATIENT)
    output = service.command("force", "--yes")
    assert "seconds will be missing" in output and "is now on m2, with the replica's data" in output
    missing = service.missing_on("m2")
    assert missing and not missing & replicated
    assert "are missing" in warnings(service.api)
    metrics = scrape(cluster[2])
    assert metrics.value("lxd_node_failovers_total", name=NAME) == 1
    assert metrics.value("lxd_node_failover_last_timestamp_seconds", name=NAME)
    cluster[1].start().wait_ready()
    [name] = wait_for_cleanup(cluster)
    assert missing <= rows_in_diverged_data(cluster, name)


def rows_in_diverged_data(cluster: Cluster, name: str) -> set[int]:
    """Open diverged data as a client of the project, through m3, and return its rows. The instance is then deleted."""
    api = cluster[3]
    path = f"/1.0/diverged-data/{name}?project={PROJECT}"
    [volume] = api.get(path)["volumes"]
    tenant = Client.generate(api.directory.parent / name).trust(cluster.members, [PROJECT])
    status, text = tenant.request(api, "POST", path)
    assert status == 202, text
    within(30, "it is opened", lambda: api.lxc("start", "--project", PROJECT, name))
    stored = api.lxc("exec", "--project", PROJECT, name, "--", "cat", "/data/rows").stdout
    api.lxc("delete", "--force", "--project", PROJECT, name)
    api.delete(f"{VOLUMES}/{volume}?project={PROJECT}")
    return set(map(int, stored.split()))


def lose_two_hosts(cluster: Cluster, service: Service) -> tuple[set[int], set[int]]:
    """Switch off m1, and then m2 before it has a standby. Start m1 again, and return the rows that only each has."""
    api = service.api
    api.lxc("cluster", "set", "m3", "scheduler.instance=manual")
    failover.shorten_lease(api, cluster[1])
    failover.power_off(cluster[1])
    first = service.missing_on("m2")
    count = len(service.writer.acknowledged)
    service.writer.wait_for_rows("m2")
    failover.shorten_lease(api, cluster[2])
    failover.power_off(cluster[2])
    second = set(service.writer.acknowledged[count:])
    cluster[1].start().wait_ready()
    configure(api, threshold=failover.PATIENT)
    api.lxc("cluster", "unset", "m3", "scheduler.instance")
    failover.wait_set_aside(api)
    within(failover.FAILOVER_TIMEOUT, "m2 counts as offline", lambda: service.status()["copies"])
    assert first and second
    return first, second


def test_copy_is_chosen_if_the_new_host_dies_before_there_is_a_replica(cluster: Cluster, service: Service) -> None:
    api = service.api
    api.post(url("/snapshots"), {"name": "kept"})
    service.command("replicate")
    identity = {key: api.get(url())["config"][key] for key in ("volatile.uuid", "volatile.cloud-init.instance-id")}
    first, second = lose_two_hosts(cluster, service)
    force = f"lxd-node failover force {NAME} --project {PROJECT}"
    within(failover.FAILOVER_TIMEOUT, "it is down", lambda: force in service.status()["message"])
    report = json.loads(api.command("doctor", "--format", "json", check=False).stdout)
    assert [one for one in report["findings"] if one["is_outage"] and force in one["remedy"]]
    [diverged, replica] = service.status()["copies"]
    assert (diverged["type"], replica["name"]) == ("diverged", "replica-on-m1")

    output = service.command("force", "--yes", "--copy", diverged["name"])
    assert "replica-on-m1" in output and "is now on m1" in output
    missing = service.missing_on("m1")
    assert second <= missing and not first & missing
    assert identity.items() <= api.get(url())["config"].items() and len(api.get(url("/snapshots"))) == 1
    cluster[2].start().wait_ready()
    [name] = wait_for_cleanup(cluster)
    assert second <= rows_in_diverged_data(cluster, name)
    failover.wait_protected(api, NAME)


@pytest.mark.release
def test_old_replica_is_chosen_and_both_hosts_keep_their_rows(cluster: Cluster, service: Service) -> None:
    first, second = lose_two_hosts(cluster, service)
    refused = service.api.command("failover", "force", "--yes", "--project", PROJECT, NAME, check=False)
    assert refused.returncode and b"--copy" in refused.stderr
    service.command("force", "--yes", "--copy", "replica-on-m1")
    assert first | second <= service.missing_on("m1")
    cluster[2].start().wait_ready()
    older, newer = wait_for_cleanup(cluster)
    assert first <= rows_in_diverged_data(cluster, older)
    assert second <= rows_in_diverged_data(cluster, newer)


@pytest.mark.release
def test_chosen_copy_is_not_started_if_the_host_returns_before_its_fence(cluster: Cluster, service: Service) -> None:
    api = service.api
    api.lxc("cluster", "set", "m3", "scheduler.instance=manual")
    failover.shorten_lease(api, cluster[1])
    failover.power_off(cluster[1])
    first = service.missing_on("m2")
    configure(api, threshold=failover.PATIENT)
    api.lxc("cluster", "set", "m1", "scheduler.instance=manual")
    cluster[1].start().wait_ready()
    [copy] = failover.wait_set_aside(api)
    cluster[2].signal(signal.SIGSTOP)
    try:
        within(30, "copies are offered", lambda: service.status()["copies"])
        body = {"accept_loss": True, "copy": copy["name"]}
        within(30, "the request", lambda: api.request("POST", url("/failover"), body)[0] == 202)
        with pytest.raises(ApiError, match="a forced failover is starting"):
            api.delete(f"/1.0/diverged-data/{copy['name']}?project={PROJECT}")
        service.writer.wait_for_rows("m2")
    finally:
        cluster[2].signal(signal.SIGCONT)
    within(30, "the failover is aborted", lambda: service.status()["status"] != "Failing over")
    assert service.missing_on("m2") == first and len(failover.diverged_data(api)) == 1
    for name in ("m1", "m3"):
        api.lxc("cluster", "unset", name, "scheduler.instance")


@pytest.mark.release
def test_host_that_boots_late_after_a_power_cut_is_awaited(cluster: Cluster, service: Service) -> None:
    configure(service.api, boot_grace=600)
    failover.shorten_lease(service.api, cluster[1])
    for member in cluster.members:
        member.signal(signal.SIGSTOP)
    for member in cluster.members:
        failover.power_off(member)
    for member in cluster.members[1:]:
        member.start()
    service.wait_for_status("Unprotected", "its member may still be booting")
    configure(service.api, threshold=failover.PATIENT)
    cluster[1].start().wait_ready()
    assert not service.missing_on("m1")


def test_clean_shutdown_hands_over_at_once_and_loses_nothing(cluster: Cluster, service: Service) -> None:
    cluster[1].command("shutdown")
    assert not service.missing_on("m2")
    last = service.status()["last_failover"]
    assert (last["reason"], last["lost_since"]) == ("its host was shut down", None)
    cluster[1].start().wait_ready()
    assert wait_for_cleanup(cluster) == []


@pytest.mark.release
@pytest.mark.parametrize("order", ["m1 m2 m3", "m3 m1 m2", "m2 m3 m1", "at once"])
def test_shutdown_of_the_whole_cluster_loses_nothing(cluster: Cluster, service: Service, order: str) -> None:
    if order == "at once":
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda member: member.command("shutdown"), cluster.members))
    else:
        for name in order.split():
            cluster[int(name[1])].command("shutdown")
    for member in cluster.members:
        member.start()
    for member in cluster.members:
        member.wait_ready()
    within(60, "it is running", lambda: service.api.get(url("/state"))["status"] == "Running")
    location = service.status()["location"]
    assert order == "at once" or location == ("m2" if order.startswith("m1") else "m1")
    assert not service.missing_on(location)
    assert not (service.status()["last_failover"] or {}).get("lost_since")
    assert wait_for_cleanup(cluster) == []


@pytest.mark.release
def test_failover_from_a_host_that_was_shut_down_earlier_reports_no_loss(cluster: Cluster, service: Service) -> None:
    cluster[3].command("shutdown")
    failover.shorten_lease(cluster[2], cluster[1])
    cluster[1].command("shutdown")
    cluster[3].start().wait_ready()
    within(60, "it has failed over", lambda: service.status()["location"] == "m2")
    configure(service.api, threshold=failover.PATIENT)
    assert not service.missing_on("m2")
    assert service.status()["last_failover"]["lost_since"] is None
    cluster[1].start().wait_ready()
    assert wait_for_cleanup(cluster) == []


@pytest.mark.release
def test_container_leaves_a_read_only_pool_with_all_rows(cluster: Cluster, service: Service) -> None:
    api = service.api
    api.post("/1.0/storage-pools", {"name": "healthy", "driver": "btrfs"})
    api.lxc("launch", "bb", "other", "--target", "m1", "--storage", "healthy", "--config", "cluster.failover=true")
    pid = api.get("/1.0/instances/other/state")["pid"]
    with read_only_pool(cluster[1], is_readable=True):
        assert not service.missing_on("m2")
        assert cluster[1].request("GET", "/readyz")[::2] == (503, b"storage pool failed\n")
        metrics = scrape(cluster[1])
        assert [metrics.value("lxd_node_storage_pool_up", pool=pool) for pool in ("default", "healthy")] == [0, 1]
        assert "has become read-only" in warnings(api)
        assert failover.wait_protected(api, NAME)["standby"] == "m3"
        assert api.get("/1.0/instances/other/state")["pid"] == pid
        api.lxc("delete", "--force", "other")


@pytest.mark.release
def test_container_fails_over_after_a_failed_evacuation(cluster: Cluster, service: Service) -> None:
    """Its standby is out of service at first, so that it is still on the failed pool when the host is switched off."""
    api = service.api
    service.command("replicate")
    replicated = set(service.writer.acknowledged[:5])
    for name in ("m3", "m2"):
        api.post(f"/1.0/cluster/members/{name}/state", {"action": "evacuate"})
    with read_only_pool(cluster[1], is_readable=False):
        service.wait_for_status("Unprotected", 'its storage pool "default" has failed, but its standby m2 is evacuated')
        assert scrape(cluster[1]).value("lxd_node_failover_protected", name=NAME) == 0
        with pytest.raises(ApiError, match="Failed to evacuate"):
            api.post("/1.0/cluster/members/m1/state", {"action": "evacuate", "mode": "migrate"})
        failover.shorten_lease(api, cluster[1])
    configure(api, threshold=failover.PATIENT)
    for name in ("m2", "m3"):
        api.post(f"/1.0/cluster/members/{name}/state", {"action": "restore"})
    assert not service.missing_on("m2") & replicated
    cluster[1].start().wait_ready().post("/1.0/cluster/members/m1/state", {"action": "restore"})


@pytest.mark.release
def test_container_that_does_not_start_after_a_takeover_moves_on(cluster: Cluster, service: Service) -> None:
    api = service.api
    api.lxc("launch", "bb", "squatter", "--target", "m2")
    api.patch("/1.0/instances/squatter", {"devices": {"port": rows.PROXY}})
    api.post(url("/failover"), {})
    status = service.status()
    assert status["location"] != "m2" and status["last_failover"]["count"] == 2
    assert not service.missing_on(status["location"])
    api.lxc("delete", "--force", "squatter")


@pytest.mark.release
@pytest.mark.own_cluster
def test_removed_member_does_not_start_what_has_failed_over(cluster: Cluster, service: Service) -> None:
    api = service.api
    removed = cluster[1]
    api.lxc("launch", "bb", "plain", "--target", "m1")
    api.patch(url(), {"config": {"boot.autostart": "true", "boot.autostart.priority": "9"}})
    failover.shorten_lease(api, removed)
    failover.power_off(removed)
    configure(api, threshold=failover.PATIENT)
    service.writer.wait_for_rows("m2")
    within(30, "m1 is removed", lambda: api.delete("/1.0/cluster/members/m1?force=1") or True)
    del cluster.members[0]
    try:
        removed.start()
        within(60, "m1 leaves", lambda: removed.command("cluster", "leave"))
        removed.wait_ready()
        within(30, "the fence has exited", lambda: not failover.fence_processes(removed))
        failover.power_off(removed)
        removed.start().wait_ready()
        assert removed.get("/1.0/instances/plain/state")["status"] == "Running"
        assert removed.get(url("/state"))["status"] == "Stopped"
    finally:
        removed.stop()
