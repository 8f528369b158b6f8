"""A cluster is lost, and comes back from its off-site backups with the commands of doc/lost-cluster.md."""

import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from tests.harness.daemons import Cluster, Daemon, short_name, within
from tests.harness.failover import failover_cluster
from tests.harness.manual import code_blocks, shell
from tests.harness.offsite import KEY, add_target, backup, backups_of, refused, status_of
from tests.harness.offsite_servers import s3_server
from tests.harness.restricted import Client
from tests.harness.servers import BRIDGE, PREFIX, PROFILE
from tests.harness.workloads.service import NAME, Service

pytestmark = pytest.mark.slow

WORKLOADS = """
for member in m1 m2; do lxc storage create archive dir source=$PWD/$member --target $member; done
lxc storage create archive dir
lxc image import bb.tar --alias bb
lxc project create shop --config features.images=false --config restricted=true
lxc profile device add default root disk pool=default path=/ --project shop
for member in m1 m2; do
    lxc storage volume create default data --target $member
    lxc init bb on-$member --target $member --config boot.autostart=true
    lxc config device add on-$member data disk pool=default source=data path=/data
    lxc start on-$member
    lxc exec on-$member -- sh -c "echo $member > /data/origin"
done
lxc init bb peer --target m1
lxc config device add peer data disk pool=default source=data path=/data
lxc init bb till --project shop
lxc init --empty deleted
lxc init --empty unprotected --config backups.schedule=@never
lxc storage volume create archive files --target m2
lxc storage volume create default cache backups.schedule=@never --target m1
lxc storage volume attach default cache on-m1 /cache
lxc config set backups.schedule @yearly
lxd-node backup run
lxc delete deleted
lxc rename till register --project shop
lxc exec on-m2 -- sh -c "echo newer > /data/origin"
lxd-node backup run default/data --target m2
lxd-node backup run configuration
"""


@pytest.fixture
def hosts(directory: Path, tmp_path: Path, image: bytes) -> Iterator[Cluster]:
    """Four hosts with the manual's addresses, whose daemons are not started."""
    (tmp_path / "bb.tar").write_bytes(image)
    (tmp_path / "vault.key").write_text(KEY)
    cluster = Cluster(directory / short_name(tmp_path), 4, PREFIX + "d", "192.0.2")
    cluster.switch.down()
    cluster.switch.up(4)
    try:
        yield cluster
    finally:
        cluster.stop()


def manual_steps(location: str, address: str, variables: Mapping[str, str] = {}) -> list[str]:
    """Return the manual's four scripts for a repository and a server's address."""
    exports = "".join(f"export {name}={value}\n" for name, value in variables.items())
    blocks = (block.replace("192.0.2.4:8443", address) for block in code_blocks("lost-cluster.md", "Steps"))
    blocks = (block.replace("s3:https://s3.example.com/backups", location) for block in blocks)
    return [exports + block.replace("export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=...", "") for block in blocks]


def states(member: Daemon) -> dict[str, str]:
    listed = member.get("/1.0/instances?recursion=1&all-projects=true")
    return {f"{one['project']}/{one['name']}": one["status"] for one in listed}


def origin(member: Daemon, instance: str) -> str:
    return member.lxc("exec", instance, "--", "cat", "/data/origin").stdout.decode().strip()


def answers(service: Service) -> bool:
    with suppress(subprocess.CalledProcessError):
        return bool(service.query("select 1"))
    return False


def files_in(repository: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (repository, *repository.rglob("*"))}


def form_and_back_up(hosts: Cluster, tmp_path: Path) -> Path:
    """Form a cluster of the first two hosts with `WORKLOADS`, and return its repository."""
    pool = {"name": "default", "driver": "btrfs"}
    hosts[1].start().wait_ready().bootstrap(storage_pools=[pool], networks=[BRIDGE], profiles=[PROFILE])
    hosts.join(hosts[2].start().wait_ready())
    vault = add_target(hosts[1], "vault", tmp_path / "vault")
    shell(hosts[2], tmp_path, WORKLOADS)
    return vault


def destroy(members: list[Daemon]) -> None:
    for member in members:
        member.kill()
    for member in members:
        member.clean_up()


