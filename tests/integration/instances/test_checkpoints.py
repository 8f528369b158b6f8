"""Stateful stop, start and snapshots with CRIU."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.cgroup import detect
from lxdnode.drivers.lxc import checkpoint
from tests.harness.cgroups import limits_of
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.workloads.criu_counter import HAS_CRIU, Counter, requires_criu

pytestmark = pytest.mark.slow

cannot = pytest.mark.skipif(
    HAS_CRIU or not checkpoint.is_installed(),
    reason="not applicable: needs a CRIU that is installed but fails `criu check`",
)


@pytest.fixture(params=["unprivileged", "privileged"])
def counter(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Counter]:
    """A running container with the counter workload."""
    name = request.node.name.removeprefix("test_").translate(str.maketrans("_[", "--", "]"))[:60].rstrip("-")
    config = {"security.privileged": "true"} if request.param == "privileged" else {}
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": name, "source": source, "config": config})
    created = Counter(server, name)
    created.start()
    yield created
    if created.status_and_stateful()[0] != "Stopped":
        created.change("stop", force=True)
    server.delete(created.url)


@requires_criu
@pytest.mark.lab
def test_stateful_start_resumes_processes(counter: Counter) -> None:
    counter.change("stop", stateful=True)
    assert counter.status_and_stateful() == ("Stopped", True)
    reached = counter.count()
    assert (counter.state / "inventory.img").exists()
    counter.change("start", stateful=True)
    assert counter.status_and_stateful() == ("Running", False)
    counter.wait_until_past(reached)
    assert not counter.state.exists()
    assert counter.run("ip link show eth0") == 0
    reached = counter.count()
    counter.change("stop", stateful=True)  # A restored container can be checkpointed again.
    counter.change("start", stateful=True)
    counter.wait_until_past(reached)
    counter.change("stop", force=True)
    with pytest.raises(ApiError, match="Container has no existing state to restore."):
        counter.change("start", stateful=True)


@pytest.mark.release
@requires_criu
@pytest.mark.lab
@pytest.mark.parametrize("counter", ["unprivileged"], indirect=True)
@pytest.mark.cgroup("memory", "pids")
def test_stateful_start_applies_current_limits(counter: Counter) -> None:
    name = counter.url.rpartition("/")[2]
    counter.api.patch(counter.url, {"config": {"limits.memory": "300MB", "limits.processes": "90", "limits.cpu": "0"}})
    counter.change("stop", stateful=True)
    counter.api.patch(counter.url, {"config": {"limits.memory": "200MB", "limits.processes": "", "limits.cpu": "1"}})
    counter.change("start", stateful=True)
    result = limits_of(counter.api, name)
    counter.change("restart", force=True)
    assert result == limits_of(counter.api, name)


@pytest.mark.release
@requires_criu
@pytest.mark.lab
@pytest.mark.parametrize("counter", ["unprivileged"], indirect=True)
def test_checkpoint_needs_no_console(counter: Counter) -> None:
    counter.api.patch(counter.url, {"config": {"raw.lxc": "lxc.console.path=none"}})
    counter.change("restart", force=True)
    assert counter.run("touch /dev/marker && test ! -e /dev/console") == 0
    counter.change("stop", stateful=True)
    counter.change("start", stateful=True)
    assert counter.run("test -e /dev/marker") == 0


@pytest.mark.release
@requires_criu
@pytest.mark.lab
def test_a_restored_container_has_its_sysctls_and_can_reboot(counter: Counter) -> None:
    counter.api.patch(counter.url, {"config": {"linux.sysctl.net.core.somaxconn": "777"}})
    counter.change("stop", stateful=True)
    counter.change("start", stateful=True)
    assert counter.run("grep -x 777 /proc/sys/net/core/somaxconn") == 0
    restored = counter.api.get(f"{counter.url}/state")["pid"]
    counter.run("(sleep 1; reboot -nf) > /dev/null 2>&1 &")
    within(
        30,
        "the container has a new init",
        lambda: counter.api.get(f"{counter.url}/state")["pid"] not in (restored, 0, -1),
    )


@pytest.mark.release
@requires_criu
@pytest.mark.lab
def test_stateful_snapshot_restore_resumes_processes(counter: Counter) -> None:
    counter.api.call("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    assert counter.api.get(f"{counter.url}/snapshots/s")["stateful"] is True
    assert not counter.state.exists()
    counter.wait_until_past(counter.count() + 20)
    later = counter.count()
    counter.api.call("PUT", counter.url, {"restore": "s", "stateful": True}, timeout=300)
    back = counter.count()
    assert 3 < back < later
    assert counter.status_and_stateful() == ("Running", False)
    counter.wait_until_past(back)
    counter.change("stop", force=True)
    counter.api.put(counter.url, {"restore": "s"})
    assert counter.status_and_stateful() == ("Stopped", False)
    assert not counter.state.exists()


@pytest.mark.release
@requires_criu
@pytest.mark.lab
@pytest.mark.parametrize("counter", ["unprivileged"], indirect=True)
def test_stateless_start_discards_checkpoint(counter: Counter) -> None:
    counter.wait_until_past(20)
    counter.change("stop", stateful=True)
    reached = counter.count()
    counter.change("start")
    assert counter.status_and_stateful() == ("Running", False)
    assert not counter.state.exists()
    within(30, "the counter restarts from zero", lambda: 0 < counter.count() < reached)


@pytest.mark.release
@requires_criu
@pytest.mark.lab
@pytest.mark.parametrize("counter", ["unprivileged"], indirect=True)
def test_failed_restore_leaks_no_cgroups(counter: Counter) -> None:
    counter.change("stop", stateful=True)
    counter.api.call("DELETE", f"{counter.url}/files?path=/root/all")  # The checkpointed processes have this file open.
    with pytest.raises(ApiError, match="Failed to start container"):
        counter.change("start", stateful=True)
    groups = f"lxd-node.*.{counter.url.rpartition('/')[2]}.*"
    assert not [result for mount in detect().mounts() for result in mount.glob(groups)]


@pytest.mark.release
@requires_criu
@pytest.mark.lab
@pytest.mark.parametrize("counter", ["unprivileged"], indirect=True)
def test_crash_during_restore_does_not_block_rename(counter: Counter) -> None:
    """The rootfs is mounted on the host during a restore, at a path that contains the container's name."""
    server, name = counter.api, counter.url.rpartition("/")[2]
    counter.change("stop", stateful=True)
    assert server.process is not None
    mounts = Path(f"/proc/{server.process.pid}/mountinfo")
    server.request("PUT", f"{counter.url}/state", {"action": "start", "stateful": True})
    within(30, "the rootfs is mounted", lambda: f"/starts/{name}/" in mounts.read_text())
    server.kill()
    server.start().wait_ready()
    within(30, "the status is Stopped", lambda: counter.status_and_stateful()[0] == "Stopped")
    server.post(counter.url, {"name": "renamed"})
    server.post("/1.0/containers/renamed", {"name": name})
    assert counter.count() > 3


