"""Effects of container configuration keys, through a member that does not host the container."""

import os
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest

from lxdnode.drivers.linux.cgroup import detect
from tests.harness.cgroups import limits_of
from tests.harness.daemons import ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow


class Box:
    """A container on the first member, managed through the second."""

    def __init__(self, cluster: Cluster, fingerprint: str, name: str) -> None:
        self.api: Daemon = cluster[2]
        self._fingerprint = fingerprint
        self.name = name
        self.url = f"/1.0/containers/{name}"

    def create(self, *, start: bool = True, **fields: Any) -> "Box":
        """Create the container and, by default, start it."""
        body = {"name": self.name, "source": {"type": "image", "fingerprint": self._fingerprint}}
        self.api.post("/1.0/containers?target=m1", body | fields)
        if start:
            self.start()
        return self

    def start(self) -> None:
        self.api.put(f"{self.url}/state", {"action": "start"})

    def stop(self) -> None:
        self.api.put(f"{self.url}/state", {"action": "stop", "force": True})

    def config(self) -> dict[str, str]:
        result: dict[str, str] = self.api.get(self.url)["config"]
        return result

    def run(self, *command: str) -> str:
        """Run a command and return its output."""
        return self.api.lxc("exec", "-T", self.name, "--", *command).stdout.decode()

    def status(self, *command: str) -> int:
        """Run a command and return its exit status."""
        return self.api.lxc("exec", "-T", self.name, "--", *command, check=False).returncode


@pytest.fixture
def boxes(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Any]:
    """A factory of containers, which are deleted afterwards."""
    created: list[Box] = []

    def make(**fields: Any) -> Box:
        box = Box(cluster, cluster_fingerprint, f"keys-{len(created)}")
        created.append(box)
        return box.create(**fields)

    yield make
    for box in created:
        cluster[1].lxc("delete", "--force", box.name, check=False)


@pytest.mark.extension("kernel_limits")
def test_kernel_limit_applies_to_all_processes(boxes: Any) -> None:
    box = boxes(config={"limits.kernel.nofile": "3000:3100"})
    for pid in ("1", "self"):
        limits = box.run("cat", f"/proc/{pid}/limits").splitlines()
        assert next(line for line in limits if line.startswith("Max open files")).split()[3:5] == ["3000", "3100"]


def test_environment_values_arrive_exactly(boxes: Any) -> None:
    value = " 'first'\nlxc.uts.name = é\r\n\n# \\ $HOME\t \n"
    probe = """sh -c 'printf %s "$KEY" >/new; mv /new /probed'"""
    box = boxes(config={"environment.KEY": value, "healthcheck.command": probe, "healthcheck.interval": "1"})
    within(60, "a probe", lambda: box.status("test", "-e", "/probed") == 0)
    for script, wanted in (
        ('printf %s "$KEY"', value),
        ("cat /probed", value),
        ("cat /proc/1/environ", f"KEY={value}\0"),
    ):
        assert wanted.encode().hex() in "".join(box.run("sh", "-c", f"{script} | od -An -v -tx1").split())
    assert b"first" not in box.api.request("GET", f"{box.url}/logs/lxc.conf")[2]


@pytest.mark.release
def test_environment_change_affects_exec_but_not_init(boxes: Any) -> None:
    box = boxes(config={"environment.GONE": "start", "environment.KEPT": "start"})
    kept = {key: value for key, value in box.config().items() if key != "environment.GONE"}
    info = box.api.get(box.url)
    fields = {key: info[key] for key in ("devices", "profiles", "ephemeral", "description")}
    box.api.put(box.url, fields | {"config": kept | {"environment.KEPT": "now", "environment.NEW": "now"}})
    assert box.run("sh", "-c", "echo ${GONE-none} $KEPT $NEW $HOME").split() == ["none", "now", "now", "/root"]
    first = box.run("sh", "-c", "tr '\\0' '\\n' </proc/1/environ").splitlines()
    assert "GONE=start" in first and "KEPT=start" in first


@pytest.mark.extension("container_syscall_filtering")
def test_syscalls_are_filtered(boxes: Any) -> None:
    box = boxes(config={"security.syscalls.blacklist": "mkdir errno 1\nmkdirat errno 1"})
    assert box.status("mkdir", "/root/d") != 0
    assert "Seccomp:\t2" in box.run("cat", "/proc/1/status")
    box.stop()
    box.api.patch(box.url, {"config": {"security.syscalls.blacklist": ""}})
    box.start()
    assert box.status("mkdir", "/root/d") == 0
    assert "Seccomp:\t2" in box.run("cat", "/proc/1/status")  # The default blacklist still applies.
    box.stop()
    box.api.patch(box.url, {"config": {"security.syscalls.blacklist_default": "false"}})
    box.start()
    assert "Seccomp:\t0" in box.run("cat", "/proc/1/status")


