"""A host user takes over the socket of an exited liblxc monitor while a request is on its way to it."""

import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc.attach import attach
from tests.harness.lxc_runtime import RuntimeHost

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
_SUPERVISOR = """
import array, fcntl, os, socket, struct, sys
os.setgroups([]), os.setgid(12345), os.setuid(12345)
head, rules = struct.Struct("iiP"), os.memfd_create("rules")
INIT, NAMESPACES, ITEM, LISTENER, RECEIVE, SEND = 4, 5, 7, 13, 0xC0502100, 0xC0182101
os.write(rules, b"2\\ndenylist\\n[all]\\nread notify [2,2,SCMP_CMP_EQ]\\n")
items = {b"lxc.seccomp.profile\\0": b"/proc/%d/fd/%d\\0" % (os.getpid(), rules), b"lxc.arch\\0": b"linux64\\0"}
listening = socket.create_server("\\0" + sys.argv[1], family=socket.AF_UNIX)
print(flush=True)
while True:
    asker, _ = listening.accept()
    if not (asked := asker.recv(head.size)):
        continue
    command, length, _ = head.unpack(asked)
    if command == LISTENER:
        [calls] = socket.recv_fds(asker, 1, 1)[1]
        asker.send(head.pack(0, 0, 0))
        fcntl.ioctl(calls, SEND, fcntl.ioctl(calls, RECEIVE, bytes(80))[:8] + struct.pack("qii", 2, 0, 0))
    elif command == ITEM:
        value = items.get(asker.recv(length), b"0\\0")
        asker.send(head.pack(0, len(value), 0) + value)
    else:
        asker.send(head.pack(0 if command in (INIT, NAMESPACES) else -38, 0, os.getpid() if command == INIT else 0))
"""


@pytest.fixture
async def chosen(runtime: RuntimeHost, nursery: trio.Nursery) -> AsyncIterator[Path]:
    """Run a fake monitor for `c1` and yield the directory that it returns for every descriptor request."""
    command = [sys.executable, "-c", _FALSE_MONITOR, runtime.containers.directory / "c1/command", runtime.directory]
    account = await nursery.start(partial(trio.run_process, command, stdout=subprocess.PIPE))
    async with account.stdout:
        assert await account.stdout.receive_some()
        yield runtime.directory


async def test_fake_monitor_cannot_redirect_cgroup_write(runtime: RuntimeHost, chosen: Path) -> None:
    (chosen / "devices.allow").touch(0o600)
    with suppress(DriverError):
        await runtime.containers.set_cgroup_item("c1", "devices.allow", "c 1:3 rwm")
    assert (chosen / "devices.allow").read_text() == ""


async def test_fake_monitor_cannot_supply_console_descriptor(runtime: RuntimeHost, chosen: Path) -> None:
    """The event loop would close the descriptor, which blocks forever for a file on hung FUSE."""
    with pytest.raises(DriverError, match="not running"):
        await runtime.containers.spawner.request("console", path=str(runtime.containers.directory), name="c1")


async def test_fake_monitor_cannot_run_command_as_host_root(runtime: RuntimeHost, nursery: trio.Nursery) -> None:
    """The attacker supplies a seccomp filter and uses it to answer the helper's synchronization read.

    Another container's init stands in for the one that was alive when the command was requested.
    """
    other, marker = await runtime.start(runtime.configure("c2")), runtime.directory / "marker"
    argv = [sys.executable, "-c", _SUPERVISOR, runtime.containers.directory / "c1/command"]
    account = await nursery.start(partial(trio.run_process, argv, stdout=subprocess.PIPE))
    async with account.stdout:
        assert await account.stdout.receive_some()
    null = os.open(os.devnull, os.O_RDWR)
    with suppress(DriverError):
        command = await attach(
            *(runtime.containers.spawner, runtime.containers.directory, "c1", ["/bin/touch", str(marker)]),
            (null, null, null),
            init=other.init,
            groups=other.groups,
            configuration=runtime.directory / "c2.conf",
            environment={},
        )
        with command:
            await command.wait()
    os.close(null)
    assert not marker.exists(), f"the marker was created by UID {marker.stat().st_uid}"
