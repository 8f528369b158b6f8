"""Root inside a container has its init in states in which /proc says little of it, or what is not so."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.drivers.runtime.process import Process, children, parent
from tests import harness
from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import within


@pytest.fixture
def init(guest: Guest) -> int:
    """The pid of the guest's, which is `odd.c`."""
    source = Path(harness.__file__).with_name("odd.c")
    subprocess.run(["gcc", "-static", "-pthread", "-o", guest.rootfs / "sbin/init", source], check=True)
    return start(guest)


def start(guest: Guest) -> int:
    guest.power("start")
    within(10, "it hears signals", (guest.rootfs / "ready").exists)
    (guest.rootfs / "ready").rmdir()
    return int(guest.server.get(f"{guest.url}/state")["pid"])


def lose_namespaces(init: int, number: signal.Signals) -> None:
    os.kill(init, number)
    within(10, "its first thread ends", lambda: not Path(f"/proc/{init}/ns/mnt").exists())


def start_next_daemon(guest: Guest) -> None:
    guest.server.kill()
    guest.server.start().wait_ready(20)


def test_no_command_runs_among_the_files_of_the_host(guest: Guest, init: int, outside: Outside) -> None:
    """It was among the processes of the container, whose root got to the host by /proc/PID/root."""
    lose_namespaces(init, signal.SIGUSR1)
    done = guest.server.lxc("exec", guest.name, "--", "cat", str(outside.path / "secret"), check=False)
    assert done.stdout == b"" and b"init" in done.stderr


@pytest.mark.cgroup("memory")
def test_an_init_without_its_first_thread_has_a_state(guest: Guest, init: int) -> None:
    lose_namespaces(init, signal.SIGUSR1)
    assert f"PID: {init}" in guest.server.lxc("info", guest.name).stdout.decode()
    assert guest.server.get(f"{guest.url}/state")["memory"]["usage"] > 0


def test_a_container_does_not_hide_from_the_next_daemon(guest: Guest, init: int) -> None:
    """It ran on as one that is stopped. With an interface of the host the daemon looks for its network as well."""
    subprocess.run([*host_of(guest.server).enter, "ip", "link", "add", "lent", "type", "veth"], check=True)
    guest.plug(lent={"type": "nic", "nictype": "physical", "parent": "lent", "name": "lent"})
    lose_namespaces(init, signal.SIGUSR1)
    try:
        start_next_daemon(guest)
        assert guest.server.get(guest.url)["status"] == "Running"
        guest.server.lxc("stop", "--force", guest.name)
        assert not Path(f"/proc/{init}").exists()
    except BaseException:
        os.kill(init, signal.SIGKILL)
        raise


def test_a_command_leaves_no_child_to_who_serves_other_containers(guest: Guest, init: int, fingerprint: str) -> None:
    """Nobody took its status, and its container could not end as long as a command of another one ran."""
    guest.server.lxc("launch", fingerprint, "other")
    try:
        assert guest.run("exec /sbin/init") == (0, "")
        for _ in range(4):  # One for each that waits for work.
            guest.server.request("POST", "/1.0/containers/other/exec", {"command": ["sleep", "100"]})
        guest.server.lxc("stop", "--force", guest.name, timeout=15)
    finally:
        guest.server.lxc("delete", "--force", "other")


@contextmanager
def ended_afterwards(init: int) -> Iterator[None]:
    """Kills an init and its monitor, which a daemon that fails the test does not."""
    held = [Process.open(pid) for pid in (init, parent(init)) if pid]
    try:
        yield
    finally:
        for process in filter(None, held):
            process.signal(signal.SIGKILL)


def with_twin(guest: Guest, init: int) -> int:
    """The pid of an init that has made one. That is a race, which ends the container when it is lost."""
    done = guest.rootfs / "done"
    for _ in range(20):
        os.kill(init, signal.SIGHUP)
        within(10, "it wins or ends", lambda: done.exists() or guest.server.get(guest.url)["status"] == "Stopped")
        if done.exists():
            return init
        init = within(10, "it starts again", lambda: start(guest))
    pytest.skip("init has lost each race: it needs two processors")


def test_no_other_child_of_the_monitor_is_taken_for_init(guest: Guest, init: int, outside: Outside) -> None:
    """One without an id map had files read and written as the host's root, and a stop ended nothing but it."""
    (outside.path / "secret").chmod(0o600)
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    init = with_twin(guest, init)
    with ended_afterwards(init):
        start_next_daemon(guest)
        assert b"Permission denied" in guest.server.lxc("file", "pull", "evil/mnt/secret", "-", check=False).stderr
        guest.server.lxc("stop", "--force", guest.name)
        assert Process.open(init) is None


def test_an_init_that_has_the_monitor_trace_it_can_be_stopped(guest: Guest, init: int) -> None:
    with ended_afterwards(init):
        os.kill(init, signal.SIGALRM)
        within(10, "it is traced", (guest.rootfs / "done").exists)
        guest.server.lxc("stop", "--force", guest.name)
    start(guest)


