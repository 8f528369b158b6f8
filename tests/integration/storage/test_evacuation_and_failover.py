"""Evacuation and failover on the local drivers that need the lab. test_ceph.py has those of shared storage."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import failover
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.pools import C1, check_evacuation, create, read, start, write
from tests.harness.requirements import require_thin_pools, require_zfs
from tests.harness.servers import PREFIX, _import_image

pytestmark = pytest.mark.lab

POOLS = "/1.0/storage-pools"
_DRIVERS = {"lvm": (require_thin_pools, "lvm.vg_name"), "zfs": (require_zfs, "zfs.pool_name")}


@pytest.fixture
def members(driver: str, directory: Path, image: bytes) -> Iterator[Cluster]:
    """Three members with the pool `local`, and c1 running on the first."""
    require, name_key = _DRIVERS[driver]
    require()
    cluster = Cluster(directory / driver, 3, PREFIX + "e")
    try:
        first = cluster.start().form(storage_pools=[{"name": "default", "driver": "dir"}])[1]
        for member in cluster.members:  # They share a kernel, in which the names must differ.
            config = {"size": "1GiB", name_key: PREFIX + member.name}
            first.post(f"{POOLS}?target={member.name}", {"name": "local", "driver": driver, "config": config})
        first.post(POOLS, {"name": "local", "driver": driver, "config": {"volume.size": "64MiB"}})
        create(first, "local", "c1", _import_image(first, image))
        start(first)
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.parametrize("driver", ["lvm"])
def test_container_is_evacuated_but_cannot_be_protected(members: Cluster) -> None:
    check_evacuation(members[1], members[3])
    with pytest.raises(ApiError, match="(?i)lvm"):
        members[3].patch(C1, {"config": {"cluster.failover": "true"}})
    members[3].lxc("delete", "--force", "c1")
    members[3].delete(f"{POOLS}/local")


@pytest.mark.extension("cluster_healing")
@pytest.mark.parametrize("driver", ["zfs"])
def test_container_is_evacuated_and_fails_over(members: Cluster) -> None:
    api = members[3]
    check_evacuation(members[1], api)
    api.post(f"{POOLS}/local/volumes/custom?target=m1", {"name": "data"})
    disk = {"type": "disk", "pool": "local", "source": "data", "path": "/data"}
    config = {"cluster.failover": "true", "cluster.failover.standby": "m2", "cluster.failover.interval": "3600"}
    failover.wait_for_voters(members)
    failover.set_threshold(api, 60)  # An emulated CPU stalls for longer than the shortest threshold.
    api.patch(C1, {"config": config, "devices": api.get(C1)["devices"] | {"data": disk}})
    failover.wait_protected(api, "c1")
    for target, standby in ("m2", "m1"), ("m1", "m2"):  # The failover below then uses a reversed replica.
        if standby == "m2":  # A backup tool's hold must not keep the old volume in the way of that failover.
            run("zfs", "snapshot", f"{PREFIX}m2/custom/default_data@backup")
            run("zfs", "hold", "backup", f"{PREFIX}m2/custom/default_data@backup")
        api.call("POST", f"{C1}?target={target}", {"migration": True}, timeout=300)
        assert failover.wait_protected(api, "c1")["standby"] == standby
    write(api, "replicated")
    api.call("POST", f"{C1}/files?path=/data/note", b"replicated")
    api.command("failover", "replicate", "c1")

    failover.power_off(members[1])

    assert failover.wait_running(api, "c1", not_on=members[1]) == "m2"
    script = "echo -n ' and written' | tee -a /root/note >> /data/note; cat /root/note /data/note"
    assert api.lxc("exec", "c1", "--", "sh", "-c", script).stdout == b"replicated and written" * 2
    assert failover.wait_protected(api, "c1")["standby"] == "m3"
    check_read_only_zpool(api)
    api.put(C1, {"restore": "s1"})
    assert read(api) == "in the snapshot"
    api.lxc("delete", "--force", "c1")
    within(30, "the fence has exited", lambda: not failover.fence_processes(members[2]))


def check_read_only_zpool(api: Daemon) -> None:
    """The container leaves m2 for m3, with the writes that its replica lacks."""
    api.call("POST", f"{C1}/files?path=/data/note", b"newest")
    run("zfs", "set", "readonly=on", f"{PREFIX}m2")
    try:
        within(60, "m3 runs c1", lambda: {"location": "m3", "status": "Running"}.items() <= api.get(C1).items())
    finally:
        run("zfs", "inherit", "readonly", f"{PREFIX}m2")
    assert api.lxc("exec", "c1", "--", "sh", "-c", "touch /data/new && cat /data/note").stdout == b"newest"
