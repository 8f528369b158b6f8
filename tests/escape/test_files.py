"""Root inside a container, and what the host writes into its files: nothing of the host gets another owner by it."""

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

from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import ApiError

FOLDER, DEVICE = Path("/sys/kernel"), Path("/dev/full")
"""What all containers share with the host, and whose owner nobody needs."""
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
"""Gives a device and each link that appears the other's name for a moment. A file on which another mount namespace has
mounted something can be renamed."""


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


def test_a_directory_that_all_containers_share_keeps_its_owner(guest: Guest, tmp_path: Path) -> None:
    """Its owner could close it to the others."""
    (tmp_path / "folder").mkdir(mode=0o755)
    guest.power("start")
    assert guest.run(f"mkdir /root/folder && mount --bind {FOLDER} /root/folder") == (0, "")
    guest.server.lxc("file", "push", "-r", str(tmp_path / "folder"), "evil/root/")
    assert FOLDER.stat().st_uid == 0


def test_a_device_that_takes_the_name_of_a_new_link_keeps_its_owner(guest: Guest) -> None:
    guest.power("start")
    assert guest.run(f"touch /root/device && mount --bind {DEVICE} /root/device") == (0, "")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    command = [sys.executable, "-c", _SWAP, str(init), str(_LINKS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as swapping:
        assert swapping.stdout is not None and swapping.stdout.readline()
        for number in range(_LINKS):
            url = f"{guest.url}/files?path=/root/link{number}"
            guest.server.ask("POST", url, b"somewhere", {"X-LXD-type": "symlink"})
        swapping.kill()
    assert DEVICE.stat().st_uid == 0


def test_the_directory_of_its_socket_takes_no_files(guest: Guest) -> None:
    """It lies on a disk of the host, which root inside could fill."""
    guest.power("start")
    assert guest.run("mkdir /root/lxd && mount --bind /dev/lxd /root/lxd") == (0, "")
    assert guest.run("mount -o remount,bind,rw /root/lxd")[0] != 0
    pushed = guest.server.lxc("file", "push", "-", "evil/root/lxd/marker", check=False)
    assert b"Read-only file system" in pushed.stderr


def test_a_device_that_takes_the_name_of_a_new_file_is_not_opened(guest: Guest) -> None:
    """The host may open what the container may not. A watchdog that was opened reboots it."""
    folder = guest.rootfs / "root"
    os.mknod(folder / "node", stat.S_IFCHR | 0o666, DEVICE.stat().st_rdev)
    guest.power("start")
    libc = ctypes.CDLL(None)
    watch = libc.inotify_init1(os.O_NONBLOCK)
    assert libc.inotify_add_watch(watch, os.fsencode(folder / "node"), _IN_OPEN) > 0
    with open(watch, "rb", buffering=0) as opened:
        with subprocess.Popen([sys.executable, "-c", _COME, folder], stdout=subprocess.PIPE) as swapping:
            assert swapping.stdout is not None and swapping.stdout.readline()
            for _ in range(300):
                guest.server.request("POST", f"{guest.url}/files?path=/root/new", b"", {"X-LXD-type": "file"})
            swapping.kill()
        assert opened.read() is None


def test_a_directory_without_end_takes_no_memory_of_the_host(guest: Guest) -> None:
    folder = guest.rootfs / "root/many"
    folder.mkdir()
    for number in range(100_001):
        os.mknod(folder / str(number))
    with pytest.raises(ApiError, match="more than 100000 files"):
        guest.server.get(f"{guest.url}/files?path=/root/many")


def test_no_name_stands_twice_in_a_directory(guest: Guest) -> None:
    """`lxc file pull -r` would make a link of the first, and write through it what the second has become meanwhile."""
    guest.power("start")
    assert guest.run("mkdir /root/d; cd /root/d; touch a $(printf '\\377 \\376 \\357\\277\\275')") == (0, "")
    assert sorted(guest.server.get(f"{guest.url}/files?path=/root/d")) == ["a", "\N{REPLACEMENT CHARACTER}"]


def test_what_the_host_writes_for_root_inside_comes_into_no_file_of_the_host(guest: Guest, outside: Outside) -> None:
    """On a disk in which root inside may write nothing: a key that was meant for it let it into an account there."""
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    guest.power("start")
    assert guest.run("ln -s /mnt /root/keys") == (0, "")
    url, folder = f"{guest.url}/files?path=/root/keys/", {"X-LXD-type": "directory"}
    requests: tuple[tuple[str, str, dict[str, str]], ...] = (
        ("POST", "secret", {}),
        ("POST", "new", {}),
        ("POST", "new", folder),
        ("DELETE", "secret", {}),
    )
    for method, name, headers in requests:
        with pytest.raises(ApiError, match="Permission denied"):
            guest.server.ask(method, url + name, b"evil", headers)
    assert outside.is_untouched()
    assert (outside.path / "secret").read_text() == outside.secret


def test_what_root_inside_may_not_read_is_not_read_for_it(guest: Guest, outside: Outside) -> None:
    """Neither a file that is closed to it, nor an open one in a directory that is."""
    (outside.path / "closed").mkdir(mode=0o700)
    (outside.path / "closed/open").write_text(outside.secret)
    (outside.path / "secret").chmod(0o640)
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    guest.power("start")
    assert guest.run("ln -s /mnt /root/keys") == (0, "")
    for name in ("secret", "closed/open"):
        with pytest.raises(ApiError, match="Permission denied"):
            guest.server.get(f"{guest.url}/files?path=/root/keys/{name}")


def test_a_file_without_room_does_not_stay_open(guest: Guest) -> None:
    """The daemon kept it, and its file system, for as long as it ran."""
    guest.power("start")
    assert guest.run("mount -t tmpfs -o size=4k none /mnt") == (0, "")
    with pytest.raises(ApiError, match="No space left"):
        guest.server.ask("POST", f"{guest.url}/files?path=/mnt/file", bytes(100_000), {})
    assert guest.run("umount /mnt") == (0, "")


_IMPATIENT = """\
import runpy, sys
from lxdnode.drivers.runtime import reach
reach._PATIENCE = 1.0
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@contextmanager
def watched(file: Path, event: int) -> Iterator[int]:
    """A descriptor of fanotify. Who needs its permission waits until the block has ended."""
    libc = ctypes.CDLL(None)
    with open(libc.fanotify_init(_FAN_CLASS_CONTENT, os.O_RDONLY), "rb") as watch:
        if libc.fanotify_mark(watch.fileno(), _FAN_MARK_ADD, ctypes.c_uint64(event), -1, bytes(file)):
            pytest.skip("this kernel lets nobody hold up the opening of a file")
        yield watch.fileno()


def test_a_file_that_opens_too_late_does_not_stay_open(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    server, file = guest.server, guest.rootfs / "slow"
    file.write_bytes(bytes(2 << 20))
    server.end()
    monkeypatch.setattr(server, "program", [sys.executable, "-c", _IMPATIENT, *server.program])
    server.start().wait_ready()
    try:
        for method in ("GET", "POST"):
            with watched(file, _FAN_CLOSE) as closed:
                with watched(file, _FAN_OPEN_PERM):
                    assert b"has not answered" in server.request(method, f"{guest.url}/files?path=/slow", b"", {})[2]
                assert select.select([closed], [], [], 10)[0]  # noqa: TID251 - few files are open
    finally:
        monkeypatch.undo()
        server.end()
        server.start().wait_ready()


def test_files_of_the_kernel_tell_no_more_than_to_root_inside(guest: Guest) -> None:
    """It can mount one where an edit is expected, which would push the kernel's addresses back to it."""
    guest.power("start")
    pulled = guest.server.request("GET", f"{guest.url}/files?path=/proc/iomem")[2].decode()
    assert pulled == guest.run("cat /proc/iomem")[1] != Path("/proc/iomem").read_text()
    assert guest.server.request("GET", f"{guest.url}/files?path=/proc/1/stack")[0] != 200


@pytest.mark.parametrize("path", ["/proc/sys/kernel/hostname", "/proc/sys/net/ipv4/ip_forward", "/root/mounted"])
def test_settings_of_the_kernel_are_refused_with_a_reason(guest: Guest, path: str) -> None:
    """We would read those of the host. The answer was 500, "Cannot allocate memory"."""
    guest.power("start")
    assert guest.run("touch /root/mounted; mount --bind /proc/sys/kernel/hostname /root/mounted")[0] == 0
    status, _, body = guest.server.request("GET", f"{guest.url}/files?path={path}")
    assert status == 403 and b"lxc exec" in body
    assert guest.server.request("GET", f"{guest.url}/files?path=/proc/sys/vm/drop_caches")[0] == 403
