"""Containers on ZFS. Requires the kernel module, which scripts/lab provides."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.offsite import BACKUPS, TARGETS, add_target
from tests.harness.pools import (
    C1,
    check_default_size,
    check_refresh_of_copy,
    check_restore_after_restart,
    create,
    read,
    start,
    temporary_pool,
    write,
)
from tests.harness.requirements import require_zfs
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE
from tests.harness.zfs import MIB, assert_room, fill, run, zpool

pytestmark = pytest.mark.lab

POOLS = "/1.0/storage-pools"
NAME = "lxdn-tank"


@pytest.fixture
def pool(server: Daemon) -> Iterator[Daemon]:
    """A server with the ZFS pool `tank`, which is deleted afterwards with its contents."""
    require_zfs()
    with temporary_pool(server, "tank", "zfs", {"size": "2GiB", "zfs.pool_name": NAME}) as created:
        yield created


def dataset_property(dataset: str, name: str) -> str:
    """Return a property of a dataset in the pool."""
    return subprocess.check_output(["zfs", "get", "-Hp", "-o", "value", name, f"{NAME}/{dataset}"], text=True).strip()


def test_snapshot_restore_after_daemon_restart(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    start(pool)
    check_restore_after_restart(pool)


def test_copy_is_refreshed(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    start(pool)
    check_refresh_of_copy(pool)


def test_new_volumes_get_the_default_size_of_the_pool(pool: Daemon, fingerprint: str) -> None:
    check_default_size(pool, "tank", fingerprint)


@pytest.mark.extension("storage_zfs_remove_snapshots")
def test_restore_deletes_newer_snapshots_only_if_allowed(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    for number in range(3):
        write(pool, str(number))
        pool.post(f"{C1}/snapshots", {"name": f"s{number}"})
    pool.put(C1, {"restore": "s2"})
    with pytest.raises(ApiError, match="can only restore from the latest snapshot"):
        pool.put(C1, {"restore": "s0"})
    assert read(pool) == "2"
    pool.patch(f"{POOLS}/tank/volumes/container/c1", {"config": {"zfs.remove_snapshots": "true"}})
    pool.put(C1, {"restore": "s0"})
    assert read(pool) == "0"
    assert pool.get(f"{C1}/snapshots") == [f"{C1}/snapshots/s0"]


def test_restore_deletes_more_snapshots_than_fit_one_transaction(pool: Daemon, fingerprint: str) -> None:
    """Regression: an oversized transaction must not leave the files restored and the records unchanged."""
    create(pool, "tank", "c1", fingerprint)
    pool.post(f"{C1}/snapshots", {"name": "first"})
    pool.patch(C1, {"config": {"user.large": "x" * 200_000}})
    for number in range(6):
        pool.post(f"{C1}/snapshots", {"name": f"s{number}"})
    pool.patch(f"{POOLS}/tank/volumes/container/c1", {"config": {"zfs.remove_snapshots": "true"}})
    pool.put(C1, {"restore": "first"})
    assert pool.get(f"{C1}/snapshots") == [f"{C1}/snapshots/first"]


@pytest.mark.extension("storage_zfs_use_refquota")
def test_use_refquota_excludes_snapshots_from_quota(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint, size="1GiB")
    assert (dataset_property("containers/c1", "quota"), dataset_property("containers/c1", "refquota")) == (
        str(1 << 30),
        "0",
    )
    pool.patch(f"{POOLS}/tank", {"config": {"volume.zfs.use_refquota": "true"}})
    create(pool, "tank", "c2", fingerprint, size="1GiB")
    assert (dataset_property("containers/c2", "quota"), dataset_property("containers/c2", "refquota")) == (
        "0",
        str(1 << 30),
    )


@pytest.mark.extension("storage_zfs_clone_copy")
def test_copies_are_clones_unless_clone_copy_is_off(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    write(pool, "kept")
    pool.post("/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}})
    assert dataset_property("containers/c2", "origin").startswith(f"{NAME}/containers/c1@")
    pool.patch(f"{POOLS}/tank", {"config": {"zfs.clone_copy": "false"}})
    pool.post("/1.0/containers", {"name": "c3", "source": {"type": "copy", "source": "c1"}})
    assert dataset_property("containers/c3", "origin") == "-"
    pool.delete(C1)
    assert [read(pool, name) for name in ("c2", "c3")] == ["kept", "kept"]
    result = subprocess.check_output(["zfs", "list", "-Hr", "-o", "name", f"{NAME}/containers"], text=True).split()
    assert result == [f"{NAME}/containers", f"{NAME}/containers/c2", f"{NAME}/containers/c3"]


def test_container_and_volume_move_to_another_pool_as_streams(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    write(pool, "before")
    pool.post(f"{C1}/snapshots", {"name": "s1"})
    write(pool, "after")
    pool.post(f"{POOLS}/tank/volumes/custom", {"name": "data"})
    (pool.mounted / "storage-pools/tank/custom/default_data/note").write_text("kept")
    pool.post(POOLS, {"name": "other", "driver": "zfs", "config": {"size": "1GiB", "zfs.pool_name": "lxdn-other"}})
    pool.post(C1, {"migration": True, "pool": "other"})
    pool.post(f"{POOLS}/tank/volumes/custom/data", {"name": "data", "pool": "other"})
    origin = subprocess.check_output(["zfs", "list", "-H", "-o", "origin", "lxdn-other/snapshots/c1:s1"], text=True)
    assert origin.startswith("lxdn-other/containers/c1@")
    assert (pool.mounted / "storage-pools/other/custom/default_data/note").read_text() == "kept"
    assert read(pool) == "after"
    pool.put(C1, {"restore": "s1"})
    assert read(pool) == "before"
    for url in (C1, f"{POOLS}/other/volumes/custom/data", f"{POOLS}/other"):
        pool.delete(url)


def test_image_volume_is_deleted_while_its_clone_is_at_quota(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint, size="32MiB")
    pool.put(f"{C1}/state", {"action": "start"})
    large = ["dd", "if=/dev/urandom", "of=/root/large", "bs=1M", "count=64"]
    assert pool.post(f"{C1}/exec", {"command": large})["metadata"]["return"] != 0
    pool.delete(f"{POOLS}/tank/volumes/image/{fingerprint}")
    assert fingerprint not in dataset_property("containers/c1", "origin")
    assert int(dataset_property("containers/c1", "quota")) == 32 * MIB
    more = ["dd", "if=/dev/urandom", "of=/root/more", "bs=1M", "count=2"]
    assert pool.post(f"{C1}/exec", {"command": more})["metadata"]["return"] != 0


def test_quota_holds_through_copy_refresh_rebuild_and_restart(pool: Daemon, fingerprint: str) -> None:
    top = pool.mounted / "storage-pools/tank"
    root = top / "containers/c1/rootfs"
    create(pool, "tank", "a", fingerprint, size="8MiB")
    pool.lxc("copy", "a", "c1")
    fill(top / "containers/a/rootfs/data", 4)
    pool.lxc("copy", "a", "c1", "--refresh")
    pool.lxc("config", "device", "set", "a", "root", "size=16MiB")
    fill(top / "containers/a/rootfs/more", 7)
    with pytest.raises(AssertionError, match="Increase the size first"):
        pool.lxc("copy", "a", "c1", "--refresh")
    pool.lxc("delete", "a")
    assert int(dataset_property("containers/c1", "quota")) == 8 * MIB
    assert_room(root, 4)
    pool.post(f"{C1}/rebuild", {"source": {"type": "image", "fingerprint": fingerprint}})
    assert_room(root, 8)

    pool.post(f"{POOLS}/tank/volumes/custom", {"name": "data", "config": {"size": "8MiB"}})
    pool.terminate()
    datasets = ("containers/c1", "custom/default_data")
    for dataset in datasets:  # As if their sizes had never been applied.
        run("zfs", "inherit", "lxd-node:quota", f"{NAME}/{dataset}")
        run("zfs", "set", "quota=80M", f"{NAME}/{dataset}")
    pool.start().wait_ready()
    within(30, "the repair", lambda: {int(dataset_property(one, "quota")) for one in datasets} == {8 * MIB})
    pool.delete(f"{POOLS}/tank/volumes/custom/data")


def test_restore_refresh_and_rebuild_keep_held_snapshots_and_properties(pool: Daemon, fingerprint: str) -> None:
    dataset = f"{NAME}/containers/c1"
    create(pool, "tank", "c1", fingerprint, size="32MiB")
    write(pool, "before")
    pool.post(f"{C1}/snapshots", {"name": "s1"})
    write(pool, "after")
    pool.lxc("copy", "c1", "c2")
    run("zfs", "snapshot", f"{dataset}@daily")
    run("zfs", "hold", "backup", f"{dataset}@daily")
    run("zfs", "set", "com.example:backup=yes", dataset)
    pool.lxc("restore", "c1", "s1")
    assert read(pool) == "before"
    pool.lxc("copy", "c2", "c1", "--refresh")
    assert read(pool) == "after"
    pool.post(f"{C1}/rebuild", {"source": {"type": "image", "fingerprint": fingerprint}})
    assert "note" not in pool.get(f"{C1}/files?path=/root")
    start(pool)
    assert dataset_property("containers/c1", "com.example:backup") == "yes"
    run("zfs", "snapshot", f"{dataset}@next")
    run("zfs", "send", "-n", "-i", "@daily", f"{dataset}@next")
    run("zfs", "release", "backup", f"{dataset}@daily")


def test_backup_replaces_volumes_only_if_their_snapshots_fit(pool: Daemon, fingerprint: str, tmp_path: Path) -> None:
    volume = f"{POOLS}/tank/volumes/custom/data"
    add_target(pool, "vault", tmp_path / "vault")
    create(pool, "tank", "c1", fingerprint)
    pool.post(f"{POOLS}/tank/volumes/custom", {"name": "data", "config": {"size": "12MiB"}})
    pool.patch(C1, {"devices": {"data": {"type": "disk", "pool": "tank", "source": "data", "path": "/data"}}})
    rows = pool.mounted / "storage-pools/tank/custom/default_data/rows"
    saved = os.urandom(7 * MIB)
    rows.write_bytes(saved)
    write(pool, "old")
    url = f"{BACKUPS}/{pool.call('POST', BACKUPS, {'name': 'c1'}, timeout=300)['metadata']['backups'][0]}/restore"
    rows.write_bytes(os.urandom(7 * MIB))
    write(pool, "new")
    with pytest.raises(ApiError, match="use --no-snapshot"):
        pool.call("POST", url, {"replace": True}, timeout=300)
    assert (read(pool), pool.get(f"{volume}/snapshots")) == ("new", [])

    pool.patch(volume, {"config": {"size": "20MiB"}})
    kept = pool.call("POST", url, {"replace": True}, timeout=300)["metadata"]["snapshot"]
    assert (read(pool), rows.read_bytes() == saved) == ("old", True)
    pool.put(C1, {"restore": kept})
    assert read(pool) == "new"
    pool.delete(f"{TARGETS}/vault")
    pool.delete(C1)
    pool.delete(volume)


def test_refused_restore_leaves_volumes_usable_and_is_not_retried(pool: Daemon, fingerprint: str) -> None:
    volume = f"{POOLS}/tank/volumes/custom/data"
    datasets = {C1: "containers/c1", volume: "custom/default_data"}
    create(pool, "tank", "c1", fingerprint, size="8MiB")
    start(pool)
    pool.post(f"{POOLS}/tank/volumes/custom", {"name": "data", "config": {"size": "8MiB"}})
    for url, dataset in datasets.items():
        file = pool.mounted / "storage-pools/tank" / dataset / "large"
        fill(file, 5)
        pool.post(f"{url}/snapshots", {"name": "s1"})
        file.unlink()
        run("zfs", "snapshot", f"{NAME}/{dataset}@daily")
        with pytest.raises(ApiError, match="which are unchanged: with its snapshots"):
            pool.put(url, {"restore": "s1"})
        run("zfs", "destroy", f"{NAME}/{dataset}@daily")
    assert pool.get(C1)["status"] == "Running"
    pool.terminate()
    pool.start().wait_ready()
    pool.lxc("storage", "volume", "attach", "tank", "data", "c1", "/srv")
    assert not any((pool.mounted / "storage-pools/tank" / one / "large").exists() for one in datasets.values())
    pool.lxc("storage", "volume", "detach", "tank", "data", "c1")
    pool.delete(volume)


def test_deletion_that_a_hold_prevents_changes_nothing(pool: Daemon, fingerprint: str) -> None:
    volume = f"{POOLS}/tank/volumes/custom/data"
    create(pool, "tank", "c1", fingerprint)
    pool.post(f"{POOLS}/tank/volumes/custom", {"name": "data"})
    for url in (C1, volume):
        pool.post(f"{url}/snapshots", {"name": "s1"})
    run("zfs", "snapshot", "-r", f"{NAME}@daily")
    run("zfs", "hold", "-r", "backup", f"{NAME}@daily")
    try:
        for url in (C1, volume):
            for deleted in (url, f"{url}/snapshots/s1"):
                with pytest.raises(ApiError, match=r"hold on .*@daily"):
                    pool.delete(deleted)
    finally:
        run("zfs", "release", "-r", "backup", f"{NAME}@daily")
    write(pool, "new")
    pool.terminate()
    pool.start().wait_ready()
    assert read(pool) == "new"
    for url in (C1, volume):
        assert pool.get(f"{url}/snapshots") == [f"{url}/snapshots/s1"]
    pool.delete(volume)


def test_instance_whose_deletion_has_failed_does_not_start(pool: Daemon, fingerprint: str) -> None:
    """The deletion is retried, and would delete what the instance has written."""
    create(pool, "tank", "c1", fingerprint)
    with (pool.mounted / "storage-pools/tank/containers/c1/busy").open("w"):
        with pytest.raises(ApiError, match="busy"):
            pool.delete(C1)
        with pytest.raises(ApiError, match='running a "delete" operation'):
            start(pool)
    within(60, "the deletion ends", lambda: C1 not in pool.get("/1.0/containers"))


def test_locked_pool_is_reported_and_works_once_its_key_is_loaded(
    server: Daemon, fingerprint: str, tmp_path: Path
) -> None:
    require_zfs()
    with zpool(tmp_path, NAME, key=True), temporary_pool(server, "tank", "zfs", {"source": f"{NAME}/pool"}):
        create(server, "tank", "c1", fingerprint)
        server.post(f"{POOLS}/tank/volumes/custom", {"name": "data"})
        note = "storage-pools/tank/custom/default_data/note"
        (server.mounted / note).write_text("kept")
        assert server.process is not None
        for dataset in ("containers/c1", "custom/default_data"):  # As after a reboot.
            run("nsenter", "--target", str(server.process.pid), "--mount", "umount", f"{NAME}/pool/{dataset}")
        server.terminate()
        run("zfs", "unload-key", NAME)
        server.start().wait_ready()
        locked = f'is locked.*"zfs load-key {NAME}"'
        within(30, "the status", lambda: server.get(f"{POOLS}/tank")["status"] == "Unavailable")
        with pytest.raises(ApiError, match=locked):
            start(server)
        assert f"zfs load-key {NAME}" in " ".join(server.doctor().split())

        run("zfs", "load-key", NAME)
        start(server)
        assert (server.mounted / note).read_text() == "kept"
        assert server.get(f"{POOLS}/tank")["status"] == "Created"
        server.delete(f"{POOLS}/tank/volumes/custom/data")


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Two members. A third would take minutes in the lab."""
    created = Cluster(directory / "c", 2, PREFIX + "c")
    try:
        yield created.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        created.stop()


