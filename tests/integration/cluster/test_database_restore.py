"""Restoring database backups taken during an operation, or on a server that lost its database."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow

_POOLS, _CONTAINERS = "/1.0/storage-pools", "/1.0/containers"
_VOLUMES = f"{_POOLS}/default/volumes/custom"
_EMPTY = {"name": "work", "source": {"type": "none"}}


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A one-member cluster whose storage operations can be paused, and a server to join it."""
    created = Cluster(directory / short_name(tmp_path), 2, PREFIX + "s")
    created[1].program = patched_daemon(faults.hold_volume_directories)
    try:
        created.start()[1].bootstrap(storage_pools=[POOL], profiles=[ROOT_ALONE])
        yield created
    finally:
        created.stop()


@contextmanager
def _restored(server: Daemon, method: str, path: str, body: object = None) -> Iterator[None]:
    """Take a backup during a request, run the block after the request, then restore and restart."""
    flag, waits = Path(f"{server.directory}.hold"), Path(f"{server.directory}.holds")
    flag.touch()
    with ThreadPoolExecutor() as threads:
        response = threads.submit(server.call, method, path, body)
        try:
            within(10, "the request is paused", waits.exists)
            backup = server.request("GET", "/internal/cluster/backup")[2]
        finally:
            flag.unlink()
        response.result()
    yield
    server.post("/internal/cluster/restore", backup)
    server.terminate()
    server.start().wait_ready()


def _write(server: Daemon, volume: str) -> Path:
    data = server.directory / "storage-pools" / volume / "data"
    data.write_text("precious")
    return data


def _adopt(server: Daemon, data: Path) -> None:
    server.command("adopt", "--yes")
    assert data.read_text() == "precious"


@pytest.mark.release
def test_volume_pending_in_backup_keeps_its_data(two: Cluster) -> None:
    with _restored(two[1], "POST", _VOLUMES, {"name": "work"}):
        data = _write(two[1], "default/custom/default_work")
    _adopt(two[1], data)
    assert two[1].get(f"{_VOLUMES}/work")


@pytest.mark.release
def test_snapshot_pending_in_backup_keeps_its_data(two: Cluster) -> None:
    two[1].post(_CONTAINERS, _EMPTY)
    _write(two[1], "default/containers/work/rootfs")
    with _restored(two[1], "POST", f"{_CONTAINERS}/work/snapshots", {"name": "first"}):
        (data,) = two[1].directory.glob("storage-pools/default/*/work/first/rootfs/data")
    _adopt(two[1], data)
    assert two[1].get(f"{_CONTAINERS}/work/snapshots/first")


@pytest.mark.release
def test_volume_snapshot_pending_in_backup_keeps_its_data(two: Cluster) -> None:
    two[1].post(_VOLUMES, {"name": "work"})
    _write(two[1], "default/custom/default_work")
    with _restored(two[1], "POST", f"{_VOLUMES}/work/snapshots", {"name": "first"}):
        (data,) = two[1].directory.glob("storage-pools/default/custom?*/*/data")
    _adopt(two[1], data)
    assert two[1].get(f"{_VOLUMES}/work/snapshots/first")


@pytest.mark.release
def test_container_recreated_after_backed_up_delete_keeps_data(two: Cluster) -> None:
    two[1].post(_CONTAINERS, _EMPTY)
    with _restored(two[1], "DELETE", f"{_CONTAINERS}/work"):
        two[1].post(_CONTAINERS, _EMPTY)
        data = _write(two[1], "default/containers/work/rootfs")
    _adopt(two[1], data)
    assert two[1].get(f"{_CONTAINERS}/work")


@pytest.mark.release
def test_pool_recreated_after_backed_up_delete_keeps_data(two: Cluster) -> None:
    pool = {"name": "other", "driver": "dir"}
    two[1].post(_POOLS, pool)
    with _restored(two[1], "DELETE", f"{_POOLS}/other"):
        two[1].post(_POOLS, pool)
        two[1].post(f"{_POOLS}/other/volumes/custom", {"name": "work"})
        data = _write(two[1], "other/custom/default_work")
    assert data.read_text() == "precious"


@pytest.mark.release
def test_container_moving_in_backup_is_not_left_busy(two: Cluster) -> None:
    two[1].post(_POOLS, {"name": "other", "driver": "dir"})
    two[1].post(_CONTAINERS, _EMPTY)
    with _restored(two[1], "POST", f"{_CONTAINERS}/work", {"name": "work", "migration": True, "pool": "other"}):
        data = _write(two[1], "other/containers/work/rootfs")
    _adopt(two[1], data)  # The backup has the container in the pool that it has left.
    two[1].delete(f"{_CONTAINERS}/work")


@pytest.mark.release
def test_container_whose_move_was_undone_since_backup_is_not_left_busy(two: Cluster) -> None:
    two[1].post(_POOLS, {"name": "other", "driver": "dir"})
    two[1].post(_CONTAINERS, _EMPTY)
    with _restored(two[1], "POST", f"{_CONTAINERS}/work", {"name": "work", "migration": True, "pool": "other"}):
        two[1].post(f"{_CONTAINERS}/work", {"name": "work", "migration": True, "pool": "default"})
    two[1].delete(f"{_CONTAINERS}/work")


def test_restore_without_database_keeps_certificate_and_is_joinable(two: Cluster) -> None:
    """The backup lacks a cluster key that was never replaced, and a start without a database deletes it."""
    first = two[1]
    backup = first.request("GET", "/internal/cluster/backup")[2]
    first.terminate()
    shutil.rmtree(first.directory / "raft")
    for lost in ("server.crt", "server.key"):
        (first.directory / lost).unlink()
    first.start().wait_ready()
    info = first.get("/1.0")["environment"]["certificate"]
    first.post("/internal/cluster/restore", backup)
    within(10, "the server has its own key", lambda: (first.directory / "server.crt").read_text() != info)
    first.terminate()
    first.start().wait_ready()
    assert first.get("/1.0")["environment"]["certificate"] == info
    assert first.get("/1.0/cluster")["server_name"] == "m1"
    two.join(two[2])


@pytest.mark.release
def test_members_joined_after_backup_do_not_form_second_cluster(directory: Path) -> None:
    created = Cluster(directory / "since", 3, PREFIX + "s")
    try:
        first, *later = created.start().members
        first.bootstrap(storage_pools=[POOL])
        backup = first.request("GET", "/internal/cluster/backup")[2]
        for member in later:
            created.join(member)
        within(15, "there are three voters", lambda: len(first.get("/internal/cluster/status")["raft"]["voters"]) == 3)
        first.post("/internal/cluster/restore", backup)
        within(
            10,
            "m2 reports its exclusion",
            lambda: b"no longer part of" in later[0].request("GET", "/1.0/cluster/members/m2")[2],
        )
        with pytest.raises(ApiError, match="no longer includes this server"):
            later[0].post(_POOLS, {"name": "other", "driver": "dir"})
    finally:
        created.stop()
