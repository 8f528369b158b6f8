"""TCP in memory, and the daemons' listeners. TLS is reduced to the certificates that both sides present."""

import os
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.api import member_connections
from lxdnode.api.server import listener, sendfile, tls_listener
from lxdnode.node.auth.identity import Peer
from lxdnode.node.errors import Unavailable
from lxdnode.node.members import peers
from lxdnode.node.server import tls_endpoints
from lxdnode.node.tls.keypair import KeyPair
from tests.harness.chaos.simulation import breakpoints
from tests.harness.chaos.simulation.event_loop import product_callers
from tests.harness.chaos.simulation.fakes.patches import Patches, returning
from tests.harness.chaos.simulation.host import Host, Process, hosts
from tests.harness.chaos.simulation.world import Signal, pause, world

_RETRANSMISSION_INTERVAL = 0.4
_KEEPALIVE_TIMEOUT = 60.0
"""Seconds after which a reader learns that the other host has lost its power."""
_CONNECT_TIMEOUT = 4.0
_EOF = b""


def _can_talk(sender: Host, receiver: Host) -> bool:
    is_cut = receiver.name in sender.cut_off_from or sender.name in receiver.cut_off_from
    return sender.is_on and receiver.is_on and not is_cut


class Stream(trio.abc.Stream):
    """One end of a connection. It belongs to a daemon, or to an actor if `process` is None.

    Attributes:
        certificate: What the other side has presented, as for a `TLSStream`.
    """

    def __init__(self, process: Process | None) -> None:
        self.certificate = b""
        self.socket = self  # For `member_connections`, which closes it.
        self._process = process
        self._peer = self
        self._received = bytearray()
        self._has_eof = False
        self._is_closed = False
        self._arrived = Signal()
        self._in_flight: deque[bytes] = deque()
        if process:
            process.resources[self.close] = None

    @classmethod
    def pair(cls, client: Process | None, server: Process) -> tuple["Stream", "Stream"]:
        """Return the client's and the server's end of a new connection."""
        near = cls(client)
        far = cls(server)
        near._peer = far
        far._peer = near
        return near, far

    @property
    def is_readable(self) -> bool:
        return self._has_eof or bool(self._received)

    def _transmit(self, data: bytes) -> None:
        self._in_flight.append(data)
        if len(self._in_flight) == 1:
            world.after(world.latency(0.0001, 0.0006), self._deliver)

    def _deliver(self) -> None:
        sender = self._process
        receiver = self._peer._process
        if sender and receiver and not _can_talk(sender.host, receiver.host):
            world.after(_RETRANSMISSION_INTERVAL, self._deliver)
            return
        while self._in_flight:
            self._peer._arrive(self._in_flight.popleft())

    def _arrive(self, data: bytes) -> None:
        if self._is_closed:
            if data:
                self._transmit(_EOF)  # A reset.
            return
        self._received += data
        self._has_eof = self._has_eof or not data
        self._arrived.notify()

    def send_nowait(self, data: bytes | bytearray | memoryview) -> bool:
        """Send data, and return True because the buffer is never full."""
        if self._is_closed:
            raise trio.BrokenResourceError("the connection is closed")
        if data:
            world.add_to_digest(bytes(data))
            self._transmit(bytes(data))
        return True

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        if self._is_closed:
            raise trio.ClosedResourceError
        if self._has_eof:
            raise trio.BrokenResourceError("connection reset by peer")
        self.send_nowait(data)

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self.is_readable or self._is_closed:
            await trio.lowlevel.checkpoint()
        while not (self.is_readable or self._is_closed):
            await self._arrived.wait()
        if self._is_closed:
            raise trio.ClosedResourceError
        data = bytes(self._received[:max_bytes])
        del self._received[: len(data)]
        return data

    def read_to_end(self, timeout: float) -> bytes:
        """In an actor, return all that the daemon sends. Raises TimeoutError after `timeout` seconds."""
        if not self._arrived.block_until(lambda: self._has_eof, timeout):
            raise TimeoutError("timed out")
        return bytes(self._received)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._arrived.notify()
        if self._process:
            del self._process.resources[self.close]
        if self._process and self._peer._process and not self._process.host.is_on:
            self._in_flight.clear()
            # A power cut closes nothing. But an unused connection would expire before a real host has booted.
            if self._peer._arrived.is_awaited:
                world.after(_KEEPALIVE_TIMEOUT, partial(self._peer._arrive, _EOF))
                return
        self._transmit(_EOF)

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()


