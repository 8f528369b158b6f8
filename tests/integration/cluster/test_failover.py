"""Failover of protected containers on btrfs, with real daemons, fences and containers."""

import json
import os
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.linux.process import parent
from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness import failover, snapshot_history
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.failover import PATIENT, shorten_lease
from tests.harness.namespaces import run
from tests.harness.programs import patched_daemon, takeovers
from tests.harness.programs.failover_crashes import die_once_after_each_step
from tests.harness.receivers import Receivers, receivers
from tests.harness.servers import PREFIX, host_of

NAME = f"web{os.getpid()}"
URL = f"/1.0/instances/{NAME}"
VOLUME = "/1.0/storage-pools/default/volumes/custom/data"


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    created = Cluster(directory / "c", 3, PREFIX + "f")
    created[2].program = patched_daemon(takeovers.hold_before_fetch)
    with failover.failover_cluster(created, image, PATIENT):
        yield created


@pytest.fixture
def web(cluster: Cluster) -> Iterator[Daemon]:
    """A protected container that runs on m1, with m2 as its standby. Yields m3, through which it is managed."""
    api = cluster[3]
    keys = ("cluster.failover=true", "cluster.failover.standby=m2", "cluster.failover.interval=3600")
    api.lxc("launch", "bb", NAME, "--target", "m1", *(f"--config={key}" for key in keys))
    failover.wait_protected(api, NAME)
    yield api
    failover.set_threshold(api, PATIENT)
    for url in api.get("/1.0/instances"):
        api.lxc("delete", "--force", url.rpartition("/")[2])
    failover.discard_diverged(api)
    for member in cluster.members:
        within(30, "no diverged data", lambda member=member: not failover.diverged_volumes(member))
        within(30, f"{member.name} has no replica", lambda member=member: not replica_data(member))
        within(30, "the fence has exited", lambda member=member: not failover.fence_processes(member))


def replica_data(member: Daemon) -> list[Path]:
    return list(member.mounted.glob("storage-pools/default/images/.replica-*"))


def write(api: Daemon, path: str, text: str) -> None:
    api.call("POST", f"{URL}/files?path={path}", text.encode())


def read(api: Daemon, path: str, url: str = URL) -> str:
    return api.request("GET", f"{url}/files?path={path}")[2].decode()


def replicate(api: Daemon) -> None:
    api.command("failover", "replicate", NAME)


@contextmanager
def without_spare(api: Daemon) -> Iterator[None]:
    """Keep m3 from becoming a standby during the block, as if it were a witness."""
    api.lxc("cluster", "set", "m3", "scheduler.instance=manual")
    try:
        yield
    finally:
        api.lxc("cluster", "unset", "m3", "scheduler.instance")


def findings(member: Daemon) -> list[dict[str, Any]]:
    """Return what a member's checks find about leftover data."""
    return [one for one in failover.findings_of(member) if one["type"] in ("Diverged data", "Orphaned volume")]


def warnings(api: Daemon) -> str:
    return json.dumps([item for item in api.get("/1.0/warnings?recursion=1") if item["status"] == "new"])


@pytest.fixture
def webhook(cluster: Cluster, web: Daemon, tmp_path: Path) -> Iterator[Receivers]:
    """A receiver, whose inbox `ops` gets the notifications."""
    with receivers(tmp_path / "receivers", cluster.switch.up(4)[3]) as remote:
        config = {"webhook.url": remote.url("ops"), "interval": "0", "severity": "high", "resolved.delay": "0"}
        web.post("/1.0/notification-channels", {"name": "ops", "type": "webhook", "config": config})
        yield remote
        web.delete("/1.0/notification-channels/ops")


def kill_init(api: Daemon) -> int:
    pid: int = api.get(f"{URL}/state")["pid"]
    assert pid
    os.kill(pid, signal.SIGKILL)
    return pid


def set_init(api: Daemon, script: str) -> None:
    """Replace the program that the next start runs as init."""
    api.lxc("exec", NAME, "--", "sh", "-c", 'rm /sbin/init; echo "$0" > /sbin/init; chmod +x /sbin/init', script)


def wait_status(api: Daemon, wanted: str) -> str:
    """Wait for a status in the failover list, and return its message."""
    entry = within(30, wanted, lambda: (one := failover.status(api, NAME))["status"] == wanted and one)
    return str(entry["message"])


def is_down_in_metrics(cluster: Cluster) -> bool:
    return any(f'failover_down{{name="{NAME}",project="default"}} 1' in metrics(one) for one in cluster.members)


