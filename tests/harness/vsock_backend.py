"""A vsock device for QEMU's vhost-user-vsock-pci, for x86 hosts without /dev/vhost-vsock. It trusts the guest.

A host program connects to --uds-path, sends the line "CONNECT PORT" and reads one line. A guest that connects to the
host's PORT reaches the Unix socket "<uds-path>_PORT". This is the convention of vhost-device-vsock, which Debian's
stable releases lack. The formats are those of the virtio specification and QEMU's vhost-user protocol.
"""

import argparse
import itertools
import math
import mmap
import os
import socket
import struct
from contextlib import suppress
from typing import NamedTuple

import trio

_HEADER = struct.Struct("<QQIIIHHIII")
_REQUEST, _RESPONSE, _RESET, _SHUTDOWN, _DATA, _CREDIT, _CREDIT_REQUEST = range(1, 8)
_GET_FEATURES = 1
_SET_MEMORY = 5
_SET_SIZE, _SET_ADDRESSES, _SET_BASE, _GET_BASE, _SET_KICK, _SET_CALL = range(8, 14)
_GET_PROTOCOL_FEATURES = 15
_GET_CONFIG = 24
_WINDOW = 1 << 18
_PAYLOAD = 3500
"""Bytes per packet. This fits the receive buffers of Linux guests."""


class _Region(NamedTuple):
    """A part of the guest's memory, with its addresses in the guest and in QEMU."""

    guest: int
    qemu: int
    view: memoryview


class _Ring:
    """A split virtqueue whose buffers are used in order."""

    def __init__(self, regions: list[_Region]) -> None:
        self.kick: int | None = None
        self._call: int | None = None
        self._regions = regions
        self._size = 0
        self._position = 0
        self._head = 0

    def configure(self, request: int, body: bytes, descriptors: list[int]) -> bytes:
        """Handle a vhost-user request for this queue, and return the reply, if it has one."""
        (number,) = struct.unpack_from("<I", body, 4)
        if request == _SET_SIZE:
            self._size = number
        elif request == _SET_BASE:
            self._position = number
        elif request == _SET_ADDRESSES:
            table, used, available = struct.unpack_from("<3Q", body, 8)
            self._table = self._memory(table, 16 * self._size, "qemu")
            self._used = self._memory(used, 4 + 8 * self._size, "qemu")
            self._available = self._memory(available, 4 + 2 * self._size, "qemu").cast("H")
        elif request == _SET_CALL:
            if self._call is not None:
                os.close(self._call)
            self._call = descriptors[0] if descriptors else None
            self._interrupt()
        else:
            if self.kick is not None:
                trio.lowlevel.notify_closing(self.kick)
                os.close(self.kick)
            self.kick = descriptors[0] if descriptors else None
        return struct.pack("<II", body[0], self._position) if request == _GET_BASE else b""

    async def take(self) -> list[memoryview]:
        """Wait for the guest's next chain of buffers. Raises trio.ClosedResourceError if the queue is stopped."""
        while self.kick is not None and self._available[1] == self._position:
            await trio.lowlevel.wait_readable(self.kick)
            if self.kick is not None:
                with suppress(BlockingIOError):
                    os.eventfd_read(self.kick)
        if self.kick is None:
            raise trio.ClosedResourceError
        self._head = self._available[2 + self._position % self._size]
        index = self._head
        buffers = []
        flags = 1
        while flags & 1:
            address, length, flags, index = struct.unpack_from("<QIHH", self._table, 16 * index)
            buffers.append(self._memory(address, length, "guest"))
        return buffers

    def finish(self, written: int) -> None:
        """Return the buffers that were taken last."""
        struct.pack_into("<II", self._used, 4 + 8 * (self._position % self._size), self._head, written)
        self._position = (self._position + 1) & 0xFFFF
        self._used.cast("H")[1] = self._position
        self._interrupt()

    def _interrupt(self) -> None:
        if self._call is not None:
            os.eventfd_write(self._call, 1)

    def _memory(self, address: int, length: int, space: str) -> memoryview:
        region = next(
            candidate for candidate in self._regions if 0 <= address - getattr(candidate, space) < len(candidate.view)
        )
        return region.view[address - getattr(region, space) :][:length]


class _Connection:
    """A connection between a port of the host and a port of the guest."""

    def __init__(self, device: "_Device", ports: tuple[int, int]) -> None:
        self._device = device
        self._ports = ports
        self._sent = 0
        self._limit = 0
        self._forwarded = 0
        self._reported = 0
        self._credit = trio.lowlevel.ParkingLot()
        self._inbox, self._packets = trio.open_memory_channel[tuple[int, bytes]](math.inf)
        device.connections[ports] = self

    def receive(self, operation: int, payload: bytes, limit: int) -> None:
        """Accept a packet from the guest, which can take `limit` bytes in total."""
        self._limit = limit
        self._credit.unpark_all()
        self._inbox.send_nowait((operation, payload))

    async def run(self, stream: trio.SocketStream | None = None) -> None:
        """Relay the connection. Without a stream, the guest has opened it."""
        try:
            opening = _REQUEST if stream else _RESPONSE
            stream = stream or await trio.open_unix_socket(f"{self._device.path}_{self._ports[0]}")
            async with stream, trio.open_nursery() as nursery:
                await self._send(opening)
                await self._download(stream, nursery)
                nursery.cancel_scope.cancel()
        except* (OSError, trio.BrokenResourceError):
            pass
        self._device.connections.pop(self._ports, None)
        await self._send(_RESET)

    async def _download(self, stream: trio.SocketStream, nursery: trio.Nursery) -> None:
        async for operation, payload in self._packets:
            if operation in (_RESET, _SHUTDOWN):
                return
            if operation == _RESPONSE:
                await stream.send_all(b"OK %d\n" % self._ports[0])
            if operation in (_REQUEST, _RESPONSE):
                nursery.start_soon(self._upload, stream)
            await stream.send_all(payload)
            self._forwarded += len(payload)
            if operation == _CREDIT_REQUEST or self._forwarded - self._reported > _WINDOW // 4:
                await self._send(_CREDIT)

    async def _upload(self, stream: trio.SocketStream) -> None:
        while payload := await stream.receive_some(_PAYLOAD):
            while (self._limit - self._sent) % 2**32 < len(payload):
                await self._credit.park()
            self._sent += len(payload)
            await self._send(_DATA, payload)
        await self._send(_SHUTDOWN, flags=3)

    async def _send(self, operation: int, payload: bytes = b"", flags: int = 0) -> None:
        self._reported = self._forwarded
        fields = (len(payload), 1, operation, flags, _WINDOW, self._forwarded % 2**32)
        await self._device.send(_HEADER.pack(2, self._device.cid, *self._ports, *fields) + payload)