def test_no_process_outlives_a_stop_by_holding_up_the_end_of_init(guest: Guest, init: int) -> None:
    """With version 2 of control groups all others ran on, in a container that the next daemon took for stopped."""
    os.kill(init, signal.SIGTERM)
    within(10, "it is held", (guest.rootfs / "done").exists)
    [child] = children(init)
    with ended_afterwards(child):
        stopped = guest.server.lxc("stop", "--force", guest.name, check=False, timeout=50)
        start_next_daemon(guest)
        assert (guest.server.get(guest.url)["status"], Process.open(child), stopped.returncode) == ("Stopped", None, 0)


@pytest.mark.parametrize(("what", "status"), [("signal", 128 + signal.SIGTERM), ("thread", 0)])
def test_a_command_that_has_the_spawner_trace_it_ends(guest: Guest, init: int, what: str, status: int) -> None:
    """One with such a thread never did, and neither did its container."""
    assert guest.server.lxc("exec", guest.name, "/sbin/init", what, check=False, timeout=15).returncode == status


_WITH_KEY = """\
import ctypes, os, sys
keys = ctypes.CDLL("libkeyutils.so.1")
assert keys.add_key(b"user", b"word", b"secret", 6, keys.keyctl_join_session_keyring(None)) > 0
os.execv(sys.argv[1], sys.argv[1:])
"""


def test_a_command_has_no_keys_of_others(guest: Guest, init: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It had those of the session in which the daemon was started, and shared them with commands of all containers."""
    monkeypatch.setattr(guest.server, "program", [sys.executable, "-c", _WITH_KEY, *guest.server.program])
    start_next_daemon(guest)
    for _ in range(4):  # Some are served by the same child of the spawner.
        assert guest.run("/sbin/init key") == (0, "")


_OVERWRITER = """\
#!/bin/sh
echo changed > /proc/self/fd/9
mkdir /done
exec sleep 100
"""


def test_no_program_of_the_host_is_init(guest: Guest, outside: Outside) -> None:
    """liblxc had the host's control groups open, and `..` leads on from there. Root inside got the file by /proc/1/exe,
    and could write it if it had one of his ids."""
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    held = Path(f"/proc/{parent(init)}/fd").iterdir()
    number = min(int(one.name) for one in held if one.is_dir())
    program = shutil.copy(guest.rootfs / "bin/sh", outside.path)
    os.chown(program, Path(f"/proc/{init}").stat().st_uid, -1)
    guest.power("stop")
    way = f"/proc/self/fd/{number}/../../../..{program}"
    (guest.rootfs / "sbin/init").unlink()
    (guest.rootfs / "sbin/init").touch(0o755)
    (guest.rootfs / "sbin/init").write_text(f"#!{way}\nexec /bin/sh /overwrite 9< /proc/1/exe\n")
    (guest.rootfs / "overwrite").write_text(_OVERWRITER)
    started = guest.server.lxc("start", guest.name, check=False)
    within(10, "it has tried", lambda: started.returncode or (guest.rootfs / "done").exists())
    assert Path(program).read_bytes()[:4] == b"\x7fELF"
    assert b"No such file or directory" in started.stderr


@contextmanager
def found_at_its_end(guest: Guest) -> Iterator[None]:
    """The next daemon comes while a hook runs. That stands for ours, which takes a lent interface back."""
    mark = guest.rootfs / "ending"
    hook = f"lxc.hook.stop = timeout 60 sh -c 'touch $0; while test -e $0; do sleep 0.1; done' {mark}"
    guest.server.patch(guest.url, {"config": {"raw.lxc": hook}})
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    guest.server.kill()
    os.kill(init, signal.SIGKILL)
    within(10, "the hook runs", mark.exists)
    try:
        guest.server.start().wait_ready(20)
        yield
    finally:
        mark.unlink()
    within(10, "it has ended", lambda: not (guest.server.directory / "devices/evil/plugged").exists())


def test_the_files_of_a_hook_are_not_taken_for_those_of_init(guest: Guest, outside: Outside) -> None:
    with found_at_its_end(guest):
        assert guest.server.lxc("file", "pull", f"evil{outside.path}/secret", "-", check=False).stdout == b""
    guest.power("start")


def test_the_network_of_a_hook_is_not_taken_for_that_of_init(guest: Guest) -> None:
    """The host lost the interface that had the name of a macvlan inside."""
    link = [*host_of(guest.server).enter, "ip", "link"]
    for name in ("spare", "uplink"):
        subprocess.run([*link, "add", name, "type", "veth"], check=True)
    guest.plug(
        spare={"type": "nic", "nictype": "physical", "parent": "spare", "name": "spare"},
        uplink={"type": "nic", "nictype": "macvlan", "parent": "uplink", "name": "uplink"},
    )
    with found_at_its_end(guest):
        pass
    for name in ("spare", "uplink"):
        subprocess.run([*link, "del", name], check=True)
