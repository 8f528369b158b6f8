"""TLS stream for trio, built on pyOpenSSL with memory BIOs. Used by the API server and between members.

Keys, protocols and certificate verification are configured in the context passed in.
"""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from OpenSSL import SSL
from OpenSSL.crypto import FILETYPE_ASN1, dump_certificate

from lxdnode.node.machinery.trio_util import StreamWrapper
from lxdnode.node.tls.chain_limits import ScreenedConnection

_READ = 256 * 2**10
_RECORD = 16 * 2**10
_CIPHERTEXT_READ = _READ + _READ // 16
_WANT_READ = "waits for the other side"
_RECORD_HEADER = 5
_RECORDS_PER_STEP = 16
"""Maximum TLS records processed per event loop step, which equals one read of full-sized records.

Records can be as small as 22 bytes and cost up to 30 microseconds each.
"""
_MAX_EMPTY_RECORDS = 100
"""Maximum TLS records without application data that a peer may send, including the handshake.

One more is allowed per thousand data records. Normal peers update keys only after millions of records, but an attacker
could do so in every record.
"""
Step = Callable[[Callable[[], str]], Awaitable[str]]


class _WaitingSocket(StreamWrapper):
    """Socket stream that waits for data before it reads.

    trio reads first and waits if that fails. Between requests and Raft messages it nearly always fails.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        super().__init__(stream)
        self._socket = stream.socket

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while (descriptor := self._socket.fileno()) >= 0:
            await trio.lowlevel.wait_readable(descriptor)
            try:
                return os.read(self._socket.fileno(), max_bytes or _READ)  # It may have been closed in the meantime.
            except OSError as error:
                if error.errno not in (errno.EAGAIN, errno.EBADF):
                    raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        raise trio.ClosedResourceError("this socket was already closed")


class RecordLimitedStream(trio.abc.Stream):
    """Stream wrapper that returns only a few TLS records per read, to bound the time spent in one OpenSSL call."""

    def __init__(self, transport: trio.abc.Stream) -> None:
        self.transport_stream = transport
        self.count = 0  # TLS records returned so far.
        self._data = memoryview(b"")
        self._gap = 0  # Bytes of the last record that have not arrived yet.

    @property
    def complete_count(self) -> int:
        """Number of TLS records returned so far, without an incomplete last one."""
        return self.count - (self._gap > 0)

    # Avoids a copy.
    async def receive_some(self, max_bytes: int | None = None) -> memoryview:  # type: ignore[override]
        """Return the next few TLS records, of which the last may be incomplete. `max_bytes` is ignored."""
        while True:
            if len(self._data) >= _RECORD_HEADER:
                await trio.lowlevel.checkpoint()
            elif data := await self.transport_stream.receive_some(_READ):
                self._data = memoryview(bytes(self._data) + data if self._data else data)
            else:
                return memoryview(b"")
            if records := self._take():
                return records

    def _take(self) -> memoryview:
        end = self._gap
        for _ in range(_RECORDS_PER_STEP):
            if end + _RECORD_HEADER > len(self._data):
                break
            end += _RECORD_HEADER + int.from_bytes(self._data[end + 3 : end + _RECORD_HEADER])
            self.count += 1
        taken, self._data = self._data[:end], self._data[end:]
        self._gap = end - len(taken)
        return taken

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self.transport_stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self.transport_stream.aclose()


class TLSStream(trio.abc.HalfCloseableStream):
    """Server side of a TLS connection over a socket, or the client side if `is_client` is set.

    All TLS errors are raised as trio.BrokenResourceError.
    """

    def __init__(
        self,
        transport: trio.SocketStream,
        context: SSL.Context,
        *,
        is_client: bool = False,
        name: str = "",
        app_data: object = None,
    ) -> None:
        """Wrap a socket in TLS without starting the handshake.

        Args:
            name: Server name (SNI) that a client requests, or "" for none.
            app_data: Application data made available to the context's callbacks.
        """
        self.transport_stream = transport
        self._tls = ScreenedConnection(context, is_client=is_client)
        self._tls.set_app_data(app_data)
        if name:
            self._tls.set_tlsext_host_name(name.encode())
        self._flushing = trio.Lock()
        self._records = RecordLimitedStream(_WaitingSocket(transport))
        self._data_records = 0  # Records that contained application data.
        self._empty_records = 0  # Other records that OpenSSL is known to have processed.
        self._rest = b""
        self._unsent = b""  # Ciphertext that the socket has not accepted yet.

    async def do_handshake(self, step: Step) -> None:
        """Perform the TLS handshake.

        Args:
            step: Runs one handshake step. Servers use a thread, because signing would block the event loop for
                milliseconds.
        """
        while failure := await step(self._handshake_step):
            await self._flush()
            if failure is not _WANT_READ:
                raise trio.BrokenResourceError(f"TLS handshake failed: {failure}")
            if self._records.count > _MAX_EMPTY_RECORDS:
                raise trio.BrokenResourceError("TLS handshake failed: the peer split it into too many records")
            await self._fill()
        await self._flush()

    def _handshake_step(self) -> str:
        """Run one TLS handshake step. Return "" if the handshake is complete, otherwise the reason why not.

        This does not raise: the traceback would form a reference cycle with the connection, and keep its buffers
        allocated until the next garbage collection.
        """
        try:
            self._tls.handshake()
        except SSL.WantReadError:
            return _WANT_READ
        except SSL.Error as error:
            return str(error) or type(error).__name__
        return ""

    @property
    def protocol(self) -> bytes:
        """The protocol negotiated by ALPN, or b"" if there is none."""
        return self._tls.get_alpn_proto_negotiated()

    @property
    def certificate(self) -> bytes:
        """The peer's certificate in DER format, or b"" if it presented none.

        It is not parsed, because it is untrusted and other parsers may reject what OpenSSL accepts.
        """
        presented = self._tls.get_peer_certificate()
        return b"" if presented is None else dump_certificate(FILETYPE_ASN1, presented)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the available decrypted data, or b"" at EOF.

        Many records are returned at once, so an upload costs one wakeup per 256 KiB instead of one per 16 KiB. A
        missing close_notify is not an error, because HTTP detects truncation itself.
        """
        while not (data := self._rest or self._decrypt()):
            if data is None:
                return b""
            if not await self._fill():
                return b""
        limit = max_bytes or len(data)
        self._rest = data[limit:]
        return data[:limit] if len(data) > limit else data

    def _decrypt(self) -> bytes | None:
        """Return all data that can be decrypted now, or None after the peer's close_notify."""
        records: list[bytes] = []
        try:
            # Each call returns one record. Counting them saves the last call, which would only raise WantReadError.
            while self._data_records + self._empty_records < self._records.count:
                records.append(self._tls.recv(_RECORD))
                self._data_records += 1
        except SSL.WantReadError:
            self._empty_records = self._records.complete_count - self._data_records
            if self._empty_records > _MAX_EMPTY_RECORDS + self._data_records // 1000:
                raise trio.BrokenResourceError(
                    "TLS failed: the peer sent too many records without application data"
                ) from None
        except SSL.ZeroReturnError:
            return b"".join(records) or None
        except SSL.Error as error:
            if not records:
                raise trio.BrokenResourceError(f"TLS failed: {error}") from error
        return b"".join(records)

    async def _fill(self) -> bool:
        """Pass the next received records to OpenSSL. Return False at EOF."""
        records = await self._records.receive_some()
        if records:
            self._tls.feed(records)
        else:
            self._tls.bio_shutdown()
        return bool(records)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data in 256 KiB pieces, after any data buffered by `send_nowait`."""
        view = memoryview(data)
        for start in range(0, max(len(view), 1), _READ):
            if self.send_nowait(view[start : start + _READ]):
                await trio.lowlevel.checkpoint()
            else:
                await self._flush()

    def send_nowait(self, data: bytes | memoryview) -> bool:
        """Encrypt data and send as much as possible without blocking. Return whether all of it was sent.

        The remainder is sent by the next `send_all` call, which may pass empty data.
        """
        try:
            self._tls.sendall(data)
        except SSL.Error as error:
            raise trio.BrokenResourceError(f"TLS failed: {error}") from error
        if self._flushing.locked() or self._unsent:
            return False
        ciphertext = self._take()
        try:
            self._unsent = ciphertext[os.write(self.transport_stream.socket.fileno(), ciphertext) :]
        except OSError:  # Full or broken. `_flush` handles both.
            self._unsent = ciphertext
        return not self._unsent

    async def _flush(self) -> None:
        """Send all pending ciphertext, holding a lock to keep it in order."""
        async with self._flushing:
            while data := self._take():
                await self.transport_stream.send_all(data)

    def _take(self) -> bytes:
        """Return and clear all pending ciphertext, starting with any that was not sent earlier."""
        parts = [self._unsent] if self._unsent else []  # Joining a single part does not copy it.
        self._unsent = b""
        with suppress(SSL.WantReadError):
            parts.append(self._tls.bio_read(_CIPHERTEXT_READ))
            while len(parts[-1]) == _CIPHERTEXT_READ:
                parts.append(self._tls.bio_read(_CIPHERTEXT_READ))
        return b"".join(parts)

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        """Send a TLS close_notify and shut down the sending side of the socket."""
        with suppress(SSL.Error):
            self._tls.shutdown()
        await self._flush()
        await self.transport_stream.send_eof()

    async def aclose(self) -> None:
        await self.transport_stream.aclose()
