"""Attacks by container root on the daemon and on the host processes that execute commands."""

import encodings
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lxdnode import drivers
from tests.harness.attacks import hung_fuse, ptrace_race
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.attacks.hung_mounts import assert_responsive, hung_fuse_mount, mount_namespace, python_command
from tests.harness.cgroups import cgroups_of, dentry_evictor
from tests.harness.daemons import ApiError, Daemon, UnixConnection, within
from tests.harness.servers import host_of, settled_dnsmasq

pytestmark = pytest.mark.slow


def test_exec_helper_cannot_be_ptraced_before_execve(guest: Guest) -> None:
    """Before execve, the helper is in the container but still holds host descriptors and memory."""
    guest.power("start")
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    inside = ["chrt", "--fifo", "1", "nsenter", "--target", pid, "--user", "--pid", "--setuid", "0", "--setgid", "0"]
    program = [*inside, *python_command(ptrace_race), "5"]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as attacker:
        assert attacker.stdout is not None
        assert attacker.stdout.readline() == "ready\n"
        while attacker.poll() is None:
            command = {"command": ["sleep", "0.02"], "wait-for-websocket": False, "interactive": False}
            guest.server.post(f"{guest.url}/exec", command)
        seized = attacker.stdout.read().splitlines()
    assert "/bin/busybox" in seized  # The attacker was fast enough to catch the commands.
    assert str(Path(sys.executable).resolve()) not in seized


def test_hung_fuse_on_dev_pts_does_not_block_daemon(guest: Guest, fuse: None) -> None:
    guest.power("start")
    command = [*host_of(guest.server).enter, "lxc", "exec", "-t", guest.name, "--", "true"]
    with (
        hung_fuse_mount(guest, mount_namespace(guest), "/dev/pts"),
        subprocess.Popen(command, env=guest.server.environment) as client,
    ):
        try:
            assert_responsive(guest)
        finally:
            client.kill()


def test_file_api_does_not_open_fuse_files(guest: Guest, fuse: None) -> None:
    """While such a file is open, starting any external command can block the daemon forever."""
    guest.power("start")
    with (
        hung_fuse_mount(guest, mount_namespace(guest), "/mnt", "file"),
        closing(UnixConnection(str(guest.server.socket), 10)) as client,
    ):
        client.request("GET", f"{guest.url}/files?path=/mnt/file")
        response = client.getresponse()  # The body is not read yet.
        guest.server.request("POST", f"{guest.url}/snapshots", {"name": "first"}, timeout=5)
        assert all(guest.server.request("GET", "/1.0", timeout=5)[0] == 200 for _ in range(30))
        assert b"overlay" in response.read()


@pytest.mark.release
@pytest.mark.parametrize("way", ["-T", "-t"])
def test_hung_write_to_exec_output_does_not_block_daemon(guest: Guest, fuse: None, way: str) -> None:
    """A write from a hung FUSE mapping holds a lock that reading the pipe or closing the terminal needs."""
    guest.power("start")
    own = str(10**9 + os.getpid())  # Unique, because this test may run concurrently on one machine.
    command = [*host_of(guest.server).enter, "lxc", "exec", way, guest.name, "--", "sleep", own]
    with subprocess.Popen(command, env=guest.server.environment) as client:
        try:
            pid = within(10, "the command runs", lambda: find(f"sleep\0{own}\0".encode()))
            with hung_fuse_mount(guest, str(pid)):
                os.kill(pid, signal.SIGKILL)
                assert_responsive(guest)
        finally:
            client.kill()


@pytest.mark.release
def test_hung_listing_of_devlxd_directory_does_not_block_startup(guest: Guest, fuse: None) -> None:
    """The daemon creates a socket in that directory at startup."""
    guest.power("start")
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    with hung_fuse_mount(guest, f"/proc/{pid}/root/dev/lxd"):
        guest.server.kill()
        guest.server.start().wait_ready(8)


@pytest.mark.release
@pytest.mark.cgroup("memory")
def test_hung_listing_of_cgroup_does_not_block_limit_update(guest: Guest, fuse: None) -> None:
    """Container root can see the cgroup directory that holds the limits."""
    guest.power("start")
    group = cgroups_of(guest.server, guest.name).path("memory", ".")
    with hung_fuse_mount(guest, str(group)):
        guest.server.patch(guest.url, {"config": {"limits.memory": "300MB"}})
        guest.server.request("GET", "/1.0", timeout=5)


@pytest.mark.release
@pytest.mark.parametrize("controller", ["freezer", "memory"])
@pytest.mark.cgroup("memory")
def test_hung_listing_of_cgroup_does_not_block_uncached_lookups(guest: Guest, fuse: None, controller: str) -> None:
    """Regression: the daemon, or a request for the container list, blocked forever."""
    assert guest.server.process is not None
    with dentry_evictor(guest.server.process.pid) as forget:
        guest.power("start")
        groups = cgroups_of(guest.server, guest.name)
        group = groups.path(controller, ".") or groups.path("", ".")
        with hung_fuse_mount(guest, str(group), before=forget):
            for path in ("/1.0/containers?recursion=2", "/1.0"):
                assert guest.server.request("GET", path, timeout=5)[0] == 200


def find(command: bytes) -> int | None:
    """Return the PID of the process with the given command line."""
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (directory / "cmdline").read_bytes() == command:
                return int(directory.name)
    return None


