"""The fast paths for websocket frames decode what wsproto itself does."""

import random
from itertools import cycle
from typing import Any

import pytest
from wsproto import ConnectionType
from wsproto.connection import Connection
from wsproto.events import BytesMessage, CloseConnection, Message, TextMessage

from lxdnode.api.server.websockets import MessageSplitter
from lxdnode.node.http import websocket_frames

KEY = b"\x01\x82\x43\xf4"


def frame(first: int, payload: bytes) -> bytes:
    length = bytes([0x80 | len(payload)]) if len(payload) < 126 else b"\xfe" + len(payload).to_bytes(2)
    return bytes([first]) + length + KEY + bytes(byte ^ key for byte, key in zip(payload, cycle(KEY)))


def decode(data: bytes, step: int, *, is_fast: bool) -> list[Any]:
    """Return the complete messages and other events, up to the first error."""
    connection = Connection(ConnectionType.SERVER)
    if is_fast:
        websocket_frames.use_native_masking()
        websocket_frames.join_fragments(connection)
    results: list[Any] = []
    parts = []
    for start in range(0, len(data), step):
        connection.receive_data(data[start : start + step])
        for event in connection.events():
            if not isinstance(event, Message):
                results.append(event)
                if isinstance(event, CloseConnection):
                    return results
                continue
            parts.append(event.data)
            if event.message_finished:
                results.append(event.data[:0].join(parts))
                parts.clear()
    return results


@pytest.mark.parametrize("step", [1, 7, 333, 10_000])
def test_fragments_are_unmasked_wherever_a_read_ends(step: int) -> None:
    parts = [random.Random(size).randbytes(size) for size in (127, 4096, 3, 201)]
    data = b"".join(map(frame, (0x02, 0x00, 0x00, 0x80), parts))
    assert decode(data * 2, step, is_fast=True) == [b"".join(parts)] * 2


def test_valid_and_invalid_sequences_give_the_results_of_wsproto() -> None:
    frames = [frame(first, b"x" * size) for first in (0, 1, 2, 0x80, 0x81, 0x82, 0x89, 0xC2) for size in (0, 126, 300)]
    frames += [b"\x82\xfe\x00\x05" + KEY + b"short", b"\x82\x7e\x00\x80" + bytes(128)]
    choose = random.Random(0)
    for _ in range(3000):
        data = b"".join(choose.choices(frames, k=4))
        step = choose.choice((50, 400, 5000))
        assert decode(data, step, is_fast=True) == decode(data, step, is_fast=False), data


def test_buffered_fragments_become_one_event() -> None:
    connection = Connection(ConnectionType.SERVER)
    websocket_frames.join_fragments(connection)
    connection.receive_data(frame(0x02, b"a" * 200) + frame(0x80, b"b" * 200))
    assert list(connection.events()) == [BytesMessage(b"a" * 200 + b"b" * 200)]


def test_bulk_messages_are_not_joined_across_the_end_of_a_stream() -> None:
    splitter = MessageSplitter(Connection(ConnectionType.SERVER), {})
    splitter.receive_data(frame(0x82, b"a" * 2000) * 2 + frame(0x81, b"") + frame(0x82, b"b" * 2000))
    assert list(splitter.events()) == [BytesMessage(b"a" * 4000), TextMessage(""), BytesMessage(b"b" * 2000)]


def test_tiny_frames_are_decoded_in_several_steps() -> None:
    splitter = MessageSplitter(Connection(ConnectionType.SERVER), {})
    splitter.receive_data(frame(0x82, b"a") * 1000)
    events = list(splitter.events())
    assert len(events) < 1000
    while splitter.has_more:
        events += splitter.events()
    assert events == [BytesMessage(b"a")] * 1000
