"""Containers and custom volumes on a Ceph pool shared by all members.

Requires the rbd kernel module, which scripts/checks/uml and the much slower scripts/lab provide.
"""

import os
import shutil
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from lxdnode.drivers.storage.base import FILES
from lxdnode.drivers.storage.ceph.cli import COMMAND_TIMEOUT
from tests.harness import failover, offsite, pool_recovery
from tests.harness.ceph import Ceph
from tests.harness.daemons import ApiError, Cluster, Daemon, processes_of, within
from tests.harness.lxd import Lxd, find_lxd
from tests.harness.pools import (
    C1,
    check_evacuation,
    check_refresh_of_copy,
    check_restore_after_restart,
    create,
    read,
    start,
    write,
)
from tests.harness.programs import patched_daemon
from tests.harness.programs.pools import hang_in_ceph_swap
from tests.harness.requirements import require_ceph
from tests.harness.servers import PREFIX, _import_image

pytestmark = pytest.mark.lab

POOLS = "/1.0/storage-pools"
_RBD_WITHOUT_UDEV = """#!/bin/sh
case " $* " in *" map "*|*" unmap "*) set -- "$@" --options noudev;; esac
exec {program} "$@"
"""
IN_USE = "is in use on the host"


class CephCluster(NamedTuple):
    """Three members, a Ceph cluster on a fourth host, and an image."""

    members: Cluster
    ceph: Ceph
    fingerprint: str

    @property
    def one(self) -> Daemon:
        return self.members[1]

    @property
    def two(self) -> Daemon:
        return self.members[2]

    def images(self, pool: str) -> list[str]:
        """List the RBD images in an OSD pool."""
        return self.ceph.run("rbd", "ls", pool).split()

    def has_pool(self, name: str) -> bool:
        """Return whether an OSD pool exists."""
        return name in self.ceph.run("ceph", "osd", "pool", "ls").split()


@pytest.fixture(scope="module")
def place(directory: Path, image: bytes) -> Iterator[CephCluster]:
    require_ceph()
    members = Cluster(directory / "c", 3, PREFIX + "r")
    ceph = Ceph(directory / "ceph", members.switch.host(4))
    for member in members.members:
        member.extra |= ceph.environment
    try:
        members.start().form(storage_pools=[{"name": "default", "driver": "dir"}])
        members.switch.up(4)
        ceph.up()
        yield CephCluster(members, ceph, _import_image(members[1], image))
    finally:
        members.stop()
        ceph.down()


@pytest.fixture
def pool(place: CephCluster) -> Iterator[CephCluster]:
    """The pool `shared`, created through the second member. It is deleted afterwards with its containers."""
    place.two.post(POOLS, {"name": "shared", "driver": "ceph", "config": {"volume.size": "256MiB"}})
    for member in place.members.members:
        within(10, f"{member.name} has the pool", lambda member=member: member.get(f"{POOLS}/shared/resources"))
    yield place
    for url in place.one.get("/1.0/containers"):
        if place.one.get(url)["status"] == "Running":
            place.one.put(f"{url}/state", {"action": "stop", "force": True})
        place.one.delete(url)
    place.one.delete(f"{POOLS}/shared")
    assert not place.has_pool("shared")


def launch(place: CephCluster) -> None:
    """Create and start c1 on the first member."""
    create(place.one, "shared", "c1", place.fingerprint)
    start(place.one)


def move(through: Daemon, target: Daemon, name: str = "c1") -> bool:
    """Move c1 as `lxc move` does. Returns True, for use with `within`."""
    through.post(f"{C1}?target={target.name}", {"name": name, "migration": True, "live": False})
    return True


@pytest.mark.extension("storage_driver_ceph")
def test_snapshot_restore_after_daemon_restart(pool: CephCluster) -> None:
    launch(pool)
    assert "container_c1" in pool.images("shared")
    assert pool.two.get(f"{POOLS}/shared")["config"]["volatile.pool.pristine"] == "true"
    check_restore_after_restart(pool.one)


