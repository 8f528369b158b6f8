"""An account of the host takes the socket of a monitor that has ended, while a request is on its way there."""

import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError

from .conftest import RuntimeHost

_FALSE_MONITOR = """
import array, os, socket, struct, sys
os.setgroups([]), os.setgid(12345), os.setuid(12345)
head, chosen, GET_STATE, RUNNING = struct.Struct("iiP"), os.open(sys.argv[2], os.O_RDONLY), 3, 2
listening = socket.create_server("\\0" + sys.argv[1], family=socket.AF_UNIX)
print(flush=True)
while True:
    asker, _ = listening.accept()
    if asked := asker.recv(head.size):
        command, length, _ = head.unpack(asked)
        data = asker.recv(length)
        socket.send_fds(asker, [head.pack(0, length, RUNNING)], [] if command == GET_STATE else [chosen])
        if data:
            asker.send(data[:8] + struct.pack("i", 1) + data[12:])  # A group of version 1.
"""


@pytest.fixture
async def chosen(runtime: RuntimeHost, nursery: trio.Nursery) -> AsyncIterator[Path]:
    """The directory that he hands out, whatever descriptor of `c1` he is asked for."""
    command = [sys.executable, "-c", _FALSE_MONITOR, runtime.containers.directory / "c1/command", runtime.directory]
    account = await nursery.start(partial(trio.run_process, command, stdout=subprocess.PIPE))
    async with account.stdout:
        assert await account.stdout.receive_some()
        yield runtime.directory


async def test_he_does_not_choose_the_group_that_gets_a_rule(runtime: RuntimeHost, chosen: Path) -> None:
    (chosen / "devices.allow").touch(0o600)
    with suppress(DriverError):
        await runtime.containers.set_group("c1", "devices.allow", "c 1:3 rwm")
    assert (chosen / "devices.allow").read_text() == ""


async def test_he_gives_the_daemon_no_file_for_a_console(runtime: RuntimeHost, chosen: Path) -> None:
    """The event loop would close it, and wait for ever for one of FUSE."""
    with pytest.raises(DriverError, match="not running"):
        await runtime.containers.spawner.ask("console", path=str(runtime.containers.directory), name="c1")
