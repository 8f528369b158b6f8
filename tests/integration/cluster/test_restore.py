"""Back up a cluster with the manual's script, and restore it on empty hosts and on former members."""

import json
import re
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from lxdnode.node.records.instance_keys import FAILOVER, FAILOVER_STANDBY
from tests.harness.daemons import Cluster, Daemon, short_name, within
from tests.harness.debian import debian
from tests.harness.failover import set_threshold, wait_for_voters, wait_protected
from tests.harness.manual import code_blocks, shell
from tests.harness.servers import BRIDGE, PREFIX, PROFILE

pytestmark = pytest.mark.slow

BTRFS = {"name": "default", "driver": "btrfs"}


@pytest.fixture
def hosts(directory: Path, tmp_path: Path, image: bytes) -> Iterator[Cluster]:
    """Five hosts with the manual's addresses, whose daemons are not started. The image is in `tmp_path`/bb.tar."""
    (tmp_path / "bb.tar").write_bytes(image)
    cluster = Cluster(directory / short_name(tmp_path), 5, PREFIX + "r", "192.0.2")
    cluster.switch.down()
    cluster.switch.up(5)
    try:
        yield cluster
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()


def form(hosts: Cluster, size: int) -> None:
    """Form a cluster of the first hosts, with a btrfs pool on a loop file."""
    hosts[1].start().wait_ready().bootstrap(storage_pools=[BTRFS], networks=[BRIDGE], profiles=[PROFILE])
    for member in hosts.members[1:size]:
        hosts.join(member.start().wait_ready())


def back_up(member: Daemon, cwd: Path, status: int = 0) -> Path:
    """Run the manual's backup script, and return the directory that it has written."""
    [script] = code_blocks("backups-and-moves.md", "Export everything")
    shell(member, cwd, script, status=status)
    [backup] = cwd.glob("backup-*")
    assert (backup / "INCOMPLETE").exists() == bool(status)
    return backup


def states(member: Daemon) -> dict[str, str]:
    listed = member.get("/1.0/instances?recursion=1&all-projects=true")
    return {f"{one['project']}/{one['name']}": one["status"] for one in listed}


def volumes(member: Daemon) -> set[str]:
    listed = member.get("/1.0/storage-volumes/custom?recursion=1&all-projects=true")
    return {f"{one['project']}/{one['pool']}/{one['name']}" for one in listed}


def members(member: Daemon) -> dict[str, str]:
    return {one["server_name"]: one["url"] for one in member.get("/1.0/cluster/members?recursion=1")}


def sql(member: Daemon, query: str) -> str:
    psql = ("exec", "db", "--project=shop", "--cwd=/", "--", "runuser", "-u", "postgres", "--", "psql", "-qtAc")
    within(60, "PostgreSQL accepts connections", lambda: member.lxc(*psql, "select 1"))
    return member.lxc(*psql, query).stdout.decode().strip()


WORKLOADS = """
for member in m1 m2 m3; do lxc storage create archive dir source=$PWD/$member --target $member; done
lxc storage create archive dir
lxc image import bb.tar --alias bb
lxc launch bb web --target m1 --config cluster.failover=true
lxc snapshot web before
lxc init bb privileged --target m3 --config security.privileged=true
lxc storage volume create archive files --target m3
lxc storage volume create archive exports --target m3
lxc config set storage.backups_volume archive/exports --target m3

lxc cluster group create fast
lxc cluster group assign m2 default,fast
lxc project create shop --config features.images=false
lxc profile device add default root disk pool=default path=/ --project shop
lxc project set shop restricted=true restricted.backups=allow restricted.snapshots=allow restricted.cluster.groups=fast
lxc image import "$DEBIAN" --alias debian
lxc launch debian db --project shop
lxc image delete debian
lxc storage volume create default data --project shop --target m2
lxc storage volume snapshot default data empty --project shop
"""
DATABASE_TO_VOLUME = """
lxc exec db --project shop -- sh -ec 'systemctl stop postgresql@15-main; mv /var/lib/postgresql/15/main /root'
lxc storage volume attach default data db /var/lib/postgresql/15/main --project shop
lxc exec db --project shop -- sh -ec '
    cp -a /root/main /var/lib/postgresql/15; rm -r /root/main; systemctl start postgresql@15-main'
"""