def test_trash_is_restored_by_another_member_while_its_own_is_offline(pool: CephCluster) -> None:
    owner = pool.members[3]
    root = {"type": "disk", "path": "/", "pool": "shared"}
    source = {"type": "image", "fingerprint": pool.fingerprint}
    owner.post("/1.0/containers?target=m3", {"name": "c1", "source": source, "devices": {"root": root}})
    write(owner, "kept")
    owner.post(f"{C1}/snapshots", {"name": "s1"})
    owner.patch("/1.0", {"config": {"trash.retention": "1d"}})
    owner.delete(C1)
    owner.patch("/1.0", {"config": {"trash.retention": ""}})
    assert pool.one.get("/internal/unknown") == []
    owner.terminate()
    try:
        within(60, "m1 restores it", lambda: pool.one.post(pool.one.get("/1.0/trash")[0], {}))
        start(pool.one)
        pool.one.put(C1, {"restore": "s1"})
        assert (read(pool.one), pool.one.get(C1)["location"]) == ("kept", "m1")
    finally:
        owner.start().wait_ready()


def test_copy_is_refreshed(pool: CephCluster) -> None:
    launch(pool)
    check_refresh_of_copy(pool.one)


def test_container_is_evacuated(pool: CephCluster) -> None:
    launch(pool)
    check_evacuation(pool.one, pool.two)


@pytest.mark.extension("storage_driver_ceph")
def test_move_and_rename_copy_no_data(pool: CephCluster) -> None:
    launch(pool)
    write(pool.one, "kept")
    pool.one.post(f"{C1}/snapshots", {"name": "s1"})
    pool.one.patch(C1, {"config": {"cluster.evacuate": "live-migrate"}})
    with pytest.raises(ApiError, match="running|CRIU isn't installed"):
        pool.one.post(f"{C1}?target=m2", {"migration": True})
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    before = pool.ceph.run("rbd", "info", "shared/container_c1")
    move(pool.one, pool.two)
    assert pool.ceph.run("rbd", "info", "shared/container_c1") == before
    assert pool.one.get(C1)["location"] == pool.two.name
    start(pool.one)
    write(pool.one, "changed")
    pool.one.put(C1, {"restore": "s1"})
    assert read(pool.two) == "kept"
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    move(pool.two, pool.one, "c2")
    assert read(pool.two, "c2") == "kept"
    assert pool.two.get("/1.0/containers/c2/snapshots") == ["/1.0/containers/c2/snapshots/s1"]


def running_on(member: Daemon) -> list[str]:
    """List the containers that have an LXC monitor process on a member."""
    monitors = (Path(f"/proc/{pid}/cmdline").read_bytes() for pid in processes_of(member.directory))
    return [words.rstrip(b"\0").split(b" ")[-1].decode() for words in monitors if words.startswith(b"[lxc monitor]")]


@pytest.mark.extension("storage_driver_ceph")
def test_container_of_lost_member_can_start_elsewhere(pool: CephCluster) -> None:
    launch(pool)
    write(pool.one, "kept")
    pool.one.post(f"{C1}/exec", {"command": ["sync"]})  # Unsynced writes are lost with the host.
    pool.one.kill()
    within(30, "the member is seen as offline", lambda: pool.two.get(C1)["status"] != "Running")
    refused = pool.two.lxc("move", "c1", "--target", "m2", check=False, timeout=600)
    assert IN_USE in refused.stderr.decode()  # The daemon is dead but the container still runs.
    pool.members.switch.cut(1)
    pool.one.clean_up()  # Simulate a power loss.
    try:
        within(90, "Ceph times out the lost host", lambda: move(pool.two, pool.two))
    finally:
        pool.members.switch.heal(1)
    assert read(pool.two) == "kept"
    start(pool.two)
    write(pool.two, "goes on")
    pool.one.start().wait_ready()
    assert (running_on(pool.one), running_on(pool.two)) == ([], ["c1"])
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    move(pool.one, pool.one)
    assert read(pool.two) == "goes on"


@pytest.mark.extension("storage_driver_ceph")
def test_partitioned_member_stops_container_taken_over_and_renamed(pool: CephCluster) -> None:
    launch(pool)
    pool.members.switch.cut(1)
    try:
        within(90, "Ceph times out the partitioned host", lambda: move(pool.two, pool.two, "c2"))
        pool.two.put("/1.0/containers/c2/state", {"action": "start"})
        assert (running_on(pool.one), running_on(pool.two)) == (["c1"], ["c2"])
    finally:
        pool.members.switch.heal(1)
    within(60, "the old member stops the container", lambda: not running_on(pool.one))
    within(10, "the old member releases the volume", lambda: not (pool.one.directory / "containers/c1").is_symlink())
    create(pool.one, "shared", "c1", pool.fingerprint)


