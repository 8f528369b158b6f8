"""Root inside a container against the host's processes that start commands there."""

import encodings
import inspect
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import ModuleType

import pytest

from lxdnode import drivers
from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest, Outside
from tests.harness import deaf, tracer
from tests.harness.daemons import ApiError, Daemon, UnixConnection, within
from tests.harness.groups import forgetful, groups_of


def python_command(module: ModuleType) -> list[str]:
    """Return a command that runs a module from its source text: container root cannot read a clone below /root."""
    return ["/usr/bin/python3", "-I", "-c", inspect.getsource(module)]


def test_no_process_of_the_host_can_be_seized_before_it_is_the_command(guest: Guest) -> None:
    """It stands in the container already, and holds descriptors and memory of the host still."""
    guest.power("start")
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    inside = ["chrt", "--fifo", "1", "nsenter", "--target", pid, "--user", "--pid", "--setuid", "0", "--setgid", "0"]
    program = [*inside, *python_command(tracer), "5"]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as attacker:
        assert attacker.stdout is not None
        assert attacker.stdout.readline() == "ready\n"
        while attacker.poll() is None:
            command = {"command": ["sleep", "0.02"], "wait-for-websocket": False, "interactive": False}
            guest.server.post(f"{guest.url}/exec", command)
        seized = attacker.stdout.read().splitlines()
    assert "/bin/busybox" in seized  # It was fast enough for commands at least.
    assert str(Path(sys.executable).resolve()) not in seized


