"""Start, stop, freeze and wait for LXC containers, and find them again after a daemon restart.

A running container is represented by its init, its liblxc monitor and its cgroups. Stopping, freezing and waiting use
signals and cgroups directly instead of liblxc.

Rejected: killing the monitor whenever init exits slowly, after which the next daemon would not find a container that is
still running. Once init is reaped, the monitor's oldest child is a hook with the host's files and network, so nothing
may enter or checkpoint the container. It does not count as stopped yet, because the hook needs its local state.
"""

import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit, exit_of_init
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout, remove
from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.linux.process import (
    Process,
    children,
    has_signal_handler,
    is_busy,
    parent,
    pids,
    read_strings,
    shares_host_namespaces,
    start_time,
    waits_for_parent,
)
from lxdnode.drivers.linux.procfs import namespace_of
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.lxc import checkpoint
from lxdnode.drivers.lxc.config_file import (
    PAYLOAD_PREFIX,
    Configuration,
    cgroup_names,
    has_device_rules,
    is_default_rule,
    oom_marker,
    render,
)
from lxdnode.drivers.lxc.criu import precopy
from lxdnode.drivers.lxc.criu.dump_args import DumpTarget
from lxdnode.drivers.lxc.criu.images import Pages
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from lxdnode.drivers.lxc.staging_mount import staged
from lxdnode.drivers.storage import fsutil

logger = structlog.get_logger(__name__)
STOP_SIGNAL_FILE = "application/stop-signal"
"""Holds the number of an application's stop signal. The path is relative to the directory of `stopped`."""
HALT_SIGNAL_FILE = "halt-signal"
"""Likewise for `lxc.signal.halt`, which takes precedence."""
_KILL_TIMEOUT, _KILL_STEP_TIMEOUT = 30.0, 2.0
_SHUTDOWN_RETRY_INTERVAL = 2.0
_FREEZE_TIMEOUT = 10.0
_RULE_TIMEOUT, _RULE_GRACE = 10, 5
"""Seconds until the helper that sets a device rule kills itself, and extra seconds that we wait so that it cannot set
the rule after we gave up.
"""
_MIN_REBOOT_INTERVAL = 1.0
"""Minimum seconds between starts of a rebooting container. Its limits do not cover the host's cost of a start."""
_REATTACH_CONCURRENCY = 40
"""Number of containers to reattach to concurrently, each in a thread."""
_CGROUP_POLL_INTERVAL = 0.5
_FREEZE_PAUSES = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.05)
_LIBLXC_CONTROL_FILES = ("config", "partial")
"""Files next to `rootfs` that liblxc reads on its own: a configuration, whose hooks run as host root, and its marker of
incomplete creation. An image, backup or migration could plant them; a running container cannot.
"""


