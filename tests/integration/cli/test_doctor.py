"""`lxd-node doctor`. Each check is triggered by a real fault in the test's own namespaces."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness import lxcfs
from tests.harness.certificates import pair_expiring_in
from tests.harness.chaos import preload_faults
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.servers import BRIDGE, POOL, PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.cgroup("cpu", "cpuset", "memory", "pids")]

PATIENCE = 60
HOST_COUNTERS = [Path("/proc", name) for name in ("key-users", "sys/kernel/pty/nr", "sys/fs/aio-nr")]
"""The use of kernel limits that no namespace isolates from the rest of the machine."""


def inside(member: Daemon) -> list[str]:
    """Return the command prefix that enters a daemon's mount and network namespaces."""
    assert member.process is not None
    return ["nsenter", "--target", str(member.process.pid), "--mount", "--net", "--"]


@contextmanager
def mounted(path: Path, *source: str, enter: list[str] | None = None) -> Iterator[None]:
    run(*(enter or ()), "mount", *source, str(path))
    try:
        yield
    finally:
        run(*(enter or ()), "umount", "--lazy", str(path))


@contextmanager
def own_lxcfs(member: Daemon, folder: Path) -> Iterator["subprocess.Popen[bytes]"]:
    """Run lxcfs in a member's mount namespace, on top of any that the host runs."""
    enter = inside(member)
    with mounted(Path(lxcfs.ROOT), "-t", "tmpfs", "tmpfs", enter=enter):
        process = lxcfs.start(folder, enter)
        try:
            yield process
        finally:
            process.kill()
            process.wait()
            run(*enter, "umount", "--lazy", lxcfs.ROOT)


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members, each on a small file system of its own, whose clocks can be changed."""
    made, library = Cluster(directory / "d", 3, PREFIX + "d"), preload_faults.build(directory)
    with ExitStack() as stack:
        for member in made.members:
            member.directory.mkdir(parents=True)
            stack.enter_context(mounted(member.directory, "-t", "tmpfs", "-o", "size=256M,mode=711", "tmpfs"))
        preload_faults.PreloadFaults(made[3], library)
        stack.callback(made.stop)
        yield made.start().form(storage_pools=[POOL], networks=[BRIDGE])


def findings(member: Daemon, check: str) -> list[Any]:
    return [one for one in member.get("/internal/doctor")["findings"] if one["check"] == check]


def expect(member: Daemon, check: str, *texts: str) -> Any:
    """Wait for a finding of a check whose message and remedy contain the texts, and return it."""

    def matching() -> Any:
        current = findings(member, check)
        matches = [one for one in current if all(text in one["message"] + one["remedy"] for text in texts)]
        assert matches, current
        return matches[0]

    return within(PATIENCE, f"{check} finds {texts}", matching)


def expect_passed(member: Daemon, check: str) -> None:
    within(PATIENCE, f"{check} passes", lambda: check in member.get("/internal/doctor")["passed"])


def offline_doctor(directory: Path, fault: str = "true", *prefix: str) -> list[Any]:
    """Run the doctor without a daemon, after a shell command in a new mount namespace. Return the findings."""
    script = f'{fault}; exec "$0" doctor --format json --dir "$1"'
    command = [*prefix, "unshare", "--mount", "sh", "-ec", script, str(LXD_NODE), str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=scaled_timeout(PATIENCE))
    assert done.returncode == 4, done.stderr
    report = json.loads(done.stdout)
    assert report["findings"][0]["type"] == "Daemon is not responding"
    assert report["skipped"]["members"] == "the check requires a running daemon"
    return list(report["findings"])


def test_healthy_host_has_no_findings_until_lxcfs_dies(cluster: Cluster, tmp_path: Path) -> None:
    member = cluster[1]
    with own_lxcfs(member, tmp_path) as process, ExitStack() as stack:
        for counter in filter(Path.exists, HOST_COUNTERS):
            stack.enter_context(mounted(counter, "--bind", "/dev/null", enter=inside(member)))
        within(PATIENCE, "no findings", lambda: member.command("doctor").stdout.endswith(b"passed.\n"))
        process.kill()
        process.wait()
        done = cluster[2].command("doctor", "--target", "m1", check=False)
        assert done.returncode == 3
        assert "MODERATE lxcfs: lxcfs is not running" in done.stdout.decode()
        assert "Fix: Install lxcfs, or run: systemctl restart lxcfs" in done.stdout.decode()
    assert b"m9" in member.command("doctor", "--target", "m9", check=False).stderr


@pytest.mark.release
def test_clock_skew(cluster: Cluster) -> None:
    clock = Path(f"{cluster[3].directory}.faults/clock")
    clock.write_text("90")
    try:
        expect(cluster[1], "clocks", "the leader's", "set-ntp")
    finally:
        clock.unlink()
    expect_passed(cluster[1], "clocks")


@pytest.mark.release
def test_expiring_certificates(cluster: Cluster) -> None:
    client, own = pair_expiring_in(5), pair_expiring_in(10)
    body = {"type": "client", "name": "ci", "certificate": "".join(client.certificate.splitlines()[1:-1])}
    cluster[1].post("/1.0/certificates", body)
    expect(cluster[2], "certificates", '"ci" expires in 4 days', f"trust remove {client.fingerprint[:12]}")
    listing = f"/1.0/warnings?filter=status+eq+new+and+entity_url+eq+/1.0/certificates/{client.fingerprint}"
    within(PATIENCE, "only one member warns", lambda: len(cluster[2].get(listing)) == 1)
    cluster[1].delete(f"/1.0/certificates/{client.fingerprint}")
    cluster[2].put("/internal/certificate", {"certificate": own.certificate, "key": own.key})
    expect(cluster[2], "certificates", "server.crt expires in 9 days")
    own = pair_expiring_in(100)
    cluster[2].put("/internal/certificate", {"certificate": own.certificate, "key": own.key})
    expect_passed(cluster[2], "certificates")


@pytest.mark.release
def test_full_disk(cluster: Cluster) -> None:
    member, filler = cluster[2], cluster[2].directory / "filler"
    disk = os.statvfs(member.directory)
    run("fallocate", "--length", str(disk.f_bavail * disk.f_frsize - (20 << 20)), str(filler))
    try:
        expect(member, "disk-space", "92% of its space")
        assert expect(member, "storage-pools", "92% of its space")["entity_url"] == "/1.0/storage-pools/default"
    finally:
        filler.unlink()
    expect_passed(member, "disk-space")


@pytest.mark.release
def test_unmounted_pool(cluster: Cluster, directory: Path) -> None:
    for member in cluster.members:
        (source := directory / f"source-{member.name}").mkdir()
        body = {"name": "extra", "driver": "dir", "config": {"source": str(source)}}
        cluster[1].post(f"/1.0/storage-pools?target={member.name}", body)
    cluster[1].post("/1.0/storage-pools", {"name": "extra", "driver": "dir"})
    run(*inside(cluster[1]), "umount", f"{cluster[1].directory}/storage-pools/extra")
    expect(cluster[1], "storage-pools", '"extra" is unavailable: it is not mounted')
    cluster[1].delete("/1.0/storage-pools/extra")
    expect_passed(cluster[1], "storage-pools")


@pytest.mark.release
def test_docker_on_legacy_iptables(cluster: Cluster) -> None:
    member = cluster[1]
    run(*inside(member), "iptables-legacy", "--policy", "FORWARD", "DROP")
    run(*inside(member), "sysctl", "-w", "net.ipv4.ip_forward=0")
    for culprit in ("iptables-legacy rules", "net.ipv4.ip_forward=0"):
        remedy = expect(member, "networks", culprit)["remedy"]
        run(*inside(member), "sh", "-c", remedy.removeprefix("Run: ").partition(", and ")[0])
    expect_passed(member, "networks")


@pytest.mark.release
def test_firewalld(cluster: Cluster) -> None:
    """firewalld owns its table, so that the daemon cannot add its rules."""
    member = cluster[2]
    with subprocess.Popen([*inside(member), "nft", "-i"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as owner:
        assert owner.stdin
        chain = "chain filter_FORWARD { type filter hook forward priority 10; reject; }"
        owner.stdin.write(f"add table inet firewalld {{ flags owner; {chain}; }}\n".encode())
        owner.stdin.flush()
        expect(member, "networks", 'table "firewalld"', "--zone=trusted --change-interface=lxdbr0")
    expect_passed(member, "networks")


@pytest.mark.release
def test_network_that_failed_to_start(cluster: Cluster) -> None:
    member = cluster[2]
    assert member.host
    member.stop()
    with network_namespace(f"/run/netns/{member.host.namespace}"):
        dns_server = socket.create_server(("", 53))
    with dns_server:
        member.start().wait_ready()
        expect(member, "networks", 'Network "lxdbr0" is unavailable', "Address already in use")
    member.terminate()  # Instead of waiting for the next retry.
    expect_passed(member.start().wait_ready(), "networks")


@pytest.mark.release
def test_subordinate_ids(cluster: Cluster, tmp_path: Path) -> None:
    member, ids = cluster[1], tmp_path / "ids"
    ids.write_text("root:100000:1000\n")
    run(*inside(member), "umount", "/etc/subgid", check=False)  # The test session has mounted a deleted file there.
    run(*inside(member), "mount", "--bind", str(ids), "/etc/subgid")
    try:
        assert expect(member, "subordinate-ids", "unprivileged containers cannot start")["severity"] == "high"
        ids.write_text("root:100000:65536\n")
        expect(member, "subordinate-ids", "has changed since the daemon started")
    finally:
        ids.write_text(Path("/etc/subgid").read_text())
    expect_passed(member, "subordinate-ids")


@pytest.mark.release
@pytest.mark.stand_in("/proc/key-users")
def test_exhausted_keyring_quota(cluster: Cluster, tmp_path: Path) -> None:
    (users := tmp_path / "key-users").write_text("100000:   190 190/190 190/200 950/20000\n")
    with mounted(Path("/proc/key-users"), "--bind", str(users), enter=inside(cluster[1])):
        expect(cluster[1], "kernel-limits", "190 of the 200", "sysctl -w kernel.keys.maxkeys=760")


@pytest.mark.release
def test_offline_members_and_lost_quorum(cluster: Cluster) -> None:
    def offline() -> list[str]:
        warnings = cluster[1].get("/1.0/warnings?recursion=1&filter=status+eq+new")
        return [one["entity_url"] for one in warnings if one["type"] == "Offline cluster member"]

    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "11"}})
    for member in cluster.members[1:]:
        member.signal(signal.SIGSTOP)
    try:
        expect(cluster[1], "members", "cannot commit changes without these voters: m2, m3")
        cluster[2].signal(signal.SIGCONT)
        expect(cluster[1], "members", "m3 failed at", "lxd-node cluster remove m3 --force")
        within(PATIENCE, "one warning", lambda: offline() == ["/1.0/cluster/members/m3"])
    finally:
        for member in cluster.members[1:]:
            member.signal(signal.SIGCONT)
    within(PATIENCE, "the warning is resolved", lambda: offline() == [])


@pytest.mark.release
def test_docker_while_the_daemon_is_down(cluster: Cluster) -> None:
    """The networks are read from the database on disk. A running daemon opens Docker's nftables chain itself."""
    member = cluster[1]
    assert member.host
    member.terminate()
    try:
        run(*member.host.enter, "iptables-nft", "--policy", "FORWARD", "DROP")
        messages = [one["message"] for one in offline_doctor(member.directory, "true", *member.host.daemon_prefix)]
        assert 'Traffic of network "lxdbr0" is blocked by nftables table "filter"' in messages
    finally:
        member.start().wait_ready()
    expect_passed(member, "networks")


@pytest.mark.release
def test_broken_host_without_a_daemon(tmp_path: Path) -> None:
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft/journal-00000001").write_text("garbage")
    (tmp_path / "server.crt").write_text(pair_expiring_in(-1).certificate)
    (tmp_path / "cluster.crt").write_text("garbage")
    fault = """
        echo 0 > /proc/sys/user/max_net_namespaces
        echo 4 > /proc/sys/user/max_inotify_instances
        mount -t tmpfs tmpfs /sys/fs/cgroup
        mkdir /sys/fs/cgroup/cpu
        mount --bind /dev/null "$(command -v rsync)"
    """.strip()
    reported = {(one["type"], one["subject"]) for one in offline_doctor(tmp_path, fault, "unshare", "--map-root-user")}
    assert reported >= {
        ("Database is unreadable", ""),
        ("Certificate expiry", "server.crt"),
        ("Invalid certificate", "cluster.crt"),
        ("Namespaces are unavailable", "net"),
        ("Kernel limit is too low", "user.max_inotify_instances"),
        ("Couldn't find the CGroup memory controller", ""),
        ("Missing program", "rsync"),
    }
    assert reported.isdisjoint({("Namespaces are unavailable", "pid"), ("Couldn't find the CGroup CPU controller", "")})
