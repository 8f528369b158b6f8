"""Which netlink notifications cause a check of the host's networks."""

import socket
import struct
from collections.abc import AsyncIterator

import pytest

from lxdnode.drivers.network import netlink_monitor

NEW_LINK, DELETE_LINK = 16, 17


def notification(kind: int, family: int) -> bytes:
    return struct.pack("=IH10xB15x", 32, kind, family)


@pytest.mark.parametrize(
    ("packet", "checks"),
    [
        pytest.param(notification(NEW_LINK, socket.AF_BRIDGE), 0, id="port status"),
        pytest.param(notification(DELETE_LINK, socket.AF_BRIDGE), 1, id="port removed"),
        pytest.param(notification(NEW_LINK, socket.AF_UNSPEC), 1, id="link changed"),
        pytest.param(notification(NEW_LINK, socket.AF_BRIDGE) + notification(DELETE_LINK, 0), 1, id="two messages"),
        pytest.param(b"", 1, id="overflow"),
    ],
)
async def test_only_the_status_of_bridge_ports_is_ignored(
    monkeypatch: pytest.MonkeyPatch, packet: bytes, checks: int
) -> None:
    async def subscribe(*_: int) -> AsyncIterator[bytes]:
        yield packet

    monkeypatch.setattr(netlink_monitor, "_subscribe", subscribe)
    assert len([None async for _ in netlink_monitor.watch_links()]) == checks
