"""Power, consoles, devices and confinement of one virtual machine, through a member that does not host it."""

import os
import signal
import socket
import struct
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from playwright.sync_api import expect

from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.qemu import host
from lxdnode.drivers.qemu.confinement import MachineCgroup
from tests.harness import vms
from tests.harness.browser import Ui, chromium
from tests.harness.console_client import Client
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within

pytestmark = pytest.mark.slow
URL = "/1.0/instances/v1"


@pytest.fixture(scope="module")
def api(vm_cluster: Cluster, directory: Path) -> Daemon:
    """The first member. The second runs `v1`, with UEFI, a TPM, a shared volume and a read-only host directory."""
    member = vm_cluster[1]
    member.lxc("storage", "volume", "create", "default", "files", "--target=m2")
    (directory / "shared").mkdir()
    (directory / "shared/note").write_text("from the host")
    devices = {
        "tpm": {"type": "tpm"},
        "files": {"type": "disk", "pool": "default", "source": "files", "path": "/files"},
        "host": {"type": "disk", "source": str(directory / "shared"), "path": "/host", "readonly": "true"},
    }
    vms.launch(member, "v1", {"limits.memory": "384MiB"}, devices, target="m2", fast=False)
    return member


@pytest.fixture(autouse=True)
def _running(api: Daemon) -> None:
    """Start v1 again if a test has stopped it."""
    if api.get(f"{URL}/state")["status"] == "Stopped":
        api.lxc("start", "v1")
        vms.wait_for_agent(api, "v1")


def run(api: Daemon, script: str) -> str:
    return vms.run(api, "v1", script)


def until(api: Daemon, condition: str) -> None:
    """Wait in the guest until a shell command succeeds."""
    run(api, f"for _ in $(seq 100); do {condition} && exit; sleep 0.5; done; false")


def qemu(api: Daemon) -> Path:
    return Path(f"/proc/{api.get(f'{URL}/state')['pid']}")


def open_files(process: Path) -> dict[str, str]:
    """Return the paths that a process has open, by file descriptor."""
    paths = {}
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            paths[link.name] = str(link.readlink())
    return paths


@pytest.mark.extension("virtual-machines")
@pytest.mark.extension("server_instance_type_info")
def test_guest_has_its_own_kernel_and_reaches_its_gateway(api: Daemon) -> None:
    environment = api.get("/1.0")["environment"]
    assert environment["instance_types"] == ["container", "virtual-machine"]
    assert environment["driver"] == "lxc | qemu"
    assert run(api, "cat /sys/class/dmi/id/product_uuid") == api.get(URL)["config"]["volatile.uuid"]
    assert "/0000:05:00.0/" in run(api, "readlink /sys/class/net/eth0")  # udev names it enp5s0.
    until(api, "ping -c 1 -W 1 10.95.0.1")


def test_qemu_is_unprivileged_and_sees_nothing_of_the_host(api: Daemon) -> None:
    process = qemu(api)
    status = dict(line.split(":\t") for line in (process / "status").read_text().splitlines() if ":\t" in line)
    assert min(map(int, status["Uid"].split())) > 65535
    assert [int(status[key], 16) for key in ("CapPrm", "NoNewPrivs", "Seccomp")] == [0, 1, 2]
    assert "/qemu.v1." in (process / "cgroup").read_text()
    assert not (process / "root" / api.directory.parent.relative_to("/")).exists()
    assert [path.name for path in (process / "root/proc").glob("[0-9]*")] == ["1"]
    assert not any(path.is_block_device() for path in (process / "root/dev").iterdir())


@pytest.mark.extension("tpm_device_type")
def test_tpm_has_measured_the_boot(api: Daemon) -> None:
    assert int(run(api, "cat /sys/class/tpm/tpm0/pcr-sha256/0"), 16)
    with pytest.raises(ApiError, match="while the VM runs"):
        api.patch(URL, {"devices": {"tpm": {"type": "none"}}})


