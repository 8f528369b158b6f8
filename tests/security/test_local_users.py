"""Attacks on the daemon by non-root users of the host, and interference by host processes."""

import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.process import parent, read_strings
from lxdnode.node.daemon import _restrict_directories
from lxdnode.node.instances.logs import check_dedicated_directory
from tests.harness import devlxd_client as inside
from tests.harness.attacks.forged_images import peak_rss
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import LXD_NODE, Daemon, scaled_timeout, within
from tests.harness.servers import host_of, settled_dnsmasq

pytestmark = pytest.mark.slow


@pytest.fixture
def odd_mount(guest: Guest) -> Iterator[None]:
    """A mount point whose name is not valid UTF-8. Any user can create one with `fusermount`."""
    with tempfile.TemporaryDirectory(prefix="lxdn-odd-", dir="/tmp") as directory:
        name = os.fsencode(directory) + b"/\xff"
        os.mkdir(name)  # noqa: PTH102 - pathlib takes no bytes
        inside = host_of(guest.server).enter
        subprocess.run([*inside, "mount", "-t", "tmpfs", "none", name], check=True)
        yield
        subprocess.run([*inside, "umount", name], check=True)


@pytest.mark.release
def test_non_utf8_mount_point_does_not_crash_daemon(guest: Guest, odd_mount: None) -> None:
    guest.power("start")
    guest.power("stop")
    guest.server.get("/1.0")
    guest.server.kill()
    guest.server.start().wait_ready(8)


@pytest.mark.release
def test_failed_ephemeral_delete_does_not_crash_daemon(server: Daemon, fingerprint: str) -> None:
    """A mount inside the container's rootfs makes the deletion fail."""
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": "brief", "ephemeral": True, "source": source})
    server.put("/1.0/containers/brief/state", {"action": "start"})
    busy = server.directory / "storage-pools/default/containers/brief/rootfs/mnt"
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "none", busy], check=True)
    try:
        os.kill(server.get("/1.0/containers/brief/state")["pid"], signal.SIGKILL)
        within(10, "the container has stopped", lambda: server.get("/1.0/containers/brief")["status"] == "Stopped")
        within(10, "the deletion has failed", lambda: "failed to delete ephemeral instance" in server.output())
        time.sleep(1)
        server.get("/1.0")
    finally:
        subprocess.run(["umount", busy], check=True)
    within(60, "the daemon has repeated the deletion", lambda: "brief" not in str(server.get("/1.0/containers")))


def test_database_backup_does_not_reuse_existing_file(server: Daemon, tmp_path: Path) -> None:
    """The backup contains the cluster key and the key that signs logins."""
    file = tmp_path / "documents"
    file.touch(mode=0o644)
    with file.open("rb") as theirs:
        server.command("cluster", "backup", str(file))
        assert file.stat().st_size and file.stat().st_mode & 0o777 == 0o600
        assert theirs.read() == b""
    assert server.command("cluster", "backup", "/dev/stdout").stdout  # Writing to a pipe still works.


@pytest.mark.release
def test_database_backup_to_stdout_keeps_the_symlink(server: Daemon, tmp_path: Path) -> None:
    """Regression: `lxd-node cluster backup /dev/stdout > FILE` replaced /dev/stdout with the backup."""
    link, file = tmp_path / "stdout", tmp_path / "documents"
    link.symlink_to("/proc/self/fd/1")
    command = f"exec {LXD_NODE} cluster backup {link} > {file}"
    subprocess.run(["sh", "-c", command], env=server.environment, check=True)
    assert link.is_symlink()
    server.command("cluster", "backup", str(link.with_name("other")))
    assert file.read_bytes()[:4] == link.with_name("other").read_bytes()[:4]  # No other output precedes the backup.


_FLOOD_CONNECTIONS = """
import os, socket, sys
os.setgroups([]), os.setgid(12345), os.setuid(12345)
crowd = [socket.socket(socket.AF_UNIX) for _ in range(900)]
for stranger in crowd:
    stranger.connect_ex("\\0" + sys.argv[1])
crowd[-1].settimeout(5)
try:
    crowd[-1].send(bytes(24)), crowd[-1].recv(1)
except OSError:
    pass
"""


@pytest.mark.release
def test_liblxc_socket_flood_does_not_kill_container(guest: Guest) -> None:
    """liblxc keeps idle connections open and kills init when it runs out of file descriptors."""
    guest.power("start")
    name = guest.server.directory / "containers/evil/command"
    monitor = parent(guest.server.get(f"{guest.url}/state")["pid"])
    assert monitor is not None
    resource.prlimit(monitor, resource.RLIMIT_NOFILE, (200, 200))  # The real limit can be a million.
    subprocess.run([*host_of(guest.server).enter, sys.executable, "-c", _FLOOD_CONNECTIONS, name], check=True)
    assert guest.run("echo alive") == (0, "alive\n")


@pytest.mark.release
def test_socket_passed_to_liblxc_does_not_block_stop(guest: Guest) -> None:
    """A local user passes liblxc a socket whose close blocks, which would keep liblxc from reaping init."""
    guest.power("start")
    name = guest.server.directory / "containers/evil/command"
    monitor = parent(guest.server.get(f"{guest.url}/state")["pid"])
    assert monitor is not None
    with inside.pass_lingering_socket_as_local_user(monitor, host_of(guest.server).enter, str(name), 100):
        guest.power("stop")
        guest.power("start")


