"""Containers that run on this host: start them, find them again, stop and freeze them, and see them end.

Owns what stands for a running container (its init, its monitor, its control groups); refuses to know why one
starts and what follows its end (node/containers does). All but the start goes without liblxc."""

import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.cgroup import Groups, Layout, remove
from lxdnode.drivers.host.load import scaled_timeout
from lxdnode.drivers.runtime import checkpoint, precopy
from lxdnode.drivers.runtime.configure import PAYLOAD, Configuration, group_names, render
from lxdnode.drivers.runtime.criu_images import Pages
from lxdnode.drivers.runtime.inside import namespace_of
from lxdnode.drivers.runtime.netlink import network_namespace
from lxdnode.drivers.runtime.options import Subject
from lxdnode.drivers.runtime.process import (
    Process,
    children,
    is_beside,
    parent,
    pids,
    start_time,
    waits_for_parent,
    words,
)
from lxdnode.drivers.runtime.reach import reach
from lxdnode.drivers.runtime.spawning import Spawner
from lxdnode.drivers.runtime.stage import staged
from lxdnode.drivers.storage import tree

logger = structlog.get_logger(__name__)
Target = Literal["stop", "reboot"]
_KILL_LIMIT, _KILL_PATIENCE = 30.0, 2.0
_ASK_AGAIN = 2.0
_FREEZE_LIMIT = 10.0
_RULE_LIMIT, _RULE_GRACE = 10, 5
"""Seconds until who sets a rule ends itself, and that we wait longer: it must set none when we have gone on."""
_PACE = 1.0
"""Seconds between two starts of a container that reboots: its limits do not count what a start takes of the host."""
_AT_ONCE = 40
"""Containers that are taken up at the same time, each in a thread."""
_GROUPS_PAUSE = 0.5
_FREEZE_PAUSES = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.05)
_OBEYED = ("config", "partial")
"""What liblxc opens beside `rootfs` unasked: a configuration, whose hooks it runs as root of the host, and the mark of
a container that it has half made. Whoever gave the image, backup or stream chose them. One that runs cannot write
there."""


