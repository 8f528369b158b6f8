"""A daemon crash while copying nested btrfs subvolumes leaks none of them."""

from pathlib import Path

import pytest

from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import run
from tests.harness.programs import faults, patched_daemon

pytestmark = pytest.mark.release
MANY = 150
REQUESTS = {
    "snapshot": ("POST", "/1.0/containers/c1/snapshots", {"name": "new"}),
    "copy": ("POST", "/1.0/containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}}),
    "restore": ("PUT", "/1.0/containers/c1", {"restore": "old"}),
    "backup": ("POST", "/1.0/containers/c1/backups", {"name": "new", "optimized_storage": True}),
}


@pytest.mark.parametrize("work", REQUESTS)
def test_crash_during_copy_leaks_no_subvolumes(server: Daemon, fingerprint: str, work: str) -> None:
    def top() -> Path:
        return server.mounted / "storage-pools/fast"

    def count() -> int:
        return len(run("btrfs", "subvolume", "list", str(top()), check=False).splitlines())

    server.terminate()
    server.program = patched_daemon(faults.hold_transactions)
    server.start().wait_ready()
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("init", fingerprint, "c1", "--storage", "fast")
    create_nested_subvolumes(top() / "containers/c1")
    for number in range(MANY):
        subvolumes.create(top() / f"containers/c1/rootfs/root/{number}")
    server.lxc("snapshot", "c1", "old")
    before = count()
    hold = Path(f"{server.directory}.hold")
    hold.write_text("create instance\ncreate instance")  # A copy cannot commit, however late the kill is.
    assert server.request(*REQUESTS[work])[0] == 202
    within(20, "some subvolumes are copied", lambda: count() > before + 5)
    server.kill()
    hold.unlink()
    server.start().wait_ready()
    assert count() == before
    assert subvolume_layout(top() / "containers/c1") == NESTED
    server.lxc("delete", "c1")
    server.lxc("storage", "delete", "fast")