@pytest.mark.slow
def test_killed_container_serves_again_but_a_clean_exit_is_final(cluster: Cluster, web: Daemon) -> None:
    write(web, "/root/index.html", "served")
    set_init(web, "#!/bin/sh\nhttpd -p 80 -h /root\nexec busybox init")
    web.lxc("config", "device", "add", NAME, "http", "proxy", "listen=tcp:0.0.0.0:8080", "connect=tcp:127.0.0.1:80")
    url = f"http://{host_of(cluster[1]).address}:8080/"
    fetch = [*host_of(cluster[3]).enter, "curl", "--silent", "--noproxy", "*", "--max-time", "2", url]

    kill_init(web)  # Only the new init starts the server.

    within(30, "it serves", lambda: subprocess.run(fetch, capture_output=True, check=False).stdout == b"served")
    failover.wait_protected(web, NAME)
    failure = web.get(URL)["failure"]
    assert (failure["is_restarting"], failure["reason"]) == (False, "it was killed by SIGKILL (exit status 137)")
    web.lxc("exec", NAME, "--", "sh", "-c", "setsid poweroff -f -n -d 1 < /dev/null > /dev/null 2>&1 &")
    within(30, "it stays stopped", lambda: web.get(URL)["config"]["volatile.last_state.power"] == "STOPPED")
    assert "failure" not in web.get(URL)
    assert failover.status(web, NAME)["status"] == "Protected"


@pytest.mark.slow
def test_crash_loop_is_notified_once_and_ends_with_a_stop(cluster: Cluster, web: Daemon, webhook: Receivers) -> None:
    set_init(web, "#!/bin/sh\nsleep 1\nexit 3")

    kill_init(web)

    [item] = within(30, "a notification", lambda: webhook.items("ops", "Instance keeps restarting"))
    assert item["entity_url"] == URL and NAME in item["message"]
    restarts = web.get(URL)["failure"]["restarts"]

    def has_crashed_again() -> bool:
        seen.add((failover.status(web, NAME)["status"], web.get(f"{URL}/state")["failure"]["is_restarting"]))
        return bool(web.get(URL)["failure"]["restarts"] > restarts)

    seen: set[tuple[str, bool]] = set()
    within(60, "the next crash", has_crashed_again)
    assert seen == {("Restarting", True)}
    assert web.get(URL)["failure"]["exit_status"] == 3 and is_down_in_metrics(cluster)
    assert b"it has exited with status 3" in web.command("failover", "list", "--format=csv").stdout
    assert len(webhook.items("ops", "Instance keeps restarting")) == 1
    web.lxc("stop", "--all", "--force")
    assert "failure" not in web.get(URL) and "restarting" not in warnings(web)
    assert webhook.wait("ops", "Instance keeps restarting", 2)[1]["status"] == "resolved"


@pytest.mark.release
def test_crash_loop_for_lack_of_memory_ends_with_a_higher_limit(web: Daemon) -> None:
    grow = 'text=x; for _ in $(seq 26); do text="$text$text"; done; text='
    set_init(web, f"#!/bin/sh\nsleep 1\n{grow}\nexec busybox init")
    web.lxc("config", "set", NAME, "limits.memory=32MiB", "limits.memory.swap=false")
    kill_init(web)
    within(60, "the warning", lambda: "it was killed for lack of memory (exit status 137)" in warnings(web))
    assert "Raise its limits.memory" in warnings(web)
    within(30, "the limit is removed", lambda: web.lxc("config", "unset", NAME, "limits.memory"))
    within(120, "it has run for a minute", lambda: "failure" not in web.get(URL))
    assert "restarting" not in warnings(web) and failover.status(web, NAME)["status"] == "Protected"


@pytest.mark.release
def test_crash_without_autorestart_is_notified(cluster: Cluster, web: Daemon, webhook: Receivers) -> None:
    web.lxc("config", "set", NAME, "boot.autorestart=false")
    monitor = parent(web.get(f"{URL}/state")["pid"])
    assert monitor
    os.kill(monitor, signal.SIGKILL)
    [item] = webhook.wait("ops", "Instance is down")
    assert item["entity_url"] == URL
    assert wait_status(web, "Down") == "it was killed or has crashed"
    assert is_down_in_metrics(cluster)
    web.lxc("stop", NAME)
    failover.wait_protected(web, NAME)
    assert "is down" not in warnings(web)


