"""Root in a guest controls the agent, so its responses must not harm the daemon or its clients."""

import json
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.usage import Usage
from lxdnode.drivers.qemu import sockets
from lxdnode.drivers.qemu.vsock import BackendTransport
from lxdnode.drivers.sftp.client import Client
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.qemu.guest import credentials, reports
from lxdnode.node.instances.qemu.guest.agent import Agent, exchange

INTERFACE: dict[str, Any] = {
    "addresses": None,
    "counters": {},
    "hwaddr": "",
    "mtu": 1500,
    "state": "up",
    "type": "broadcast",
}


@asynccontextmanager
async def agent_reporting(directory: Path, state: dict[str, Any], has_key: bool = True) -> AsyncIterator[Agent]:
    keys = credentials.create(directory)
    own = keys.agent if has_key else credentials.create(directory).agent
    tls = credentials.AgentTLS(credentials.Credentials(own, keys.host))
    body = json.dumps({"metadata": {"cpu": {}, "memory": {}, "network": None, "processes": 1} | state}).encode()

    async def serve(plain: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await plain.receive_some()
            await plain.send_all(b"OK 1\n")
            stream = await tls.secure(plain, is_client=False)
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.0 200 OK\r\n\r\n" + body)

    listener = trio.SocketListener(trio.socket.from_stdlib_socket(sockets.listen(directory / "vsock")))
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, [listener])
        agent = Agent(BackendTransport(directory), credentials.AgentTLS(keys), "")
        agent.mark_present()
        yield agent
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("state", "has_key", "error"),
    [
        ({}, False, "isn't currently running"),
        ({"processes": 2**63}, True, "unexpected response"),
        ({"network": {"\x1b[2J": INTERFACE}}, True, "unexpected response"),
        ({"padding": "x" * 2**20}, True, "larger than"),
    ],
)
async def test_invalid_state_is_rejected(
    tmp_path: Path, state: dict[str, Any], has_key: bool, error: str, mock_clock: trio.abc.Clock
) -> None:
    async with agent_reporting(tmp_path, state, has_key) as agent:
        with pytest.raises(NodeError, match=error):
            await reports.usage(agent, Usage())


async def test_interfaces_are_limited(tmp_path: Path, mock_clock: trio.abc.Clock) -> None:
    async with agent_reporting(tmp_path, {"network": {f"eth{number}": INTERFACE for number in range(999)}}) as agent:
        assert len((await reports.usage(agent, Usage())).interfaces) == 32


async def test_silence_times_out(autojump_clock: trio.abc.Clock) -> None:
    ours, _theirs = trio.testing.memory_stream_pair()
    with pytest.raises(NodeError, match="did not respond"):
        await exchange(ours, "GET", "/1.0")
    with pytest.raises(DriverError, match="did not respond"):
        await Client(ours).start()


def string(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


@pytest.mark.parametrize("reply", [b"\xff" * 4, string(b""), string(struct.pack(">BIII", 105, 0, 2**31, 2**32 - 1))])
async def test_malformed_sftp_reply_is_rejected(reply: bytes) -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.send_all(reply)
    with pytest.raises(DriverError, match="malformed"):
        await Client(ours).status("/")


async def test_listing_cannot_lead_a_client_out_of_its_directory() -> None:
    names = (b"a", b"a", b"..", b"../../etc/passwd")
    ours, theirs = trio.testing.memory_stream_pair()
    listing = struct.pack(">BII", 104, 0, len(names)) + b"".join(string(name) + bytes(8) for name in names)
    handle, end, closed = (struct.pack(">BII", kind, 0, value) for kind, value in ((102, 0), (101, 1), (101, 0)))
    await theirs.send_all(b"".join(map(string, (handle, listing, end, closed))))
    assert await Client(ours).names("/") == ["a"]


async def test_symlink_target_is_limited() -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.send_all(string(struct.pack(">BII", 104, 0, 1) + string(b"x" * 4097)))
    with pytest.raises(DriverError, match="malformed"):
        await Client(ours).read_link("/link")


def test_imported_keys_cannot_be_a_file_of_the_host(tmp_path: Path) -> None:
    credentials.create(tmp_path)
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume" / credentials.FILE).symlink_to(tmp_path / credentials.FILE)
    with pytest.raises(DriverError, match="Cannot restore the keys"):
        credentials.load(tmp_path / "volume")
