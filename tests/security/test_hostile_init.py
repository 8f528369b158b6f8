"""Container root puts its init into states in which /proc gives incomplete or misleading information."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.drivers.linux.process import Process, children, parent
from tests import harness
from tests.harness.attacks.guest import Guest, Outside, restart_daemon, start
from tests.harness.daemons import within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


@pytest.fixture
def init(guest: Guest) -> int:
    """Start the container with a hostile init and return its PID."""
    source = Path(harness.__file__).parent / "attacks/hostile_init.c"
    subprocess.run(["gcc", "-static", "-pthread", "-o", guest.rootfs / "sbin/init", source], check=True)
    return start(guest)


def lose_namespaces(init: int, number: signal.Signals) -> None:
    os.kill(init, number)
    within(10, "init's main thread exits", lambda: not Path(f"/proc/{init}/ns/mnt").exists())


def test_exec_is_rejected_if_init_has_no_mount_namespace(guest: Guest, init: int, outside: Outside) -> None:
    """The command would run in the host's file system, which container root could reach by /proc/PID/root."""
    lose_namespaces(init, signal.SIGUSR1)
    done = guest.server.lxc("exec", guest.name, "--", "cat", str(outside.path / "secret"), check=False)
    assert done.stdout == b"" and b"init" in done.stderr


@pytest.mark.release
@pytest.mark.cgroup("memory")
def test_state_is_reported_after_init_main_thread_exits(guest: Guest, init: int) -> None:
    lose_namespaces(init, signal.SIGUSR1)
    assert f"PID: {init}" in guest.server.lxc("info", guest.name).stdout.decode()
    assert guest.server.get(f"{guest.url}/state")["memory"]["usage"] > 0


@pytest.mark.release
def test_restarted_daemon_finds_init_whose_main_thread_exited(guest: Guest, init: int) -> None:
    """Regression: the container was reported as stopped. A physical NIC also requires its network namespace."""
    subprocess.run([*host_of(guest.server).enter, "ip", "link", "add", "lent", "type", "veth"], check=True)
    guest.add_devices(lent={"type": "nic", "nictype": "physical", "parent": "lent", "name": "lent"})
    lose_namespaces(init, signal.SIGUSR1)
    try:
        restart_daemon(guest)
        assert guest.server.get(guest.url)["status"] == "Running"
        guest.server.lxc("stop", "--force", guest.name)
        assert not Path(f"/proc/{init}").exists()
    except BaseException:
        os.kill(init, signal.SIGKILL)
        raise


@pytest.mark.release
def test_exec_leaves_no_child_in_shared_fork_server(guest: Guest, init: int, fingerprint: str) -> None:
    """An unreaped child would keep its container from stopping while another container's command runs."""
    guest.server.lxc("launch", fingerprint, "other")
    try:
        assert guest.run("exec /sbin/init") == (0, "")
        for _ in range(4):  # One for each idle worker.
            guest.server.request("POST", "/1.0/containers/other/exec", {"command": ["sleep", "100"]})
        guest.server.lxc("stop", "--force", guest.name, timeout=15)
    finally:
        guest.server.lxc("delete", "--force", "other")


@contextmanager
def killed_on_exit(init: int) -> Iterator[None]:
    """Kill an init and its monitor on exit, in case the daemon under test did not."""
    held = [Process.open(pid) for pid in (init, parent(init)) if pid]
    try:
        yield
    finally:
        for process in filter(None, held):
            process.signal(signal.SIGKILL)


def with_twin(guest: Guest, init: int) -> int:
    """Make init create a sibling process and return init's PID. Losing this race stops the container."""
    done = guest.rootfs / "done"
    for _ in range(20):
        os.kill(init, signal.SIGHUP)
        within(
            10,
            "init wins the race or exits",
            lambda: done.exists() or guest.server.get(guest.url)["status"] == "Stopped",
        )
        if done.exists():
            return init
        init = within(10, "the container starts again", lambda: start(guest))
    pytest.skip("the attack lost every race: it needs two idle CPUs")


def test_sibling_process_is_not_mistaken_for_init(guest: Guest, init: int, outside: Outside) -> None:
    """Regression: a sibling without an ID map gave file access as host root, and a stop killed only it."""
    (outside.path / "secret").chmod(0o600)
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    init = with_twin(guest, init)
    with killed_on_exit(init):
        restart_daemon(guest)
        assert b"Permission denied" in guest.server.lxc("file", "pull", "evil/mnt/secret", "-", check=False).stderr
        guest.server.lxc("stop", "--force", guest.name)
        assert Process.open(init) is None