def test_directories_are_shared_with_owners_and_read_only_holds(api: Daemon, vm_cluster: Cluster) -> None:
    assert run(api, "cat /host/note; mount -o remount,rw /host; ! touch /host/new") == "from the host"
    run(api, "echo written > /files/note && chown 70:71 /files/note && ! mknod /files/disk b 8 0")
    (note,) = vm_cluster[2].mounted.glob("storage-pools/default/custom/*files/note")
    assert (note.read_text(), note.stat().st_uid) == ("written\n", 70)
    api.lxc("storage", "volume", "snapshot", "default", "files", "old")
    assert b"used by running" in api.lxc("storage", "volume", "restore", "default", "files", "old", check=False).stderr


def test_config_share_is_read_only_over_virtiofs(api: Daemon) -> None:
    run(api, "mount -t virtiofs config /mnt && cmp /mnt/agent.key /run/agent/agent.key && ! touch /mnt/new")
    run(api, "umount /mnt")


@pytest.mark.release
@pytest.mark.own_cluster
def test_removed_directory_is_taken_from_the_running_guest(api: Daemon, directory: Path) -> None:
    api.lxc("config", "device", "remove", "v1", "host")
    (directory / "shared/later").write_text("secret")
    run(api, "! cat /host/later")


@pytest.mark.extension("disk_io_bus")
@pytest.mark.extension("vm_disk_io_limits")
def test_hotplugged_volume_keeps_its_data_on_each_bus_and_is_throttled(api: Daemon) -> None:
    api.lxc("storage", "volume", "create", "default", "data", "--type=block", "size=16MiB", "--target=m2")
    previous = ""
    for bus, node in (("virtio-scsi", "/dev/sdb"), ("virtio-blk", "/dev/vda"), ("nvme", "/dev/nvme0n1")):
        api.lxc("config", "device", "add", "v1", "data", "disk", "pool=default", "source=data", f"io.bus={bus}")
        until(api, f"head -c 1 {node}")
        assert run(api, f"head -c 64 {node} | tr -d '\\0'; echo {bus} | dd of={node} conv=sync,fsync") == previous
        previous = bus
        if bus != "nvme":
            api.lxc("config", "device", "set", "v1", "data", "limits.read=5iops")
            clock = "cut -d ' ' -f 1 /proc/uptime"
            start, end = run(api, f"{clock}; dd if={node} of=/dev/null bs=4k count=10 iflag=direct; {clock}").split()
            assert float(end) - float(start) > 1.5
        api.lxc("config", "device", "remove", "v1", "data")
        until(api, f"! test -e {node}")
    assert not [path for path in open_files(qemu(api)).values() if "/custom/" in path]


