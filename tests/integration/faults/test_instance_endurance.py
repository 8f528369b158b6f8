"""Repeated, concurrent and interrupted container operations leak no resources."""

import hashlib
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.container_leaks import create, host_resources, is_clean
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.servers import host_of

pytestmark = pytest.mark.release


@pytest.fixture
def device_box(server: Daemon, fingerprint: str) -> Iterator[str]:
    """A stopped container with one device of each type that needs host resources."""
    (server.directory / "shared").mkdir(exist_ok=True)
    create(
        server,
        "killed-one",
        fingerprint,
        devices={
            "eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "host_name": "vethkilled"},
            "zz": {"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz"},
            "dir": {"type": "disk", "source": str(server.directory / "shared"), "path": "/mnt/d"},
            "px": {"type": "proxy", "listen": "tcp:127.0.0.1:8099", "connect": "tcp:127.0.0.1:80"},
        },
        config={"limits.memory": "100MB", "boot.autostart": "false"},
    )
    yield "killed-one"
    server.lxc("delete", "--force", "killed-one", check=False)
    assert host_resources(server, "killed-one") == set()


@pytest.mark.parametrize("action", ["start", "stop"])
def test_crash_during_start_or_stop_leaves_consistent_state(server: Daemon, device_box: str, action: str) -> None:
    url = f"/1.0/containers/{device_box}"
    for delay in (0.0, 0.005, 0.01, 0.02, 0.04, 0.06, 0.09, 0.13, 0.2, 0.3):
        if action == "stop":
            server.put(f"{url}/state", {"action": "start"})
        assert server.request("PUT", f"{url}/state", {"action": action, "force": True})[0] == 202
        time.sleep(delay)  # Vary the moment of the crash.
        server.kill()
        server.start().wait_ready()
        status = settled(server, url)
        if status == "Running":
            assert server.lxc("exec", "-T", device_box, "--", "cat", "/dev/null").returncode == 0
            server.put(f"{url}/state", {"action": "stop", "force": True})
        within(10, f"nothing is left of the crash at {delay} s", lambda: is_clean(server, device_box))
        server.put(f"{url}/state", {"action": "start"})
        assert {"eth0", "lo"} == server.get(f"{url}/state")["network"].keys()
        assert server.lxc("exec", "-T", device_box, "--", "test", "-c", "/dev/zz").returncode == 0
        server.put(f"{url}/state", {"action": "stop", "force": True})


def settled(server: Daemon, url: str) -> str:
    """Wait until the recorded and the actual status of a container agree, and return it."""

    def same() -> str | None:
        info, real = (server.get(path)["status"] for path in (url, f"{url}/state"))
        return str(info) if info == real else None

    result: str = within(10, "the recorded and actual status match", same)
    return result


def test_many_containers_start_concurrently(server: Daemon, fingerprint: str) -> None:
    names = [f"many-{number}" for number in range(32)]
    try:
        for name in names:
            create(server, name, fingerprint)
        asked = [server.request("PUT", f"/1.0/containers/{name}/state", {"action": "start"}) for name in names]
        for _, headers, _ in asked:
            assert server.get(f"{headers['location']}/wait")["err"] == ""
        listed = server.get("/1.0/containers?recursion=1")
        assert {one["status"] for one in listed if one["name"] in names} == {"Running"}
        addresses = {one["config"]["volatile.eth0.hwaddr"] for one in listed if one["name"] in names}
        assert len(addresses) == 32
    finally:
        asked = [
            server.request("PUT", f"/1.0/containers/{name}/state", {"action": "stop", "force": True}) for name in names
        ]
        for _, headers, _ in asked:
            server.get(f"{headers['location']}/wait")
        for name in names:
            server.delete(f"/1.0/containers/{name}")


def test_exec_streams_one_gibibyte_with_bounded_memory(server: Daemon, fingerprint: str) -> None:
    create(server, "pipe", fingerprint)
    server.put("/1.0/containers/pipe/state", {"action": "start"})
    pid, block, count = server.get("/1.0")["environment"]["server_pid"], os.urandom(1 << 20), 1024
    before, most = resident(pid), 0
    client = subprocess.Popen(
        [*host_of(server).enter, "lxc", "exec", "-T", "pipe", "--", "cat"],
        env=server.environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert client.stdin is not None and client.stdout is not None

    def feed() -> None:
        assert client.stdin is not None
        for _ in range(count):
            client.stdin.write(block)
        client.stdin.close()

    feeding = threading.Thread(target=feed)
    try:
        feeding.start()
        received, digest = 0, hashlib.blake2b()
        while data := client.stdout.read(1 << 20):
            received += len(data)
            digest.update(data)
            most = max(most, resident(pid)) if received % (16 << 20) < (1 << 20) else most
        feeding.join(10)
        assert client.wait(10) == 0
        expected = hashlib.blake2b()
        for _ in range(count):
            expected.update(block)
        assert received == count << 20 and digest.digest() == expected.digest()
        assert most - before < 32 << 20
    finally:
        client.kill()
        client.stdout.close()
        client.wait(10)
        server.lxc("delete", "--force", "pipe")


def resident(pid: int) -> int:
    """Return the resident set size of a process in bytes."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def test_repeated_container_lifecycle_leaks_no_descriptors(server: Daemon, fingerprint: str) -> None:
    pid = server.get("/1.0")["environment"]["server_pid"]

    def descriptors() -> int:
        return len(list(Path(f"/proc/{pid}/fd").iterdir()))

    def live() -> None:
        create(server, "lives", fingerprint, devices={"zz": {"type": "unix-char", "source": "/dev/zero", "path": "/z"}})
        server.put("/1.0/containers/lives/state", {"action": "start"})
        assert server.post("/1.0/containers/lives/exec", {"command": ["true"]})["metadata"]["return"] == 0
        server.put("/1.0/containers/lives/state", {"action": "stop", "force": True})
        server.delete("/1.0/containers/lives")

    for _ in range(3):
        live()
    before = descriptors()
    for _ in range(50):
        live()
    within(5, "the descriptors are closed", lambda: descriptors() <= before)
    assert host_resources(server, "lives") == set()
    assert "reconciliation" not in server.output()  # The reconciler must not keep retrying a deleted container.
    with pytest.raises(ApiError, match="not found$"):
        server.get("/1.0/containers/lives")
