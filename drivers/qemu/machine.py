"""Start, find, pause and stop the QEMU process of a virtual machine. The process outlives the daemon."""

import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import sockets
from lxdnode.drivers.qemu.confinement import MachineCgroup, confined_qemu
from lxdnode.drivers.qemu.layout import Layout
from lxdnode.drivers.qemu.qmp import Monitor

_MONITOR_SOCKET = "monitor"
_STATE_FILE = "machine.json"
_PAUSED_FILE = "paused"
"""Exists while a pause is wanted. QEMU does not record one that comes just after a failed write."""
_POWER_BUTTON_INTERVAL = 3.0
"""Seconds between presses of the power button, which a booting guest misses."""
_KILL_TIMEOUT = 60.0
_LOG_WRITER = ("dd", "bs=256", "count=4096", "status=none")
"""Copies at most 1 MiB, because a guest can make QEMU print errors without end."""


class _State(msgspec.Struct, frozen=True):
    """What the next daemon process needs to know of a machine. `pid` is 0 until QEMU runs."""

    cgroup: str
    layout: Layout
    pid: int = 0


class Machine:
    """A running QEMU process. It implements `RunningInstance`, which documents the methods.

    Attributes:
        directory: Has the machine's sockets and state file, and exists only while it runs.
        nbd_lock: Held to export the changes of a disk. QEMU has only one NBD server.
    """

    has_cgroups = True

    def __init__(self, name: str, directory: Path, group: MachineCgroup, process: Process, layout: Layout) -> None:
        self.name = name
        self.directory = directory
        self.group = group
        self.cgroup = group.name
        self.process = process
        self.pid = process.pid
        self.layout = layout
        self.monitor = Monitor(directory / _MONITOR_SOCKET)
        self.nbd_lock = trio.Lock()
        self.is_start_incomplete = False

    @property
    def alive(self) -> bool:
        return self.process.alive

    @property
    def frozen(self) -> bool:
        return self.monitor.is_paused

    def save(self) -> None:
        """Save the layout for the next daemon process. After an exit, the file may belong to the next run."""
        if self.alive:
            _save(self.directory, _State(self.cgroup, self.layout, self.pid))

    async def wait_for_cgroups(self) -> None:
        """Return at once, because the cgroup is older than the process."""

    async def wait_exited(self) -> None:
        await self.process.wait()

    async def wait_stopped(self) -> Exit:
        """Wait for QEMU's exit. A reboot ends it too, so that a new process applies the latest configuration.

        While the daemon is down, the guest reboots within the same process.
        """
        with suppress(DriverError), self.monitor.events("RESET") as resets:
            while not (await resets.next()).data.get("guest"):
                pass
            await self.kill()
            return Exit("reboot")
        await self.process.wait()
        if self.monitor.is_powered_off:
            return Exit("shutdown")
        return Exit("crash", is_out_of_memory=self.group.has_oom_kills())

    async def shut_down(self) -> None:
        while self.alive:
            with trio.move_on_after(_POWER_BUTTON_INTERVAL):
                with suppress(DriverError):  # It is exiting.
                    await self.monitor.execute("system_powerdown")
                await self.process.wait()

    async def kill(self) -> None:
        self.process.signal(signal.SIGKILL)
        with trio.move_on_after(scaled_timeout(_KILL_TIMEOUT)):
            await self.process.wait()
            return
        raise DriverError(f"The QEMU process {self.pid} of {self.name} was killed, but still waits for its storage")

    async def freeze(self, frozen: bool) -> None:
        with suppress(OSError):  # A full disk must not prevent the pause.
            if frozen:
                (self.directory / _PAUSED_FILE).touch()
            else:
                (self.directory / _PAUSED_FILE).unlink()
        await self.monitor.execute("stop" if frozen else "cont")

    async def is_stalled(self) -> bool:
        """Return whether the guest is paused only because a write has failed. Resuming it repeats the write."""
        status = (await self.monitor.execute("query-status"))["status"]
        return status == "io-error" and not (self.directory / _PAUSED_FILE).exists()


