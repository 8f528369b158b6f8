"""The commands of the manual's pages on backups and storage. test_trash.py runs those on the trash."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clients.run import INCUS_SUITES, incus_client
from tests.harness.daemons import PASSWORD, Cluster, Daemon
from tests.harness.manual import follow_page, shell
from tests.harness.offsite import KEY, create_repository
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = [pytest.mark.slow, pytest.mark.own_cluster]


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """The hosts of the manual, whose daemons are not started."""
    hosts = Cluster(directory / "c", 4, PREFIX + "m")
    for host, name in zip(hosts.members, ("alpha", "beta", "gamma", "backup"), strict=True):
        host.name = name
    hosts.switch.down()
    hosts.switch.up(4)
    try:
        yield hosts
    finally:
        hosts.stop()


def form(hosts: Cluster, size: int, image: bytes) -> Daemon:
    """Form a cluster of the first hosts, with the image `bb`, and return alpha."""
    members = [member.start() for member in hosts.members[:size]]
    alpha = members[0].wait_ready()
    alpha.bootstrap(storage_pools=[POOL], profiles=[ROOT_ALONE])
    for member in members[1:]:
        hosts.join(member.wait_ready())
    fingerprint = alpha.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    alpha.post("/1.0/images/aliases", {"name": "bb", "target": fingerprint})
    return alpha


def add_remote(hosts: Cluster) -> None:
    """Make the last host a standalone server, which is the remote `backup` of alpha."""
    server = hosts[4].start().wait_ready()
    server.patch("/1.0", {"config": {"core.https_address": server.address, "core.trust_password": PASSWORD}})
    server.post("/1.0/storage-pools", POOL)
    server.put("/1.0/profiles/default", ROOT_ALONE)
    hosts[1].lxc("remote", "add", "backup", server.address, "--accept-certificate", "--password", PASSWORD)


def test_offsite_backups(cluster: Cluster, image: bytes, tmp_path: Path) -> None:
    alpha = form(cluster, 2, image)
    vault = create_repository(tmp_path / "vault")  # A new one would add half a second to each call of restic.
    (tmp_path / "vault.key").write_text(KEY)
    before = {
        "backup target add": """
            lxc storage volume create default data --target alpha
            lxc init bb db --target alpha
            lxc storage volume attach default data db /data
            lxc start db
            lxc exec db -- sh -ec 'mkdir -p /srv/www; echo saved > /etc/fstab;
                printf "#!/bin/sh\\n" > /bin/runuser; chmod +x /bin/runuser; dd of=/sparse bs=1M seek=8 count=0'
        """,
        "lxd-node project set scratch": (
            "lxc project create scratch; lxc storage volume create default cache --target alpha"
        ),
        "backup list db": "lxd-node backup list db --format json | jq -r '.[0].id' > id",
        "its volumes were deleted": "lxc delete --force db; lxc storage volume delete default data",
        "only db was deleted": "lxc delete db",
        "--target-project test": """
            lxc project create test -c features.profiles=false
            lxc storage create fast dir
        """,
        "restore shop": "lxc launch bb shop-web -c stack.name=shop; lxd-node backup run shop",
        "--file /etc/fstab": "lxc start db; lxc exec db -- rm /etc/fstab",
        "restic restore latest --tag backup=ID,part=disk": """
            lxc storage volume create default raw --type block size=1MiB --target alpha
            lxd-node backup run default/raw
            lxd-node backup list raw --format json | jq -r '.[0].id' > id
        """,
    }
    replacements = {"/mnt/backups/cluster": str(vault), "--backup ID": "--backup $(cat id)", "=ID,": "=$(cat id),"}
    replacements["wget -qO- localhost"] = "true"
    replacements["part=disk-instance"] = "part=disk-volume-raw"
    follow_page(alpha, tmp_path, "offsite-backups.md", before, replacements)
    assert shell(alpha, tmp_path, "lxc exec db -- cat /etc/fstab") == "saved\n"
    assert (tmp_path / "db/instance/rootfs/sparse").stat().st_size == 8 << 20
    assert (tmp_path / "root.img").stat().st_size == 1 << 20


@pytest.mark.release
def test_storage(cluster: Cluster, image: bytes, tmp_path: Path) -> None:
    alpha = form(cluster, 3, image)
    add_remote(cluster)
    before = {
        "lxd-node stop web": "lxc launch bb web",
        "lxd-node storage volume restore": "lxc stop --force files",
        "default/archive": "lxc storage volume create default archive --target alpha",
        "lxd-node move db": "lxc init bb db --storage remote --target alpha",
    }
    replacements = {"distros:debian/12": "bb", "ceph ceph.osd.pool_name=lxd": "dir"}  # Only the lab has Ceph.
    follow_page(alpha, tmp_path, "storage.md", before, replacements)
    assert cluster[4].get("/1.0/storage-pools/default/volumes/custom/data/snapshots")


@pytest.mark.release
def test_backups_and_moves(cluster: Cluster, image: bytes, tmp_path: Path) -> None:
    alpha = form(cluster, 2, image)
    add_remote(cluster)
    before = {
        "lxd-node export web": """
            lxc storage volume create default data --target alpha
            lxc launch bb web --target alpha
            echo ID=busybox | lxc file push - web/etc/os-release
        """,
        "lxd-node config unset web-restored": "lxc config set web-restored volatile.inactive_aliases=db",
        "lxd-node copy shop-db": """
            lxc storage volume create default shop_rows --target alpha
            lxc init bb shop-db -c stack.name=shop --target alpha
            lxc config device add shop-db data-bd4741 disk pool=default source=shop_rows path=/data
        """,
        "incus move": """
            lxc stop --force web
            lxc move web --target alpha
            lxc storage create fast btrfs
            lxc project create shop -c features.profiles=false
            lxc profile create small
        """,
    }
    incus = f"INCUS_SOCKET={alpha.socket} {incus_client(INCUS_SUITES[-1])} move"
    replacements = {"/var/lib/lxd-node/unix.socket": str(alpha.socket), "incus move": incus}
    follow_page(alpha, tmp_path, "backups-and-moves.md", before, replacements)
    assert alpha.get("/1.0/instances/web?project=shop")["location"] == "beta"
    assert cluster[4].get("/1.0/instances") == ["/1.0/instances/web"]
