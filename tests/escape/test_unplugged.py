"""Root in a container wants to keep a device that leaves the host: the next one that comes gets its numbers."""

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.escape.conftest import Guest
from tests.harness.daemons import within

pytestmark = pytest.mark.slow


@pytest.fixture
def node() -> Iterator[Path]:
    """Stands for a link in /dev/disk/by-id, or a node in /dev/bus/usb."""
    folder = Path(tempfile.mkdtemp(dir="/dev"))
    os.mknod(folder / "stick", stat.S_IFCHR | 0o600, Path("/dev/loop-control").stat().st_rdev)
    yield folder / "stick"
    shutil.rmtree(folder)


def test_a_device_that_has_left_is_closed_though_its_node_cannot_be_unmounted(guest: Guest, node: Path) -> None:
    guest.plug(stick={"type": "unix-char", "source": str(node), "path": "/dev/bus/stick", "required": "false"})
    guest.power("start")
    assert guest.run("mv /dev/bus /dev/kept && touch /dev/bus && : </dev/kept/stick") == (0, "")
    node.unlink()
    within(10, "the device is closed", lambda: guest.run(": </dev/kept/stick")[0] != 0)