@pytest.mark.extension("container_protection_delete")
def test_delete_protection_holds_until_unset(boxes: Any) -> None:
    box = boxes(start=False, config={"security.protection.delete": "true"})
    with pytest.raises(ApiError, match=r"^Container is protected"):
        box.api.delete(box.url)
    box.api.patch(box.url, {"config": {"security.protection.delete": "false"}})
    box.api.delete(box.url)
    assert box.api.request("GET", box.url)[0] == 404


@pytest.mark.extension("id_map")
def test_isolated_idmaps_do_not_overlap(boxes: Any) -> None:
    one = boxes(config={"security.idmap.isolated": "true"})
    other = boxes(config={"security.idmap.isolated": "true", "security.idmap.size": "131072"})
    maps = [box.run("cat", "/proc/self/uid_map").split() for box in (one, other)]
    assert [message[2] for message in maps] == ["65536", "131072"]
    ranges = [set(range(int(message[1]), int(message[1]) + int(message[2]), 65536)) for message in maps]
    assert not ranges[0] & ranges[1]
    bases = [box.config()["volatile.idmap.base"] for box in (one, other)]
    assert bases == [message[1] for message in maps]


@pytest.mark.extension("id_map")
def test_raw_idmap_maps_host_id(boxes: Any) -> None:
    # Use an ID that /etc/subuid grants to root, because newuidmap rejects all others.
    box = boxes(config={"security.idmap.isolated": "true", "raw.idmap": "both 9000000 1000"})
    assert ["1000", "9000000", "1"] in [line.split() for line in box.run("cat", "/proc/self/uid_map").splitlines()]
    assert box.status("sh", "-c", "echo x >/root/f && chown 1000:1000 /root/f") == 0
    for line, message in {
        "both 1000": "invalid raw.idmap line both 1000",
        "all 1 1": "invalid raw.idmap type all 1 1",
        "uid a 1": "invalid raw.idmap range a",
        "uid 1-2 1": "idmap ranges of different sizes uid 1-2 1",
        f"uid {box.config()['volatile.idmap.base']} 5": "Host id is in the range of subids",
    }.items():
        with pytest.raises(ApiError, match=f"^{message}"):
            box.api.patch(box.url, {"config": {"raw.idmap": line}})


@pytest.mark.extension("id_map_base")
def test_isolated_idmap_base_can_be_set(boxes: Any) -> None:
    box = boxes(config={"security.idmap.isolated": "true", "security.idmap.base": "500000"})
    assert box.run("cat", "/proc/self/uid_map").split() == ["0", "500000", "65536"]
    assert box.config()["volatile.idmap.base"] == "500000"


@pytest.mark.release
@pytest.mark.extension("id_map_base")
def test_allocated_idmap_avoids_explicit_base(boxes: Any) -> None:
    isolated = {"security.idmap.isolated": "true"}
    result = [boxes(start=False, config=isolated)]
    first = int(result[0].config()["volatile.idmap.base"])
    result.append(boxes(start=False, config=isolated | {"security.idmap.base": str(first + 100_000)}))
    result += [boxes(start=False, config=isolated) for _ in range(2)]
    bases = sorted(int(box.config()["volatile.idmap.base"]) for box in result)
    assert all(other - one >= 65536 for one, other in pairwise(bases)), bases


def test_client_supplied_last_state_idmap_is_ignored(boxes: Any) -> None:
    shifted = '[{"Isuid":true,"Isgid":true,"Hostid":5,"Nsid":0,"Maprange":10}]'
    for reported in ("nonsense", shifted):
        box = boxes(config={"volatile.last_state.idmap": reported})
        assert box.run("stat", "-c", "%u:%g", "/bin/busybox", "/root").split() == ["0:0", "0:0"]


@pytest.mark.release
@pytest.mark.extension("id_map")
def test_rolled_back_update_keeps_idmap_reserved(boxes: Any) -> None:
    isolated = {"security.idmap.isolated": "true"}
    one = boxes(config=isolated)
    before = one.config()
    nic = {"type": "nic", "nictype": "bridged", "parent": "nobody"}
    with pytest.raises(ApiError, match=r"^Missing parent 'nobody' for nic 'bad'$"):
        one.api.patch(one.url, {"config": {"security.idmap.isolated": "false"}, "devices": {"bad": nic}})
    other = boxes(start=False, config=isolated)
    assert one.config() == before
    assert other.config()["volatile.idmap.base"] != before["volatile.idmap.base"]


