"""Live migration of containers between members with CRIU."""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import psutil
import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE, host_of
from tests.harness.workloads.criu_counter import Counter, requires_criu, requires_dirty_tracking

pytestmark = [pytest.mark.slow, pytest.mark.lab, requires_criu]


BRIDGED = {"type": "nic", "nictype": "bridged", "parent": "br9", "name": "eth0"}
"""A NIC on a bridge that only the first member has."""


FAST = {"name": "fast", "driver": "btrfs", "config": {"size": "1GiB"}}
ON_BTRFS = {"devices": {"root": {"type": "disk", "path": "/", "pool": "fast"}}}


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Two members. A third would overload the lab's emulated CPUs."""
    created = Cluster(directory / "c", 2, PREFIX + "c")
    try:
        created.start().form(storage_pools=[POOL, FAST], networks=[BRIDGE], profiles=[PROFILE])
        run(*host_of(created[1]).enter, "ip", "link", "add", "br9", "type", "bridge")
        yield created
    finally:
        created.stop()


@pytest.fixture
def counter(cluster: Cluster, cluster_fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Counter]:
    """A counter container on m1, managed through m2. The parameter adds request fields."""
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[2].post("/1.0/containers?target=m1", {"name": "c", "source": source, **request.param})
    created = Counter(cluster[2], "c")
    created.start()
    yield created
    cluster[2].lxc("delete", "--force", "c")


def has_missed_nothing(counter: Counter) -> bool:
    """Return whether the counter's open log file contains every number exactly once."""
    numbers = counter.api.request("GET", f"{counter.url}/files?path=/root/all")[2].split()
    return [int(number) for number in numbers] == list(range(1, len(numbers) + 1))


def where(counter: Counter) -> tuple[str, str]:
    result = counter.api.get(counter.url)
    return result["location"], result["status"]


PRIVILEGED = {"config": {"security.privileged": "true"}}
ADDRESS = "10.95.0.77"


def count_via(member: Daemon) -> int:
    """Fetch the container's count over a member's bridge. Returns 0 if it is unreachable."""
    return int(run(*host_of(member).enter, "curl", "-sm", "5", f"http://{ADDRESS}:7000/count", check=False) or 0)


