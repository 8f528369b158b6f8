"""Connected in-memory stand-ins for an operation's websockets."""

from collections import defaultdict
from typing import Any, cast

import trio

Channels = dict[str, tuple[trio.MemorySendChannel[Any], trio.MemoryReceiveChannel[Any]]]


class Wire:
    """One end of an in-memory websocket."""

    def __init__(self, out: trio.MemorySendChannel[Any], back: trio.MemoryReceiveChannel[Any]) -> None:
        self.send = out.send
        self.receive = back.receive
        self.close = out.aclose


class Side:
    """The websockets of one peer, by name."""

    def __init__(self, out: Channels, back: Channels) -> None:
        self._out = out
        self._back = back

    async def get(self, name: str) -> Wire:
        return Wire(self._out[name][0], self._back[name][1])


def websocket_pair() -> tuple[Any, Any]:
    present, back = (cast(Channels, defaultdict(lambda: trio.open_memory_channel[Any](1))) for _ in range(2))
    return Side(present, back), Side(back, present)