@pytest.mark.release
@pytest.mark.parametrize("obstacle", ["none", "no autostart", "no init"])
def test_crash_while_the_daemon_is_down(cluster: Cluster, web: Daemon, obstacle: str) -> None:
    if obstacle == "no autostart":
        web.lxc("config", "set", NAME, "boot.autostart=false")
    if obstacle == "no init":
        web.lxc("exec", NAME, "--", "rm", "/sbin/init")
    pid = web.get(f"{URL}/state")["pid"]
    cluster[1].kill()
    os.kill(pid, signal.SIGKILL)
    within(30, "it has stopped", (cluster[1].directory / "devices" / NAME / "stopped").exists)
    cluster[1].start().wait_ready()
    if obstacle == "none":
        within(30, "it runs again", lambda: web.get(f"{URL}/state")["pid"] not in (0, pid))
        assert "is down" not in warnings(web)
        return
    within(30, "the warning", lambda: "Instance is down" in warnings(web))
    reason = "while its daemon was down, it was killed by" if obstacle == "no autostart" else "it did not start with"
    assert wait_status(web, "Down").startswith(reason)


@pytest.mark.release
def test_unhealthy_container_is_not_listed_as_protected(web: Daemon) -> None:
    keys = ("healthcheck.command=false", "healthcheck.failure_count=1", "healthcheck.start_period=0")
    web.lxc("config", "set", NAME, *keys)
    assert wait_status(web, "Unhealthy").startswith("it fails its health check")


@pytest.mark.release
def test_unchanged_snapshots_are_replicated_once(cluster: Cluster, web: Daemon) -> None:
    pool = snapshot_history.pool_directory(cluster[2], "default")
    occupied = snapshot_history.occupied(pool)
    received = snapshot_history.received(cluster[2])
    (snapshot_history.directory_of(cluster[1], "instance", "default", NAME) / "data").write_bytes(
        os.urandom(snapshot_history.SIZE)
    )
    for snapshot in snapshot_history.SNAPSHOTS:
        web.lxc("snapshot", NAME, snapshot)
    replicate(web)
    assert snapshot_history.SIZE <= snapshot_history.received(cluster[2]) - received <= snapshot_history.LIMIT
    assert snapshot_history.occupied(pool) - occupied <= snapshot_history.LIMIT


@pytest.mark.extension("cluster_healing")
def test_container_fails_over_with_its_volume_and_snapshots(cluster: Cluster, web: Daemon) -> None:
    web.lxc("storage", "volume", "create", "default", "data", "--target", "m1")
    web.lxc("config", "device", "add", NAME, "data", "disk", "pool=default", "source=data", "path=/data")
    write(web, "/root/note", "in the snapshot")
    web.lxc("snapshot", NAME, "kept")
    web.lxc("storage", "volume", "snapshot", "default", "data", "kept")
    web.post(f"{URL}/backups", {"name": "nightly", "instance_only": True})
    large = os.urandom(8 << 20)
    web.call("POST", f"{URL}/files?path=/root/large", large)

    # Losing the spare starts a replication, which must not get the diverged writes.
    with failover.CopyObserver(NAME) as observer, without_spare(web):
        replicate(web)
        for path in ("/root/note", "/data/note"):
            write(web, path, "replicated")
        before = cluster.switch.bytes_transferred(2)
        replicate(web)
        assert cluster.switch.bytes_transferred(2) - before < len(large) / 4
        for path in ("/root/note", "/data/note"):
            write(web, path, "diverged")
        assert web.get(f"{URL}/state")["failover"]["standby"] == "m2"
        assert f'replica_age_seconds{{name="{NAME}",project="default",standby="m2"}}' in metrics(cluster[1])
        shorten_lease(web, cluster[1])

        failover.power_off(cluster[1])
        assert failover.wait_running(web, NAME, not_on=cluster[1]) == "m2"
        failover.set_threshold(web, PATIENT)
        [copy] = failover.status(web, NAME)["diverged"]
        assert (copy["location"], copy["problem"]) == ("m1", "m1 is offline") and copy["since"] < copy["until"]
        before = cluster.switch.bytes_transferred(1)
        cluster[1].start().wait_ready()
        assert failover.wait_protected(web, NAME)["standby"] == "m1"
        assert cluster.switch.bytes_transferred(1) - before < len(large) / 4

    assert not observer.overlaps
    assert web.lxc("exec", NAME, "--", "cat", "/root/note", "/data/note").stdout == b"replicated" * 2
    assert web.get(VOLUME)["location"] == "m2"
    assert web.get(f"{VOLUME}/snapshots") == [f"{VOLUME}/snapshots/kept"]
    entries = web.get("/internal/history")["entries"]
    events = {event["action"]: event["context"] for entry in entries for event in entry["events"]}
    assert (events["instance-failed-over"]["from"], events["instance-failed-over"]["to"]) == ("m1", "m2")
    assert {"cluster-member-fenced", "cluster-member-healed"} <= events.keys()
    assert not [entry for entry in entries if entry["author"] == "replication"]
    web.lxc("restore", NAME, "kept")
    assert read(web, "/root/note") == "in the snapshot"
    check_diverged_data(web, cluster[1])
    web.lxc("delete", "--force", NAME)
    web.delete(VOLUME)


