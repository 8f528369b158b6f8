"""Containers and custom volumes on LVM. Requires thin pools, which scripts/checks/uml provides."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.block import loop_device
from tests.harness.cgroups import cgroups_of
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.gated_daemon import closed_gate, install_gate
from tests.harness.pools import (
    C1,
    check_refresh_of_copy,
    check_restore_after_restart,
    create,
    read,
    start,
    temporary_pool,
    write,
)
from tests.harness.programs import patched_daemon
from tests.harness.requirements import require_thin_pools
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.lab

POOL = "/1.0/storage-pools/thin"


@pytest.fixture(scope="module")
def server(directory: Path) -> Iterator[Daemon]:
    """A server without a network, since the kernel of scripts/checks/uml does not support managed bridges."""
    created = Cluster(directory / "s", 1, PREFIX + "l")
    try:
        yield created.start()[1]
    finally:
        created.stop()


@pytest.fixture
def pool(server: Daemon) -> Iterator[Daemon]:
    """A server with the LVM pool `thin`, which is deleted afterwards with its contents."""
    require_thin_pools()
    with temporary_pool(server, "thin", "lvm", {"size": "4GiB"}) as created:
        yield created


def launch(server: Daemon, fingerprint: str, **root: str) -> None:
    """Create and start c1 on the pool."""
    create(server, "thin", "c1", fingerprint, **root)
    start(server)


def run(server: Daemon, *command: str) -> int:
    """Run a command in c1 and return its exit status."""
    status: int = server.post(f"{C1}/exec", {"command": command})["metadata"]["return"]
    return status


def test_snapshot_restore_after_daemon_restart(pool: Daemon, fingerprint: str) -> None:
    launch(pool, fingerprint)
    check_restore_after_restart(pool)


def test_copy_is_refreshed(pool: Daemon, fingerprint: str) -> None:
    launch(pool, fingerprint)
    check_refresh_of_copy(pool)


def test_container_cgroup_count_is_limited(pool: Daemon, fingerprint: str) -> None:
    """The kernel allows 65,535 cgroups. This test is here because scripts/checks/uml has pure cgroup v2."""
    launch(pool, fingerprint)
    assert cgroups_of(pool, "c1").read("", "cgroup.max.descendants") == "4096"


@pytest.mark.extension("storage_lvm_lv_resizing")
def test_root_disk_size_is_enforced_and_can_grow(pool: Daemon, fingerprint: str) -> None:
    launch(pool, fingerprint, size="200MiB")
    fill = ("dd", "if=/dev/zero", "of=/root/large", "bs=1M", "count=250")
    assert run(pool, *fill) != 0
    disk = pool.get(C1)["devices"]["root"]
    pool.patch(C1, {"devices": {"root": disk | {"size": "400MiB"}}})
    assert run(pool, *fill) == 0
    with pytest.raises(ApiError, match="is in use. Stop whatever uses it"):
        pool.patch(C1, {"devices": {"root": disk | {"size": "300MiB"}}})
    assert run(pool, *fill) == 0


@pytest.mark.own_cluster
def test_shrink_through_a_profile_waits_for_an_export(pool: Daemon, fingerprint: str) -> None:
    """The mount point is empty while the smaller device is swapped in, so an export must not run beside that."""
    pool.terminate()
    pool.program = patched_daemon(install_gate)
    pool.start().wait_ready()
    root = {"type": "disk", "path": "/", "pool": "thin", "size": "400MiB"}
    pool.post("/1.0/profiles", {"name": "sized", "devices": {"root": root}})
    pool.post(
        "/1.0/instances", {"name": "c1", "profiles": ["sized"], "source": {"type": "image", "fingerprint": fingerprint}}
    )

    def is_shrunk() -> bool:
        return str(400 << 20) not in lv_report(pool.get(POOL)["config"]["lvm.vg_name"], "lv_size")

    with closed_gate(pool.directory, ["tar"]) as reached:
        pool.request("POST", f"{C1}/backups", {"name": "export"})
        within(30, "the export has begun", reached.exists)
        pool.patch("/1.0/profiles/sized", {"devices": {"root": root | {"size": "300MiB"}}})
        assert not is_shrunk()
    within(60, "the volume is shrunk after the export", is_shrunk)
    within(60, "the instance is idle", lambda: pool.delete(C1))
    pool.delete("/1.0/profiles/sized")


@pytest.mark.extension("storage_lvm_mount_options")
def test_volume_is_mounted_with_its_options(pool: Daemon) -> None:
    volumes = f"{POOL}/volumes/custom"
    pool.post(volumes, {"name": "data", "config": {"size": "64MiB", "block.mount_options": "noatime,discard"}})
    assert "noatime" in _mounted(pool, "custom/default_data", "OPTIONS").split(",")
    pool.put(f"{volumes}/data", {"config": {"size": "64MiB", "block.mount_options": "nodiratime"}})
    pool.post(f"{volumes}/data", {"name": "renamed"})
    assert "nodiratime" in _mounted(pool, "custom/default_renamed", "OPTIONS").split(",")
    pool.delete(f"{volumes}/renamed")


def test_custom_volume_is_writable_again_after_its_full_pool_has_grown(server: Daemon, fingerprint: str) -> None:
    require_thin_pools()
    with temporary_pool(server, "thin", "lvm", {"size": "128MiB", "volume.size": "1GiB"}):
        server.post(f"{POOL}/volumes/custom", {"name": "data"})
        create(server, "thin", "c1", fingerprint)
        server.patch(C1, {"devices": {"data": {"type": "disk", "pool": "thin", "source": "data", "path": "/data"}}})
        start(server)
        assert run(server, "sh", "-c", "echo kept > /data/note && sync") == 0
        assert run(server, "dd", "if=/dev/zero", "of=/data/large", "bs=1M", "count=200", "conv=fsync") != 0
        write_directories = "for n in $(seq 50); do mkdir /data/$n && sync /data/$n || exit; done"
        assert run(server, "sh", "-c", write_directories) != 0, "the file system has not failed"
        server.patch(POOL, {"config": {"size": "512MiB"}})
        server.put(f"{C1}/state", {"action": "restart", "force": True})
        assert run(server, "sh", "-c", "grep kept /data/note && echo more >> /data/note && sync /data/note") == 0
        server.put(f"{C1}/state", {"action": "stop", "force": True})
        server.delete(C1)
        server.delete(f"{POOL}/volumes/custom/data")


def test_restore_keeps_mount_options(pool: Daemon, fingerprint: str) -> None:
    create(pool, "thin", "c1", fingerprint)
    pool.post(f"{C1}/snapshots", {"name": "s1"})
    pool.patch(f"{POOL}/volumes/container/c1", {"config": {"block.mount_options": "noatime"}})
    pool.put(C1, {"restore": "s1"})
    assert "noatime" in _mounted(pool, "containers/c1", "OPTIONS").split(",")


@pytest.mark.extension("storage_block_filesystem_btrfs")
@pytest.mark.parametrize("kind", ["btrfs", "xfs"])
def test_volume_uses_configured_file_system(pool: Daemon, fingerprint: str, kind: str) -> None:
    pool.patch(POOL, {"config": {"volume.block.filesystem": kind}})
    launch(pool, fingerprint, size="400MiB")
    assert _mounted(pool, "containers/c1", "FSTYPE") == kind
    write(pool, "before")
    pool.post(f"{C1}/snapshots", {"name": "s1"})
    write(pool, "after")
    pool.post("/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}})
    pool.put(C1, {"restore": "s1"})
    assert (read(pool), read(pool, "c2")) == ("before", "after")
    disk = pool.get(C1)["devices"]["root"]
    pool.patch(C1, {"devices": {"root": disk | {"size": "600MiB"}}})
    assert int(_mounted(pool, "containers/c1", "SIZE", "--bytes")) > 500 << 20


@pytest.mark.extension("storage_lvm_vg_rename")
@pytest.mark.extension("storage_lvm_thinpool_rename")
def test_volume_group_and_thin_pool_can_be_renamed(pool: Daemon, fingerprint: str) -> None:
    launch(pool, fingerprint)
    pool.patch(POOL, {"config": {"lvm.vg_name": "lxdn-renamed"}})
    pool.patch(POOL, {"config": {"lvm.thinpool_name": "pool2"}})
    result = subprocess.check_output(["lvs", "--noheadings", "-o", "lv_name", "lxdn-renamed"], text=True).split()
    assert "pool2" in result and "containers_c1" in result
    write(pool, "kept")
    pool.put(f"{C1}/state", {"action": "restart", "force": True})
    assert read(pool) == "kept"


def _mounted(server: Daemon, path: str, column: str, *options: str) -> str:
    """Return a findmnt column for a volume, in the server's mount namespace."""
    assert server.process is not None
    enter = ["nsenter", "-t", str(server.process.pid), "--mount"]
    target = server.directory / "storage-pools/thin" / path
    return subprocess.check_output([*enter, "findmnt", "-n", *options, "-o", column, target], text=True).strip()


