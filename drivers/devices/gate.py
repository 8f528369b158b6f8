"""Where a start waits for the daemon: liblxc has made a veth pair, and nothing of the container runs yet.

Owns the daemon's side of the two pipes (`configure.py` has liblxc's); refuses to know what a guard is (`links.py`)."""

import os
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from io import FileIO
from pathlib import Path

import trio

from lxdnode.drivers.devices import links
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import openvswitch
from lxdnode.drivers.runtime.configure import Configuration, Nic

_LINE = 32
"""Bytes that hold a pid, which is written at once."""


@asynccontextmanager
async def attended(configuration: Configuration) -> AsyncIterator[None]:
    """Guards each pair that liblxc makes for a start in the block, or puts the host's interface in its place.
    DriverError with the reason when that fails: the start has failed then, as it does without this block, and liblxc
    has removed the pair."""
    pairs = [part for part in configuration.parts if isinstance(part, Nic) and part.starts_as_pair]
    failures: list[Exception] = []  # The first is the cause.

    async def attend(made: FileIO, guarded: FileIO) -> None:
        with guarded:  # Who still waits then reads its end, and fails.
            try:
                await _admit_all(pairs, made, guarded)
            except (DriverError, OSError) as error:
                failures.append(DriverError(f"Container {configuration.name} cannot be started: {error}"))

    with _pipe(configuration.gate[0]) as made, _pipe(configuration.gate[1]) as guarded:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attend, made, guarded)
            try:
                yield
            except Exception as error:  # The nursery would make a group of it.
                failures.append(error)
            nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]


async def _admit_all(pairs: Iterable[Nic], made: FileIO, guarded: FileIO) -> None:
    """liblxc makes them in the order of its configuration."""
    for nic in pairs:
        await trio.lowlevel.wait_readable(made)
        await trio.to_thread.run_sync(_admit, nic, made.read(_LINE), guarded)


def _admit(nic: Nic, init: bytes, guarded: FileIO) -> None:
    if nic.type == "phys":
        with open(f"/proc/{int(init)}/ns/net", "rb") as network:  # Its monitor waits for us, and reaps nothing.
            links.exchange(nic, network.fileno())
    elif nic.filtered:
        links.rejoin(nic)  # Guards it too. liblxc has made it a port like any other.
    else:
        links.guard(nic)
    if nic.on_switch:
        openvswitch.add_port(nic.link, nic.host_name, nic.vlan)
    guarded.write(os.fsencode(nic.host_name) + b"\n")


@contextmanager
def _pipe(path: Path) -> Iterator[FileIO]:
    """A new one: what an earlier start has left may still have the old one open."""
    path.unlink(missing_ok=True)
    os.mkfifo(path, 0o600)
    try:
        with FileIO(path, "r+") as pipe:
            yield pipe
    finally:
        path.unlink(missing_ok=True)
