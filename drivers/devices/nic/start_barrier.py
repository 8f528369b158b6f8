"""Pause a container start until the daemon has secured its veth pairs.

After creating each pair, and before any container code runs, liblxc runs a hook that waits for the daemon on two FIFOs.
This module implements the daemon's side.

Rejected: `tc` in the hook, which duplicates the filter code and slows a start by a tenth. Rejected: passing one end of
our own pair as `phys`, for which liblxc moves whichever interface has that index to the host at a stop. Rejected:
hotplugging after the start, when neither init nor addresses in `raw.lxc` would find the NICs. Rejected: one
`start-host` hook for all pairs, because a `start` hook in `raw.lxc` runs container code before it.
"""

import os
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from io import FileIO
from pathlib import Path

import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc.config_file import Configuration

_PID_BYTES = 32
"""Bytes to read for a PID, which is written atomically."""


@asynccontextmanager
async def serve_start_barrier(configuration: Configuration) -> AsyncIterator[None]:
    """Secure each veth pair that liblxc creates while the `async with` block starts a container.

    A liblxc hook pauses the start until this is done, so a start outside this block fails. A pair that is a placeholder
    for a physical NIC is replaced by that NIC.

    Raises:
        DriverError: A pair could not be prepared. The start has failed and liblxc has removed the pair.
    """
    pairs = [part for part in configuration.parts if isinstance(part, Nic) and part.starts_as_pair]
    failures: list[Exception] = []  # The first failure is the root cause.

    async def serve(created_fifo: FileIO, guarded: FileIO) -> None:
        with guarded:  # A hook that is still waiting then reads EOF and fails.
            try:
                await _prepare_pairs(pairs, created_fifo, guarded)
            except (DriverError, OSError) as error:
                failures.append(DriverError(f"Failed to start container {configuration.name}: {error}"))

    with _pipe(configuration.barrier_fifos[0]) as created_fifo, _pipe(configuration.barrier_fifos[1]) as guarded:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, created_fifo, guarded)
            try:
                yield
            except Exception as error:  # Keep the nursery from wrapping it in an ExceptionGroup.
                failures.append(error)
            nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]


async def _prepare_pairs(pairs: Iterable[Nic], created_fifo: FileIO, guarded: FileIO) -> None:
    """Prepare each veth pair as liblxc creates it, which is in configuration order."""
    for nic in pairs:
        await trio.lowlevel.wait_readable(created_fifo)
        await trio.to_thread.run_sync(_prepare_pair, nic, created_fifo.read(_PID_BYTES), guarded)


def _prepare_pair(nic: Nic, init: bytes, guarded: FileIO) -> None:
    if nic.type == "phys":
        # The PID is stable: the monitor is waiting for us and reaps nothing.
        with open(f"/proc/{int(init)}/ns/net", "rb") as network:
            hotplug.replace_placeholder(nic, network.fileno())
    else:
        hotplug.finish_host_end(nic)
    guarded.write(os.fsencode(nic.host_name) + b"\n")


@contextmanager
def _pipe(path: Path) -> Iterator[FileIO]:
    """Create and open a new FIFO. Processes of an earlier start may still have the old one open."""
    path.unlink(missing_ok=True)
    os.mkfifo(path, 0o600)
    try:
        with FileIO(path, "r+") as pipe:
            yield pipe
    finally:
        path.unlink(missing_ok=True)
