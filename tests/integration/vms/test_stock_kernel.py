"""A virtual machine on a typical kernel: KVM, vhost_vsock, cgroup v2 and AppArmor.

The lab's emulated CPU has AMD's virtualization extensions, so its KVM works on any host.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux import apparmor, cgroup
from tests.harness import vms
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE
from tests.harness.vm_writer import ROOT_DISK, STATEFUL, Writer

pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(apparmor.detect() is None, reason="this kernel has no AppArmor"),
    pytest.mark.skipif(cgroup.detect().version("memory") != 2, reason="this host has no cgroup v2 controllers"),
]
URL = "/1.0/instances/v1"


@pytest.fixture(scope="module")
def host(server: Daemon) -> Daemon:
    """A server on which v1 has booted."""
    vms.enable_vms(server)
    assert not server.get("/1.0")["config"].keys() & {"instances.vm.emulation", "instances.vm.vsock_backend"}
    config = STATEFUL | {"user.note": "from the host"}
    vms.launch(server, "v1", config, ROOT_DISK)
    return server


@pytest.fixture(scope="module")
def pair(directory: Path) -> Iterator[Daemon]:
    """The first of two members that use KVM and kernel vsock."""
    members = Cluster(directory / "p", 2, PREFIX + "p")
    try:
        vms.enable_vms(members.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE]))
        yield members[1]
    finally:
        members.stop()


@pytest.fixture
def huge_pages() -> Iterator[None]:
    setting = Path("/proc/sys/vm/nr_hugepages")
    before = setting.read_text()
    setting.write_text(str(int(before) + 128))
    yield
    setting.write_text(before)


def qemu(host: Daemon) -> Path:
    return Path(f"/proc/{host.get(f'{URL}/state')['pid']}")


def test_qemu_is_confined_by_apparmor_and_its_cgroup(host: Daemon) -> None:
    process = qemu(host)
    assert (process / "attr/current").read_text().strip() == f"lxd-v1_<{host.directory}> (enforce)"
    group = cgroup.MOUNTS / (process / "cgroup").read_text().strip().removeprefix("0::/")
    assert int((group / "pids.max").read_text()) == 4096
    assert int((group / "cpu.weight").read_text()) > 100


def test_guest_runs_on_kvm_and_talks_through_kernel_vsock(host: Daemon) -> None:
    assert "Hypervisor detected: KVM" in vms.run(host, "v1", "dmesg")
    assert b"modprobe" in host.lxc("file", "pull", "v1/etc/rc", "-").stdout
    vms.install_request(host, "v1")
    request = r"printf 'GET /1.0/config/user.note HTTP/1.0\r\n\r\n' | request /dev/lxd/sock"
    within(30, "devlxd is relayed", lambda: "from the host" in vms.run(host, "v1", request))
    within(30, "an address", lambda: b"(eth0)" in host.lxc("list", "-c4", "-fcsv").stdout)


def test_agent_answers_after_a_stateful_stop(host: Daemon) -> None:
    writer = Writer(host, "v1")
    writer.start()
    host.lxc("stop", "--stateful", "v1")
    host.lxc("start", "v1")
    writer.check()


def test_raw_apparmor_rules_apply(host: Daemon) -> None:
    vms.create(host, "denied", {"raw.apparmor": "deny /dev/kvm rw,"})
    assert b"Permission denied" in host.lxc("start", "denied", check=False).stderr


@pytest.mark.usefixtures("huge_pages")
def test_guest_boots_with_the_hosts_cpu_and_huge_pages(host: Daemon) -> None:
    host.lxc("delete", "--force", "v1")
    vms.launch(host, "v1", {"limits.memory.hugepages": "true"})
    assert int((qemu(host) / "status").read_text().split("HugetlbPages:")[1].split()[0]) > 0
    vms.run(host, "v1", "mount -t virtiofs config /mnt && cat /mnt/agent.crt")


def test_guest_moves_live_with_kvm_and_kernel_vsock(pair: Daemon) -> None:
    assert not pair.get("/1.0")["config"].keys() & {"instances.vm.emulation", "instances.vm.vsock_backend"}
    # The lab has one CPU, so a guest that is busy or preferred makes the members time out.
    vms.launch(pair, "v2", STATEFUL | {"limits.cpu.allowance": "25%"}, target="m1")
    vms.run(pair, "v2", "dmesg | grep 'Hypervisor detected: KVM' && echo kept | tee /run/note /root/note && sync")
    pair.lxc("move", "v2", "--target=m2", timeout=180)
    assert pair.get("/1.0/instances/v2")["location"] == "m2"
    vms.wait_for_agent(pair, "v2")
    assert vms.run(pair, "v2", "cat /run/note; dd if=/root/note bs=4096 iflag=direct").split() == ["kept", "kept"]
    pair.lxc("delete", "--force", "v2")


@pytest.mark.parametrize(("stateful", "flag"), [("true", "hv-stimer=on"), ("false", "hv-passthrough=on")])
def test_kvm_accepts_the_flags_for_windows(pair: Daemon, stateful: str, flag: str) -> None:
    config = {"image.os": "Windows", "migration.stateful": stateful}
    vms.create(pair, "v1", config, target="m1", source={"type": "none"})
    try:
        pair.lxc("start", "v1")
        assert flag in (qemu(pair) / "cmdline").read_text()
    finally:
        pair.lxc("delete", "--force", "v1")