@pytest.mark.release
def test_manual_restores_cluster_on_empty_host(hosts: Cluster, tmp_path: Path) -> None:
    form(hosts, 3)
    old = hosts[2]
    wait_for_voters(hosts)
    set_threshold(old, 120)
    shell(old, tmp_path, WORKLOADS.replace("$DEBIAN", str(debian())))
    sql(old, "create table orders (id int)")
    shell(old, tmp_path, DATABASE_TO_VOLUME)
    sql(old, "insert into orders select generate_series(1, 1000)")
    wait_protected(old, "web")
    backup = back_up(old, tmp_path)
    expected = (states(old), volumes(old) - {"default/archive/exports"})
    for member in hosts.members[:3]:
        member.kill()
        member.clean_up()

    new = hosts[4].start().wait_ready()
    refusal = shell(new, backup, "lxd-node cluster restore --yes cluster.db", status=1)
    assert f"lacks the storage of these pools: archive (dir {tmp_path}/m1" in refusal
    assert new.get("/1.0/storage-pools") == []
    for block in code_blocks("recovery.md", "Restore a cluster on an empty host"):
        is_restore = "cluster restore" in block
        shell(new, backup, block.replace("/srv", str(tmp_path)), stdin="y\n" if is_restore else "")
        if is_restore:
            assert (states(new), volumes(new), new.get("/1.0/images")) == ({}, set(), [])
            assert not re.search(rb'"(leases|replicas)"', new.command("store", "dump").stdout)

    assert members(new) == {"delta": f"https://{new.address}"}
    assert (states(new), volumes(new)) == expected
    assert new.get("/1.0/instances/web/snapshots") == ["/1.0/instances/web/snapshots/before"]
    assert sql(new, "select count(*) from orders") == "1000"
    assert sql(new, "insert into orders values (0); checkpoint; select count(*) from orders") == "1001"

    new.kill()
    new.start().wait_ready()
    hosts[5].start().wait_ready().command("cluster", "join", new.join_token("m1"))
    new.lxc("init", "bb", "later", "--target", "m1")
    assert sql(hosts[5], "select count(*) from orders") == "1001"
    new.lxc("delete", "--force", "web")
    new.lxc("delete", "--force", "db", "--project=shop")


@pytest.mark.release
def test_incomplete_backup_is_restored_on_initialized_host(hosts: Cluster, tmp_path: Path) -> None:
    """The source is standalone, and the new server has another driver for the pool and its own bridge."""
    old = hosts[1].start().wait_ready()
    setup = """
        lxd-node init --auto --storage-backend btrfs --network-address 192.0.2.1
        lxc image import bb.tar --alias bb
        lxc launch bb web
        lxc storage create spare btrfs size=1GiB
        lxc storage volume create spare data
        lxc project create closed --config restricted=true --config features.images=false
        lxc init bb secret --storage default --project closed
    """
    shell(old, tmp_path, setup)
    backup = back_up(old, tmp_path, status=1)
    assert (backup / "INCOMPLETE").read_text() == "Not backed up: containers/closed/secret.tar.zst\n"

    new = hosts[2].start().wait_ready()
    shell(new, backup, "lxd-node init --auto; lxc network create unused")
    shell(new, backup, "lxd-node cluster restore --yes cluster.db; bash import.sh; bash start.sh")
    assert states(new) == {"default/web": "Running"}
    assert "core.https_address" not in new.get("/1.0")["config"]
    assert "/1.0/networks/unused" not in new.get("/1.0/networks")
    assert new.get("/1.0/storage-pools/default")["driver"] == "dir"
    assert (new.directory / "disks/spare.img").stat().st_size == 2**30
    shell(new, backup, "lxc delete --force web; lxc storage volume delete spare data; lxc storage delete spare")
    assert not (new.directory / "disks/spare.img").exists()
    old.lxc("delete", "--force", "web")


