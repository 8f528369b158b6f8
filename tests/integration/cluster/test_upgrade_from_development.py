"""The upgrade from commit b83f2a5d: all that it has stored is read, but its running daemons are refused."""

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness import failover, offsite, versions
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import POOL, host_of

pytestmark = pytest.mark.slow

OLD_SCHEMA_VERSION = 6
REFUSED = "runs a development version of lxd-node from before release 0.1.0"
REMEDY = "Stop lxd-node on all members, upgrade all of them, and then start them again"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
DEVICES = {
    "data": {"type": "disk", "pool": "default", "source": "data", "path": "/mnt"},
    "web": {"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:80"},
    "eth1": {"type": "nic", "nictype": "physical", "parent": "spare", "name": "eth1", "mtu": "1300"},
}


@pytest.fixture(scope="module")
def old_source(directory: Path) -> Path:
    """The directory from which the old version imports `lxdnode`."""
    try:
        return versions.development_version(directory / "old") / "src"
    except versions.NotInThisClone as error:
        pytest.skip(f"this clone lacks the history: {error}")


@pytest.fixture
def installed(directory: Path, old_source: Path) -> Path:
    """A symlink to the old version. Replacing it also affects the hooks of running containers, as a package does."""
    link = directory / "installed"
    link.symlink_to(old_source)
    return link


@pytest.fixture
def old_cluster(directory: Path, installed: Path, image: bytes) -> Iterator[Cluster]:
    """Three members of the old version, with failover and a btrfs pool."""
    cluster = Cluster(directory / "d", 3, f"lxdd{os.getpid() % 1000}", "10.101.4")
    for member in cluster.members:
        member.extra["PYTHONPATH"] = str(installed)
    with failover.failover_cluster(cluster, image, failover.PATIENT):
        yield cluster


@pytest.fixture
def old_servers(directory: Path, old_source: Path) -> Iterator[Cluster]:
    """Three members of the old version, and a fourth server that has not been started."""
    cluster = Cluster(directory / "r", 4, f"lxdf{os.getpid() % 1000}", "10.101.5")
    fourth = cluster.members.pop()
    for member in cluster.members:
        member.extra["PYTHONPATH"] = str(old_source)
    try:
        cluster.start().form(storage_pools=[POOL])
        cluster.switch.up(4)
        cluster.members.append(fourth)
        yield cluster
    finally:
        cluster.stop()


def lxc(member: Daemon, command: str, stdin: str = "") -> str:
    return member.lxc(*command.split(), stdin=stdin.encode()).stdout.decode()


def pid_of(member: Daemon, name: str) -> int:
    return int(member.get(f"/1.0/instances/{name}/state")["pid"])


def schema_version(member: Daemon) -> int:
    return int(member.get("/internal/cluster/status")["store"]["level"])


def old_move_caches(cluster: Cluster) -> list[Path]:
    return [path for one in cluster.members for path in one.mounted.glob("storage-pools/default/images/.base.*")]


def populate(cluster: Cluster, vault: Path) -> None:
    """Create `plain` on m1 with a volume and backups, `protected` on m2, and `moved`, which goes from m2 to m3."""
    api = cluster[1]
    api.post("/1.0/profiles", {"name": "small", "config": {"limits.processes": "200"}})
    lxc(api, "storage volume create default data --target m1")
    run(*host_of(api).enter, "ip", "link", "add", "spare", "mtu", "1450", "type", "veth")
    source = {"type": "image", "alias": "bb"}
    plain = {"name": "plain", "source": source, "profiles": ["default", "small"], "devices": DEVICES}
    api.post("/1.0/instances?target=m1", plain)
    lxc(api, "start plain")
    lxc(api, "exec plain -- httpd -h /root")
    lxc(api, "exec plain tee /root/file /mnt/file", "saved")
    lxc(api, "snapshot plain before")
    lxc(api, "storage volume snapshot default data before")
    api.post(f"{VOLUMES}/data/backups", {"name": "local"})
    offsite.add_target(api, "vault", vault)
    offsite.backup(api, "run", "plain")
    lxc(api, "exec plain tee /root/file /mnt/file", "latest")

    lxc(api, "init bb moved --target m2")
    lxc(api, "file push - moved/root/file", "travelled")
    lxc(api, "snapshot moved before")
    lxc(api, "move moved --target m3")

    lxc(api, "config set cluster.healing_restart_grace 1")
    lxc(api, "launch bb protected --target m2 --config cluster.failover=true")
    failover.wait_protected(api, "protected")
    lxc(api, "exec protected tee /root/file", "guarded")


def check_backups(api: Daemon) -> None:
    """Restore the off-site backup and write to it, and import the local one."""
    offsite.backup(api, "restore", "default/data", "--name", "restored", "--target", "m3")
    lxc(api, "storage volume attach default restored moved /mnt")
    lxc(api, "start moved")
    lxc(api, "exec moved -- tee -a /mnt/file", " and written")
    assert lxc(api, "exec moved cat /mnt/file") == "saved and written"
    offsite.backup(api, "restore", "plain", "--file", "/root/file", "--file-to", "/root/restored")
    assert lxc(api, "exec plain cat /root/restored") == "saved"

    status, _headers, tarball = api.request("GET", f"{VOLUMES}/data/backups/local/export")
    assert status == 200
    headers = {"Content-Type": "application/octet-stream", "X-LXD-name": "imported"}
    api.call("POST", VOLUMES, tarball, headers)
    lxc(api, "storage volume attach default imported plain /srv")
    assert lxc(api, "exec plain cat /srv/file") == "saved"


