"""Attacks by container root on the file API, which reads and writes its files from the host."""

import ctypes
import os
import select
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import ApiError
from tests.harness.programs import faults, patched_daemon

pytestmark = pytest.mark.slow

FOLDER, DEVICE = Path("/sys/kernel"), Path("/dev/full")
"""Paths that all containers share with the host and whose owner is safe to change."""
_LINKS = 40
_IN_OPEN = 0x20
_FAN_CLASS_CONTENT, _FAN_MARK_ADD, _FAN_CLOSE, _FAN_OPEN_PERM = 0x4, 0x1, 0x18, 0x10000
_SWAP = """\
import ctypes, os, sys, time
libc = ctypes.CDLL(None)
namespaces = [os.open(f"/proc/{sys.argv[1]}/ns/{kind}", os.O_RDONLY) for kind in ("user", "mnt")]
assert not any(libc.setns(namespace, 0) for namespace in namespaces)
assert not libc.unshare(0x20000) and not libc.mount(None, b"/", None, 1 << 14 | 1 << 18, None)
assert not libc.umount2(b"/root/device", 2)
print(flush=True)
for number in range(int(sys.argv[2])):
    for pause in (0.01, 0):
        while libc.renameat2(-100, b"/root/device", -100, b"/root/link%d" % number, 2):
            pass
        time.sleep(pause)
"""
"""Script that briefly swaps the names of a device and each new symlink.

A file that is a mount point only in another mount namespace can be renamed.
"""


@pytest.fixture(autouse=True)
def _owners() -> Iterator[None]:
    yield
    for path in (FOLDER, DEVICE):
        os.chown(path, 0, 0)


_COME = """\
import ctypes, os, sys
os.chdir(sys.argv[1])
libc = ctypes.CDLL(None)
print(flush=True)
while True:
    libc.rename(b"node", b"new")
    libc.rename(b"new", b"node")
"""


def test_push_does_not_chown_shared_directory(guest: Guest, tmp_path: Path) -> None:
    """The new owner could lock other containers out of the directory."""
    (tmp_path / "folder").mkdir(mode=0o755)
    guest.power("start")
    assert guest.run(f"mkdir /root/folder && mount --bind {FOLDER} /root/folder") == (0, "")
    guest.server.lxc("file", "push", "-r", str(tmp_path / "folder"), "evil/root/")
    assert FOLDER.stat().st_uid == 0


