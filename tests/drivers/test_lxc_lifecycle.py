"""Start, reattach, freeze, stop, reboot and failures of real containers, without liblxc in this process."""

import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Barrier, Event

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux import blocking_io
from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout, Setting
from lxdnode.drivers.linux.process import Process, start_time
from tests.harness.lxc_runtime import RuntimeHost, remaining_cgroups, within


def status_of(pid: int) -> dict[str, str]:
    """Return the fields of /proc/PID/status."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def owner_of(path: Path) -> int:
    """Return the on-disk UID of a file."""
    return path.stat().st_uid


def environment_of(pid: int) -> list[str]:
    """Return the environment of a process."""
    return Path(f"/proc/{pid}/environ").read_text().split("\0")


def open_files(pid: int) -> list[str]:
    """Return the targets of a process's file descriptors."""
    targets = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(str(path.readlink()))
    return targets


@pytest.mark.parametrize("privileged", [False, True], ids=["unprivileged", "privileged"])
async def test_container_start_exec_and_kill(runtime: RuntimeHost, privileged: bool) -> None:
    configuration = runtime.configure(privileged=privileged)
    running = await runtime.start(configuration)
    assert running.alive and not running.frozen
    assert await runtime.run("c1", "cat", "/proc/1/comm") == (0, "init\n")
    assert (status_of(running.init.pid)["Uid"].split()[0] == "0") == privileged
    assert owner_of(configuration.rootfs / "bin/busybox") == 0  # Nothing is shifted on disk.
    await running.kill()
    assert await running.wait_stopped() == Exit("crash", 137)
    assert remaining_cgroups(configuration) == []
    assert "lxc" not in sys.modules


async def test_init_inherits_no_ignored_signals_or_sockets(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    ignored = (await runtime.run("c1", "grep", "-h", "SigIgn", "/proc/self/status"))[1]
    assert int(ignored.split()[1], 16) == 0
    python_ignores = 1 << (signal.SIGPIPE - 1) | 1 << (signal.SIGXFSZ - 1)
    assert int(status_of(running.init.pid)["SigIgn"], 16) & python_ignores == 0
    assert not [path for path in open_files(running.init.pid) if path.startswith("socket:")]


@pytest.fixture
def odd_surroundings() -> Iterator[None]:
    """Give this process unusual settings, as if started by `nohup nice -n 5 taskset 1 ...` with shell limits."""
    ignored, blocked = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1), {signal.SIGTERM}
    before = [(number, signal.signal(number, signal.SIG_IGN)) for number in ignored]
    processors, umask, files = os.sched_getaffinity(0), os.umask(0o026), resource.getrlimit(resource.RLIMIT_NOFILE)
    signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3000, files[1]))
    os.sched_setaffinity(0, {min(processors)})
    os.setpriority(os.PRIO_PROCESS, 0, 5)
    Path("/proc/self/oom_score_adj").write_text("300")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("SECRET", "x")
        yield
    Path("/proc/self/oom_score_adj").write_text("0")
    os.setpriority(os.PRIO_PROCESS, 0, 0)
    os.sched_setaffinity(0, processors)
    resource.setrlimit(resource.RLIMIT_NOFILE, files)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)
    os.umask(umask)
    for number, handler in before:
        signal.signal(number, handler)