@pytest.mark.extension("storage_driver_ceph")
def test_any_member_adopts_orphaned_rbd_images(pool: CephCluster) -> None:
    """The orphans are copies of a container's RBD images, made directly with `rbd`."""
    create(pool.one, "shared", "c1", pool.fingerprint)
    write(pool.one, "kept")
    pool.one.post(f"{C1}/snapshots", {"name": "s1"})
    pool.ceph.run("rbd", "cp", "shared/container_c1", "shared/container_lost")
    pool.ceph.run("rbd", "cp", "shared/snapshot_c1%2Fs1", "shared/snapshot_lost%2Fs1")
    before = pool.ceph.run("sh", "-c", "rbd export --no-progress shared/container_lost - | cksum")
    listed = pool.two.command("adopt", "--dry-run").stdout.decode()
    assert pool.ceph.run("sh", "-c", "rbd export --no-progress shared/container_lost - | cksum") == before
    assert "shared/containers/lost: " in listed and "shared/snapshots/lost/s1: " in listed and "c1" not in listed
    pool.two.command("adopt", "--yes")
    assert read(pool.one, "lost") == "kept"
    assert pool.one.get("/1.0/containers/lost")["location"] == pool.two.name
    pool.one.put("/1.0/containers/lost", {"restore": "s1"})


@pytest.mark.extension("storage_driver_ceph")
def test_custom_volume_follows_its_container(pool: CephCluster) -> None:
    pool.two.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    launch(pool)
    disk = {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}
    pool.two.patch(C1, {"devices": pool.two.get(C1)["devices"] | {"data": disk}})
    pool.one.call("POST", f"{C1}/files?path=/data/note", b"kept")
    assert pool.two.get(f"{POOLS}/shared/volumes/custom/data")["location"] == pool.one.name
    create(pool.two, "shared", "c2", pool.fingerprint)
    with pytest.raises(ApiError, match="is in use on another member"):
        pool.two.patch(
            "/1.0/containers/c2", {"devices": pool.two.get("/1.0/containers/c2")["devices"] | {"data": disk}}
        )
        pool.two.put("/1.0/containers/c2/state", {"action": "start"})
    pool.two.delete("/1.0/containers/c2")
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    pool.one.delete(C1)
    pool.one.delete(f"{POOLS}/shared/volumes/custom/data")


def test_custom_volume_stays_usable_after_failed_handover(pool: CephCluster) -> None:
    pool.one.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    place = pool.one.mounted / "storage-pools/shared/custom/default_data"
    (place / "note").write_text("kept")
    blocker = pool.two.mounted / "storage-pools/shared/custom/default_data"
    blocker.parent.mkdir(exist_ok=True)
    blocker.touch()  # The second member cannot mount it.
    for member, name in ((pool.one, "c1"), (pool.two, "c2")):
        create(member, "default", name, pool.fingerprint)
        assert member.get(f"/1.0/containers/{name}")["location"] == member.name

    def use(member: Daemon, name: str) -> None:
        url, disk = f"/1.0/containers/{name}", {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}
        member.patch(url, {"devices": member.get(url)["devices"] | {"data": disk}})
        member.put(f"{url}/state", {"action": "start"})

    with pytest.raises(ApiError):
        use(pool.two, "c2")
    assert not place.exists()
    blocker.unlink()
    pool.two.delete("/1.0/containers/c2")
    use(pool.one, "c1")
    assert (place / "note").read_text() == "kept"
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    pool.one.delete(C1)
    pool.one.delete(f"{POOLS}/shared/volumes/custom/data")