def lv_report(volume: str, fields: str, *options: str) -> list[str]:
    """Return fields of logical volumes, with sizes in bytes."""
    command = ["lvs", "--noheadings", "--units", "b", "--nosuffix", "--options", fields, *options, volume]
    return subprocess.check_output(command, text=True).split()


def wait_until_released(group: str) -> None:
    """Wait until no pool claims a volume group. A slow deletion continues after its response."""
    within(30, "the volume group is released", lambda: not lv_report(group, "vg_tags"))


@pytest.mark.extension("storage_lvm_use_thinpool", "storage_lvm_stripes", "storage_lvm_thinpool_metadata_size")
def test_stripes_and_metadata_size_in_a_shared_volume_group(server: Daemon, tmp_path: Path) -> None:
    require_thin_pools()
    group, pools = "lxdn-striped", "/1.0/storage-pools"
    shared = {"source": group, "volume.size": "32MiB", "volume.lvm.stripes": "2", "volume.lvm.stripes.size": "128KiB"}
    for disk in "ab":
        (tmp_path / disk).mkdir()
    with loop_device(tmp_path / "a") as first, loop_device(tmp_path / "b") as second, ExitStack() as cleanup:
        subprocess.run(["vgcreate", group, first, second], check=True)
        cleanup.callback(subprocess.run, ["vgremove", "--force", "--yes", group], check=True)
        subprocess.run(["lvcreate", "--yes", "--size", "8m", "--name", "foreign", group], check=True)
        with pytest.raises(ApiError, match=r"set lvm\.vg\.force_reuse"):
            server.post(pools, {"name": "striped", "driver": "lvm", "config": shared})
        shared["lvm.vg.force_reuse"] = "true"
        with temporary_pool(server, "striped", "lvm", shared | {"lvm.use_thinpool": "false"}):
            for config, expected in (({}, ["striped", "2", "131072"]), ({"lvm.stripes": "1"}, ["linear", "1", "0"])):
                server.post(f"{pools}/striped/volumes/custom", {"name": "data", "config": config})
                [name] = set(lv_report(group, "lv_name")) - {"foreign"}
                assert lv_report(f"{group}/{name}", "segtype,stripes,stripe_size") == expected
                server.delete(f"{pools}/striped/volumes/custom/data")
        wait_until_released(group)
        with temporary_pool(server, "striped", "lvm", shared | {"lvm.thinpool_metadata_size": "24MiB"}):
            assert lv_report(f"{group}/LXDThinPool", "lv_metadata_size") == [str(24 << 20)]
            assert lv_report(f"{group}/LXDThinPool_tdata", "stripes", "--all")[0] == "2"
            with pytest.raises(ApiError, match="no stripes of its own"):
                server.post(f"{pools}/striped/volumes/custom", {"name": "data", "config": {"lvm.stripes": "2"}})
        wait_until_released(group)
        assert lv_report(group, "lv_name") == ["foreign"]


def test_initial_keys_choose_the_file_system(pool: Daemon, fingerprint: str) -> None:
    initial = {"initial.block.filesystem": "btrfs", "initial.block.mount_options": "noatime"}
    launch(pool, fingerprint, size="512MiB", **initial)
    assert run(pool, "grep", " / btrfs .*noatime", "/proc/mounts") == 0
    pool.put(f"{C1}/state", {"action": "stop", "force": True})
    pool.post(f"{C1}/rebuild", {"source": {"type": "image", "fingerprint": fingerprint}})
    start(pool)
    assert run(pool, "grep", " / btrfs .*noatime", "/proc/mounts") == 0
