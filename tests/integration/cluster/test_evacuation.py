"""Evacuating a member and restoring it."""

import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.images import start_operation
from tests.harness.monitor import Monitor
from tests.harness.namespaces import run
from tests.harness.servers import host_of
from tests.harness.workloads.criu_counter import Counter, requires_criu

pytestmark = pytest.mark.slow

INSTANCES, STATE = "/1.0/instances", "/1.0/cluster/members/m1/state"
ORIGIN = "volatile.evacuate.origin"
MIGRATE = {"cluster.evacuate": "migrate"}
SLOW_INIT = b"""#!/bin/sh
trap 'touch /root/stopping; until [ -e /root/go ]; do sleep 0.1; done; exit 0' PWR
touch /root/booted
while :; do sleep 3600 & wait $!; done
"""


class Members:
    """Creates containers on m1, and evacuates and restores that member through m2."""

    def __init__(self, cluster: Cluster, fingerprint: str) -> None:
        self.api: Daemon = cluster[2]
        self._source = {"type": "image", "fingerprint": fingerprint}

    def create(self, name: str, *, start: bool = True, **fields: Any) -> None:
        self.api.post(f"{INSTANCES}?target=m1", {"name": name, "source": self._source, "start": start, **fields})

    def run(self, name: str, script: str) -> str:
        return self.api.lxc("exec", "-T", name, "--", "sh", "-ec", script).stdout.decode()

    def change(self, action: str, **fields: str) -> Any:
        return self.api.call("POST", STATE, {"action": action, **fields}, timeout=120)

    def states(self) -> dict[str, tuple[bool, str]]:
        """Return whether each container is on m1, and its status."""
        return {
            one["name"]: (one["location"] == "m1", one["status"]) for one in self.api.get(f"{INSTANCES}?recursion=1")
        }

    def status(self) -> str:
        return str(self.api.get("/1.0/cluster/members/m1")["status"])


@pytest.fixture
def members(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Members]:
    created = Members(cluster, cluster_fingerprint)
    yield created
    for name in created.states():  # lxc ignores the names after that of an ephemeral container.
        cluster[2].lxc("delete", "--force", name)
    created.change("restore")


@pytest.mark.extension("clustering_evacuation")
def test_containers_leave_and_return(cluster: Cluster, members: Members) -> None:
    quick = {"boot.host_shutdown_timeout": "0"}
    for body, message in (({"action": "drain"}, "Unknown action"), ({"action": "evacuate", "mode": "x"}, "Invalid")):
        with pytest.raises(ApiError, match=message):
            members.api.post(STATE, body)
    null = {"type": "unix-char", "source": "/dev/null", "path": "/dev/other"}
    members.create("moved", ephemeral=True, config=MIGRATE | quick)
    members.create("bound", ephemeral=True, devices={"null": null}, config={"boot.autostart": "true"} | quick)
    members.create("idle", start=False)
    members.run("moved", "echo kept >/root/file")
    before = members.states()

    with Monitor(
        cluster[3], "lifecycle", lambda: cluster[3].post("/1.0/profiles", {"name": uuid.uuid4().hex})
    ) as monitor:
        with pytest.raises(AssertionError, match='"bound" in project "default": .* is stopped .* device "null"'):
            members.api.lxc("cluster", "evacuate", "m1", "--force")
        members.api.lxc("config", "set", "bound", "cluster.evacuate=stop")
        members.api.lxc("cluster", "evacuate", "m1", "--force")
        within(30, "the event arrives", lambda: "cluster-member-evacuated" in str(monitor.events()))
    evacuated = {"moved": (False, "Running"), "bound": (True, "Stopped"), "idle": (False, "Stopped")}
    assert (members.status(), members.states()) == ("Evacuated", evacuated)
    assert members.api.get(f"{INSTANCES}/moved")["config"][ORIGIN] == "m1"
    with pytest.raises(ApiError, match="Cluster member is evacuated"):
        members.api.put(f"{INSTANCES}/bound/state", {"action": "start"})
    cluster[1].terminate()
    cluster[1].start().wait_ready()
    within(30, "m1 is reachable and has started nothing", lambda: members.states() == evacuated)

    assert "in project" in members.change("restore")["metadata"]["evacuation_progress"]
    assert (members.status(), members.states()) == ("Online", before)
    assert ORIGIN not in members.api.get(f"{INSTANCES}/moved")["config"]
    assert members.run("moved", "cat /root/file") == "kept\n"