@pytest.mark.extension("disk_io_cache")
@pytest.mark.parametrize("cache", ["none", "writeback"])
def test_cache_mode_decides_on_direct_io(api: Daemon, tmp_path: Path, cache: str) -> None:
    (image := tmp_path / "disk").write_bytes(bytes(1 << 20))
    device = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    try:
        api.lxc("config", "device", "add", "v1", "loop", "disk", f"source={device}", f"io.cache={cache}")
        (descriptor,) = (number for number, path in open_files(qemu(api)).items() if path == device)
        flags = int((qemu(api) / "fdinfo" / descriptor).read_text().split()[3], 8)
        assert bool(flags & os.O_DIRECT) == (cache == "none")
        api.lxc("config", "device", "remove", "v1", "loop")
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@pytest.mark.release
def test_full_storage_pauses_the_guest_without_losing_a_write(api: Daemon, vm_cluster: Cluster, tmp_path: Path) -> None:
    def on_host(script: str) -> str:
        assert vm_cluster[2].process
        enter = ["nsenter", "--mount", f"--target={vm_cluster[2].process.pid}"]
        return subprocess.check_output([*enter, "sh", "-ec", script, tmp_path], text=True)

    add = ("config", "device", "add", "v1", "small", "disk", f"source={tmp_path}/disk", "io.bus=virtio-blk")
    assert b"Missing source path" in api.lxc(*add, check=False).stderr
    on_host("mount -t tmpfs -o size=64k small $0; truncate --size=1M $0/disk")
    try:
        api.lxc(*add)
        until(api, "head -c 1 /dev/vda")
        with closing(Client(api, "v1")) as client:  # A command of the agent could be paused before it has returned.
            within(30, "lxc has attached", lambda: client.has_shown(b"To detach"))
            client.type(b"\nyes | head -c 131072 | dd of=/dev/vda bs=4k conv=fsync && touch /written\n")
            within(60, "it is shown as frozen", lambda: api.get("/1.0/instances?recursion=1")[0]["status"] == "Frozen")
        cause = f"no space left for the file system that contains {tmp_path}/disk"
        within(60, "a warning names the disk", lambda: cause in str(api.get("/1.0/warnings?recursion=1")))
        on_host("mount -o remount,size=1m $0")
        within(60, "it resumes", lambda: api.get("/1.0/instances?recursion=1")[0]["status"] == "Running")
        until(api, "test -e /written")
        assert on_host("cat $0/disk").count("y\n") == 65536
        api.lxc("config", "device", "remove", "v1", "small")
    finally:
        on_host("umount --lazy $0")


@pytest.mark.release
def test_root_disk_grows_while_the_guest_runs(api: Daemon) -> None:
    api.lxc("config", "device", "override", "v1", "root", "size=11GiB")
    until(api, f"grep -q {11 << 21} /sys/block/sda/size")


def test_hotplugged_nic_gets_its_address_and_cannot_spoof(api: Daemon) -> None:
    keys = ("network=lxdbr0", "ipv4.address=10.95.0.77", "security.ipv4_filtering=true")
    api.lxc("config", "device", "add", "v1", "eth1", "nic", *keys)
    until(api, "ip address show eth1 | grep 10.95.0.77 && arping -f -w 2 -I eth1 -s 10.95.0.77 10.95.0.1")
    run(api, "ip address add 10.95.0.78/32 dev eth1 && ! arping -f -w 1 -I eth1 -s 10.95.0.78 10.95.0.1")
    api.lxc("config", "device", "remove", "v1", "eth1")
    assert run(api, "ls /sys/class/net").split() == ["eth0", "lo"]


@pytest.mark.extension("cpu_hotplug")
def test_cpus_and_memory_change_while_the_guest_runs(api: Daemon) -> None:
    def mebibytes() -> int:
        return int(run(api, "head -n 1 /proc/meminfo").split()[1]) >> 10

    before = mebibytes()
    api.lxc("config", "set", "v1", "limits.cpu=2", "limits.memory=352MiB")
    until(api, "grep -x 0-1 /sys/devices/system/cpu/online")
    within(30, "the guest has given up the memory", lambda: before - mebibytes() == 32)
    for key, value, error in (("memory", "1GiB", "beyond boot time size"), ("cpu", "9999", "Cannot allocate")):
        with pytest.raises(ApiError, match=error):
            api.patch(URL, {"config": {f"limits.{key}": value}})
    has_kvm = host.hypervisor() == "kvm"
    assert (b"cannot give up" in api.lxc("config", "set", "v1", "limits.cpu=1", check=has_kvm).stderr) != has_kvm
    assert run(api, "cat /sys/devices/system/cpu/present") == ("0" if has_kvm else "0-1")


