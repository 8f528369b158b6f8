"""A host without the tools of a storage driver names their package."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon
from tests.harness.hidden_programs import without_programs
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def bare(directory: Path) -> Iterator[Daemon]:
    hosts = Cluster(directory / "bare", 1, PREFIX + "n")
    hosts[1].extra |= without_programs(r".*btrfs|(lv|pv|vg)\w+|zfs|zpool|ceph|rados|rbd", directory)
    try:
        yield hosts.start()[1]
    finally:
        hosts.stop()


@pytest.mark.parametrize(
    ("driver", "package"),
    [("btrfs", "btrfs-progs"), ("lvm", "lvm2"), ("zfs", "zfsutils-linux"), ("ceph", "ceph-common")],
)
def test_pool_is_refused_with_the_package_to_install(bare: Daemon, driver: str, package: str) -> None:
    with pytest.raises(ApiError, match=f"apt install {package}"):
        bare.post("/1.0/storage-pools", {"name": driver, "driver": driver})
    assert bare.get("/1.0/storage-pools") == []
    assert not list(bare.directory.glob("disks/*"))