def test_symlink_push_race_does_not_chown_device(guest: Guest) -> None:
    guest.power("start")
    assert guest.run(f"touch /root/device && mount --bind {DEVICE} /root/device") == (0, "")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    command = [sys.executable, "-c", _SWAP, str(init), str(_LINKS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as swapping:
        assert swapping.stdout is not None and swapping.stdout.readline()
        for number in range(_LINKS):
            url = f"{guest.url}/files?path=/root/link{number}"
            guest.server.call("POST", url, b"somewhere", {"X-LXD-type": "symlink"})
        swapping.kill()
    assert DEVICE.stat().st_uid == 0


def test_push_into_devlxd_directory_is_rejected(guest: Guest) -> None:
    """The directory is on a host disk, which container root could fill."""
    guest.power("start")
    assert guest.run("mkdir /root/lxd && mount --bind /dev/lxd /root/lxd") == (0, "")
    assert guest.run("mount -o remount,bind,rw /root/lxd")[0] != 0
    pushed = guest.server.lxc("file", "push", "-", "evil/root/lxd/marker", check=False)
    assert b"Read-only file system" in pushed.stderr


def test_file_push_race_does_not_open_device(guest: Guest) -> None:
    """The host can open devices that the container cannot. Opening a watchdog reboots the host."""
    directory = guest.rootfs / "root"
    os.mknod(directory / "node", stat.S_IFCHR | 0o666, DEVICE.stat().st_rdev)
    guest.power("start")
    libc = ctypes.CDLL(None)
    watch = libc.inotify_init1(os.O_NONBLOCK)
    assert libc.inotify_add_watch(watch, os.fsencode(directory / "node"), _IN_OPEN) > 0
    with open(watch, "rb", buffering=0) as opened:
        with subprocess.Popen([sys.executable, "-c", _COME, directory], stdout=subprocess.PIPE) as swapping:
            assert swapping.stdout is not None and swapping.stdout.readline()
            for _ in range(300):
                guest.server.request("POST", f"{guest.url}/files?path=/root/new", b"", {"X-LXD-type": "file"})
            swapping.kill()
        assert opened.read() is None


@pytest.mark.release
def test_directory_listing_size_is_limited(guest: Guest) -> None:
    directory = guest.rootfs / "root/many"
    directory.mkdir()
    for number in range(100_001):
        os.mknod(directory / str(number))
    with pytest.raises(ApiError, match="more than 100000 files"):
        guest.server.get(f"{guest.url}/files?path=/root/many")


def test_directory_listing_has_no_duplicate_names(guest: Guest) -> None:
    """`lxc file pull -r` could create a symlink for the first entry and write the second through it."""
    guest.power("start")
    assert guest.run("mkdir /root/d; cd /root/d; touch a $(printf '\\377 \\376 \\357\\277\\275')") == (0, "")
    assert sorted(guest.server.get(f"{guest.url}/files?path=/root/d")) == ["a", "\N{REPLACEMENT CHARACTER}"]


def test_push_and_delete_obey_container_root_permissions(guest: Guest, outside: Outside) -> None:
    """Otherwise a symlink could redirect a pushed SSH key into a host user's home on a shared disk."""
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    guest.power("start")
    assert guest.run("ln -s /mnt /root/keys") == (0, "")
    url, directory = f"{guest.url}/files?path=/root/keys/", {"X-LXD-type": "directory"}
    requests: tuple[tuple[str, str, dict[str, str]], ...] = (
        ("POST", "secret", {}),
        ("POST", "new", {}),
        ("POST", "new", directory),
        ("DELETE", "secret", {}),
    )
    for method, name, headers in requests:
        with pytest.raises(ApiError, match="Permission denied"):
            guest.server.call(method, url + name, b"evil", headers)
    assert outside.is_untouched()
    assert (outside.path / "secret").read_text() == outside.secret


def test_pull_obeys_container_root_permissions(guest: Guest, outside: Outside) -> None:
    """Covers an unreadable file and a readable file in an inaccessible directory."""
    (outside.path / "closed").mkdir(mode=0o700)
    (outside.path / "closed/open").write_text(outside.secret)
    (outside.path / "secret").chmod(0o640)
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    guest.power("start")
    assert guest.run("ln -s /mnt /root/keys") == (0, "")
    for name in ("secret", "closed/open"):
        with pytest.raises(ApiError, match="Permission denied"):
            guest.server.get(f"{guest.url}/files?path=/root/keys/{name}")


def test_push_closes_file_on_enospc(guest: Guest) -> None:
    """A leaked descriptor would keep the file system busy for as long as the daemon runs."""
    guest.power("start")
    assert guest.run("mount -t tmpfs -o size=4k none /mnt") == (0, "")
    with pytest.raises(ApiError, match="No space left"):
        guest.server.call("POST", f"{guest.url}/files?path=/mnt/file", bytes(100_000), {})
    assert guest.run("umount /mnt") == (0, "")


@contextmanager
def watched(file: Path, event: int) -> Iterator[int]:
    """Yield a fanotify descriptor. Operations that need its permission block until the context exits."""
    libc = ctypes.CDLL(None)
    with open(libc.fanotify_init(_FAN_CLASS_CONTENT, os.O_RDONLY), "rb") as watch:
        if libc.fanotify_mark(watch.fileno(), _FAN_MARK_ADD, ctypes.c_uint64(event), -1, bytes(file)):
            pytest.skip("this kernel cannot block the opening of a file")
        yield watch.fileno()


def test_file_opened_after_timeout_is_closed(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    server, file = guest.server, guest.rootfs / "slow"
    file.write_bytes(bytes(2 << 20))
    server.terminate()
    monkeypatch.setattr(server, "program", patched_daemon(faults.limit_blocking_io, 1.0))
    server.start().wait_ready()
    try:
        for method in ("GET", "POST"):
            with watched(file, _FAN_CLOSE) as closed:
                with watched(file, _FAN_OPEN_PERM):
                    assert b"did not respond" in server.request(method, f"{guest.url}/files?path=/slow", b"", {})[2]
                assert select.select([closed], [], [], 10)[0]  # noqa: TID251 - few files are open
    finally:
        monkeypatch.undo()
        server.terminate()
        server.start().wait_ready()


def test_pull_from_proc_reveals_no_more_than_container_root_sees(guest: Guest) -> None:
    """Container root could mount a /proc file over one being edited and get kernel addresses pushed back."""
    guest.power("start")
    pulled = guest.server.request("GET", f"{guest.url}/files?path=/proc/iomem")[2].decode()
    assert pulled == guest.run("cat /proc/iomem")[1] != Path("/proc/iomem").read_text()
    assert guest.server.request("GET", f"{guest.url}/files?path=/proc/1/stack")[0] != 200


@pytest.mark.parametrize("path", ["/proc/sys/kernel/hostname", "/proc/sys/net/ipv4/ip_forward", "/root/mounted"])
def test_pull_from_proc_sys_is_rejected_with_reason(guest: Guest, path: str) -> None:
    """The daemon would read the host's values. Regression: the response was 500, "Cannot allocate memory"."""
    guest.power("start")
    assert guest.run("touch /root/mounted; mount --bind /proc/sys/kernel/hostname /root/mounted")[0] == 0
    status, _, body = guest.server.request("GET", f"{guest.url}/files?path={path}")
    assert status == 403 and b"lxd-node exec" in body
    assert guest.server.request("GET", f"{guest.url}/files?path=/proc/sys/vm/drop_caches")[0] == 403
