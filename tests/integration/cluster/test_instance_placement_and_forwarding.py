"""Placement of containers on members, and requests forwarded between members."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, UnixConnection, within


@pytest.fixture(scope="module")
def image_of_first(cluster: Cluster, image: bytes) -> str:
    """The busybox image, imported only on the first member."""
    done = cluster[1].call("POST", "/1.0/images", image)
    fingerprint: str = done["metadata"]["fingerprint"]
    cluster[1].post("/1.0/images/aliases", {"name": "bb", "target": fingerprint})
    return fingerprint


@pytest.fixture
def names(cluster: Cluster, image_of_first: str, request: pytest.FixtureRequest) -> Iterator[list[str]]:
    """Three container names. The containers are deleted afterwards."""
    stem = request.node.name.removeprefix("test_").replace("_", "-")[:40].rstrip("-")
    created = [f"{stem}-{number}" for number in (1, 2, 3)]
    yield created
    for name in created:
        cluster[1].lxc("delete", "--force", name, check=False)


def test_requests_are_forwarded_to_hosting_member(cluster: Cluster, names: list[str]) -> None:
    for number, name in enumerate(names, 1):
        through = cluster[number % 3 + 1]
        through.lxc("launch", "bb", name, "--target", f"m{number}")
        assert through.get(f"/1.0/containers/{name}")["location"] == f"m{number}"
        other = cluster[(number + 1) % 3 + 1]
        assert other.lxc("exec", "-T", name, "--", "hostname").stdout.decode().strip() == name
        content = os.urandom(1 << 20)
        assert through.request("POST", f"/1.0/containers/{name}/files?path=/root/f", content)[0] == 200
        assert other.request("GET", f"/1.0/containers/{name}/files?path=/root/f")[2] == content
        assert other.get(f"/1.0/containers/{name}/state")["status"] == "Running"
    listed = cluster[2].get("/1.0/containers?recursion=1")
    assert {one["location"] for one in listed if one["name"] in names} == {"m1", "m2", "m3"}
    cluster[3].lxc("stop", *names)
    assert all(cluster[1].get(f"/1.0/containers/{name}")["status"] == "Stopped" for name in names)
    cluster[1].lxc("delete", *names)


@pytest.mark.extension("cluster_internal_copy")
def test_running_container_is_copied_locally_and_to_another_member(cluster: Cluster, names: list[str]) -> None:
    source, near, far = names
    cluster[1].lxc("launch", "bb", source, "--target", "m1", "--config", "user.of=source")
    url = "/1.0/containers/{}/files?path=/root/f"
    assert cluster[2].request("POST", url.format(source), b"before")[0] == 200
    cluster[2].lxc("snapshot", source, "s0")
    assert cluster[2].request("POST", url.format(source), b"now")[0] == 200
    cluster[2].lxc("copy", source, near)
    cluster[2].lxc("copy", source, far, "--target", "m3")
    for name, member in ((near, "m1"), (far, "m3")):
        copied = cluster[2].get(f"/1.0/containers/{name}")
        assert (copied["location"], copied["status"], copied["config"]["user.of"]) == (member, "Stopped", "source")
        assert cluster[1].request("GET", url.format(name))[2] == b"now"
        assert cluster[1].get(f"/1.0/containers/{name}/snapshots") == [f"/1.0/containers/{name}/snapshots/s0"]
    assert cluster[2].get(f"/1.0/containers/{source}")["status"] == "Running"
    cluster[1].lxc("delete", far)
    refused = cluster[2].lxc("copy", source, far, "--target", "m3", "--storage", "nowhere", check=False)
    assert b"Storage pool not found" in refused.stderr
    # A copy request without configuration inherits the source's.
    asked = {"type": "copy", "source": f"{source}/s0"}
    cluster[1].post("/1.0/containers?target=m2", {"name": far, "source": asked})
    assert cluster[1].get(f"/1.0/containers/{far}")["config"]["user.of"] == "source"
    assert cluster[1].request("GET", url.format(far))[2] == b"before"
    cluster[1].lxc("start", far)
    with pytest.raises(ApiError, match='This "instances" entry already exists$'):
        cluster[1].post("/1.0/containers?target=m3", {"name": far, "source": asked})


@pytest.mark.release
def test_forwarding_large_file_uses_little_memory_and_cpu(cluster: Cluster, names: list[str]) -> None:
    relay, url, size = cluster[2], f"/1.0/containers/{names[0]}/files?path=/big", 192 << 20
    cluster[1].post("/1.0/containers?target=m1", {"name": names[0], "source": {"type": "none"}})
    block = os.urandom(1 << 20)
    process = Path(f"/proc/{relay.get('/1.0')['environment']['server_pid']}")
    (process / "clear_refs").write_text("5")  # Reset the peak RSS.
    memory, seconds = peak(process), processor_time(process)
    connection = UnixConnection(str(relay.socket), 120)
    connection.request("POST", url, (block for _ in range(size >> 20)), {"Content-Length": str(size)})
    assert connection.getresponse().read().startswith(b'{"type":"sync"')
    connection.request("GET", url)
    response, received = connection.getresponse(), 0
    while data := response.read(1 << 20):
        assert data == block
        received += len(data)
    connection.close()
    assert received == size
    assert peak(process) - memory < 32 << 20
    # Measured: 3 ms per MiB on a busy host.
    assert (processor_time(process) - seconds) / (2 * size >> 20) < 0.02


def peak(process: Path) -> int:
    """Return the peak RSS in bytes of a process, given its /proc directory."""
    lines = (process / "status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM:"))


def processor_time(process: Path) -> float:
    """Return the user and system CPU time of a process in seconds."""
    fields = (process / "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_default_placement_picks_least_loaded_member(cluster: Cluster, names: list[str]) -> None:
    for name in names:
        cluster[1].post("/1.0/containers", {"name": name, "source": {"type": "none"}})
    assert {cluster[2].get(f"/1.0/containers/{name}")["location"] for name in names} == {"m1", "m2", "m3"}
    with pytest.raises(ApiError, match='^Cluster member not found. Check the name "m9"$'):
        cluster[1].post("/1.0/containers?target=m9", {"name": "x", "source": {"type": "none"}})


def test_default_placement_follows_custom_volumes(cluster: Cluster, names: list[str]) -> None:
    devices = {"data": {"type": "disk", "pool": "default", "source": "placed", "path": "/data"}}
    cluster[1].post("/1.0/storage-pools/default/volumes?target=m2", {"name": "placed", "type": "custom"})
    cluster[1].post("/1.0/profiles", {"name": "placed", "devices": devices})
    settings: list[dict[str, object]] = [
        {"devices": devices},
        {"devices": devices},
        {"profiles": ["default", "placed"]},
    ]
    for name, setting in zip(names, settings, strict=True):
        cluster[1].post("/1.0/containers", {"name": name, "source": {"type": "none"}, **setting})
    assert [cluster[3].get(f"/1.0/containers/{name}")["location"] for name in names] == ["m2"] * 3
    cluster[1].lxc("delete", *names)
    cluster[1].delete("/1.0/profiles/placed")
    cluster[1].delete("/1.0/storage-pools/default/volumes/custom/placed?target=m2")


@pytest.mark.release
def test_placement_avoids_member_that_just_crashed(cluster: Cluster, names: list[str]) -> None:
    for number in (1, 2):
        cluster[1].lxc("init", "bb", names[number - 1], "--target", f"m{number}")
    cluster[3].kill()
    try:
        time.sleep(2.5)  # It counts as online for twenty seconds.
        cluster[2].lxc("init", "bb", names[2])
        assert cluster[2].get(f"/1.0/containers/{names[2]}")["location"] in ("m1", "m2")
        users = cluster[2].get("/1.0/storage-pools/default")["used_by"]
        assert {f"/1.0/instances/{name}" for name in names} <= set(users), "used_by must cover all members"
    finally:
        cluster[3].start().wait_ready()


def test_container_name_is_unique_across_cluster(cluster: Cluster, names: list[str]) -> None:
    body = {"name": names[0], "source": {"type": "none"}}
    cluster[1].post("/1.0/containers?target=m1", body)
    with pytest.raises(ApiError, match='This "instances" entry already exists$'):
        cluster[2].post("/1.0/containers?target=m2", body)


@pytest.mark.cgroup("pids")
def test_profile_change_applies_on_another_member(cluster: Cluster, names: list[str]) -> None:
    cluster[1].post("/1.0/profiles", {"name": "limited"})
    body = {"name": names[0], "source": {"type": "image", "alias": "bb"}, "profiles": ["default", "limited"]}
    cluster[1].post("/1.0/containers?target=m2", body)
    cluster[1].put(f"/1.0/containers/{names[0]}/state", {"action": "start"})
    cluster[3].put("/1.0/profiles/limited", {"config": {"limits.processes": "77"}})
    within(5, "the process limit is applied", lambda: _processes(names[0]) == {"77"})
    cluster[1].lxc("delete", "--force", names[0])
    cluster[1].delete("/1.0/profiles/limited")


def _processes(name: str) -> set[str]:
    """Return the `pids.max` values of a container's cgroups."""
    groups = Path("/sys/fs/cgroup").glob(f"**/lxd-node.payload.{name}.*/pids.max")
    return {path.read_text().strip() for path in groups}