def test_member_move_sends_shared_data_once(cluster: Cluster, cluster_fingerprint: str) -> None:
    require_zfs()
    here, present = cluster.members
    for member in cluster.members:
        config = {"size": "1GiB", "zfs.pool_name": f"{NAME}-{member.name}"}
        here.post(f"{POOLS}?target={member.name}", {"name": "tank", "driver": "zfs", "config": config})
    here.post(POOLS, {"name": "tank", "driver": "zfs"})
    root = {"type": "disk", "path": "/", "pool": "tank"}
    wanted = {"source": {"type": "image", "fingerprint": cluster_fingerprint}, "devices": {"root": root}}
    here.post(f"/1.0/containers?target={here.name}", {"name": "c1"} | wanted)
    large, path = os.urandom(30 << 20), f"{C1}/files?path=/root/large"
    here.call("POST", path, large)
    for number in range(3):
        write(here, str(number))
        here.post(f"{C1}/snapshots", {"name": f"s{number}"})
    write(here, "now")
    before = cluster.switch.bytes_transferred(2)

    here.post(f"{C1}?target={present.name}", {"name": "c1", "migration": True})

    assert len(large) < cluster.switch.bytes_transferred(2) - before < 1.5 * len(large)
    assert present.get(C1)["location"] == present.name
    assert present.request("GET", path)[2] == large
    assert read(present) == "now"
    for number in reversed(range(3)):
        present.put(C1, {"restore": f"s{number}"})
        assert read(present) == str(number)
        present.delete(f"{C1}/snapshots/s{number}")
    present.delete(C1)
    present.delete(f"{POOLS}/tank")