@dataclass(frozen=True)
class RunningContainer:
    """A running container.

    It has stopped only once its liblxc `monitor` has exited; a new start before that would fail. The monitor exits
    before init only if it is killed.
    """

    name: str
    init: Process
    monitor: Process
    groups: ContainerCgroups
    stopped: Path
    started: int
    """Start time of the monitor process, in clock ticks since boot."""
    is_hook: bool = False
    """The container had no init when it was found: `init` is a hook that the monitor runs on the host."""
    is_start_incomplete: bool = False
    """The start did not complete, so init may still see the host's root directory."""

    @property
    def pid(self) -> int:
        """The PID of init on the host."""
        return self.init.pid

    @property
    def cgroup(self) -> str:
        """The name of the container's cgroup."""
        return self.groups.name

    @property
    def has_cgroups(self) -> bool:
        """Whether the daemon has opened the container's cgroup control files."""
        return not self.groups.is_pinning

    async def wait_exited(self) -> None:
        """Wait until init has exited."""
        await self.init.wait()

    async def wait_stopped(self) -> Exit:
        """Wait until the container has stopped, remove its cgroups, and return how it has ended."""
        await self.monitor.wait()
        if self.init.alive:  # The monitor died before init, so the container is unsupervised.
            try:
                await self.kill()
            except DriverError as error:
                logger.error("container did not stop cleanly", instance=self.name, error=str(error))
                await self.init.wait()
        await trio.to_thread.run_sync(self.groups.remove, cgroup_names(self.groups.name.removeprefix(PAYLOAD_PREFIX)))
        ended = last_exit(self.stopped)
        if ended.kind == "reboot":
            ran = time.clock_gettime(time.CLOCK_BOOTTIME) - self.started / os.sysconf("SC_CLK_TCK")
            await trio.sleep(max(_MIN_REBOOT_INTERVAL - ran, 0))
        return ended

    async def kill(self) -> None:
        """Kill the container immediately, even if it is frozen.

        Raises:
            DriverError: It is still running after 30 seconds, or longer on a busy host.
        """
        self.init.signal(signal.SIGKILL)
        if self.groups.frozen:  # A frozen process must be thawed to die. It does not run again.
            with contextlib.suppress(DriverError):  # It may have died already.
                await self._write_freezer(False)
        limit = scaled_timeout(_KILL_TIMEOUT)
        with trio.move_on_after(limit):
            with trio.move_on_after(_KILL_STEP_TIMEOUT):
                await self.init.wait()
            if self.init.alive:
                await self._kill_others()
            await self._await_init()
            with trio.move_on_after(limit / 2):
                await self._await_monitor()
            # Any local user can block the monitor by passing a lingering connection to its socket.
            self.monitor.signal(signal.SIGKILL)
            await self.monitor.wait()
            return
        raise DriverError(
            f"Failed to kill container {self.name}: init {self.init.pid} did not exit within {limit:.0f} seconds"
        )

    async def _await_monitor(self) -> None:
        """Wait for the monitor to run the stop hooks and exit: briefly, or for as long as it is busy in the kernel.

        When hundreds of containers stop, their monitors queue there for seconds to delete their interfaces.
        """
        while True:
            with trio.move_on_after(scaled_timeout(_KILL_STEP_TIMEOUT)):
                await self.monitor.wait()
            if not self.monitor.alive or not is_busy(self.monitor.pid):
                return

    async def _kill_others(self) -> None:
        """Kill all processes in the container's cgroup, for when init does not exit after SIGKILL.

        The kernel kills the remaining processes only after closing init's files, and those processes can block that.
        """
        with contextlib.suppress(DriverError):
            await self._try_set_frozen(frozen=True)  # Otherwise they could fork or refreeze each other.
        await run_blocking(self.name, self.groups.kill)

    async def _await_init(self) -> None:
        """Wait for the container's init to exit after SIGKILL, killing the liblxc monitor if it prevents that.

        Init cannot exit while the monitor has other unreaped children. The monitor reaps only init; once it is gone,
        the host's init reaps the rest.
        """
        while self.init.alive:
            if await run_blocking(self.init, waits_for_parent, self.init.pid, self.monitor.pid):
                self.monitor.signal(signal.SIGKILL)
            with trio.move_on_after(_KILL_STEP_TIMEOUT):
                await self.init.wait()

    async def shut_down(self) -> None:
        """Ask init to shut down, and wait until it exits.

        The kernel drops the signal until init has installed its handler, so it is repeated until then. Another one
        would restart the handler of an init that is a shell script.
        """
        handled = None
        while self.init.alive:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # Init has just exited.
                if (number := self._shutdown_signal()) != handled:
                    handled = number if has_signal_handler(self.init.pid, number) else None
                    self.init.signal(number)
            with trio.move_on_after(_SHUTDOWN_RETRY_INTERVAL):
                await self.init.wait()

    def _shutdown_signal(self) -> int:
        for name in (HALT_SIGNAL_FILE, STOP_SIGNAL_FILE):
            with contextlib.suppress(FileNotFoundError):
                return int((self.stopped.parent / name).read_text())
        is_systemd = Path(f"/proc/{self.init.pid}/comm").read_bytes().strip() == b"systemd"
        return signal.SIGRTMIN + 3 if is_systemd else signal.SIGPWR

    async def freeze(self, frozen: bool) -> None:
        """Freeze or thaw all of the container's processes.

        Raises:
            DriverError: The change did not complete within 10 seconds. The container is thawed again.
        """
        if await self._try_set_frozen(frozen):
            return
        await self._write_freezer(False)
        if frozen:
            raise DriverError(f"Failed to freeze container {self.name}: a process is blocked in the kernel. Try again")
        raise DriverError(f"Failed to unfreeze container {self.name}")

    async def _try_set_frozen(self, frozen: bool) -> bool:
        """Request a freezer state repeatedly, and return whether it was reached before the timeout.

        cgroup v1 has no event for this. It also visits the processes only on each request, and misses one that is
        entering `vfork`.
        """
        pauses = iter(_FREEZE_PAUSES)
        with trio.move_on_after(scaled_timeout(_FREEZE_TIMEOUT)):
            await self._write_freezer(frozen)
            while self.groups.frozen != frozen:
                await trio.sleep(next(pauses, _FREEZE_PAUSES[-1]))
                await self._write_freezer(frozen)
            return True
        return False

    async def _write_freezer(self, frozen: bool) -> None:
        """Write the freezer state, shielded from cancellation so that the container is not left frozen."""
        with trio.CancelScope(shield=True):
            await run_blocking(self.name, self.groups.freeze, frozen)

    async def wait_for_cgroups(self) -> None:
        """Wait until the daemon has opened the container's cgroup control files, which is normally immediate.

        Until then, the `frozen` property is unreliable.
        """
        while self.groups.is_pinning:  # noqa: ASYNC110 - a thread that was left alone has no event
            await trio.sleep(_CGROUP_POLL_INTERVAL)

    @property
    def frozen(self) -> bool:
        """Whether the container's cgroup is frozen."""
        return self.groups.frozen

    @property
    def alive(self) -> bool:
        """Whether the container has a live, fully started init that is safe to operate on."""
        return self.init.alive and not self.is_hook and not self.is_start_incomplete