@pytest.mark.release
def test_standby_gets_the_copies_again_that_it_has_lost(cluster: Cluster, web: Daemon) -> None:
    write(web, "/root/note", "in the snapshot")
    web.lxc("snapshot", NAME, "kept")
    replicate(web)
    failover.wait_protected(web, NAME)
    [replica] = replica_data(cluster[2])
    for copy in list(replica.glob("*/0")):
        subvolumes.delete(copy)

    fail_over_with_diverged_data(cluster, web)
    cluster[1].start().wait_ready()
    failover.wait_set_aside(web)

    assert web.lxc("exec", NAME, "--", "sh", "-c", "cat /root/note && touch /root/new").stdout == b"replicated"
    web.lxc("restore", NAME, "kept")
    assert read(web, "/root/note") == "in the snapshot"


def metrics(member: Daemon) -> str:
    return member.request("GET", "/1.0/metrics")[2].decode()


def check_diverged_data(api: Daemon, old: Daemon) -> None:
    """The returned member keeps its data as one copy, which another member opens with its volume and snapshots."""
    [copy] = failover.wait_set_aside(api)
    name = copy["name"]
    [volume] = copy["volumes"]
    assert not old.get("/internal/unknown")
    [finding] = findings(old)
    assert f"diverged open {name}" in finding["remedy"] and "forget" not in finding["remedy"]
    api.command("failover", "diverged", "open", name)
    assert not failover.diverged_data(api) and not old.get("/internal/unknown")
    [backup] = (old.directory / "backups" / name).glob("nightly.*")
    assert tarfile.is_tarfile(backup)
    assert api.get(f"/1.0/instances/{name}")["status"] == "Stopped"
    assert api.lxc("file", "pull", f"{name}/data/note", "-").stdout == b"diverged"
    api.lxc("start", name)
    assert api.lxc("exec", name, "--", "cat", "/root/note", "/data/note").stdout == b"diverged" * 2
    assert api.lxc("exec", name, "--", "ls", "/sys/class/net").stdout.split() == [b"lo"]
    [snapshot] = api.get(f"/1.0/instances/{name}/snapshots?recursion=1")
    assert snapshot["expanded_devices"]["eth0"] == {"type": "none"}
    assert api.get(f"{VOLUME.replace('data', volume)}/snapshots")[0].endswith("/kept")
    api.lxc("delete", "--force", name)
    api.lxc("storage", "volume", "delete", "default", volume)


def fail_over_with_diverged_data(cluster: Cluster, api: Daemon) -> None:
    """Switch m1 off after a write that the replica lacks, and wait until the container runs on m2."""
    write(api, "/root/note", "replicated")
    replicate(api)
    write(api, "/root/note", "diverged")
    shorten_lease(api, cluster[1])
    failover.power_off(cluster[1])
    assert failover.wait_running(api, NAME, not_on=cluster[1]) == "m2"
    failover.change_lease(api, cluster[2], PATIENT)  # Otherwise `shorten_lease` could see the lease from before this.


@pytest.mark.release
def test_diverged_data_outlives_its_renamed_and_deleted_instance(cluster: Cluster, web: Daemon) -> None:
    """The configured standby catches up from the common snapshot, although another member has a replica by then."""
    web.call("POST", f"{URL}/files?path=/root/large", large := os.urandom(8 << 20))
    with without_spare(web):  # The common snapshot is deleted if m3 has its replica before m1 is asked for.
        fail_over_with_diverged_data(cluster, web)
        web.lxc("stop", "--force", NAME)
        web.lxc("config", "set", NAME, "cluster.failover.standby=m1")
    assert failover.wait_protected(web, NAME)["standby"] == "m3"
    web.lxc("rename", NAME, "renamed")
    [copy] = failover.diverged_data(web)
    assert copy["instances"] == ["renamed"]
    with pytest.raises(ApiError, match="m1 is offline"):
        web.post(f"/1.0/diverged-data/{copy['name']}", None)
    before = cluster.switch.bytes_transferred(1)
    cluster[1].start().wait_ready()
    within(60, "m1 is the standby", lambda: failover.wait_protected(web, "renamed")["standby"] == "m1")
    assert cluster.switch.bytes_transferred(1) - before < len(large) / 4
    web.lxc("delete", "renamed")
    with pytest.raises(ApiError, match=f"it has the diverged data {copy['name']}"):
        web.delete("/1.0/cluster/members/m1")
    with pytest.raises(ApiError, match=f"it has the diverged data {copy['name']}"):
        web.delete("/1.0/storage-pools/default")
    web.command("failover", "diverged", "open", copy["name"])
    assert read(web, "/root/note", f"/1.0/instances/{copy['name']}") == "diverged"


