"""The relay process of a proxy device, with this process standing in for the container's init."""

import os
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.devices.proxy import forkproxy, supervisor
from lxdnode.drivers.devices.proxy.address import Address
from lxdnode.drivers.linux.process import Process

StartProxy = Callable[[Address, Address], Awaitable[Path]]


@pytest.fixture
async def start_proxy(tmp_path: Path) -> AsyncIterator[StartProxy]:
    """Start a proxy that connects on the host, and return its directory in /proc."""

    async def start(listen: Address, connect: Address) -> Path:
        init = Process.open(os.getpid())
        assert init is not None
        file, pools = tmp_path / "pid", tmp_path / "pools"
        await supervisor.start(forkproxy.Forward([listen], [connect], True, None, None, None, False, file, pools), init)
        return Path("/proc", file.read_text().split()[0])

    yield start
    supervisor.stop(tmp_path / "pid")


async def listening(family: int, address: str | tuple[str, int]) -> trio.SocketListener:
    server = trio.socket.socket(family)
    await server.bind(address)
    server.listen()
    return trio.SocketListener(server)


async def read_all(stream: trio.SocketStream) -> bytes:
    return b"".join([bytes(data) async for data in stream])


async def test_stalled_connection_loses_nothing_and_delays_no_other(start_proxy: StartProxy, tmp_path: Path) -> None:
    data, entry = random.Random(0).randbytes(16 << 20), tmp_path / "entry"
    async with await listening(socket.AF_INET, ("127.0.0.1", 0)) as target, trio.open_nursery() as nursery:
        process = await start_proxy(Address("unix", str(entry), 0), Address("tcp", *target.socket.getsockname()))
        assert (process / "exe").samefile(forkproxy.RELAY)  # No Python interpreter stays in memory.

        async def upload() -> None:
            await stalled.send_all(data)
            await stalled.send_eof()

        async with await trio.open_unix_socket(entry) as stalled, await target.accept() as stalled_server:
            nursery.start_soon(upload)
            async with await trio.open_unix_socket(entry) as client:
                async with await target.accept() as server:
                    await server.send_all(data[:1000])
                assert await read_all(client) == data[:1000]
            assert await read_all(stalled_server) == data
            await stalled_server.send_all(b"after the half-close")
            await stalled_server.send_eof()
            assert await read_all(stalled) == b"after the half-close"


async def test_server_that_is_sending_learns_that_its_client_is_gone(start_proxy: StartProxy, tmp_path: Path) -> None:
    """The server reads only after it has sent everything, and the relay still holds data for it."""
    async with await listening(socket.AF_UNIX, f"{tmp_path}/target") as target:
        await start_proxy(Address("unix", f"{tmp_path}/entry", 0), Address("unix", f"{tmp_path}/target", 0))
        client = await trio.open_unix_socket(tmp_path / "entry")
        async with await target.accept() as server:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            async with client:
                await client.send_all(bytes(400_000))
            with suppress(trio.BrokenResourceError):  # Where the relay's buffer takes everything, it closes at once.
                await server.send_all(bytes(16 << 20))
            assert await read_all(server) == bytes(400_000)


@pytest.mark.parametrize("prefix", ["", "@"])
async def test_clients_wait_while_the_backlog_of_a_unix_socket_is_full(
    start_proxy: StartProxy, tmp_path: Path, prefix: str
) -> None:
    name = f"{prefix}{tmp_path}/t"
    async with await listening(socket.AF_UNIX, name.replace("@", "\0")) as target:
        target.socket.listen(0)
        await start_proxy(Address("unix", f"{tmp_path}/entry", 0), Address("unix", name, 0))
        messages = [b"%d" % number for number in range(50)]
        for message in messages:
            async with await trio.open_unix_socket(tmp_path / "entry") as client:
                await client.send_all(message)
        for message in messages:
            async with await target.accept() as server:
                assert await read_all(server) == message


async def test_symlinks_to_a_host_socket_are_followed_only_outside_pools(
    start_proxy: StartProxy, tmp_path: Path
) -> None:
    pool, link = tmp_path / "pools/default", tmp_path / "link"
    pool.mkdir(parents=True)
    (pool / "planted").symlink_to("socket")
    (tmp_path / "alias").symlink_to(pool)
    await start_proxy(Address("unix", f"{tmp_path}/entry", 0), Address("unix", str(link), 0))
    async with await listening(socket.AF_UNIX, f"{pool}/socket") as target:
        for destination in ("alias/planted", f"{pool}/../default/planted", "link", f"/proc/self/root{pool}/socket"):
            link.symlink_to(destination)
            async with await trio.open_unix_socket(tmp_path / "entry") as client:
                assert await read_all(client) == b""
            link.unlink()
        link.symlink_to("alias/socket")
        async with await trio.open_unix_socket(tmp_path / "entry") as client:
            await client.send_all(b"x")
            async with await target.accept() as server:
                assert await server.receive_some() == b"x"