@dataclass(frozen=True)
class Running:
    """A container whose init lives. `monitor` is liblxc's process: the container has stopped when *it* has ended
    (a start between init's end and the monitor's fails). Only a monitor that was killed ends before init."""

    name: str
    init: Process
    monitor: Process
    groups: Groups
    stopped: Path
    started: int
    """The `start_time` of the monitor."""
    is_hook: bool = False
    """It had no init when it was found: `init` is what the monitor runs on the host before that, or after its end."""
    is_cut_short: bool = False
    """Its start has not come to its end: init may still have the host's root."""

    async def ended(self) -> Target:
        """Waits until everything of it has gone, and tells a stop from a reboot from inside."""
        await self.monitor.wait()
        alone = self.init.alive
        if alone:  # The monitor died before init: nobody looks after this container any more.
            try:
                await self.kill()
            except DriverError as error:
                logger.error("container has not ended cleanly", container=self.name, error=str(error))
                await self.init.wait()
        await trio.to_thread.run_sync(self.groups.remove, group_names(self.groups.name.removeprefix(PAYLOAD)))
        return "stop" if alone else await self._target()

    async def _target(self) -> Target:
        with contextlib.suppress(FileNotFoundError):
            if (await trio.Path(self.stopped).read_text()).strip() == "reboot":
                ran = time.clock_gettime(time.CLOCK_BOOTTIME) - self.started / os.sysconf("SC_CLK_TCK")
                await trio.sleep(max(_PACE - ran, 0))
                return "reboot"
        return "stop"

    async def kill(self) -> None:
        """Ends it at once, frozen or not. DriverError when it is still there after 30 s, or more on a busy host."""
        self.init.signal(signal.SIGKILL)
        if self.groups.frozen:  # A frozen process does not die before it is thawed; it dies, and does not run.
            with contextlib.suppress(DriverError):  # It may have died already.
                await self._ask_to_freeze(False)
        limit = scaled_timeout(_KILL_LIMIT)
        with trio.move_on_after(limit):
            with trio.move_on_after(_KILL_PATIENCE):
                await self.init.wait()
            if self.init.alive:
                await self._kill_others()
            await self._await_init()
            with trio.move_on_after(min(scaled_timeout(_KILL_PATIENCE), limit / 2)):  # It runs the stop hooks.
                await self.monitor.wait()
            # Any account of the host can hold it up by an open connection that it sends to its socket.
            self.monitor.signal(signal.SIGKILL)
            await self.monitor.wait()
            return
        raise DriverError(
            f"Container {self.name} cannot be killed: init {self.init.pid} has not ended in {limit:.0f} seconds"
        )

    async def _kill_others(self) -> None:
        """The kernel does so only when init has closed its files, which any of them can hold up."""
        with contextlib.suppress(DriverError):
            await self._has_become(frozen=True)  # Else they would fork, or freeze each other again.
        await reach(self.name, self.groups.kill)

    async def _await_init(self) -> None:
        """Waits for an init that was killed. The monitor reaps nothing else of the container; the host's init does when
        the monitor has gone."""
        while self.init.alive:
            if await reach(self.init, waits_for_parent, self.init.pid, self.monitor.pid):
                self.monitor.signal(signal.SIGKILL)
            with trio.move_on_after(_KILL_PATIENCE):
                await self.init.wait()

    async def shut_down(self) -> None:
        """Asks init to end, in the language that it knows, until it has: one that has just begun does not hear it."""
        while self.init.alive:
            self._ask_to_end()
            with trio.move_on_after(_ASK_AGAIN):
                await self.init.wait()

    def _ask_to_end(self) -> None:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
            is_systemd = Path(f"/proc/{self.init.pid}/comm").read_bytes().strip() == b"systemd"
            self.init.signal(signal.SIGRTMIN + 3 if is_systemd else signal.SIGPWR)

    async def freeze(self, frozen: bool) -> None:
        """Stops or continues all of its processes. DriverError when the kernel has not done it in 10 s: then those that
        it has stopped go on."""
        if await self._has_become(frozen):
            return
        await self._ask_to_freeze(False)
        if frozen:
            raise DriverError(f"Container {self.name} does not freeze: a process waits in the kernel. Try again")
        raise DriverError(f"Container {self.name} does not thaw")

    async def _has_become(self, frozen: bool) -> bool:
        """Asks until it is so, or the time is over. Version 1 has no event for it. It also looks at each process only
        when it is asked, and misses one that is on its way into `vfork`."""
        pauses = iter(_FREEZE_PAUSES)
        with trio.move_on_after(scaled_timeout(_FREEZE_LIMIT)):
            await self._ask_to_freeze(frozen)
            while self.groups.frozen != frozen:
                await trio.sleep(next(pauses, _FREEZE_PAUSES[-1]))
                await self._ask_to_freeze(frozen)
            return True
        return False

    async def _ask_to_freeze(self, frozen: bool) -> None:
        """Also for who is cancelled: nobody else would let it go on."""
        with trio.CancelScope(shield=True):
            await reach(self.name, self.groups.freeze, frozen)

    @asynccontextmanager
    async def still(self) -> AsyncIterator[None]:
        """Its processes stand still in the block, and longer when this daemon ends within: its successor decides."""
        await self.freeze(True)
        try:
            yield
        except Exception:
            await self.freeze(False)
            raise
        await self.freeze(False)

    async def wait_for_groups(self) -> None:
        """Returns when its control groups have answered, which as a rule they have. Until then it may be frozen without
        our knowing."""
        while self.groups.is_awaited:  # noqa: ASYNC110 - a thread that was left alone has no event
            await trio.sleep(_GROUPS_PAUSE)

    @property
    def frozen(self) -> bool:
        """Whether it is frozen, by its control group."""
        return self.groups.frozen

    @property
    def alive(self) -> bool:
        """Whether init lives, and may be worked with."""
        return self.init.alive and not self.is_hook and not self.is_cut_short