@pytest.mark.extension("storage_zfs_blocksize", "storage_zfs_reserve_space", "storage_zfs_clone_copy_rebase")
def test_record_size_reservation_and_rebased_copies(pool: Daemon, fingerprint: str) -> None:
    settings = {"volume.zfs.blocksize": "16KiB", "volume.zfs.reserve_space": "true", "zfs.clone_copy": "rebase"}
    pool.patch(f"{POOLS}/tank", {"config": settings})
    create(pool, "tank", "c1", fingerprint, size="100MiB")
    assert dataset_property("containers/c1", "recordsize") == str(16 << 10)
    assert dataset_property("containers/c1", "reservation") == str(100 << 20)
    write(pool, "copied")
    pool.post("/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}})
    assert dataset_property("containers/c2", "origin").startswith(f"{NAME}/images/")
    assert read(pool, "c2") == "copied"

    url = f"{POOLS}/tank/volumes/custom"
    pool.post(url, {"name": "data", "config": {"size": "50MiB", "zfs.blocksize": "8KiB", "zfs.use_refquota": "true"}})
    names = subprocess.check_output(["zfs", "list", "-Hro", "name", f"{NAME}/custom"], text=True).split()
    dataset = names[-1].removeprefix(f"{NAME}/")
    assert [dataset_property(dataset, name) for name in ("recordsize", "refreservation")] == ["8192", str(50 << 20)]
    pool.patch(f"{url}/data", {"config": {"size": "20MiB", "zfs.blocksize": "32KiB", "zfs.reserve_space": "false"}})
    assert [dataset_property(dataset, name) for name in ("recordsize", "refreservation")] == ["32768", "0"]
    pool.delete(f"{url}/data")


def test_initial_keys_configure_the_root_volume(pool: Daemon, fingerprint: str) -> None:
    initial = {"initial.zfs.blocksize": "16KiB", "initial.zfs.use_refquota": "true"}
    create(pool, "tank", "c1", fingerprint, size="100MiB", **initial)
    start(pool)
    assert dataset_property("containers/c1", "recordsize") == str(16 << 10)
    assert dataset_property("containers/c1", "refquota") == str(100 * MIB)
    assert pool.get(f"{C1}/state")["disk"]["root"]["total"] == 100 * MIB


@pytest.mark.extension("storage_zfs_export")
def test_shutdown_exports_the_zpool_unless_disabled(pool: Daemon, fingerprint: str) -> None:
    create(pool, "tank", "c1", fingerprint)
    write(pool, "kept")
    for export in ("true", "false"):
        pool.patch(f"{POOLS}/tank", {"config": {"zfs.export": export}})
        pool.command("shutdown")
        is_imported = subprocess.run(["zpool", "list", NAME], capture_output=True).returncode == 0
        pool.start().wait_ready()
        assert (is_imported, read(pool)) == (export == "false", "kept")