class Runtime:
    """Manages the containers under one LXC path, `directory`, which contains `NAME/rootfs` for each."""

    def __init__(self, spawner: ForkServer, layout: Layout, directory: Path) -> None:
        self.spawner = spawner
        self.layout = layout
        self.directory = directory
        self._starts: dict[str, trio.Event] = {}  # By container name; set when liblxc returns.

    async def start(
        self, configuration: Configuration, file: Path, state: checkpoint.Checkpoint | None = None
    ) -> RunningContainer:
        """Write the LXC configuration to `file` and start a container, restoring the checkpoint `state` if given.

        Raises:
            DriverError: liblxc or CRIU failed, or the container exited immediately.
        """
        for control_file in filter(
            os.path.lexists, (self.directory / configuration.name / name for name in _LIBLXC_CONTROL_FILES)
        ):
            await fsutil.remove(control_file)
        try:
            async with staged(configuration) as configuration:
                await trio.to_thread.run_sync(self._prepare, configuration, file)
                if state is None:
                    pid = await self._request_start(configuration.name, file, configuration.environment)
                else:
                    pid = await checkpoint.restore(
                        self.spawner, self.directory, configuration, file, state, self.layout
                    )
        except DriverError as error:
            reason = await trio.to_thread.run_sync(_first_log_error, configuration.lxc_log) if state is None else ""
            with contextlib.suppress(DriverError):  # If a cgroup is still in use, the next start will report it.
                await trio.to_thread.run_sync(remove, self.layout, cgroup_names(configuration.group))
            raise DriverError(f"Failed to start container {configuration.name}: {reason or error}") from None
        running = await self.open_running(configuration.name, int(pid), configuration.stopped)
        if running is None:
            raise DriverError(f"Container {configuration.name} exited immediately after starting")
        if state is not None:
            await trio.to_thread.run_sync(_write_network_sysctls, running, configuration.sysctls)
        return running

    async def _request_start(self, name: str, file: Path, environment: Mapping[str, str]) -> str:
        delegated = idmap.host_range() or idmap.Range(0, 0)
        self._starts[name] = answered = trio.Event()
        try:
            return await self.spawner.request(
                "start",
                path=str(self.directory),
                name=name,
                configuration=str(file),
                environment=dict(environment),
                delegated_ids=(delegated.base, delegated.size),
            )
        finally:
            self._starts.pop(name, None)
            answered.set()

    async def abort_start(self, name: str) -> bool:
        """Kill a container start that is hanging, after giving it two more seconds to finish.

        liblxc hangs forever if a mount point is a FIFO. Checking beforehand would be racy, since another container can
        create one on a shared disk.

        Returns:
            Whether a start was aborted.
        """
        if (answered := self._starts.get(name)) is None or await _wait_briefly(answered):
            return False
        pid = await trio.to_thread.run_sync(lambda: dict(self.scan()).get(name))
        if pid is None or answered.is_set():
            return False
        monitor = Process.open(parent(pid) or 0)
        if init := Process.open(pid):
            init.signal(signal.SIGKILL)
        while monitor and not await _wait_briefly(answered):
            _wake(monitor)
        return True

    async def check(self, lines: str) -> None:
        """Validate LXC configuration lines with liblxc, raising `DriverError` if it rejects them."""
        file = os.memfd_create("lines")
        try:
            os.write(file, lines.encode())
            await self.spawner.request("check", file)
        finally:
            os.close(file)

    def dumped(
        self, subject: DumpTarget, state: Path, directory: Path, stop: bool
    ) -> AbstractAsyncContextManager[None]:
        """Checkpoint a container, and keep its processes frozen during the `async with` block."""
        return checkpoint.dumped(self.spawner, subject, state, directory, stop=stop)

    async def precopy_memory(self, subject: DumpTarget, state: Path, rounds: precopy.PrecopyLimits) -> list[Pages]:
        """Pre-copy a running container's memory in rounds, and return the page counts of each round."""
        return await precopy.pre_dump(self.spawner, subject, state, rounds)

    async def set_device_rule(self, name: str, rule: str, allowed: bool) -> None:
        """Allow or deny a running container's access to a device, given a cgroup rule such as `c 1:5 rwm`.

        Does nothing if the host cannot set device rules, or if the rule is one of the defaults that every container
        has.
        """
        if has_device_rules(self.layout) and not is_default_rule(rule):
            await self.set_cgroup_item(name, "devices.allow" if allowed else "devices.deny", rule)

    async def set_cgroup_item(self, name: str, file: str, value: str) -> None:
        """Change a device cgroup rule (such as `devices.allow`) through liblxc, which handles both cgroup versions.

        Raises:
            DriverError: liblxc failed or timed out. Waiting longer would keep the container from being stopped.
        """
        deadline = trio.current_time() + _RULE_TIMEOUT
        with trio.move_on_at(deadline + _RULE_GRACE):
            try:
                await self.spawner.request(
                    "group", path=str(self.directory), name=name, file=file, value=value, seconds=_RULE_TIMEOUT
                )
                return
            except DriverError:
                if trio.current_time() < deadline:
                    raise
        raise DriverError(
            f"Failed to update the devices of {name}: liblxc did not respond within {_RULE_TIMEOUT} seconds"
        )

    def _prepare(self, configuration: Configuration, file: Path) -> None:
        remove(self.layout, cgroup_names(configuration.group))
        configuration.stopped.unlink(missing_ok=True)
        oom_marker(configuration.stopped).unlink(missing_ok=True)
        if configuration.lxc_log.exists():
            configuration.lxc_log.rename(configuration.lxc_log.with_name(configuration.lxc_log.name + ".old"))
        file.write_text(render(configuration, self.layout))

    def scan(self) -> Iterator[tuple[str, int]]:
        """Yield the name and init PID of each running container, found by the monitors' process titles.

        Init is the monitor's oldest child. Container root can add more children (CLONE_PARENT), in arbitrary
        namespaces.
        """
        prefix = f"[lxc monitor] {self.directory} "
        for pid in pids():
            with contextlib.suppress(OSError):
                if (title := _title(pid)).startswith(prefix) and (below := children(pid)):
                    yield title.removeprefix(prefix), below[0]

    async def reattach_all(self, stopped: Callable[[str], Path]) -> dict[str, RunningContainer]:
        """Reattach to all running containers and return them by name.

        This runs concurrently, because each container can delay it by 30 seconds.

        Args:
            stopped: Returns the path of a container's stop marker file.
        """
        containers: dict[str, RunningContainer] = {}
        slots = trio.CapacityLimiter(_REATTACH_CONCURRENCY)

        async def hold(name: str, pid: int) -> None:
            async with slots:
                if running := await self.open_running(name, pid, stopped(name)):
                    containers[name] = running
                else:
                    await _release_stuck_monitor(name, pid)

        async with trio.open_nursery() as nursery:
            for name, pid in await trio.to_thread.run_sync(lambda: list(self.scan())):
                nursery.start_soon(hold, name, pid)
        return containers

    async def open_running(self, name: str, pid: int, stopped: Path) -> RunningContainer | None:
        """Return a handle for the container whose init has the given PID, or None if it has exited."""
        init, number = Process.open(pid), parent(pid)
        if init is None:
            return None
        monitor = Process.open(number) if number else None
        try:
            if monitor is None or not _is_monitor(monitor.pid, name):
                return None
            started, is_hook = start_time(monitor.pid) or 0, shares_host_namespaces(pid, monitor.pid)
            groups = await trio.to_thread.run_sync(ContainerCgroups, self.layout, monitor.pid, PAYLOAD_PREFIX)
        except (FileNotFoundError, ProcessLookupError):
            return None  # It exited in the meantime.
        # The host is slow or container root is blocking it. The thread continues in the background.
        with contextlib.suppress(DriverError):
            await run_blocking(name, groups.pin_files)
        return (
            RunningContainer(name, init, monitor, groups, stopped, started, is_hook)
            if groups.name or init.alive
            else None
        )