@pytest.mark.release
def test_container_that_cannot_start_elsewhere_keeps_running(cluster: Cluster, members: Members) -> None:
    run(*host_of(cluster[1]).enter, "ip", "link", "add", "br9", "type", "bridge")
    nic = {"type": "nic", "nictype": "bridged", "parent": "br9"}
    members.create("picky", devices={"eth1": nic}, config=MIGRATE | {"boot.host_shutdown_timeout": "0"})
    members.create("idle", start=False)
    with pytest.raises(ApiError, match='(?s)"picky" in project "default": It does not start on m.*running on m1 again'):
        members.change("evacuate")
    assert (members.status(), members.states()) == (
        "Evacuated",
        {"picky": (True, "Running"), "idle": (False, "Stopped")},
    )
    members.api.post(f"{INSTANCES}/picky/backups", {"name": "b0"})
    with pytest.raises(ApiError, match="It has backups, which a move would delete.*: b0"):
        members.change("evacuate")
    members.change("evacuate", mode="stop")
    assert members.states()["picky"] == (True, "Stopped")


@pytest.mark.release
def test_leftover_of_an_export_does_not_prevent_a_move(cluster: Cluster, members: Members) -> None:
    backups = f"{INSTANCES}/exported/backups"

    def store(name: str, days: int) -> None:
        members.api.post(backups, {"name": name, "expires_at": (datetime.now(UTC) + timedelta(days)).isoformat()})

    members.create("exported", start=False)
    others = set(cluster[1].mounted.glob("backups/*"))
    store("", 1)  # The request of `lxc export`.
    store("", 7)
    store("named", 1)
    with pytest.raises(ApiError, match=r"Instance has backups.*\(backup1, named\)"):
        members.api.post(f"{INSTANCES}/exported?target=m2", {"migration": True})
    for name in ("backup1", "named"):
        members.api.call("DELETE", f"{backups}/{name}")
    [file] = set(cluster[1].mounted.glob("backups/*")) - others
    store("export-1798739143000", 1)  # The request of the web UI.
    members.change("evacuate")
    within(30, "the move ends", lambda: members.states() == {"exported": (False, "Stopped")} and not file.exists())
    assert members.api.get(backups) == []


@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.ci_cases("source")
def test_evacuation_is_finished_after_a_daemon_was_killed(cluster: Cluster, members: Members, victim: str) -> None:
    """The daemon dies while the guest shuts down, and the guest finishes that under the next daemon."""
    config = MIGRATE | {"boot.autostart": "false", "boot.host_shutdown_timeout": "300"}
    members.create("c", start=False, ephemeral=True, config=config)
    members.api.call("POST", f"{INSTANCES}/c/files?path=/sbin/init", SLOW_INIT, {"X-LXD-mode": "0755"})
    members.api.lxc("start", "c")
    volume = "storage-pools/default/containers/c/rootfs/root"
    within(30, "the guest has booted", (cluster[1].directory / volume / "booted").exists)
    operation = start_operation(cluster[1], STATE, {"action": "evacuate"})
    within(60, "the guest shuts down", (cluster[1].directory / volume / "stopping").exists)
    [target] = (member for member in cluster.members[1:] if (member.directory / volume).exists())
    killed = cluster[1] if victim == "source" else target
    killed.kill()
    killed.start().wait_ready()
    (cluster[1].directory / volume / "booted").unlink()
    (cluster[1].directory / volume / "go").touch()
    assert cluster[1].call("GET", f"{operation}/wait", timeout=60)["status"] == "Failure"
    within(60, "the guest has booted again", (cluster[1].directory / volume / "booted").exists)
    within(30, "the status", lambda: members.states() == {"c": (True, "Running")})
    members.change("evacuate")
    assert members.states() == {"c": (False, "Running")}
    members.run("c", "test -e /root/stopping -a -e /root/go")


