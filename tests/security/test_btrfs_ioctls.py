"""Container root issues btrfs ioctls on a custom volume."""

import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.idmap import Range, encode
from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness.attacks.forged_backups import HEADERS, forged
from tests.harness.attacks.guest import Guest

pytestmark = pytest.mark.slow

DISK = {"type": "disk", "pool": "fast", "source": "own", "path": "/srv"}
CREATE, DESTROY, SET_FLAGS = 0x5000940E, 0x5000943F, 0x4008941A
BY_NUMBER, READ_ONLY = 16, 2
_CALL = (
    "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[2], 0), int(sys.argv[1]), bytearray(sys.stdin.buffer.read()))"
)


@pytest.fixture
def other(guest: Guest, fingerprint: str) -> Iterator[Guest]:
    """A second container, and the volumes `own` and `theirs` in a pool with LXD's mount option."""
    server = guest.server
    server.lxc("storage", "create", "fast", "btrfs", "size=512MiB", "btrfs.mount_options=user_subvol_rm_allowed")
    for name in ("own", "theirs"):
        server.lxc("storage", "volume", "create", "fast", name)
    server.lxc("init", fingerprint, "other")
    yield Guest(server, "other")
    server.lxc("delete", "--force", guest.name, "other")
    for name in ("own", "theirs"):
        server.lxc("storage", "volume", "delete", "fast", name)
    server.lxc("storage", "delete", "fast")


def run_ioctl(guest: Guest, request: int, arguments: bytes, path: str = "srv") -> str:
    """Issue an ioctl on a path below / as container root and return the stderr output."""
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    inside = ["nsenter", "-t", str(pid), "--user", f"--wd=/proc/{pid}/root"]
    argv = [*inside, "/usr/bin/python3", "-I", "-c", _CALL, str(request), path]
    return subprocess.run(argv, input=arguments, capture_output=True, timeout=30, check=False).stderr.decode()


def _victim(other: Guest) -> int:
    """Make a container store a file in a subvolume of its own volume, and return the subvolume's ID."""
    other.add_devices(data=DISK | {"source": "theirs"})
    other.power("start")
    assert run_ioctl(other, CREATE, struct.pack("q4088s", 0, b"db")) == ""
    assert other.run("echo kept >/srv/db/file") == (0, "")
    return subvolumes.identify(other.server.mounted / "storage-pools/fast/custom/default_theirs/db").number


@pytest.mark.parametrize("is_hot", [False, True])
def test_foreign_subvolume_cannot_be_deleted_by_id(guest: Guest, other: Guest, is_hot: bool) -> None:
    number = _victim(other)
    if is_hot:
        guest.power("start")
    guest.add_devices(data=DISK)
    if not is_hot:
        guest.power("start")
    refusal = run_ioctl(guest, DESTROY, struct.pack("qQQ32xQ4032x", 0, 0, BY_NUMBER, number))
    assert other.run("cat /srv/db/file") == (0, "kept\n")
    assert "not supported" in refusal
    assert guest.run("touch /srv/f; chown 7:8 /srv/f; stat -c %u:%g /srv /srv/f") == (0, "0:0\n7:8\n")

    if not is_hot:
        guest.power("stop")
    guest.add_devices(file=DISK | {"source": "own/f", "path": "/file"}, sub=DISK | {"source": "own/d", "path": "/sub"})
    if not is_hot:
        guest.power("start")
    for path in ("file", "sub"):
        assert "not supported" in run_ioctl(guest, DESTROY, struct.pack("qQQ32xQ4032x", 0, 0, BY_NUMBER, number), path)
    assert other.run("cat /srv/db/file") == (0, "kept\n")
    assert guest.run("echo new >/file; cat /srv/f; stat -c %u:%g /file") == (0, "new\n7:8\n")


@pytest.mark.release
def test_volume_made_read_only_by_ioctl_stays_usable(guest: Guest, other: Guest) -> None:
    """Regression: shifting the volume always failed, so it could be neither attached nor copied."""
    guest.add_devices(data=DISK)
    guest.power("start")
    assert run_ioctl(guest, SET_FLAGS, struct.pack("Q", READ_ONLY)) == ""
    guest.power("stop")
    other.server.patch(other.url, {"config": {"security.idmap.isolated": "true"}, "devices": {"data": DISK}})
    other.power("start")
    assert other.run("stat -c %u /srv") == (0, "0\n")


def test_read_only_btrfs_volume_cannot_be_remounted_writable(guest: Guest, other: Guest) -> None:
    guest.add_devices(data=DISK | {"readonly": "true"})
    guest.power("start")
    guest.add_devices(hot=DISK | {"readonly": "true", "source": "theirs", "path": "/mnt"})
    for path in ("/srv", "/mnt"):
        assert "Read-only file system" in guest.run(f"mount -o remount,bind,rw {path}; touch {path}/f")[1]


@pytest.mark.release
def test_foreign_subvolume_cannot_be_deleted_through_shifted_root(guest: Guest, other: Guest, fingerprint: str) -> None:
    """LXD's root volumes are already shifted, and any backup can claim to be."""
    server, number = guest.server, _victim(other)
    server.post(f"{guest.url}/backups", {"name": "b"})
    files = server.request("GET", f"{guest.url}/backups/b/export")[2]
    server.lxc("delete", guest.name)
    output = {"volatile.last_state.idmap": encode(Range(0, 65536).full_map())}
    root = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
    backup = forged(files, guest.name, {"config": output, "devices": root})
    server.call("POST", "/1.0/containers", backup, HEADERS | {"X-LXD-pool": "fast"})
    guest.power("start")
    assert guest.run("mkdir -p /srv; stat -c %u:%g /srv /bin/busybox") == (0, "0:0\n0:0\n")
    refusal = run_ioctl(guest, DESTROY, struct.pack("qQQ32xQ4032x", 0, 0, BY_NUMBER, number))
    assert other.run("cat /srv/db/file") == (0, "kept\n")
    assert "not supported" in refusal


@pytest.mark.release
def test_foreign_subvolume_cannot_be_deleted_through_dir_volume(guest: Guest, other: Guest, tmp_path: Path) -> None:
    """This is the case of a `dir` pool on a host whose file system is btrfs."""
    server, number = guest.server, _victim(other)
    (tmp_path / "link").symlink_to(server.directory / "storage-pools/fast")
    server.lxc("storage", "create", "plain", "dir", f"source={tmp_path}/link/plain")
    server.lxc("storage", "volume", "create", "plain", "own")
    guest.add_devices(data=DISK | {"pool": "plain"})
    guest.power("start")
    refusal = run_ioctl(guest, DESTROY, struct.pack("qQQ32xQ4032x", 0, 0, BY_NUMBER, number))
    guest.power("stop")
    server.lxc("config", "device", "remove", guest.name, "data")
    server.lxc("storage", "volume", "delete", "plain", "own")
    server.lxc("storage", "delete", "plain")
    assert other.run("cat /srv/db/file") == (0, "kept\n")
    assert "not supported" in refusal