async def test_container_inherits_no_process_settings_from_daemon(odd_surroundings: None, runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    asked = (
        "grep -h Sig[BI] /proc/self/status; umask; ulimit -n; cat /proc/self/oom_score_adj; exec cat /proc/self/stat"
    )
    *info, files, score, stat = (await runtime.run("c1", "sh", "-c", asked))[1].splitlines()
    assert info == ["SigBlk:\t" + "0" * 16, "SigIgn:\t" + "0" * 16, "0022"]
    # The hard limit stays where it cannot be raised (in a container).
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert (int(files), score) in ((2**20, "0"), (most, "0"))
    assert stat.rpartition(")")[2].split()[16] == "0"  # nice
    status = status_of(running.init.pid)
    # busybox itself ignores SIGQUIT.
    ours = 1 << (signal.SIGHUP - 1) | 1 << (signal.SIGINT - 1) | 1 << (signal.SIGUSR1 - 1)
    assert int(status["SigIgn"], 16) & ours == 0
    assert status["Umask"] == "0022"
    # The shell blocks all signals for a moment before it waits.
    await within(10, lambda: status_of(running.init.pid)["SigBlk"] == "0" * 16)
    assert status["Cpus_allowed_list"] == status_of(1)["Cpus_allowed_list"]
    for pid in (running.init.pid, running.monitor.pid):
        assert "SECRET=x" not in environment_of(pid)


async def test_command_does_not_share_daemon_session(runtime: RuntimeHost) -> None:
    await runtime.start(runtime.configure())
    reading, writing = os.pipe()
    try:
        with await runtime.attach("c1", "sleep", "9", streams=(reading, writing, writing)) as command:
            assert os.getsid(command.pid) != os.getsid(0)  # /dev/tty is the session's controlling terminal.
            command.signal(signal.SIGKILL)
    finally:
        os.close(reading)
        os.close(writing)


async def test_clean_shutdown_stops_container(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    assert (await runtime.run("c1", "true"))[0] == 0
    await within(10, lambda: bool(int(status_of(running.init.pid)["SigCgt"], 16) & 1 << (signal.SIGPWR - 1)))
    with trio.fail_after(10):
        await running.shut_down()
        assert await running.wait_stopped() == Exit("shutdown", 0)


@pytest.mark.cgroup("memory")
async def test_kill_for_lack_of_memory_is_recognized(runtime: RuntimeHost) -> None:
    if runtime.containers.layout.version("memory") == 1:
        files = {"memory.limit_in_bytes": "16M", "memory.swappiness": "0"}
    else:
        files = {"memory.max": "16M", "memory.swap.max": "0"}
    configuration = runtime.configure(limits=tuple(Setting("memory", file, value) for file, value in files.items()))
    init = configuration.rootfs / "sbin/init"
    init.unlink()
    init.write_text('#!/bin/sh\nuntil [ -e /go ]; do sleep 0.1; done\ntext=x\nwhile :; do text="$text$text"; done\n')
    init.chmod(0o755)
    running = await runtime.start(configuration)
    (configuration.rootfs / "go").touch()
    with trio.fail_after(60):
        assert await running.wait_stopped() == Exit("crash", 137, is_out_of_memory=True)
    (configuration.rootfs / "go").unlink()
    running = await runtime.start(configuration)
    await running.kill()
    assert await running.wait_stopped() == Exit("crash", 137)


async def test_reboot_is_detected_and_uses_new_configuration(
    runtime: RuntimeHost,
) -> None:
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    await runtime.run("c1", "reboot", "-n", "-f")
    with trio.fail_after(10):
        assert await running.wait_stopped() == Exit("reboot")
    running = await runtime.start(replace(configuration, environment={"GREETING": "hello"}))
    await within(10, lambda: "GREETING=hello" in environment_of(running.init.pid))  # It is empty during an exec.


async def test_freeze_and_thaw(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    await running.freeze(True)
    assert running.frozen
    await running.freeze(False)
    assert not running.frozen
    await running.freeze(True)
    await running.kill()
    assert not running.alive


async def test_container_that_keeps_forking_can_be_frozen(runtime: RuntimeHost) -> None:
    """xargs uses vfork, and the cgroup v1 freezer misses a process that is entering that call."""
    running = await runtime.start(runtime.configure())
    assert await runtime.run("c1", "sh", "-c", "(yes | xargs -n 1 /bin/busybox true) >/dev/null 2>&1 &") == (0, "")
    for _ in range(200):
        await running.freeze(True)
        assert running.frozen
        await running.freeze(False)


async def test_container_is_thawed_if_freeze_times_out(runtime: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise most processes would stay frozen while the container is reported as running."""
    running = await runtime.start(runtime.configure())
    monkeypatch.setattr("lxdnode.drivers.lxc.containers._FREEZE_TIMEOUT", 0.1)
    with monkeypatch.context() as stuck:
        stuck.setattr(ContainerCgroups, "frozen", False)
        with pytest.raises(DriverError, match="Failed to freeze"):
            await running.freeze(True)
    assert not running.frozen


async def test_scan_finds_running_container(runtime: RuntimeHost) -> None:
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    assert list(runtime.containers.scan()) == [("c1", running.init.pid)]
    result = await runtime.containers.open_running("c1", running.init.pid, configuration.stopped)
    assert result is not None and result.monitor.pid == running.monitor.pid
    assert result.groups.name == running.groups.name
    await running.kill()
    assert list(runtime.containers.scan()) == []
    assert await runtime.containers.open_running("c1", running.init.pid, configuration.stopped) is None


_FREEZE_ONE = """\
mount -t cgroup -o freezer none /mnt && mkdir /mnt/x || exit 1
exec >/dev/null 2>&1
sleep 100 &
echo $! >/mnt/x/cgroup.procs && echo FROZEN >/mnt/x/freezer.state
"""
"""Script that freezes a child. It closes its output before the fork, or the frozen child could keep it open."""


async def test_init_stuck_in_exit_is_not_given_host_cgroups(runtime: RuntimeHost) -> None:
    """/proc reports the host's cgroups for such an init, and a forced stop would kill every process in them."""
    if runtime.containers.layout.version("freezer") != 1:
        pytest.skip("this host has no cgroup v1 hierarchy")
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    assert await runtime.run("c1", "sh", "-c", _FREEZE_ONE) == (0, "")
    await runtime.run("c1", "poweroff", "-n", "-f")
    await within(10, lambda: not Path(f"/proc/{running.init.pid}/ns/mnt").exists())
    result = await runtime.containers.open_running("c1", running.init.pid, configuration.stopped)
    assert result is not None
    assert result.groups.freezer == running.groups.freezer  # Do not test by killing: that could kill this machine.


async def test_setuid_program_is_not_mistaken_for_monitor(runtime: RuntimeHost) -> None:
    """A user controls the name and children of a setuid program, and sudo sets all its IDs to root."""
    program = "import os; os.setuid(0); os.fork() or print(flush=True); os.read(0, 1)"
    name = f"[lxc monitor] {runtime.containers.directory} c1"
    process = await trio.lowlevel.open_process(
        [name, "-c", program],
        executable="/usr/bin/python3",
        preexec_fn=partial(os.setresuid, 1000, 0, 0),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdio is not None
    async with process.stdio:
        assert await process.stdio.receive_some() == b"\n"
        result = list(runtime.containers.scan())
    await process.wait()
    assert result == []


async def test_reattach_tolerates_slow_cgroups(runtime: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """The host may just be slow, so the container is not killed, and no caller blocks on its cgroups."""
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    await running.freeze(True)
    response, open_now = Event(), os.open

    def open_late(path: Path, flags: int) -> int:
        assert response.wait(10)
        return open_now(path, flags)

    with monkeypatch.context() as slow:
        slow.setattr(blocking_io, "_TIMEOUT", 0.5)
        slow.setattr(os, "open", open_late)
        result = await runtime.containers.open_running("c1", running.init.pid, configuration.stopped)
        assert result is not None and not result.frozen
        with pytest.raises(DriverError, match="not accessible yet"):
            result.groups.freeze(False)
    response.set()
    await result.wait_for_cgroups()
    assert result.frozen
    await result.freeze(False)
    assert await runtime.run("c1", "true") == (0, "")


async def test_reattach_handles_container_that_exits_meanwhile(
    runtime: RuntimeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: this crashed a starting daemon."""
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    find = ContainerCgroups.__init__

    def end_before(groups: ContainerCgroups, layout: Layout, pid: int, prefix: str) -> None:
        trio.from_thread.run(running.kill)
        find(groups, layout, pid, prefix)

    monkeypatch.setattr(ContainerCgroups, "__init__", end_before)
    assert await runtime.containers.open_running("c1", running.init.pid, configuration.stopped) is None


async def test_containers_are_reattached_concurrently(runtime: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each container could delay daemon startup by another 30 seconds."""
    pids = {name: (await runtime.start(runtime.configure(name))).init.pid for name in ("c1", "c2")}
    both = Barrier(2, timeout=10)
    monkeypatch.setattr(ContainerCgroups, "pin_files", lambda groups: both.wait())
    result = await runtime.containers.reattach_all(lambda name: runtime.directory / f"{name}.stopped")
    assert {name: running.init.pid for name, running in result.items()} == pids


async def test_process_of_other_user_is_not_mistaken_for_monitor(runtime: RuntimeHost) -> None:
    """Its child would be treated as the container's init, and its root directory as the container's."""
    name = f"[lxc monitor] {runtime.containers.directory} c1"
    command = ["bash", "-c", f"exec -a '{name}' bash"]
    reading, writing = os.pipe()
    async with trio.open_nursery() as nursery, trio.lowlevel.FdStream(reading) as output:
        started = partial(
            trio.run_process, command, stdin=subprocess.PIPE, stdout=writing, user=1000, group=1000, check=False
        )
        process = await nursery.start(started)
        os.close(writing)
        await process.stdin.send_all(b"sleep 9 & echo ready; wait\n")
        assert await output.receive_some() == b"ready\n"
        assert list(runtime.containers.scan()) == []
        nursery.cancel_scope.cancel()


async def test_containers_and_requests_survive_fork_server_death(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    os.kill(runtime.containers.spawner.pid, signal.SIGKILL)
    assert running.alive
    with trio.fail_after(10):
        assert await runtime.run("c1", "echo", "hello") == (0, "hello\n")


async def test_container_is_killed_when_monitor_dies(runtime: RuntimeHost) -> None:
    configuration = runtime.configure()
    running = await runtime.start(configuration)
    running.monitor.signal(signal.SIGKILL)
    with trio.fail_after(10):
        assert await running.wait_stopped() == Exit("crash")
    assert not running.alive
    assert (await runtime.start(configuration)).alive  # The start removes the leftover cgroups.


async def test_failed_start_reports_cause_and_can_be_retried(runtime: RuntimeHost) -> None:
    configuration = runtime.configure()
    with pytest.raises(DriverError, match=r"Failed to start container c1: .+"):
        await runtime.start(replace(configuration, raw="lxc.cgroup.pids.max = many\nlxc.cgroup2.pids.max = many"))
    with pytest.raises(DriverError, match="rejected the configuration"):
        await runtime.start(replace(configuration, raw="lxc.no.such.key = 1"))
    assert (await runtime.start(configuration)).alive


async def test_config_value_with_newline_is_rejected(runtime: RuntimeHost) -> None:
    with pytest.raises(DriverError, match="values cannot contain line breaks: 'lxc.sysctl"):
        await runtime.start(runtime.configure(sysctls={"a": "b\nlxc.rootfs.path = dir:/"}))


async def test_limits_apply_from_start(runtime: RuntimeHost) -> None:
    if runtime.containers.layout.version("pids") is None:
        pytest.skip("this host has no pids cgroup controller")
    running = await runtime.start(runtime.configure(limits=(Setting("pids", "pids.max", "50"),)))
    assert running.groups.read("pids", "pids.max") == "50"
    running.groups.write([Setting("pids", "pids.max", "60")])
    assert running.groups.read("pids", "pids.max") == "60"
    with pytest.raises(DriverError, match=r"Failed to set pids.max to lots"):
        running.groups.write([Setting("pids", "pids.max", "lots")])


async def test_reused_pid_is_not_mistaken_for_old_process() -> None:
    started = start_time(os.getpid())
    assert started and Process.find(os.getpid(), started)
    assert Process.find(os.getpid(), started + 1) is None