@pytest.mark.slow
def test_container_survives_crash_of_its_member_daemon(cluster: Cluster, names: list[str]) -> None:
    cluster[1].post("/1.0/containers?target=m3", {"name": names[0], "source": {"type": "image", "alias": "bb"}})
    cluster[1].put(f"/1.0/containers/{names[0]}/state", {"action": "start"})
    pid = cluster[1].get(f"/1.0/containers/{names[0]}/state")["pid"]
    cluster[3].kill()
    assert cluster[1].get(f"/1.0/containers/{names[0]}")["location"] == "m3"
    assert cluster[1].request("GET", f"/1.0/containers/{names[0]}/state")[0] == 503
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    within(10, "the container status is Error", lambda: _status(cluster, names[0]) == "Error")
    cluster[3].start().wait_ready()
    state = within(10, "the container state is available", lambda: cluster[1].get(f"/1.0/containers/{names[0]}/state"))
    assert (state["pid"], state["status"]) == (pid, "Running")
    within(5, "the container status is Running", lambda: _status(cluster, names[0]) == "Running")


def _status(cluster: Cluster, name: str) -> str:
    """Return a container's status from the first member's recursive list."""
    listed = cluster[1].get("/1.0/containers?recursion=1")
    return next(str(one["status"]) for one in listed if one["name"] == name)
