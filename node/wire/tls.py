"""A trio stream over pyOpenSSL with memory BIOs: what servers and dialling members speak TLS with.

Owns encryption, and what is sent at once; refuses to choose keys, protocols or whom to trust (the context does)."""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from OpenSSL import SSL
from OpenSSL.crypto import FILETYPE_ASN1, dump_certificate

_READ = 256 * 2**10
_RECORD = 16 * 2**10
_SEALED = _READ + _READ // 16
_WAITS = "waits for the other side"
_HEAD = 5
_AT_ONCE = 16
"""Records that TLS is given in one step of the loop: as many as one read brings, when they are full. The smallest have
22 bytes and cost up to 30 microseconds each."""
_MOST_SILENT = 100
"""Records without data that the other side may send, its handshake included, beside one for a thousand with data.
Programs that change their keys do so after millions; a stranger can do so with each record."""
Step = Callable[[Callable[[], str]], Awaitable[str]]


class Records(trio.abc.Stream):
    """A connection whose reads bring a few records of TLS: OpenSSL does in one call whatever it is given."""

    def __init__(self, transport: trio.abc.Stream) -> None:
        self.transport_stream = transport
        self.count = 0  # records that were handed on
        self._data = memoryview(b"")
        self._gap = 0  # bytes that are still to come of the last of them

    async def receive_some(self, max_bytes: int | None = None) -> memoryview:  # type: ignore[override]  # no copy
        """The next records, the last of them as far as it is there. `max_bytes` is not looked at: TLS takes all."""
        while True:
            if len(self._data) >= _HEAD:
                await trio.lowlevel.checkpoint()
            elif data := await self.transport_stream.receive_some(_READ):
                self._data = memoryview(bytes(self._data) + data if self._data else data)
            else:
                return memoryview(b"")
            if records := self._take():
                return records

    def _take(self) -> memoryview:
        end = self._gap
        for _ in range(_AT_ONCE):
            if end + _HEAD > len(self._data):
                break
            end += _HEAD + int.from_bytes(self._data[end + 3 : end + _HEAD])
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
    """One side of a TLS connection over a socket: the server's, or with `dialled` the client's. Every failure of TLS is
    trio.BrokenResourceError."""

    def __init__(
        self,
        transport: trio.SocketStream,
        context: SSL.Context,
        *,
        dialled: bool = False,
        name: str = "",
        judge: object = None,
    ) -> None:
        """`name` is the server's name that a dialling side asks for, "" for none. `judge` is the application data that
        the context's callbacks find."""
        self.transport_stream = transport
        self._tls = SSL.Connection(context, None)
        self._tls.set_app_data(judge)
        (self._tls.set_connect_state if dialled else self._tls.set_accept_state)()
        if name:
            self._tls.set_tlsext_host_name(name.encode())
        self._flushing = trio.Lock()
        self._records = Records(transport)
        self._heard = 0  # records that had data
        self._rest = b""
        self._unsent = b""  # ciphertext that the socket did not take at once

    async def do_handshake(self, step: Step) -> None:
        """Shakes hands; `step` runs a function, a server's in a thread: signing holds the loop for milliseconds."""
        while failure := await step(self._shake):
            await self._flush()
            if failure is not _WAITS:
                raise trio.BrokenResourceError(f"TLS handshake failed: {failure}")
            if self._records.count > _MOST_SILENT:
                raise trio.BrokenResourceError("TLS handshake failed: the other side sends it in crumbs")
            await self._fill()
        await self._flush()

    def _shake(self) -> str:
        """One step of the handshake: what keeps it from being complete, or "".

        Nothing is raised, since an exception would bring the frames of its thread along, and with them, in a cycle, the
        connection. Cycles that live when the daemon sets its old objects apart (`memory.py`) are never freed."""
        try:
            self._tls.do_handshake()
        except SSL.WantReadError:
            return _WAITS
        except SSL.Error as error:
            return str(error) or type(error).__name__
        return ""

    @property
    def protocol(self) -> bytes:
        """The protocol that ALPN chose, b"" without one."""
        return self._tls.get_alpn_proto_negotiated()

    @property
    def certificate(self) -> bytes:
        """The other side's certificate as DER; b"" when it presented none. Not looked into: what OpenSSL takes others
        may refuse to read, and nobody is trusted yet."""
        shown = self._tls.get_peer_certificate()
        return b"" if shown is None else dump_certificate(FILETYPE_ASN1, shown)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """What has arrived: many records at a time, so that an upload costs one wake per 256 KiB and not one per record
        of 16. b"" at the end, with or without TLS's goodbye: HTTP knows its own lengths."""
        while not (data := self._rest or self._decrypt()):
            if data is None:
                return b""
            if not await self._fill():
                return b""
        limit = max_bytes or len(data)
        self._rest = data[limit:]
        return data[:limit] if len(data) > limit else data

    def _decrypt(self) -> bytes | None:
        """All that can be decrypted now; None after the other side's goodbye."""
        records: list[bytes] = []
        try:
            while True:
                records.append(self._tls.recv(_RECORD))
        except SSL.WantReadError:
            self._heard += len(records)
            if self._records.count - self._heard > _MOST_SILENT + self._heard // 1000:
                raise trio.BrokenResourceError("TLS failed: the other side sends no data, but keys") from None
            return b"".join(records)
        except SSL.ZeroReturnError:
            return b"".join(records) or None
        except SSL.Error as error:
            if records:
                return b"".join(records)
            raise trio.BrokenResourceError(f"TLS failed: {error}") from error

    async def _fill(self) -> bool:
        """Gives TLS what comes next; whether there was anything."""
        records = await self._records.receive_some()
        if records:
            self._tls.bio_write(records)
        else:
            self._tls.bio_shutdown()
        return bool(records)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypts and sends, 256 KiB at a time, behind what `send_nowait` kept."""
        view = memoryview(data)
        for start in range(0, max(len(view), 1), _READ):
            try:
                self._tls.sendall(bytes(view[start : start + _READ]))
            except SSL.Error as error:
                raise trio.BrokenResourceError(f"TLS failed: {error}") from error
            await self._flush()

    def send_nowait(self, data: bytes) -> bool:
        """Encrypts a message, and sends what the socket takes at once; whether that is all. The rest is sent by the
        next `send_all`, which may be an empty one."""
        try:
            self._tls.sendall(data)
        except SSL.Error as error:
            raise trio.BrokenResourceError(f"TLS failed: {error}") from error
        if self._flushing.locked() or self._unsent:
            return False
        sealed = self._take()
        with suppress(OSError):  # full, or broken: then `send_all` meets the error
            sealed = sealed[os.write(self.transport_stream.socket.fileno(), sealed) :]
        self._unsent = sealed
        return not sealed

    async def _flush(self) -> None:
        """Sends what TLS has produced. One at a time: the parts must stay in order."""
        async with self._flushing:
            while data := self._take():
                await self.transport_stream.send_all(data)

    def _take(self) -> bytes:
        """All that TLS has produced, behind what of it was not sent before."""
        parts, self._unsent = [self._unsent], b""
        with suppress(SSL.WantReadError):
            parts.append(self._tls.bio_read(_SEALED))
            while len(parts[-1]) == _SEALED:
                parts.append(self._tls.bio_read(_SEALED))
        return b"".join(parts)

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        """Says goodbye, and closes the sending side of the socket."""
        with suppress(SSL.Error):
            self._tls.shutdown()
        await self._flush()
        await self.transport_stream.send_eof()

    async def aclose(self) -> None:
        await self.transport_stream.aclose()
