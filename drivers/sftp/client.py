"""A client for version 3 of SFTP (draft-ietf-secsh-filexfer-02), for untrusted servers.

The Python libraries for SFTP need threads or asyncio, and do not limit what a server can make them allocate.
"""

import errno
import stat
import struct
from collections.abc import Sequence

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import Attributes, Status
from lxdnode.drivers.linux.timeouts import scaled_timeout

_INIT, _VERSION, _OPEN, _CLOSE, _READ, _WRITE, _LSTAT = range(1, 8)
_SETSTAT, _FSETSTAT, _OPENDIR, _READDIR, _REMOVE, _MKDIR, _RMDIR, _REALPATH, _STAT = range(9, 18)
_READLINK, _SYMLINK = range(19, 21)
_STATUS, _HANDLE, _DATA, _NAME, _ATTRS = range(101, 106)
_HAS_SIZE = 1
_HAS_OWNER = 2
_HAS_MODE = 4
_HAS_TIMES = 8
_HAS_EXTENSIONS = 1 << 31
_OPEN_FLAGS = {"read": 0x01, "append": 0x0A, "overwrite": 0x1A}
_EOF = 1
_ERRNOS = {2: errno.ENOENT, 3: errno.EACCES}
_TYPES = {stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink", stat.S_IFREG: "file"}
_BLOCK = 32 << 10
_MAX_PACKET = 256 << 10
_MAX_LISTING_BYTES = 32 << 20
_MAX_LINK = 4096
"""Linux's PATH_MAX. A listing holds thousands of targets, so a whole packet for each would exhaust the memory."""
_MAX_TEXT = 500
_TIMEOUT = 60.0
_MALFORMED = "The SFTP server sent a malformed response"


class _Reply:
    """Reads the fields of a packet in order."""

    def __init__(self, packet: bytes) -> None:
        self.size = len(packet)
        self._rest = memoryview(packet)
        self.type = self.number(1)
        self.id = self.number()

    def _take(self, size: int) -> bytes:
        if size > len(self._rest):
            raise DriverError(_MALFORMED)
        taken = bytes(self._rest[:size])
        self._rest = self._rest[size:]
        return taken

    def number(self, size: int = 4) -> int:
        return int.from_bytes(self._take(size))

    def string(self) -> bytes:
        return self._take(self.number())

    def status(self) -> Status:
        flags = self.number()
        size = self.number(8) if flags & _HAS_SIZE else 0
        owner = (self.number(), self.number()) if flags & _HAS_OWNER else (0, 0)
        mode = self.number() if flags & _HAS_MODE else 0
        times = (self.number(), self.number()) if flags & _HAS_TIMES else (0, 0)
        for _ in range(2 * self.number() if flags & _HAS_EXTENSIONS else 0):
            self.string()
        return Status(_TYPES.get(stat.S_IFMT(mode), "special"), *owner, mode & 0o777, size, times[1])

    def check(self, expected: int) -> bool:
        """Return False at the end of a file or directory, and raise the error that the packet reports."""
        code = self.number() if self.type == _STATUS else 0
        if code > _EOF:
            raise OSError(_ERRNOS.get(code, errno.EIO), self.string()[:_MAX_TEXT].decode(errors="replace"))
        if code != _EOF and self.type != expected:
            raise DriverError(_MALFORMED)
        return code != _EOF


class Client:
    """A session on a stream. Methods raise OSError for the server's errors, and DriverError if the session fails."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def start(self) -> None:
        """Agree on the version."""
        await self._exchange(_string(struct.pack(">BI", _INIT, 3)), 1)

    async def status(self, path: str, *, follow: bool = False) -> Status:
        """Return a file's metadata. Devices, sockets and FIFOs have the type "special"."""
        return (await self._call(_STAT if follow else _LSTAT, _string(path), _ATTRS)).status()

    async def names(self, path: str) -> list[str]:
        """Return the entries of a directory, without duplicates and names that would lead a client out of it."""
        handle = (await self._call(_OPENDIR, _string(path), _HANDLE)).string()
        names: dict[str, None] = {}
        size = 0
        while (reply := (await self._batch(_READDIR, [_string(handle)]))[0]).check(_NAME):
            size += max(reply.size, 4096)
            if size > _MAX_LISTING_BYTES:
                raise OSError(errno.EFBIG, "The directory has too many entries. Use lxd-node exec or SFTP")
            for _ in range(reply.number()):
                name = reply.string().decode(errors="replace")
                if name not in ("", ".", "..") and "/" not in name:
                    names[name] = None
                reply.string()
                reply.status()
        await self.close(handle)
        return list(names)

    async def read_link(self, path: str) -> bytes:
        """Return the target of a symlink."""
        reply = await self._call(_READLINK, _string(path), _NAME)
        reply.number()
        target = reply.string()
        if len(target) > _MAX_LINK:
            raise DriverError(_MALFORMED)
        return target

    async def open(self, path: str, mode: str = "read") -> bytes:
        """Return a handle of a file. The modes "append" and "overwrite" create it, and the latter truncates it."""
        return (await self._call(_OPEN, _string(path) + struct.pack(">II", _OPEN_FLAGS[mode], 0), _HANDLE)).string()

    async def close(self, handle: bytes) -> None:
        """Close a handle."""
        await self._call(_CLOSE, _string(handle))

    async def read(self, handle: bytes, offset: int, size: int = _BLOCK) -> bytes:
        """Read up to `size` bytes, which should not exceed a few MiB. Returns b"" at the end of the file."""
        requests = [_string(handle) + struct.pack(">QI", at, _BLOCK) for at in range(offset, offset + size, _BLOCK)]
        blocks = []
        for reply in await self._batch(_READ, requests):
            blocks.append(reply.string() if reply.check(_DATA) else b"")
            if len(blocks[-1]) != _BLOCK:
                break
        return b"".join(blocks)[:size]

    async def write(self, handle: bytes, offset: int, data: bytes) -> None:
        """Write up to a few MiB."""
        requests = [
            _string(handle) + struct.pack(">Q", (offset + start) % 2**64) + _string(data[start : start + _BLOCK])
            for start in range(0, len(data), _BLOCK)
        ]
        if not all(reply.check(_STATUS) for reply in await self._batch(_WRITE, requests)):
            raise DriverError(_MALFORMED)

    async def set_attributes(self, path: str, wanted: Attributes) -> None:
        """Change a file's owner and then its mode, as far as they are given."""
        if wanted.uid is not None or wanted.gid is not None:
            old = await self.status(path, follow=True)
            owner = (old.uid if wanted.uid is None else wanted.uid, old.gid if wanted.gid is None else wanted.gid)
            if max(owner) >= 2**32:
                raise OSError(errno.EINVAL, "The UID or GID is out of range")
            await self._call(_SETSTAT, _string(path) + struct.pack(">III", _HAS_OWNER, *owner))
        if wanted.mode is not None:
            await self._call(_SETSTAT, _string(path) + struct.pack(">II", _HAS_MODE, wanted.mode & 0o7777))

    async def make_directory(self, path: str) -> None:
        """Create a directory."""
        await self._call(_MKDIR, _string(path) + bytes(4))

    async def make_symlink(self, path: str, target: bytes) -> None:
        """Create a symlink. Like OpenSSH, servers take the arguments in the opposite order from the draft."""
        await self._call(_SYMLINK, _string(target) + _string(path))

    async def delete(self, path: str) -> None:
        """Delete a file, a symlink or an empty directory."""
        await self._call(_RMDIR if (await self.status(path)).type == "directory" else _REMOVE, _string(path))

    async def _call(self, request: int, body: bytes, expected: int = _STATUS) -> _Reply:
        (reply,) = await self._batch(request, [body])
        if not reply.check(expected):
            raise DriverError(_MALFORMED)
        return reply

    async def _batch(self, request: int, bodies: Sequence[bytes]) -> list[_Reply]:
        """Send requests of one type together, and return their replies in the same order."""
        packets = (_string(struct.pack(">BI", request, number) + body) for number, body in enumerate(bodies))
        return sorted(await self._exchange(b"".join(packets), len(bodies)), key=lambda reply: reply.id)

    async def _exchange(self, packets: bytes, count: int) -> list[_Reply]:
        try:
            with trio.fail_after(scaled_timeout(_TIMEOUT)):
                await self._stream.send_all(packets)
                return [_Reply(await self._receive(int.from_bytes(await self._receive(4)))) for _ in range(count)]
        except trio.TooSlowError:
            raise DriverError("The SFTP server did not respond in time") from None
        except trio.BrokenResourceError:
            raise DriverError("The connection to the SFTP server was lost") from None

    async def _receive(self, size: int) -> bytes:
        if size > _MAX_PACKET:
            raise DriverError(_MALFORMED)
        while len(self._buffer) < size:
            if not (data := await self._stream.receive_some(_MAX_PACKET)):
                raise trio.BrokenResourceError
            self._buffer += data
        taken = bytes(self._buffer[:size])
        del self._buffer[:size]
        return taken


def _string(value: str | bytes) -> bytes:
    data = value.encode(errors="surrogateescape") if isinstance(value, str) else value
    return struct.pack(">I", len(data)) + data
