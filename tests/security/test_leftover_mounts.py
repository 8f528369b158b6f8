"""Deleting a container's directories must not destroy host files that are still mounted in them."""

import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


@pytest.fixture
def lent(guest: Guest) -> Iterator[dict[str, str]]:
    """A physical NIC device for a host interface."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*host, "ip", "link", "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    yield {"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"}
    run(*host, "ip", "link", "del", "below0")


def test_failed_nic_cleanup_does_not_delete_disk_contents(guest: Guest, outside: Outside, lent: dict[str, str]) -> None:
    """Regression: the disk stayed mounted, and its files were deleted with the container."""
    macvlan = {"type": "nic", "nictype": "macvlan", "parent": "below0", "name": "mac0"}
    guest.server.patch(guest.url, {"ephemeral": True, "devices": {"own": lent, "mac": macvlan, "data": disk(outside)}})
    guest.power("start")
    assert guest.run("rm /mnt/secret")[0] == 1
    guest.run("ip link del mac0 && ip link set lo down && ip link set lo name mac0 && poweroff -n -f")
    within(30, "the container is deleted", lambda: guest.url not in guest.server.get("/1.0/containers"))
    assert outside.is_untouched()
    assert "own0" in run(*host_of(guest.server).enter, "ip", "link")
    within(10, "its device files are deleted", lambda: not (guest.server.mounted / "devices" / guest.name).exists())


@pytest.mark.release
@pytest.mark.parametrize("work", [("delete",), ("move", "renamed")])
def test_leftover_mounts_are_unmounted_before_removal(guest: Guest, outside: Outside, work: tuple[str, ...]) -> None:
    """Two starts have left two stacked mounts."""
    assert guest.server.process is not None
    place = guest.server.directory / "devices" / guest.name / "disk.data.mnt"
    place.mkdir(parents=True)
    for _ in range(2):
        run("nsenter", "-t", str(guest.server.process.pid), "--mount", "mount", "--bind", str(outside.path), str(place))
    guest.server.lxc(work[0], guest.name, *work[1:])
    guest.server.lxc("delete", "renamed", check=False)
    assert outside.is_untouched()
    assert not place.parent.exists()


@pytest.mark.parametrize("work", [fsutil.remove, fsutil.prepare_for_rsync])
async def test_files_mounted_in_volume_are_not_deleted(
    tmp_path: Path, outside: Outside, work: Callable[[Path], Awaitable[None]]
) -> None:
    """`find -xdev` misses bind mounts of the same file system, and rsync misses all mounts."""
    place, link, empty = tmp_path / "pool/volume/rootfs/mnt", tmp_path / "link", tmp_path / "empty"
    place.mkdir(parents=True)
    empty.mkdir()
    link.symlink_to("pool")
    run("mount", "--bind", str(outside.path), str(place))
    try:
        with pytest.raises(DriverError) as refusal:
            await work(link / "volume")
            await fsutil.copy(empty, link / "volume")
    finally:
        run("umount", str(place))
    assert outside.is_untouched()
    assert "is mounted" in str(refusal.value)


@pytest.mark.parametrize("depth", [1, 40])
async def test_tree_removal_does_not_follow_symlinks(
    tmp_path: Path, outside: Outside, depth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One symlink replaces a directory just before it is opened."""
    bottom, real_open = tmp_path.joinpath("volume", *["d"] * depth), os.open
    (bottom.parent / "swapped").mkdir(parents=True)
    bottom.mkdir()
    (bottom / "link").symlink_to(outside.path)

    def swap_and_open(name: str, *arguments: int, dir_fd: int | None = None) -> int:
        if name == "swapped":
            os.rmdir(name, dir_fd=dir_fd)
            os.symlink(outside.path, name, dir_fd=dir_fd)
        return real_open(name, *arguments, dir_fd=dir_fd)

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", swap_and_open)
        await fsutil.remove(tmp_path / "volume")
    assert outside.is_untouched()
    assert not (tmp_path / "volume").exists()


@pytest.mark.release
def test_files_mounted_in_volume_are_not_shifted(guest: Guest, outside: Outside) -> None:
    """Shifting the volume would give the container ownership of the files."""
    server = guest.server
    server.lxc("storage", "volume", "create", "default", "own")
    guest.add_devices(data={"type": "disk", "pool": "default", "source": "own", "path": "/srv"})
    place = server.directory / "storage-pools/default/custom/default_own/mnt"
    run("mount", "--mkdir", "--bind", str(outside.path), str(place))
    try:
        refusal = server.lxc("start", guest.name, check=False).stderr
    finally:
        run("umount", str(place))
    assert (outside.path / "secret").stat().st_uid == 0
    assert b"is mounted" in refusal
    guest.power("start")
    server.lxc("delete", "--force", guest.name)
    server.lxc("storage", "volume", "delete", "default", "own")


@pytest.mark.release
def test_undeletable_directory_does_not_crash_daemon_at_startup(guest: Guest) -> None:
    """The deletion is retried at every startup."""
    server = guest.server
    file = server.directory / "devices" / guest.name / "disk.data.mnt/file"
    file.parent.mkdir(parents=True)
    file.touch()
    assert server.lxc("delete", guest.name, check=False).returncode
    server.stop()
    server.start().wait_ready()
    file.unlink()
    server.stop()
    server.start().wait_ready()
    within(30, "the directory is deleted", lambda: not file.parent.parent.exists())


@pytest.mark.release
def test_mounts_are_found_under_symlinked_state_directory(guest: Guest, outside: Outside) -> None:
    """The kernel lists mounts by their real paths. The server's directory stays a symlink after this test."""
    server, real = guest.server, guest.server.directory.with_name("real")
    server.stop()
    server.directory.symlink_to(server.directory.rename(real))
    server.start().wait_ready()
    guest.add_devices(data=disk(outside))
    guest.power("start")
    guest.power("stop")
    assert not list((server.mounted / "devices" / guest.name).glob("disk.*"))
    server.delete(guest.url)
    assert outside.is_untouched()


def disk(outside: Outside) -> dict[str, str]:
    return {"type": "disk", "source": str(outside.path), "path": "/mnt"}


@pytest.mark.release
def test_device_directory_owner_is_reset_after_crash_during_start(guest: Guest) -> None:
    """Otherwise the directory stays owned by IDs that root in other containers also has."""
    server = guest.server
    assert server.process
    server.patch(
        guest.url, {"config": {"raw.lxc": f"lxc.hook.pre-start = sh -c 'kill -9 {server.process.pid}; false'"}}
    )
    server.lxc("start", guest.name, check=False)
    server.kill()
    server.start().wait_ready()
    assert (server.directory / "devices" / guest.name).stat().st_uid == 0
