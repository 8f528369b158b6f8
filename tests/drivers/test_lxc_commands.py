"""Commands in containers (exit status, signals, environment, terminals) and container resource usage."""

import os
import signal

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import usage as linux_usage
from lxdnode.drivers.linux.idmap import host_range
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.terminal import open_terminal, resize
from lxdnode.drivers.lxc.attach import attach
from lxdnode.drivers.lxc.forkserver import client as forkserver_client
from lxdnode.node.instances.running.runner import raise_file_limit
from tests.harness.lxc_runtime import RuntimeHost, within


@pytest.mark.parametrize(
    ("command", "status"),
    [
        (("true",), 0),
        (("false",), 1),
        (("sh", "-c", "exit 42"), 42),
        (("no-such-command",), 127),
        (("/etc",), 126),
        (("/etc/passwd",), 126),
        (("sh", "-c", "kill -TERM $$"), 143),
    ],
)
async def test_exit_status_follows_shell_conventions(
    runtime: RuntimeHost, command: tuple[str, ...], status: int
) -> None:
    await runtime.start(runtime.configure())
    assert (await runtime.run("c1", *command))[0] == status


async def test_command_does_not_run_outside_init_namespaces(runtime: RuntimeHost) -> None:
    """Init can lose its namespaces between the daemon's check and liblxc's. Another init simulates that."""
    one, other = [await runtime.start(runtime.configure(name)) for name in ("c1", "c2")]
    null = os.open(os.devnull, os.O_RDWR)
    command = await attach(
        *(runtime.containers.spawner, runtime.containers.directory, "c1", ["true"], (null, null, null)),
        init=other.init,
        groups=one.groups,
        configuration=runtime.directory / "c1.conf",
        environment={},
    )
    os.close(null)
    with command:
        assert await command.wait() == 126


class _SeenAlive(Process):
    alive = True


async def test_command_does_not_run_after_init_pid_is_reused(runtime: RuntimeHost) -> None:
    """A host user can delay the command and take over the socket and PID. A second container simulates that."""
    ended, other = [await runtime.start(runtime.configure(name)) for name in ("c1", "c2")]
    await ended.kill()
    null = os.open(os.devnull, os.O_RDWR)
    command = await attach(
        *(runtime.containers.spawner, runtime.containers.directory, "c2", ["true"], (null, null, null)),
        init=_SeenAlive(other.init.pid, os.dup(ended.init.pidfd)),
        groups=other.groups,
        configuration=runtime.directory / "c2.conf",
        environment={},
    )
    os.close(null)
    with command:
        assert await command.wait() == 126


async def test_command_runs_with_descriptors_above_1024(runtime: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """The fork server holds a descriptor per command, and container root decides when its commands exit."""
    await runtime.start(runtime.configure())
    raise_file_limit()
    monkeypatch.setattr(
        forkserver_client, "_START", f"import os; [os.dup(2) for _ in range(1024)]; {forkserver_client._START}"
    )
    async with forkserver_client.open_fork_server() as runtime.containers.spawner:
        assert await runtime.run("c1", "true") == (0, "")


async def test_command_gets_only_the_given_environment(runtime: RuntimeHost) -> None:
    await runtime.start(runtime.configure())
    given = {"PATH": "/bin:/usr/bin", "WORD": "a b=c\nd"}
    status, output = await runtime.run("c1", "sh", "-c", 'env | sort; pwd; echo "$WORD"', environment=given)
    assert status == 0
    assert "WORD=a b=c" in output and output.endswith("/root\na b=c\nd\n")
    assert {line.partition("=")[0] for line in output.splitlines() if "=" in line} <= {
        *("PATH", "WORD", "container", "PWD", "SHLVL", "OLDPWD", "a b"),
    }


async def test_command_has_container_rlimits(runtime: RuntimeHost) -> None:
    await runtime.start(runtime.configure(kernel_limits={"nofile": "300:400"}))
    assert await runtime.run("c1", "sh", "-c", "ulimit -Sn; ulimit -Hn") == (0, "300\n400\n")


async def test_signal_reaches_command(runtime: RuntimeHost) -> None:
    await runtime.start(runtime.configure())
    null = os.open(os.devnull, os.O_RDWR)
    try:
        with await runtime.attach("c1", "sleep", "60", streams=(null, null, null)) as command:
            command.signal(signal.SIGTERM)
            with trio.fail_after(5):
                assert await command.wait() == 143
            command.signal(signal.SIGTERM)  # Signalling an exited command does nothing.
    finally:
        os.close(null)


async def test_terminal_is_allocated_only_from_real_ptmx(runtime: RuntimeHost) -> None:
    """Container root replaces /dev/pts/ptmx. The first symlink would lead the daemon to the host's ptmx."""
    running = await runtime.start(runtime.configure())
    assert await runtime.run("c1", "mount", "-t", "tmpfs", "none", "/dev/pts") == (0, "")
    links = [f"ln -s {target} ptmx" for target in ("/dev/ptmx", "/dev/null", "/etc/hostname")]
    for odd in (*links, "mkfifo ptmx", "echo x >ptmx", "true"):
        assert await runtime.run("c1", "sh", "-c", f"cd /dev/pts; rm -f ptmx; {odd}") == (0, "")
        with pytest.raises(DriverError, match="^Failed to create a terminal in the container: /dev/pts/ptmx: "):
            open_terminal(running.init, 0, 0)


async def test_command_gets_controlling_terminal(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    host = host_range()
    assert host is not None
    master, slave = open_terminal(running.init, host.base, host.base)
    resize(master, 100, 30)
    script = "tty; stty size; trap 'echo int; exit 7' INT; echo ready; while :; do sleep 0.05; done"
    async with trio.lowlevel.FdStream(master) as terminal:
        command = await runtime.attach("c1", "sh", "-c", script, streams=(slave, slave, slave))
        os.close(slave)
        with command, trio.fail_after(10):
            output = b""
            while b"ready" not in output:
                output += await terminal.receive_some()
            assert output.startswith(b"/dev/pts/") and output.split()[1:] == [b"30", b"100", b"ready"]
            await terminal.send_all(b"\x03")
            assert await command.wait() == 7


@pytest.mark.cgroup("memory")
async def test_container_reports_resource_usage(runtime: RuntimeHost) -> None:
    running = await runtime.start(runtime.configure())
    await runtime.run("c1", "sh", "-c", "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done")
    usage = await trio.to_thread.run_sync(linux_usage.read, running.init, running.groups, runtime.containers.layout)
    assert usage.cpu > 1_000_000
    assert usage.memory > 0 and usage.memory_peak >= usage.memory
    assert 1 <= usage.processes < 10
    loopback = next(interface for interface in usage.interfaces if interface.name == "lo")
    assert (loopback.type, loopback.mtu, loopback.hwaddr) == ("loopback", 65536, "")
    await within(5, lambda: _loopback_address(running, runtime) == ("inet", "127.0.0.1", "8", "local"))


def _loopback_address(running, runtime) -> tuple[str, str, str, str] | None:  # type: ignore[no-untyped-def]
    usage = linux_usage.read(running.init, running.groups, runtime.containers.layout)
    addresses = [address for one in usage.interfaces for address in one.addresses if address.family == "inet"]
    return (addresses[0].family, addresses[0].address, addresses[0].netmask, addresses[0].scope) if addresses else None
