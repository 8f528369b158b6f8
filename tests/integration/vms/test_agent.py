"""What a guest's agent provides, requested through a member that does not run the virtual machine."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.harness import vms
from tests.harness.console_client import Client
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.metrics import scrape
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE
from tests.harness.sftp import Sftp

URL = "/1.0/instances/v1"


@pytest.fixture(scope="module", params=["incus-agent", pytest.param("lxd-agent", marks=pytest.mark.release)])
def members(request: pytest.FixtureRequest, directory: Path) -> Iterator[Cluster]:
    """Two members, of which the first runs v1."""
    cluster = Cluster(directory / request.param, 2, PREFIX + "a")
    if request.param == "lxd-agent":
        (directory / "bin").mkdir()
        (directory / "bin/incus-agent").symlink_to(str(shutil.which("lxd-agent")))
        cluster[1].extra["PATH"] = f"{directory}/bin:{os.environ['PATH']}"
    config = {"agent.nic_config": "true", "environment.COLOR": "red", "cloud-init.user-data": "#seed"}
    config["image.requirements.cdrom_agent"] = "true"
    devices = {
        "eth0": PROFILE["devices"]["eth0"] | {"name": "lan", "mtu": "1400"},
        "seed": {"type": "disk", "source": "cloud-init:config"},
    }
    try:
        vms.enable_vms(cluster.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE]))
        vms.launch(cluster[2], "v1", config, devices, "m1")
        vms.install_request(cluster[2], "v1")
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def api(members: Cluster) -> Daemon:
    """The second member. If a test has stopped v1 or its agent, v1 is started again."""
    member = members[2]
    if member.get(f"{URL}/state")["processes"] <= 0:
        member.lxc("stop", "--force", "v1", check=False)
        member.lxc("start", "v1")
        vms.wait_for_agent(member, "v1")
        vms.install_request(member, "v1")
    return member


def terminal(api: Daemon, script: str) -> closing[Client]:
    return closing(Client(api, "v1", "--", "sh", "-c", script, command="exec"))


def devlxd(api: Daemon, path: str, method: str = "GET", body: str = "") -> str:
    request = f"{method} {path} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
    return api.lxc("exec", "v1", "request", "/dev/lxd/sock", stdin=request).stdout.decode().partition("\r\n\r\n")[2]


def ipv4_addresses(state: dict[str, Any], interface: str) -> list[str]:
    addresses = state["network"].get(interface, {}).get("addresses", [])
    return [f"{one['address']}/{one['netmask']}" for one in addresses if one["family"] == "inet"]


def test_exec_relays_streams_environment_and_status(api: Daemon) -> None:
    data = os.urandom(600_000)
    script = "cat; echo $COLOR $(id -u) $PWD $(hostname) >&2; exit 7"
    done = api.lxc("exec", "v1", "--user=5", "--cwd=/tmp", "--", "sh", "-c", script, stdin=data, check=False)
    assert (done.returncode, done.stderr, done.stdout == data) == (7, b"red 5 /tmp v1\n", True)
    assert api.lxc("exec", "v1", "missing", check=False).returncode == 127


def test_exec_records_output(api: Daemon) -> None:
    done = api.post(f"{URL}/exec", {"command": ["sh", "-c", "cat; echo out; echo err >&2"], "record-output": True})
    assert [api.request("GET", url)[2] for url in done["metadata"]["output"].values()] == [b"out\n", b"err\n"]


def test_terminal_gets_input_sizes_and_signals(api: Daemon) -> None:
    script = "trap 'exit 9' USR1; read word; while :; do echo $word $(stty size); sleep 0.3; done"
    with terminal(api, script) as client:
        client.type(b"size\n")
        within(60, "the first size", lambda: client.has_shown(b"size 33 99"))
        client.resize(40, 120)
        within(60, "the new size", lambda: client.has_shown(b"size 40 120"))
        client.process.send_signal(signal.SIGUSR1)
        assert client.process.wait(scaled_timeout(60)) == 9


def test_command_is_killed_when_its_client_is(api: Daemon) -> None:
    with terminal(api, "echo started; exec tail -f /dev/null") as client:
        within(60, "the command runs", lambda: client.has_shown(b"started"))
    within(60, "the command has ended", lambda: not vms.run(api, "v1", "pidof tail || true"))


def test_files_are_pushed_pulled_and_deleted(api: Daemon, tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "large").write_bytes(os.urandom(1_200_000))
    (tree / "link").symlink_to("large")
    api.lxc("file", "push", "-r", str(tree), "v1/root")
    api.lxc("file", "pull", "-r", "v1/root/tree", str(tmp_path / "back"))
    assert (tmp_path / "back/tree/link").read_bytes() == (tree / "large").read_bytes()
    listed = api.get(f"{URL}/directory?path=/root/tree")["entries"]
    assert [(one["name"], one["size"], one["target"]) for one in listed] == [
        ("large", 1_200_000, ""),
        ("link", None, "large"),
    ]

    url = f"{URL}/files?path=/root/note"
    api.call("POST", url, b"one", {"X-LXD-uid": "5", "X-LXD-mode": "0600"})
    api.call("POST", url, b"two", {"X-LXD-write": "append"})
    assert vms.run(api, "v1", "stat -c '%u %g %a' note; cat note") == "5 0 600\nonetwo"
    api.call("POST", url, b"onetwo", {"X-LXD-uid": "7", "X-LXD-mode": "0640", "X-LXD-modify-perm": "mode"})
    assert vms.run(api, "v1", "stat -c '%u %a' note").split() == ["5", "640"]
    assert api.request("HEAD", url)[1]["content-length"] == "6"
    with Sftp(api, f"{URL}/sftp") as sftp:
        assert sftp.read("/root/note") == b"onetwo"
    api.delete(url)
    assert api.request("GET", url)[0] == 404


def test_file_requests_stay_in_the_guest(api: Daemon) -> None:
    assert api.request("GET", f"{URL}/files?path=../../../../../..{__file__}")[0] == 404
    assert api.request("GET", f"{URL}/files?path=/proc/sys/kernel/hostname")[2] == b"v1\n"
    with pytest.raises(ApiError, match="Not a regular file"):
        api.get(f"{URL}/files?path=/dev/zero")


@pytest.mark.extension("agent_nic_config")
def test_state_has_the_interface_as_the_agent_configured_it(api: Daemon) -> None:
    state = within(90, "an address", lambda: ipv4_addresses(found := api.get(f"{URL}/state"), "lan") and found)
    assert state["network"]["lan"]["mtu"] == 1400
    assert state["network"]["lan"]["host_name"].startswith("veth")
    assert min(state["processes"], state["memory"]["usage"], state["cpu"]["usage"]) > 0
    assert state["memory"]["total"] == 2**28


@pytest.mark.extension("qemu_metrics")
def test_metrics_come_from_the_agent_or_from_qemu(members: Cluster, api: Daemon) -> None:
    def check(disk: str, interface: str) -> bool:
        samples = scrape(members[1])
        assert samples.value("lxd_disk_read_bytes_total", name="v1", device=disk) > 0
        assert samples.value("lxd_network_transmit_bytes_total", name="v1", device=interface) > 0
        assert samples.value("lxd_cpu_seconds_total", name="v1", type="virtual-machine") > 0
        assert samples.value("lxd_cpu_effective_total", name="v1") == 1
        return 2**27 < samples.value("lxd_memory_MemTotal_bytes", name="v1") <= 2**28

    within(90, "the agent's metrics", lambda: check("sda", "lan"))
    api.lxc("config", "set", "v1", "security.agent.metrics=false")
    within(90, "QEMU's metrics", lambda: check("root", "eth0"))


@pytest.mark.extension("agent_config_drive")
def test_drives_have_the_agent_and_the_cloud_init_seed(api: Daemon) -> None:
    script = """
        mount -rt iso9660 $(findfs LABEL=incus-agent) /mnt && mount -rt iso9660 $(findfs LABEL=cidata) /opt &&
        cmp /mnt/agent.key /run/agent/agent.key && test -x /mnt/incus-agent &&
        grep hostname /opt/meta-data && cat /opt/user-data
    """
    assert vms.run(api, "v1", script) == "local-hostname: v1\n#seed"
    # The agent is in two, for Incus's loader and LXD's. test_debian_guest.py has udev, and checks their names.
    assert vms.run(api, "v1", "echo /dev/sr*").split() == ["/dev/sr0", "/dev/sr1", "/dev/sr2"]


@pytest.mark.extension("vsock_api")
def test_devlxd_is_relayed(api: Daemon) -> None:
    assert int(api.get(URL)["config"]["volatile.vsock_id"]) > 2
    within(60, "the user data", lambda: devlxd(api, "/1.0/config/cloud-init.user-data") == "#seed")
    api.lxc("config", "set", "v1", "security.devlxd=false")
    assert "#seed" not in devlxd(api, "/1.0/config/cloud-init.user-data")
    api.lxc("config", "unset", "v1", "security.devlxd")

    listen = r"printf 'GET /1.0/events?type=config HTTP/1.0\r\n\r\n' | request /dev/lxd/sock"
    with terminal(api, listen) as client:

        def is_notified() -> bool:
            api.lxc("config", "set", "v1", f"user.color={os.urandom(4).hex()}")
            return client.has_shown(b'"key":"user.color"')

        within(60, "the subscription", lambda: client.has_shown(b"200 OK"))
        within(60, "the event", is_notified)


@pytest.mark.release
def test_agent_is_served_by_the_next_daemon(members: Cluster, api: Daemon) -> None:
    members[1].kill()
    members[1].start().wait_ready(60)
    within(60, "devlxd", lambda: "virtual-machine" in devlxd(api, "/1.0"))
    assert json.loads(devlxd(api, "/1.0/devices"))["eth0"]["name"] == "lan"


@pytest.mark.release
def test_guest_without_agent_has_its_leased_address(api: Daemon) -> None:
    leased = within(90, "an address", lambda: ipv4_addresses(api.get(f"{URL}/state"), "lan"))
    assert api.lxc("exec", "v1", "--", "sh", "-c", "kill -9 $PPID", check=False).returncode
    state = api.get(f"{URL}/state")
    assert (state["processes"], ipv4_addresses(state, "eth0")) == (-1, leased)
    assert b"agent isn't currently running: wait until" in api.lxc("exec", "v1", "true", check=False).stderr


@pytest.mark.release
def test_files_of_a_frozen_or_stopped_machine_are_refused(api: Daemon) -> None:
    for action, reason in (("freeze", "is frozen"), ("stop", "is not running")):
        api.put(f"{URL}/state", {"action": action, "force": True})
        for method in ("GET", "POST", "DELETE"):
            with pytest.raises(ApiError, match=reason):
                api.call(method, f"{URL}/files?path=/root.img")
        with pytest.raises(ApiError, match=reason):
            Sftp(api, f"{URL}/sftp")


@pytest.mark.release
def test_agent_gives_a_template_its_owner_and_mode(members: Cluster, api: Daemon) -> None:
    entry = {"when": ["start"], "template": "own.tpl", "uid": "5", "gid": "6", "mode": "750"}
    original = api.get(f"{URL}/metadata")
    api.lxc("stop", "--force", "v1", check=False)
    api.call("POST", f"{URL}/metadata/templates?path=own.tpl", b"text")
    api.patch(f"{URL}/metadata", {"templates": {"/own": entry}})
    api.lxc("start", "v1")
    vms.wait_for_agent(api, "v1")
    api.put(f"{URL}/metadata", original)
    is_lxd_agent = "lxd-agent" in members[1].directory.parts
    assert vms.run(api, "v1", "stat -c '%u %g %a' /own") == ("0 0 644" if is_lxd_agent else "5 6 750")


@pytest.mark.release
def test_creation_templates_are_not_offered_again(members: Cluster, api: Daemon) -> None:
    """An agent reboots the guest whenever it has written a cloud-init seed."""
    api.lxc("stop", "--force", "v1", check=False)
    api.lxc("start", "v1")
    offered = [path.name for path in (members[1].directory / "devices/v1/qemu/guest/config/files").iterdir()]
    api.lxc("stop", "--force", "v1")
    assert offered == ["metadata.yaml"]