@pytest.mark.release
def test_guest_kernel_patches_code_that_another_cpu_is_running(api: Daemon) -> None:
    """Linux does this during every boot. Each change of these settings rewrites the timers' or the scheduler's code."""
    vms.launch(api, "patched", {"limits.cpu": "2"})
    try:
        timers = "while :; do read -t 0.0001 line < /dev/ptmx; usleep 10; done"
        vms.run(api, "patched", f"taskset 2 sh -c '{timers}' > /dev/null 2>&1 &")
        switch = "for key in timer_migration sched_schedstats; do echo $((round % 2)) > /proc/sys/kernel/$key; done"
        for _ in range(5):
            vms.run(api, "patched", f"taskset 1 sh -ec 'for round in $(seq 100); do {switch}; done'")
        assert vms.run(api, "patched", "nproc") == "2"
    finally:
        api.lxc("delete", "--force", "patched")


@pytest.mark.release
def test_project_counts_the_memory_in_a_balloon_until_the_guest_stops(api: Daemon) -> None:
    def allocated() -> int:
        return int(api.get("/1.0/projects/tenant/state")["resources"]["memory"]["Usage"]) >> 20

    config = {"features.images": "false", "features.profiles": "false", "limits.memory": "512MiB"}
    api.post("/1.0/projects", {"name": "tenant", "config": config})
    vms.launch(api, "greedy", {"limits.memory": "384MiB"}, project="tenant")
    try:
        api.lxc("config", "set", "greedy", "limits.memory=256MiB", "--project=tenant")
        second = api.lxc(
            "init", "second", "--empty", "--vm", "-c=limits.memory=256MiB", "--project=tenant", check=False
        )
        assert b"limits.memory" in second.stderr
        assert allocated() == 384
        api.lxc("stop", "--force", "greedy", "--project=tenant")
        within(30, "the project has the memory back", lambda: allocated() == 256)
    finally:
        api.lxc("delete", "--force", "greedy", "--project=tenant")
    api.delete("/1.0/projects/tenant")


@pytest.mark.extension("console_vga_type")
def test_lxc_offers_a_spice_socket_for_several_channels(api: Daemon) -> None:
    with closing(Client(api, "v1", "--type=vga")) as client, ExitStack() as channels:
        within(30, "lxc names the socket", lambda: client.has_shown(b".spice"))
        path = client.seen.partition(b"spice+unix://")[2].split()[0]
        for _ in range(5):
            channel = channels.enter_context(socket.socket(socket.AF_UNIX))
            channel.settimeout(scaled_timeout(30))
            channel.connect(path)
            channel.sendall(struct.pack("<4sIII IBBIII", b"REDQ", 2, 2, 18, 0, 1, 0, 0, 0, 18))
            assert channel.recv(4) == b"REDQ"


@pytest.mark.release
def test_browser_shows_the_screen_and_types_on_it(api: Daemon, vm_cluster: Cluster) -> None:
    is_red = """() => {
        const [red, green] = document.querySelector("canvas").getContext("2d").getImageData(300, 200, 1, 1).data;
        return red > 100 && green < 50;
    }"""
    run(api, "setsid sh -c 'head -n 1 /dev/tty1 > /typed' > /dev/null 2>&1 < /dev/null &")
    run(api, r"printf '\033[41m\033[2J' > /dev/tty1")
    with chromium(vm_cluster) as browser:
        ui = Ui(browser, api)
        ui.log_in(api.command("ui").stdout.decode().split()[0].removeprefix(ui.origin))
        ui.go("/instances/v1")
        ui.see("Virtual machine")
        ui.follow("Screen")
        expect(ui.page.locator("canvas")).to_be_focused()
        within(60, "the screen is red", lambda: ui.page.evaluate(is_red))
        ui.page.keyboard.type("hi\n")
        until(api, "grep -x hi /typed")
        assert ui.take_errors(r"status of 503.*/state") == []