@dataclass(frozen=True)
class Launcher:
    """Starts the processes of one machine. `clean` removes all that it has created.

    Attributes:
        directory: As for `Machine`.
        log: The file for the output of QEMU and its helpers.
    """

    name: str
    directory: Path
    group: MachineCgroup
    layout: Layout
    log: Path

    def prepare(self) -> None:
        """Create the runtime directory, the cgroup and an empty log. Blocks, and raises OSError or DriverError."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        _save(self.directory, _State(self.group.name, self.layout))
        self.log.write_bytes(b"")
        self.group.create()

    async def spawn(self, argv: Sequence[str | Path], pass_fds: Sequence[int] = ()) -> None:
        """Start a helper process that ends with the machine. Raises DriverError."""
        with ExitStack() as opened:
            await self.group.spawn(argv, pass_fds, output=await self._open_log(opened))

    async def launch(
        self,
        arguments: Sequence[str],
        pass_fds: Sequence[int],
        *,
        user: int,
        files: Mapping[str, Path],
        profile: str,
        has_kvm: bool,
    ) -> Machine:
        """Start QEMU with a monitor and a serial console, and wait until it accepts commands.

        See `confined_qemu` for the keyword arguments.

        Raises:
            DriverError: QEMU has exited. The message has its output.
        """
        with ExitStack() as ours, ExitStack() as theirs:
            info, info_end = _pipe(ours, theirs)
            logging, logging_end = _pipe(ours, theirs)  # Open for as long as the log's writer runs.
            monitor = theirs.enter_context(sockets.listen(self.directory / _MONITOR_SOCKET)).fileno()
            console = theirs.enter_context(sockets.listen(self.directory / "console")).fileno()
            argv = [
                *confined_qemu(user, files, profile, has_kvm=has_kvm, info=info_end),
                *("-name", self.name.replace(",", ",,")),
                *("-chardev", f"socket,id=monitor,fd={monitor},server=on,wait=off", "-mon", "monitor,mode=control"),
                *("-chardev", f"socket,id=console,fd={console},server=on,wait=off", "-serial", "chardev:console"),
                *arguments,
            ]
            output = await self._open_log(theirs, logging_end)
            await self.group.spawn(argv, [*pass_fds, info_end, monitor, console], output=output)
            theirs.close()
            try:
                return await self._connect(await _read_all(info))
            except DriverError as error:
                with trio.move_on_after(scaled_timeout(5)):
                    await _read_all(logging)
                text = self.log.read_text(errors="replace").strip()[-2000:]
                raise DriverError(f"Failed to start QEMU: {text or error}") from None

    async def _connect(self, info: bytes) -> Machine:
        process = self.group.open_process(msgspec.json.decode(info)["child-pid"]) if info else None
        if process is None:
            raise DriverError("the process has exited without a message")
        machine = Machine(self.name, self.directory, self.group, process, self.layout)
        kind = await machine.monitor.execute("qom-get", {"path": "/machine", "property": "type"})
        self.layout.machine = kind.removesuffix("-machine")
        machine.save()
        return machine

    async def _open_log(self, opened: ExitStack, *pass_fds: int) -> int:
        """Start a process that appends to the log, and return the pipe to it."""
        reading, writing = _pipe(opened, opened)
        log = opened.enter_context(self.log.open("ab"))
        await self.group.spawn(_LOG_WRITER, pass_fds, stdin=reading, output=log.fileno())
        return writing


def find(directory: Path, cgroups: cgroup.Layout) -> tuple[MachineCgroup, Process, Layout] | None:
    """Return the arguments for the `Machine` that runs with a runtime directory, or None. Blocks briefly."""
    if (state := _load(directory)) is None:
        return None
    group = MachineCgroup(cgroups, state.cgroup)
    process = group.open_process(state.pid)
    return (group, process, state.layout) if process else None


def clean(directory: Path, cgroups: cgroup.Layout) -> None:
    """Kill a machine's remaining processes, and remove its cgroup and runtime directory. Blocks. Raises DriverError."""
    if state := _load(directory):
        MachineCgroup(cgroups, state.cgroup).remove()
    shutil.rmtree(directory, ignore_errors=True)


def _save(directory: Path, state: _State) -> None:
    temporary = directory / f"{_STATE_FILE}.new"
    temporary.write_bytes(msgspec.json.encode(state))
    temporary.rename(directory / _STATE_FILE)


def _load(directory: Path) -> _State | None:
    try:
        data = (directory / _STATE_FILE).read_bytes().strip(b"\0")  # A power loss may have emptied it.
    except FileNotFoundError:
        return None
    return msgspec.json.decode(data, type=_State) if data else None


def _pipe(reader: ExitStack, writer: ExitStack) -> tuple[int, int]:
    reading, writing = os.pipe()
    reader.callback(os.close, reading)
    writer.callback(os.close, writing)
    return reading, writing


async def _read_all(pipe: int) -> bytes:
    async with trio.lowlevel.FdStream(os.dup(pipe)) as stream:
        return b"".join([chunk async for chunk in stream])
