"""Speed up wsproto for bulk data. No other module uses its frame internals.

wsproto masks payloads in Python, and spends over 10 microseconds on each frame. Go clients such as `lxc` cut every
message into frames of 4 KiB. tests/unit/node/test_websocket_frames.py compares the results with wsproto's own.
"""

import struct

from websockets.speedups import apply_mask
from wsproto import frame_protocol
from wsproto.connection import Connection
from wsproto.frame_protocol import FIN_MASK, MAX_PAYLOAD_NORMAL, Frame, FrameDecoder, Opcode

_HEADER = struct.Struct("!BBH4s")
_MASKED_16_BIT_LENGTH = frame_protocol.MASK_MASK | frame_protocol.PAYLOAD_LENGTH_TWO_BYTE


class _Masker:
    """Masks or unmasks the consecutive parts of one frame's payload."""

    def __init__(self, key: bytes) -> None:
        self._key = key

    def process(self, data: bytes) -> bytes:
        masked = apply_mask(data, self._key)
        self._key = self._key[len(data) % 4 :] + self._key[: len(data) % 4]
        return masked


class _JoiningDecoder(FrameDecoder):
    """A server's decoder that returns the buffered fragments of a message as one frame.

    It takes only complete, valid data frames of 126 to 65,535 bytes, and leaves all others to wsproto.
    """

    def process_buffer(self) -> Frame | None:
        data = self.buffer.buffer
        if self.header or not data or (opcode := data[0] & ~FIN_MASK) not in (Opcode.BINARY, Opcode.CONTINUATION):
            return super().process_buffer()
        parts: list[bytes] = []
        start = is_final = 0
        while not is_final and start + _HEADER.size < len(data):
            first, second, length, key = _HEADER.unpack_from(data, start)
            end = start + _HEADER.size + length
            is_expected = first & ~FIN_MASK == (Opcode.CONTINUATION if parts else opcode)
            if not is_expected or second != _MASKED_16_BIT_LENGTH or length <= MAX_PAYLOAD_NORMAL or end > len(data):
                break
            parts.append(apply_mask(data[end - length : end], key))
            is_final = first & FIN_MASK
            start = end
        if not parts:
            return super().process_buffer()
        del data[:start]
        return Frame(Opcode(opcode), b"".join(parts), True, bool(is_final))


def use_native_masking() -> None:
    """Make all of wsproto's connections in this process mask in C."""
    frame_protocol.XorMaskerSimple = _Masker  # type: ignore[misc, assignment]


def join_fragments(connection: Connection) -> None:
    """Speed up decoding on a server's connection that has no extensions and has not received any data."""
    connection._proto._frame_decoder = _JoiningDecoder(client=False)