class _Device:
    """The vsock device of one guest. As with the kernel's, connections survive a pause."""

    def __init__(self, cid: int, path: str) -> None:
        self.cid = cid
        self.path = path
        self.connections: dict[tuple[int, int], _Connection] = {}
        self._regions: list[_Region] = []
        self._rings = (_Ring(self._regions), _Ring(self._regions))
        self._configured = trio.lowlevel.ParkingLot()
        self._sending = trio.Lock()
        self._ports = itertools.count(1 << 30)

    async def send(self, packet: bytes) -> None:
        """Send a packet to the guest."""
        async with self._sending:
            rest = packet
            for buffer in await self._take(self._rings[0]):
                part = rest[: len(buffer)]
                buffer[: len(part)] = part
                rest = rest[len(part) :]
            self._rings[0].finish(len(packet))

    async def serve_host(self, stream: trio.SocketStream) -> None:
        """Connect a host program to the guest, unless the guest has no driver for the device."""
        if (line := await stream.receive_some(32)) and self._rings[0].kick is not None:
            await _Connection(self, (next(self._ports), int(line.split()[1]))).run(stream)

    async def serve_guest(self, nursery: trio.Nursery) -> None:
        """Dispatch the guest's packets until cancelled."""
        while True:
            packet = b"".join(await self._take(self._rings[1]))
            self._rings[1].finish(0)
            _, _, guest_port, host_port, length, _, operation, _, window, forwarded = _HEADER.unpack_from(packet)
            if operation == _REQUEST:
                nursery.start_soon(_Connection(self, (host_port, guest_port)).run)
            if connection := self.connections.get((host_port, guest_port)):
                connection.receive(operation, packet[_HEADER.size :][:length], window + forwarded)

    async def serve_qemu(self, qemu: socket.socket) -> None:
        """Answer vhost-user requests until QEMU exits."""
        while True:
            await trio.lowlevel.wait_readable(qemu)
            header, descriptors, _, _ = socket.recv_fds(qemu, 12, 8)
            if not header:
                return
            request, _, size = struct.unpack("<III", header)
            if reply := self._configure(request, qemu.recv(size, socket.MSG_WAITALL), descriptors):
                qemu.sendall(struct.pack("<III", request, 5, len(reply)) + reply)
            self._configured.unpark_all()

    async def _take(self, ring: _Ring) -> list[memoryview]:
        while True:
            with suppress(trio.ClosedResourceError):
                return await ring.take()
            if ring.kick is None:
                await self._configured.park()

    def _configure(self, request: int, body: bytes, descriptors: list[int]) -> bytes:
        if request == _GET_FEATURES:
            return struct.pack("<Q", 1 << 32 | 1 << 30)  # Virtio 1, and protocol features.
        if request == _GET_PROTOCOL_FEATURES:  # The device is plugged in, and the guest has lost its connections.
            for connection in self.connections.values():
                connection.receive(_RESET, b"", 0)
            return struct.pack("<Q", 1 << 9)  # The configuration space.
        if request == _GET_CONFIG:
            return body[:12] + struct.pack("<Q", self.cid)
        if _SET_SIZE <= request <= _SET_CALL:
            return self._rings[body[0]].configure(request, body, descriptors)
        if request == _SET_MEMORY:
            self._regions[:] = [
                _Region(guest, qemu, memoryview(mmap.mmap(file, size + offset))[offset:])
                for file, (guest, size, qemu, offset) in zip(
                    descriptors, struct.iter_unpack("<4Q", body[8:]), strict=False
                )
            ]
        for descriptor in descriptors:
            os.close(descriptor)
        return b""


async def _serve(device: _Device, qemu: socket.socket, host: socket.socket) -> None:
    listener = trio.SocketListener(trio.socket.from_stdlib_socket(host))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, device.serve_host, [listener])
        nursery.start_soon(device.serve_guest, nursery)
        await device.serve_qemu(qemu)
        nursery.cancel_scope.cancel()


def main() -> None:
    """Serve one QEMU process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--guest-cid", type=int, required=True)
    parser.add_argument("--socket", required=True)
    parser.add_argument("--uds-path", required=True)
    options = parser.parse_args()
    host = socket.create_server(options.uds_path, family=socket.AF_UNIX)
    qemu = socket.create_server(options.socket, family=socket.AF_UNIX).accept()[0]
    trio.run(_serve, _Device(options.guest_cid, options.uds_path), qemu, host)


if __name__ == "__main__":
    main()
