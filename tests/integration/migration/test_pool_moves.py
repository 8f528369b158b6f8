"""Moving containers between the pools of one member, including crashes during a move."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pools(cluster: Cluster) -> Iterator[Cluster]:
    """A cluster with the btrfs pool `fast` and the image `padded`, which is slow to copy."""
    for number in (1, 2, 3):
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=1GiB", "--target", f"m{number}")
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    done = cluster[1].call("POST", "/1.0/images", unified(assemble(find_busybox(), padding=24)))
    cluster[1].post("/1.0/images/aliases", {"name": "padded", "target": done["metadata"]["fingerprint"]})
    yield cluster
    cluster[1].delete("/1.0/storage-pools/fast")


@pytest.fixture
def container(pools: Cluster) -> Iterator[str]:
    """A stopped container on m2 whose `mark` contains "second", and "first" in its snapshot `one`."""
    pools[1].lxc("init", "padded", "c1", "--target", "m2")
    _write(pools[1], "first")
    pools[1].lxc("snapshot", "c1", "one")
    _write(pools[1], "second")
    yield "c1"
    for name in ("c1", "c2"):
        pools[1].lxc("delete", "--force", name, check=False)
    assert _paths_of(pools[2], "c1") == _paths_of(pools[2], "c2") == []


def _write(member: Daemon, text: str) -> None:
    member.call("POST", "/1.0/containers/c1/files?path=/root/mark", text.encode())


def _read(member: Daemon, name: str) -> str:
    return member.request("GET", f"/1.0/containers/{name}/files?path=/root/mark")[2].decode()


def _paths_of(member: Daemon, name: str) -> list[str]:
    """List a container's volumes in all pools and the targets of its symlinks."""
    state = member.mounted
    volumes = state.glob(f"storage-pools/*/*/{name}")
    links = [state / kind / name for kind in ("containers", "snapshots")]
    return sorted(
        [str(one.relative_to(state / "storage-pools")) for one in volumes]
        + [str(link.readlink().relative_to(member.directory)) for link in links if link.is_symlink()]
    )


def _expected_paths(pool: str, name: str) -> list[str]:
    parts = [f"{pool}/{kind}/{name}" for kind in ("containers", "snapshots")]
    return sorted([*parts, *(f"storage-pools/{part}" for part in parts)])


@pytest.mark.extension("instance_pool_move")
def test_pool_move_includes_snapshots(pools: Cluster, container: str) -> None:
    profile = pools[1].get("/1.0/profiles/default")
    limited = {"root": {**profile["devices"]["root"], "size": "100MiB"}}
    pools[1].patch("/1.0/profiles/default", {"devices": limited})
    was = pools[1].get("/1.0/containers/c1")
    pools[1].lxc("move", "c1", "--storage", "fast")
    assert _paths_of(pools[2], "c1") == _expected_paths("fast", "c1")
    now = pools[1].get("/1.0/containers/c1")
    disk = {"root": {"type": "disk", "path": "/", "pool": "fast", "size": "100MiB"}}
    assert now == was | {"devices": disk, "expanded_devices": was["expanded_devices"] | disk}
    pools[1].put("/1.0/profiles/default", profile)
    with pytest.raises(ApiError, match="has volumes attached"):
        pools[1].delete("/1.0/storage-pools/fast")
    # Back, under another name; asked through the member itself.
    pools[2].lxc("move", "c1", "c2", "--storage", "default")
    assert _paths_of(pools[2], "c2") == _expected_paths("default", "c2") and _paths_of(pools[2], "c1") == []
    assert _read(pools[1], "c2") == "second"
    pools[1].lxc("restore", "c2", "one")
    assert _read(pools[1], "c2") == "first"
    pools[1].lxc("start", "c2")
    assert pools[1].lxc("exec", "c2", "--", "cat", "/root/mark").stdout == b"first"


@pytest.mark.release
def test_instance_only_pool_move_drops_snapshots(pools: Cluster, container: str) -> None:
    pools[1].lxc("move", container, "c2", "--storage", "fast", "--instance-only")
    assert pools[1].get("/1.0/containers/c2/snapshots") == []
    assert _read(pools[1], "c2") == "second"
    assert _paths_of(pools[2], "c1") == []
    pools[1].lxc("snapshot", "c2", "one")