@pytest.mark.extension("container_snapshot_stateful_migration")
@pytest.mark.parametrize("counter", [{}, PRIVILEGED], ids=["unprivileged", "privileged"], indirect=True)
@pytest.mark.ci_cases("unprivileged")
def test_live_move_keeps_processes_and_stateful_snapshots(cluster: Cluster, counter: Counter) -> None:
    assert counter.run(f"ip addr add {ADDRESS}/24 dev eth0 && ip link set eth0 up") == 0
    # The previous test's container had this address with another MAC.
    run(*host_of(cluster[1]).enter, "ip", "neigh", "flush", "to", ADDRESS, check=False)
    within(10, "the container is reachable from m1", lambda: count_via(cluster[1]) > 0)
    counter.api.call("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    reached = counter.count()
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    counter.wait_until_past(reached)
    assert has_missed_nothing(counter)
    within(10, "the container is reachable from m2", lambda: count_via(cluster[2]) > reached)
    assert not (cluster[1].directory / "storage-pools/default/containers/c").exists()
    counter.wait_until_past(reached + 15)  # The restored counter must not catch up before it is read.
    later = counter.count()
    counter.api.call("PUT", counter.url, {"restore": "s", "stateful": True}, timeout=300)
    assert 3 < counter.count() < later
    counter.wait_until_past(counter.count())
    cluster[2].lxc("move", "c", "--target", "m1", timeout=400)
    assert where(counter) == ("m1", "Running")
    counter.wait_until_past(counter.count())
    within(10, "the container is reachable from m1 again", lambda: count_via(cluster[1]) > 0)


@pytest.mark.release
@pytest.mark.parametrize("counter", [ON_BTRFS], ids=["btrfs"], indirect=True)
def test_live_move_back_sends_only_changes(cluster: Cluster, counter: Counter) -> None:
    large = os.urandom(40 << 20)
    counter.api.call("POST", f"{counter.url}/files?path=/root/large", large)
    transferred = []
    for target in (2, 1):
        reached = counter.count()
        before = cluster.switch.bytes_transferred(target)
        cluster[2].lxc("move", "c", "--target", f"m{target}", timeout=400)
        transferred.append(cluster.switch.bytes_transferred(target) - before)
        assert where(counter) == (f"m{target}", "Running")
        counter.wait_until_past(reached)
    assert has_missed_nothing(counter)
    assert transferred[1] < transferred[0] - 0.9 * len(large)
    assert counter.api.request("GET", f"{counter.url}/files?path=/root/large")[2] == large


NO_CHECKPOINT = {"config": {"security.syscalls.intercept.mknod": "true", "boot.host_shutdown_timeout": "0"}}


@pytest.mark.release
@pytest.mark.parametrize("counter", [ON_BTRFS | NO_CHECKPOINT], ids=["btrfs"], indirect=True)
def test_replicated_move_continues_with_a_restart_if_criu_fails(cluster: Cluster, counter: Counter) -> None:
    cluster[2].lxc("cluster", "evacuate", "m1", "--force", timeout=400)
    assert where(counter) == ("m2", "Running")
    assert "cannot be checkpointed, stopping it to move it" in cluster[1].output()
    cluster[2].lxc("cluster", "restore", "m1", "--force", timeout=400)
    assert where(counter) == ("m1", "Running")


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}, ON_BTRFS], ids=["files", "streams"], indirect=True)
def test_copy_to_member_keeps_stateful_snapshots(cluster: Cluster, counter: Counter) -> None:
    counter.api.call("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    counter.wait_until_past(counter.count() + 20)
    cluster[2].lxc("copy", "c", "d", "--target", "m2", timeout=400)
    copy = Counter(cluster[2], "d")
    try:
        assert where(copy) == ("m2", "Stopped")
        copy.api.call("PUT", copy.url, {"restore": "s", "stateful": True}, timeout=300)
        assert 3 < copy.count() < counter.count()
        copy.wait_until_past(copy.count())
    finally:
        cluster[2].lxc("delete", "--force", "d")


PRECOPY = {"config": {"migration.incremental.memory": "true", "migration.incremental.memory.iterations": "3"}}


@requires_dirty_tracking
@pytest.mark.extension("migration_pre_copy")
@pytest.mark.parametrize("counter", [PRECOPY], ids=["unprivileged"], indirect=True)
def test_pre_copy_transfers_memory_while_container_runs(cluster: Cluster, counter: Counter) -> None:
    reached = counter.count()
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    counter.wait_until_past(reached)
    assert has_missed_nothing(counter)
    (result,) = re.findall(r"checkpointed container memory incrementally .*pages=\[(.*?)\]", cluster[1].output())
    *rounds, last = (int(number) for number in result.split(", "))
    assert len(rounds) >= 2 and rounds[0] > 1000 and last < rounds[0] / 4


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_restored_processes_stay_frozen_until_move_commits(cluster: Cluster, counter: Counter) -> None:
    files = cluster[2].directory / "storage-pools/default/containers/c"
    _status, move, _body = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})
    within(60, "the restore has begun", (files / "state/restore.log").exists)
    cluster[1].signal(SIGSTOP)  # The move cannot commit now.
    try:
        within(60, "the restore has finished", lambda: not (files / "state").exists())
        reached = (files / "rootfs/root/count").read_text()
        time.sleep(2)
        assert (files / "rootfs/root/count").read_text() == reached
    finally:
        cluster[1].signal(SIGCONT)
    cluster[1].get(f"{move['location']}/wait")  # Either outcome is valid.
    within(60, "the status is Running", lambda: where(counter)[1] == "Running")
    counter.wait_until_past(int(reached))
    assert has_missed_nothing(counter)


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_container_that_stalls_rsync_can_be_force_stopped(
    cluster: Cluster, counter: Counter, cluster_fingerprint: str
) -> None:
    """Container root can stall rsync forever by replacing a file with a FIFO."""
    counter.api.call("POST", f"{counter.url}/files?path=/root/large", os.urandom(100 << 20))
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    within(30, "rsync is running", lambda: suspend_child(cluster[1], lambda one: one.name() == "rsync"))
    counter.change("stop", force=True)
    assert "force-stopped" in cluster[1].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m1", "Stopped")
    cluster[2].lxc("delete", "c")
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[2].post("/1.0/containers?target=m1", {"name": "c", "source": source})
    cluster[2].lxc("move", "c", "--target", "m2")  # Leftovers of the aborted move do not block this one.


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_container_that_stalls_criu_can_be_force_stopped(cluster: Cluster, counter: Counter) -> None:
    """Container root can stall CRIU with an open file on its own FUSE server, until that is killed."""
    init = psutil.Process(counter.api.get(f"{counter.url}/state")["pid"])
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    criu = within(30, "criu dump is running", lambda: suspend_child(cluster[1], lambda one: "dump" in one.cmdline()))
    try:
        stop = counter.api.request("PUT", f"{counter.url}/state", {"action": "stop", "force": True})[1]
        within(20, "init is killed", lambda: not init.is_running() or init.status() == psutil.STATUS_ZOMBIE)
    finally:
        criu.resume()
    assert counter.api.get(f"{stop['location']}/wait")["err"] == ""
    assert "CRIU cannot checkpoint" in cluster[1].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m1", "Stopped")