class _Backlog:
    """The connections that a daemon has yet to accept, each as the function that serves it."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], Awaitable[object]]] = deque()
        self._added = Signal()

    def add(self, serve: Callable[[], Awaitable[object]]) -> None:
        self._waiting.append(serve)
        self._added.notify()

    async def accept_all(self, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                while self._waiting:
                    nursery.start_soon(self._waiting.popleft())
                await self._added.wait()


_unix_sockets: dict[Process, Callable[[Stream], None]] = {}
_tls_listeners: dict[Process, "_TlsListener"] = {}


async def _serve_unix(server: listener.Server, _socket: object, task_status: trio.TaskStatus[None]) -> None:
    process = Process.current
    backlog = _Backlog()
    root = Peer(kind="unix", address="@", uid=0, gid=0, pid=1)
    _unix_sockets[process] = lambda stream: backlog.add(partial(server.serve, stream, root))
    try:
        await backlog.accept_all(task_status)
    finally:
        del _unix_sockets[process]


def connect_locally(host: Host) -> Stream:
    """Connect an actor to a daemon's Unix socket, or raise ConnectionRefusedError."""
    if host.daemon not in _unix_sockets or host.daemon is None:
        raise ConnectionRefusedError(f"{host.name} does not listen")
    near, far = Stream.pair(None, host.daemon)
    _unix_sockets[host.daemon](far)
    return near


async def _connect_to_own_daemon(_path: Path) -> Stream:
    """Stand in for `trio.open_unix_socket`, with which a daemon repeats an interrupted request to itself."""
    process = Process.current
    near, far = Stream.pair(process, process)
    _unix_sockets[process](far)
    return near


class _Certificate(NamedTuple):
    der: bytes
    fingerprint: str


class _TlsListener:
    """Stands in for `TlsListener`."""

    def __init__(self, pair: KeyPair, own: KeyPair, *_authority: object) -> None:
        self.addresses = frozenset[str]()
        self._backlog = _Backlog()
        self.set_certificates(pair, own)
        _tls_listeners[Process.current] = self

    def set_certificates(self, pair: KeyPair, own: KeyPair) -> None:
        self.cluster_certificate = _Certificate(pair.der, pair.fingerprint)
        self.own_certificate = _Certificate(own.der, own.fingerprint)

    def set_domain_certificates(self, _pairs: object) -> None:
        pass

    async def listen(self, addresses: Collection[str]) -> None:
        self.addresses = frozenset(addresses)

    def close(self, addresses: Collection[str]) -> None:
        self.addresses -= set(addresses)

    async def run(
        self, server: listener.Server, on_raft: tls_listener.OnRaft, task_status: trio.TaskStatus[None]
    ) -> None:
        self._server = server
        self._on_raft = on_raft
        await self._backlog.accept_all(task_status)

    def accept(self, stream: Stream, peer: Peer, protocol: str) -> None:
        self._backlog.add(partial(self._serve, stream, peer, protocol))

    async def _serve(self, stream: Stream, peer: Peer, protocol: str) -> None:
        try:
            if protocol == peers.RAFT_PROTOCOL:
                await self._on_raft(stream, peer)
            else:
                await self._server.serve(stream, peer)
        finally:
            stream.close()


async def _dial(
    _directory: Path, address: str, pins: Collection[str], protocol: str = peers.HTTP_PROTOCOL, name: str = ""
) -> Stream:
    client = Process.current
    host = next((host for host in hosts.values() if host.address == address), None)
    if protocol != peers.RAFT_PROTOCOL:
        await breakpoints.reach(breakpoints.BEFORE_CONNECTION, next(iter(product_callers()), "a request"))
    with trio.move_on_after(_CONNECT_TIMEOUT):
        await pause(0.001, 0.006)
        # The kernel of a hung daemon accepts the connection, but nobody answers the handshake.
        while not (host and _can_talk(client.host, host)) or (host.daemon and host.daemon.loop.is_paused):
            await trio.sleep(_RETRANSMISSION_INTERVAL)
        server = _tls_listeners.get(host.daemon) if host.daemon else None
        if not (host.daemon and server and address in server.addresses):
            raise Unavailable(f"Unable to connect to: {address}: Connection refused")
        presented = server.own_certificate if name else server.cluster_certificate
        if presented.fingerprint not in pins:
            raise Unavailable(f"Unable to connect to: {address}: the server presented another certificate")
        near, far = Stream.pair(client, host.daemon)
        near.certificate = presented.der
        own = _tls_listeners[client].own_certificate
        peer = Peer(kind="tls", address=client.host.address, certificate=own.der, fingerprint=own.fingerprint)
        server.accept(far, peer, protocol)
        return near
    raise Unavailable(f"Unable to connect to: {address}: timed out")


async def _sendfile(stream: Stream, file: int, start: int, length: int) -> None:
    await stream.send_all(os.pread(file, length, start))


def install(patches: Patches) -> None:
    patches.replace(listener.bind_unix, returning(None))
    patches.replace(listener.serve_unix, _serve_unix)
    patches.set(trio, "open_unix_socket", _connect_to_own_daemon)
    patches.replace(tls_listener.TlsListener, _TlsListener)
    patches.replace(peers.dial, _dial)
    patches.replace(tls_endpoints.is_missing_on_host, returning(False))
    patches.replace(member_connections._is_closed, lambda stream: stream.is_readable)
    patches.replace(sendfile.sendfile, _sendfile)
