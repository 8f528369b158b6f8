"""HTTP/1.1 as it is read here, from clients and from other servers: h11, with limits on what a head may cost.

Owns these limits. Each header costs h11 some 20 microseconds, all in one step of the loop, and the smallest has four
bytes. h11 itself has a limit only for the bytes of a head that has no end yet."""

import h11
from h11._receivebuffer import ReceiveBuffer

MOST_HEADERS = 100
"""Of a head, and of the trailers of a body in chunks."""
_MOST_BYTES = 64 * 2**10
"""Of the same. One read can bring four times as much, which would take h11 a tenth of a second."""
_ILLEGAL = b"\0\r\v\f"
"""What no line may hold. h11 finds that out in a time that grows with the square of the blanks before it: 16 seconds
for 60,000."""


class Connection(h11.Connection):
    """One side of a connection. RemoteProtocolError, with status 431, for too many headers or too long ones."""

    def __init__(self, role: type[h11.CLIENT | h11.SERVER], limit: int = 16 * 2**10) -> None:
        """`limit`: bytes that a head without an end may have."""
        super().__init__(role, max_incomplete_event_size=limit)
        self._receive_buffer = _Buffer()


class _Buffer(ReceiveBuffer):
    """What was read and is not parsed yet."""

    def maybe_extract_lines(self) -> list[bytearray] | None:
        """The lines of a head or of trailers, once all are there."""
        lines = super().maybe_extract_lines()
        if lines is None:
            return None
        if len(lines) > MOST_HEADERS + 1:
            raise h11.RemoteProtocolError(f"more than {MOST_HEADERS} headers", error_status_hint=431)
        text = b"".join(lines)
        if len(text) > _MOST_BYTES:
            raise h11.RemoteProtocolError(f"more than {_MOST_BYTES} bytes of headers", error_status_hint=431)
        if any(byte in text for byte in _ILLEGAL):
            raise h11.RemoteProtocolError("illegal character in a header")
        return lines

    def maybe_extract_next_line(self) -> bytearray | None:
        """The line before a chunk, once it is there. A line feed within it is as dear as `_ILLEGAL`."""
        line = super().maybe_extract_next_line()
        if line is not None and line.count(b"\n") > 1:
            raise h11.RemoteProtocolError("illegal chunk header")
        return line