def last_exit(stopped: Path) -> Exit:
    """Return how a stopped container has ended, given its `Configuration.stopped`."""
    try:
        target, *status = stopped.read_text().split()
        if target == "reboot":
            return Exit("reboot")
        return exit_of_init(int("".join(status)), has_oom_kills=oom_marker(stopped).exists())
    except (OSError, ValueError, OverflowError):  # The monitor was killed before its hooks, or the disk is full.
        return Exit("crash")


def _write_network_sysctls(running: RunningContainer, sysctls: Mapping[str, str]) -> None:
    """Set the `net.*` sysctls of a restored container. CRIU saves few of them, and liblxc sets none on a restore."""
    for name, value in sysctls.items():
        if name.startswith("net."):
            try:
                with namespace_of(running.init, "net") as net, network_namespace(f"/proc/self/fd/{net}"):
                    Path("/proc/sys", name.replace(".", "/")).write_text(value)
            except (OSError, DriverError) as error:  # Failing now would lose the restored processes.
                logger.warning("cannot set sysctl after restore", instance=running.name, key=name, error=str(error))


async def _wait_briefly(event: trio.Event) -> bool:
    with trio.move_on_after(_KILL_STEP_TIMEOUT):
        await event.wait()
    return event.is_set()


async def _release_stuck_monitor(name: str, dead: int) -> None:
    """Make a liblxc monitor process exit after its container's init (PID `dead`) died during the start.

    The monitor would otherwise block the container's name forever.
    """
    monitor = Process.open(parent(dead) or 0)
    with contextlib.suppress(OSError), trio.move_on_after(_KILL_TIMEOUT):
        while monitor and _is_monitor(monitor.pid, name) and monitor.alive:
            with trio.move_on_after(_KILL_STEP_TIMEOUT):
                await monitor.wait()
            if parent(dead) == monitor.pid:
                _wake(monitor)


