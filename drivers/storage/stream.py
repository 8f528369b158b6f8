"""A volume as a stream of bytes, from the member that has it to the one that gets it.

Owns tar's options and that half a stream is an error on both sides; refuses to know who they are."""

import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

import trio

from lxdnode.drivers import jail

_ATTRIBUTES = ("--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")


async def send(volume: Path) -> AsyncGenerator[bytes, None]:
    """All of a volume, its own mode and owners included, in blocks. DriverError with tar's words, perhaps after many
    of them."""
    argv = ("tar", "--format=posix", "--sparse", *_ATTRIBUTES, "-cf", "-", "-C", "/volume", ".")
    async with jail.running(
        *argv, name=f"sending {volume}", reads={"/volume": volume}, stdout=subprocess.PIPE
    ) as process:
        async for block in blocks(process):
            yield bytes(block)


async def receive(chunks: AsyncIterator[bytes], volume: Path) -> None:
    """Fills a volume (an empty directory) with what `send` gave. DriverError with tar's words; what came until then
    stays, for the caller to remove."""
    argv = ("tar", "-p", *_ATTRIBUTES, "-xf", "-", "-C", "/volume")
    async with jail.running(
        *argv, name=f"receiving {volume}", writes={"/volume": volume}, stdin=subprocess.PIPE
    ) as process:
        await feed(process, chunks)


def blocks(process: trio.Process) -> AsyncIterator[bytes | bytearray]:
    """What a tool writes, until it ends. No generator: one more would have to be closed when a stream breaks off."""
    assert process.stdout is not None
    return process.stdout


async def feed(process: trio.Process, chunks: AsyncIterator[bytes]) -> None:
    """Gives a tool all that it is to read."""
    assert process.stdin is not None
    try:
        async for chunk in chunks:
            await process.stdin.send_all(chunk)
    except trio.BrokenResourceError:
        pass  # It has ended, and its status says why.
    await process.stdin.aclose()


async def joined(first: bytes, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """A stream with its beginning again, which somebody has read."""
    yield first
    async for chunk in chunks:
        yield chunk