class Runtime:
    """The containers below one LXC path of this host (`directory`, which holds NAME/rootfs)."""

    def __init__(self, spawner: Spawner, layout: Layout, directory: Path) -> None:
        self.spawner = spawner
        self.layout = layout
        self.directory = directory
        self._starts: dict[str, trio.Event] = {}  # by name; set when liblxc has answered

    async def start(self, configuration: Configuration, file: Path, state: checkpoint.Kept | None = None) -> Running:
        """Writes the configuration to `file` and starts the container, with the processes of a `state` that was written
        before if one is given. DriverError with liblxc's or CRIU's words."""
        for planted in filter(os.path.lexists, (self.directory / configuration.name / one for one in _OBEYED)):
            await tree.remove(planted)
        try:
            async with staged(configuration) as configuration:
                await trio.to_thread.run_sync(self._prepare, configuration, file)
                if state is None:
                    pid = await self._ask_to_start(configuration.name, file)
                else:
                    pid = await checkpoint.restore(
                        self.spawner, self.directory, configuration, file, state, self.layout
                    )
        except DriverError as error:
            words = await trio.to_thread.run_sync(_log_words, configuration.lxc_log) if state is None else ""
            with contextlib.suppress(DriverError):  # What still uses one keeps the next start from removing it, too.
                await trio.to_thread.run_sync(remove, self.layout, group_names(configuration.group))
            raise DriverError(f"Container {configuration.name} cannot be started: {words or error}") from None
        running = await self.hold(configuration.name, int(pid), configuration.stopped)
        if running is None:
            raise DriverError(f"Container {configuration.name} ended right after its start")
        if state is not None:
            await trio.to_thread.run_sync(_write_network_sysctls, running, configuration.sysctls)
        return running

    async def _ask_to_start(self, name: str, file: Path) -> str:
        self._starts[name] = answered = trio.Event()
        try:
            return await self.spawner.ask("start", path=str(self.directory), name=name, configuration=str(file))
        finally:
            self._starts.pop(name, None)
            answered.set()

    async def give_up(self, name: str) -> bool:
        """Has a start fail that does not end soon; False when there is none. liblxc waits for ever at a mount point
        that is a pipe. Rejected: to look for pipes first. Another container can make one in a disk that both have."""
        if (answered := self._starts.get(name)) is None or await _comes_soon(answered):
            return False
        pid = await trio.to_thread.run_sync(lambda: dict(self.scan()).get(name))
        if pid is None or answered.is_set():
            return False
        monitor = Process.open(parent(pid) or 0)
        if init := Process.open(pid):
            init.signal(signal.SIGKILL)
        while monitor and not await _comes_soon(answered):
            _wake(monitor)
        return True

    async def check(self, lines: str) -> None:
        """Lets liblxc read lines of a configuration. DriverError when it refuses them."""
        file = os.memfd_create("lines")
        try:
            os.write(file, lines.encode())
            await self.spawner.ask("check", file)
        finally:
            os.close(file)

    def dumped(self, subject: Subject, state: Path, folder: Path, stop: bool) -> AbstractAsyncContextManager[None]:
        """Writes the state of a container's processes (checkpoint.py)."""
        return checkpoint.dumped(self.spawner, subject, state, folder, stop=stop)

    async def write_memory(self, subject: Subject, state: Path, rounds: precopy.Rounds) -> list[Pages]:
        """Writes the memory of a container in rounds while it runs (precopy.py)."""
        return await precopy.write(self.spawner, subject, state, rounds)

    async def set_group(self, name: str, file: str, value: str) -> None:
        """Changes what only liblxc can on both versions: the rules of the control group for devices (`devices.allow`).
        DriverError, also when the monitor does not answer: who waits for it keeps others from ending the container."""
        late = trio.current_time() + _RULE_LIMIT
        with trio.move_on_at(late + _RULE_GRACE):
            try:
                await self.spawner.ask(
                    "group", path=str(self.directory), name=name, file=file, value=value, seconds=_RULE_LIMIT
                )
                return
            except DriverError:
                if trio.current_time() < late:
                    raise
        raise DriverError(f"The devices of {name} cannot be changed: liblxc has not answered in {_RULE_LIMIT} seconds")

    def _prepare(self, configuration: Configuration, file: Path) -> None:
        remove(self.layout, group_names(configuration.group))
        configuration.stopped.unlink(missing_ok=True)
        if configuration.lxc_log.exists():
            configuration.lxc_log.rename(configuration.lxc_log.with_name(configuration.lxc_log.name + ".old"))
        file.write_text(render(configuration, self.layout))

    def scan(self) -> Iterator[tuple[str, int]]:
        """Name and init's pid of every container of this directory, by the command lines of the monitors.

        Init is the oldest child: root inside can give the monitor more (CLONE_PARENT), in namespaces of his choice."""
        prefix = f"[lxc monitor] {self.directory} "
        for pid in pids():
            with contextlib.suppress(OSError):
                if (title := _title(pid)).startswith(prefix) and (below := children(pid)):
                    yield title.removeprefix(prefix), below[0]

    async def hold_all(self, stopped: Callable[[str], Path]) -> dict[str, Running]:
        """All that run here, by name; `stopped` gives the file of each. Many at once: root inside can have us wait for
        half a minute."""
        found: dict[str, Running] = {}
        slots = trio.CapacityLimiter(_AT_ONCE)

        async def hold(name: str, pid: int) -> None:
            async with slots:
                if running := await self.hold(name, pid, stopped(name)):
                    found[name] = running
                else:
                    await _let_end(name, pid)

        async with trio.open_nursery() as nursery:
            for name, pid in await trio.to_thread.run_sync(lambda: list(self.scan())):
                nursery.start_soon(hold, name, pid)
        return found

    async def hold(self, name: str, pid: int, stopped: Path) -> Running | None:
        """The container whose init has the pid now; None when it has ended."""
        init, number = Process.open(pid), parent(pid)
        if init is None:
            return None
        monitor = Process.open(number) if number else None
        try:
            if monitor is None or not _is_monitor(monitor.pid, name):
                return None
            started, is_hook = start_time(monitor.pid) or 0, is_beside(pid, monitor.pid)
            groups = await trio.to_thread.run_sync(Groups, self.layout, monitor.pid, PAYLOAD)
        except (FileNotFoundError, ProcessLookupError):
            return None  # It has ended meanwhile.
        with contextlib.suppress(DriverError):  # The host is slow, or root inside holds it up: it goes on alone.
            await reach(name, groups.remember)
        return Running(name, init, monitor, groups, stopped, started, is_hook) if groups.name or init.alive else None