@pytest.mark.release
def test_restore_reports_what_new_host_cannot_set_up(hosts: Cluster, tmp_path: Path) -> None:
    form(hosts, 1)
    setup = """
        ip link add old0 type bridge
        lxc network create lan --type macvlan parent=old0
        lxc network forward create lxdbr0 198.51.100.1
        lxc storage create files dir
        lxd-node cluster backup cluster.db
    """
    shell(hosts[1], tmp_path, setup)
    new = hosts[2].start().wait_ready()
    restore = "lxd-node cluster restore --yes cluster.db"
    obstacle = new.directory / "storage-pools/files/precious"
    obstacle.mkdir(parents=True)
    output = shell(new, tmp_path, restore, status=1)
    assert "will be standalone" in output and 'failed to create the dir pool "files"' in output
    assert new.get("/1.0/storage-pools") == [] and not (new.directory / "disks/default.img").exists()
    obstacle.rmdir()

    new.lxc("config", "set", "core.https_address", new.address)
    output = shell(new, tmp_path, restore, status=1)
    assert 'Parent interface "old0" not found' in output and "network forward lxdbr0/198.51.100.1 of m1" in output
    shell(
        new, tmp_path, f"ip link add new0 type bridge; lxc network set lan parent=new0 --target {socket.gethostname()}"
    )
    assert new.get("/1.0/networks/lan")["status"] == "Created"
    shell(new, tmp_path, restore)
    assert members(new) == {socket.gethostname(): f"https://{new.address}"}
    hosts[1].lxc("profile", "create", "unaffected")


@pytest.mark.release
@pytest.mark.parametrize("loses_database", [False, True])
def test_restore_on_former_member_lists_what_host_has(hosts: Cluster, tmp_path: Path, loses_database: bool) -> None:
    form(hosts, 2)
    member = hosts[2]
    changes = """
        lxc image import bb.tar --alias bb
        lxc init bb elsewhere --target m1
        for name in started stopped deleted; do lxc init bb $name --target m2; done
        lxc start stopped deleted
        for name in kept deleted; do
            lxc snapshot started $name
            lxc storage volume create default $name --target m2
            lxc storage volume snapshot default kept $name
        done
        lxd-node cluster backup cluster.db
        lxc start started
        lxc stop --force stopped
        lxc delete --force deleted started/deleted
        lxc storage volume delete default deleted
        lxc storage volume delete default kept/deleted
        lxc image delete bb
    """
    shell(member, tmp_path, changes)
    within(10, "the image's files are deleted", lambda: not any((member.directory / "images").iterdir()))
    hosts[1].kill()
    if loses_database:
        member.kill()
        for name in ("raft", "notes"):
            shutil.rmtree(member.directory / name)
        member.start().wait_ready()
    assert "instance deleted of m2" in shell(member, tmp_path, "lxd-node cluster restore --yes cluster.db")
    assert members(member) == {"m2": f"https://{member.address}"}
    assert states(member) == {"default/started": "Running", "default/stopped": "Stopped"}
    assert member.get("/1.0/instances/started/snapshots") == ["/1.0/instances/started/snapshots/kept"]
    assert volumes(member) == {"default/default/kept", "default/default/kept/kept"}
    assert member.get("/1.0/images") == []
    shell(member, tmp_path, "lxc exec started true; lxc start stopped; lxc delete --force started stopped")


@pytest.mark.release
def test_restore_on_standby_keeps_newest_replica(hosts: Cluster, tmp_path: Path) -> None:
    form(hosts, 3)
    wait_for_voters(hosts)
    standby = hosts[2]
    set_threshold(standby, 120)
    shell(standby, tmp_path, "lxc image import bb.tar --alias bb; lxc launch bb web --target m1")
    standby.lxc("config", "set", "web", f"{FAILOVER}=true", f"{FAILOVER_STANDBY}=m2")
    wait_protected(standby, "web")
    shell(standby, tmp_path, "lxd-node cluster backup cluster.db; lxc exec web -- sh -c 'echo newer > /root/data'")
    written_at = time.time()
    standby.lxc("stop", "--force", "web")  # This starts a replication.

    def is_replicated() -> bool:
        rows = map(json.loads, standby.command("store", "dump").stdout.splitlines())
        return any(row["table"] == "replicas" and row["value"].get("taken_at", 0) > written_at for row in rows)

    within(30, "the replica is newer than the backup", is_replicated)
    standby.lxc("profile", "create", "barrier")  # The dump includes entries that are not applied yet.
    hosts[1].kill()
    hosts[3].kill()
    shell(standby, tmp_path, "lxd-node cluster restore --yes cluster.db")
    within(30, "the replica is an orphaned volume", lambda: standby.get("/internal/cluster/status")["unknown"])
    standby.command("adopt", "--yes")
    assert standby.lxc("file", "pull", "web/root/data", "-").stdout == b"newer\n"