@pytest.mark.release
def test_container_runs_again_after_an_interrupted_stateless_move(cluster: Cluster, members: Members) -> None:
    members.create("c", start=False, config={"boot.autostart": "false", "boot.host_shutdown_timeout": "300"})
    members.api.call("POST", f"{INSTANCES}/c/files?path=/sbin/init", SLOW_INIT, {"X-LXD-mode": "0755"})
    members.api.lxc("start", "c")
    home = cluster[1].directory / "storage-pools/default/containers/c/rootfs/root"
    within(20, "the guest has booted", (home / "booted").exists)
    start_operation(cluster[1], f"{INSTANCES}/c?target=m3", {"migration": True, "live": False})
    within(60, "the guest shuts down", (home / "stopping").exists)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    (home / "booted").unlink()
    (home / "go").touch()
    within(60, "the guest has booted again", (home / "booted").exists)
    within(30, "the status", lambda: members.states() == {"c": (True, "Running")})


@requires_criu
@pytest.mark.extension("clustering_evacuation_live")
def test_processes_move_if_they_can_be_checkpointed(members: Members) -> None:
    members.create("c", start=False)
    counter = Counter(members.api, "c")
    counter.start()
    members.create(
        "intercepted", config={"security.syscalls.intercept.mknod": "true", "boot.host_shutdown_timeout": "0"}
    )
    reached = counter.count()
    members.change("evacuate")
    assert members.states() == {"c": (False, "Running"), "intercepted": (False, "Running")}
    counter.wait_until_past(reached)
    with pytest.raises(ApiError, match='"intercepted" .*CRIU cannot checkpoint it. It is still running'):
        members.change("restore", mode="live-migrate")
    assert members.states() == {"c": (True, "Running"), "intercepted": (False, "Running")}
    body = {"migration": True, "live": True, "allow_inconsistent": True}
    members.api.call("POST", f"{INSTANCES}/c?target=m3", body, timeout=120)
    counter.wait_until_past(counter.count())
    assert members.run("c", "cat /root/all").split().count("1") == 1, "the counter was restarted"


@pytest.mark.release
def test_running_container_on_btrfs_keeps_sharing_data_with_snapshots(cluster: Cluster, members: Members) -> None:
    for member in cluster.members:
        members.api.lxc("storage", "create", "cow", "btrfs", "size=1GiB", "--target", member.name)
    members.api.lxc("storage", "create", "cow", "btrfs")
    members.create("c", config=MIGRATE, devices={"root": {"type": "disk", "path": "/", "pool": "cow"}})
    members.run("c", "head -c 20000000 /dev/urandom >/root/large")
    for _ in range(3):
        members.api.post(f"{INSTANCES}/c/snapshots", {})
    digest = members.run("c", "md5sum /root/large")
    for action in ("evacuate", "restore"):
        members.change(action)
        assert members.states() == {"c": (action == "restore", "Running")}
        assert members.run("c", "md5sum /root/large") == digest
        location = members.api.get(f"{INSTANCES}/c")["location"]
        assert members.api.get(f"/1.0/storage-pools/cow/resources?target={location}")["space"]["used"] < 60_000_000


@pytest.mark.release
@requires_criu
def test_stateful_stop_keeps_the_processes(members: Members) -> None:
    members.create("c", start=False, config={"cluster.evacuate": "stateful-stop"})
    counter = Counter(members.api, "c")
    counter.start()
    reached = counter.count()
    members.change("evacuate")
    assert members.states() == {"c": (True, "Stopped")}
    members.change("restore")
    counter.wait_until_past(reached)
    assert members.run("c", "cat /root/all").split().count("1") == 1, "the counter was restarted"


@pytest.mark.release
def test_failed_stateful_stop_is_reported(members: Members) -> None:
    members.create("c", config={"security.syscalls.intercept.mknod": "true", "boot.host_shutdown_timeout": "0"})
    with pytest.raises(ApiError, match="The instance was shut down, because CRIU"):
        members.change("evacuate", mode="stateful-stop")
    assert members.states() == {"c": (True, "Stopped")}
    members.change("restore")
    assert members.states() == {"c": (True, "Running")}
