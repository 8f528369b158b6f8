"""A cluster with running containers is upgraded to a simulated next release, one member at a time."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from tests.harness import failover, versions
from tests.harness.daemons import Cluster, Daemon, short_name, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of
from tests.harness.workloads import rows

pytestmark = pytest.mark.slow

DEVICES = {
    "root": {"type": "disk", "path": "/", "pool": "default"},
    "eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"},
    "web": {"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:80"},
}


@pytest.fixture(scope="module")
def coming(directory: Path) -> Path:
    """The source tree of a simulated release with the next schema version."""
    return versions.next_release(directory / "coming")


@pytest.fixture
def old_cluster(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three members of the current version."""
    cluster = Cluster(directory / short_name(tmp_path), 3, f"lxdu{os.getpid() % 1000}", "10.101.2")
    bridge = {"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}}
    try:
        cluster.start().form(storage_pools=[{"name": "default", "driver": "dir"}], networks=[bridge])
        yield cluster
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def create_btrfs_pool(cluster: Cluster) -> None:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", "cow", "btrfs", "size=1GiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "cow", "btrfs")


def page(member: Daemon) -> str:
    """Fetch a page from a member's container through its proxy device."""
    return run(*host_of(member).enter, "busybox", "wget", "-qO-", "http://127.0.0.1:8080/hostname", check=False).strip()


def test_containers_keep_running_through_a_rolling_upgrade(old_cluster: Cluster, coming: Path, image: bytes) -> None:
    first = old_cluster[1]
    source = {"type": "image", "fingerprint": first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]}
    names = {member: f"on-{member.name}" for member in old_cluster.members}
    for member, name in names.items():
        first.post(f"/1.0/instances?target={member.name}", {"name": name, "source": source, "devices": DEVICES})
        first.lxc("start", name)
        first.lxc("exec", name, "--", "sh", "-c", "hostname > /root/hostname; httpd -h /root")
    pids = {name: first.get(f"/1.0/instances/{name}/state")["pid"] for name in names.values()}

    for member in old_cluster.members:
        member.terminate()
        assert page(member) == names[member]
        member.extra["PYTHONPATH"] = str(coming / "src")
        member.start().wait_ready(30)
        for through in old_cluster.members:
            within(20, "all containers keep their PIDs", lambda through=through: running_pids(through) == pids)
            assert through.lxc("exec", names[member], "--", "hostname").stdout.decode().strip() == names[member]
        assert page(member) == names[member]

    second = old_cluster[2]
    second.lxc("restart", "--force", names[second])
    second.lxc("exec", names[second], "--", "httpd", "-h", "/root")
    assert page(second) == names[second]


def running_pids(member: Daemon) -> dict[str, int]:
    return {one["name"]: (one["state"] or {}).get("pid", 0) for one in member.get("/1.0/instances?recursion=2")}


def launch_protected_ledger(member: Daemon, fingerprint: str, port: int) -> None:
    """Start `on-MEMBER`, which stores rows on a replicated volume of the same name."""
    name = f"on-{member.name}"
    member.lxc("storage", "volume", "create", "cow", name, "--target", member.name)
    devices = {
        "root": DEVICES["root"] | {"pool": "cow"},
        "eth0": DEVICES["eth0"],
        "data": {"type": "disk", "pool": "cow", "source": name, "path": "/data"},
        "rows": rows.PROXY | {"listen": f"tcp:0.0.0.0:{port}"},
    }
    source = {"type": "image", "fingerprint": fingerprint}
    member.post(f"/1.0/instances?target={member.name}", {"name": name, "source": source, "devices": devices})
    member.lxc("file", "push", "--mode=0755", "-", f"{name}/sbin/init", stdin=rows.INIT)
    member.lxc("start", name)
    member.lxc("config", "set", name, "cluster.failover=true", "cluster.failover.interval=10")
    failover.wait_protected(member, name)


def replicate(member: Daemon) -> None:
    """Update the replica of a member's ledger, as soon as its standby is reachable."""
    within(60, "the replica is updated", lambda: member.post(f"/1.0/instances/on-{member.name}/replica", None))


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_loaded_cluster_loses_no_write(old_cluster: Cluster, coming: Path, image: bytes) -> None:
    first, second, _third = old_cluster.members
    fingerprint = first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    create_btrfs_pool(old_cluster)
    failover.set_threshold(first, 30)
    with ExitStack() as stack:
        writers = {}
        for port, member in enumerate(old_cluster.members, 6001):
            launch_protected_ledger(member, fingerprint, port)
            writers[member] = stack.enter_context(rows.Writer(old_cluster, port))
        pids = running_pids(first)

        for upgraded in old_cluster.members:
            upgraded.terminate()
            for member, writer in writers.items():
                writer.wait_for_rows(member.name)
            upgraded.extra["PYTHONPATH"] = str(coming / "src")
            upgraded.start().wait_ready(30)
            failover.wait_for_voters(old_cluster)
            for member, writer in writers.items():
                writer.wait_for_rows(member.name)
                replicate(member)
                failover.wait_protected(member, f"on-{member.name}")
        assert running_pids(first) == pids

        # The containers that the old version has started can be backed up, and handed over without loss.
        vault = first.directory.with_name("vault")
        first.command("backup", "target", "add", "vault", str(vault), "--key-file", f"{vault}.key")
        row = writers[second].acknowledged[-1]
        first.command("backup", "run", "on-m2")
        first.command("backup", "test", "on-m2", "--", "grep", "-x", str(row), "/data/rows")
        first.command("failover", "force", "--yes", "on-m2")
        writers[second].wait_for_rows(failover.wait_running(first, "on-m2", not_on=second))
    for member, writer in writers.items():
        assert not writer.missing(first, f"on-{member.name}")
    print("acknowledged rows:", [len(writer.acknowledged) for writer in writers.values()])
