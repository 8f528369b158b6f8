"""Read the PROXY protocol header in which a TCP load balancer passes on its client's address.

Versions 1 and 2 of https://www.haproxy.org/download/2.8/doc/proxy-protocol.txt are supported.
"""

import socket
import struct
from ipaddress import ip_address

import trio

_V1_PREFIX, _V1_MAX_LENGTH = b"PROXY ", 107
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2_HEADER = struct.Struct("!12sBBH")
"""Signature, version and command, address family and transport, and the length of what follows."""
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_ADDRESSES = {0x11: struct.Struct("!4s4sHH"), 0x21: struct.Struct("!16s16sHH")}
"""Source and destination address, then source and destination port, for TCP over IPv4 and over IPv6."""


async def read_client_address(connection: trio.socket.SocketType) -> tuple[str, int] | None:
    """Consume a connection's PROXY header, and nothing after it, and return the client's (host, port).

    Returns None if there is no header, or if it names no client, as in a load balancer's health check.

    Raises:
        ValueError: The header is malformed or incomplete.
    """
    first = await connection.recv(1, socket.MSG_PEEK)
    if first == _V1_PREFIX[:1]:
        return await _read_v1(connection)
    if first == _V2_SIGNATURE[:1]:
        return await _read_v2(connection)
    return None


async def _read_v1(connection: trio.socket.SocketType) -> tuple[str, int] | None:
    line = b""
    while not line.endswith(b"\r\n") and len(line) < _V1_MAX_LENGTH:
        line += await _read_exactly(connection, 1)
    match line.decode("ascii").removesuffix("\r\n").split(" "):
        case ["PROXY", "UNKNOWN", *_] if line.endswith(b"\r\n"):
            return None
        case ["PROXY", "TCP4" | "TCP6", source, _, port, _] if line.endswith(b"\r\n") and port.isdecimal():
            return str(ip_address(source)), int(port)
    raise ValueError(f"invalid PROXY header {line!r}")


async def _read_v2(connection: trio.socket.SocketType) -> tuple[str, int] | None:
    signature, command, family, length = _V2_HEADER.unpack(await _read_exactly(connection, _V2_HEADER.size))
    if signature != _V2_SIGNATURE or command not in (_V2_LOCAL, _V2_PROXY):
        raise ValueError("invalid signature, version or command in the PROXY header")
    body = await _read_exactly(connection, length)
    if command == _V2_LOCAL or family not in _V2_ADDRESSES:
        return None
    if length < _V2_ADDRESSES[family].size:
        raise ValueError("the PROXY header is too short for its addresses")
    source, _destination, port, _destination_port = _V2_ADDRESSES[family].unpack_from(body)
    return str(ip_address(source)), port


async def _read_exactly(connection: trio.socket.SocketType, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (chunk := await connection.recv(size - len(data))):
            raise ValueError("the connection was closed in the PROXY header")
        data += chunk
    return data
