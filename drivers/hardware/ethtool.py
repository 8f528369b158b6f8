"""Query network interfaces with the SIOCETHTOOL ioctl. The structures are those of linux/ethtool.h.

A query that the driver does not support gives an empty result.
"""

import array
import fcntl
import socket
import struct
from typing import NotRequired, TypedDict

_SIOCETHTOOL = 0x8946
_GDRVINFO, _GLINK, _GSTRINGS, _GPERMADDR, _GLINKSETTINGS = 0x03, 0x0A, 0x1B, 0x20, 0x4C
_BUFFER_SIZE = 1 << 16
_LINK_SETTINGS = struct.Struct("=I I B B x B 3x b B 31x")
"""Command, speed, duplex, port, autonegotiation, words per bitmap and transceiver. The supported modes follow."""
_LINK_MODE_STRINGS, _STRING_SIZE = 9, 32
_UNKNOWN_SPEED = 0xFFFFFFFF
_DUPLEX = {0: "half", 1: "full"}
_PORT_TYPES = {
    0x00: "twisted pair",
    0x01: "AUI",
    0x02: "media-independent",
    0x03: "fibre",
    0x04: "BNC",
    0x05: "direct attach",
    0xEF: "none",
    0xFF: "other",
}
_CONNECTORS = {
    "TP": "twisted pair",
    "AUI": "AUI",
    "MII": "media-independent",
    "FIBRE": "fibre",
    "BNC": "BNC",
    "Backplane": "backplane",
}
"""The API's names for the link modes that stand for a type of port."""


class Link(TypedDict):
    """The state and capabilities of a link, as fields of `Port`."""

    link_detected: bool
    auto_negotiation: bool
    link_speed: NotRequired[int]
    link_duplex: NotRequired[str]
    port_type: NotRequired[str]
    transceiver_type: NotRequired[str]
    supported_modes: NotRequired[list[str]]
    supported_ports: NotRequired[list[str]]


def firmware_version(interface: str) -> str:
    """Return the firmware version of an interface's card."""
    return _string(_query(interface, struct.pack("=I", _GDRVINFO))[68:100])


def permanent_address(interface: str) -> str:
    """Return the hardware address that an interface had before any change, or "" if it has none."""
    reply = _query(interface, struct.pack("=II", _GPERMADDR, 32))
    address = reply[8 : 8 + _integer(reply[4:8])]
    return address.hex(":") if any(address) else ""


def link(interface: str) -> Link:
    """Return the link state and capabilities of an interface."""
    is_up = bool(_integer(_query(interface, struct.pack("=I", _GLINK))[4:8]))
    # The first request only yields the negated size of the bitmaps.
    if reply := _query(interface, struct.pack("=I", _GLINKSETTINGS)):
        words = -_LINK_SETTINGS.unpack_from(reply)[5]
        reply = _query(interface, _LINK_SETTINGS.pack(_GLINKSETTINGS, 0, 0, 0, 0, words, 0))
    if not reply:
        return Link(link_detected=is_up, auto_negotiation=False)
    _, speed, duplex, port, negotiates, words, transceiver = _LINK_SETTINGS.unpack_from(reply)
    modes = _mode_names(interface, struct.unpack_from(f"={words}I", reply, _LINK_SETTINGS.size))
    return Link(
        link_detected=is_up,
        auto_negotiation=bool(negotiates),
        link_speed=speed if is_up and speed != _UNKNOWN_SPEED else 0,
        link_duplex=_DUPLEX.get(duplex, "") if is_up else "",
        port_type=_PORT_TYPES.get(port, ""),
        transceiver_type="external" if transceiver else "internal",
        supported_modes=[mode for mode in modes if "/" in mode],
        supported_ports=[_CONNECTORS[mode] for mode in modes if mode in _CONNECTORS],
    )


def _mode_names(interface: str, bitmap: tuple[int, ...]) -> list[str]:
    """Return the kernel's names of the link modes in a bitmap, such as `1000baseT/Full` and `TP`."""
    strings = _query(interface, struct.pack("=III", _GSTRINGS, _LINK_MODE_STRINGS, 0))[12:]
    bits = (bit for bit in range(32 * len(bitmap)) if bitmap[bit // 32] >> bit % 32 & 1)
    return [_string(strings[bit * _STRING_SIZE : (bit + 1) * _STRING_SIZE]) for bit in bits]


def _query(interface: str, request: bytes) -> bytes:
    buffer = array.array("B", request.ljust(_BUFFER_SIZE, b"\0"))
    ifreq = struct.pack("16s P 24x", interface.encode(errors="surrogateescape"), buffer.buffer_info()[0])
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            fcntl.ioctl(sock, _SIOCETHTOOL, ifreq)
    except OSError:
        return b""
    return buffer.tobytes()


def _integer(data: bytes) -> int:
    return int(struct.unpack("=I", data)[0]) if data else 0


def _string(data: bytes) -> str:
    return data.partition(b"\0")[0].decode(errors="replace")