def test_stopped_cluster_keeps_its_data_and_instances(old_cluster: Cluster, installed: Path, directory: Path) -> None:
    api = old_cluster[1]
    populate(old_cluster, directory / "vault")
    assert schema_version(api) == OLD_SCHEMA_VERSION, "the old version must be running"
    assert old_move_caches(old_cluster)
    plain = pid_of(api, "plain")
    protected = pid_of(api, "protected")

    failover.shorten_lease(api, old_cluster[2])
    for number in (2, 1, 3):
        old_cluster[number].terminate()
    within(30, "the fence kills the protected instance", lambda: not Path(f"/proc/{protected}").exists())
    installed.unlink()
    installed.symlink_to(versions.ROOT / "src")
    for member in old_cluster.members:
        member.start()
    for member in old_cluster.members:
        member.wait_ready(30)
    failover.set_threshold(api, failover.PATIENT)
    within(10, "the schema version is raised", lambda: schema_version(api) == SCHEMA_VERSION)

    assert pid_of(api, "plain") == plain
    assert api.get("/1.0/instances/plain")["expanded_config"]["limits.processes"] == "200"
    assert lxc(api, "exec plain cat /root/file /mnt/file") == "latestlatest"
    assert run(*host_of(api).enter, "busybox", "wget", "-qO-", "http://127.0.0.1:8080/file") == "latest"
    assert failover.wait_running(api, "protected") == "m2"
    assert lxc(api, "exec protected cat /root/file") == "guarded"
    failover.wait_protected(api, "protected")

    within(10, "the old cache of moves is deleted", lambda: not old_move_caches(old_cluster))
    check_backups(api)
    lxc(api, "stop --force moved")
    lxc(api, "move moved --target m2")
    lxc(api, "restore moved before")
    assert lxc(api, "file pull moved/root/file -") == "travelled"

    # The hooks that the old version has configured now import the new files.
    api.terminate()
    os.kill(plain, signal.SIGKILL)
    link = (*host_of(api).enter, "ip", "link", "show", "spare")
    within(10, "the stop hook has restored the interface", lambda: "mtu 1450" in run(*link, check=False))


def upgrade(member: Daemon) -> None:
    member.terminate()
    del member.extra["PYTHONPATH"]
    member.start().wait_ready_without_quorum(30)
    curl = (*host_of(member).enter, "curl", "-sk", f"https://{member.address}/")
    within(30, f"{member.name} listens on the network", lambda: run(*curl, check=False))


def create_profile(member: Daemon, name: str) -> None:
    """Create a profile as soon as a member has quorum."""
    within(30, f"{member.name} has quorum", lambda: not member.get("/internal/cluster/status")["missing"])
    within(30, f"{member.name} has a leader", lambda: member.get("/internal/cluster/status")["leader"])
    member.post("/1.0/profiles", {"name": name})


def test_running_old_members_are_refused_and_do_no_harm(old_servers: Cluster, old_source: Path) -> None:
    first, second, third, fourth = old_servers.members
    upgrade(first)
    for name in ("m2", "m3"):
        within(20, "the refusal is logged", lambda name=name: f"Member {name} {REFUSED}" in first.output())
    with pytest.raises(ApiError, match=f"^No quorum: nothing was changed. Member m2 .*{REFUSED}.*{REMEDY}"):
        first.post("/1.0/profiles", {"name": "never"})
    within(10, "doctor has the remedy", lambda: REMEDY in first.command("doctor", check=False).stdout.decode())
    with pytest.raises(ApiError, match=f"^Member m2 {REFUSED}.*{REMEDY}"):
        first.get("/1.0/resources?target=m2")
    with pytest.raises(ApiError, match=f"^The member that sent this request {REFUSED}.*{REMEDY}"):
        second.get("/1.0/resources?target=m1")
    create_profile(second, "by-old")

    fourth.start().wait_ready()
    with pytest.raises(ApiError, match=f"The server at {second.address} {REFUSED}.*{REMEDY}"):
        fourth.put("/1.0/cluster", old_servers.join_request(fourth, second))

    # The record of the third member still has the old version. That must not block the majority.
    upgrade(second)
    first.wait_ready(30)
    create_profile(first, "by-new")
    assert schema_version(first) == OLD_SCHEMA_VERSION
    assert b"by-new" not in third.request("GET", "/1.0/profiles")[2]

    fourth.stop()
    shutil.rmtree(fourth.directory)
    fourth.extra["PYTHONPATH"] = str(old_source)
    fourth.start().wait_ready()
    with pytest.raises(ApiError, match=f"The joining server {REFUSED}.*Upgrade it first"):
        fourth.put("/1.0/cluster", old_servers.join_request(fourth, first))

    upgrade(third)
    third.wait_ready(30)
    within(10, "the schema version is raised", lambda: schema_version(third) == SCHEMA_VERSION)
    assert {one["name"] for one in third.get("/1.0/profiles?recursion=1")} == {"default", "by-old", "by-new"}
    assert len(third.get("/1.0/cluster/members")) == 3
