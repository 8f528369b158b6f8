"""Consoles of running containers: the terminal of init, for one user at a time, and what it has written so far.

Owns the child that keeps a console open and the files that liblxc writes; refuses to move bytes between them."""

import os
import re
import stat
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime import reach, terminal
from lxdnode.drivers.runtime.containers import Running
from lxdnode.drivers.runtime.inside import root_of
from lxdnode.drivers.runtime.process import Process
from lxdnode.drivers.runtime.spawning import Spawner

LOG_SIZE = 128 * 2**10
"""Bytes of the console's log that are kept, as LXD's ring buffer keeps."""


@dataclass(frozen=True)
class Console:
    """An open console. `keyboard` takes no more while some tens of kilobytes wait for a reader inside."""

    screen: trio.abc.ReceiveStream
    keyboard: trio.abc.SendStream


@asynccontextmanager
async def attach(spawner: Spawner, directory: Path, running: Running, container: Hashable) -> AsyncIterator[Console]:
    """The console of a container, which `container` names as for `reach`. DriverError, also when somebody has it open.

    Output comes by liblxc's monitor. Input goes past it: it would wait for a reader, and serve nobody meanwhile."""
    channel, _ = await spawner.open("console", path=str(directory), name=running.name)
    with closing(channel):
        async with trio.lowlevel.FdStream(channel.take_descriptor()) as screen:
            master = await trio.to_thread.run_sync(_take_master, running.monitor, screen.fileno())
            try:
                async with trio.lowlevel.FdStream(os.dup(master)) as keyboard:
                    yield Console(screen, keyboard)
            finally:
                await reach.close(container, master)  # The last to close it waits for the container's processes.


def _take_master(monitor: Process, proxy: int) -> int:
    """The monitor's own end of the console, which blocks neither it nor us from now on. `proxy` is the terminal that
    it has made for us. Of its others the console is the first: `raw.lxc` can ask for more. DriverError."""
    try:
        ours = _terminal_of(Path(f"/proc/self/fdinfo/{proxy}"))
        masters = {_terminal_of(file): int(file.name) for file in Path(f"/proc/{monitor.pid}/fdinfo").iterdir()}
        others = [found for found in masters if found and found != ours]
        if not others:
            raise DriverError("Container is not running")
        master = monitor.take(masters[min(others)])
    except OSError as error:
        raise DriverError(f"The console cannot be taken from liblxc's monitor: {error.strerror}") from None
    os.set_blocking(master, False)  # For good: a session that ends late must not make the next one block the daemon.
    return master


def _terminal_of(fdinfo: Path) -> tuple[int, int] | None:
    """The number of the terminal whose master a descriptor is, and that of its mount; None for any other descriptor."""
    with suppress(FileNotFoundError):  # It was closed meanwhile.
        if found := re.search(rb"^mnt_id:\t(\d+)$.*^tty-index:\t(\d+)$", fdinfo.read_bytes(), re.M | re.S):
            return int(found[2]), int(found[1])
    return None


def resize(init: Process, width: int, height: int) -> None:
    """Sets the size of the console of an `init`, whose foreground process gets a SIGWINCH. Blocks.

    On the container's own end: liblxc stands between that and our `screen`, and passes no size on. Whatever else
    the container has put there is left alone."""
    with suppress(OSError), root_of(init) as root, root.at("/dev/console") as found:
        status = os.fstat(found)
        if not stat.S_ISCHR(status.st_mode) or os.major(status.st_rdev) not in _TERMINALS:
            return
        slave = os.open(f"/proc/self/fd/{found}", os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            terminal.resize(slave, width, height)
        finally:
            os.close(slave)


_TERMINALS = range(136, 144)
"""The majors of pseudo-terminals."""


def read_log(file: Path) -> bytes:
    """The last `LOG_SIZE` bytes that the console has written: `file`, and the one before it that liblxc has turned
    over. FileNotFoundError when it never ran."""
    current = file.read_bytes()
    former = _former(file)
    before = former.read_bytes() if former.exists() else b""
    return (before + current)[-LOG_SIZE:]


def clear_log(file: Path) -> None:
    """Empties the log; liblxc goes on at its new end. DriverError for what is no regular file."""
    if not stat.S_ISREG(file.lstat().st_mode):
        raise DriverError("The console log is not a regular file")
    _former(file).unlink(missing_ok=True)
    os.truncate(file, 0)


def _former(file: Path) -> Path:
    return file.with_name(file.name + ".1")
