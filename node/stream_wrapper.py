"""Base class for streams that wrap another stream and change only how data is received."""

import trio


class StreamWrapper(trio.abc.Stream):
    """Stream that delegates sending and closing to another stream. Subclasses implement `receive_some`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()