def test_partially_shifted_volume_stays_on_its_member(pool: CephCluster) -> None:
    """Only that member knows about the unfinished ID shift."""
    pool.one.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    files = pool.one.mounted / "storage-pools/shared/custom/default_data"
    disk = {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}
    attempts = ((pool.one, "c1", "Failed to shift"), (pool.two, "c2", "shift .* was interrupted"))
    with pool.one.read_only(files):
        for member, name, message in attempts:
            create(member, "shared", name, pool.fingerprint)
            url = f"/1.0/containers/{name}"
            with pytest.raises(ApiError, match=message):
                member.patch(url, {"devices": member.get(url)["devices"] | {"data": disk}})
                member.put(f"{url}/state", {"action": "start"})
    for name in ("c1", "c2"):
        pool.one.delete(f"/1.0/containers/{name}")
    pool.one.delete(f"{POOLS}/shared/volumes/custom/data")


def test_running_container_is_copied_to_another_pool_with_its_snapshot(pool: CephCluster) -> None:
    launch(pool)
    write(pool.one, "before")
    pool.one.post(f"{C1}/snapshots", {"name": "s1"})
    write(pool.one, "after")
    pool.one.post(POOLS, {"name": "other", "driver": "ceph"})
    devices = {"root": {"type": "disk", "path": "/", "pool": "other"}}
    pool.one.post("/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}, "devices": devices})
    assert "parent: other/container_c2" in pool.ceph.run("rbd", "info", "other/snapshot_c2%2Fs1")
    assert read(pool.one, "c2") == "after"
    pool.one.put("/1.0/containers/c2", {"restore": "s1"})
    assert read(pool.one, "c2") == "before"
    pool.one.delete("/1.0/containers/c2")
    pool.one.delete(f"{POOLS}/other")


@pytest.mark.extension("storage_ceph_force_osd_reuse")
def test_osd_pool_in_use_requires_force_reuse(pool: CephCluster) -> None:
    config = {"ceph.osd.pool_name": "shared"}
    twice = {"name": "again", "driver": "ceph", "config": config}
    with pytest.raises(ApiError, match='Set "ceph.osd.force_reuse=true" to force LXD to reuse the pool'):
        pool.one.post(POOLS, twice)
    assert f"{POOLS}/again" not in pool.one.get(POOLS)
    pool.one.post(POOLS, twice | {"config": config | {"ceph.osd.force_reuse": "true"}})
    assert pool.two.get(f"{POOLS}/again")["config"]["volatile.pool.pristine"] == "false"
    pool.one.delete(f"{POOLS}/again")
    assert pool.has_pool("shared")


@pytest.mark.extension("storage_ceph_user_name")
def test_ceph_user_name_selects_credentials(place: CephCluster) -> None:
    asked = {"name": "theirs", "driver": "ceph", "config": {"ceph.user.name": "tenant"}}
    with pytest.raises(ApiError, match="responds to client.tenant. .* this user has a keyring"):
        place.one.post(POOLS, asked)
    keys = place.ceph.run("ceph", "auth", "get-or-create", "client.tenant", "mon", "allow *", "osd", "allow *")
    (place.one.directory.parent.parent / "ceph/client.tenant.key").write_text(keys)
    place.one.post(POOLS, asked)
    assert place.has_pool("theirs")
    place.one.delete(f"{POOLS}/theirs")
    assert not place.has_pool("theirs")


@pytest.mark.extension("ceph_data_pool_name", "storage_ceph_features", "ceph_rbd_du")
def test_data_pool_features_and_usage_of_unmounted_volumes(place: CephCluster) -> None:
    config = {"volume.size": "64MiB", "ceph.osd.data_pool_name": "bulk", "ceph.rbd.features": "deep-flatten"}
    place.ceph.run("ceph", "osd", "pool", "create", "bulk", "8")
    place.one.post(POOLS, {"name": "split", "driver": "ceph", "config": config | {"ceph.osd.pg_num": "8"}})
    devices = {"root": {"type": "disk", "path": "/", "pool": "split"}}
    place.one.post("/1.0/instances?target=m1", {"name": "c1", "source": {"type": "none"}, "devices": devices})
    place.one.post(f"{C1}/snapshots", {"name": "s1"})
    for image in ("container_c1", "snapshot_c1%2Fs1"):
        info = place.ceph.run("rbd", "info", f"split/{image}")
        assert "data_pool: bulk" in info and "layering, deep-flatten" in info
    assert place.one.get("/1.0/instances/c1/snapshots/s1")["size"] >= 0
    place.one.patch(f"{POOLS}/split", {"config": {"ceph.rbd.du": "false"}})
    assert place.one.get("/1.0/instances/c1/snapshots/s1")["size"] == -1
    place.one.delete(C1)
    place.one.delete(f"{POOLS}/split")


@pytest.mark.extension("cluster_healing")
def test_failover_blocklists_the_old_host_and_keeps_synced_writes(pool: CephCluster) -> None:
    """Only the daemon hangs. Its host still reaches Ceph, which alone would never release the lock."""
    failover.wait_for_voters(pool.members)
    launch(pool)
    pool.two.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    disk = {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}
    pool.two.patch(C1, {"devices": pool.two.get(C1)["devices"] | {"data": disk}})
    pool.two.patch(C1, {"config": {"cluster.failover": "true"}})
    failover.set_threshold(pool.two, 20)
    failover.wait_protected(pool.two, "c1")
    pool.one.post(f"{C1}/exec", {"command": ["sh", "-c", "echo -n kept | tee /root/note /data/note; sync"]})
    clients = {file.read_text().strip() for file in Path("/sys/bus/rbd/devices").glob("*/client_addr")}
    pool.one.signal(signal.SIGSTOP)
    try:
        with failover.CopyObserver("c1") as observer:
            within(300, "c1 has failed over", lambda: pool.two.get(C1)["location"] != pool.one.name)
            within(300, "c1 runs again", lambda: pool.two.get(C1)["status"] == "Running")
    finally:
        pool.one.signal(signal.SIGCONT)
    failover.set_threshold(pool.two, failover.PATIENT)
    assert len(observer.seen) == 2 and not observer.overlaps
    assert len(clients.intersection(pool.ceph.run("ceph", "osd", "blocklist", "ls").split())) == 2
    assert read(pool.two) == pool.two.request("GET", f"{C1}/files?path=/data/note")[2].decode() == "kept"
    within(60, "the old member releases the volume", lambda: not (pool.one.directory / "containers/c1").is_symlink())
    former = failover.wait_protected(pool.two, "c1")["location"]
    pool.two.call("POST", f"{C1}/files?path=/data/note", b"never synced")
    pool.two.call("POST", f"{C1}/failover", {}, timeout=300)
    assert pool.two.get(C1)["location"] != former
    assert pool.two.request("GET", f"{C1}/files?path=/data/note")[2] == b"never synced"
    failover.set_threshold(pool.two, 0)
    pool.two.put(f"{C1}/state", {"action": "stop", "force": True})
    if pool.two.get(C1)["location"] != pool.one.name:
        move(pool.one, pool.one)
    start(pool.one)
    pool.one.post(f"{C1}/exec", {"command": ["sh", "-c", "echo -n back > /data/note; sync"]})
    assert pool.one.request("GET", f"{C1}/files?path=/data/note")[2] == b"back"
    pool.one.lxc("delete", "--force", "c1", timeout=300)
    pool.one.delete(f"{POOLS}/shared/volumes/custom/data")


def test_stack_with_a_common_volume_moves_and_fails_over_as_a_whole(pool: CephCluster) -> None:
    api = pool.members[3]
    names = ("c1", "c2")

    def runs_on() -> str:
        """Return the member on which both containers run, once they do and can read the common volume."""
        states = {(found["location"], found["status"]) for found in api.get("/1.0/instances?recursion=1")}
        location, _status = min(states)
        assert states == {(location, "Running")}
        for name in names:
            assert api.lxc("exec", name, "--", "cat", "/data/note", timeout=300).stdout == b"kept"
        return str(location)

    failover.wait_for_voters(pool.members)
    api.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    devices = {
        "root": {"type": "disk", "path": "/", "pool": "shared"},
        "data": {"type": "disk", "pool": "shared", "source": "data", "path": "/data"},
    }
    config = {"stack.name": "shop", "cluster.failover": "true", "boot.host_shutdown_timeout": "1"}
    for name, query in zip(names, ("?target=m2", ""), strict=True):
        source = {"type": "image", "fingerprint": pool.fingerprint}
        api.post(f"/1.0/instances{query}", {"name": name, "source": source, "config": config, "devices": devices})
        api.put(f"/1.0/instances/{name}/state", {"action": "start"})
    api.post(f"{C1}/exec", {"command": ["sh", "-c", "echo -n kept > /data/note; sync"]})
    assert runs_on() == "m2"
    api.call("POST", f"{C1}?target=m1", {"migration": True, "live": False, "with_group": True}, timeout=600)
    assert runs_on() == "m1"

    failover.set_threshold(api, 20)
    for name in names:
        failover.wait_protected(api, name)
    failover.power_off(pool.one)
    within(300, "the stack runs on another member", lambda: runs_on() != "m1")
    failover.set_threshold(api, failover.PATIENT)
    pool.one.start().wait_ready()
    failover.wait_for_voters(pool.members)
    failover.set_threshold(api, 0)

    # Without failover, an administrator takes the stack from its dead member.
    api.call("POST", f"{C1}?target=m1", {"migration": True, "live": False, "with_group": True}, timeout=600)
    api.lxc("stop", "--force", *names, timeout=300)
    pool.members.switch.cut(1)
    failover.power_off(pool.one)
    try:
        within(90, "the refusal", lambda: b"whole stack" in api.lxc("move", "c1", "--target=m2", check=False).stderr)
        within(180, "Ceph times out the lost host", lambda: api.command("move", "shop", "--target=m2"))
        # The start takes over the custom volume. The hosts share a kernel, so with a network the dead host's RBD client
        # would come back and hold that volume again.
        api.lxc("start", *names, timeout=300)
    finally:
        pool.members.switch.heal(1)
        pool.one.start().wait_ready()
    assert runs_on() == "m2"
    api.lxc("delete", "--force", *names, timeout=300)
    api.delete(f"{POOLS}/shared/volumes/custom/data")


def test_backup_of_a_stack_has_the_volume_of_a_stopped_service(pool: CephCluster, tmp_path: Path) -> None:
    api = pool.one
    volume = f"{POOLS}/shared/volumes/custom/data"
    pool.two.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    root = {"root": {"type": "disk", "path": "/", "pool": "shared"}}
    data = {"data": {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}}
    for name, devices in (("c1", root), ("c2", root | data)):
        body = {"name": name, "source": {"type": "none"}, "config": {"stack.name": "shop"}, "devices": devices}
        api.post("/1.0/instances?target=m1", body)
    offsite.add_target(api, "vault", tmp_path / "vault")
    offsite.backup(api, "run", "shop")
    assert [[saved["name"] for saved in row["volumes"]] for row in offsite.backups_of(api, "shop")] == [["data"]] * 2
    assert "Overwrite volume shared/data" in offsite.backup(api, "restore", "shop", "--replace")
    offsite.remove_everything(api)
    api.delete(volume)


def test_former_owner_releases_the_custom_volume_that_it_mounts_after_a_power_cut(pool: CephCluster) -> None:
    """The old host boots first, and its database does not have the failover."""
    others = pool.members.members[1:]
    failover.wait_for_voters(pool.members)
    pool.one.post(f"{POOLS}/shared/volumes/custom", {"name": "data", "config": {"size": "64MiB"}})
    create(pool.one, "shared", "c1", pool.fingerprint)
    disk = {"type": "disk", "pool": "shared", "source": "data", "path": "/data"}
    pool.one.patch(C1, {"devices": pool.one.get(C1)["devices"] | {"data": disk}})
    pool.one.patch(C1, {"config": {"cluster.failover": "true"}})
    pool.one.patch("/1.0", {"config": {"cluster.healing_boot_grace": "0"}})
    failover.set_threshold(pool.one, 20)
    start(pool.one)
    failover.wait_protected(pool.two, "c1")
    power_off(pool.one)
    within(300, "c1 has failed over", lambda: pool.two.get(C1)["location"] != pool.one.name)
    within(300, "c1 runs again", lambda: pool.two.get(C1)["status"] == "Running")
    failover.set_threshold(pool.two, failover.PATIENT)
    pool.two.post(f"{C1}/exec", {"command": ["sh", "-c", "echo -n kept > /data/note; sync"]})
    power_off(*others)

    mount_point = pool.one.start().mounted / "storage-pools/shared/custom/default_data"
    within(120, "the old host mounts the volume", mount_point.is_mount)
    for member in others:
        member.start()
    within(60, "the old host releases the volume", lambda: not mount_point.exists())
    read_note = partial(pool.two.lxc, "exec", "-T", "c1", "--", "cat", "/data/note")
    within(300, "c1 runs after the power cut", lambda: any(map(running_on, others)))
    assert within(60, "c1 reads its volume", read_note).stdout == b"kept"
    failover.set_threshold(pool.two, 0)
    pool.two.lxc("delete", "--force", "c1", timeout=300)
    pool.two.delete(f"{POOLS}/shared/volumes/custom/data")


def power_off(*members: Daemon) -> None:
    """Cut the power of hosts. They share one kernel, so their RBD devices are unmapped here. The locks remain."""
    for member in members:
        member.kill()
    for member in members:
        failover.power_off(member)
        for link in list(member.directory.glob(f"{FILES}/shared.devices/*")):
            number = link.readlink().name.removeprefix("rbd")
            within(60, "the device is unmapped", partial(Path("/sys/bus/rbd/remove_single_major").write_text, number))
            link.unlink()


def test_instance_fails_over_when_its_host_dies_between_the_renames_of_a_restore(
    pool: CephCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool.one.terminate()
    with monkeypatch.context() as patch:
        patch.setattr(pool.one, "program", patched_daemon(hang_in_ceph_swap))
        pool.one.start().wait_ready()
    failover.wait_for_voters(pool.members)
    launch(pool)
    pool.one.post(f"{C1}/snapshots", {"name": "s1"})
    write(pool.one, "after the snapshot")
    pool.two.patch(C1, {"config": {"cluster.failover": "true"}})
    failover.set_threshold(pool.two, 20)
    failover.wait_protected(pool.two, "c1")
    pool.one.request("PUT", C1, {"restore": "s1"})
    within(120, "the volume is set aside", Path(f"{pool.one.directory}.swapping").exists)
    failover.power_off(pool.one)
    try:
        assert "container_c1" not in pool.images("shared")
        within(60, "c1 has failed over", lambda: pool.two.get(C1)["location"] != pool.one.name)
        failover.wait_running(pool.two, "c1", not_on=pool.one)
        failover.set_threshold(pool.two, 0)
        assert read(pool.two) == "after the snapshot"
        assert [name for name in pool.images("shared") if name.startswith("container_")] == ["container_c1"]
        write(pool.two, "after the failover")
    finally:
        pool.one.start().wait_ready()
    pool.one.put(f"{C1}/state", {"action": "stop", "force": True})
    move(pool.one, pool.one)
    assert read(pool.one) == "after the failover", "the old member has gone on with the restore"


def test_daemon_serves_its_other_pools_if_it_starts_while_ceph_blocks(pool: CephCluster) -> None:
    """Paused OSDs make clients wait, as a full OSD pool does."""
    launch(pool)
    write(pool.one, "kept")
    pool.one.terminate()
    pool.ceph.run("ceph", "osd", "pause")
    try:
        started = time.monotonic()
        pool.one.start().wait_ready()
        create(pool.one, "default", "c2", pool.fingerprint)
        pool.one.put("/1.0/containers/c2/state", {"action": "start"})
        assert time.monotonic() - started < COMMAND_TIMEOUT
        assert 'The OSD pool "shared" may be full' in pool.one.output().replace("\\", "")
    finally:
        pool.ceph.run("ceph", "osd", "unpause")
    assert read(pool.one) == "kept"


def recover(place: CephCluster, osd_pool: str) -> None:
    """Create the pool `new` on an existing OSD pool."""
    config = {"source.recover": "true", "ceph.osd.pool_name": osd_pool}
    place.one.call("POST", POOLS, {"name": "new", "driver": "ceph", "config": config}, timeout=300)


def check_recovered_and_delete(place: CephCluster, osd_pool: str) -> None:
    """Check the adopted volumes of the second member, start the container on the first, and delete everything."""
    pool_recovery.check_and_restore(place.two)
    place.one.post("/1.0/instances/web-1?target=m1", {"name": "web-1", "migration": True})
    pool_recovery.set_state(place.one, "start")
    assert place.one.lxc("exec", "-T", "web-1", "--", "stat", "-c", "%u", "/root/note").stdout == b"0\n"
    pool_recovery.set_state(place.one, "stop")
    pool_recovery.delete_all(place.one)
    assert place.images(osd_pool) == []


@pytest.fixture
def lxd(place: CephCluster, directory: Path) -> Iterator[Lxd]:
    """LXD with access to Ceph. Events of udev do not reach its network namespace."""
    if find_lxd() is None:
        pytest.skip("LXD is not installed")
    (wrapper := directory / "bin/rbd").parent.mkdir()
    wrapper.write_text(_RBD_WITHOUT_UDEV.format(program=shutil.which("rbd")))
    wrapper.chmod(0o755)
    created = Lxd(directory / "lxd")
    created.extra |= place.ceph.environment | {"PATH": f"{wrapper.parent}:{os.environ['PATH']}"}
    try:
        place.members.switch.attach_process(created.start().init_pids()[0], 9)
        yield created
    finally:
        created.stop()


def test_pool_of_lxd_is_recovered(place: CephCluster, lxd: Lxd, image: bytes) -> None:
    lxd.post(POOLS, {"name": "new", "driver": "ceph", "config": {"volume.size": "64MiB", "ceph.osd.pg_num": "8"}})
    create(lxd, "new", "origin", _import_image(lxd, image))
    lxd.post("/1.0/instances", {"name": "web-1", "source": {"type": "copy", "source": "origin"}})
    lxd.delete("/1.0/instances/origin")  # It remains as a zombie.
    lxd.post(f"{POOLS}/new/volumes/custom", {"name": "my-data"})
    disk = {"type": "disk", "pool": "new", "source": "my-data", "path": "/srv"}
    lxd.patch("/1.0/instances/web-1", {"devices": {"data": disk}})
    pool_recovery.set_state(lxd, "start")
    pool_recovery.change_and_snapshot(lxd, "new", pool_recovery.note(lxd, "new"))
    with pytest.raises(ApiError, match=IN_USE):
        recover(place, "new")
    pool_recovery.set_state(lxd, "stop")
    lxd.kill()

    recover(place, "new")
    pool_recovery.adopt(place.two)
    check_recovered_and_delete(place, "new")


def test_pool_of_another_server_is_recovered(place: CephCluster, directory: Path, image: bytes) -> None:
    lost = Daemon(directory / "lost", place.members.switch.up(5)[-1])
    lost.extra |= place.ceph.environment
    try:
        lost.start().wait_ready()
        config = {"volume.size": "64MiB", "ceph.osd.pg_num": "8"}
        lost.post(POOLS, {"name": "lost", "driver": "ceph", "config": config})
        create(lost, "lost", "web-1", _import_image(lost, image))
        lost.post(f"{POOLS}/lost/volumes/custom", {"name": "my-data", "config": {"user.note": "volume"}})
        pool_recovery.change_and_snapshot(lost, "lost", pool_recovery.note(lost, "lost"))
        backup = lost.mounted / "storage-pools/lost/containers/web-1/backup.yaml"
        within(30, "backup.yaml", lambda: "user.note: later" in backup.read_text())

        custom = [name for name in place.images("lost") if name.startswith("custom")]

        def is_described(name: str) -> bool:
            return "description" in place.ceph.run("rbd", "image-meta", "list", f"lost/{name}")

        within(30, "the descriptions", lambda: all(map(is_described, custom)))
        with pytest.raises(ApiError, match=IN_USE):
            recover(place, "lost")
        lost.kill()
        lost.clean_up()
        within(30, "the processes of the lost server have exited", lambda: not processes_of(lost.directory))
        for link in (lost.directory / "disks/lost.devices").iterdir():  # As after a power loss, the locks remain.
            place.ceph.run("rbd", "device", "unmap", "--options", "noudev", str(link.readlink()))

        recover(place, "lost")
        lost.start().wait_ready()
        within(30, "the former owner gives up the pool", lambda: "has taken over" in lost.output())
    finally:
        lost.stop()
    pool_recovery.adopt(place.two)
    assert place.one.get(f"{POOLS}/new/volumes/custom/my-data")["config"]["user.note"] == "volume"
    check_recovered_and_delete(place, "lost")
