"""A cluster with running containers is upgraded one member at a time."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from tests.harness import failover, versions
from tests.harness.daemons import PASSWORD, Cluster, Daemon, short_name, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of
from tests.harness.workloads import rows

pytestmark = pytest.mark.slow

DEVICES = {
    "root": {"type": "disk", "path": "/", "pool": "default"},
    "eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"},
    "web": {"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:80"},
    "eth1": {"type": "nic", "nictype": "physical", "parent": "spare", "name": "eth1", "mtu": "1300"},
}


@pytest.fixture
def old_cluster(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three members of the old version, each with a spare interface."""
    directory /= short_name(tmp_path)
    try:
        source = versions.release(directory / "source")
    except versions.NotInThisClone as error:
        pytest.skip(f"this clone lacks the history: {error}")
    cluster = Cluster(directory / "u", 3, f"lxdu{os.getpid() % 1000}", "10.101.2")
    first, *others = cluster.members
    for member in cluster.members:
        member.extra["PYTHONPATH"] = str(source / "src")
    preseed = {
        "config": {"core.https_address": first.address, "core.trust_password": PASSWORD},
        "cluster": {"enabled": True, "server_name": first.name},
        "storage_pools": [{"name": "default", "driver": "dir"}],
        "networks": [{"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}}],
    }
    try:
        cluster.start()
        first.command("init", "--preseed", stdin=json.dumps(preseed).encode())
        for member in others:
            cluster.join(member)
        members = "/1.0/cluster/members?recursion=1"
        within(15, "all members are voters", lambda: all(one["role"] != "spare" for one in first.get(members)))
        for member in cluster.members:
            run(*host_of(member).enter, "ip", "link", "add", "spare", "mtu", "1450", "type", "veth")
        yield cluster
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def stop_daemon(member: Daemon) -> None:
    assert member.process is not None
    member.signal(signal.SIGTERM)
    member.process.wait(20)


def create_btrfs_pool(cluster: Cluster) -> None:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", "cow", "btrfs", "size=1GiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "cow", "btrfs")


def page(member: Daemon) -> str:
    """Fetch a page from a member's container through its proxy device."""
    return run(*host_of(member).enter, "busybox", "wget", "-qO-", "http://127.0.0.1:8080/hostname", check=False).strip()


def test_containers_keep_running_through_a_rolling_upgrade(old_cluster: Cluster, image: bytes) -> None:
    first = old_cluster[1]
    installed = Path(first.extra["PYTHONPATH"])
    source = {"type": "image", "fingerprint": first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]}
    names = {member: f"on-{member.name}" for member in old_cluster.members}
    for member, name in names.items():
        first.post(f"/1.0/instances?target={member.name}", {"name": name, "source": source, "devices": DEVICES})
        first.lxc("start", name)
        first.lxc("exec", name, "--", "sh", "-c", "hostname > /root/hostname; httpd -h /root")
    pids = {name: first.get(f"/1.0/instances/{name}/state")["pid"] for name in names.values()}

    for member in old_cluster.members:
        stop_daemon(member)
        assert page(member) == names[member]
        member.extra["PYTHONPATH"] = str(versions.ROOT / "src")
        member.start().wait_ready(30)
        for through in old_cluster.members:
            within(20, "all containers keep their PIDs", lambda through=through: running_pids(through) == pids)
            assert through.lxc("exec", names[member], "--", "hostname").stdout.decode().strip() == names[member]
        assert page(member) == names[member]

    # A package upgrade replaces the files that the stop hooks of the old containers import.
    installed.rename(installed.with_name("replaced"))
    installed.symlink_to(versions.ROOT / "src")
    stop_daemon(first)
    os.kill(pids[names[first]], signal.SIGKILL)
    link = [*host_of(first).enter, "ip", "link", "show", "spare"]
    within(10, "the stop hook has restored the interface", lambda: "mtu 1450" in run(*link, check=False))

    second = old_cluster[2]
    second.lxc("restart", "--force", names[second])
    second.lxc("exec", names[second], "--", "httpd", "-h", "/root")
    assert page(second) == names[second]


