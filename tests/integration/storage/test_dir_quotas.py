"""Project quotas on `dir` pools. They need a kernel with ext4's quota format, which scripts/lab provides."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.block import loop_device
from tests.harness.daemons import Daemon
from tests.harness.pools import C1, check_default_size, check_refresh_of_copy, create, start, temporary_pool

pytestmark = pytest.mark.lab


@pytest.fixture
def pool(server: Daemon, tmp_path: Path) -> Iterator[Daemon]:
    """A server with the pool `limited` on a file system with project quotas."""
    assert server.process is not None
    enter, top = ("nsenter", "--target", str(server.process.pid), "--mount"), server.directory.with_name("quotas")
    top.mkdir(exist_ok=True)
    with loop_device(tmp_path) as device:
        subprocess.run(["mkfs.ext4", "-q", "-I", "256", "-O", "project,quota", device], check=True)
        if subprocess.run([*enter, "mount", "-o", "prjquota", device, top]).returncode:
            pytest.skip("this kernel has no project quotas")
        try:
            with temporary_pool(server, "limited", "dir", {"source": f"{top}/pool"}):
                yield server
        finally:
            subprocess.run([*enter, "umount", "--lazy", top], check=True)


def test_root_disk_and_volume_are_limited(pool: Daemon, fingerprint: str) -> None:
    def can_write(path: str) -> bool:
        script = f"dd if=/dev/zero of={path} bs=1M count=30; status=$?; rm {path}; exit $status"
        return pool.lxc("exec", "c1", "--", "sh", "-c", script, check=False).returncode == 0

    create(pool, "limited", "c1", fingerprint, size="20MiB")
    pool.lxc("storage", "volume", "create", "limited", "data", "size=10MiB")
    pool.lxc("storage", "volume", "attach", "limited", "data", "c1", "/mnt")
    start(pool)
    assert not can_write("/large") and not can_write("/mnt/large")
    pool.lxc("stop", "--force", "c1")
    pool.lxc("snapshot", "c1", "limited")
    pool.lxc("restore", "c1", "limited")
    pool.lxc("delete", "c1/limited")
    pool.lxc("storage", "volume", "snapshot", "limited", "data", "limited")
    pool.lxc("storage", "volume", "restore", "limited", "data", "limited")
    start(pool)
    assert not can_write("/large") and not can_write("/mnt/large"), "a restore has lost the limit"
    assert 0 < pool.get(f"{C1}/state")["disk"]["root"]["usage"] < 20 << 20
    assert pool.get(f"{C1}/state")["disk"]["root"]["total"] == 20 << 20
    pool.lxc("config", "device", "set", "c1", "root", "size=60MiB")
    pool.lxc("storage", "volume", "unset", "limited", "data", "size")
    assert can_write("/large") and can_write("/mnt/large")
    pool.lxc("storage", "volume", "detach", "limited", "data", "c1")
    pool.lxc("storage", "volume", "delete", "limited", "data")
    check_refresh_of_copy(pool)


def test_new_volumes_get_the_default_size_of_the_pool(pool: Daemon, fingerprint: str) -> None:
    check_default_size(pool, "limited", fingerprint)
