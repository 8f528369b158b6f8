"""The streams of tar and rsync between members.

A stream has only the number of a tree, which stays in memory, and as much padding as the real stream would have data.
The trees themselves contain real times, which would make the traffic differ between two runs.
"""

import struct
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator
from pathlib import Path
from typing import TypeVar

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files, rsync, tar_transfer
from tests.harness.chaos.simulation import trees
from tests.harness.chaos.simulation.fakes.patches import Patches
from tests.harness.chaos.simulation.fakes.programs import failing_as
from tests.harness.chaos.simulation.world import pause

T = TypeVar("T")
_HEADER = struct.Struct(">II")
"""The index in `_payloads`, and the bytes of padding that follow."""
_BLOCK_SIZE = 1 << 20
_payloads: list[object] = []


def encode(payload: object, size: int = 0) -> Iterator[bytes]:
    """Yield the blocks of a stream that stands for an object of `size` bytes."""
    _payloads.append(payload)
    yield _HEADER.pack(len(_payloads) - 1, size)
    for start in range(0, size, _BLOCK_SIZE):
        yield bytes(min(size - start, _BLOCK_SIZE))


async def decode_all(chunks: AsyncIterator[bytes], kind: type[T]) -> list[T]:
    """Return the objects of one or more streams that follow each other, or raise DriverError if one is incomplete."""
    data = b"".join([chunk async for chunk in chunks])
    payloads: list[T] = []
    while len(data) >= _HEADER.size:
        index, size = _HEADER.unpack_from(data)
        payload = _payloads[index]
        if len(data) < _HEADER.size + size or not isinstance(payload, kind):
            break
        payloads.append(payload)
        data = data[_HEADER.size + size :]
    if data or not payloads:
        raise DriverError("receiving failed: unexpected end of the stream")
    return payloads


async def _tar_send(volume: Path) -> AsyncGenerator[bytes, None]:
    await pause(0.005, 0.03)
    with failing_as(f"sending {volume}"):
        tree = trees.read(volume)
    for block in encode(tree, tree.bytes_beyond(None)):
        yield block


async def _tar_receive(chunks: AsyncIterator[bytes], volume: Path) -> None:
    [tree] = await decode_all(chunks, trees.Node)
    with failing_as(f"receiving {volume}"):
        await trees.copy(tree, volume)


async def _next_message(connection: rsync.Duplex) -> AsyncIterator[bytes]:
    yield await connection.receive()


async def _drain(connection: rsync.Duplex) -> None:
    while await connection.receive():
        pass


def _excluded(features: Collection[str]) -> list[str]:
    return [block_volume_files.FILE] if "no_disk" in features else []


async def _rsync_send(
    volume: Path, connection: rsync.Duplex, *, features: Collection[str] = (), limit: str = ""
) -> None:
    await pause(0.005, 0.03)
    with failing_as(f"sending {volume}"):
        tree = trees.read(volume, _excluded(features))
    await connection.send(b"".join(encode(tree)))
    await decode_all(_next_message(connection), str)
    await connection.send_eof()
    await _drain(connection)


async def _rsync_receive(
    target: Path | rsync.Destination,
    connection: rsync.Duplex,
    *,
    features: Collection[str] = (),
    list_first: bool = False,
) -> None:
    path = target if isinstance(target, Path) else target.volume / target.directory
    [tree] = await decode_all(_next_message(connection), trees.Node)
    with failing_as(f"receiving {path}"):
        await (trees.mirror(tree, path, _excluded(features)) if "delete" in features else trees.copy(tree, path))
    await connection.send(b"".join(encode("done")))
    await _drain(connection)
    await connection.send_eof()


def install(patches: Patches) -> None:
    patches.replace(tar_transfer.send, _tar_send)
    patches.replace(tar_transfer.receive, _tar_receive)
    patches.replace(rsync.send, _rsync_send)
    patches.replace(rsync.receive, _rsync_receive)
