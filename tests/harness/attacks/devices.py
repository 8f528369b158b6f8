"""Device nodes and profiles for tests of device access."""

import os
import shutil
import signal
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest, Outside

LOOPS = Path("/dev/loop-control")
"""A device that exists, that no container needs and that is harmless to open."""


@pytest.fixture
def node() -> Iterator[Path]:
    """A device node that stands in for a symlink in /dev/disk/by-id or a node in /dev/bus/usb."""
    directory = Path(tempfile.mkdtemp(dir="/dev"))
    os.mknod(directory / "stick", stat.S_IFCHR | 0o600, Path("/dev/loop-control").stat().st_rdev)
    yield directory / "stick"
    shutil.rmtree(directory)


@pytest.fixture
def profile(guest: Guest, outside: Outside) -> Iterator[str]:
    """A profile that gives the container a disk. Profile updates are saved even if a container rejects them."""
    disk = {"type": "disk", "source": str(outside.path), "path": "/srv/shared/files"}
    guest.server.post("/1.0/profiles", {"name": "shared", "devices": {"files": disk}})
    guest.server.lxc("profile", "add", guest.name, "shared")
    yield "shared"
    guest.server.lxc("delete", "--force", guest.name)
    guest.server.lxc("profile", "delete", "shared")


@contextmanager
def liblxc_blocked(guest: Guest) -> Iterator[None]:
    init = guest.server.get(f"{guest.url}/state")["pid"]
    monitor = int(Path(f"/proc/{init}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(monitor, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(monitor, signal.SIGCONT)


def add_device_node(guest: Guest, name: str, device: Path) -> None:
    """Give the container a world-accessible node with the numbers of a host device.

    The node is on a disk device, where only the device cgroup denies access. The rootfs is mounted nodev.
    """
    result, directory = device.stat(), guest.server.directory / "brought"
    directory.mkdir(exist_ok=True)
    (directory / name).unlink(missing_ok=True)
    os.mknod(directory / name, stat.S_IFMT(result.st_mode), result.st_rdev)
    (directory / name).chmod(0o666)
    (guest.rootfs / name).symlink_to(f"nodes/{name}")
    guest.add_devices(nodes={"type": "disk", "source": str(directory), "path": "/nodes"})