@pytest.mark.release
def test_recorded_exec_output_is_limited(guest: Guest) -> None:
    """The limit also applies to a background process that keeps the output open."""
    guest.power("start")
    logs = guest.server.directory / "logs" / guest.name
    later, now = "(sleep 1; head -c 100000000 /dev/zero; touch /tail) &", "head -c 100000000 /dev/zero"
    guest.server.post(f"{guest.url}/exec", {"command": ["sh", "-c", later], "record-output": True})
    with pytest.raises(ApiError, match="output: it exceeds the limit"):
        guest.server.post(f"{guest.url}/exec", {"command": ["sh", "-c", now], "record-output": True})
    within(10, "the later writes complete", lambda: guest.run("test -e /tail")[0] == 0)
    assert sum(path.stat().st_size for path in logs.glob("exec_*")) <= 64 * 2**20


@pytest.mark.release
def test_exec_does_not_start_in_inaccessible_directory(guest: Guest, outside: Outside) -> None:
    """Host root, which starts the command, can enter the directory."""
    closed = outside.path / "closed"
    (closed / "open").mkdir(parents=True)
    (closed / "open" / "secret").write_text(outside.secret)
    closed.chmod(0o700)
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt/shared", "readonly": "true"})
    guest.power("start")
    assert guest.run("rm -r /root; ln -s /mnt/shared/closed/open /root") == (0, "")
    assert guest.run("pwd; cat secret")[1].startswith("/\n")
    assert guest.run("rm /root; ln -s /mnt/shared /root") == (0, "")
    assert guest.run("pwd; cat secret")[1] == f"/mnt/shared\n{outside.secret}"


@pytest.fixture
def locked(fuse: None) -> Iterator[int]:
    """The PID of a process whose memory cannot be read without blocking."""
    own = ["unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork", "--kill-child"]
    with subprocess.Popen([*own, *python_command(hung_fuse)], stdout=subprocess.PIPE) as attacker:
        try:
            assert attacker.stdout is not None
            assert attacker.stdout.readline() == b"deaf\n"
            yield _child(_child(attacker.pid))
        finally:
            attacker.kill()


def _child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


@pytest.mark.release
def test_process_with_locked_memory_does_not_block_startup(server: Daemon, locked: int) -> None:
    """At startup the daemon scans all processes for running containers and leftover external commands."""
    server.kill()
    server.start().wait_ready(8)


@pytest.mark.release
def test_locked_process_with_stale_dnsmasq_pid_does_not_block_startup(server: Daemon, locked: int) -> None:
    """PIDs are reused, after a reboot at the latest."""
    note = settled_dnsmasq(server)
    server.kill()
    os.kill(int(note.read_text()), signal.SIGKILL)
    note.write_text(str(locked))
    server.start().wait_ready(8)
    within(5, "dnsmasq is restarted", lambda: note.read_text().strip() not in ("", str(locked)))


def test_failed_exec_imports_no_python_code_from_container(guest: Guest) -> None:
    """Printing a traceback would read source files and import a codec from the container.

    That code would have the fork server's socket and the host's /proc. The seccomp filter denies the helper's two-byte
    synchronization read.
    """
    planted = {
        f"{drivers.__path__[0]}/lxc/forkserver/server.py": "# coding: cp1252\n",
        f"{encodings.__path__[0]}/cp1252.py": "import os; os.mkdir('/imported')",
    }
    for path, text in planted.items():
        file = guest.rootfs / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    denied = "readlinkat errno 1\nread errno 1 [2,2,SCMP_CMP_EQ]"
    guest.server.patch(guest.url, {"config": {"security.syscalls.blacklist": denied}})
    guest.power("start")
    done = guest.server.lxc("exec", guest.name, "true", check=False)
    assert not (guest.rootfs / "imported").exists()
    assert b"The command is not run: PermissionError" in done.stderr


def test_exec_cannot_signal_commands_of_other_containers(guest: Guest, fingerprint: str) -> None:
    """Commands must not share the fork server's process group, because `kill 0` crosses PID namespaces."""
    guest.power("start")
    guest.server.lxc("launch", fingerprint, "other")
    command = [*host_of(guest.server).enter, "lxc", "exec", "-T", "other", "--", "sh", "-c", "echo ready; cat"]
    try:
        with subprocess.Popen(
            command, env=guest.server.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as other:
            assert other.stdout is not None
            assert other.stdout.readline() == b"ready\n"
            assert guest.run("kill -KILL 0")[0] == 128 + signal.SIGKILL
            assert other.communicate(b"alive")[0] == b"alive"
    finally:
        guest.server.lxc("delete", "--force", "other")


@pytest.mark.parametrize("status", ["", "Seccomp: 2"])
def test_fake_proc_does_not_disable_seccomp_for_exec(guest: Guest, status: str) -> None:
    """liblxc reads /proc to learn whether the kernel supports seccomp and whether a filter is already loaded."""
    guest.server.patch(guest.url, {"config": {"security.syscalls.blacklist": "sethostname errno 1"}})
    guest.power("start")
    assert "not permitted" in guest.run("hostname free")[1]
    assert guest.run(f"mount -t tmpfs none /proc && mkdir /proc/self && echo {status} > /proc/self/status") == (0, "")
    assert "not permitted" in guest.run("hostname free")[1]


@pytest.mark.parametrize("config", [{"raw.lxc": "lxc.cap.drop = net_raw"}, {"security.privileged": "true"}])
def test_fake_proc_does_not_restore_dropped_capabilities(guest: Guest, config: dict[str, str]) -> None:
    """liblxc reads the number of capabilities from /proc and drops none beyond it."""
    guest.server.patch(guest.url, {"config": config})
    guest.power("start")
    assert guest.run("umount -l /proc && mkdir -p /proc/sys/kernel") == (0, "")
    assert guest.run("echo 1 > /proc/sys/kernel/cap_last_cap") == (0, "")
    done = guest.server.lxc("exec", guest.name, "--", "echo", "run", check=False)
    assert done.stdout == b"" and b"capabilities" in done.stderr