@pytest.mark.release
def test_invalid_profile_change_is_saved_and_lists_failed_containers(boxes: Any, cluster: Cluster) -> None:
    cluster[1].post("/1.0/profiles", {"name": "wrong"})
    try:
        box = boxes(profiles=["default", "wrong"], config={"security.syscalls.blacklist": "mkdir"})
        off = boxes(profiles=["default", "wrong"], start=False)
        volume = {"type": "disk", "path": "/mnt", "source": "v", "pool": "nobody"}
        both, on = (off.name, box.name), (box.name,)
        for content, words, names in (
            ({"config": {"raw.lxc": "lxc.no.such = 1"}}, "Failed to load raw.lxc", both),
            ({"config": {"raw.idmap": "both 1"}}, "invalid raw.idmap line both 1", both),
            (
                {"devices": {"d": volume}},
                'Failed add validation for device "d": Failed to get storage pool "nobody": Storage pool not found',
                both,
            ),
            ({"config": {"raw.seccomp": "2"}}, "Invalid config: raw.seccomp is mutually exclusive with", on),
            ({"config": {"linux.kernel_modules": "no_such"}}, "Failed to load kernel module 'no_such': ", on),
        ):
            with pytest.raises(ApiError) as caught:
                cluster[3].put("/1.0/profiles/wrong", content)
            first, *lines = str(caught.value).splitlines()
            assert first == "The following instances failed to update (profile change still saved):"
            assert [line[: len(f" - {name}: {words}")] for line, name in zip(lines, sorted(names), strict=True)] == [
                f" - {name}: {words}" for name in sorted(names)
            ]
            kept = cluster[1].get("/1.0/profiles/wrong")
            assert content.items() <= kept.items()
    finally:
        for name in ("keys-0", "keys-1"):
            cluster[1].lxc("delete", "--force", name, check=False)
        cluster[1].delete("/1.0/profiles/wrong")


LIMITS = {
    "limits.cpu": "0-0",
    "limits.cpu.allowance": "20ms/50ms",
    "limits.cpu.priority": "3",
    "limits.disk.priority": "3",
    "limits.memory": "64MiB",
    "limits.memory.swap": "false",
    "limits.network.priority": "3",
    "limits.processes": "60",
}


@pytest.mark.parametrize("enforce", ["hard", "soft"])
@pytest.mark.cgroup("cpu", "cpuset", "memory", "pids")
def test_live_limits_match_limits_at_start_and_can_be_unset(boxes: Any, enforce: str) -> None:
    box = boxes()

    def read() -> dict[str, str]:
        return limits_of(box.api, box.name)

    before, info = read(), box.api.get(box.url)
    box.api.patch(box.url, {"config": LIMITS | {"limits.memory.enforce": enforce}})
    at_once = read()
    assert at_once["pids.max"] == "60"
    assert len([file for file in before if at_once[file] != before[file]]) >= 5
    box.stop()
    box.start()
    assert read() == at_once
    box.api.put(box.url, {key: info[key] for key in ("config", "devices", "profiles", "ephemeral", "description")})
    assert read() == before


@pytest.mark.release
def test_memory_limit_below_usage_is_rejected(boxes: Any) -> None:
    if detect().version("memory") != 1:
        pytest.skip("not applicable: cgroup v2 accepts a memory limit below the current usage")
    box = boxes()
    box.run("sh", "-c", "mount -t tmpfs none /mnt && dd if=/dev/zero of=/mnt/file bs=1M count=40")
    message = r"Failed to set memory.limit_in_bytes to \d+: current usage is higher. Set a higher limit or stop"
    with pytest.raises(ApiError, match=message):
        box.api.patch(box.url, {"config": {"limits.memory": "20MB"}})


@pytest.mark.release
@pytest.mark.cgroup("cpuset")
def test_cpus_are_rebalanced_when_containers_change(boxes: Any) -> None:
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("needs at least two CPUs")
    first, second = boxes(config={"limits.cpu": "1"}), boxes(config={"limits.cpu": "1"})

    def cpus(box: Any) -> str:
        line = next(line for line in box.run("cat", "/proc/self/status").splitlines() if "Cpus_allowed_list" in line)
        return str(line.split()[1])

    own = cpus(first)
    assert cpus(second) != own
    second.api.patch(second.url, {"config": {"limits.cpu": f"{own}-{own}"}})
    assert cpus(second) == own != cpus(first)
    second.api.patch(second.url, {"config": {"limits.cpu": f"{cpus(first)}-{cpus(first)}"}})
    assert cpus(first) == own
    second.stop()
    first.api.patch(first.url, {"config": {"limits.cpu": ""}})
    assert cpus(first) not in ("0", "1")


@pytest.mark.release
def test_idmap_change_in_profile_applies_at_next_start(boxes: Any, cluster: Cluster) -> None:
    cluster[1].post("/1.0/profiles", {"name": "mapped"})
    try:
        box = boxes(profiles=["default", "mapped"])
        assert box.run("cat", "/proc/self/uid_map").split()[1] == "100000"
        cluster[3].put("/1.0/profiles/mapped", {"config": {"security.privileged": "true"}})
        box.stop()
        box.start()
        assert box.run("cat", "/proc/self/uid_map").split()[:2] == ["0", "0"]
        assert box.run("stat", "-c", "%u", "/bin/busybox").strip() == "0"
        assert box.config()["volatile.idmap.next"] == "[]"
        box.api.lxc("delete", "--force", box.name)
    finally:
        cluster[1].delete("/1.0/profiles/mapped")