def _wake(monitor: Process) -> None:
    """Unblock a liblxc monitor that is waiting on a socket for a container init that has died.

    The monitor holds both ends of the socket and so never sees EOF; this shuts the socket down. Killing the monitor is
    only the fallback, because it would then not return physical NICs to the host.
    """
    try:
        first_argument = int(Path(f"/proc/{monitor.pid}/syscall").read_text().split()[1], 16)
        if Path(f"/proc/{monitor.pid}/fd/{first_argument}").is_socket():
            with socket.socket(fileno=monitor.get_fd(first_argument)) as waited:
                waited.shutdown(socket.SHUT_RD)
    except PermissionError:  # The host forbids ptrace.
        monitor.signal(signal.SIGKILL)
    except (OSError, IndexError):
        return  # It is not blocked, or has exited.


def _is_monitor(pid: int, name: str) -> bool:
    title = _title(pid)
    return title.startswith("[lxc monitor]") and title.endswith(f" {name}")


def _title(pid: int) -> str:
    """Return a process's title if it belongs to host root, or else "". Any user could pose as a monitor."""
    return next(iter(read_strings(pid, "cmdline")), b"").decode(errors="replace")


_LOG_LINE = re.compile(r"^lxc \S+ \S+ ERROR +(?P<where>\S+) - \S+ - (?P<message>.*)$")


def _first_log_error(file: Path) -> str:
    """Return the first error in a liblxc log, which is the root cause, or "" if there is none.

    If a script has failed, the second error is added, because it says what the script was for.
    """
    if not file.exists():
        return ""
    lines = file.read_text(errors="replace").splitlines()
    errors = [match["message"] for line in lines if (match := _LOG_LINE.match(line))]
    if len(errors) > 1 and errors[0].startswith("Script "):
        return f"{errors[1]}: {errors[0]}"
    return errors[0] if errors else ""
