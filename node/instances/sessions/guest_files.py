"""Access the files of a virtual machine through its guest's SFTP server. No path is ever opened on the host."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.linux.files import Attributes, ListedFile, Status
from lxdnode.drivers.sftp.client import Client
from lxdnode.node.errors import Forbidden, NodeError, NotFound
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.records.instances import Expanded

_CHUNK = 2**20
_MAX_UNSIZED_READS = 256
"""Maximum reads from a file whose size is small or unknown, such as those in /proc. Each returns up to 32 KiB."""


class GuestFile:
    """A path in a running virtual machine. Methods raise NodeError."""

    def __init__(self, runner: Runner, instance: Expanded, path: str) -> None:
        self._runner = runner
        self._instance = instance
        self._path = "/" + path.lstrip("/")

    async def status(self) -> Status:
        """Return the metadata of the file in the guest. If the path is a symlink, it is not followed."""
        async with self._session() as client:
            status = await client.status(self._path)
        return replace(status, type="file") if status.type == "special" else status

    async def read(self) -> tuple[Status, list[str] | str | bytes | None]:
        """Return the metadata of the path in the guest, together with its content.

        The content is a directory's entries, a symlink's target, or a file's data. The data of a large file is left
        out.
        """
        async with self._session() as client:
            status = await client.status(self._path)
            if status.type == "directory":
                return status, await client.names(self._path)
            if status.type == "symlink":
                return status, (await client.read_link(self._path)).decode(errors="surrogateescape")
            _require_regular(status)
            if status.size > _CHUNK:
                return status, None
            handle = await client.open(self._path)
            content = bytearray()
            for _ in range(_MAX_UNSIZED_READS):
                if not (data := await client.read(handle, len(content))):
                    return status, bytes(content)
                content += data
            raise OSError(errno.EFBIG, 'The file is much larger than its reported size. Read it with "lxd-node exec"')

    async def entries(self, limit: int) -> tuple[list[ListedFile], int]:
        """List the directory at this path in the guest, in the same way as `Root.entries`."""
        directory = self._path.rstrip("/")
        found = []
        async with self._session() as client:
            names = await client.names(f"{directory}/.")
            for name in sorted(names)[:limit]:
                with suppress(OSError):  # It has just been deleted.
                    path = f"{directory}/{name}"
                    status = await client.status(path)
                    entry = ListedFile(name, status, "", status.type == "directory")
                    if status.type == "symlink":
                        with suppress(OSError):  # The link is dangling.
                            entry = entry._replace(target=(await client.read_link(path)).decode(errors="replace"))
                            entry = entry._replace(is_directory=(await client.status(f"{path}/.")).type == "directory")
                    found.append(entry)
        return found, len(names)

    async def stream(self, first: int, size: int) -> AsyncIterator[bytes]:
        """Yield exactly `size` bytes of a file, starting at offset `first`."""
        async with self._session() as client:
            handle = await client.open(self._path)
            while size:
                if not (data := await client.read(handle, first, min(size, _CHUNK))):
                    raise NodeError("The file was truncated during the download. Try again")
                first += len(data)
                size -= len(data)
                yield data

    async def write(
        self, pieces: AsyncIterator[bytes], attributes: Attributes, modified: Attributes, mode: str
    ) -> None:
        """Write a file in the mode "overwrite" or "append".

        A new file gets `attributes`, and an existing file gets `modified`.
        """
        async with self._session() as client:
            if old := await self._find(client, follow=True):
                _require_regular(old)
            handle = await client.open(self._path, mode)
            await client.set_attributes(self._path, modified if old else attributes)
            offset = old.size if old and mode == "append" else 0
            async for piece in pieces:
                await client.write(handle, offset, piece)
                offset += len(piece)
            await client.close(handle)

    async def make_directory(self, attributes: Attributes, modified: Attributes) -> None:
        """Create a directory with `attributes`, or set `modified` on an existing one."""
        async with self._session() as client:
            old = await self._find(client, follow=True)
            if old is None or old.type != "directory":
                await client.make_directory(self._path)
                await client.set_attributes(self._path, attributes)
            else:
                await client.set_attributes(self._path, modified)

    async def make_symlink(self, target: bytes) -> None:
        """Create a symlink unless it exists with this target."""
        async with self._session() as client:
            old = await self._find(client, follow=False)
            if old is None or old.type != "symlink" or await client.read_link(self._path) != target:
                await client.make_symlink(self._path, target)

    async def delete(self) -> None:
        """Delete a file, a symlink or an empty directory."""
        async with self._session() as client:
            await client.delete(self._path)

    async def _find(self, client: Client, *, follow: bool) -> Status | None:
        try:
            return await client.status(self._path, follow=follow)
        except FileNotFoundError:
            return None

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[Client]:
        driver = self._runner.driver(self._instance.type)
        try:
            async with driver.open_sftp(self._instance, self._runner.live(self._instance.id)) as stream:
                client = Client(stream)
                await client.start()
                yield client
        except FileNotFoundError:
            raise NotFound(with_remedy("Not Found", f"File '{self._path}' not found")) from None
        except OSError as error:
            kind = Forbidden if isinstance(error, PermissionError) else NodeError
            raise kind(f"File '{self._path}': {error.strerror}") from None
        except DriverError as error:
            raise NodeError(f"File '{self._path}': {error}") from None


def _require_regular(status: Status) -> None:
    if status.type != "file":
        raise OSError(errno.EINVAL, "Not a regular file")
