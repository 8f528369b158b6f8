"""A Debian guest with systemd and PostgreSQL stays consistent when it is copied under load."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster
from tests.harness.debian import debian
from tests.harness.namespaces import run
from tests.harness.workloads.criu_counter import requires_criu
from tests.harness.workloads.pgbench import PgbenchDatabase

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def directory(directory: Path) -> Iterator[Path]:
    """The state directories, on tmpfs because the guest is copied many times."""
    run("mount", "-t", "tmpfs", "-o", "mode=711", "tmpfs", str(directory))
    yield directory
    run("umount", "-l", str(directory))


@pytest.fixture(scope="module")
def bank(cluster: Cluster) -> Iterator[PgbenchDatabase]:
    """A booted guest on the first member, with an initialized pgbench database."""
    member = cluster[1]
    member.lxc("image", "import", str(debian()), "--alias", "debian")
    member.lxc("init", "debian", "bank", "--target", "m1")
    created = PgbenchDatabase(member, "bank")
    created.boot()
    created.initialize()
    yield created
    for name in ("bank", "branch"):
        member.lxc("delete", "--force", name, check=False)


def test_snapshot_under_load_restores_consistently(cluster: Cluster, bank: PgbenchDatabase) -> None:
    with bank.under_load():
        moved = bank.transaction_count()
        cluster[1].lxc("snapshot", "bank", "then")
    cluster[1].lxc("stop", "--force", "bank")
    cluster[1].lxc("restore", "bank", "then")
    bank.boot()
    bank.check(moved)


def test_copy_under_load_is_consistent_on_another_member(cluster: Cluster, bank: PgbenchDatabase) -> None:
    with bank.under_load():
        moved = bank.transaction_count()
        cluster[1].lxc("copy", "bank", "branch", "--instance-only", "--stateless", "--target", "m1")
    cluster[1].lxc("move", "branch", "--target", "m2")
    branch = PgbenchDatabase(cluster[1], "branch")
    branch.boot()
    branch.check(moved)


def test_export_under_load_imports_consistently(cluster: Cluster, bank: PgbenchDatabase, tmp_path: Path) -> None:
    with bank.under_load():
        moved = bank.transaction_count()
        cluster[1].lxc("export", "bank", f"{tmp_path}/backup", "--instance-only", "--compression", "zstd")
    cluster[1].lxc("delete", "--force", "bank")
    cluster[1].lxc("import", f"{tmp_path}/backup")
    bank.boot()
    bank.check(moved)


@requires_criu
@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_guest_that_criu_cannot_checkpoint_keeps_running(cluster: Cluster, bank: PgbenchDatabase, driver: str) -> None:
    """CRIU does not support the nested UTS namespaces of systemd services. The files are transferred before that."""
    if driver == "btrfs":
        for member in cluster.members:
            cluster[1].lxc("storage", "create", "cow", "btrfs", "size=2GiB", "--target", member.name)
        cluster[1].lxc("storage", "create", "cow", "btrfs")
        cluster[1].lxc("stop", "bank")
        cluster[1].lxc("move", "bank", "--storage", "cow", timeout=300)
        bank.boot()
    with bank.under_load():
        moved = bank.transaction_count()
    with pytest.raises(AssertionError, match="CRIU cannot checkpoint it.*lxd-node stop bank"):
        cluster[2].lxc("move", "bank", "--target", "m2", timeout=300)
    assert cluster[2].get("/1.0/containers/bank")["location"] == "m1"
    bank.check(moved)