@pytest.mark.release
def test_invalid_pool_move_is_rejected(pools: Cluster, container: str) -> None:
    def refused(message: str, **fields: object) -> None:
        with pytest.raises(ApiError, match=message):
            pools[1].post("/1.0/containers/c1", {"migration": True, "pool": "fast"} | fields)

    refused("not found", pool="nowhere")
    refused("Invalid instance name", name="-x")
    pools[1].lxc("move", "c1", "--storage", "default")  # A move to its current pool.
    foreign = pools[2].mounted / "storage-pools/fast/containers/c1"
    foreign.mkdir(parents=True)
    refused("an orphaned volume with that name exists")
    foreign.rmdir()
    pools[1].lxc("start", "c1")
    refused("Instance is running. Stop it first")
    assert _paths_of(pools[2], "c1") == _expected_paths("default", "c1")


@pytest.mark.release
def test_move_to_full_pool_leaves_container_in_place(pools: Cluster, container: str) -> None:
    filler = pools[2].mounted / "storage-pools/fast/filler"
    # btrfs frees the space of the earlier tests' subvolumes in the background.
    for scope in ("filesystem", "subvolume", "filesystem"):
        subprocess.run(["btrfs", scope, "sync", filler.parent], check=True)
    with filler.open("wb") as file, pytest.raises(OSError, match="No space left"):
        while True:
            file.write(bytes(1 << 20))
            file.flush()
    with pytest.raises(ApiError, match="No space left"):
        pools[1].post("/1.0/containers/c1", {"migration": True, "pool": "fast"})
    filler.unlink()
    assert _paths_of(pools[2], "c1") == _expected_paths("default", "c1")
    pools[1].lxc("start", "c1")


@pytest.mark.release
@pytest.mark.parametrize("pool", ["fast", "default"], ids=["to btrfs", "to dir"])
def test_crash_during_pool_move_leaves_one_complete_container(pools: Cluster, container: str, pool: str) -> None:
    if pool == "default":
        pools[1].lxc("move", "c1", "--storage", "fast")
    member = pools[2]
    member.request("POST", "/1.0/containers/c1", {"migration": True, "pool": pool})
    within(10, "the transfer has begun", (member.mounted / f"storage-pools/{pool}/containers/c1/rootfs").exists)
    member.kill()
    member.start().wait_ready()
    here = pools[1].get("/1.0/containers/c1")["expanded_devices"]["root"]["pool"]
    within(15, "exactly one complete container exists", lambda: _paths_of(member, "c1") == _expected_paths(here, "c1"))
    assert _read(pools[1], "c1") == "second"
    within(20, "the container starts", lambda: pools[1].put("/1.0/containers/c1/state", {"action": "start"}))


def test_moved_container_survives_power_loss(pools: Cluster, container: str, tmp_path: Path) -> None:
    """The source is deleted, so the copy must be synced to disk."""
    pools[1].lxc("move", "c1", "--storage", "fast")
    assert _on_disk(pools[2], tmp_path / "pool") == "second"
    pools[1].lxc("move", "c1", "--target", "m3")
    assert _on_disk(pools[3], tmp_path / "member") == "second"


@pytest.mark.release
def test_moved_volume_survives_power_loss(pools: Cluster, tmp_path: Path) -> None:
    volumes = "/1.0/storage-pools/{}/volumes/custom{}"
    pools[1].post(volumes.format("default", ""), {"name": "data"})
    (pools[1].directory / "storage-pools/default/custom/default_data/mark").write_text("kept")
    pools[1].post(volumes.format("default", "/data"), {"name": "data", "pool": "fast"})
    assert _on_disk(pools[1], tmp_path / "volume", "custom/default_data/mark") == "kept"
    pools[1].delete(volumes.format("fast", "/data"))


def _on_disk(member: Daemon, directory: Path, path: str = "containers/c1/rootfs/root/mark") -> str:
    """Read a file from the loop file of the pool `fast` with `btrfs restore`, bypassing the mount.

    The copy of the loop file may be torn by background writes, so it is retried. Unsynced data stays in memory for 30
    seconds.
    """
    directory.mkdir()
    mark = directory / path
    for _ in range(5):
        subprocess.run(["cp", "--sparse=always", member.directory / "disks/fast.img", directory / "disk"], check=True)
        arguments = ("btrfs", "restore", "--snapshots", "--ignore-errors", str(directory / "disk"), str(directory))
        subprocess.run(arguments, capture_output=True)
        if mark.exists():
            break
    return mark.read_text()