@pytest.mark.extension("resource_limits")
@pytest.mark.parametrize(
    ("asked", "limits"),
    [
        ("c1-m1", {"limits.cpu": "1", "limits.memory": "1024MB"}),
        ("c0.5-m0.2", {"limits.cpu": "1", "limits.cpu.allowance": "50%", "limits.memory": "204MB"}),
        ("m0.5-c1.5", {"limits.cpu": "2", "limits.cpu.allowance": "75%", "limits.memory": "512MB"}),
        ("aws:t2.micro", {"limits.cpu": "1", "limits.memory": "1024MB"}),
        ("t2.micro", {"limits.cpu": "1", "limits.memory": "1024MB"}),
    ],
)
def test_instance_type_sets_limits(boxes: Any, asked: str, limits: dict[str, str]) -> None:
    config = boxes(start=False, instance_type=asked, config={"user.a": "b"}).config()
    assert {key: value for key, value in config.items() if key.startswith("limits.")} == limits


@pytest.mark.release
@pytest.mark.extension("resource_limits")
@pytest.mark.cgroup("cpuset")
def test_explicit_limits_override_instance_type(boxes: Any) -> None:
    box = boxes(instance_type="c1-m0.1", config={"limits.processes": "40", "limits.memory": "90MB"})
    assert box.config()["limits.memory"] == "90MB"
    assert box.run("nproc").strip() == "1"
    with pytest.raises(ApiError, match=r"^Provided instance type doesn't exist: aws:t9.huge$"):
        boxes(start=False, instance_type="aws:t9.huge")


@pytest.mark.extension("instance_protection_start")
def test_start_protection_refuses_start_and_restart(boxes: Any) -> None:
    box = boxes()
    box.api.patch(box.url, {"config": {"security.protection.start": "true"}})
    with pytest.raises(ApiError, match="protected from being started"):
        box.api.put(f"{box.url}/state", {"action": "restart", "force": True})
    box.stop()
    with pytest.raises(ApiError, match="protected from being started"):
        box.start()
    box.api.patch(box.url, {"config": {"security.protection.start": "false"}})
    box.start()


@pytest.mark.extension("image_restriction_nesting")
def test_image_can_require_nesting(boxes: Any, cluster: Cluster) -> None:
    url = f"/1.0/images/{boxes(start=False).config()['volatile.base_image']}"
    image = cluster[2].get(url)
    cluster[2].patch(url, {"properties": {"requirements.nesting": "true"}})
    box = boxes(start=False)
    cluster[2].put(url, image)
    with pytest.raises(ApiError, match="requires nesting"):
        box.start()
    box.api.patch(box.url, {"config": {"security.nesting": "true"}})
    published = box.api.post(
        "/1.0/images", {"source": {"type": "container", "name": box.name}, "properties": {"a": "b"}}
    )
    url = f"/1.0/images/{published['metadata']['fingerprint']}"
    assert box.api.get(url)["properties"] == {"a": "b", "requirements.nesting": "true"}
    box.api.delete(url)
    box.start()


@pytest.mark.extension("instance_state_started_at")
def test_state_has_the_time_of_the_latest_start(boxes: Any) -> None:
    def started_at() -> datetime:
        return datetime.fromisoformat(box.api.get(f"{box.url}/state")["started_at"])

    box = boxes()
    box.stop()
    assert started_at().year == 1
    before = datetime.now(UTC).replace(microsecond=0)
    box.start()
    within(30, "the start is recorded", lambda: before <= started_at() <= datetime.now(UTC))


@pytest.mark.extension("instances_files_modify_permissions")
def test_listed_attributes_of_an_existing_file_are_changed(boxes: Any) -> None:
    box = boxes()
    for kind in ("file", "directory"):
        url = f"/1.0/instances/{box.name}/files?path=/{kind}"
        box.api.call("POST", url, b"", {"X-LXD-type": kind, "X-LXD-mode": "0700"})
        headers = {"X-LXD-type": kind, "X-LXD-uid": "5", "X-LXD-gid": "6", "X-LXD-mode": "0750"}
        for listed, expected in (("gid", "0 6 700\n"), ("uid,mode", "5 6 750\n")):
            box.api.call("POST", url, b"", headers | {"X-LXD-modify-perm": listed})
            assert box.run("stat", "-c", "%u %g %a", f"/{kind}") == expected
        assert box.api.request("POST", url, b"", headers | {"X-LXD-modify-perm": "owner"})[0] == 400