@pytest.mark.release
def test_init_traced_by_monitor_can_be_stopped(guest: Guest, init: int) -> None:
    with killed_on_exit(init):
        os.kill(init, signal.SIGALRM)
        within(10, "init is traced", (guest.rootfs / "done").exists)
        guest.server.lxc("stop", "--force", guest.name)
    start(guest)


@pytest.mark.release
def test_no_process_survives_stop_by_delaying_init_exit(guest: Guest, init: int) -> None:
    """Regression: with cgroup v2, other processes kept running in a container that was reported as stopped."""
    os.kill(init, signal.SIGTERM)
    within(10, "init's exit is delayed", (guest.rootfs / "done").exists)
    [child] = children(init)
    with killed_on_exit(child):
        stopped = guest.server.lxc("stop", "--force", guest.name, check=False, timeout=50)
        restart_daemon(guest)
        assert (guest.server.get(guest.url)["status"], Process.open(child), stopped.returncode) == ("Stopped", None, 0)


@pytest.mark.release
@pytest.mark.parametrize(("what", "status"), [("signal", 128 + signal.SIGTERM), ("thread", 0)])
def test_command_traced_by_fork_server_exits(guest: Guest, init: int, what: str, status: int) -> None:
    """Regression: a command with a traced thread never exited, and neither did its container."""
    assert guest.server.lxc("exec", guest.name, "/sbin/init", what, check=False, timeout=15).returncode == status


_WITH_KEY = """\
import ctypes, os, sys
keys = ctypes.CDLL("libkeyutils.so.1")
assert keys.add_key(b"user", b"word", b"secret", 6, keys.keyctl_join_session_keyring(None)) > 0
os.execv(sys.argv[1], sys.argv[1:])
"""


def test_exec_does_not_inherit_session_keyring(guest: Guest, init: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise commands in all containers would share the keys of the session that started the daemon."""
    monkeypatch.setattr(guest.server, "program", [sys.executable, "-c", _WITH_KEY, *guest.server.program])
    restart_daemon(guest)
    for _ in range(4):  # Some commands are handled by the same fork server worker.
        assert guest.run("/sbin/init key") == (0, "")


_OVERWRITER = """\
#!/bin/sh
echo changed > /proc/self/fd/9
mkdir /done
exec sleep 100
"""


def test_host_binary_cannot_be_executed_as_init(guest: Guest, outside: Outside) -> None:
    """liblxc has host cgroup directories open, and `..` leads from there to any host file.

    Container root could then open the binary through /proc/1/exe, and overwrite it if one of its IDs owns it.
    """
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
    within(10, "the start has been attempted", lambda: started.returncode or (guest.rootfs / "done").exists())
    assert Path(program).read_bytes()[:4] == b"\x7fELF"
    assert b"No such file or directory" in started.stderr


@contextmanager
def restarted_during_stop_hook(guest: Guest) -> Iterator[None]:
    """Restart the daemon while a stop hook runs. The hook stands in for the one that returns physical NICs."""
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
    within(10, "the devices are detached", lambda: not (guest.server.directory / "devices/evil/plugged").exists())


def test_stop_hook_root_is_not_mistaken_for_container_root(guest: Guest, outside: Outside) -> None:
    with restarted_during_stop_hook(guest):
        assert guest.server.lxc("file", "pull", f"evil{outside.path}/secret", "-", check=False).stdout == b""
    guest.power("start")


def test_stop_hook_network_is_not_mistaken_for_container_network(guest: Guest) -> None:
    """Regression: the host lost an interface that had the same name as a macvlan in the container."""
    link = [*host_of(guest.server).enter, "ip", "link"]
    for name in ("spare", "uplink"):
        subprocess.run([*link, "add", name, "type", "veth"], check=True)
    guest.add_devices(
        spare={"type": "nic", "nictype": "physical", "parent": "spare", "name": "spare"},
        uplink={"type": "nic", "nictype": "macvlan", "parent": "uplink", "name": "uplink"},
    )
    with restarted_during_stop_hook(guest):
        pass
    for name in ("spare", "uplink"):
        subprocess.run([*link, "del", name], check=True)