@pytest.mark.release
def test_diverged_data_is_discarded_while_its_member_is_away(cluster: Cluster, web: Daemon) -> None:
    fail_over_with_diverged_data(cluster, web)
    [copy] = failover.diverged_data(web)
    assert len(findings(web)) == 1
    web.command("failover", "diverged", "discard", "--yes", copy["name"])
    assert not findings(web)
    cluster[1].start().wait_ready()
    containers = cluster[1].mounted / "storage-pools/default/containers"
    within(30, "m1 deletes it", lambda: not list(containers.iterdir()))
    assert not findings(cluster[1])


@pytest.mark.release
def test_daemon_dies_while_it_sets_data_aside_and_starts_it(cluster: Cluster, web: Daemon) -> None:
    old = cluster[1]
    web.lxc("snapshot", NAME, "kept")

    def restart_after_crash() -> None:
        assert old.process is not None
        within(60, "m1 dies", lambda: old.process and old.process.poll() == 9)
        old.start()

    with without_spare(web):
        fail_over_with_diverged_data(cluster, web)
        shorten_lease(web, cluster[2])
        failover.power_off(cluster[2])
        program = old.program
        old.program = patched_daemon(die_once_after_each_step)
        old.start()
        restart_after_crash()
        restart_after_crash()
        within(60, "a commit", lambda: failover.set_threshold(web, PATIENT))
    [copy] = failover.wait_set_aside(web)
    assert [one["name"] for one in failover.status(web, NAME)["copies"]] == [copy["name"], "replica-on-m1"]
    assert web.request("POST", f"{URL}/failover", {"accept_loss": True, "copy": copy["name"]})[0] == 202
    old.program = program
    restart_after_crash()
    assert failover.wait_running(web, NAME, not_on=cluster[2]) == "m1"
    assert read(web, "/root/note") == "diverged"
    assert not old.get("/internal/unknown")
    web.lxc("restore", NAME, "kept")
    cluster[2].start().wait_ready()


@pytest.mark.release
def test_newer_replica_is_kept_if_another_copy_is_started(cluster: Cluster, web: Daemon) -> None:
    fail_over_with_diverged_data(cluster, web)
    write(web, "/root/note", "newer")
    replicate(web)
    web.lxc("cluster", "set", "m1", "scheduler.instance=manual")
    cluster[1].start().wait_ready()
    [copy] = failover.wait_set_aside(web)
    web.post("/1.0/cluster/members/m3/state", {"action": "evacuate"})
    shorten_lease(web, cluster[2])
    failover.power_off(cluster[2])
    within(60, "a commit", lambda: failover.set_threshold(web, PATIENT))
    problems = within(
        30, "copies", lambda: {one["name"]: one["problem"] for one in failover.status(web, NAME)["copies"]}
    )
    assert problems == {"replica-on-m3": "m3 is evacuated", copy["name"]: ""}
    web.command("failover", "force", NAME, stdin=f"{copy['name']}\ny\n".encode())
    assert read(web, "/root/note") == "diverged"
    web.lxc("cluster", "unset", "m1", "scheduler.instance")
    web.post("/1.0/cluster/members/m3/state", {"action": "restore"})
    cluster[2].start().wait_ready()
    kept = {one["location"]: one["name"] for one in failover.wait_set_aside(web)}
    assert kept.keys() == {"m2", "m3"}
    web.command("failover", "diverged", "open", kept["m3"])
    assert read(web, "/root/note", f"/1.0/instances/{kept['m3']}") == "newer"


@pytest.mark.release
def test_diverged_data_without_a_record_is_one_finding_and_can_be_adopted(cluster: Cluster, web: Daemon) -> None:
    """A restore of an older database leaves the volumes like this."""
    web.lxc("snapshot", NAME, "kept")
    pool = cluster[1].mounted / "storage-pools/default"
    name = "old-diverged-20261231-120000"
    write(web, "/root/note", "diverged")
    (pool / "snapshots" / name).mkdir()
    for path in ("containers/{}", "snapshots/{}/kept"):
        run("btrfs", "subvolume", "snapshot", str(pool / path.format(NAME)), str(pool / path.format(name)))
    [finding] = within(30, "a finding", lambda: findings(cluster[1]))
    assert finding["remedy"].endswith(f"lxd-node adopt default/containers/{name}")
    within(30, "adoption", lambda: cluster[1].command("adopt", "--yes", name))
    assert read(web, "/root/note", f"/1.0/instances/{name}") == "diverged"