@pytest.mark.release
def test_browser_launches_a_machine(api: Daemon, vm_cluster: Cluster) -> None:
    with chromium(vm_cluster) as browser:
        ui = Ui(browser, api)
        ui.log_in(api.command("ui").stdout.decode().split()[0].removeprefix(ui.origin))
        ui.go("/launch")
        ui.fill({"Name": "clicked", "Image": api.get(f"/1.0/images/aliases/{vms.IMAGE}")["target"]})
        ui.button("Launch").click()
        ui.page.wait_for_url("**/instances/clicked*")
    created = api.get("/1.0/instances/clicked")
    assert (created["type"], created["status"]) == ("virtual-machine", "Running")
    api.lxc("delete", "--force", "clicked")


def test_guest_and_console_survive_a_killed_daemon_even_while_frozen(api: Daemon, vm_cluster: Cluster) -> None:
    process = qemu(api)
    api.lxc("pause", "v1")
    vm_cluster[2].kill()
    vm_cluster[2].start().wait_ready()
    within(30, "it is still frozen", lambda: api.get(f"{URL}/state")["status"] == "Frozen")
    api.put(f"{URL}/state", {"action": "unfreeze"})
    assert qemu(api) == process
    with closing(Client(api, "v1")) as client:
        within(30, "lxc has attached", lambda: client.has_shown(b"To detach"))
        client.type(b"\necho answer-$((6 * 7))\n")
        within(60, "the shell answers", lambda: client.has_shown(b"answer-42"))
    assert b"answer-42" in api.request("GET", f"{URL}/console")[2]
    assert run(api, "cat /host/note") == "from the host"


@pytest.mark.release
def test_reboot_applies_the_configuration_and_keeps_the_disk(api: Daemon) -> None:
    process = qemu(api)
    api.lxc("config", "set", "v1", "limits.memory=320MiB")
    run(api, "echo kept > /note; setsid reboot -d 1 > /dev/null 2>&1 < /dev/null &")
    within(60, "QEMU is replaced", lambda: not process.exists())
    vms.wait_for_agent(api, "v1")
    assert run(api, "cat /note") == "kept"
    assert f"{320 << 20}B" in (qemu(api) / "cmdline").read_text()


@pytest.mark.release
def test_end_of_qemu_is_a_crash_unless_the_guest_has_powered_off(api: Daemon) -> None:
    os.kill(int(qemu(api).name), signal.SIGTERM)  # QEMU then exits with status 0, as after a power-off.
    assert within(60, "the crash", lambda: api.get(URL).get("failure"))["reason"] == "it was killed or has crashed"

    api.lxc("start", "v1")
    group = MachineCgroup(cgroup.detect(), (qemu(api) / "cgroup").read_text().split("/")[-1].strip())
    is_v1 = group.layout.version("memory") == 1
    usage = group.path("memory", "memory.usage_in_bytes" if is_v1 else "memory.current")
    assert usage
    limit = str(int(usage.read_text()) + (16 << 20))  # Too little for the boot.
    files = {"memory.swappiness": "0", "memory.limit_in_bytes": limit}
    if not is_v1:
        files = {"memory.swap.max": "0", "memory.max": limit}
    group.write(cgroup.Setting("memory", file, value) for file, value in files.items())
    assert within(60, "the kill", lambda: api.get(URL).get("failure"))["reason"] == "it was killed for lack of memory"

    api.lxc("start", "v1")
    vms.wait_for_agent(api, "v1")
    run(api, "setsid poweroff -d 1 > /dev/null 2>&1 < /dev/null &")
    within(60, "it has stopped", lambda: api.get(URL)["status"] == "Stopped")
    assert "failure" not in api.get(URL)


def test_clean_stop_leaves_nothing_on_the_host(api: Daemon, vm_cluster: Cluster) -> None:
    group = (qemu(api) / "cgroup").read_text().split("/")[-1].strip()
    api.lxc("stop", "v1")
    assert b"Power down" in api.request("GET", f"{URL}/console")[2]
    assert not [path for pattern in (group, f"*/{group}") for path in Path("/sys/fs/cgroup").glob(pattern)]
    assert not list((vm_cluster[2].directory / "devices/v1").iterdir())
