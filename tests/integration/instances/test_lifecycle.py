"""The container lifecycle on a standalone server, through the API and `lxc`."""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.linux.cgroup import detect
from tests.harness.cgroups import cgroups_of, limits_of
from tests.harness.daemons import ApiError, Daemon, scaled_timeout, within


@pytest.fixture(scope="module")
def fingerprint(server: Daemon, image: bytes) -> str:
    """Fingerprint of the busybox image, which has the alias `bb`."""
    done = server.call("POST", "/1.0/images", image)
    result: str = done["metadata"]["fingerprint"]
    server.post("/1.0/images/aliases", {"name": "bb", "target": result})
    return result


@pytest.fixture
def name(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """A container name derived from the test's name. The container is deleted afterwards."""
    created = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    yield created
    server.lxc("delete", "--force", created, check=False)


def create(server: Daemon, name: str, **fields: Any) -> dict[str, Any]:
    """Create a container from the image `bb` and return its API representation."""
    source = {"type": "image", "alias": "bb"}
    server.post("/1.0/containers", {"name": name, "source": source} | fields)
    info: dict[str, Any] = server.get(f"/1.0/containers/{name}")
    return info


def change(server: Daemon, name: str, action: str, **fields: Any) -> Any:
    """Request a state change."""
    return server.put(f"/1.0/containers/{name}/state", {"action": action} | fields)


def run(server: Daemon, name: str, *command: str) -> int:
    """Run a command and return its exit status."""
    done = server.post(f"/1.0/containers/{name}/exec", {"command": list(command)})
    status: int = done["metadata"]["return"]
    return status


def test_launch_list_stop_and_delete(server: Daemon, name: str) -> None:
    server.lxc("launch", "bb", name)
    within(15, "the container has a DHCP lease", lambda: "10.95.0." in server.lxc("list", name).stdout.decode())
    listed = server.lxc("list", name, "--format", "csv", "-c", "ns4").stdout.decode()
    assert listed.startswith(f"{name},RUNNING,10.95.0.")
    assert "Status: RUNNING" in server.lxc("info", name).stdout.decode()
    assert server.lxc("exec", name, "--", "hostname").stdout.decode().strip() == name
    server.lxc("stop", name)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"
    server.lxc("delete", name)
    assert server.lxc("info", name, check=False).returncode == 1


@pytest.mark.extension("container_image_properties")
def test_container_has_the_default_personality(server: Daemon, name: str) -> None:
    """Regression: with liblxc 6 it was random, which could disable ASLR and broke systemd's services."""
    server.lxc("launch", "bb", name)
    init = server.get(f"/1.0/containers/{name}/state")["pid"]
    assert Path(f"/proc/{init}/personality").read_text() == "00000000\n"
    assert server.lxc("exec", name, "--", "cat", "/proc/self/personality").stdout == b"00000000\n"


def test_image_properties_become_config_keys(server: Daemon, name: str, fingerprint: str) -> None:
    config = create(server, name)["config"]
    properties = server.get(f"/1.0/images/{fingerprint}")["properties"]
    assert properties
    assert {key: value for key, value in config.items() if key.startswith("image.")} == {
        f"image.{key}": value for key, value in properties.items()
    }
    assert config["volatile.base_image"] == fingerprint
    with pytest.raises(ApiError, match="Image keys can only be set on instances"):
        server.post("/1.0/profiles", {"name": "images", "config": {"image.os": "x"}})


@pytest.mark.extension("container_last_used_at")
def test_last_used_at_is_time_of_last_start(server: Daemon, name: str) -> None:
    assert create(server, name)["last_used_at"] == "1970-01-01T00:00:00Z"
    before = time.time()
    change(server, name, "start")
    info = server.get(f"/1.0/containers/{name}")["last_used_at"]
    used = time.mktime(time.strptime(info[:19], "%Y-%m-%dT%H:%M:%S")) - time.timezone
    assert before - 1 <= used <= time.time() + 1


@pytest.mark.extension("container_cpu_time")
def test_state_reports_cpu_time(server: Daemon, name: str) -> None:
    create(server, name)
    assert server.get(f"/1.0/containers/{name}/state")["cpu"] == {"usage": 0}
    change(server, name, "start")
    first = server.get(f"/1.0/containers/{name}/state")["cpu"]["usage"]
    run(server, name, "sh", "-c", "i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done")
    second = server.get(f"/1.0/containers/{name}/state")["cpu"]["usage"]
    assert second - first > 10_000_000  # ns


@pytest.mark.cgroup("memory")
def test_state_of_running_and_stopped_container(server: Daemon, name: str) -> None:
    create(server, name)
    stopped = server.get(f"/1.0/containers/{name}/state")
    assert (stopped["status"], stopped["network"], stopped["disk"], stopped["pid"]) == ("Stopped", None, {}, 0)
    change(server, name, "start")
    running = server.get(f"/1.0/containers/{name}/state")
    assert running["pid"] > 1 and running["processes"] >= 1 and running["memory"]["usage"] > 0
    nic = running["network"]["eth0"]
    assert nic["type"] == "broadcast" and nic["host_name"].startswith("veth")
    assert nic["hwaddr"] == server.get(f"/1.0/containers/{name}")["config"]["volatile.eth0.hwaddr"]


def test_freeze_and_unfreeze(server: Daemon, name: str) -> None:
    create(server, name)
    change(server, name, "start")
    for action, status in (("freeze", "Frozen"), ("unfreeze", "Running"), ("freeze", "Frozen")):
        change(server, name, action)
        assert server.get(f"/1.0/containers/{name}")["status"] == status
    change(server, name, "stop", force=True)


def test_clean_stop_times_out_and_forced_stop_overrides_it(server: Daemon, name: str) -> None:
    create(server, name)
    change(server, name, "start")
    init = server.get(f"/1.0/containers/{name}/state")["pid"]
    subprocess.run(["kill", "-STOP", str(init)], check=True)
    change(server, name, "freeze")
    with pytest.raises(ApiError, match="Failed shutting down instance"):
        change(server, name, "stop", timeout=1)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Running"  # The stop thawed the container.
    waiting = server.request("PUT", f"/1.0/containers/{name}/state", {"action": "stop", "timeout": -1})
    assert waiting[0] == 202
    with pytest.raises(ApiError, match='^Instance is busy running a "stop" operation$'):
        change(server, name, "freeze")
    change(server, name, "stop", force=True)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"


@pytest.mark.release
def test_stop_succeeds_when_cgroup_cannot_be_removed(server: Daemon, name: str) -> None:
    create(server, name)
    change(server, name, "start")
    process = subprocess.Popen(["sleep", "60"])  # A host process, which outlives the container.
    groups = cgroups_of(server, name)
    # In cgroup v2 only a leaf takes processes.
    group = Path(groups.v1_paths[0] if groups.v1_paths else f"{groups.v2_path}/host")
    group.mkdir(exist_ok=True)
    (group / "cgroup.procs").write_text(str(process.pid))
    change(server, name, "stop", force=True)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"
    process.kill()
    process.wait()
    change(server, name, "start")


def test_reboot_and_poweroff_from_inside(server: Daemon, name: str) -> None:
    create(server, name, config={"snapshots.schedule": "@startup"})
    change(server, name, "start")
    first = server.get(f"/1.0/containers/{name}/state")["pid"]
    # Without `-n`, busybox syncs all host disks, including one that another test has suspended.
    run(server, name, "reboot", "-n", "-f")
    within(
        10, "the container has a new init", lambda: server.get(f"/1.0/containers/{name}/state")["pid"] not in (0, first)
    )
    assert len(server.get(f"/1.0/containers/{name}/snapshots")) == 1  # Only the client's start takes one.
    run(server, name, "poweroff", "-n", "-f")
    within(10, "stopped", lambda: server.get(f"/1.0/containers/{name}")["status"] == "Stopped")
    power = "volatile.last_state.power"
    within(10, "the stop is committed", lambda: server.get(f"/1.0/containers/{name}")["config"][power] == "STOPPED")


def test_ephemeral_container_is_deleted_on_stop_but_not_restart(server: Daemon, name: str) -> None:
    create(server, name, ephemeral=True)
    change(server, name, "start")
    change(server, name, "restart", timeout=10)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Running"
    server.patch(f"/1.0/containers/{name}", {"config": {"security.protection.delete": "true"}})
    change(server, name, "stop", force=True)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"  # It is protected.
    server.patch(f"/1.0/containers/{name}", {"config": {"security.protection.delete": "false"}})
    change(server, name, "start")
    change(server, name, "stop", force=True)
    with pytest.raises(ApiError, match="not found$"):
        server.get(f"/1.0/containers/{name}")


@pytest.mark.cgroup("memory", "pids")
def test_limits_apply_live_and_invalid_limit_changes_nothing(server: Daemon, name: str) -> None:
    create(server, name, config={"limits.memory": "64MB"})
    change(server, name, "start")
    server.patch(f"/1.0/containers/{name}", {"config": {"limits.processes": "50", "limits.memory": "96MiB"}})
    assert limits_of(server, name)["pids.max"] == "50"
    with pytest.raises(ApiError, match="^Invalid config: Invalid value: lots.*limits.memory"):
        server.patch(f"/1.0/containers/{name}", {"config": {"limits.memory": "lots"}})
    is_v1 = detect().version("memory") == 1
    if is_v1:  # It refuses a limit below the usage; v2 accepts that and kills processes.
        with pytest.raises(ApiError, match="^Failed to set memory"):
            server.patch(f"/1.0/containers/{name}", {"config": {"limits.memory": "4kB"}})
    assert server.get(f"/1.0/containers/{name}")["config"]["limits.memory"] == "96MiB"
    assert limits_of(server, name)["memory.limit_in_bytes" if is_v1 else "memory.max"] == str(96 << 20)


def test_update_is_atomic(server: Daemon, name: str) -> None:
    before = create(server, name, config={"user.a": "1"}, description="first")
    server.patch(f"/1.0/containers/{name}", {"config": {"user.b": "2"}})
    after = server.get(f"/1.0/containers/{name}")
    assert after["config"]["user.a"] == "1" and after["config"]["user.b"] == "2"
    assert after["description"] == "first"
    put = {key: before[key] for key in ("config", "devices", "profiles", "ephemeral")}
    server.put(f"/1.0/containers/{name}", put | {"description": "second"})
    assert server.get(f"/1.0/containers/{name}")["config"] == before["config"]
    fields: Any
    for fields, message in [
        ({"profiles": ["nobody"]}, "Profile not found"),
        ({"profiles": []}, r"No root device could be found\."),
        ({"devices": {"root": {"type": "disk", "path": "/", "pool": "other"}}}, 'pool name to "other"'),
    ]:
        with pytest.raises(ApiError, match=message):
            server.put(f"/1.0/containers/{name}", put | fields)
    assert server.get(f"/1.0/containers/{name}")["profiles"] == ["default"]


def test_rename_keeps_files(server: Daemon, name: str) -> None:
    create(server, name)
    server.request("POST", f"/1.0/containers/{name}/files?path=/root/mark", b"here")
    server.post(f"/1.0/containers/{name}", {"name": f"{name}-new"})
    assert server.request("GET", f"/1.0/containers/{name}-new/files?path=/root/mark")[2] == b"here"
    with pytest.raises(ApiError, match=f'^Name "{name}-new" already in use$'):
        server.post(f"/1.0/containers/{name}-new", {"name": f"{name}-new"})
    server.delete(f"/1.0/containers/{name}-new")


def test_copy_keeps_files_and_gets_new_mac_address(server: Daemon, name: str) -> None:
    first = create(server, name, config={"user.a": "1"})
    server.request("POST", f"/1.0/containers/{name}/files?path=/root/mark", b"here")
    server.lxc("copy", name, f"{name}-copy")
    copy = server.get(f"/1.0/containers/{name}-copy")
    assert copy["config"]["user.a"] == "1"
    assert copy["config"]["volatile.eth0.hwaddr"] != first["config"]["volatile.eth0.hwaddr"]
    assert server.request("GET", f"/1.0/containers/{name}-copy/files?path=/root/mark")[2] == b"here"
    server.delete(f"/1.0/containers/{name}-copy")


def test_protected_container_cannot_be_deleted(server: Daemon, name: str) -> None:
    create(server, name, config={"security.protection.delete": "true"})
    with pytest.raises(ApiError, match="^Container is protected"):
        server.delete(f"/1.0/containers/{name}")
    server.patch(f"/1.0/containers/{name}", {"config": {"security.protection.delete": "false"}})


@pytest.mark.parametrize(
    ("config", "inside"),
    [
        ({"security.privileged": "true"}, "0 0 4294967295"),
        ({"security.idmap.isolated": "true"}, "65536"),
        ({}, "0 100000"),
    ],
    ids=["privileged", "isolated", "shared"],
)
def test_uid_map_follows_security_config(server: Daemon, name: str, config: dict[str, str], inside: str) -> None:
    create(server, name, config=config)
    change(server, name, "start")
    done = server.lxc("exec", name, "--", "cat", "/proc/self/uid_map").stdout.decode()
    assert inside in " ".join(done.split())
    assert run(server, name, "sh", "-c", "echo x > /root/new && chown 1000 /root/new") == 0


def test_container_survives_daemon_restart(server: Daemon, name: str) -> None:
    create(server, name)
    change(server, name, "start")
    pid = server.get(f"/1.0/containers/{name}/state")["pid"]
    server.kill()
    server.start().wait_ready()
    state = server.get(f"/1.0/containers/{name}/state")
    assert (state["pid"], state["status"]) == (pid, "Running")
    assert run(server, name, "true") == 0
    server.signal(signal.SIGTERM)
    assert server.process is not None
    server.process.wait(scaled_timeout(10))
    subprocess.run(["kill", "-9", str(pid)], check=True)
    server.start().wait_ready()
    # Its last recorded state was running, so it is autostarted.
    within(10, "the container is restarted", lambda: server.get(f"/1.0/containers/{name}/state")["pid"] not in (0, pid))


def test_container_process_cannot_impersonate_lxc_monitor(server: Daemon, name: str) -> None:
    create(server, name)
    change(server, name, "start")
    create(server, f"{name}-2")
    pid = server.get(f"/1.0/containers/{name}/state")["pid"]
    monitor = f"[lxc monitor] {server.directory}/containers {name}-2"
    script = f"sleep 1000 & echo ready; exec -a '{monitor}' cat"
    command = ["nsenter", "-t", str(pid), "--pid", "--", "bash", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdin is not None
        assert process.stdout.readline() == b"ready\n"
        server.terminate()
        server.start().wait_ready()
        status = server.get(f"/1.0/containers/{name}-2/state")["status"]
        change(server, name, "stop", force=True)  # This also kills the impostor.
    assert status == "Stopped"
    server.delete(f"/1.0/containers/{name}-2")


@pytest.mark.release
def test_non_utf8_names_are_tolerated(server: Daemon, name: str) -> None:
    """A container can use arbitrary bytes in the names of processes, interfaces and files."""
    create(server, name)
    change(server, name, "start")
    pid = server.get(f"/1.0/containers/{name}/state")["pid"]
    odd = "$(printf 'a\\377b')"
    for script in (
        f"touch /root/{odd}; ln -s {odd} /root/link",
        f"ip link set eth0 down; ip link set eth0 name {odd}",
        f"echo {odd} >/proc/self/comm; exec 0<&- 1>&- 2>&-; while :; do sleep 1; done",
    ):
        server.request("POST", f"/1.0/containers/{name}/exec", {"command": ["sh", "-c", script]})

    def names() -> list[str]:
        return list(server.get(f"/1.0/containers/{name}/state")["network"])

    within(10, "the non-UTF-8 interface is listed", lambda: "a\ufffdb" in names())
    within(
        10, "the non-UTF-8 file is listed", lambda: "a\ufffdb" in server.get(f"/1.0/containers/{name}/files?path=/root")
    )
    link = f"/1.0/containers/{name}/files?path=/root/link"
    within(10, "the link has its non-UTF-8 target", lambda: server.request("GET", link)[2] == b"a\xffb\n")
    within(10, "the non-UTF-8 command is running", lambda: any(b"a\xffb" in comm for comm in _commands()))
    server.terminate()
    server.start().wait_ready()
    assert server.get(f"/1.0/containers/{name}/state")["pid"] == pid
    change(server, name, "stop", timeout=30)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"


def _commands() -> Iterator[bytes]:
    """Yield the names of all processes on the host."""
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            yield (path / "comm").read_bytes()


_LATE_INIT = b"#!/bin/sh\nsleep 1\ntrap 'exit 0' PWR\nwhile :; do sleep 0.1; done\n"
"""An init that installs its SIGPWR handler late. Until then the kernel drops the signal."""
_SLOW_INIT = b"#!/bin/sh\ntrap 'sleep 3; exit 0' PWR\nwhile :; do sleep 60 & wait $!; done\n"
"""An init whose SIGPWR handler starts over on each further signal."""


@pytest.mark.release
@pytest.mark.parametrize("script", [_LATE_INIT, _SLOW_INIT], ids=["late handler", "slow handler"])
def test_clean_stop_works_early_in_boot(server: Daemon, name: str, script: bytes) -> None:
    create(server, name)
    files, init = f"/1.0/containers/{name}/files?path=/sbin/init", {"X-LXD-mode": "0755", "X-LXD-type": "file"}
    assert server.request("DELETE", files)[0] == 200
    assert server.request("POST", files, script, init)[0] == 200
    change(server, name, "start")
    change(server, name, "stop", timeout=20)
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"


@pytest.mark.release
def test_clean_stop_sends_the_halt_signal_while_one_is_set(server: Daemon, name: str) -> None:
    create(server, name)
    files = f"/1.0/containers/{name}/files?path="
    script = b'#!/bin/sh\nfor s in PWR USR2; do trap "echo $s > /got; exit" $s; done\nwhile :; do sleep 0.1; done\n'
    server.delete(f"{files}/sbin/init")
    server.call("POST", f"{files}/sbin/init", script, {"X-LXD-mode": "0755"})
    for raw, expected in (("lxc.signal.halt = SIGUSR2", b"USR2\n"), ("", b"PWR\n")):
        server.patch(f"/1.0/containers/{name}", {"config": {"raw.lxc": raw}})
        change(server, name, "start")
        change(server, name, "stop", timeout=30)
        assert server.request("GET", f"{files}/got")[2] == expected
