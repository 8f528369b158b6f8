"""Transfer a volume between members as a tar stream. A truncated stream is an error on both sides."""

import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.linux.acl_aliases import TAR_ATTRIBUTES
from lxdnode.drivers.linux.bulk_pipes import Blocks

_ATTRIBUTES = ("--numeric-owner", *TAR_ATTRIBUTES)


async def send(volume: Path) -> AsyncGenerator[bytes, None]:
    """Stream a volume as a tar archive, including the mode and owner of its top directory.

    Raises:
        DriverError: tar failed, possibly after some blocks were yielded.
    """
    argv = ("tar", "--format=posix", "--sparse", *_ATTRIBUTES, "-cf", "-", "-C", "/volume", ".")
    async with sandbox.running(
        *argv, name=f"sending {volume}", reads={"/volume": volume}, stdout=subprocess.PIPE
    ) as process:
        async for block in blocks(process):
            yield bytes(block)


async def receive(chunks: AsyncIterator[bytes], volume: Path) -> None:
    """Extract the output of `send` into an empty volume directory.

    Raises:
        DriverError: tar failed. The caller must remove the partial result.
    """
    argv = ("tar", "-p", *_ATTRIBUTES, "-xf", "-", "-C", "/volume")
    async with sandbox.running(
        *argv, name=f"receiving {volume}", writes={"/volume": volume}, stdin=subprocess.PIPE
    ) as process:
        await feed(process, chunks)


def blocks(process: trio.Process) -> AsyncIterator[bytes | bytearray]:
    """Return an async iterator over a process's stdout. It is not a generator, which would need closing on abort."""
    assert process.stdout is not None
    return Blocks(process.stdout)


async def feed(process: trio.Process, chunks: AsyncIterator[bytes]) -> None:
    """Write a stream to a process's stdin, then close it."""
    assert process.stdin is not None
    try:
        async for chunk in chunks:
            await process.stdin.send_all(chunk)
    except trio.BrokenResourceError:
        pass  # The process has exited, and its status will report why.
    await process.stdin.aclose()


async def prepend(first: bytes, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield the already consumed bytes `first`, followed by the rest of the stream."""
    yield first
    async for chunk in chunks:
        yield chunk
