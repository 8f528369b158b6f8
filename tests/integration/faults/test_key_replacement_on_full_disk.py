"""Replacing a member's key on a disk that has room for only some of the files."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.tls import keypair
from tests.harness.crash.disk_faults import fill
from tests.harness.daemons import Cluster, Daemon, short_name
from tests.harness.namespaces import run
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.release
_PAGE = os.sysconf("SC_PAGE_SIZE")


@pytest.fixture
def small(directory: Path, tmp_path: Path) -> Iterator[Daemon]:
    """A one-member cluster on a small disk."""
    created = Cluster(directory / short_name(tmp_path), 1, PREFIX + "f")
    first = created[1]
    first.directory.mkdir(mode=0o711, parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=32m", "keys", str(first.directory))
    try:
        created.start().form(storage_pools=[POOL])
        yield first
    finally:
        created.stop()
        run("umount", "--lazy", str(first.directory))


@pytest.mark.parametrize("pages", [0, 1, 2, 3])
def test_member_keeps_running_if_new_key_does_not_fit(small: Daemon, pages: int) -> None:
    """Regression: the failed replacement must not crash the daemon at every start."""
    (small.directory / "reserve").unlink()
    ballast = fill(small)
    os.truncate(ballast, ballast.stat().st_size - pages * _PAGE)
    pair = keypair.generate()
    status = small.request("PUT", "/internal/certificate", {"certificate": pair.certificate, "key": pair.key})[0]
    assert status >= 400 or (small.directory / "server.crt").read_text() == pair.certificate
    small.wait_ready_without_quorum()
    small.kill()
    small.start().wait_ready_without_quorum()
