"""The daemon's mounts and external commands must not affect the host."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.lxc.mounts import bind_on_host
from tests.harness.namespaces import run

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Path]:
    """A mount with shared propagation, like `/` under systemd."""
    path = tmp_path / "shared"
    path.mkdir()
    run("mount", "-t", "tmpfs", "none", str(path))
    run("mount", "--make-shared", str(path))
    yield path
    run("umount", "--recursive", "--lazy", str(path))


@pytest.mark.parametrize(
    "give",
    [
        lambda source, target: bind_on_host(source, target, recursive=True, read_only=True),
        lambda source, target: idmap.mount(source, target, ()),
    ],
    ids=["read-only disk", "root"],
)
def test_unmount_does_not_propagate_to_host(shared: Path, tmp_path: Path, give: Callable[[Path, Path], None]) -> None:
    places = [shared / "before", shared / "after"]
    for place in places:
        place.mkdir()
    run("mount", "-t", "tmpfs", "none", str(places[0]))
    give(shared, tmp_path / "given")
    run("mount", "-t", "tmpfs", "none", str(places[1]))
    run("umount", "--lazy", str(tmp_path / "given"))
    assert all(place.is_mount() for place in places)


async def test_sandbox_cannot_write_sysctls() -> None:
    pattern = "/proc/sys/kernel/core_pattern"
    with pytest.raises(DriverError, match="Read-only file system"):
        await sandbox.run("sh", "-c", f'read -r now <{pattern}; echo "$now" >{pattern}')
