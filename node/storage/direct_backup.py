"""Hand a backup's tarball to a client while it is being packed (API extension `direct_backup`)."""

import os
from collections.abc import Awaitable, Callable

import trio

from lxdnode.drivers.images.compressors import SQUASHFS
from lxdnode.drivers.linux import bulk_pipes
from lxdnode.node.errors import Invalid, NodeError, Unavailable
from lxdnode.node.machinery.trio_util import unwrap_exception_groups

Pack = Callable[[int], Awaitable[None]]
"""Writes a tarball to a descriptor. A client's cancellation may interrupt it."""
STALL_TIMEOUT = 60.0
"""Seconds for which a client may pause its download. The instance or volume stays locked during the download."""


def check_streamable(compressor: str) -> None:
    """Raise Invalid if a compression algorithm cannot write to a pipe."""
    if compressor == SQUASHFS:
        raise Invalid('A backup in squashfs format cannot be streamed. Choose another "compression_algorithm"')


class DirectBackup:
    """A tarball that an operation packs with `run`, and that a response reads with `read`.

    The last block is withheld until the packing has succeeded. When tar fails, the compressor still ends its output
    properly, which would look complete to a client that ignores the broken connection.
    """

    def __init__(self, pack: Pack) -> None:
        self._pack = pack
        self._sender, self._receiver = trio.open_memory_channel[bytes](0)
        self._failure: Exception | None = Unavailable("the daemon was shut down")
        self._pump_failure: NodeError | None = None

    async def run(self) -> None:
        """Pack the tarball at the pace of the reader."""
        with self._sender:
            try:
                await self._pack_and_send()
            except Exception as error:
                self._failure = self._pump_failure or error
                raise self._failure from error.__cause__
            self._failure = None

    def discard(self) -> None:
        """Make `read` fail, because this backup is not going to be run."""
        self._failure = NodeError("The backup was cancelled while it waited for other operations")
        self._sender.close()

    async def read(self) -> bytes:
        """Return the next block, or b"" after the complete tarball. If the backup has failed, raise its error."""
        try:
            return await self._receiver.receive()
        except trio.EndOfChannel:
            if self._failure is not None:
                raise self._failure from self._failure.__cause__
            return b""

    def close(self) -> None:
        """Stop reading. An unfinished backup then fails at its next block."""
        self._receiver.close()

    async def _pack_and_send(self) -> None:
        output, pipe = os.pipe()
        bulk_pipes.enlarge(pipe)
        last: list[bytes] = []
        with unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, trio.lowlevel.FdStream(output), last)
                try:
                    await self._pack(pipe)
                finally:
                    os.close(pipe)
        if self._pump_failure:
            raise self._pump_failure
        if last:
            await self._send(last.pop())

    async def _pump(self, output: trio.lowlevel.FdStream, last: list[bytes]) -> None:
        """Send all blocks but the last. A failure only closes the pipe: a cancelled packing skips its rollback."""
        async with output:
            try:
                async for block in bulk_pipes.Blocks(output):
                    if last:
                        await self._send(last.pop())
                    last.append(bytes(block))
            except NodeError as error:
                self._pump_failure = error

    async def _send(self, block: bytes) -> None:
        try:
            with trio.fail_after(STALL_TIMEOUT):
                await self._sender.send(block)
        except trio.TooSlowError:
            raise NodeError(
                f"The backup was cancelled, because the client has read nothing of it for {STALL_TIMEOUT:g} s"
            ) from None
        except trio.BrokenResourceError:
            raise NodeError("The client has stopped reading the backup") from None