@cannot
@pytest.mark.ci_cases("unprivileged")
def test_container_keeps_running_after_failed_checkpoint(counter: Counter) -> None:
    asked: list[Callable[[], object]] = [
        lambda: counter.change("stop", stateful=True),
        lambda: counter.api.post(f"{counter.url}/snapshots", {"name": "s", "stateful": True}),
    ]
    for ask in asked:
        with pytest.raises(ApiError, match="snapshot dump failed\n"):
            ask()
        assert counter.status_and_stateful() == ("Running", False)
        assert not counter.state.exists()
        counter.wait_until_past(counter.count())
    assert counter.api.get(f"{counter.url}/snapshots") == []


@pytest.mark.release
@requires_criu
@pytest.mark.lab
def test_mounts_made_inside_container_are_restored(counter: Counter) -> None:
    """Includes the host's /dev/null bound over a file, which CRIU cannot restore from a path in the container."""
    own = "touch /hidden && mkdir /part /kept && mount --bind /dev/null /hidden && mount --bind /root /part"
    assert counter.run(f"{own} && mount -t tmpfs none /kept && echo 1 > /kept/file") == 0
    counter.change("stop", stateful=True)
    counter.change("start", stateful=True)
    assert counter.run("test -c /hidden -a -s /part/count -a -s /kept/file") == 0
