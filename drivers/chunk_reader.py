"""Read pieces of known size from a stream that arrives in arbitrary chunks."""

from collections.abc import AsyncIterator


class ChunkReader:
    """A buffered reader over an async iterator of bytes."""

    def __init__(self, chunks: AsyncIterator[bytes | bytearray]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes, or fewer at the end of the stream."""
        while len(self._buffer) < size and (chunk := await anext(self._chunks, None)) is not None:
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data