def running_pids(member: Daemon) -> dict[str, int]:
    return {one["name"]: (one["state"] or {}).get("pid", 0) for one in member.get("/1.0/instances?recursion=2")}


@pytest.mark.release
def test_data_and_snapshots_move_between_old_and_upgraded_members(old_cluster: Cluster, image: bytes) -> None:
    first = old_cluster[1]

    def lxc(command: str, stdin: bytes = b"") -> str:
        return first.lxc(*command.split(), stdin=stdin).stdout.decode()

    fingerprint = first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    create_btrfs_pool(old_cluster)
    pools = ("default", "cow")
    for pool in pools:
        lxc(f"launch {fingerprint} {pool} --storage {pool} --target m1")
        lxc(f"storage volume create {pool} data --target m1")
        lxc(f"storage volume attach {pool} data {pool} /mnt")
        for text in ("old", "new"):
            lxc(f"exec {pool} tee /root/file /mnt/file", text.encode())
            lxc(f"snapshot {pool} {text}")
            lxc(f"storage volume snapshot {pool} data {text}")
        lxc(f"stop --force {pool}")
        lxc(f"storage volume detach {pool} data {pool}")

    stop_daemon(first)
    first.extra["PYTHONPATH"] = str(versions.ROOT / "src")
    first.start().wait_ready(30)
    for pool in pools:
        for source, target in (("m1", "m2"), ("m2", "m1")):
            lxc(f"move {pool} --target {target}")
            lxc(f"storage volume move {pool}/data {pool}/data --target {source} --destination-target {target}")
        lxc(f"storage volume attach {pool} data {pool} /mnt")
        lxc(f"start {pool}")
        assert lxc(f"exec {pool} cat /root/file /mnt/file") == "newnew"
        lxc(f"stop --force {pool}")
        lxc(f"restore {pool} old")
        lxc(f"storage volume restore {pool} data old")
        lxc(f"start {pool}")
        assert lxc(f"exec {pool} cat /root/file /mnt/file") == "oldold"
        lxc(f"exec {pool} touch /root/written /mnt/written")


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
def test_loaded_cluster_loses_no_write_and_gains_the_new_features(old_cluster: Cluster, image: bytes) -> None:
    first, second, third = old_cluster.members
    client = old_cluster.switch.up(4)[-1]
    assert "network_load_balancer" not in first.get("/1.0")["api_extensions"], "the old version must be running"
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
            upgraded.extra["PYTHONPATH"] = str(versions.ROOT / "src")
            upgraded.start().wait_ready(30)
            failover.wait_for_voters(old_cluster)
            for member, writer in writers.items():
                writer.wait_for_rows(member.name)
                replicate(member)
                failover.wait_protected(member, f"on-{member.name}")
        assert running_pids(first) == pids

        # New features work with the containers that the old version has started: a backup, and a lossless handover.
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

    # The fence was started by the old version, which had no external addresses to withdraw.
    address = "10.101.2.100"
    first.lxc("network", "create", "apps", "--type=overlay", "ipv4.address=10.77.0.1/24")
    first.lxc("launch", fingerprint, "new", "--storage=default", "--network=apps", "--target=m1")
    first.lxc("network", "forward", "create", "apps", address, "target_address=10.77.0.2")
    if first.get("/1.0/cluster/addresses")[0]["location"] != third.name:
        first.command("address", "move", address, "--target", third.name)
    within(30, "the address is protected", lambda: first.get("/1.0/cluster/addresses")[0]["status"] == "Protected")
    routes = (*host_of(third).enter, "ip", "route", "show", address)
    assert run(*routes)
    replicate(third)
    third.kill()
    within(90, "the container fails over", lambda: first.get("/1.0/instances/on-m3")["location"] != third.name)
    assert not Path(f"/proc/{pids['on-m3']}").exists()
    assert not run(*routes)
    failover.wait_running(first, "on-m3", not_on=third)
    assert not writers[third].missing(first, "on-m3")
    ping = (*client.enter, "ping", "-c1", "-W1", address)
    within(60, "the address answers", lambda: "1 received" in run(*ping, check=False))
