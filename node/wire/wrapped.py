"""A stream that passes all on to another one, for those that differ from it only in how they receive."""

import trio


class Wrapped(trio.abc.Stream):
    """A subclass has `receive_some`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()
