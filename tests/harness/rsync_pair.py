"""Connect a sending and a receiving rsync with an in-memory stream, in place of the migration websocket."""

from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.storage import rsync


class Side:
    """One end of a bidirectional stream."""

    def __init__(self, send: trio.MemorySendChannel[bytes], receive: trio.MemoryReceiveChannel[bytes]) -> None:
        self._send = send
        self._receive = receive

    async def receive(self) -> bytes:
        return await self._receive.receive()

    async def send(self, data: bytes) -> None:
        await self._send.send(data)

    async def send_eof(self) -> None:
        await self._send.send(b"")


def sides() -> tuple[Side, Side]:
    """Return two connected ends."""
    present, back = trio.open_memory_channel[bytes](0), trio.open_memory_channel[bytes](0)
    return Side(present[0], back[1]), Side(back[0], present[1])


async def transfer(source: Path, target: Path, sender: Side, receiver: Side) -> None:
    """Transfer a directory into another directory."""
    features = {"xattrs", "delete"}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(rsync.send, source, sender, features=features))
        nursery.start_soon(partial(rsync.receive, target, receiver, features=features))