def _write_network_sysctls(running: Running, sysctls: Mapping[str, str]) -> None:
    """Set the `net.*` sysctls of a restored container. CRIU saves few of them, and liblxc sets none on a restore."""
    for name, value in sysctls.items():
        if name.startswith("net."):
            try:
                with namespace_of(running.init, "net") as net, network_namespace(f"/proc/self/fd/{net}"):
                    Path("/proc/sys", name.replace(".", "/")).write_text(value)
            except (OSError, DriverError) as error:  # Failing now would lose the restored processes.
                logger.warning("cannot set sysctl after restore", container=running.name, key=name, error=str(error))


async def _comes_soon(event: trio.Event) -> bool:
    with trio.move_on_after(_KILL_PATIENCE):
        await event.wait()
    return event.is_set()


async def _let_end(name: str, dead: int) -> None:
    """Wakes the monitor of an init that has died during its start. It would keep the name from being used for ever."""
    monitor = Process.open(parent(dead) or 0)
    with contextlib.suppress(OSError), trio.move_on_after(_KILL_LIMIT):
        while monitor and _is_monitor(monitor.pid, name) and monitor.alive:
            with trio.move_on_after(_KILL_PATIENCE):
                await monitor.wait()
            if parent(dead) == monitor.pid:
                _wake(monitor)


def _wake(monitor: Process) -> None:
    """Shuts the socket at which a monitor waits for an init that has died: it has both ends open. Rejected: to kill it
    in any case. It would not bring back the interfaces of the host."""
    try:
        first_argument = int(Path(f"/proc/{monitor.pid}/syscall").read_text().split()[1], 16)
        if Path(f"/proc/{monitor.pid}/fd/{first_argument}").is_socket():
            with socket.socket(fileno=monitor.take(first_argument)) as waited:
                waited.shutdown(socket.SHUT_RD)
    except PermissionError:  # The host forbids all tracing.
        monitor.signal(signal.SIGKILL)
    except (OSError, IndexError):
        return  # It is at work, or has ended.


def _is_monitor(pid: int, name: str) -> bool:
    title = _title(pid)
    return title.startswith("[lxc monitor]") and title.endswith(f" {name}")


def _title(pid: int) -> str:
    """What a process of the host's root calls itself; "" for any other, which may call itself a monitor, too."""
    return next(iter(words(pid, "cmdline")), b"").decode(errors="replace")


_LOG_LINE = re.compile(r"^lxc \S+ \S+ ERROR +(?P<where>\S+) - \S+ - (?P<words>.*)$")


def _log_words(file: Path) -> str:
    """The first error in liblxc's log, which is the cause; those that follow come from it."""
    if not file.exists():
        return ""
    for line in file.read_text(errors="replace").splitlines():
        if match := _LOG_LINE.match(line):
            return match["words"]
    return ""