def test_launch_on_a_dir_pool_cannot_ask_for_protection(web: Daemon) -> None:
    web.post("/1.0/storage-pools", {"name": "plain", "driver": "dir"})
    try:
        done = web.lxc("launch", "bb", "other", "--storage=plain", "--config=cluster.failover=true", check=False)
        assert 'its root disk is on the dir pool "plain"' in done.stderr.decode()
        assert "/1.0/instances/other" not in web.get("/1.0/instances")
    finally:
        web.delete("/1.0/storage-pools/plain")


def copies(member: Daemon) -> set[Path]:
    return {copy for area in replica_data(member) for copy in area.iterdir()}


def wait_until_current(*members: Daemon) -> float:
    """Wait until members say that the replica has all writes until now, and return that time."""
    now = time.time()

    def is_current() -> bool:
        times = (failover.status(member, NAME)["replica_taken_at"] for member in members)
        return all(datetime.fromisoformat(at).timestamp() > now for at in times)

    within(30, "the replica is current", is_current)
    return now


def wait_until_idle(cluster: Cluster) -> float:
    """Wait until the replica becomes newer on all members without a copy or a commit, and return the time before."""
    cluster[3].patch(URL, {"config": {"cluster.failover.interval": "5"}})

    def traces() -> object:
        rows = cluster[1].command("store", "dump").stdout.splitlines()
        return copies(cluster[1]), copies(cluster[2]), [row for row in rows if b'"replicas"' in row]

    def is_idle() -> float:  # The guest's boot and the new interval still cause a few writes.
        before = traces()
        checked = wait_until_current(*cluster.members)
        assert traces() == before
        return checked

    return float(within(60, "nothing is replicated", is_idle))


@pytest.mark.slow
def test_idle_replica_stays_current_without_transfers(cluster: Cluster, web: Daemon) -> None:
    wait_until_idle(cluster)
    entries = web.get("/internal/history?author=replication")["entries"]
    web.lxc("exec", NAME, "--", "dd", "if=/etc/hostname", "of=/root/synced", "conv=fsync")
    wait_until_current(web)
    assert [copy for copy in copies(cluster[2]) if (copy / "0/rootfs/root/synced").exists()]
    assert web.get("/internal/history?author=replication")["entries"] == entries


@pytest.mark.release
def test_failover_of_an_idle_container_dates_the_loss_from_the_last_check(cluster: Cluster, web: Daemon) -> None:
    checked = wait_until_idle(cluster)
    shorten_lease(web, cluster[1])
    failover.power_off(cluster[1])
    died = time.time()
    failover.wait_running(web, NAME, not_on=cluster[1])
    failover.set_threshold(web, PATIENT)
    assert (
        checked < datetime.fromisoformat(failover.status(web, NAME)["last_failover"]["lost_since"]).timestamp() < died
    )
    cluster[1].start().wait_ready()
    wait_until_set_aside(cluster[1])


def wait_until_set_aside(old: Daemon) -> None:
    volume = old.mounted / "storage-pools/default/containers" / NAME
    within(30, "the old data is set aside", lambda: not volume.exists())
    within(30, "it is discarded", lambda: failover.discard_diverged(old))


@pytest.mark.slow
def test_only_differences_are_fetched_from_a_host_that_returns_during_the_takeover(
    cluster: Cluster, web: Daemon
) -> None:
    """The complete fetch would make the nested subvolume a directory."""
    root = f"storage-pools/default/containers/{NAME}/rootfs/root"
    subvolumes.create(cluster[1].mounted / root / "nested")
    large = os.urandom(8 << 20)
    (cluster[1].mounted / root / "nested/large").write_bytes(large)
    replicate(web)
    write(web, "/root/note", "after the replication")
    hold = Path(f"{cluster[2].directory}.fetch")
    hold.touch()
    try:
        shorten_lease(web, cluster[1])
        failover.power_off(cluster[1])
        within(failover.FAILOVER_TIMEOUT, "m2 takes over", lambda: failover.status(web, NAME)["location"] == "m2")
        failover.set_threshold(web, PATIENT)
        cluster[1].start().wait_ready()
        failover.wait_for_voters(cluster)
        before = snapshot_history.received(cluster[2])
    finally:
        hold.unlink()
    failover.wait_running(web, NAME, not_on=cluster[1])
    assert snapshot_history.received(cluster[2]) - before < len(large) / 4
    assert read(web, "/root/note") == "after the replication"
    assert subvolumes.is_subvolume(cluster[2].mounted / root / "nested")
    assert (cluster[2].mounted / root / "nested/large").read_bytes() == large
    assert failover.status(web, NAME)["last_failover"]["lost_since"] is None
    wait_until_set_aside(cluster[1])


