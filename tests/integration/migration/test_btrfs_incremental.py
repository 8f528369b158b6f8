"""Incremental container moves between btrfs pools, and the replicas that they cache."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow
LARGE, SMALL = 20 << 20, 1 << 20
FILES = "/1.0/containers/c1/files?path=/root"


class MovingContainer:
    """The container c1 on m2 with two snapshots. Each of the three volumes has its own large file."""

    def __init__(self, cluster: Cluster, fingerprint: str) -> None:
        self.cluster, self.lxc = cluster, cluster[1].lxc
        self.files: dict[str, bytes] = {}
        self.snapshots: dict[str, dict[str, bytes]] = {}
        self.lxc("init", fingerprint, "c1", "--storage", "fast", "--target", "m2")
        for name in ("s0", "s1"):
            self.write("large", LARGE)
            self.snapshot(name)
        self.write("large", LARGE)

    def write(self, name: str, size: int = 100) -> None:
        self.files[name] = os.urandom(size)
        self.cluster[1].call("POST", f"{FILES}/{name}", self.files[name])

    def snapshot(self, name: str) -> None:
        self.lxc("snapshot", "c1", name)
        self.snapshots[name] = dict(self.files)

    def move(self, member: int) -> int:
        """Move the container, verify its files and return the bytes transferred on the target's link."""
        before = self.cluster.switch.bytes_transferred(member)
        self.lxc("move", "c1", "--target", f"m{member}")
        passed = self.cluster.switch.bytes_transferred(member) - before
        self.check(member)
        return passed

    def check(self, member: int, pool: str = "fast", name: str = "c1") -> None:
        wanted = {f"snapshots/{name}/{one}": files for one, files in self.snapshots.items()}
        for volume, files in (wanted | {f"containers/{name}": self.files}).items():
            directory = self.cluster[member].mounted / "storage-pools" / pool / volume / "rootfs/root"
            is_same = {path.name: path.read_bytes() for path in directory.iterdir()} == files
            assert is_same, volume

    def cached(self, member: int) -> list[Path]:
        """List a member's sets of copies: the cached replica, or the parents of the move back."""
        return list((self.cluster[member].mounted / "storage-pools/fast/images").glob(".*"))

    def wait_for_empty_cache(self) -> None:
        within(30, "the move cache is empty", lambda: not self.cached(2) and not self.cached(3))


@pytest.fixture
def c1(cluster: Cluster, cluster_fingerprint: str) -> Iterator[MovingContainer]:
    _make_pool(cluster, "fast")
    yield MovingContainer(cluster, cluster_fingerprint)
    for name in cluster[1].lxc("list", "--format", "csv", "--columns", "n").stdout.decode().split():
        cluster[1].lxc("delete", "--force", name)
    for url in set(cluster[1].get("/1.0/storage-pools")) - {"/1.0/storage-pools/default"}:
        cluster[1].delete(url)


def _make_pool(cluster: Cluster, name: str) -> None:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", name, "btrfs", "size=512MiB", "--target", member.name)
    cluster[1].lxc("storage", "create", name, "btrfs")


def test_second_move_transfers_only_changes(c1: MovingContainer) -> None:
    assert c1.move(3) > 3 * LARGE
    c1.write("one")
    c1.snapshot("s2")
    c1.write("two")
    assert c1.move(2) < SMALL
    c1.lxc("delete", "c1/s0")
    c1.lxc("rename", "c1/s1", "c1/s0")
    c1.snapshots["s0"] = c1.snapshots.pop("s1")
    c1.cluster[3].terminate()
    c1.cluster[3].start().wait_ready()
    assert c1.move(3) < SMALL
    within(5, "each member has one set", lambda: len(c1.cached(2)) == len(c1.cached(3)) == 1)
    c1.lxc("delete", "c1")
    c1.wait_for_empty_cache()


@pytest.mark.release
def test_incremental_move_is_complete_after_restore_or_third_member(c1: MovingContainer) -> None:
    c1.write("one")
    c1.move(3)
    c1.lxc("restore", "c1", "s0")
    c1.files = dict(c1.snapshots["s0"])
    c1.write("two")
    assert c1.move(2) < LARGE + SMALL
    c1.move(1)
    c1.write("three")
    c1.move(3)


@pytest.mark.release
def test_reflinked_file_is_not_transferred_again(c1: MovingContainer) -> None:
    c1.move(3)
    directory = c1.cluster[3].mounted / "storage-pools/fast/containers/c1/rootfs/root"
    run("cp", "--reflink=always", str(directory / "large"), str(directory / "copy"))
    (directory / "large").unlink()
    c1.files["copy"] = c1.files.pop("large")
    assert c1.move(2) < SMALL
    assert c1.move(3) < SMALL