def suspend_child(member: Daemon, is_it: Callable[[psutil.Process], bool]) -> psutil.Process | None:
    """Suspend and return the first descendant of a member's daemon that matches `is_it`, if any."""
    assert member.process
    for process in psutil.Process(member.process.pid).children(recursive=True):
        with suppress(psutil.Error):
            if is_it(process):
                process.suspend()
                return process
    return None


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
@pytest.mark.release
def test_move_fails_if_target_restarts_after_file_transfer(cluster: Cluster, counter: Counter) -> None:
    """The files received before the crash may be unsynced, and would not be sent again."""
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    move = counter.api.request("POST", f"{counter.url}?target=m1", {"name": "c", "migration": True})[1]
    dumped = cluster[2].directory / "storage-pools/default/containers/c/state/dump.log"
    within(60, "the checkpoint has begun", dumped.exists)
    daemon = process_of(cluster[2])
    daemon.suspend()
    try:
        cluster[1].kill()
        cluster[1].start()
        curl = (*host_of(cluster[1]).enter, "curl", "-sk", f"https://{cluster[1].address}/1.0")
        within(30, "the target is reachable", lambda: run(*curl, check=False))
    finally:
        daemon.resume()
    assert "target member restarted" in cluster[2].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m2", "Running")
    counter.wait_until_past(counter.count())
    left = cluster[1].directory / "storage-pools/default/containers/c"
    within(10, "the target has deleted its copy", lambda: not left.exists())


def process_of(member: Daemon) -> psutil.Process:
    assert member.process
    return psutil.Process(member.process.pid)


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_client_sees_source_side_transfer_error(cluster: Cluster, counter: Counter) -> None:
    """rsync cannot send a path that is longer than PATH_MAX."""
    nest = f"for level in $(seq 25); do mkdir up && mv deep up/{'x' * 200} && mv up deep; done"
    assert counter.run(f"cd /root && mkdir deep && {nest}") == 0
    with pytest.raises(ApiError, match=r"(?s)On the source member: sending .*rsync.*On the target member: "):
        counter.api.call("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True}, timeout=400)
    assert where(counter) == ("m1", "Running")
    left = cluster[2].directory / "storage-pools/default/containers/c"
    within(30, "the target has deleted its partial copy", lambda: not left.exists())


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
@pytest.mark.release
def test_container_resumes_on_source_when_target_hangs(cluster: Cluster, counter: Counter) -> None:
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    present, here = (cluster[number].directory / "storage-pools/default/containers/c" for number in (2, 1))
    within(60, "the restore has begun on the target", (present / "state/restore.log").exists)
    daemon, count = process_of(cluster[2]), here / "rootfs/root/count"
    daemon.suspend()
    try:
        reached = count.read_text()
        within(20, "the container resumes on the source", lambda: count.read_text() != reached)
    finally:
        daemon.resume()
    assert "Lost contact with target member m2" in cluster[1].get(f"{move['location']}/wait")["err"]
    within(20, "the container is Running on m1", lambda: where(counter) == ("m1", "Running"))
    assert has_missed_nothing(counter)
    within(30, "the target has deleted its copy", lambda: not present.exists())


@pytest.mark.release
@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_container_resumes_after_source_crash_during_checkpoint(cluster: Cluster, counter: Counter) -> None:
    status, _headers, _data = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})
    assert status == 202
    pool = "storage-pools/default/containers/c"
    dumped = cluster[1].directory / pool / "state/dump.log"
    within(60, "the checkpoint has begun", dumped.exists)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    within(30, "the container is Running on m1", lambda: where(counter) == ("m1", "Running"))
    counter.wait_until_past(counter.count())
    assert has_missed_nothing(counter)
    within(30, "the target has deleted its copy", lambda: not (cluster[2].directory / pool).exists())
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    assert has_missed_nothing(counter)


@pytest.mark.parametrize("counter", [{"devices": {"eth0": BRIDGED}}], ids=["unprivileged"], indirect=True)
def test_container_resumes_on_source_when_restore_fails(cluster: Cluster, counter: Counter) -> None:
    """The checkpoint is transferred, but the target lacks the container's bridge."""
    for _try in range(2):  # The second attempt starts before the target has cleaned up after the first.
        with pytest.raises(ApiError, match="Missing parent 'br9'"):
            counter.api.call("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True}, timeout=400)
    assert where(counter) == ("m1", "Running")
    counter.wait_until_past(counter.count())
    assert has_missed_nothing(counter)
    assert counter.run("wget -qO- http://127.0.0.1:7000/count") == 0
    left = cluster[2].directory / "storage-pools/default/containers/c"
    within(10, "the target has deleted its copy", lambda: not left.exists())
    counter.api.patch(counter.url, {"config": {"boot.host_shutdown_timeout": "1"}})
    with pytest.raises(ApiError, match="does not start on m2.*It is running on m1 again"):
        counter.api.post(f"{counter.url}?target=m2", {"name": "d", "migration": True, "live": False})
    assert where(counter) == ("m1", "Running")
    with pytest.raises(ApiError, match='source "c" and target "d" name be identical'):
        counter.api.post(f"{counter.url}?target=m2", {"name": "d", "migration": True})