@pytest.mark.release
@pytest.mark.parametrize("way", ["number", "size", "lease"])
def test_hostile_dnsmasq_pid_file_does_not_stall_daemon(guest: Guest, way: str) -> None:
    """The PID file belongs to the dnsmasq user (usually `nobody`), who can block opens with a lease.

    The test opens the file on that user's behalf, because only root can enter its directory.
    """
    server = guest.server
    note = settled_dnsmasq(server)
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    act = {
        "number": "os.write(file, b'9' * 14)",
        "size": "os.ftruncate(file, 200 << 20)",
        "lease": "signal.signal(signal.SIGIO, signal.SIG_IGN); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)",
    }[way]
    script = f"import fcntl, os, signal; file = os.open('{note}', os.O_RDWR); os.setuid({note.stat().st_uid}); {act}"
    (process / "clear_refs").write_text("5")
    before, argv = peak_rss(process), [sys.executable, "-c", f"{script}; print(flush=True); os.read(0, 1)"]
    try:
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
            assert owner.stdout is not None and owner.stdout.readline()
            started = time.monotonic()
            guest.add_devices(eth0={"type": "nic", "network": "lxdbr0", "ipv4.address": "10.95.0.77"})
            guest.power("start")
            assert time.monotonic() - started < scaled_timeout(20) and peak_rss(process) - before < 100 << 10
    finally:
        settled_dnsmasq(server)  # Another dnsmasq writes the file anew.


def test_dnsmasq_user_cannot_write_pid_file(server: Daemon) -> None:
    """The user could name a process whose memory is locked, so that reading its command line blocks."""
    note = settled_dnsmasq(server)
    for path in (note, note.resolve()):
        assert subprocess.run(["test", "-w", path], user=note.stat().st_uid, extra_groups=[], check=False).returncode


_SET_HUGE_CMDLINE = """
import ctypes, mmap, os, struct, sys
memory = mmap.mmap(-1, 8 << 20, flags=mmap.MAP_PRIVATE)
first = ctypes.addressof(ctypes.c_char.from_buffer(memory))
os.setuid(int(sys.argv[1]))
stat = [0, 0, 0, 0, *map(int, open("/proc/self/stat").read().rpartition(")")[2].split()[1:])]
places = [stat[field] for field in (26, 27, 45, 46, 47, 47, 28)] + [first, first + len(memory), stat[50], stat[51]]
layout, long = struct.pack("12QIi", *places, 0, 0, -1), ctypes.c_ulong
print(ctypes.CDLL(None).prctl(35, long(14), layout, long(len(layout)), long(0)), flush=True)  # PR_SET_MM_MAP
os.read(0, 1)
"""


@pytest.mark.release
def test_process_command_line_read_is_bounded() -> None:
    """Any process, even one that reuses a dnsmasq PID, can declare terabytes of memory as its command line."""
    argv = [sys.executable, "-c", _SET_HUGE_CMDLINE, "65534"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None and owner.stdout.readline() == b"0\n"
        count = len(read_strings(owner.pid, "cmdline", [0, 65534]))
    assert 0 < count < 1 << 20


def _is_readable_by(user: int, folder: Path) -> bool:
    return not subprocess.run(["test", "-r", folder], user=user, group=user, extra_groups=[], check=False).returncode


def test_local_users_cannot_list_state_directories(guest: Guest) -> None:
    """Listing a directory into a buffer backed by hung FUSE would block the daemon's next write to it."""
    guest.power("start")
    top = guest.server.directory
    directories = [top, *(one for pattern in ("*", "*/*", "*/*/*") for one in top.glob(pattern) if one.is_dir())]
    assert [one for one in directories if _is_readable_by(12345, one)] == []
    assert _is_readable_by(settled_dnsmasq(guest.server).stat().st_uid, top / "networks/lxdbr0/dnsmasq.hosts")


def test_local_users_cannot_read_network_files(server: Daemon) -> None:
    """An O_DIRECT read into a buffer backed by hung FUSE would block the daemon's next write to the file."""
    server.lxc("network", "set", "lxdbr0", "bridge.external_interfaces", "absent0")
    try:
        files = list((server.directory / "networks/lxdbr0").iterdir())
        assert {"dnsmasq.leases", "dnsmasq.raw", "ports"} <= {one.name for one in files}
        assert [one.name for one in files if _is_readable_by(12345, one)] == []
    finally:
        server.lxc("network", "unset", "lxdbr0", "bridge.external_interfaces")


def test_shared_directories_keep_their_permissions(tmp_path: Path) -> None:
    (shared := tmp_path / "log").mkdir()
    shared.chmod(0o755)
    (tmp_path / "logs").symlink_to(shared)
    tmp_path.chmod(0o1777)
    _restrict_directories(tmp_path)
    assert [one.stat().st_mode & 0o7777 for one in (tmp_path, shared)] == [0o1777, 0o755]


@pytest.mark.release
def test_symlinked_state_directory_is_restricted(tmp_path: Path) -> None:
    (moved := tmp_path / "moved").mkdir()
    moved.chmod(0o755)
    (tmp_path / "state").symlink_to(moved)
    _restrict_directories(tmp_path / "state")
    assert moved.stat().st_mode & 0o7777 == 0o751


@pytest.mark.release
@pytest.mark.parametrize(("name", "owner", "mode"), [("apt", 0, 0o755), ("postgresql", 12345, 0o700), (".", 0, 0o775)])
def test_daemon_rejects_shared_log_directory(directory: Path, name: str, owner: int, mode: int) -> None:
    """The daemon could delete other programs' logs, and a local user could make it truncate any file."""
    daemon, shared = Daemon(directory / f"linked{mode}"), directory / f"log{mode}"
    for subdirectory in (daemon.directory, shared, shared / "c1", shared / name):
        subdirectory.mkdir(mode=0o700, exist_ok=True)
    (daemon.directory / "logs").symlink_to(shared)
    check_dedicated_directory(daemon.directory / "logs")
    os.chown(shared / name, owner, 0)
    (shared / name).chmod(mode)
    assert b"a dedicated directory" in daemon.command("daemon", check=False).stderr