def test_two_members_return_on_one_server_after_a_rehearsal_and_a_crash(hosts: Cluster, tmp_path: Path) -> None:
    vault = form_and_back_up(hosts, tmp_path)
    old = hosts[1]
    tenant = Client.generate(tmp_path / "tenant")
    old.lxc("config", "trust", "add", f"{tenant.pair}.crt", "--restricted", "--projects", "shop")
    old.lxc("project", "create", "capped", "-c", "limits.disk=1GiB")
    old.lxc("storage", "volume", "create", "default", "small", "size=8MiB", "--project=capped", "--target=m1")
    old.lxc("network", "create", "public", "--type=overlay")
    old.lxc("init", "--empty", "served", "--network=public")
    old.lxc("network", "forward", "create", "public", "192.0.2.100", "target_instance=served")
    backup(old, "run", "served", "configuration")
    old.lxc("init", "--empty", "latecomer")
    backup(old, "run", "latecomer")
    assert "newly installed" in refused(old, "recover", str(vault), "--key-file", str(tmp_path / "vault.key"))
    untouched = files_in(vault)

    new = hosts[4].start().wait_ready()
    prepare, look, restore, confirm = manual_steps(str(vault), new.address)
    shell(new, tmp_path, prepare)
    plan = shell(new, tmp_path, look)
    assert "needs --pool archive=" in plan
    assert "There is no backup of instance default/unprotected" in plan
    assert "deleted" not in plan
    assert "limits.disk" not in plan
    assert "project quotas: capped." in shell(new, tmp_path, f"{look.strip()} --pool default=dir")
    assert "lacks the storage of these pools: archive" in shell(new, tmp_path, restore, stdin="y\n", status=1)
    shell(new, tmp_path, f"{restore.strip()} --pool archive=btrfs --configuration-only", stdin="y\n")
    new.kill()
    new.start().wait_ready()
    shell(new, tmp_path, "lxd-node backup recover", stdin="y\n")
    new.kill()
    new.start().wait_ready()

    names = ("on-m1", "on-m2", "peer", "latecomer", "served")
    stopped = dict.fromkeys([*(f"default/{name}" for name in names), "shop/register"], "Stopped")
    assert states(new) == stopped
    assert new.get("/1.0/instances/served/protection")["addresses"][0]["targets"] == ["all ports to served"]
    assert new.get("/1.0/networks/public/forwards/192.0.2.100")["config"]["target_address"]
    assert "recovered from backups" in refused(new, "run")
    assert "recovered from backups" in refused(new, "target", "prune", "vault")
    assert b"recovered from backups" in new.command("doctor", check=False).stdout
    new.lxc("start", "on-m1")
    assert origin(new, "on-m1") == "m1"
    assert status_of(new, "on-m1")["group"] == ["peer"]
    assert files_in(vault) == untouched

    destroy(hosts.members[:2])
    shell(new, tmp_path, confirm)
    assert states(new) == stopped | {"default/on-m1": "Running", "default/on-m2": "Running"}
    assert origin(new, "on-m2") == "newer"
    assert new.get("/1.0/storage-pools/archive/volumes/custom/files")["location"] == "delta"
    new.lxc("launch", "bb", "fresh")
    assert len(tenant.call(new, "GET", "/1.0/offsite-backups?project=shop")) == 1
    backup(new, "run", "on-m1", "configuration")
    again = shell(hosts[3].start().wait_ready(), tmp_path, look)
    assert "There is no backup of instance default/on-m2" not in again
    backup(new, "target", "prune", "vault")
    assert status_of(new, "on-m1")["status"] == "OK"
    backup(new, "restore", "deleted")


@pytest.mark.release
def test_earlier_state_returns_on_two_new_members(hosts: Cluster, tmp_path: Path) -> None:
    vault = form_and_back_up(hosts, tmp_path)
    attacked_at = int(time.time()) + 1
    within(5, "the next second", lambda: time.time() > attacked_at)
    hosts[1].lxc("exec", "on-m1", "--", "sh", "-c", "echo encrypted > /data/origin")
    backup(hosts[1], "run")
    destroy(hosts.members[:2])

    new = hosts[4].start().wait_ready()
    prepare, _look, restore, confirm = manual_steps(str(vault), new.address)
    before = f"{datetime.fromtimestamp(attacked_at, UTC):%F %T}"
    shell(new, tmp_path, prepare)
    shell(new, tmp_path, f"{restore.strip()} --pool archive=dir --before '{before}' --configuration-only --yes")
    hosts[3].start().wait_ready().command("cluster", "join", new.join_token("m2"))
    shell(hosts[3], tmp_path, f"{confirm.strip()} --member m1=delta --yes")

    assert [new.get(f"/1.0/instances/{name}")["location"] for name in ("on-m1", "on-m2")] == ["delta", "m2"]
    assert [origin(new, name) for name in ("on-m1", "on-m2")] == ["m1", "newer"]
    assert len(backups_of(new, "on-m1")) == 2


@pytest.mark.release
def test_database_under_load_returns_from_s3_on_another_driver(directory: Path, image: bytes, tmp_path: Path) -> None:
    old = Cluster(directory / "s3", 3, PREFIX + "e")
    with failover_cluster(old, image, 120):
        service = Service(old)
        *_, storage_host, spare_host = old.switch.up(6)
        old[1].lxc("project", "create", "shop", "-c", "features.images=false", "-c", "features.profiles=false")
        old[1].lxc("launch", "bb", "till", "--project", "shop", "--target", "m3")
        new = Daemon(directory / "s3/new", spare_host, "new")
        with s3_server(tmp_path / "s3", storage_host) as s3:
            old[2].extra |= s3.variables
            shell(old[2], tmp_path, f"lxd-node backup target add cloud {s3.location} --key-file vault.key")
            old[2].lxc("config", "set", "backups.schedule", "@yearly")
            with service:
                began = service.wait_for_rows()
                shell(old[2], tmp_path, "lxd-node backup run && lxd-node backup status")
                service.wait_for_rows()
            count = 'runuser -u postgres -- psql -c "select count(*) from ledger"'
            assert "(1 row)" in shell(old[2], tmp_path, f"lxd-node backup test {NAME} -- {count}")
            destroy(old.members)
            try:
                new.start().wait_ready()
                prepare, look, restore, confirm = manual_steps(s3.location, new.address, s3.variables)
                shell(new, tmp_path, prepare + look)
                shell(new, tmp_path, restore, stdin="y\n")
                assert [one["location"] for one in new.get("/1.0/cluster/addresses")] == [""]
                shell(new, tmp_path, confirm)

                assert new.get("/1.0/storage-pools/default")["driver"] == "dir"
                assert states(new) == {f"default/{NAME}": "Running", "shop/till": "Running"}
                within(120, "the client reaches the database", lambda: answers(service))
                assert not service.lost_rows(began)
                assert service.query("insert into ledger default values returning id")
            finally:
                new.stop()
                Fence(new.directory).stop()