@pytest.mark.release
def test_slow_link_lengthens_the_interval_without_a_warning(cluster: Cluster, web: Daemon) -> None:
    web.patch(URL, {"config": {"cluster.failover.interval": "5"}})
    cluster.switch.throttle(2, 8000)
    try:
        web.call("POST", f"{URL}/files?path=/root/large", os.urandom(15 << 20))
        within(60, "the status says so", lambda: "slow transfers lengthen" in failover.status(web, NAME)["message"])
        status = failover.status(web, NAME)
        assert (status["status"], status["replica_late"]) == ("Protected", False) and status["replica_interval"] > 5
        assert "out of date" not in warnings(web)
    finally:
        cluster.switch.unthrottle(2)
    within(60, "the interval is short again", lambda: failover.status(web, NAME)["replica_interval"] == 5)


@pytest.mark.release
def test_protection_is_refused_with_the_reason(cluster: Cluster, web: Daemon) -> None:
    devices = {
        "mounts the host's /tmp": {"type": "disk", "source": "/tmp", "path": "/mnt"},
        "is a unix-char device of the host": {"type": "unix-char", "path": "/dev/kmsg"},
        "listens on the host's address": {"type": "proxy", "listen": "tcp:10.94.0.1:80", "connect": "tcp:127.0.0.1:80"},
    }
    for reason, device in devices.items():
        with pytest.raises(ApiError, match=f'cannot have cluster.failover=true: its device "x" {reason}'):
            web.patch(URL, {"devices": {"x": device}})
    with pytest.raises(ApiError, match="mounts the host's /tmp"):
        web.patch("/1.0/profiles/default", {"devices": {"x": devices["mounts the host's /tmp"]}})
    with pytest.raises(ApiError, match='"m9" is not a cluster member'):
        web.patch(URL, {"config": {"cluster.failover.standby": "m9"}})
    new = {"name": "other", "source": {"type": "none"}, "config": {"cluster.failover": "true"}}
    with pytest.raises(ApiError, match="it is ephemeral"):
        web.post("/1.0/instances", new | {"ephemeral": True})
    web.post("/1.0/networks", {"name": "fan0", "config": {"bridge.mode": "fan", "fan.underlay_subnet": "10.94.0.0/24"}})
    with pytest.raises(ApiError, match="has a static address on a fan"):
        web.patch(URL, {"devices": {"x": {"type": "nic", "network": "fan0", "ipv4.address": "240.1.0.9"}}})
    web.delete("/1.0/networks/fan0")
    web.lxc("storage", "volume", "create", "default", "data", "--target", "m1")
    disk = {"data": {"type": "disk", "pool": "default", "source": "data", "path": "/data"}}
    web.patch(URL, {"devices": disk})
    with pytest.raises(ApiError, match=f'volume fails over together with instance "{NAME}"'):
        web.post("/1.0/instances?target=m1", new | {"config": {}, "devices": disk})
    check_unusable_standby(web)
    with pytest.raises(ApiError, match="must be 0, or at least 5 seconds"):
        failover.set_threshold(web, 4)
    failover.set_threshold(web, 0)
    assert "cluster.healing_threshold is not set" in warnings(web)
    within(30, "the fence has exited", lambda: not failover.fence_processes(cluster[1]))
    assert web.get(f"{URL}/state")["status"] == "Running"
    web.lxc("delete", "--force", NAME)
    web.delete(VOLUME)


def check_unusable_standby(api: Daemon) -> None:
    """An evacuated standby is replaced long before the interval ends. Without a replacement, the status says why."""

    def wait_for(**expected: str) -> None:
        within(30, str(expected), lambda: expected.items() <= failover.status(api, NAME).items())

    wait_for(status="Protected", standby="m2")
    api.post("/1.0/cluster/members/m2/state", {"action": "evacuate"})
    wait_for(status="Protected", standby="m3")
    api.post("/1.0/storage-pools/default/volumes/custom?target=m3", {"name": "data"})
    wait_for(status="Unprotected")
    with pytest.raises(ApiError, match='standby: m2 is evacuated; m3 has its own volume "data"'):
        api.post(f"{URL}/replica", None)
    api.delete(f"{VOLUME}?target=m3")
    api.post("/1.0/cluster/members/m2/state", {"action": "restore"})
    wait_for(status="Protected", standby="m2")


def heartbeat_age(api: Daemon, name: str) -> float:
    return float(
        next(one["heartbeat_age"] for one in api.get("/internal/cluster/status")["members"] if one["name"] == name)
    )


