"""Raw websocket frames for tests of fragmented messages."""

BEGIN, EMPTY, ONE_BYTE, END = b"\x02\x00", b"\x00\x00", b"\x00\x01x", b"\x80\x01x"
"""Frames of a fragmented binary message."""