@pytest.mark.release
def test_nested_subvolumes_move_incrementally(c1: MovingContainer) -> None:
    def volume(member: int, name: str = "containers/c1") -> Path:
        return c1.cluster[member].mounted / "storage-pools/fast" / name

    create_nested_subvolumes(volume(2))
    (volume(2) / "rootfs/a/large").write_bytes(large := os.urandom(LARGE))
    c1.snapshot("s2")
    assert 4 * LARGE < c1.move(3) < 5 * LARGE
    for source, target in ((3, 2), (2, 3)):
        (volume(source) / "rootfs/a/mark").write_text(str(source))
        assert c1.move(target) < SMALL
        assert subvolume_layout(volume(target)) == subvolume_layout(volume(target, "snapshots/c1/s2")) == NESTED
        assert (volume(target) / "rootfs/a/mark").read_text() == str(source)
        assert (volume(target) / "rootfs/a/large").read_bytes() == large


def test_move_is_refused_before_its_data_is_sent(c1: MovingContainer) -> None:
    orphan = c1.cluster[3].mounted / "storage-pools/fast/containers/c1"
    orphan.parent.mkdir(exist_ok=True)
    subvolumes.create(orphan)
    before = c1.cluster.switch.bytes_transferred(3)
    with pytest.raises(ApiError, match="an orphaned volume with that name exists"):
        c1.cluster[1].post("/1.0/instances/c1?target=m3", {"name": "c1", "migration": True})
    assert c1.cluster.switch.bytes_transferred(3) - before < LARGE
    subvolumes.delete(orphan)
    c1.move(3)


def test_failed_send_names_the_source_member(c1: MovingContainer, directory: Path) -> None:
    broken = directory / "broken/btrfs"
    broken.parent.mkdir()
    real = shutil.which("btrfs")
    broken.write_text(f'#!/bin/sh\ncase " $* " in *" send "*) echo bad sector >&2; exit 1; esac\nexec {real} "$@"\n')
    broken.chmod(0o755)
    source = c1.cluster[2]
    source.terminate()
    source.extra["PATH"] = f"{broken.parent}:{os.environ['PATH']}"
    source.start().wait_ready()
    del source.extra["PATH"]
    with pytest.raises(ApiError, match=r"(?s)On the source member: .*bad sector.*On the target member: "):
        c1.cluster[1].post("/1.0/instances/c1?target=m3", {"name": "c1", "migration": True})
    broken.write_text(f'#!/bin/sh\nexec {real} "$@"\n')
    c1.move(3)


@pytest.mark.release
def test_damaged_cached_parent_falls_back_to_full_transfer(c1: MovingContainer) -> None:
    c1.move(3)
    [base] = c1.cached(2)
    for copy in base.glob("*/0"):
        subvolumes.delete(copy)
    assert c1.move(2) > 3 * LARGE
    assert c1.move(3) < SMALL


@pytest.mark.release
def test_move_cache_is_dropped_when_pool_is_half_full(c1: MovingContainer) -> None:
    c1.write("more", 200 << 20)
    c1.move(3)
    c1.wait_for_empty_cache()


def test_move_cache_expires(c1: MovingContainer) -> None:
    c1.move(3)
    assert c1.cached(2) and c1.cached(3)
    c1.lxc("config", "set", "cluster.move_cache_expiry", "0")
    c1.wait_for_empty_cache()
    c1.lxc("config", "unset", "cluster.move_cache_expiry")


@pytest.mark.release
def test_snapshots_share_extents_after_transfer_to_another_pool(c1: MovingContainer) -> None:
    def used() -> int:
        return int(c1.cluster[1].get("/1.0/storage-pools/other/resources?target=m2")["space"]["used"])

    _make_pool(c1.cluster, "other")
    for name in ("s2", "s3", "s4"):
        c1.snapshot(name)
    c1.lxc("start", "c1")
    c1.lxc("copy", "c1", "c2", "--storage", "other", "--target", "m2")
    c1.check(2, "other", "c2")
    assert 3 * LARGE < used() < 4 * LARGE
    c1.lxc("stop", "--force", "c1")
    c1.lxc("move", "c1", "--storage", "other")
    c1.check(2, "other")
    assert 6 * LARGE < used() < 8 * LARGE
    c1.lxc("start", "c1", "c2")
