"""Attach to and resize a running container's console. Only one client can attach at a time.

Input is written to the monitor's PTY master, taken with pidfd_getfd(2), which `kernel.yama.ptrace_scope = 3` forbids.
Sharing O_NONBLOCK is safe: the monitor is the only reader, and reads only after epoll reports data. Rejected: setting
that flag and leaving input to liblxc, which drops what does not fit. Rejected: TIOCINQ, which counts only complete
lines in canonical mode, a mode that container root controls.
"""

import os
import re
import select
import stat
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import blocking_io, terminal
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.procfs import root_of
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.lxc.containers import RunningContainer
from lxdnode.drivers.lxc.forkserver.client import ForkServer

_RELEASE_TIMEOUT = 5.0


@dataclass(frozen=True)
class Console:
    """An attached console. Sending to `input` blocks once some tens of kilobytes are unread in the container."""

    output: trio.abc.ReceiveStream
    input: trio.abc.SendStream


@asynccontextmanager
async def attach(
    spawner: ForkServer, directory: Path, running: RunningContainer, container: Hashable
) -> AsyncIterator[Console]:
    """Attach to a container's console.

    Output is read through the liblxc monitor. Input bypasses the monitor, which would stop serving requests while it
    waits for a reader.

    Args:
        container: Key that selects the container's thread limiter.

    Raises:
        DriverError: The console is unavailable or already in use.
    """
    channel, _ = await spawner.open("console", path=str(directory), name=running.name)
    with closing(channel):
        async with trio.lowlevel.FdStream(channel.take_descriptor()) as screen:
            master = await trio.to_thread.run_sync(_take_master, running.monitor, screen.fileno())
            try:
                async with trio.lowlevel.FdStream(os.dup(master)) as keyboard:
                    yield Console(screen, keyboard)
            finally:
                await blocking_io.close(container, master)  # The last close waits for the container's processes.
            channel.close()
            await trio.to_thread.run_sync(_wait_released, screen.fileno())


def _wait_released(proxy: int) -> None:
    """Wait until the liblxc monitor has closed a session's PTY. Until then it would refuse the next client."""
    poll = select.poll()
    poll.register(proxy, 0)
    poll.poll(scaled_timeout(_RELEASE_TIMEOUT) * 1000)


def _take_master(monitor: Process, proxy: int) -> int:
    """Return a duplicate of the container's console PTY master, taken from the liblxc monitor process.

    The descriptor becomes non-blocking for both processes. The console is the monitor's first PTY other than `proxy`,
    the one that it created for this session. `raw.lxc` can add more.

    Raises:
        DriverError: The container is not running or the descriptor cannot be obtained.
    """
    try:
        ours = _terminal_of(Path(f"/proc/self/fdinfo/{proxy}"))
        masters = {_terminal_of(file): int(file.name) for file in Path(f"/proc/{monitor.pid}/fdinfo").iterdir()}
        others = [master for master in masters if master and master != ours]
        if not others:
            raise DriverError("Instance is not running")
        master = monitor.get_fd(masters[min(others)])
    except OSError as error:
        raise DriverError(f"Failed to get the console from the liblxc monitor: {error.strerror}") from None
    # Never restored: a session that ends late must not let the next one block the daemon.
    os.set_blocking(master, False)
    return master


def _terminal_of(fdinfo: Path) -> tuple[int, int] | None:
    """Return (PTY index, mount ID) if a descriptor is a PTY master, or else None."""
    with suppress(FileNotFoundError):  # The descriptor was closed in the meantime.
        if match := re.search(rb"^mnt_id:\t(\d+)$.*^tty-index:\t(\d+)$", fdinfo.read_bytes(), re.M | re.S):
            return int(match[2]), int(match[1])
    return None


def resize(init: Process, width: int, height: int) -> None:
    """Set the size of a container's console, which sends SIGWINCH to its foreground process. Blocks.

    The size is set on /dev/console in the container, because liblxc does not forward it. Nothing is done if that is not
    a PTY.
    """
    with suppress(OSError), root_of(init) as root, root.open_path("/dev/console") as path_fd:
        status = os.fstat(path_fd)
        if not stat.S_ISCHR(status.st_mode) or os.major(status.st_rdev) not in _PTY_MAJORS:
            return
        slave = os.open(f"/proc/self/fd/{path_fd}", os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            terminal.resize(slave, width, height)
        finally:
            os.close(slave)


_PTY_MAJORS = range(136, 144)
"""Major device numbers of pseudo-terminals."""
