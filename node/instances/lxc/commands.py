"""Create the pipes or the terminal of a command in a container."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from io import FileIO

from lxdnode.drivers.linux.blocking_io import close, open_files, run_blocking
from lxdnode.drivers.linux.bulk_pipes import BULK_SIZE, enlarge
from lxdnode.drivers.linux.idmap import to_host
from lxdnode.drivers.linux.pipes import HostEnd
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.procfs import idmap_of
from lxdnode.drivers.linux.terminal import open_terminal, resize
from lxdnode.drivers.lxc import attach
from lxdnode.node.instances.driver.instance import Command, ExecSpec
from lxdnode.node.machinery.budgets import current_account

Descriptors = tuple[int, int, int]
"""Descriptors for stdin, stdout and stderr."""


class _ContainerCommand:
    """Implements `Command`, given the host's ends of its three pipes, of its terminal, or none."""

    def __init__(self, process: attach.Command, ends: Sequence[HostEnd]) -> None:
        self._process = process
        self._ends = ends
        self.outputs = ends[-2:]

    @property
    def input(self) -> HostEnd:
        return self._ends[0]

    async def wait(self) -> int:
        status = await self._process.wait()
        for output in self.outputs:
            output.finish()
        return status

    def signal(self, number: int) -> None:
        self._process.signal(number)

    async def resize(self, width: int, height: int) -> None:
        if len(self._ends) == 1:
            await self.input.resize(width, height)


@asynccontextmanager
async def run(
    id: str, init: Process, spec: ExecSpec, start: Callable[[Descriptors], Awaitable[attach.Command]]
) -> AsyncIterator[Command]:
    """Create the streams of a command in the container `id`, pass them to `start`, and close them after the block."""
    threads = f"commands of {id}"  # Separate from the threads that may block on its files.
    if spec.streams == "null":
        # Unlike a pipe, /dev/null can be closed without a thread.
        with FileIO(os.devnull, "r+") as null, await start((null.fileno(),) * 3) as process:
            yield _ContainerCommand(process, ())
        return
    ours: Sequence[int]
    if spec.streams == "terminal":
        master, slave = await open_files(threads, partial(_open_terminal, init, spec), list)
        inside = (slave, slave, slave)
        ours = [master]
    else:
        inside, ours = _pipes(await run_blocking(threads, _owner, init, spec))
    async with AsyncExitStack() as stack:
        ends = [await stack.enter_async_context(HostEnd(threads, descriptor)) for descriptor in ours]
        try:
            process = stack.enter_context(await start(inside))
        finally:
            await close(threads, *set(inside))
        yield _ContainerCommand(process, ends)


def _owner(init: Process, spec: ExecSpec) -> tuple[int, int]:
    """Return the host UID and GID of the command, which must own its streams to reopen them as /dev/stdout."""
    return to_host(idmap_of(init), spec.user, spec.group)


def _open_terminal(init: Process, spec: ExecSpec) -> tuple[int, int]:
    """Open a PTY of the requested size in the container, and return (master, slave)."""
    master, slave = open_terminal(init, *_owner(init, spec))
    resize(master, spec.width, spec.height)
    return master, slave


def _pipes(owner: tuple[int, int]) -> tuple[Descriptors, Descriptors]:
    """Create a command's stdin, stdout and stderr pipes, owned by the host UID and GID in `owner`.

    Returns:
        The command's three ends, and the daemon's three ends.
    """
    stdin, ours = os.pipe()
    read_out, stdout = os.pipe()
    read_error, stderr = os.pipe()
    for descriptor in (stdin, stdout, stderr):
        os.fchown(descriptor, *owner)
    if not current_account():  # The budgets of restricted clients allow for small buffers only.
        enlarge(stdin, BULK_SIZE)
        enlarge(stdout, BULK_SIZE)
    return (stdin, stdout, stderr), (ours, read_out, read_error)