@pytest.mark.release
def test_offline_standby_is_reported(cluster: Cluster, web: Daemon) -> None:
    owner = cluster[1]
    failover.wait_for_voters(cluster)
    owner.lxc("config", "set", "cluster.offline_threshold", "11")
    cluster[2].kill()
    try:
        offline = "its standby m2 is offline"
        within(30, "m2 counts as unreachable", lambda: heartbeat_age(owner, "m2") > 3)
        before = copies(owner)
        owner.patch(URL, {"config": {"cluster.failover.interval": "5"}})
        write(owner, "/root/note", "changed")
        within(30, offline, lambda: failover.status(owner, NAME)["message"] == offline)
        assert copies(owner) == before
    finally:
        cluster[2].start().wait_ready()
        owner.lxc("config", "unset", "cluster.offline_threshold")
    failover.wait_protected(web, NAME)


@pytest.mark.slow
def test_restart_and_election_cause_no_failover(cluster: Cluster, web: Daemon) -> None:
    """A terminated daemon may take longer to return than the threshold, as in an upgrade."""
    owner = cluster[1]
    shorten_lease(web, owner)
    pid = web.get(f"{URL}/state")["pid"]
    owner.terminate()
    with pytest.raises(AssertionError):
        within(12, "the container is killed", lambda: not Path(f"/proc/{pid}").exists(), scaled=False)
    within(30, "a commit", lambda: failover.set_threshold(web, PATIENT))
    owner.start().wait_ready()
    failover.wait_for_voters(cluster)
    (leader := cluster.leader()).kill()
    leader.start().wait_ready()
    failover.wait_for_voters(cluster)
    assert web.get(f"{URL}/state")["pid"] == pid


@pytest.mark.slow
def test_without_quorum_only_protected_containers_stop(cluster: Cluster, web: Daemon) -> None:
    owner = cluster[1]
    web.lxc("launch", "bb", "plain", "--target", "m1")
    web.lxc("config", "set", NAME, "boot.autostart=false")
    shorten_lease(web, owner)
    for other in cluster.members[1:]:
        other.signal(signal.SIGSTOP)
    try:
        within(30, "it is fenced", lambda: owner.get(f"{URL}/state")["status"] == "Stopped")
        assert owner.get("/1.0/instances/plain/state")["status"] == "Running"
        with pytest.raises(ApiError, match=r"this member may run it \(this member cannot reach a quorum\)"):
            owner.put(f"{URL}/state", {"action": "start"})
    finally:
        for other in cluster.members[1:]:
            other.signal(signal.SIGCONT)
    assert failover.wait_running(web, NAME) == "m1"


@pytest.mark.own_cluster
def test_replica_of_a_forcibly_removed_member_can_be_adopted(cluster: Cluster, web: Daemon) -> None:
    """The two members that remain are too few for the profile's key."""
    web.patch("/1.0/profiles/default", {"config": {"cluster.failover": "true"}})
    web.lxc("config", "unset", NAME, "cluster.failover")
    web.lxc("storage", "volume", "create", "default", "kept", "--target=m1", "size=64MiB", "user.note=kept")
    web.lxc("storage", "volume", "attach", "default", "kept", NAME, "/kept")
    web.lxc("storage", "volume", "snapshot", "default", "kept", "monday")
    write(web, "/root/note", "replicated")
    replicate(web)
    config = {"cluster.failover": "true", "cluster.failover.standby": "m2"}
    web.post("/1.0/instances?target=m1", {"name": "blocked", "source": {"type": "none"}, "config": config})
    failover.wait_protected(web, "blocked")
    (containers := cluster[2].mounted / "storage-pools/default/containers").joinpath("blocked").mkdir(parents=True)
    failover.power_off(cluster[1])
    within(30, "m1 is removed", lambda: web.delete("/1.0/cluster/members/m1?force=1") or True)
    del cluster.members[0]
    standby = cluster.members[0]

    def volume_and_snapshot() -> list[str]:
        found = [item for item in standby.get("/internal/unknown") if "/custom" in item["name"]]
        return [item["name"] for item in found] if "kept/monday" in str(found) and len(found) == 2 else []

    names = within(30, "the volume and its snapshot are orphans", volume_and_snapshot)
    within(30, "adoption", lambda: standby.command("adopt", "--yes", NAME, *names))
    volume = "/1.0/storage-pools/default/volumes/custom/kept"
    assert {"size": "64MiB", "user.note": "kept"}.items() <= standby.get(volume)["config"].items()
    assert standby.get(f"{volume}/snapshots/monday")
    assert read(standby, "/root/note") == "replicated"
    within(30, "a replica whose name is taken is kept", lambda: list(containers.glob("blocked-div*")))
    failover.forget_orphans(standby)
