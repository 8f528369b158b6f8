"""h11 connection with limits on the cost of parsing HTTP/1.1 headers.

h11 spends about 20 microseconds per header without yielding to the event loop, and a header can be as short as four
bytes. Its own limit covers only the size of an incomplete header block.
"""

import h11
from h11._receivebuffer import ReceiveBuffer

MAX_HEADERS = 100
"""Maximum number of headers, and of trailers in a chunked body."""
_MAX_HEADER_BYTES = 64 * 2**10
"""Maximum size of the headers or trailers. One read can return four times as much, which would take h11 0.1 s."""
_ILLEGAL = b"\0\r\v\f"
"""Bytes not allowed in a header line. h11 rejects them in time quadratic in the preceding spaces: 16 s for 60,000."""


class Connection(h11.Connection):
    """h11 connection that raises RemoteProtocolError with status 431 for too many or too large headers."""

    def __init__(self, role: type[h11.CLIENT | h11.SERVER], limit: int = 16 * 2**10) -> None:
        """Create the connection. `limit` is the maximum size in bytes of an incomplete header block."""
        super().__init__(role, max_incomplete_event_size=limit)
        self._receive_buffer = _Buffer()


class _Buffer(ReceiveBuffer):
    """h11 receive buffer that enforces the header limits before parsing."""

    def maybe_extract_lines(self) -> list[bytearray] | None:
        """Return the validated lines of a header or trailer block, or None if it is incomplete."""
        lines = super().maybe_extract_lines()
        if lines is None:
            return None
        if len(lines) > MAX_HEADERS + 1:
            raise h11.RemoteProtocolError(f"more than {MAX_HEADERS} headers", error_status_hint=431)
        text = b"".join(lines)
        if len(text) > _MAX_HEADER_BYTES:
            raise h11.RemoteProtocolError(f"more than {_MAX_HEADER_BYTES} bytes of headers", error_status_hint=431)
        if any(byte in text for byte in _ILLEGAL):
            raise h11.RemoteProtocolError("illegal character in an HTTP header")
        return lines

    def maybe_extract_next_line(self) -> bytearray | None:
        """Return the next chunk header line of a chunked HTTP body, or None if it is incomplete.

        Embedded line feeds are rejected here, because h11 would take quadratic time to reject them.
        """
        line = super().maybe_extract_next_line()
        if line is not None and line.count(b"\n") > 1:
            raise h11.RemoteProtocolError("illegal chunk header in the HTTP body")
        return line