@contextmanager
def deaf_files(guest: Guest, *words: str, before: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Files that root inside serves, as `deaf.py` is told. `before`: what comes right before that."""
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    before()
    inside = ["nsenter", "--target", pid, "--user", "--setuid", "0", "--setgid", "0"]
    with subprocess.Popen([*inside, *python_command(deaf), *words], stdout=subprocess.PIPE) as attacker:
        try:
            assert attacker.stdout is not None
            assert attacker.stdout.readline() == b"deaf\n"
            yield
        finally:
            attacker.kill()


def mounts(guest: Guest) -> str:
    """The file of its mount namespace."""
    return f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}/ns/mnt"


def keeps_answering(guest: Guest) -> None:
    """The daemon answers for two seconds: it meets what is to hold it up at some moment, of which nobody is told."""
    for _ in range(20):
        guest.server.request("GET", "/1.0", timeout=5)
        time.sleep(0.1)


def test_files_that_never_answer_hold_nobody_but_who_asks_for_them(guest: Guest, fuse: None) -> None:
    guest.power("start")
    command = [*host_of(guest.server).enter, "lxc", "exec", "-t", guest.name, "--", "true"]
    with (
        deaf_files(guest, mounts(guest), "/dev/pts"),
        subprocess.Popen(command, env=guest.server.environment) as client,
    ):
        try:
            keeps_answering(guest)
        finally:
            client.kill()


def test_files_that_root_inside_serves_are_not_opened(guest: Guest, fuse: None) -> None:
    """No tool of the host could start while one was, and the daemon stood still for ever."""
    guest.power("start")
    with (
        deaf_files(guest, mounts(guest), "/mnt", "file"),
        closing(UnixConnection(str(guest.server.socket), 10)) as client,
    ):
        client.request("GET", f"{guest.url}/files?path=/mnt/file")
        answer = client.getresponse()  # Of which nothing is read.
        guest.server.request("POST", f"{guest.url}/snapshots", {"name": "first"}, timeout=5)
        assert all(guest.server.request("GET", "/1.0", timeout=5)[0] == 200 for _ in range(30))
        assert b"overlay" in answer.read()


@pytest.mark.parametrize("way", ["-T", "-t"])
def test_a_command_that_never_ends_to_write_holds_up_nobody(guest: Guest, fuse: None, way: str) -> None:
    """The daemon read from the pipe, or closed the terminal, to which something inside wrote what is never there."""
    guest.power("start")
    own = str(10**9 + os.getpid())  # Others may run this test on the same machine.
    command = [*host_of(guest.server).enter, "lxc", "exec", way, guest.name, "--", "sleep", own]
    with subprocess.Popen(command, env=guest.server.environment) as client:
        try:
            pid = within(10, "the command runs", lambda: find(f"sleep\0{own}\0".encode()))
            with deaf_files(guest, str(pid)):
                os.kill(pid, signal.SIGKILL)
                keeps_answering(guest)
        finally:
            client.kill()


def test_a_directory_that_is_never_listed_to_its_end_holds_up_no_daemon(guest: Guest, fuse: None) -> None:
    """Each makes a socket there when it starts."""
    guest.power("start")
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    with deaf_files(guest, f"/proc/{pid}/root/dev/lxd"):
        guest.server.kill()
        guest.server.start().wait_ready(8)


@pytest.mark.cgroup("memory")
def test_limits_change_while_a_control_group_is_never_listed_to_its_end(guest: Guest, fuse: None) -> None:
    """Root inside sees the directory that has the limits."""
    guest.power("start")
    group = groups_of(guest.server, guest.name).path("memory", ".")
    with deaf_files(guest, str(group)):
        guest.server.patch(guest.url, {"config": {"limits.memory": "300MB"}})
        guest.server.request("GET", "/1.0", timeout=5)


@pytest.mark.parametrize("controller", ["freezer", "memory"])
@pytest.mark.cgroup("memory")
def test_nobody_looks_for_the_names_of_a_control_group_in_vain(guest: Guest, fuse: None, controller: str) -> None:
    """The daemon stood still for ever, or whoever asked for a list of containers did."""
    assert guest.server.process is not None
    with forgetful(guest.server.process.pid) as forget:
        guest.power("start")
        groups = groups_of(guest.server, guest.name)
        group = groups.path(controller, ".") or groups.path("", ".")
        with deaf_files(guest, str(group), before=forget):
            for path in ("/1.0/containers?recursion=2", "/1.0"):
                assert guest.server.request("GET", path, timeout=5)[0] == 200


def find(command: bytes) -> int | None:
    """The pid of the process with a command line."""
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "cmdline").read_bytes() == command:
                return int(folder.name)
    return None


def test_no_command_fills_the_disk_of_the_host(guest: Guest) -> None:
    """Neither by what is recorded of it, nor later by a process that has kept its output."""
    guest.power("start")
    logs = guest.server.directory / "logs" / guest.name
    later, now = "(sleep 1; head -c 100000000 /dev/zero; touch /tail) &", "head -c 100000000 /dev/zero"
    guest.server.post(f"{guest.url}/exec", {"command": ["sh", "-c", later], "record-output": True})
    with pytest.raises(ApiError, match="writes more than"):
        guest.server.post(f"{guest.url}/exec", {"command": ["sh", "-c", now], "record-output": True})
    within(10, "the later writes", lambda: guest.run("test -e /tail")[0] == 0)
    assert sum(path.stat().st_size for path in logs.glob("exec_*")) <= 64 * 2**20


def test_a_command_starts_in_no_directory_that_is_closed_to_it(guest: Guest, outside: Outside) -> None:
    """The host's root may enter it, and starts the command."""
    closed = outside.path / "closed"
    (closed / "open").mkdir(parents=True)
    (closed / "open" / "secret").write_text(outside.secret)
    closed.chmod(0o700)
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt/shared", "readonly": "true"})
    guest.power("start")
    assert guest.run("rm -r /root; ln -s /mnt/shared/closed/open /root") == (0, "")
    assert guest.run("pwd; cat secret")[1].startswith("/\n")
    assert guest.run("rm /root; ln -s /mnt/shared /root") == (0, "")
    assert guest.run("pwd; cat secret")[1] == f"/mnt/shared\n{outside.secret}"


@pytest.fixture
def locked(fuse: None) -> Iterator[int]:
    """The number of a process whose memory nobody can read."""
    own = ["unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork", "--kill-child"]
    with subprocess.Popen([*own, *python_command(deaf)], stdout=subprocess.PIPE) as attacker:
        try:
            assert attacker.stdout is not None
            assert attacker.stdout.readline() == b"deaf\n"
            yield _child(_child(attacker.pid))
        finally:
            attacker.kill()


def _child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


def test_a_process_whose_memory_is_locked_does_not_hold_up_the_next_daemon(server: Daemon, locked: int) -> None:
    """It looks for containers that run, and for tools of the one before, among all processes of the host."""
    server.kill()
    server.start().wait_ready(8)


def test_such_a_process_with_the_number_of_a_former_dnsmasq_does_not_hold_it_up(server: Daemon, locked: int) -> None:
    """Numbers come again, at the latest when the host has started anew."""
    server.kill()
    note = server.directory / "networks/lxdbr0/dnsmasq.pid"
    os.kill(int(note.read_text()), signal.SIGKILL)
    note.write_text(str(locked))
    server.start().wait_ready(8)
    within(5, "the network has another dnsmasq", lambda: int(note.read_text()) != locked)


def test_a_command_that_fails_on_its_way_in_imports_nothing_of_the_container(guest: Guest) -> None:
    """Python printed the error, with lines of the container's file, by the container's codec. That had the spawner's
    socket and the host's /proc. The read of two bytes is that at the gate."""
    planted = {
        f"{drivers.__path__[0]}/runtime/spawner.py": "# coding: cp1252\n",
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


def test_a_command_signals_no_command_of_another_container(guest: Guest, fingerprint: str) -> None:
    """All without a terminal were in the spawner's process group, which `kill 0` reaches across namespaces."""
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
def test_a_false_proc_frees_no_command_of_its_filter(guest: Guest, status: str) -> None:
    """liblxc read there that the kernel has no filters, or that the command has one already."""
    guest.server.patch(guest.url, {"config": {"security.syscalls.blacklist": "sethostname errno 1"}})
    guest.power("start")
    assert "not permitted" in guest.run("hostname free")[1]
    assert guest.run(f"mount -t tmpfs none /proc && mkdir /proc/self && echo {status} > /proc/self/status") == (0, "")
    assert "not permitted" in guest.run("hostname free")[1]


@pytest.mark.parametrize("config", [{"raw.lxc": "lxc.cap.drop = net_raw"}, {"security.privileged": "true"}])
def test_a_false_proc_gives_no_command_capabilities_that_were_dropped(guest: Guest, config: dict[str, str]) -> None:
    """liblxc reads there how many the kernel has, and drops no others."""
    guest.server.patch(guest.url, {"config": config})
    guest.power("start")
    assert guest.run("umount -l /proc && mkdir -p /proc/sys/kernel") == (0, "")
    assert guest.run("echo 1 > /proc/sys/kernel/cap_last_cap") == (0, "")
    done = guest.server.lxc("exec", guest.name, "--", "echo", "run", check=False)
    assert done.stdout == b"" and b"capabilities" in done.stderr
